//! Service mode (`biha.service_mode()`): biha changes neither roles nor data directories automatically, on any node. What
//! an operator orders is carried out, and the rules that keep data safe stay as they are.

use crate::event::EventKind;
use crate::{ClusterConfig, Member, NodeId};

use super::Node;

impl Node {
    pub(super) fn in_service_mode(&self) -> bool {
        self.config.settings.service_mode
    }

    /// Does this member stand for election without an operator's order? In service mode only the last leader does, so
    /// that its server can be restarted without a change of roles. Each new leader publishes the configuration under
    /// its own number, so the newest version tells who that was.
    pub(super) fn stands_by_itself(&self, id: NodeId) -> bool {
        self.config.members.get(&id).is_some_and(Member::is_electable)
            && !self.config.is_site_behind(id)
            && !self.is_promoted(id)
            && (!self.in_service_mode() || self.config.version.leader == id)
    }

    /// May this node stand for election, by the configuration and by what an operator has ordered? In service mode a
    /// leader hands over only if an operator has said so.
    pub(super) fn may_stand(&self) -> bool {
        let me = self.hard.node;
        let is_released = !self.in_service_mode() && (self.accepts_loss() || self.has_final_wal());
        if self.awaited_restored_wal().is_some() {
            return false;
        }
        self.stands_by_itself(me)
            || (self.is_handover_target() || is_released || self.election_order.is_some())
                && self.own_member().is_some_and(Member::is_electable)
    }

    /// Records once that the leader is not heard any more.
    pub(super) fn record_silent_leader(&mut self) {
        let (now, note) = (self.now, self.service_mode_note());
        let Some(known) = self.known_leader.as_mut().filter(|known| !known.silence_recorded) else { return };
        known.silence_recorded = note.is_some();
        let silence = now - known.heard_at;
        let cause = match known.heartbeat.promise {
            0 => format!("node {} has been the leader without a quorum for {silence} ms", known.id),
            _ => format!("node {} has not responded for {silence} ms", known.id),
        };
        self.record_event(EventKind::LeaderLost, &(cause + note.unwrap_or_default()), Vec::new());
    }

    /// What the loss of a leader means in service mode.
    pub(super) fn service_mode_note(&self) -> Option<&'static str> {
        self.in_service_mode().then_some("; automatic failover is suspended in service mode")
    }

    /// Has service mode begun or ended since the oldest of these configurations? Returns the text for the history.
    pub(super) fn service_mode_changed(&self, before: &[ClusterConfig]) -> Option<&'static str> {
        match (before.first()?.settings.service_mode, self.in_service_mode()) {
            (false, true) => {
                Some("service mode is on: biha does not change roles or data directories automatically")
            }
            (true, false) => Some("service mode is off"),
            _ => None,
        }
    }
}
