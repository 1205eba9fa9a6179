//! One connection: a socket, with or without TLS, and its buffers. It knows nothing about peers.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use biha_core::{Millis, NodeId, NodeState};
use mio::net::TcpStream;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use socket2::{SockRef, TcpKeepalive};

use super::{LinkError, TaggedIncarnation};

/// The most bytes that are read from one socket in one poll.
const MAX_READ: usize = 256 * 1024;
/// The most bytes that are accepted before the sender is known: a TLS handshake, and the frames that follow a hello at once.
const MAX_UNAUTHENTICATED: usize = 256 * 1024;

/// Who opened the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// This node, to reach that peer.
    Out(NodeId),
    /// This node, to see whether that peer is at an address that it is said to have.
    Trial(NodeId),
    /// This node, to see whether the incarnation that it is connected with still answers.
    Recheck(NodeId),
    /// The peer.
    In,
}

/// The stage of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// TCP is connecting.
    Connecting,
    /// The TLS handshake is in progress.
    Tls,
    /// An outgoing connection waits for the welcome, an incoming one for the hello.
    Greeting,
    /// Messages can be exchanged.
    Active,
}

/// The hello of an incarnation that is not accepted yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// The member that the sender claims to be.
    pub(super) node: NodeId,
    pub(super) recheck: Recheck,
}

/// Whether the incarnation with which this node is connected is still running. An established connection does not show that: its
/// host may have lost power. So a second connection is opened after the hello has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recheck {
    NotBegun,
    /// With the token of the second connection.
    Running(usize),
    Answered,
    Unanswered,
}

pub(super) struct Link {
    socket: TcpStream,
    tls: Option<Connection>,
    /// Bytes to be sent if there is no TLS, and how many of them have been sent.
    out: Vec<u8>,
    gone: usize,
    /// Received bytes that have not been handled.
    pub(super) input: Vec<u8>,
    received: usize,
    /// Since when bytes have been waiting to be sent.
    pub(super) waiting_since: Option<Millis>,
    pub(super) addr: SocketAddr,
    pub(super) side: Side,
    pub(super) stage: Stage,
    /// When the current stage must be over.
    pub(super) deadline: Option<Millis>,
    /// The node at the other end of an incoming connection, once it has said hello.
    pub(super) peer: Option<(NodeId, TaggedIncarnation)>,
    /// The hello of this incoming connection is not accepted yet.
    pub(super) claim: Option<Claim>,
    /// This node has said hello in this state, but has not announced a supported revision.
    pub(super) unannounced: Option<(NodeId, NodeState)>,
    /// The hello has been sent on this outgoing connection.
    pub(super) hello_sent: bool,
    /// Why the connection has ended. Messages received before that are still handled.
    pub(super) ended: Option<LinkError>,
}

impl Link {
    pub(super) fn new(socket: TcpStream, tls: Option<Connection>, addr: SocketAddr, side: Side) -> Link {
        Link {
            socket,
            tls,
            out: Vec::new(),
            gone: 0,
            input: Vec::new(),
            received: 0,
            waiting_since: None,
            addr,
            side,
            stage: Stage::Connecting,
            deadline: None,
            peer: None,
            claim: None,
            unannounced: None,
            hello_sent: false,
            ended: None,
        }
    }

    pub(super) fn socket(&mut self) -> &mut TcpStream {
        &mut self.socket
    }

    /// The result of connecting by TCP; `None` while that is in progress.
    pub(super) fn connected(&mut self) -> Option<io::Result<()>> {
        match self.socket.take_error() {
            Ok(Some(e)) | Err(e) => return Some(Err(e)),
            Ok(None) => {}
        }
        match self.socket.peer_addr() {
            Ok(_) => Some(Ok(())),
            Err(e) if e.kind() == io::ErrorKind::NotConnected => None,
            Err(e) => Some(Err(e)),
        }
    }

    /// Sets socket options that make the connection faster. It works without them, so errors are ignored. The
    /// kernel gives up a connection whose data stays unacknowledged for `stall` ms. Otherwise, after the
    /// network was interrupted for a minute, the pause before the next retransmission could last another
    /// minute.
    pub(super) fn set_socket_options(&self, stall: Millis) {
        let _ = self.socket.set_nodelay(true);
        let socket = SockRef::from(&self.socket);
        let stall = Duration::from_millis(stall);
        let _ = socket.set_tcp_user_timeout(Some(stall));
        let every = stall.max(Duration::from_secs(1));
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(every).with_interval(every));
    }

    /// Is the TLS handshake in progress?
    pub(super) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// The certificate of the other side. The outer `None` means that there is no TLS.
    pub(super) fn certificate(&self) -> Option<Option<&CertificateDer<'static>>> {
        self.tls.as_ref().map(|tls| tls.peer_certificates().and_then(|chain| chain.first()))
    }

    /// Bytes of memory that the buffers take up.
    pub(super) fn held(&self) -> usize {
        self.input.capacity() + self.out.capacity()
    }

    /// Adds bytes to be sent by [`Link::flush`].
    pub(super) fn enqueue(&mut self, bytes: &[u8], now: Millis) {
        self.waiting_since.get_or_insert(now);
        match &mut self.tls {
            None => self.out.extend_from_slice(bytes),
            Some(tls) => {
                if let Err(e) = tls.writer().write_all(bytes) {
                    self.mark_ended(e.into());
                }
            }
        }
    }

    /// Sends as much as possible without waiting. Returns true if nothing is left.
    pub(super) fn flush(&mut self, now: Millis) -> bool {
        match self.try_flush() {
            Ok(()) => self.waiting_since = None,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                self.waiting_since.get_or_insert(now);
            }
            Err(e) => self.mark_ended(e.into()),
        }
        self.waiting_since.is_none()
    }

    fn try_flush(&mut self) -> io::Result<()> {
        while let Some(tls) = &mut self.tls
            && tls.wants_write()
        {
            retry(|| tls.write_tls(&mut self.socket))?;
        }
        while self.gone < self.out.len() {
            match retry(|| self.socket.write(&self.out[self.gone..]))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                n => self.gone += n,
            }
        }
        self.out.clear();
        self.gone = 0;
        Ok(())
    }

    /// Reads into `input`. Returns true if there may be more than one poll reads.
    pub(super) fn receive(&mut self, now: Millis) -> bool {
        let mut read = 0;
        while read < MAX_READ && self.ended.is_none() {
            match self.read_some() {
                Ok(0) => self.mark_ended(LinkError::Closed),
                Ok(n) => {
                    read += n;
                    self.received += n;
                    if self.stage != Stage::Active && self.received > MAX_UNAUTHENTICATED {
                        self.mark_ended(LinkError::TooMuch);
                    }
                }
                Err(LinkError::Io(e)) if e.kind() == io::ErrorKind::WouldBlock => return false,
                Err(e) => {
                    // TLS tells the other side the reason.
                    self.flush(now);
                    self.mark_ended(e);
                }
            }
        }
        self.ended.is_none()
    }

    /// Reads once from the socket. Returns the number of bytes, 0 at the end of the connection.
    fn read_some(&mut self) -> Result<usize, LinkError> {
        let mut buffer = [0; 16 * 1024];
        let Some(tls) = &mut self.tls else {
            let n = retry(|| self.socket.read(&mut buffer))?;
            self.input.extend_from_slice(&buffer[..n]);
            return Ok(n);
        };
        let n = retry(|| tls.read_tls(&mut self.socket))?;
        let state = tls.process_new_packets()?;
        let mut left = state.plaintext_bytes_to_read();
        while left > 0 {
            let got = tls.reader().read(&mut buffer)?;
            self.input.extend_from_slice(&buffer[..got]);
            left = left.saturating_sub(got.max(1));
        }
        Ok(if state.peer_has_closed() { 0 } else { n })
    }

    /// Marks the connection as ended. The first reason is kept.
    pub(super) fn mark_ended(&mut self, why: LinkError) {
        self.ended.get_or_insert(why);
    }

    /// Sends what is left as far as possible without waiting, and closes the sending side.
    pub(super) fn close(&mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
        }
        // Errors do not matter, because the connection ends anyway.
        let _ = self.try_flush();
        let _ = self.socket.shutdown(Shutdown::Write);
    }
}

fn retry(mut f: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match f() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
