//! Who has given a command, and so who gets its result.

use crate::NodeId;
use crate::command::RequestId;

/// The source of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) enum Origin {
    /// A user at this node, with the number of the request there.
    User(NodeId, RequestId),
    /// This member, for a setting in its own configuration files.
    OwnSetting(NodeId),
    /// This member, for its new address.
    Address(NodeId),
    /// This leader, to switch over to the voting site.
    VotingSite(NodeId),
}

impl Origin {
    /// The node at which the command was given.
    pub(in crate::node) fn node(self) -> NodeId {
        match self {
            Origin::User(node, _)
            | Origin::OwnSetting(node)
            | Origin::Address(node)
            | Origin::VotingSite(node) => node,
        }
    }
}
