//! Commands that users give to the cluster, and their results.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Drain, Member, NodeId, ScheduleEdit, Setting, bare_host};

/// Number of a request at the node where it was given; unique within the node's incarnation.
pub type RequestId = u64;

/// The longest host name: DNS has no longer ones, and they do not fit into shared memory.
pub const MAX_HOST_LENGTH: usize = 255;

/// Is this a host name or an address, as DNS and libpq accept it? Lists of hosts and socket directories are
/// refused.
pub fn is_valid_host(text: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-:[]%".contains(c);
    !text.is_empty() && text.len() <= MAX_HOST_LENGTH && text.chars().all(fits)
}

/// The longest name of a site.
pub const MAX_SITE_LENGTH: usize = 63;

/// Is this the name of a site? The empty text stands for none.
pub fn is_valid_site(text: &str) -> bool {
    text.len() <= MAX_SITE_LENGTH && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

/// What is wrong with a text that is no site's name.
pub fn not_a_site() -> CommandError {
    CommandError::Invalid {
        text: format!(
            "a site name must consist of 1 to {MAX_SITE_LENGTH} letters, digits, dots, hyphens and underscores"
        ),
        hint: "An empty string means no site.".to_owned(),
    }
}

/// Do two members claim the same host with a common port? Only one of them can listen there.
pub fn same_address(one: &Member, other: &Member) -> bool {
    let ports = |member: &Member| [member.port, member.biha_port];
    let meet = ports(one).iter().any(|port| ports(other).contains(port));
    meet && bare_host(&one.host).eq_ignore_ascii_case(bare_host(&other.host))
}

/// A user's command. It is carried out by the leader unless its description says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Make this node the leader, with [`Drain::DEFAULT`].
    SetLeader(NodeId),
    /// Add a member. It becomes a voter once it has caught up.
    AddNode(NodeId, Member),
    /// Remove a member.
    RemoveNode(NodeId),
    /// Change settings that all nodes share.
    Set(Vec<Setting>),
    /// Change one member.
    SetMember(NodeId, MemberSetting),
    /// Leave NODE_ERROR. This is carried out at the node where the command was given.
    ResetNodeError,
    /// Re-clone a node in NODE_ERROR. This is carried out at the node where the
    /// command was given.
    Reclone,
    /// Continue with these members alone, because the others are lost for good. This is carried out at the node
    /// where the command was given, and never sent to another one. The text is the operator's reason.
    ForceQuorum(BTreeSet<NodeId>, String),
    /// Call off the switchover that the request of this number has ordered at the same node. This is carried out at the
    /// node where the command is given, and never sent to another one.
    CallOff(RequestId),
    /// Stop waiting: elect a leader without the WAL that is missing or, at the leader, switch over to a node that lacks replication slots.
    /// This is carried out at the node where the command is given, and never sent to another one. The text is the operator's reason.
    AcceptLoss(String),
    /// Change the schedule. The text, if any, is recorded as an event.
    Schedule(Box<ScheduleEdit>, Option<String>),
    /// As [`Command::Reclone`], but also for a follower without an error. This is never sent to another node.
    RecloneFollower,
    /// As [`Command::SetLeader`], with another drain or with a budget.
    SetLeaderWithDrain(NodeId, Drain),
    /// Replace the database by the copy that bihactl has recovered on this node, which must lead. This is never sent to another node.
    Restore(crate::InPlaceRestore),
}

impl Command {
    /// The command that makes `target` the leader.
    pub fn set_leader(target: NodeId, drain: Drain) -> Command {
        match drain {
            Drain::DEFAULT => Command::SetLeader(target),
            _ => Command::SetLeaderWithDrain(target, drain),
        }
    }

    /// The node that this command makes the leader, if it is such a command.
    pub(crate) fn new_leader(&self) -> Option<NodeId> {
        match *self {
            Command::SetLeader(target) | Command::SetLeaderWithDrain(target, _) => Some(target),
            _ => None,
        }
    }
}

/// One change of a member. The nodes send each other these as they are, so a new one comes last.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MemberSetting {
    /// See [`Member::can_be_leader`].
    CanBeLeader(bool),
    /// See [`Member::can_vote`].
    CanVote(bool),
    /// See [`Member::priority`].
    Priority(i32),
    /// See [`Member::site`].
    Site(String),
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    /// No leader is known; nothing was changed.
    #[error("the cluster has no leader now")]
    NoLeader,
    /// Another change or a hand-over is in progress; nothing was changed.
    #[error("another change is in progress")]
    Busy,
    /// The command cannot be carried out in the present situation; nothing was changed.
    #[error("{text}")]
    Invalid {
        /// What is wrong.
        text: String,
        /// What to do about it; may be empty.
        hint: String,
    },
    /// The command was begun and then cancelled; nothing was changed.
    #[error("{0}")]
    Failed(String),
    /// The command was begun and its outcome is not known: it may still take effect.
    #[error("the outcome is not known")]
    Unknown,
}

/// The result of a command.
pub type CommandResult = Result<(), CommandError>;
