//! The reasons why connections end.

use std::io;

use biha_core::wire::WireError;
use biha_core::{ClusterId, NodeId};

use super::TaggedIncarnation;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The other side closed it.
    #[error("closed by the other side")]
    Closed,
    /// An operation on the socket failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// TLS failed: the certificate is missing, expired or of another authority, or the other side does not
    /// use TLS.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The received bytes are not valid.
    #[error("{0}")]
    Wire(#[from] WireError),
    /// The other side belongs to another cluster.
    #[error("it belongs to cluster {0}")]
    WrongCluster(ClusterId),
    /// The other side is not the node that it should be, or that it claims to be.
    #[error("it is not node {0}")]
    WrongNode(NodeId),
    /// The other side wanted to reach another node.
    #[error("it was looking for node {0}")]
    NotForUs(NodeId),
    /// The incarnation is not the one that the node had on this connection, or is older than one that was
    /// seen before. Two servers have the same identity, or one is an old copy.
    #[error(
        "incarnation {found} of node {node} where {known} is known: an old copy of the node, or a second one"
    )]
    OldIncarnation {
        /// The node.
        node: NodeId,
        /// The incarnation on this connection.
        found: TaggedIncarnation,
        /// The incarnation that is known.
        known: TaggedIncarnation,
    },
    /// The other side is a second server with the identity of a member that is running.
    #[error("it is a copy of node {0}, which is running at its own address")]
    Duplicate(NodeId),
    /// The other side claims to be a member, but has connected from another host and does not answer at the member's address.
    #[error("it claims to be node {0}, but is not at the address of that node")]
    Misplaced(NodeId),
    /// The other side has not announced a supported revision.
    #[error(
        "node {0} runs a version of biha before 0.7.0, from which there is no rolling upgrade: install this version there too, and restart its server. If it leads, this node takes part in no election until then"
    )]
    TooOld(NodeId),
    /// A message was not allowed at this moment.
    #[error("unexpected frame")]
    Unexpected,
    /// Too many bytes were received before the sender was known.
    #[error("too much data before the first message")]
    TooMuch,
    /// A stage of the connection took too long.
    #[error("timed out")]
    Timeout,
    /// No data could be sent for too long.
    #[error("data could not be sent for too long")]
    Stalled,
    /// There are too many connections already.
    #[error("too many connections")]
    TooMany,
    /// The connection was replaced by a newer one, or ended because of another incarnation or a new
    /// configuration.
    #[error("superseded")]
    Superseded,
}

impl LinkError {
    /// Is this an everyday reason, because the peer stops, restarts or is not up yet? Then it is not logged.
    pub(super) fn is_ordinary(&self) -> bool {
        match self {
            LinkError::Closed | LinkError::Superseded => true,
            LinkError::Io(e) => matches!(
                e.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::ConnectionReset
                    | io::ErrorKind::ConnectionAborted
                    | io::ErrorKind::BrokenPipe
                    | io::ErrorKind::UnexpectedEof
            ),
            _ => false,
        }
    }

    /// Did the host answer that nobody listens on the port?
    pub(super) fn is_refused(&self) -> bool {
        matches!(self, LinkError::Io(e) if e.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Can the address not be reached from this host at all, like an IPv6 address without IPv6?
    pub(super) fn is_unreachable(&self) -> bool {
        let LinkError::Io(e) = self else { return false };
        matches!(
            e.kind(),
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable | io::ErrorKind::Unsupported
        )
    }
}
