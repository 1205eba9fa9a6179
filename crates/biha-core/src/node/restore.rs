//! A restore in place replaces the leader's database by a recovered backup, and thereby discards the cluster's history after a point in time.
//!
//! 1. The leader adds an [`InPlaceRestore`] to the configuration. From then on, a follower whose WAL ends on a discarded timeline neither
//!    stands for election nor serves readers.
//! 2. When a quorum has that configuration, the leader restarts, and its postmaster installs the copy. The copy's timeline is higher than any
//!    term, so the node wins an ordinary election. If the installation fails, the node wins with its old database instead.
//! 3. The followers find that they have diverged. They are rewound one at a time, so that the others sustain the quorum.
//! 4. When every member has WAL of a later timeline, the leader removes the entry from the configuration.

use crate::command::CommandError;
use crate::event::EventKind;
use crate::message::{NodeState, PeerView};
use crate::step::Order;
use crate::{ClusterConfig, InPlaceRestore, Millis, MissingCause, MissingWal, Mode, NodeId, Position};

use super::{Node, Role, invalid};

/// So many ms after the election, a silent member may be lost, and not in the middle of its repair. It is then passed over, unless that
/// would stop the writes. While the leader accepts no writes, it is passed over at once.
const LONGEST_TURN: Millis = 60_000;

impl Node {
    /// The configuration with which this leader begins a restore.
    pub(super) fn config_with_restore(&self, restore: InPlaceRestore) -> Result<ClusterConfig, CommandError> {
        if restore.discarded != self.hard.term.0 || restore.restored <= self.known_terms.highest().0 {
            return Err(invalid(
                "there has been an election since the copy was prepared",
                "Repeat the restore.",
            ));
        }
        if self.in_service_mode() {
            return Err(invalid(
                "service mode would keep the followers from being rewound",
                "Turn service mode off.",
            ));
        }
        let mut config = self.config.clone();
        config.settings.restore = Some(restore);
        Ok(config)
    }

    /// The order that ends this leader's term. Before a quorum has the configuration, another node could still be elected.
    pub(super) fn restore_order(&mut self) -> Option<Order> {
        let restore = self.config.settings.restore.filter(|restore| restore.discarded == self.hard.term.0)?;
        if self.is_changing_or_handing_over() {
            return None;
        }
        let cause = format!(
            "a restore in place replaces timeline {} by timeline {}",
            restore.discarded, restore.restored
        );
        self.record_event(EventKind::Repair, &cause, Vec::new());
        Some(Order::InstallRestore)
    }

    /// Whether WAL that ends here may have changes that a restore has discarded. An unknown position counts as such.
    pub(super) fn may_be_discarded(&self, end: Option<Position>) -> bool {
        self.config
            .settings
            .restore
            .is_some_and(|restore| end.is_none_or(|end| end.timeline <= restore.discarded))
    }

    /// Whether this follower may have rows that a restore has discarded.
    pub(super) fn has_discarded_history(&self) -> bool {
        self.stores_wal() && !matches!(self.role, Role::Leader(_)) && self.may_be_discarded(self.position())
    }

    /// The restored WAL without which this node may not be elected. The last leader needs none, because its installation may have failed.
    pub(super) fn awaited_restored_wal(&self) -> Option<MissingWal> {
        let leader = self.config.version.leader;
        let is_exempt = leader == self.hard.node || self.accepts_loss() || self.config.version.is_forced();
        (self.has_discarded_history() && !is_exempt).then_some(MissingWal {
            node: leader,
            bytes: None,
            cause: MissingCause::Restored,
        })
    }

    /// To be called when an operator gives up the last leader's WAL. If that leader has installed the copy, its timeline must not be newer
    /// than that of the next leader.
    pub(in crate::node) fn reserve_restored_timeline(&mut self) {
        if let Some(restore) = self.config.settings.restore {
            self.known_terms.note_timeline(restore.restored);
        }
    }

    /// The member whose repair after a restore precedes that of this node. Referees come first, because their repair is short.
    pub(super) fn earlier_repair_after_restore(&self) -> Option<NodeId> {
        let known = self.known_leader.as_ref().filter(|_| self.has_discarded_history())?;
        let peers = &known.heartbeat.peers;
        let rank = |id: NodeId| {
            let member = self.config.members.get(&id).filter(|member| member.mode != Mode::Referee)?;
            Some((member.mode == Mode::Regular, id))
        };
        let has_failed = |peer: &PeerView| peer.state == NodeState::NodeError;
        let remains = |id: NodeId| {
            let is_active = |peer: &PeerView| peer.id == id && peer.online && !has_failed(peer);
            id == known.id || id != self.hard.node && peers.iter().any(is_active)
        };
        let remaining = self.config.members.keys().filter(|id| remains(**id)).count();
        let accepts_writes = known.heartbeat.state == NodeState::LeaderRw;
        let would_stop_writes = accepts_writes
            && !(self.config.is_quorum(|id| remains(*id)) && remaining >= self.config.minnodes());
        let term_length = known.heartbeat.seq * Millis::from(self.config.settings.heartbeat_send_period);
        let is_awaited = |peer: &&PeerView| {
            let is_earlier =
                peer.id != known.id && rank(peer.id).is_some() && rank(peer.id) < rank(self.hard.node);
            let may_be_lost =
                (term_length > LONGEST_TURN || !accepts_writes) && (has_failed(peer) || !peer.online);
            is_earlier && self.may_be_discarded(peer.position) && (!may_be_lost || would_stop_writes)
        };
        peers.iter().find(is_awaited).map(|peer| peer.id)
    }

    /// On a leader without an unsettled change: ends the restore once no member has the discarded history.
    pub(super) fn finish_restore(&mut self) {
        let Some(restore) = self.config.settings.restore else { return };
        let Role::Leader(leader) = &self.role else { return };
        if self.hard.term.0 <= restore.discarded || !leader.is_open() || self.is_changing_or_handing_over() {
            return;
        }
        for (id, member) in &self.config.members {
            let has_wal = *id != self.hard.node && member.mode != Mode::Referee;
            if has_wal && self.may_be_discarded(self.peers.get(id).and_then(|peer| peer.position)) {
                return;
            }
        }
        let cause = match leader.history.iter().any(|entry| entry.timeline == restore.restored) {
            true => "the restore in place is complete: every member has the restored history",
            false => {
                "the restore in place has not taken effect: the cluster continues with its former history"
            }
        };
        self.record_event(EventKind::Repair, cause, Vec::new());
        let mut config = self.config.clone();
        config.settings.restore = None;
        self.start_change(None, config);
    }
}
