//! A cluster that was created before version 0.8.0 gets the default level of durability once all members have been upgraded.

use crate::event::EventKind;
use crate::node::{Node, Role};
use crate::{LevelOrigin, Revision};

/// The first revision whose clusters are lossless by default.
const FIRST_REVISION: Revision = 7;

impl Node {
    /// Records who has chosen the level, and applies the default level if nobody has.
    pub(in crate::node) fn record_level_origin(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let settings = &self.config.settings;
        if settings.level_origin != LevelOrigin::Unrecorded
            || settings.service_mode
            || !leader.is_free_to_change()
        {
            return;
        }
        if self.config.members.keys().any(|id| self.revision_of(*id) < FIRST_REVISION) {
            return;
        }
        let mut config = self.config.clone();
        config.settings.level_origin = LevelOrigin::Operator;
        if settings.lacks_chosen_level() && self.config.two_leaders_possible() {
            let cause = "replication stays asynchronous: no level of durability holds while nquorum allows two leaders";
            self.record_event(EventKind::Config, cause, Vec::new());
        } else if settings.lacks_chosen_level() {
            config.settings.apply_default_level();
            config.derive_standbys();
            let cause = "all members are upgraded, and no level of durability was chosen: the cluster now has the default, \
                         node,continue";
            self.record_event(EventKind::Config, cause, Vec::new());
        }
        self.start_change(None, config);
    }
}
