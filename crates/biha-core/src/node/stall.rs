//! A follower that hears its leader but receives no WAL repairs itself. The cause need not be known: the steps are taken in turn, the
//! least intrusive first, until WAL arrives.
//!
//! 1. The WAL receiver connects again. The agents also correct history files, the members' role and WAL senders that hang.
//! 2. Another follower is the source, for as long as it delivers and the leader does not.
//! 3. The server restarts in place.
//! 4. If it has not streamed since its start, a restart has evidently not helped, and the node is re-cloned, once in a term.
//!
//! The steps are then repeated with growing pauses. A node whose WAL has diverged is rewound instead (`follow.rs`).

use std::cmp::Reverse;

use crate::config::Mode;
use crate::event::EventKind;
use crate::hardstate::{NodeErrorKind, RewindState};
use crate::message::{NodeState, PeerView};
use crate::standby::{Circumstances, Force, Reason};
use crate::step::{Order, Replay, ServerStatus};
use crate::wal::history::{Ancestry, ancestry};
use crate::{Lsn, Millis, NodeId, Position, Settings, Term};

use super::{Node, Role, Wal};

/// After so many ms without WAL the node counts as failing. No step is taken sooner, whatever `no_wal_on_follower` says.
const TOLERANCE: Millis = 5000;
/// The pause between two rounds of the steps is doubled at most this many times.
const BACKOFF_DOUBLINGS: u8 = 6;

/// What a follower knows about its stream of WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StreamWatch {
    stall: Option<Stall>,
    /// WAL has been streamed since the start.
    has_streamed: bool,
    is_starved: bool,
}

impl StreamWatch {
    /// Whether the last leader that was followed has sent no WAL for `no_wal_on_follower`.
    pub(super) fn is_starved(&self) -> bool {
        self.is_starved
    }

    pub(super) fn set_starved(&mut self, is_starved: bool) {
        self.is_starved = is_starved;
    }

    /// To be called with each order to follow.
    pub(super) fn note_new_stream(&mut self) {
        self.is_starved = false;
        if let Some(stall) = &mut self.stall {
            stall.written = Lsn(0);
        }
    }
}

/// A period in which the leader's WAL does not reach this node directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Stall {
    term: Term,
    /// The last progress, or else the beginning of the stall.
    since: Millis,
    /// The highest position that a receiver has written since the last order to follow. A stream begins with the start of a segment,
    /// which can take long to arrive and does not move the end of the WAL.
    written: Lsn,
    step: Step,
    /// When the next step is taken.
    due: Millis,
    /// How often all steps have been tried.
    rounds: u8,
    /// No step is taken before this time, because a step would cancel queries, interrupt `restore_command` or end a delay.
    postponed_until: Millis,
}

/// The step that was taken last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    None,
    Reconnect,
    /// Another follower is the source, if one is suitable.
    OtherSource(Option<NodeId>),
    /// The other source has delivered, and the leader is tried again.
    LeaderAgain,
    /// The order is still to be given.
    Restart,
    /// The order is still to be given.
    Reclone,
}

impl Settings {
    /// How long a follower receives no WAL before it takes the next step to repair itself.
    pub fn stall_timeout(&self) -> Millis {
        Millis::from(self.no_wal_on_follower).max(self.election_timeout()).max(TOLERANCE)
    }
}

impl Stall {
    /// While this holds, WAL that arrives may come from another member, and does not end the stall.
    fn has_other_source(&self) -> bool {
        matches!(self.step, Step::OtherSource(Some(_)) | Step::LeaderAgain)
    }
}

impl Node {
    /// The follower from which this node is to receive WAL because the leader delivers none.
    pub fn repair_source(&self) -> Option<NodeId> {
        match self.stream.stall?.step {
            Step::OtherSource(source) => source,
            _ => None,
        }
    }

    /// Has no WAL arrived for so many ms, although some is expected?
    pub(super) fn is_stalled_for(&self, ms: Millis) -> bool {
        self.stream.stall.is_some_and(|stall| self.now >= stall.since + ms)
    }

    /// Is this node to be shown as one that receives no WAL from the leader?
    pub(super) fn is_stream_failing(&self) -> bool {
        self.is_stalled_for(TOLERANCE) || self.stream.stall.is_some_and(|stall| stall.has_other_source())
    }

    /// Looks for progress in a new state of the server.
    pub(super) fn note_stream_progress(&mut self, before: &ServerStatus) {
        if self.server.position_hint != before.position_hint {
            self.end_stall();
        } else if let Some(stall) = &mut self.stream.stall
            && self.server.written != before.written
            && self.server.written > stall.written
        {
            (stall.written, stall.since) = (self.server.written, self.now);
            stall.due = stall.due.max(self.now + TOLERANCE);
            if !self.server.streaming {
                // A file has come from the archive, and the next file may take as long.
                stall.postponed_until = self.now + self.config.settings.stall_timeout();
            }
        }
    }

    fn end_stall(&mut self) {
        self.stream.has_streamed |= self.server.streaming;
        self.stream.stall =
            self.stream.stall.filter(Stall::has_other_source).map(|stall| Stall { since: self.now, ..stall });
    }

    /// Does the leader have WAL that this node lacks? The position of a referee lags by design, so it does not tell.
    pub(super) fn lacks_wal(&self) -> bool {
        let leaders = self.known_leader.as_ref().and_then(|known| known.heartbeat.position);
        self.own_member().is_some_and(|member| member.mode == Mode::Regular)
            && self.server.position_hint.map(|own| own.lsn) < leaders.map(|end| end.lsn)
    }

    /// Does replay wait for the checkpoint record at which it must begin?
    fn lacks_checkpoint(&self) -> bool {
        self.server.position_hint.is_none() && self.server.replay == Replay::AwaitsWal
    }

    fn awaits_stream(&self) -> bool {
        match self.server.position_hint {
            // A server may be busy for a long time before replay begins.
            None => self.lacks_checkpoint() || self.stream.stall.is_some(),
            Some(_) => self.lacks_wal() || !self.server.streaming,
        }
    }

    pub(super) fn tick_stall(&mut self) {
        let follows = matches!(self.role, Role::Follower(_))
            && self.heard_leader().is_some()
            && !self.leader_history().is_empty()
            && self.stores_wal()
            && self.hard.error.is_none()
            && !self.server.in_production
            && !self.restarting;
        let term = self.hard.term;
        self.stream.stall.take_if(|stall| !follows || stall.term != term);
        if !follows {
            return;
        }
        if !self.awaits_stream() {
            self.end_stall();
        } else if self.stream.stall.is_none() {
            let (since, due) = (self.now, self.now + self.config.settings.stall_timeout());
            self.stream.stall = Some(Stall {
                term,
                since,
                written: Lsn(0),
                step: Step::None,
                due,
                rounds: 0,
                postponed_until: 0,
            });
        }
        let spares_queries =
            self.server.replay == Replay::Conflict && !self.permits(Force::CancelQueries, Reason::NoWal);
        if let Some(stall) = self.stream.stall.as_mut().filter(|_| spares_queries) {
            // This also gives the stream time to resume when the queries have ended.
            stall.postponed_until = stall.postponed_until.max(self.now + TOLERANCE);
        }
        // Only replay reads the archive, so the WAL is not known to be gone. A re-clone would discard the state that the operator is keeping.
        let awaits_replay = matches!(self.server.replay, Replay::Paused | Replay::Delayed)
            && self.server.position_hint.is_some_and(|end| end.lsn < self.leaders_oldest_wal());
        if let Some(stall) = self.stream.stall.as_mut().filter(|_| awaits_replay) {
            stall.postponed_until = self.now + self.config.settings.stall_timeout();
        }
        // A stopped receiver is about to connect again, or the node waits for a rewind.
        if let Some(stall) = self.stream.stall.filter(|_| !matches!(self.wal, Wal::Stopped { .. })) {
            self.stream.stall = self.next_step(stall);
        }
    }

    /// Takes the next step if it is due. Returns `None` if the stall has ended.
    fn next_step(&mut self, stall: Stall) -> Option<Stall> {
        let (now, timeout) = (self.now, self.config.settings.stall_timeout());
        let take = |step, wait: Millis| Some(Stall { step, due: now + wait, ..stall });
        let delivers = now < stall.since + TOLERANCE / 2;
        match stall.step {
            Step::OtherSource(Some(_)) if self.must_stream_from_leader() => {
                take(Step::LeaderAgain, TOLERANCE)
            }
            // A closed port need not be tried, and one that opens is tried at once.
            Step::OtherSource(Some(_)) if delivers && self.is_leader_unreachable() => {
                take(stall.step, TOLERANCE / 5)
            }
            _ if now < stall.due.max(stall.postponed_until) => Some(stall),
            // The agent may still find a wrong history file, which has the same effect.
            Step::None if self.lacks_checkpoint() => take(Step::Reconnect, TOLERANCE),
            _ if self.lacks_checkpoint() => {
                let text = "the WAL with the last checkpoint is missing from pg_wal, so replay cannot begin";
                self.enter_node_error(NodeErrorKind::WalRemoved, text.to_owned());
                None
            }
            Step::None => {
                self.record_step("reconnects to the leader");
                take(Step::Reconnect, timeout)
            }
            Step::Reconnect => {
                let source = self.other_source();
                if let Some(source) = source {
                    self.record_step(&format!("receives WAL from node {source} instead"));
                }
                take(Step::OtherSource(source), 2 * timeout)
            }
            Step::OtherSource(Some(_)) if delivers => take(Step::LeaderAgain, TOLERANCE),
            Step::LeaderAgain if delivers && self.server.streaming => {
                self.record_event(EventKind::Follow, "receives WAL from the leader again", Vec::new());
                None
            }
            Step::LeaderAgain => take(Step::OtherSource(self.other_source()), 2 * timeout),
            Step::OtherSource(_) | Step::Restart | Step::Reclone => {
                let rounds = (stall.rounds + 1).min(BACKOFF_DOUBLINGS);
                let step = self.disruptive_step().unwrap_or(Step::None);
                Some(Stall { step, rounds, due: now + (timeout << rounds), ..stall })
            }
        }
    }

    fn record_step(&mut self, action: &str) {
        self.record_event(EventKind::Follow, &format!("{action}: {}", self.describe_stall()), Vec::new());
    }

    fn describe_stall(&self) -> String {
        let seconds = self.stream.stall.map_or(0, |stall| (self.now - stall.since) / 1000);
        format!("no WAL has arrived for {seconds} s")
    }

    /// The other followers and referees that are heard, have no failure, and have more WAL than this node if they store any.
    fn working_peers(&self) -> Vec<PeerView> {
        let (failures, own) = (self.probe_failures(), self.server.position_hint);
        let peers = self.known_leader.iter().flat_map(|known| &known.heartbeat.peers).filter(|peer| {
            let works = peer.state == NodeState::Referee
                || peer.state == NodeState::Follower
                    && (peer.position > own || self.repair_source().is_some());
            works && peer.online && peer.id != self.hard.node && !failures.contains_key(&peer.id)
        });
        peers.copied().collect()
    }

    /// Only the leader's own standbys acknowledge commits. A node that commits may wait for must not be connected elsewhere when the
    /// leader becomes reachable.
    fn must_stream_from_leader(&self) -> bool {
        let working = self.working_peers();
        let Some(leader) = self.heard_leader() else { return true };
        let receives = |id| id == leader || working.iter().any(|peer| peer.id == id);
        let standbys = self.config.settings.full_sync_standbys();
        self.config.has_site_copies() || self.config.commits_need(self.hard.node, leader, standbys, receives)
    }

    /// The follower with the most WAL on the leader's timeline, preferably of this site. Its history is the leader's.
    fn other_source(&self) -> Option<NodeId> {
        let is_regular = |id| self.config.members.get(&id).is_some_and(|member| member.mode == Mode::Regular);
        let may_switch = is_regular(self.hard.node)
            && matches!(self.wal, Wal::Receiving { .. })
            && !self.config.two_leaders_possible()
            && !self.must_stream_from_leader();
        let site = self.config.site_of(self.hard.node);
        let sources = self.working_peers().into_iter().filter(|peer| {
            may_switch
                && is_regular(peer.id)
                && peer.position.is_some_and(|end| end.timeline == self.hard.term.0)
        });
        let best = sources
            .max_by_key(|peer| (self.config.site_of(peer.id) == site, peer.position, Reverse(peer.id)));
        best.map(|peer| peer.id)
    }

    fn is_leader_unreachable(&self) -> bool {
        let report = self.probes.own.as_ref().zip(self.heard_leader());
        report.is_some_and(|(report, leader)| !report.reached.contains(&leader))
    }

    /// Would the leader's commits wait, or be less durable, if this follower received no WAL?
    pub fn commits_need_stream(&self) -> bool {
        self.is_needed_for(self.config.settings.full_sync_standbys())
    }

    /// Do the leader's commits wait as long as this follower receives no WAL?
    pub(super) fn commits_wait_for_stream(&self) -> bool {
        self.is_needed_for(self.config.settings.sync_standbys)
    }

    /// Does the leader need this follower in order to have so many synchronous standbys, and its other sites?
    fn is_needed_for(&self, standbys: u32) -> bool {
        let Some(known) = self.known_leader.as_ref().filter(|_| self.heard_leader().is_some()) else {
            return false;
        };
        let failures = self.probe_failures();
        let receives = |peer: &PeerView| {
            peer.online
                && matches!(peer.state, NodeState::Follower | NodeState::Referee)
                && !failures.contains_key(&peer.id)
        };
        let others =
            |id| id == known.id || known.heartbeat.peers.iter().any(|peer| peer.id == id && receives(peer));
        self.config.commits_need(self.hard.node, known.id, standbys, others)
    }

    /// Where the leader's oldest WAL begins; 0 if that is not known.
    pub fn leaders_oldest_wal(&self) -> Lsn {
        self.known_leader.as_ref().map_or(Lsn(0), |known| known.heartbeat.oldest_wal)
    }

    pub(super) fn is_repair_postponed(&self) -> bool {
        self.stream.stall.is_some_and(|stall| self.now < stall.postponed_until)
    }

    pub(super) fn permits(&self, force: Force, reason: Reason) -> bool {
        let working = self.working_peers();
        let works =
            |id: &NodeId| Some(*id) == self.heard_leader() || working.iter().any(|peer| peer.id == *id);
        let others_suffice = self.config.is_quorum(works) && working.len() + 1 >= self.config.minnodes();
        let circumstances = Circumstances {
            service_mode: self.in_service_mode(),
            is_paused: self.server.replay == Replay::Paused,
            is_dispensable: others_suffice || self.commits_wait_for_stream(),
            commits_wait: self.commits_need_stream(),
        };
        circumstances.permit(force, reason).is_ok()
    }

    /// The restart or re-clone that may help. Both end this node's sessions and take its vote away for a while.
    fn disruptive_step(&self) -> Option<Step> {
        let is_allowed =
            self.lacks_wal() && !self.server.disk_sick && self.permits(Force::Restart, Reason::NoWal);
        if self.stream.has_streamed {
            return is_allowed.then_some(Step::Restart);
        }
        let term = self.hard.term;
        // A copy could not cross a closed port or a link that carries no data, and would cost a delayed follower its delay.
        let may_help = !self.is_leader_unreachable()
            && !self.server.streaming
            && self.server.replay == Replay::AwaitsWal;
        // WAL that could not even be read may have diverged, and is then subject to `biha.autorewind`.
        let is_leaders_wal =
            self.position().is_some_and(|end| ancestry(end, self.leader_history()) == Ancestry::Contained);
        let was_tried = [RewindState::Recloned(term), RewindState::PutOff(term)].contains(&self.hard.rewind);
        let may_copy = self.options.autoreclone
            && self.heard_leader().is_none_or(|leader| self.overwrite_obstacle(leader).is_none());
        (is_allowed && may_help && is_leaders_wal && may_copy && !was_tried).then_some(Step::Reclone)
    }

    /// The order for a restart or re-clone, if one is due.
    pub(super) fn stall_order(&mut self) -> Option<Order> {
        let leader = self.heard_leader()?;
        if self.lacks_checkpoint() {
            return self.reclone_order(leader, Position { timeline: 0, lsn: Lsn(0) });
        }
        let stall =
            self.stream.stall.as_mut().filter(|stall| matches!(stall.step, Step::Restart | Step::Reclone))?;
        if std::mem::replace(&mut stall.step, Step::None) == Step::Restart {
            self.record_step(Force::Restart.predicate());
            return Some(Order::Restart { rewind: None, drain: false });
        }
        let end = self.position()?;
        Some(self.begin_reclone(leader, end, &self.describe_stall()))
    }
}
