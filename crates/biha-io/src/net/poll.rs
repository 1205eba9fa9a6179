//! [`Network::poll`], which does all the work on the connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use biha_core::wire::{self, Header};
use biha_core::{Disconnect, Envelope, Message, Millis, NodeId, PeerMemory, Revision, Term};
use mio::net::TcpStream;
use mio::{Interest, Token};

use super::admission::Admission;
use super::link::{Link, Side, Stage};
use super::network::{LISTENER, Network, WAKER};
use super::peer::{Outgoing, Peer, is_outdated};
use super::{LinkError, NetEvent, NetworkConfig, TaggedIncarnation, tls};

/// The most connections that are accepted in one poll.
const MAX_ACCEPTS: usize = 64;
/// Before a newer connection replaces an old one, that is read so many times at most.
const MAX_FINAL_READS: usize = 4;
/// If the system has no file descriptor left, no connection is accepted for so many ms.
const ACCEPT_PAUSE: Millis = 100;

impl Network {
    /// Does everything that is possible without waiting, and appends what happened to `events`. `now` must
    /// never go back.
    pub fn poll(&mut self, now: Millis, events: &mut Vec<NetEvent>) -> io::Result<()> {
        self.now = now;
        self.closing.clear();
        let mut tokens = std::mem::take(&mut self.unfinished);
        match self.poll.poll(&mut self.ready, Some(Duration::ZERO)) {
            Err(e) if e.kind() != io::ErrorKind::Interrupted => return Err(e),
            _ => tokens.extend(self.ready.iter().map(|event| event.token().0)),
        }
        for token in tokens {
            match token {
                LISTENER => self.accept(),
                WAKER => {}
                link => self.process_link(link),
            }
        }
        if self.accept_again.is_some_and(|at| at <= now) {
            self.accept_again = None;
            self.accept();
        }
        self.take_lookup_results();
        self.close_overdue_links();
        self.dial_due_peers();
        self.review_claims();
        events.append(&mut self.events);
        Ok(())
    }

    fn accept(&mut self) {
        for index in 0..self.listeners.len() {
            self.accept_from(index);
        }
    }

    fn accept_from(&mut self, listener: usize) {
        for _ in 0..MAX_ACCEPTS {
            match self.listeners[listener].accept() {
                Ok((socket, addr)) => {
                    // An IPv4 address is shown as such, and not as an IPv6 address that maps it.
                    self.on_accepted(socket, SocketAddr::new(addr.ip().to_canonical(), addr.port()));
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(_) => {
                    self.accept_again = Some(self.now + ACCEPT_PAUSE);
                    return;
                }
            }
        }
        self.unfinished.insert(LISTENER);
    }

    fn on_accepted(&mut self, socket: TcpStream, addr: SocketAddr) {
        if !self.make_room() {
            self.events.push(NetEvent::Rejected { addr, node: None, why: LinkError::TooMany });
            return;
        }
        let tls = match self.config.tls.as_ref().map(super::TlsConfig::accept).transpose() {
            Ok(tls) => tls,
            Err(e) => {
                self.events.push(NetEvent::Rejected { addr, node: None, why: e.into() });
                return;
            }
        };
        let mut link = Link::new(socket, tls, addr, Side::In);
        self.on_tcp_connected(&mut link);
        self.add_link(link);
    }

    /// Frees a slot for one more incoming connection. If there are too many, the oldest connection of the least
    /// important kind is closed: first those from unknown hosts that have not said hello, then those from the
    /// hosts of members, then those of nodes that are no members.
    fn make_room(&mut self) -> bool {
        let members = || self.peers.values().filter(|peer| peer.target().is_some());
        let most = 4 * (1 + members().count()) + 16;
        let incoming = || self.links.iter().filter(|(_, link)| link.side == Side::In);
        if incoming().count() < most {
            return true;
        }
        let hosts: BTreeSet<IpAddr> =
            members().flat_map(|peer| &peer.addresses).map(SocketAddr::ip).collect();
        let is_member = |id| self.peers.get(&id).is_some_and(|peer| peer.target().is_some());
        let rank = |link: &Link| match link.peer {
            None if !hosts.contains(&link.addr.ip()) => Some(0),
            None => Some(1),
            Some((id, _)) if !is_member(id) => Some(2),
            Some(_) => None,
        };
        let least = incoming().filter_map(|(token, link)| Some((rank(link)?, *token))).min();
        let Some((_, token)) = least else { return false };
        self.close_link(token, LinkError::TooMany);
        true
    }

    /// Registers a new link with the poll.
    pub(super) fn add_link(&mut self, mut link: Link) -> usize {
        let token = self.new_token();
        let registered = self.poll.registry().register(
            link.socket(),
            Token(token),
            Interest::READABLE | Interest::WRITABLE,
        );
        if let Err(e) = registered {
            link.mark_ended(e.into());
        }
        self.links.insert(token, link);
        self.unfinished.insert(token);
        token
    }

    /// TCP has connected: the TLS handshake begins.
    fn on_tcp_connected(&self, link: &mut Link) {
        link.set_socket_options(self.config.limits.stall_timeout);
        link.stage = Stage::Tls;
        link.deadline = Some(self.now + self.config.limits.handshake_timeout);
    }

    /// Reads and writes on a link, and handles its messages.
    pub(super) fn process_link(&mut self, token: usize) {
        let Some(mut link) = self.links.remove(&token) else { return };
        let more = link.ended.is_none() && self.advance_link(&mut link);
        // The link must be in the map while frames are handled, since they may end other links or this one.
        self.links.insert(token, link);
        self.handle_frames(token);
        self.drain_queue(token);
        let Some(link) = self.links.get_mut(&token) else { return };
        if let Some(why) = link.ended.take() {
            if let (Side::Out(id), Stage::Active) = (link.side, link.stage)
                && let Some(incoming) = self.peers.get(&id).and_then(|peer| peer.incoming)
            {
                // The outgoing connection has ended. First read the last messages of the peer, which come on
                // the incoming one.
                self.process_link(incoming);
            }
            self.close_link(token, why);
        } else if more {
            self.unfinished.insert(token);
        }
    }

    /// Reads and writes, and takes the link through the stages before the greeting. Returns true if there may
    /// be more to read.
    fn advance_link(&self, link: &mut Link) -> bool {
        if link.stage == Stage::Connecting {
            match link.connected() {
                None => return false,
                Some(Err(e)) => {
                    link.mark_ended(e.into());
                    return false;
                }
                Some(Ok(())) => self.on_tcp_connected(link),
            }
        }
        link.flush(self.now);
        let more = link.receive(self.now);
        if link.stage == Stage::Tls && !link.is_handshaking() {
            link.stage = Stage::Greeting;
            if link.side == Side::In {
                let NetworkConfig { node, incarnation, tag, .. } = self.config;
                let welcome = wire::Welcome { node, incarnation, tag };
                match wire::encode_welcome(self.config.cluster, &welcome) {
                    Ok(frame) => link.enqueue(&frame, self.now),
                    Err(e) => link.mark_ended(e.into()),
                }
            }
        }
        link.flush(self.now);
        more
    }

    /// Handles all complete frames that were received.
    fn handle_frames(&mut self, token: usize) {
        let mut taken = 0;
        while let Some(link) = self.links.get(&token)
            && matches!(link.stage, Stage::Greeting | Stage::Active)
        {
            match self.handle_frame(token, taken) {
                Ok(0) => break,
                Ok(used) => taken += used,
                Err(why) => {
                    if let Some(link) = self.links.get_mut(&token) {
                        // An invalid frame is a better reason than the end of the connection that followed
                        // it.
                        link.ended = Some(why);
                    }
                    break;
                }
            }
        }
        if let Some(link) = self.links.get_mut(&token) {
            link.input.drain(..taken);
        }
    }

    /// Handles the frame that begins at `at`, and returns its length; 0 if it is not complete.
    fn handle_frame(&mut self, token: usize, at: usize) -> Result<usize, LinkError> {
        let Some(link) = self.links.get(&token) else { return Ok(0) };
        let bytes = &link.input[at..];
        let Some(header) = Header::read(bytes)? else { return Ok(0) };
        if header.cluster != self.config.cluster {
            return Err(LinkError::WrongCluster(header.cluster));
        }
        match (link.side, link.stage) {
            (Side::Out(id), Stage::Greeting) => {
                let Some((welcome, used)) = wire::decode_welcome(bytes)? else { return Ok(0) };
                self.on_welcome(token, id, &welcome)?;
                Ok(used)
            }
            (Side::Trial(id), _) => {
                let Some((welcome, _)) = wire::decode_welcome(bytes)? else { return Ok(0) };
                self.on_welcome_of_trial(id, &welcome)?;
                Err(LinkError::Superseded)
            }
            (Side::Recheck(id), _) => {
                let Some((welcome, _)) = wire::decode_welcome(bytes)? else { return Ok(0) };
                let found = TaggedIncarnation { number: welcome.incarnation, tag: welcome.tag };
                let is_known = self.peers.get(&id).is_some_and(|peer| peer.incarnation == found);
                if welcome.node == id && !is_known {
                    self.check_incarnation(id, found, token)?;
                }
                self.on_recheck_ended(id, token, welcome.node == id && is_known);
                Err(LinkError::Superseded)
            }
            (Side::Out(id), _) => {
                let Some((envelope, used)) = wire::decode(bytes)? else { return Ok(0) };
                let expected = envelope.from == id && envelope.to == self.config.node;
                if !expected || !matches!(envelope.message, Message::Refused(_)) {
                    return Err(LinkError::Unexpected);
                }
                self.events.push(NetEvent::Message(envelope));
                Ok(used)
            }
            (Side::In, stage) => {
                let Some((envelope, used)) = wire::decode(bytes)? else { return Ok(0) };
                match stage {
                    Stage::Active => self.check_sender(link, &envelope)?,
                    _ if self.on_hello(token, &envelope)? => {}
                    _ => return Ok(0),
                }
                if let Some(peer) = self.peers.get_mut(&envelope.from) {
                    if let Message::Reads(revision) = envelope.message {
                        peer.note_revision(revision);
                    }
                    peer.heard();
                }
                self.events.push(NetEvent::Message(envelope));
                Ok(used)
            }
        }
    }

    /// Checks that a later frame names the same sender as the first one.
    fn check_sender(&self, link: &Link, envelope: &Envelope) -> Result<(), LinkError> {
        let Some((node, known)) = link.peer else { return Err(LinkError::Unexpected) };
        if envelope.from != node {
            return Err(LinkError::WrongNode(envelope.from));
        }
        if envelope.to != self.config.node {
            return Err(LinkError::NotForUs(envelope.to));
        }
        match TaggedIncarnation::of(envelope) {
            found if found != known => Err(LinkError::OldIncarnation { node, found, known }),
            _ => Ok(()),
        }
    }

    /// The peer has accepted this outgoing connection.
    fn on_welcome(&mut self, token: usize, id: NodeId, welcome: &wire::Welcome) -> Result<(), LinkError> {
        if welcome.node != id {
            return Err(LinkError::WrongNode(id));
        }
        let wire::Welcome { incarnation, tag, .. } = *welcome;
        self.check_incarnation(id, TaggedIncarnation { number: incarnation, tag }, token)?;
        if let Some(link) = self.links.get_mut(&token) {
            link.stage = Stage::Active;
            link.deadline = None;
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.connected(token, self.now);
            self.events.push(NetEvent::Connected(id));
        }
        Ok(())
    }

    /// Somebody has answered at an address at which this peer is searched for.
    fn on_welcome_of_trial(&mut self, id: NodeId, welcome: &wire::Welcome) -> Result<(), LinkError> {
        if welcome.node != id {
            return Err(LinkError::WrongNode(id));
        }
        let found = TaggedIncarnation { number: welcome.incarnation, tag: welcome.tag };
        let known = self.peers.get(&id).map(|peer| peer.incarnation).unwrap_or_default();
        if is_outdated(found, known) {
            return Err(LinkError::OldIncarnation { node: id, found, known });
        }
        if let Some((host, port)) = self.trials.remove(&id).and_then(|trial| trial.target().cloned()) {
            self.events.push(NetEvent::Found(id, host, port));
        }
        Ok(())
    }

    /// Handles the first frame of an incoming connection, which must tell who has connected. Returns false if
    /// the frame must wait until it is known who answers at that member's address.
    fn on_hello(&mut self, token: usize, envelope: &Envelope) -> Result<bool, LinkError> {
        let id = envelope.from;
        let Message::Hello(hello) = &envelope.message else { return Err(LinkError::Unexpected) };
        if envelope.to != self.config.node {
            return Err(LinkError::NotForUs(envelope.to));
        }
        let Some(link) = self.links.get_mut(&token) else { return Err(LinkError::Unexpected) };
        let proven = match link.certificate() {
            None => true,
            Some(certificate) => {
                certificate.is_some_and(|c| tls::is_certificate_of(c, self.config.cluster, id))
            }
        };
        if !proven || id == self.config.node {
            return Err(LinkError::WrongNode(id));
        }
        // An older node would ignore rules on which this one relies, so none of its messages is used.
        let revision = wire::announced_revision(&link.input);
        link.unannounced = revision.is_none().then_some((id, hello.state));
        let Some(revision) = revision else { return Ok(false) };
        self.peers.entry(id).or_insert_with(|| Peer::new(id, &self.config.limits));
        let incarnation = TaggedIncarnation::of(envelope);
        match self.admit(token, id, incarnation) {
            Admission::Granted => {}
            Admission::Pending => return Ok(false),
            Admission::Duplicate => {
                // The copy stops only if the refusal contradicts its own state: another tag for its number does.
                self.send_refusal(
                    id,
                    TaggedIncarnation { tag: !incarnation.tag, ..incarnation },
                    token,
                    revision,
                );
                return Err(LinkError::Duplicate(id));
            }
        }
        if let Err(why) = self.check_incarnation(id, incarnation, token) {
            let known = self.peers.get(&id).map(|peer| peer.incarnation).unwrap_or_default();
            self.send_refusal(id, known, token, revision);
            return Err(why);
        }
        if let Some(older) = self.peers.get(&id).and_then(|peer| peer.incoming) {
            self.replace_link(older);
        }
        if let Some(link) = self.links.get_mut(&token) {
            link.stage = Stage::Active;
            link.deadline = None;
            link.peer = Some((id, incarnation));
            link.claim = None;
        }
        let from = self.links.get(&token).map(|link| link.addr.ip());
        let elsewhere = from.filter(|ip| self.peers.get(&id).is_some_and(|peer| peer.is_elsewhere(*ip)));
        if elsewhere.is_some()
            && matches!(self.peers.get(&id).map(|peer| peer.out), Some(Outgoing::Opening(_)))
        {
            // It is being opened to an address where the member is no more.
            self.close_outgoing(Side::Out(id));
        }
        // If the node is no member, closing its older connection may have removed it.
        let peer = self.peers.entry(id).or_insert_with(|| Peer::new(id, &self.config.limits));
        peer.incarnation = incarnation;
        peer.note_revision(revision);
        peer.is_refused_leader = false;
        peer.incoming = Some(token);
        if peer.out == Outgoing::Idle {
            match elsewhere {
                Some(from) => peer.try_first(from),
                None => peer.dial_now(),
            }
        }
        Ok(true)
    }

    /// Checks the incarnation of a peer. An older one is refused, and so is another one of the same number. A
    /// newer one ends the connections of the one before.
    fn check_incarnation(
        &mut self,
        id: NodeId,
        found: TaggedIncarnation,
        on: usize,
    ) -> Result<(), LinkError> {
        let Some(peer) = self.peers.get_mut(&id) else { return Ok(()) };
        let known = peer.incarnation;
        if is_outdated(found, known) {
            return Err(LinkError::OldIncarnation { node: id, found, known });
        }
        if found == known {
            return Ok(());
        }
        peer.incarnation = found;
        peer.dial_now();
        let (out, incoming) = (peer.out, peer.incoming);
        if let Some(token) = incoming.filter(|token| *token != on) {
            self.replace_link(token);
        }
        if let Outgoing::Active(token, _) = out
            && token != on
        {
            self.close_link(token, LinkError::Superseded);
        }
        Ok(())
    }

    /// Tells a node why its incarnation was refused. It will be refused again, so it must know.
    fn send_refusal(&mut self, id: NodeId, known: TaggedIncarnation, token: usize, reader: Revision) {
        let Some(link) = self.links.get_mut(&token) else { return };
        let NetworkConfig { cluster, node: from, incarnation, tag, .. } = self.config;
        let known = PeerMemory { incarnation: known.number, tag: known.tag, ..PeerMemory::default() };
        let (to, message) = (id, Message::Refused(known));
        let (term, voted_for) = (Term(0), None);
        let envelope = Envelope { cluster, from, to, incarnation, tag, term, voted_for, message };
        if let Ok(frame) = wire::encode_for(&envelope, reader) {
            link.enqueue(&frame, self.now);
            link.flush(self.now);
        }
    }

    /// Closes an incoming connection because a newer one replaces it, after its last messages have been read.
    fn replace_link(&mut self, token: usize) {
        let Some(link) = self.links.get_mut(&token) else { return };
        // If messages still arrive after so many reads, the rest is dropped.
        for _ in 0..MAX_FINAL_READS {
            if !link.receive(self.now) {
                break;
            }
        }
        self.handle_frames(token);
        let why = self.links.get_mut(&token).and_then(|link| link.ended.take());
        self.close_link(token, why.unwrap_or(LinkError::Superseded));
    }

    fn take_lookup_results(&mut self) {
        while let Ok(answer) = self.resolved.try_recv() {
            let target = Some((answer.host, answer.port));
            let (addresses, error) = match answer.result {
                Ok(addresses) => (addresses, None),
                Err(e) => (Vec::new(), Some(e)),
            };
            let mut asked = None;
            let dialled = self.peers.values_mut().chain(self.trials.values_mut());
            for peer in dialled.filter(|peer| peer.target() == target.as_ref()) {
                peer.on_lookup_result(&addresses);
                asked = Some(peer.id);
            }
            if let (Some(id), Some(e)) = (asked, error) {
                self.events.push(NetEvent::Unresolved(id, e));
            }
        }
    }

    fn close_overdue_links(&mut self) {
        let now = self.now;
        let late = |link: &Link| self.link_deadline(link).is_some_and(|deadline| deadline <= now);
        let tokens: Vec<usize> =
            self.links.iter().filter(|(_, link)| late(link)).map(|(token, _)| *token).collect();
        for token in tokens {
            let active = self.links.get(&token).is_some_and(|link| link.stage == Stage::Active);
            self.close_link(token, if active { LinkError::Stalled } else { LinkError::Timeout });
        }
    }

    fn dial_due_peers(&mut self) {
        if self.is_passive {
            return;
        }
        let now = self.now;
        let trials = self.trials.keys().copied().map(Side::Trial);
        let sides: Vec<Side> = self.peers.keys().copied().map(Side::Out).chain(trials).collect();
        for side in sides {
            if self.dialled(side).is_some_and(|peer| peer.needs_lookup_at().is_some_and(|at| at <= now)) {
                self.resolve(side);
            }
            let due = |peer: &Peer| peer.attempt_at().is_some_and(|at| at <= now);
            // An address that fails at once is followed by the next one. The pause after the last one ends
            // the loop.
            while self.dialled(side).is_some_and(|peer| due(peer)) {
                self.dial(side);
            }
        }
    }

    fn dial(&mut self, side: Side) {
        let now = self.now;
        let Some(peer) = self.dialled(side) else { return };
        let id = peer.id;
        let Some(addr) = peer.begin_attempt(now) else { return };
        let tls = self.config.tls.as_ref().map(|tls| tls.connect(self.config.cluster, id)).transpose();
        let socket = TcpStream::connect(addr);
        let (tls, socket) = match (tls, socket) {
            (Ok(tls), Ok(socket)) => (tls, socket),
            (Err(e), _) => return self.dial_failed(side, addr, e.into()),
            (_, Err(e)) => return self.dial_failed(side, addr, e.into()),
        };
        let mut link = Link::new(socket, tls, addr, side);
        link.deadline = Some(self.now + self.config.limits.connect_timeout);
        let token = self.add_link(link);
        if let Some(peer) = self.dialled(side) {
            peer.out = Outgoing::Opening(token);
        }
    }

    fn dial_failed(&mut self, side: Side, addr: SocketAddr, why: LinkError) {
        let (now, limits) = (self.now, self.config.limits);
        let Some(peer) = self.dialled(side) else { return };
        let id = peer.id;
        let failed = peer.on_attempt_failed(&why, now, &limits);
        if failed.refused && side == Side::Out(id) {
            self.events.push(NetEvent::Disconnected(id, Disconnect::Refused));
        }
        if failed.resolve {
            self.resolve(side);
            if !why.is_ordinary() {
                self.events.push(NetEvent::Rejected { addr, node: Some(id), why });
            }
        }
    }
}
