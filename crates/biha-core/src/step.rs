//! The interface of the core: its inputs and outputs.
//!
//! [`Output`]s must be carried out in order, because that makes them durable: nothing after an
//! [`Output::Persist`] or [`Output::PersistConfig`] may be done before that write is on disk. If a write
//! fails, the process must end.

use serde::{Deserialize, Serialize};

use crate::command::{Command, CommandResult, MemberSetting, RequestId};
use crate::config::ClusterConfig;
use crate::event::{Event, EventRecord};
use crate::hardstate::HardState;
use crate::message::{Envelope, Goodbye};
use crate::wal::history::HistoryEntry;
use crate::{
    CommitRule, DoubtChange, Drain, KnownWal, Lsn, Millis, NodeId, Position, ProbeReport, RepairCheck,
    Timeline,
};

/// An input of [`Node::step`](crate::Node::step).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A message from an authenticated peer.
    Message(Envelope),
    /// This node has connected to a peer at the address that [`Output::Dial`] gave last, and the peer has proven who it is.
    Connected(NodeId),
    /// The connection that this node had made has ended, and no message reaches the peer.
    Unreached(NodeId),
    /// A peer has answered at an address of `trials` in [`Output::Dial`], and has proven who it is: host and control port.
    Found(NodeId, String, u16),
    /// A connection with a peer has ended, whoever had made it, or the peer's host has refused one.
    Disconnected(NodeId, Disconnect),
    /// The state of the server.
    Server(ServerStatus),
    /// What the probe has found.
    Probe {
        /// `None` if the probe is turned off.
        report: Option<ProbeReport>,
        /// When a commit last completed on this server; 0 if none has.
        last_commit_at: Millis,
    },
    /// What this standby has measured of its replay.
    Replay(crate::ReplayReport),
    /// The verification of the last repair has reached this state.
    RepairCheck(RepairCheck),
    /// The record of the nodes whose data is in doubt is to be changed.
    Doubts(DoubtChange),
    /// The result of an order.
    Done(OrderId, OrderResult),
    /// A command that a user gave at this node.
    Command(RequestId, Command),
    /// What this node's own configuration files say of it, when they have been read. What they leave out is as the
    /// cluster has it.
    OwnSettings(Vec<MemberSetting>),
    /// This node's address according to its own configuration files, when they have been read.
    OwnAddress(OwnAddress),
    /// The server is being stopped or restarted; the controller must end soon.
    Stop(Goodbye),
}

/// A node's address according to its own configuration files. What is missing is as the cluster has it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OwnAddress {
    /// Host name or address.
    pub host: Option<String>,
    /// Port of the PostgreSQL server.
    pub port: Option<u16>,
    /// Port of the control channel.
    pub biha_port: u16,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Disconnect {
    /// It was closed or reset by the other side, or given up.
    Closed,
    /// The host refused a new connection. That proves less than a message from the node itself.
    Refused,
    /// As [`Disconnect::Refused`], and the host is this node's own machine. There is no firewall between a machine and
    /// itself, so no process listens there.
    RefusedHere,
}

/// The state of the local server. It must be read again before each input, because a step may have changed
/// which standbys count for `sync_flushed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct ServerStatus {
    /// The server has left recovery.
    pub in_production: bool,
    /// Replay has reached a consistent state, or the server is out of recovery. The server may refuse sessions all the
    /// same.
    pub consistent: bool,
    /// The WAL receiver is streaming.
    pub streaming: bool,
    /// The newest timeline of which the archive has a history file, as far as is known. The cluster may not have opened it:
    /// other servers may archive into the same place.
    pub archived_timeline: Timeline,
    /// A session has fetched WAL from the archive for a forced quorum. The next [`Order::StopReceiving`] adds it to this node's WAL.
    pub has_archived_wal: bool,
    /// In production: a checkpoint was made on the current timeline. Before that, pg_rewind would read an old
    /// timeline from the control file, which is all that it checks in PostgreSQL 15.
    pub checkpointed: bool,
    /// A disk of this node is nearly full, or accepts no writes, or has taken none for `biha.watchdog_timeout`.
    pub disk_sick: bool,
    /// The disk only lacks space, and does not hang.
    pub disk_full: bool,
    /// In recovery: consumers of the leader's replication slots, such as a backup server, could not continue if this node led.
    pub lacks_slots: bool,
    /// In production: the followers may not know yet that such a slot was created or dropped.
    pub has_new_slot_list: bool,
    /// In production: a replication slot of a consumer outside of the cluster is in use.
    pub has_consumers: bool,
    /// This leader's WAL ends here for good. See [`Order::SealAndRestart`].
    pub sealed_at: Option<Lsn>,
    /// `wal_level` is logical.
    pub decodes: bool,
    /// In production: start of the oldest WAL that the server has; 0 if not known.
    pub oldest_wal: Lsn,
    /// In production: this server has flushed its WAL up to here.
    pub flushed: Lsn,
    /// In production: as many standbys as `sync_standbys` asks for have flushed the WAL up to here; 0 if
    /// there are fewer.
    pub sync_flushed: Lsn,
    /// In production: PostgreSQL may still count a standby as synchronous that is not one any more.
    pub counts_former_standbys: bool,
    /// The server's default of `synchronous_commit` is `remote_apply`.
    pub commits_await_replay: bool,
    /// In recovery: the `minRecoveryPoint` that the control file will have once the server is stopped. WAL
    /// behind it was not replayed, and pg_rewind does not see it.
    pub min_recovery_point: Lsn,
    /// In recovery: the timeline that the WAL receiver last requested, from any leader; 0 if none.
    pub requested_timeline: Timeline,
    /// The end of the WAL, which is not exact while the server receives. It is good enough to be shown and
    /// for the ranking of candidates. In production no acknowledged commit is after it, not even one that is not flushed yet.
    pub position_hint: Option<Position>,
    /// In recovery: how far the current WAL receiver or `restore_command` has written. It also advances while the start of a segment
    /// is received again, and while replay reads ahead.
    pub written: Lsn,
    /// In recovery: what replay is doing.
    pub replay: Replay,
}

/// What the startup process of a standby is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Replay {
    /// It replays WAL, or restores WAL from the archive.
    #[default]
    Busy,
    /// It waits for `recovery_min_apply_delay`.
    Delayed,
    /// It waits for queries on this standby.
    Conflict,
    /// It has replayed all WAL that it can find.
    AwaitsWal,
    /// An operator has paused it, or crash recovery waits for the leader's history.
    Paused,
    /// Crash recovery waits, and the WAL after the fork has not reached the data files. A rewind only has to discard that WAL.
    Trimmable,
}

/// Identifies an order in all incarnations of a node. A newer order cancels an older one that only waits.
pub type OrderId = u64;

/// Work on the server. The agent carries out one order at a time.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Order {
    /// Stop receiving WAL, durably, and read the position. Answer: [`OrderResult::Stopped`].
    StopReceiving,
    /// Fetch the WAL that this voter has and this node lacks, and then do as [`Order::StopReceiving`], also
    /// if no WAL has come.
    Fetch {
        /// The voter, which does not lead.
        from: NodeId,
        /// Where its WAL ends.
        until: Position,
        /// Give up when no WAL has come for so many ms.
        timeout: Millis,
        /// The voter was promoted without an election. Its files must be copied, because a stream would lead onto its timeline.
        is_promoted: bool,
    },
    /// Stream from this leader. Answer: [`OrderResult::Done`] when the settings are in force.
    Follow {
        /// The leader.
        leader: NodeId,
    },
    /// Wait until the WAL stream has ended with a shutdown checkpoint, and then do as [`Order::StopReceiving`]. The order has no
    /// timeout: the core replaces it when WAL stops arriving.
    AwaitEnd,
    /// The same for a leader that has sealed its WAL at this position.
    AwaitSealedEnd(Position),
    /// Prepare a hand-over, so that the shutdown has little to write and to send. Fail if the server could
    /// not start again with its present files. Answer: [`OrderResult::Done`] or [`OrderResult::Failed`].
    PrepareHandover {
        /// The next leader.
        target: NodeId,
        /// How open transactions are treated.
        drain: Drain,
    },
    /// Promote the server to this timeline. Answer: [`OrderResult::Promoted`].
    Promote {
        /// The number of the new timeline, which is the leader's term.
        timeline: Timeline,
        /// The first timeline number that needs a placeholder history file.
        first_placeholder: Timeline,
        /// The leader before, if this node cannot know that its server has stopped: a machine that hangs may wake up.
        replaces: Option<NodeId>,
    },
    /// Stop the server, and start it again as a standby in the same process.
    Restart {
        /// The node that is the source of a rewind before the server is started again.
        rewind: Option<NodeId>,
        /// Let the followers receive all WAL, the shutdown checkpoint included, as in a hand-over. Otherwise
        /// all walsenders are ended first, so that they cannot delay the shutdown.
        drain: bool,
    },
    /// End a switchover. If a clean shutdown would take long, first seal the WAL: flush it, prevent all further writes to it, and report
    /// its end in [`ServerStatus::sealed_at`]. The target then takes over during the shutdown. Otherwise do as [`Order::Restart`] with
    /// `drain`.
    SealAndRestart,
    /// Shut the leader's server down cleanly, replace its database by the copy of [`crate::InPlaceRestore`], and start it again. If the
    /// copy cannot be installed, the server starts with its old database.
    InstallRestore,
    /// Stop the server, replace its data by a new copy of the leader's, and start it again as a standby.
    Reclone {
        /// The leader.
        leader: NodeId,
        /// Where this node's WAL ends. What the leader lacks of it is to be kept.
        end: Position,
    },
    /// End all walsenders, because nobody should receive WAL from a fenced leader.
    EndWalsenders,
}

impl Order {
    /// Does this order only wait for something, so that a newer one may end it?
    pub(crate) fn may_be_replaced(&self) -> bool {
        matches!(
            self,
            Order::AwaitEnd | Order::AwaitSealedEnd(_) | Order::Fetch { .. } | Order::PrepareHandover { .. }
        )
    }
}

/// The result of an [`Order`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OrderResult {
    /// It was carried out.
    Done,
    /// No WAL is being received, and none will be.
    Stopped {
        /// Where the WAL ends.
        position: Position,
        /// The last record is a shutdown checkpoint, so no WAL is missing.
        complete: bool,
        /// The highest timeline number that has a history file in pg_wal, or that of the own timeline.
        max_timeline: Timeline,
        /// The newest entries of the history of `position`, oldest first. A referee leaves them out.
        history: Vec<HistoryEntry>,
    },
    /// The server is out of recovery on the new timeline.
    Promoted {
        /// The history of the new timeline, oldest first.
        history: Vec<HistoryEntry>,
    },
    /// It failed, for this reason.
    Failed(String),
}

/// What the owner of a [`Node`](crate::Node) must do after a step.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Write the hard state to disk before going on.
    Persist(Box<HardState>),
    /// Write the configuration to disk before going on.
    PersistConfig(Box<ClusterConfig>),
    /// Store this as [`HardState::at_stop`], for the next incarnation. If the write fails, the shutdown continues.
    PersistStop(KnownWal),
    /// Send a message. It may be lost.
    Send(Box<Envelope>),
    /// Let commits pass until this time (CLOCK_BOOTTIME, in ms); 0 shuts the gate.
    Gate(Millis),
    /// From now on commits wait for this.
    CommitRule(Box<CommitRule>),
    /// Give the agent an order.
    Order(OrderId, Order),
    /// Answer a user's command.
    Reply(RequestId, CommandResult),
    /// Store an event of this node, and send it to the others.
    Event(Event),
    /// Store an event that another node has sent.
    PeerEvent(Box<EventRecord>),
    /// Say with whom to connect. A node is given by its number, host and control port.
    Dial {
        /// Connect with these nodes, and with no others.
        members: Vec<(NodeId, String, u16)>,
        /// See whether these nodes are there, too, and leave their connections as they are.
        trials: Vec<(NodeId, String, u16)>,
    },
    /// Log this everyday message about the connections between the nodes.
    Log(String),
    /// The storage has lost WAL. The data files of a former leader may have changes from that WAL.
    WalLost {
        /// The end of the remaining WAL.
        end: Position,
        /// The warning for the operator.
        text: String,
    },
    /// Tell the operator what is wrong, and what to do.
    Warning {
        /// What is wrong.
        text: String,
        /// What to do about it.
        hint: String,
    },
}
