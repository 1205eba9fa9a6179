//! The control channel: messages between the nodes, over TCP and TLS 1.3.
//!
//! # Two connections for each pair of nodes
//! Every node connects to every other. It sends its messages on the connection that it has opened, and
//! receives those of the peer on the connection that the peer has opened. So nothing needs to be settled when
//! both connect at the same time, and a dead connection never blocks a living one:
//! - The accepting side sends only a [`biha_core::wire::Welcome`], after TLS has proven who connects. Only then is
//!   the connection [`NetEvent::Connected`].
//! - The first frame on a connection must be a hello, which names the sender. With TLS the certificate must be that
//!   node's ([`certificate_name`]), and every later frame must name the same node and incarnation.
//! - The hello waits for the announcement of a supported revision ([`biha_core::wire::announced_revision`]).
//! - A newer incoming connection of a node replaces its older one, after that has been read to its end.
//! - An incarnation that is older than one seen before is refused. When a newer one appears, the connections of the
//!   older one end.
//! - A newer incarnation that connects is refused if the known one still answers at the member's address: it is a copy
//!   of that member (`admission.rs`).
//!
//! The end of either connection is reported as [`NetEvent::Disconnected`], only once until the node is heard
//! again. A message that cannot be sent on the current connection is lost.
//!
//! **A connection that this side ends is closed only at the poll after the one that reported it.** So the
//! owner can shut its gate or shorten its lease before the other node sees the end.
//!
//! **Architecture invariant:** no call blocks, and none starts a thread (see [`Resolver`]).

mod admission;
mod error;
mod link;
mod listen;
mod network;
mod peer;
mod poll;
mod queue;
mod resolver;
mod tls;

use std::net::SocketAddr;

use biha_core::{ClusterId, Disconnect, Envelope, Incarnation, Millis, NodeId};

pub use error::LinkError;
pub use listen::listen as listen_on_all_addresses;
pub use listen::selinux_command;
pub use network::{ConnectionMark, Network};
pub use peer::TaggedIncarnation;
pub use resolver::{Answer, Job, Resolver, ThreadResolver};
pub use tls::{TlsConfig, TlsError, certificate_end, certificate_name};

/// What a [`Network`] needs to know.
pub struct NetworkConfig {
    /// The cluster; frames of other clusters are refused.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// The incarnation of this node.
    pub incarnation: Incarnation,
    /// A random number for this incarnation.
    pub tag: u32,
    /// The addresses to listen on; empty for all addresses of the host.
    pub addresses: Vec<std::net::IpAddr>,
    /// Port to listen on; 0 lets the system choose.
    pub port: u16,
    /// Certificates for TLS. With `None`, messages are neither encrypted nor authenticated.
    pub tls: Option<TlsConfig>,
    /// Finds the addresses of host names.
    pub resolver: Box<dyn Resolver>,
    /// Times and sizes.
    pub limits: Limits,
}

/// Time limits in ms, and sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Limit for a TCP connection to one address.
    pub connect_timeout: Millis,
    /// Limit for the TLS handshake, and for the welcome and the hello together.
    pub handshake_timeout: Millis,
    /// An outgoing connection that could send nothing for so long is closed and reopened. It should not
    /// be less than the election timeout, because the other node takes the end of a connection for a sign
    /// that this one may be gone.
    pub stall_timeout: Millis,
    /// The pause before the second attempt to connect; the first retry is made at once. It doubles up to
    /// `backoff_max`.
    pub backoff_min: Millis,
    /// Longest pause between attempts to connect.
    pub backoff_max: Millis,
    /// The most frames that may wait for one peer.
    pub queue_frames: usize,
    /// The most bytes that may wait for one peer.
    pub queue_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connect_timeout: 1000,
            handshake_timeout: 2000,
            stall_timeout: 2000,
            backoff_min: 10,
            backoff_max: 1000,
            queue_frames: 256,
            queue_bytes: 512 * 1024,
        }
    }
}

/// What a poll reports.
#[derive(Debug)]
pub enum NetEvent {
    /// Messages can be sent to this node. The first must be a hello.
    Connected(NodeId),
    /// The connection has ended on which messages were sent to this node.
    Unreached(NodeId),
    /// This node has answered at the host and port of a trial ([`Network::set_trials`]), which has ended with that.
    Found(NodeId, String, u16),
    /// A message was received. With TLS its sender is authenticated.
    Message(Envelope),
    /// A connection with this node has ended, or its host has refused a new one.
    Disconnected(NodeId, Disconnect),
    /// A connection was refused or aborted for a reason that is worth logging. The caller limits how often
    /// the same is logged.
    Rejected {
        /// Address of the other side.
        addr: SocketAddr,
        /// The node at the other side, as far as it is known or was expected.
        node: Option<NodeId>,
        /// The reason.
        why: LinkError,
    },
    /// The host name of this node could not be resolved. Addresses that were found before stay in use.
    Unresolved(NodeId, std::io::Error),
}

/// The resources that a [`Network`] uses for other nodes. They are limited, whatever the others do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Number of open connections, in any stage.
    pub connections: usize,
    /// Bytes of memory for received data that has not been handled and for data to be sent, without the TLS
    /// library's own.
    pub bytes: usize,
}

/// The state of the connection to a peer, as `biha.nodes_v` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnState {
    /// The peer's address is not known yet.
    Init,
    /// TCP is connecting.
    Connecting,
    /// The TLS handshake of an outgoing connection is in progress.
    SslConnect,
    /// No outgoing connection is being opened, and the TLS handshake of an incoming one from the peer's host
    /// is in progress.
    SslAccept,
    /// Messages can be sent.
    Active,
    /// The next attempt to connect is not due yet.
    Idle,
}

impl ConnState {
    /// The name users see.
    pub fn name(self) -> &'static str {
        match self {
            ConnState::Init => "INIT",
            ConnState::Connecting => "CONNECTING",
            ConnState::SslConnect => "SSLCONNECT",
            ConnState::SslAccept => "SSLACCEPT",
            ConnState::Active => "ACTIVE",
            ConnState::Idle => "IDLE",
        }
    }
}
