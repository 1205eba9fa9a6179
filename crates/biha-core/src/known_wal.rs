//! What a node knows about the WAL of the last leader, and what an election does without.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{NodeId, Position, Term};

/// The end of the last leader's WAL, as its newest heartbeat reported it. Voters send this to a candidate, and a node that is shut down
/// cleanly keeps it on disk. It is sent and stored as it is: a change needs a new field number in `formats/numbered.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KnownWal {
    /// The leader.
    pub leader: NodeId,
    /// Its term.
    pub term: Term,
    /// The number of the heartbeat. Together with the term it shows which node has the newest information.
    pub seq: u64,
    /// Every acknowledged commit is before this position; `None` if the leader could not read its WAL any more.
    pub end: Option<Position>,
    /// What has become of the leader.
    pub fate: LeaderFate,
}

/// What has become of the last leader. Of two reports about the same heartbeat, the later variant is believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LeaderFate {
    /// The leader still accepted writes when this node was shut down, so the end of its WAL is not known.
    Unobserved,
    /// A planned operation ended the leader's writes. Its WAL is intact on its disk.
    Stopped,
    /// The leader crashed, became unreachable, or broke off its shutdown.
    Failed,
    /// The leader is shutting down, and the reporting node still receives its WAL.
    Sending,
}

/// WAL that the synchronous standbys have flushed, so that every quorum should have it. It is sent and stored as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicatedWal {
    /// The end of a record.
    pub end: Position,
    /// A quorum has voted for a candidate without this WAL, so one of its voters has lost WAL.
    pub is_missing: bool,
}

/// The positions by which a loss of WAL is detected after a restart. They are lower bounds, so an older copy is still true.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WalMarks {
    /// The end of a record that this node has flushed and acknowledged.
    pub flushed: Option<Position>,
    /// What the last leader has reported.
    pub replicated: Option<ReplicatedWal>,
}

/// WAL that is known to exist, and that this node lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MissingWal {
    /// The node that has it.
    pub node: NodeId,
    /// Its size in bytes, if that is known.
    pub bytes: Option<u64>,
    /// Why it is missing.
    pub cause: MissingCause,
}

/// Why WAL is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MissingCause {
    /// The node is shutting down, and still sends it.
    InTransit,
    /// The node was the last leader before a planned stop, and must be started again.
    Stopped,
    /// The node was the last leader, and acknowledged commits without this node's site.
    SiteBehind,
    /// The node answers, and its WAL has not been fetched.
    NotFetched,
    /// The node does not answer.
    Silent,
    /// A voter has lost WAL that it had acknowledged, and the node may have the only copy left.
    CopyLost,
    /// The node has led a whole term with the votes of referees alone, and this node has none of that term's WAL.
    MissedTerm,
    /// The node has led during or after a restore in place, and this node still has the discarded history.
    Restored,
    /// The node was the last leader, and its server is restarting.
    Restarting,
}

impl MissingWal {
    /// The WAL of `node` between two positions.
    pub(crate) fn between(
        node: NodeId,
        own: Option<Position>,
        end: Option<Position>,
        cause: MissingCause,
    ) -> Self {
        let bytes = end.zip(own).and_then(|(end, own)| end.lsn.0.checked_sub(own.lsn.0));
        MissingWal { node, bytes: bytes.filter(|bytes| *bytes > 0), cause }
    }

    /// Does the wait end only when the node is started, or when an operator accepts the loss?
    pub fn needs_operator(&self) -> bool {
        use MissingCause::{CopyLost, MissedTerm, Restored, SiteBehind, Stopped};
        matches!(self.cause, Stopped | SiteBehind | CopyLost | MissedTerm | Restored)
    }

    /// Says why no leader is elected yet.
    pub fn awaited(&self) -> String {
        let node = self.node;
        match self.cause {
            MissingCause::InTransit => {
                format!("node {node} is shutting down and still sends WAL{}", self.size())
            }
            MissingCause::Stopped => format!(
                "node {node} was the last leader before a planned stop, and may have acknowledged commits that only it has{}",
                self.size()
            ),
            MissingCause::SiteBehind => {
                format!("the site of node {node} has acknowledged commits without a copy at this site")
            }
            MissingCause::MissedTerm => {
                format!(
                    "node {node} has led a whole term without this node, and only it has that term's commits{}",
                    self.size()
                )
            }
            MissingCause::Restored => {
                format!(
                    "node {node} has begun a restore in place, which may have discarded this node's history"
                )
            }
            MissingCause::Restarting => {
                format!(
                    "node {node} was the last leader, and is recovering WAL that only it may have{}",
                    self.size()
                )
            }
            MissingCause::NotFetched => format!("the WAL of node {node} is being fetched{}", self.size()),
            MissingCause::Silent => format!("node {node} has not reported its WAL position yet"),
            MissingCause::CopyLost => format!(
                "a node has lost WAL that it had acknowledged, and node {node} may have the only copy{}",
                self.size()
            ),
        }
    }

    /// Says what an election has done without.
    pub fn lost(&self) -> String {
        let what = match self.cause {
            MissingCause::NotFetched => format!("the WAL of node {} could not be fetched", self.node),
            MissingCause::Silent => format!("node {} has not answered", self.node),
            MissingCause::CopyLost => "a node has lost WAL that it had acknowledged".to_owned(),
            _ => format!("the last WAL of node {} has not arrived", self.node),
        };
        format!("{what}{}, so acknowledged commits may be lost", self.size())
    }

    fn size(&self) -> String {
        self.bytes.map_or(String::new(), |bytes| format!(" ({} missing)", Size(bytes)))
    }
}

/// A number of bytes, shown as `pg_size_pretty()` shows it.
pub(crate) struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const KB: u64 = 1024;
        match self.0 {
            bytes if bytes < 10 * KB => write!(f, "{bytes} bytes"),
            bytes if bytes < 10 * KB * KB => write!(f, "{} kB", bytes.div_ceil(KB)),
            bytes => write!(f, "{} MB", bytes.div_ceil(KB * KB)),
        }
    }
}
