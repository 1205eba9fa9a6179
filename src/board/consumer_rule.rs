//! Which members must have flushed this leader's WAL before a consumer outside of the cluster receives it.

use biha_core::ConsumerRule;
use pgrx::{PgLwLock, pg_shmem_init};

use super::shared::{Shared, SharedValue};

// 64 members at a site each need 1,600 bytes.
// SAFETY: no other library uses this name.
static RULE: Shared<ConsumerRule, 2048> = unsafe { PgLwLock::new(c"biha consumer rule") };

/// Stores the rule. Called by the controller of a leader.
pub fn set_consumer_rule(rule: &ConsumerRule) {
    RULE.store(rule);
}

/// The rule that the controller stored last. It outlives the controller, which exits before the WAL senders during a shutdown.
pub fn consumer_rule() -> Option<ConsumerRule> {
    RULE.load()
}

pub(super) fn register() {
    pg_shmem_init!(RULE);
}
