//! The positional fields of those types that have gained fields since. The skipped ones travel as [numbered fields](super::numbered).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::wal::history::HistoryEntry;
use crate::{
    ConfigVersion, DecodingState, Handover, Heartbeat, HeartbeatAck, Incarnation, KeptSlot, KnownWal,
    LeaderWal, LogicalSlot, LogicalSlots, Lsn, Millis, NodeId, NodeState, PeerView, Position, ProbeReport,
    ProbeSummary, Refusal, ReplayOutlook, ReplayReport, ReplicatedWal, Term, Timeline, VoteReply,
    VoteRequest,
};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Heartbeat")]
pub(super) struct HeartbeatV1 {
    seq: u64,
    promise: Millis,
    handover: Handover,
    config: ConfigVersion,
    state: NodeState,
    history: Vec<HistoryEntry>,
    timeline_leaders: Vec<(Timeline, NodeId)>,
    rewind_ready: bool,
    oldest_wal: Lsn,
    position: Option<Position>,
    peers: Vec<PeerView>,
    #[serde(skip)]
    probes: ProbeSummary,
    #[serde(skip)]
    sealed_at: Option<Position>,
    #[serde(skip)]
    unverified: BTreeSet<NodeId>,
    #[serde(skip)]
    replay: ReplayOutlook,
    #[serde(skip)]
    replicated: Option<ReplicatedWal>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "HeartbeatAck")]
pub(super) struct HeartbeatAckV1 {
    seq: u64,
    leader_incarnation: Incarnation,
    handover: u32,
    config: ConfigVersion,
    state: NodeState,
    position: Option<Position>,
    streaming: bool,
    #[serde(skip)]
    lacks_slots: bool,
    #[serde(skip)]
    probe: Option<ProbeReport>,
    #[serde(skip)]
    replay: Option<ReplayReport>,
    #[serde(skip)]
    is_unverified: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "VoteRequest")]
pub(super) struct VoteRequestV1 {
    term: Term,
    position: Position,
    config: ConfigVersion,
    handover: Option<u32>,
    #[serde(skip)]
    accepts_loss: bool,
    #[serde(skip)]
    is_last_resort: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "VoteReply")]
pub(super) struct VoteReplyV1 {
    term: Term,
    refusal: Option<Refusal>,
    position: Option<Position>,
    highest_term: Term,
    last_leader_term: Option<Term>,
    #[serde(skip)]
    known_wal: Option<KnownWal>,
    #[serde(skip)]
    replicated: Option<ReplicatedWal>,
    #[serde(skip)]
    is_promoted: bool,
    #[serde(skip)]
    stands_instead: bool,
    #[serde(skip)]
    is_unverified: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "LogicalSlot")]
struct LogicalSlotV3 {
    name: String,
    database: u32,
    plugin: String,
    two_phase: bool,
    two_phase_at: Lsn,
    restart_lsn: Lsn,
    catalog_xmin: u32,
    confirmed_flush: Lsn,
    has_state: bool,
    #[serde(skip)]
    failover: Option<bool>,
}

#[derive(Serialize, Deserialize)]
struct Slot(#[serde(with = "LogicalSlotV3")] LogicalSlot);

#[derive(Serialize, Deserialize)]
pub(super) struct LeaderWalV3 {
    archived: Option<(Timeline, u64)>,
    physical: Vec<KeptSlot>,
    logical: Vec<Slot>,
    states: Vec<DecodingState>,
    rewritten: Lsn,
    rows_kept: Vec<(NodeId, u32)>,
}

impl From<LeaderWal> for LeaderWalV3 {
    fn from(wal: LeaderWal) -> Self {
        let LogicalSlots { slots, states, rewritten, rows_kept } = wal.logical;
        let logical = slots.into_iter().map(Slot).collect();
        LeaderWalV3 { archived: wal.archived, physical: wal.slots, logical, states, rewritten, rows_kept }
    }
}

impl From<LeaderWalV3> for LeaderWal {
    fn from(wal: LeaderWalV3) -> Self {
        let LeaderWalV3 { archived, physical, logical, states, rewritten, rows_kept } = wal;
        let slots = logical.into_iter().map(|slot| slot.0).collect();
        let logical = LogicalSlots { slots, states, rewritten, rows_kept };
        LeaderWal { archived, slots: physical, logical, page: None }
    }
}
