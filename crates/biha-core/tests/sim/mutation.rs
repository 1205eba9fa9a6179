//! Mutations: each switches off one rule, to show that the checks notice it. The core itself is not changed.
//! Instead, one of its outputs is not carried out, or one of its inputs is altered.

use biha_core::*;

use super::{Cluster, say};

/// Under [`Mutation::ToldBeforeWritten`], a write reaches the disk so many ms late.
pub(super) const WRITES_LATE: Millis = 500;
/// Under [`Mutation::GateAfterGoodbye`], a server goes on for so many ms after its controller's good-bye.
pub(super) const OUTLIVES: Millis = 1500;
/// A lease without an end.
const ENDLESS: Millis = 1 << 40;

/// The rules that can be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The state file is written only after the message that depends on it was sent.
    ToldBeforeWritten,
    /// A heartbeat binds whoever hears it for no more than a moment.
    NoStickiness,
    /// A restarted node ignores the promises that it gave before.
    NoSilence,
    /// The WAL receiver is not stopped before a vote.
    ReceiverGoesOn,
    /// A demoted leader votes before its server was restarted, with the position at which it was elected.
    ProductionVotes,
    /// The lease is longer than the promise.
    LeaseTooLong,
    /// The gate is shut only when the leadership is lost, and not at the end of the lease.
    NoLease,
    /// The gate stays open after the controller's good-bye.
    GateAfterGoodbye,
    /// A node that has lost its state file starts with an empty one.
    EmptyMemory,
    /// A promotion takes the next free timeline number.
    NextFreeTimeline,
    /// A voter does not compare its position with the candidate's.
    PositionNotCompared,
    /// Positions are compared by LSN alone.
    TimelineNotCompared,
    /// A voter does not compare its configuration with the candidate's.
    ConfigNotCompared,
    /// A commit waits for one synchronous standby less than configured.
    OneStandbyLess,
    /// A candidate does not fetch WAL that only a voter has that cannot lead.
    NothingFetched,
    /// A new leader does not wait until standbys have the WAL that it inherited.
    StandbysNotAwaited,
    /// A change is settled although the server still counts former standbys as synchronous.
    NamesNotAwaited,
    /// New voters count as synchronous standbys as soon as the leader has written the configuration.
    NewcomersCounted,
    /// A node that has voted streams from its old leader again if it hears of no new one.
    OldLeaderFollowed,
    /// The proof that a leader is dead stays valid although the leader is heard again.
    ProofOutlived,
    /// A history file without WAL of its timeline does not reserve the number.
    HistoryFilesOverlooked,
    /// At a start nobody checks whether the server had been promoted.
    PromotionForgotten,
    /// Heartbeats do not say which leaders opened the earlier timelines.
    OpenersUnsaid,
    /// The configuration does not say that members may still use an older nquorum.
    StaleQuorumsUnsaid,
    /// The configuration of a forced quorum is newer than those before it by its counter only, which a later term beats.
    EpochUnsaid,
    /// Relaxed mode lets commits wait for fewer standbys before a quorum knows that.
    RelaxedAtOnce,
    /// A new leader without enough standbys does not learn that those that are left have what it inherited.
    SurvivorsUnheard,
    /// A leader that no quorum answers goes on asking for promises.
    PromisesWithoutQuorum,
    /// Whoever answers at an address is taken for the member that is looked for there.
    AnybodyAnswers,
    /// Nobody reads what a node's own configuration files say of it.
    FilesUnread,
    /// A server's data counts as consistent only once PostgreSQL lets clients in.
    SessionsAwaited,
    /// A leader takes members that it does not hear for ended.
    SilenceTakenForEnd,
    /// A commit does not wait for its copy at another site.
    SitesNotAwaited,
    /// A candidate does not learn that a member without a vote has more WAL.
    CopiesUnheard,
    /// A follower does not notice that WAL still arrives from a leader that is shutting down.
    ProgressUnseen,
    /// Heartbeats do not say where the leader's WAL ends.
    EndUnreported,
    /// A node that is shut down does not store what it knows about the leader's WAL.
    StopForgotten,
    /// The leader takes the target of a switchover for one that has all WAL.
    TargetBelieved,
    /// The configuration does not say that a site lacks acknowledged commits.
    SiteBehindUnsaid,
    /// A standby whose replay is delayed reports its WAL on the timeline that it replays.
    ReceivedTimelineUnseen,
    /// The leader takes every member for one whose probe passes.
    ProbeBelieved,
    /// A leader that the other members cannot reach does not notice that clients still commit.
    CommitsUnseen,
    /// A node that was promoted without an election votes for a candidate that lacks its WAL before the fork.
    ForkNotCompared,
    /// A commit is acknowledged although it is beyond `max_loss`.
    BoundNotAwaited,
}

impl Cluster {
    pub fn mutated(&self, mutation: Mutation) -> bool {
        self.mutations.contains(&mutation)
    }

    /// Alters a message as the mutation demands.
    pub(super) fn arriving(&self, envelope: &mut Envelope) {
        if self.mutations.is_empty() {
            return;
        }
        let disk = &self.host(envelope.to).disk;
        let own = self.host(envelope.to).server.log.end();
        match &mut envelope.message {
            Message::Heartbeat(beat) if self.mutated(Mutation::NoStickiness) => beat.promise = 1,
            Message::Heartbeat(beat) if self.mutated(Mutation::PromisesWithoutQuorum) => {
                beat.promise = disk.config.settings.election_timeout();
            }
            Message::Heartbeat(beat) if self.mutated(Mutation::OpenersUnsaid) => {
                beat.timeline_leaders.clear()
            }
            Message::Config(config) if self.mutated(Mutation::StaleQuorumsUnsaid) => {
                config.stale_quorums = false
            }
            Message::Heartbeat(beat) if self.mutated(Mutation::EndUnreported) => beat.position = None,
            Message::HeartbeatAck(ack) if self.mutated(Mutation::TargetBelieved) => ack.position = Some(own),
            Message::HeartbeatAck(ack) if self.mutated(Mutation::ProbeBelieved) => {
                ack.probe = Some(ProbeReport { passes: true, ..ProbeReport::default() });
            }
            Message::Config(config) if self.mutated(Mutation::SiteBehindUnsaid) => {
                config.settings.sync_sites = config.settings.sync_sites_now;
            }
            Message::Config(config) if self.mutated(Mutation::EpochUnsaid) => {
                config.version.seq += std::mem::take(&mut config.version.epoch) * 1000;
            }
            Message::PreVoteReply(reply)
                if self.mutated(Mutation::CopiesUnheard)
                    && disk.config.voters().all(|id| id != envelope.from) =>
            {
                reply.position = Some(own);
            }
            Message::PreVote(request) | Message::Vote(request) => {
                let is_promoted = disk
                    .hard
                    .timelines
                    .get(&own.timeline)
                    .is_some_and(|entry| !entry.is_elected(own.timeline));
                if self.mutated(Mutation::PositionNotCompared)
                    || self.mutated(Mutation::ForkNotCompared) && is_promoted
                {
                    request.position = Position { timeline: Timeline::MAX, lsn: Lsn(u64::MAX) };
                }
                if self.mutated(Mutation::TimelineNotCompared) {
                    request.position.timeline = own.timeline;
                }
                if self.mutated(Mutation::ConfigNotCompared) {
                    request.config = disk.config.version;
                }
            }
            _ => {}
        }
    }

    /// Additional messages that the receiver gets after this one, although nobody has sent them.
    pub(super) fn forged(&mut self, heard: &Envelope) -> Vec<Envelope> {
        match &heard.message {
            Message::Goodbye(word) if self.mutated(Mutation::ProofOutlived) => {
                self.host_mut(heard.to).goodbyes.insert(heard.from, *word);
                Vec::new()
            }
            Message::Heartbeat(_) if self.mutated(Mutation::ProofOutlived) => {
                let word = self.host(heard.to).goodbyes.get(&heard.from);
                let again = word.map(|word| Envelope { message: Message::Goodbye(*word), ..heard.clone() });
                again.into_iter().collect()
            }
            _ => Vec::new(),
        }
    }

    /// The end of the lease as it is written to the gate.
    pub(super) fn gate_word(&self, id: NodeId, until: Millis) -> Millis {
        let host = self.host(id);
        if self.mutated(Mutation::NoLease) {
            let leads = host.controller.as_ref().is_some_and(|node| node.state().is_leader());
            return if until > 0 || leads && host.gate > 0 { ENDLESS } else { 0 };
        }
        if until > 0 && self.mutated(Mutation::LeaseTooLong) {
            return until + host.disk.config.settings.election_timeout();
        }
        until
    }

    /// The state file that a controller reads when it starts.
    pub(super) fn remembered(&mut self, id: NodeId) -> HardState {
        let now = self.now;
        let no_silence = self.mutated(Mutation::NoSilence);
        let empty = self.mutated(Mutation::EmptyMemory);
        let host = self.host_mut(id);
        if let Some((_, hard)) = host.disk.late.iter().rev().find(|(at, _)| *at <= now) {
            let incarnation = host.disk.hard.incarnation;
            host.disk.hard = HardState { incarnation, ..hard.clone() };
        }
        host.disk.late.clear();
        if host.disk.lost && empty {
            host.disk.renew();
            say!(self, id, "begins with an empty memory");
        }
        let mut hard = self.host(id).disk.hard.clone();
        if no_silence {
            hard.longest_promise = 0;
        }
        hard
    }
}
