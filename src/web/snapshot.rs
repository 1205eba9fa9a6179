//! A copy of shared memory, from which requests are answered. The worker's main thread takes it, because only that thread may use
//! PostgreSQL's locks. The other thread only reads the copy.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use biha_core::{DurabilityVerdict, EventRecord, Lsn, Millis, Mode, NodeId, NodeState, Standing};
use biha_health::backups::BackupState;
use biha_health::verification::Summary;
use biha_health::{Code, Problem};

use super::facts::Facts;
use crate::board::counts::{self, Counts};
use crate::board::verification::RepairCheck;
use crate::board::{self, MemberStatus, Status};
use crate::health;
use crate::pg::clock;
use crate::pg::wal::archiver;
use crate::pg::wal::overview::{self, Overview};
use crate::pg::wal::slots::{self, SlotState};
use crate::pg::wal::{status, walsender};
use crate::settings::guc;
use crate::wal::archive_status;
use crate::wal::kept_slots;
use crate::wal::rate;
use crate::wal::slots::Kept;

/// The state of the node and the cluster at one moment.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// When it was taken (CLOCK_BOOTTIME ms).
    pub taken: Millis,
    /// The same moment in microseconds since 1970-01-01 UTC.
    pub at: i64,
    /// What the controller published last; `None` until it has.
    pub status: Option<Status>,
    /// State of the server.
    pub server: Overview,
    /// PostgreSQL's system identifier.
    pub system: u64,
    /// This node refuses clients while it follows (`biha.flw_ro` is off).
    pub refuses_readers: bool,
    /// This node may have rows that the cluster discards, and is not known to lead.
    pub has_doubtful_rows: bool,
    /// How far this node's data is trusted.
    pub standing: Standing,
    /// A shutdown has begun. During a smart shutdown the open sessions continue, but the server refuses new ones.
    pub is_stopping: bool,
    /// What a reload of the configuration may change.
    pub facts: Arc<Facts>,
    /// What health checks do not need.
    pub details: Arc<Details>,
}

/// The part that health checks do not need.
#[derive(Clone, Debug, Default)]
pub struct Details {
    /// The server's replication slots.
    pub slots: Vec<SlotState>,
    /// The server's WAL senders.
    pub senders: Vec<walsender::Progress>,
    /// The slots of backup servers and other consumers that are no members.
    pub kept_slots: Vec<Kept>,
    /// Bytes of WAL a second, lately.
    pub wal_rate: u64,
    /// The newest events of all nodes, the oldest first.
    pub events: Vec<EventRecord>,
    /// What was counted since the server's start.
    pub counts: Counts,
    /// The archive, if this node leads and archives.
    pub archive: Option<Archive>,
    pub backups: BackupState,
    /// The last comparison of all nodes' data in which this node has taken part.
    pub verification: Option<Summary>,
    /// The verification of this node's last repair.
    pub repair_check: RepairCheck,
    pub problems: Vec<Problem>,
    pub durability: Option<DurabilityVerdict>,
    /// How long sessions have waited because of `max_replay_lag`.
    pub throttled_ms: Millis,
}

/// How far the archive is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Archive {
    /// Size of the whole WAL files that are not archived.
    pub behind: u64,
    /// When it last took a file, in microseconds since 1970-01-01 UTC; `None` if it never did.
    pub last_success: Option<i64>,
}

impl Archive {
    fn look() -> Option<Archive> {
        let leads = board::status().is_some_and(|status| status.leader == Some(status.node));
        let behind = archive_status::behind().filter(|_| leads)?;
        Some(Archive { behind, last_success: archiver::work().last_archived_at })
    }
}

impl Details {
    pub fn has(&self, code: Code) -> bool {
        self.problems.iter().any(|problem| problem.is(code))
    }

    /// Reads them. Main thread only.
    pub fn take() -> Details {
        let mut slots = slots::list();
        slots.extend(slots::logical());
        let kept_slots = board::status().map(|status| kept_slots::all(&status)).unwrap_or_default();
        Details {
            slots,
            senders: walsender::progress(),
            kept_slots,
            wal_rate: rate::bytes_a_second(),
            events: counts::events(),
            counts: counts::counts(),
            archive: Archive::look(),
            backups: board::backups::state(),
            verification: board::verification::last_comparison(),
            repair_check: board::verification::repair_check(),
            problems: health::problems(),
            throttled_ms: board::commits().throttled_ms.load(Ordering::Relaxed),
            durability: board::status().as_ref().map(health::durability::verdict),
        }
    }
}

/// How a follower takes part in synchronous commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standby {
    /// Every commit waits for it.
    Synchronous,
    /// Each commit waits for some of several, of which it is one.
    Quorum,
    /// None waits for it.
    Asynchronous,
}

impl Snapshot {
    /// Takes one. Main thread only.
    pub fn take(facts: Arc<Facts>, details: Arc<Details>, is_stopping: bool) -> Snapshot {
        let status = board::status();
        Snapshot {
            taken: clock::boottime(),
            at: clock::wall(),
            server: overview::read(),
            system: status::system_identifier(),
            refuses_readers: !guc::FLW_RO.get(),
            has_doubtful_rows: board::gate().has_doubtful_rows.load(Ordering::Relaxed)
                && !board::gate().leads(),
            standing: board::verification::own_standing(status.as_ref()),
            status,
            is_stopping,
            facts,
            details,
        }
    }

    /// Whether both are the same, apart from positions and times.
    pub fn looks_like(&self, other: &Snapshot) -> bool {
        let brief = |seen: &Snapshot| {
            let members = seen.status.iter().flat_map(|status| &status.members);
            let members: Vec<_> = members.map(|member| (member.id, member.state, member.online)).collect();
            let status =
                seen.status.as_ref().map(|status| (status.term, status.leader, status.config.version));
            let last = seen.details.events.last().map(|record| (record.node, record.incarnation, record.seq));
            (status, members, last, seen.server.accepts_sessions, seen.server.in_recovery, seen.is_stopping)
        };
        brief(self) == brief(other) && self.standing == other.standing
    }

    /// This node's number.
    pub fn node(&self) -> Option<NodeId> {
        self.status.as_ref().map(|status| status.node)
    }

    /// Is this member a referee, which has none of the cluster's data?
    pub fn is_referee(&self, id: NodeId) -> bool {
        let member = self.status.as_ref().and_then(|status| status.config.members.get(&id));
        member.is_some_and(|member| member.mode != Mode::Regular)
    }

    /// This node, as it sees itself.
    pub fn own(&self) -> Option<&MemberStatus> {
        let status = self.status.as_ref()?;
        status.members.iter().find(|member| member.id == status.node)
    }

    /// This node's state. The gate is opened and shut a moment before the controller publishes it.
    pub fn state(&self, is_open: bool) -> NodeState {
        match self.own().map_or(NodeState::PreStartup, |own| own.state) {
            _ if is_open => NodeState::LeaderRw,
            NodeState::LeaderRw => NodeState::LeaderRo,
            other => other,
        }
    }

    /// A member's state now: one that was silent since the status was published is UNKNOWN.
    pub fn state_of(&self, member: &MemberStatus) -> NodeState {
        if self.is_online(member) { member.state } else { NodeState::Unknown }
    }

    /// Was it heard within the election timeout?
    pub fn is_online(&self, member: &MemberStatus) -> bool {
        let timeout = self.status.as_ref().map_or(0, |status| status.config.settings.election_timeout());
        member.online && self.silence(member).is_none_or(|silence| silence < 2 * timeout)
    }

    /// How long ago a member was heard, in ms.
    pub fn silence(&self, member: &MemberStatus) -> Option<Millis> {
        let published = self.status.as_ref()?.published;
        member.since_heard.map(|ms| ms + self.taken.saturating_sub(published))
    }

    /// Does the member receive the leader's WAL now? The leader and the member itself know. Others take a follower's word for it.
    pub fn streams(&self, member: &MemberStatus) -> bool {
        if Some(member.id) == self.node() {
            return self.server.streaming;
        }
        if self.state_of(member) != NodeState::Follower {
            return false;
        }
        let name = member.id.server_name();
        self.server.in_recovery
            || self.status.as_ref().is_some_and(|status| status.wal_sources.contains_key(&member.id))
            || self.details.slots.iter().any(|slot| slot.name == name && slot.user.is_some())
    }

    /// The WAL sender of this server that serves a member.
    pub fn sender_of(&self, member: NodeId) -> Option<&walsender::Progress> {
        let name = member.server_name();
        let user = self.details.slots.iter().find(|slot| slot.name == name)?.user?;
        self.details.senders.iter().find(|sender| sender.pid == user)
    }

    /// End of the WAL that a member has replayed. Only that member and the node that sends it WAL know this position.
    pub fn replayed_by(&self, member: NodeId) -> Option<Lsn> {
        if self.is_referee(member) {
            return None;
        }
        if Some(member) == self.node() {
            return self.server.replayed.map(|position| position.lsn);
        }
        self.sender_of(member).map(|sender| Lsn(sender.replayed)).filter(|lsn| lsn.0 != 0)
    }

    /// End of the leader's WAL, as far as this node knows; `None` if it has heard of none.
    pub fn leader_end(&self) -> Option<Lsn> {
        let told = self.status.as_ref().and_then(|status| {
            let leader = status.members.iter().find(|member| Some(member.id) == status.leader)?;
            leader.position.map(|position| position.lsn)
        });
        let own = self.server.written.filter(|_| !self.server.in_recovery).map(|position| position.lsn);
        own.or_else(|| told.max(self.server.sender_end))
    }

    /// Bytes of the leader's WAL that this node has not replayed; `None` on a referee, whose WAL is its own.
    pub fn replay_lag(&self) -> Option<u64> {
        if self.node().is_some_and(|id| self.is_referee(id)) {
            return None;
        }
        Some(self.leader_end()?.0.saturating_sub(self.server.replayed?.lsn.0))
    }

    /// Age of the last transaction replayed, in µs; 0 if nothing is left to replay.
    pub fn replay_age(&self) -> Option<u64> {
        match self.replay_lag()? {
            0 => Some(0),
            _ => u64::try_from(self.at - self.server.replayed_commit?).ok(),
        }
    }

    /// Bytes of the leader's WAL that this node does not have; `None` on a referee.
    pub fn receive_lag(&self) -> Option<u64> {
        if self.node().is_some_and(|id| self.is_referee(id)) {
            return None;
        }
        Some(self.leader_end()?.0.saturating_sub(self.server.written?.lsn.0))
    }

    /// Bytes of the leader's WAL that a member has not received.
    pub fn lag_of(&self, member: &MemberStatus) -> Option<u64> {
        if Some(member.id) == self.node() {
            return self.receive_lag();
        }
        Some(self.leader_end()?.0.saturating_sub(member.position?.lsn.0))
    }

    /// How a member takes part in synchronous commits while it follows.
    pub fn standby(&self, id: NodeId) -> Standby {
        let Some(status) = &self.status else { return Standby::Asynchronous };
        let wanted = status.sync.standbys as usize;
        let others = status.sync.members.iter().filter(|other| Some(**other) != status.leader).count();
        if wanted == 0 || !status.sync.members.contains(&id) || status.wal_sources.contains_key(&id) {
            Standby::Asynchronous
        } else if wanted >= others {
            Standby::Synchronous
        } else {
            Standby::Quorum
        }
    }
}
