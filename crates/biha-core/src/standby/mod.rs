//! The decisions of a follower's agent: which process requests WAL from which source, and when force is allowed.
//!
//! The rule: whatever works with plain streaming replication works here, unless an election or a waiting commit needs otherwise.

mod following;
mod force;
mod relay;
#[cfg(test)]
mod simulation;

pub use self::following::{Action, Following};
pub use self::force::{Circumstances, Force, Reason};
use crate::{Millis, NodeId, Replay, Timeline};

/// The time within which a stream that was requested either runs or has failed for a lasting reason.
pub const SETTLING_TIME: Millis = 5000;
/// A WAL receiver whose leader refuses to send WAL seems to stream, but exits within this time.
pub const REFUSAL_TIMEOUT: Millis = 300;

/// What the WAL receiver is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReceiverState {
    /// There is no WAL receiver.
    #[default]
    Stopped,
    /// It is starting or exiting, and receives nothing.
    Idle,
    /// It has received all WAL of this timeline that its source has, and waits for the next request.
    Waiting(Timeline),
    /// It receives WAL, or is about to.
    Streaming {
        /// Its process ID.
        pid: i32,
        /// The timeline that was requested.
        timeline: Timeline,
    },
}

impl ReceiverState {
    /// Whether no WAL arrives before the next request.
    pub fn awaits_request(self) -> bool {
        matches!(self, ReceiverState::Stopped | ReceiverState::Waiting(_))
    }

    /// The process ID of a receiver that streams.
    pub fn streaming_process(self) -> Option<i32> {
        if let ReceiverState::Streaming { pid, .. } = self { Some(pid) } else { None }
    }
}

/// What the agent observes of recovery and of the cluster at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoverySnapshot {
    /// What the WAL receiver is doing.
    pub receiver: ReceiverState,
    /// What the startup process is doing.
    pub replay: Replay,
    /// The data is consistent.
    pub is_consistent: bool,
    /// The startup process has read settings that name neither a server nor an archive.
    pub has_no_source: bool,
    /// The startup process ignores the WAL receiver, and reads only the files in `pg_wal`.
    pub is_detached: bool,
    /// The timeline of the leader.
    pub timeline: Timeline,
    /// The leader's heartbeats arrive.
    pub hears_leader: bool,
    /// The leader has removed the WAL that this node needs next.
    pub leader_lacks_wal: bool,
    /// See [`crate::Node::commits_need_stream`].
    pub commits_wait: bool,
    /// This node is reported as receiving no WAL from the leader.
    pub is_stalled: bool,
    /// The member that is to pass the leader's WAL on to this node.
    pub relay: Option<NodeId>,
}

impl RecoverySnapshot {
    fn streams_leaders_timeline(&self) -> bool {
        matches!(self.receiver, ReceiverState::Streaming { timeline, .. } if timeline == self.timeline)
    }
}
