//! What commits wait for. The counts are in the gate, where sessions read them without a lock.

use std::sync::atomic::Ordering;

use biha_core::{CommitRule, SiteRule};
use pgrx::{PgLwLock, pg_shmem_init};

use super::shared::{Shared, SharedValue};

// 64 members at a site each need 780 bytes.
// SAFETY: no other library uses this name.
static RULE: Shared<SiteRule, 1024> = unsafe { PgLwLock::new(c"biha site rule") };

/// Stores the rule. Called by the controller.
pub fn set_commit_rule(rule: &CommitRule) {
    RULE.store(&rule.sites);
    let gate = super::gate();
    gate.awaits_sites.store(rule.sites.count > 0, Ordering::SeqCst);
    gate.sync_standbys
        .store(if rule.standbys.enforced { rule.standbys.standbys } else { 0 }, Ordering::SeqCst);
    gate.lossless_required.store(rule.required, Ordering::SeqCst);
    // Sessions read the bound first. So one that finds it replaced by a durability level also finds that level.
    super::max_loss::set_rule(rule.max_loss.as_ref());
}

/// The sites for which commits wait.
pub fn site_rule() -> Option<SiteRule> {
    RULE.load()
}

pub(super) fn register() {
    pg_shmem_init!(RULE);
}
