//! The sites for which commits wait.

use std::sync::atomic::Ordering;

use biha_core::SiteRule;
use pgrx::{PgLwLock, pg_guard, pg_shmem_init, pg_sys};

use super::blob::Blob;

// 64 members at a site each need 780 bytes.
// SAFETY: no other library uses this name.
static RULE: PgLwLock<Blob<1024>> = unsafe { PgLwLock::new(c"biha site rule") };

/// Stores the rule. Called by the controller.
pub fn set_site_rule(rule: &SiteRule) {
    let blob = Blob::encode(rule).unwrap_or_default();
    *RULE.exclusive() = blob;
    super::gate().awaits_sites.store(rule.count > 0, Ordering::SeqCst);
}

/// What the controller has stored last.
pub fn site_rule() -> Option<SiteRule> {
    let blob = *RULE.share();
    blob.decode()
}

pub(super) fn register() {
    pg_shmem_init!(RULE);
}
