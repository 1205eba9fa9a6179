//! The state of the network, and all public functions except [`Network::poll`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use biha_core::wire::{self, WireError};
use biha_core::{Disconnect, Envelope, Message, Millis, NodeId, Revision};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token, Waker};

use super::link::{Link, Side, Stage};
use super::listen::{listen, listen_on};
use super::peer::{Outgoing, Peer};
use super::resolver::Resolved;
use super::{Answer, ConnState, Held, LinkError, NetEvent, NetworkConfig, TlsConfig};

pub(super) const LISTENER: usize = 0;
pub(super) const WAKER: usize = 1;
const FIRST_LINK: usize = 2;

/// See [`Network::mark`].
#[derive(Clone, Copy, Debug)]
pub struct ConnectionMark(usize);

/// All connections of a node. The module's documentation has the rules.
///
/// An event loop calls [`Network::poll`] whenever the file descriptor is readable, and at
/// [`Network::next_deadline`]. Dropping the network closes every connection at once.
pub struct Network {
    pub(super) poll: Poll,
    pub(super) ready: Events,
    pub(super) listeners: Vec<TcpListener>,
    port: u16,
    pub(super) config: NetworkConfig,
    pub(super) links: BTreeMap<usize, Link>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// Addresses at which it is not known yet whether the peer is there.
    pub(super) trials: BTreeMap<NodeId, Peer>,
    /// Links with more to read than one poll takes.
    pub(super) unfinished: BTreeSet<usize>,
    /// Links that have ended. Their sockets are closed at the next poll.
    pub(super) closing: Vec<Link>,
    /// Events that happened since the last poll.
    pub(super) events: Vec<NetEvent>,
    /// This node opens no connections.
    pub(super) is_passive: bool,
    next_token: usize,
    /// Time of the last poll.
    pub(super) now: Millis,
    /// When to accept connections again after the system had no file descriptor left.
    pub(super) accept_again: Option<Millis>,
    waker: Arc<Waker>,
    answers: Sender<Resolved>,
    pub(super) resolved: Receiver<Resolved>,
}

impl Network {
    /// Begins to listen. Fails if the port is in use, and with [`io::ErrorKind::InvalidInput`] if the
    /// certificate is not this node's.
    pub fn bind(config: NetworkConfig) -> io::Result<Network> {
        check_certificate(&config, config.tls.as_ref())?;
        let poll = Poll::new()?;
        let sockets = match config.addresses.as_slice() {
            [] => vec![listen(config.port)?],
            addresses => {
                addresses.iter().map(|address| listen_on(*address, config.port)).collect::<io::Result<_>>()?
            }
        };
        let mut listeners: Vec<TcpListener> = sockets.into_iter().map(TcpListener::from_std).collect();
        let port = listeners[0].local_addr()?.port();
        for listener in &mut listeners {
            poll.registry().register(listener, Token(LISTENER), Interest::READABLE)?;
        }
        let waker = Arc::new(Waker::new(poll.registry(), Token(WAKER))?);
        let (answers, resolved) = mpsc::channel();
        Ok(Network {
            poll,
            ready: Events::with_capacity(256),
            listeners,
            port,
            config,
            links: BTreeMap::new(),
            peers: BTreeMap::new(),
            trials: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            closing: Vec::new(),
            events: Vec::new(),
            is_passive: false,
            next_token: FIRST_LINK,
            now: 0,
            accept_again: None,
            waker,
            answers,
            resolved,
        })
    }

    /// The port that it listens on.
    pub fn local_port(&self) -> u16 {
        self.port
    }

    /// Sets the nodes to connect with: all other members. Other nodes are disconnected, and a node with a new
    /// host or port is reconnected.
    pub fn set_peers(&mut self, peers: &[(NodeId, String, u16)]) {
        let this = self.config.node;
        let ids: BTreeSet<NodeId> = peers.iter().map(|(id, ..)| *id).collect();
        for (id, host, port) in peers.iter().filter(|(id, ..)| *id != this) {
            let peer = self.peers.entry(*id).or_insert_with(|| Peer::new(*id, &self.config.limits));
            if peer.set_target(Some((host.clone(), *port))) {
                self.close_outgoing(Side::Out(*id));
            }
        }
        let gone: Vec<NodeId> = self.peers.keys().filter(|id| !ids.contains(id)).copied().collect();
        for id in gone {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            if peer.set_target(None) {
                let incoming = peer.incoming;
                self.close_outgoing(Side::Out(id));
                if let Some(token) = incoming {
                    self.close_link(token, LinkError::Superseded);
                }
            }
        }
    }

    /// Sets the addresses at which these nodes are searched for beside those of [`Network::set_peers`], one for each. Their
    /// connections stay as they are meanwhile. [`NetEvent::Found`] says that the node is there.
    pub fn set_trials(&mut self, trials: &[(NodeId, String, u16)]) {
        let ids: BTreeSet<NodeId> = trials.iter().map(|(id, ..)| *id).collect();
        for (id, host, port) in trials {
            let trial = self.trials.entry(*id).or_insert_with(|| Peer::new(*id, &self.config.limits));
            if trial.set_target(Some((host.clone(), *port))) {
                self.close_outgoing(Side::Trial(*id));
            }
        }
        let over: Vec<NodeId> = self.trials.keys().filter(|id| !ids.contains(id)).copied().collect();
        for id in over {
            self.close_outgoing(Side::Trial(id));
            self.trials.remove(&id);
        }
    }

    /// A passive node accepts connections but opens none, so it sends no messages.
    pub fn set_passive(&mut self, is_passive: bool) {
        if !std::mem::replace(&mut self.is_passive, is_passive) && is_passive {
            let ids: Vec<NodeId> = self.peers.keys().copied().collect();
            ids.into_iter().for_each(|id| self.close_outgoing(Side::Out(id)));
        }
    }

    /// Sets the certificates for new connections. After an error the old ones stay in use.
    pub fn reload_tls(&mut self, tls: Option<TlsConfig>) -> io::Result<()> {
        check_certificate(&self.config, tls.as_ref())?;
        self.config.tls = tls;
        Ok(())
    }

    /// Separates the connections that exist now from those that are opened later.
    pub fn mark(&self) -> ConnectionMark {
        ConnectionMark(self.next_token)
    }

    /// Closes the connections from before the mark, except those with the nodes that `keeps` names. Returns whether any is left.
    pub fn close_older(&mut self, mark: ConnectionMark, keeps: impl Fn(NodeId) -> bool) -> bool {
        let is_kept = |link: &Link| match link.side {
            Side::Out(id) | Side::Trial(id) | Side::Recheck(id) => keeps(id),
            Side::In => link.peer.is_some_and(|(id, _)| keeps(id)),
        };
        let older = self.links.range(..mark.0).filter(|(_, link)| !is_kept(link));
        for token in older.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.close_link(token, LinkError::Superseded);
        }
        self.links.range(..mark.0).next().is_some()
    }

    /// The newest formats that this node has announced.
    pub fn revision_of(&self, id: NodeId) -> Revision {
        self.peers.get(&id).map_or(wire::OLDEST_REVISION, Peer::revision)
    }

    /// Whether a member that is refused for its version leads, or has led since.
    pub fn has_refused_leader(&self) -> bool {
        let is_member = |id| self.peers.get(&id).is_some_and(|peer| peer.target().is_some());
        let mut waiting = self.links.values().filter_map(|link| link.unannounced);
        waiting.any(|(id, state)| state.is_leader() && is_member(id))
            || self.peers.values().any(|peer| peer.is_refused_leader && is_member(peer.id))
    }

    /// A function with which another thread makes the file descriptor readable.
    pub fn waker(&self) -> impl Fn() + Send + use<> {
        let waker = Arc::clone(&self.waker);
        // The event loop also wakes periodically, so an error only delays it.
        move || drop(waker.wake())
    }

    /// Sends a message, or keeps it for the next polls if the socket takes nothing now. Returns `Ok(false)`
    /// if the message is lost because there is no connection or its hello has not been sent yet. Fails if the message is too large.
    pub fn send(&mut self, to: NodeId, envelope: &Envelope) -> Result<bool, WireError> {
        let Some(peer) = self.peers.get_mut(&to) else { return Ok(false) };
        let Outgoing::Active(token, _) = peer.out else { return Ok(false) };
        let Some(link) = self.links.get_mut(&token) else { return Ok(false) };
        let frames = match envelope.message {
            _ if link.hello_sent => wire::encode_for(envelope, peer.revision())?,
            Message::Hello(_) => wire::encode_greeting(envelope, peer.revision())?,
            _ => return Ok(false),
        };
        peer.queue.push(&envelope.message, frames);
        link.hello_sent = true;
        self.drain_queue(token);
        Ok(true)
    }

    /// When [`Network::poll`] must be called, even if the file descriptor is not readable.
    pub fn next_deadline(&self) -> Option<Millis> {
        if !self.closing.is_empty() || !self.unfinished.is_empty() || !self.events.is_empty() {
            return Some(self.now);
        }
        let links = self.links.values().filter_map(|link| self.link_deadline(link));
        let peers = self.peers.values().chain(self.trials.values()).filter(|_| !self.is_passive);
        let peers = peers.filter_map(|peer| peer.attempt_at().or(peer.needs_lookup_at()));
        links.chain(peers).chain(self.accept_again).min()
    }

    /// When this link times out if nothing happens.
    pub(super) fn link_deadline(&self, link: &Link) -> Option<Millis> {
        match link.stage {
            Stage::Active => link.waiting_since.map(|since| since + self.config.limits.stall_timeout),
            _ => link.deadline,
        }
    }

    /// The state of the connection to a peer.
    pub fn connection_state(&self, id: NodeId) -> ConnState {
        let Some(peer) = self.peers.get(&id) else { return ConnState::Init };
        let from_its_host = |link: &Link| {
            link.side == Side::In
                && link.stage == Stage::Tls
                && peer.addresses.iter().any(|a| a.ip() == link.addr.ip())
        };
        match peer.out {
            Outgoing::Active(..) => ConnState::Active,
            Outgoing::Opening(token) => match self.links.get(&token).map(|link| link.stage) {
                Some(Stage::Tls | Stage::Greeting) if self.config.tls.is_some() => ConnState::SslConnect,
                _ => ConnState::Connecting,
            },
            Outgoing::Idle if self.links.values().any(from_its_host) => ConnState::SslAccept,
            Outgoing::Idle if peer.addresses.is_empty() => ConnState::Init,
            Outgoing::Idle => ConnState::Idle,
        }
    }

    /// The resources in use.
    pub fn held(&self) -> Held {
        let links = self.links.values().chain(&self.closing).map(Link::held);
        let queues = self.peers.values().map(|peer| peer.queue.held());
        Held { connections: self.links.len(), bytes: links.chain(queues).sum() }
    }

    /// Sends what can be sent without waiting, then closes all connections and stops listening. It is called
    /// at the end of the process, and nothing happens on this network afterwards.
    pub fn close_all(&mut self) {
        self.listeners.clear();
        self.accept_again = None;
        let tokens: Vec<usize> = self.links.keys().copied().collect();
        for token in &tokens {
            self.drain_queue(*token);
        }
        // First the outgoing connections: this node's last messages must arrive before a peer sees any
        // connection end.
        for side_out in [true, false] {
            let links = self.links.values_mut().filter(|link| (link.side != Side::In) == side_out);
            links.for_each(Link::close);
        }
        self.links.clear();
        self.peers.clear();
        self.trials.clear();
        self.closing.clear();
        self.unfinished.clear();
        self.events.clear();
    }

    /// Moves frames from the peer's queue to its link as long as the socket takes them.
    pub(super) fn drain_queue(&mut self, token: usize) {
        let Some(link) = self.links.get_mut(&token) else { return };
        let (Side::Out(id), Stage::Active) = (link.side, link.stage) else { return };
        let Some(peer) = self.peers.get_mut(&id) else { return };
        while link.ended.is_none() && link.flush(self.now) {
            let Some(frame) = peer.queue.pop() else { break };
            link.enqueue(&frame, self.now);
        }
        if link.ended.is_some() {
            self.unfinished.insert(token);
        }
    }

    pub(super) fn new_token(&mut self) -> usize {
        self.next_token += 1;
        self.next_token - 1
    }

    /// The peer to which connections of this side lead.
    pub(super) fn dialled(&mut self, side: Side) -> Option<&mut Peer> {
        match side {
            Side::Out(id) => self.peers.get_mut(&id),
            Side::Trial(id) => self.trials.get_mut(&id),
            Side::Recheck(_) | Side::In => None,
        }
    }

    /// Looks up the host of a peer, if that is needed and allowed now.
    pub(super) fn resolve(&mut self, side: Side) {
        let (now, limits) = (self.now, self.config.limits);
        let Some((host, port)) = self.dialled(side).and_then(|peer| peer.begin_lookup(now, &limits)) else {
            return;
        };
        let (answers, waker) = (self.answers.clone(), Arc::clone(&self.waker));
        let answer = Answer::new(host.clone(), port, answers, waker);
        self.config.resolver.start(&host, port, answer);
    }

    /// Closes the outgoing connection to this peer, in whatever stage it is.
    pub(super) fn close_outgoing(&mut self, side: Side) {
        match self.dialled(side).map(|peer| peer.out) {
            Some(Outgoing::Opening(token) | Outgoing::Active(token, _)) => {
                self.close_link(token, LinkError::Superseded)
            }
            Some(Outgoing::Idle) | None => {}
        }
    }

    /// Ends a connection. Its peer's state is updated, and the socket is closed at the next poll.
    pub(super) fn close_link(&mut self, token: usize, why: LinkError) {
        let Some(link) = self.links.remove(&token) else { return };
        self.unfinished.remove(&token);
        let (addr, side) = (link.addr, link.side);
        let id = match side {
            Side::Out(id) | Side::Trial(id) => Some(id),
            Side::In => link.peer.map(|(id, _)| id),
            Side::Recheck(id) => {
                self.closing.push(link);
                return self.on_recheck_ended(id, token, false);
            }
        };
        // A member that is refused is worth a line in the log, unlike a stranger.
        let claimed = link.claim.map(|claim| claim.node).or(link.unannounced.map(|(node, _)| node));
        let why = match (claimed, why) {
            (Some(node), LinkError::Timeout) if link.unannounced.is_some() => LinkError::TooOld(node),
            (Some(node), LinkError::Timeout) => LinkError::Misplaced(node),
            (_, why) => why,
        };
        if let (LinkError::TooOld(node), Some((_, state))) = (&why, link.unannounced)
            && let Some(peer) = self.peers.get_mut(node)
        {
            peer.is_refused_leader |= state.is_leader();
        }
        self.closing.push(link);
        if let Some(id) = id {
            self.on_link_closed(id, side, token, &why);
            self.forget_nonmember(id);
        }
        if !why.is_ordinary() {
            self.events.push(NetEvent::Rejected { addr, node: id.or(claimed), why });
        }
    }

    /// Updates the state of the peer whose link has ended.
    fn on_link_closed(&mut self, id: NodeId, side: Side, token: usize, why: &LinkError) {
        let limits = &self.config.limits;
        if let Side::Trial(_) = side {
            let (now, limits) = (self.now, *limits);
            let trial = self.dialled(side).filter(|trial| trial.out == Outgoing::Opening(token));
            if trial.is_some_and(|trial| trial.on_attempt_failed(why, now, &limits).resolve) {
                self.resolve(side);
            }
            return;
        }
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let mut resolve = false;
        let news = match (side, peer.out) {
            (Side::In, out) if peer.incoming == Some(token) => {
                peer.incoming = None;
                if out == Outgoing::Idle {
                    peer.dial_now();
                }
                peer.lost().then_some(Disconnect::Closed)
            }
            (Side::Out(_), Outgoing::Active(current, since)) if current == token => {
                peer.on_outgoing_closed(since, self.now, limits);
                self.events.push(NetEvent::Unreached(id));
                peer.lost().then_some(Disconnect::Closed)
            }
            (Side::Out(_), Outgoing::Opening(current)) if current == token => {
                let failed = peer.on_attempt_failed(why, self.now, limits);
                resolve = failed.resolve;
                failed.refused.then_some(Disconnect::Refused)
            }
            _ => None,
        };
        self.events.extend(news.map(|how| NetEvent::Disconnected(id, how)));
        if resolve {
            self.resolve(side);
        }
    }

    /// A node that is not a member is forgotten when its last connection ends.
    fn forget_nonmember(&mut self, id: NodeId) {
        let stranger =
            |peer: &Peer| peer.target().is_none() && peer.incoming.is_none() && peer.out == Outgoing::Idle;
        if self.peers.get(&id).is_some_and(stranger) {
            self.peers.remove(&id);
        }
    }
}

impl AsRawFd for Network {
    fn as_raw_fd(&self) -> RawFd {
        self.poll.as_raw_fd()
    }
}

fn check_certificate(config: &NetworkConfig, tls: Option<&TlsConfig>) -> io::Result<()> {
    match tls {
        None => Ok(()),
        Some(tls) => tls
            .check_name(config.cluster, config.node)
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e)),
    }
}
