//! Changes of the members and quorums while a level of durability is chosen.
//!
//! The number of synchronous standbys changes together with the members. That protects later commits, but a quorum of the new configuration
//! may lack an earlier one: for example, if it was only on the leader and on a voter that is removed. So such a change begins with a
//! transition. Commits wait for the standbys of the new configuration, and the change is made when these have all earlier commits.

use crate::command::CommandError;
use crate::config::ClusterConfig;
use crate::event::EventKind;

use super::admission::{Admission, Purpose, too_few_standbys};
use crate::node::barrier::{FlushBarrier, InheritedWal};
use crate::node::membership::config_change::CHANGE_TIMEOUT;
use crate::node::origin::Origin;
use crate::node::{Node, Role};

impl Node {
    /// Gives a changed configuration the number of synchronous standbys that its level of durability needs.
    pub(in crate::node) fn derive_standbys(&self, config: &mut ClusterConfig) {
        if config.settings.derives_standbys() {
            config.derive_standbys();
            self.guard_admission(config);
        }
    }

    /// Makes a change, after a transition if the level of durability needs one. `cause` is recorded when the change is made.
    pub(in crate::node) fn propose(
        &mut self,
        origin: Option<Origin>,
        next: ClusterConfig,
        cause: Option<String>,
    ) -> Result<(), CommandError> {
        let is_guarded = next.settings.derives_standbys() && next.quorums_have_commits();
        let may_lose = is_guarded && self.unsettled_may_lose(&next, ClusterConfig::quorums_limit_loss);
        let (has_standbys, deadline) = (self.has_enough_standbys(&next), self.now + CHANGE_TIMEOUT);
        let changes_quorums =
            is_guarded && self.config.enforces_sync_commit() && !next.quorums_include_those_of(&self.config);
        let Role::Leader(leader) = &mut self.role else { return Err(CommandError::NoLeader) };
        // Inherited WAL was acknowledged under configurations that only the former leader may have known.
        if changes_quorums && leader.inherited_wal != InheritedWal::Safe {
            return Err(CommandError::Busy);
        }
        if !may_lose {
            if let Some(cause) = cause {
                self.record_event(EventKind::Config, &cause, Vec::new());
            }
            self.start_change(origin, next);
            return Ok(());
        }
        if leader.change.is_some() || leader.admission.is_some() {
            return Err(CommandError::Busy);
        }
        if !has_standbys {
            return Err(too_few_standbys());
        }
        let purpose = Purpose::Transition { origin, deadline };
        leader.admission = Some(Admission { purpose, next, barrier: FlushBarrier::New, cause });
        Ok(())
    }

    /// Adjusts the number of synchronous standbys if the members have changed without it, as in relaxed mode.
    pub(in crate::node) fn adjust_to_durability(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_right = |count| count == self.config.settings.full_sync_standbys();
        if leader.is_free_to_change() && !self.config.derived_standbys().is_none_or(is_right) {
            let mut config = self.config.clone();
            self.derive_standbys(&mut config);
            self.start_change(None, config);
        }
    }
}
