//! When to connect to a peer, and at which address.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use biha_core::{Envelope, Incarnation, Millis, NodeId, Revision, bare_host, wire};

use super::queue::SendQueue;
use super::{Limits, LinkError};

/// How long a lookup may take before another one is made, in ms: the first one may wait for a name server that is dead.
const LOOKUP_TIMEOUT: Millis = 2000;
/// So many lookups of one name may be under way. Each has a thread.
const MAX_LOOKUPS: usize = 4;

/// An incarnation of a node, with the random number that was drawn for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct TaggedIncarnation {
    /// The number of the incarnation.
    pub number: Incarnation,
    /// Two incarnations of one number, of a node and its copy, have different tags.
    pub tag: u32,
}

impl TaggedIncarnation {
    /// The incarnation that sent this message.
    pub fn of(envelope: &Envelope) -> TaggedIncarnation {
        TaggedIncarnation { number: envelope.incarnation, tag: envelope.tag }
    }
}

/// Is this an older incarnation than the known one, or another one with the same number?
pub(super) fn is_outdated(found: TaggedIncarnation, known: TaggedIncarnation) -> bool {
    let second = found.number == known.number && known != TaggedIncarnation::default();
    found != known && (found.number < known.number || second)
}

impl fmt::Display for TaggedIncarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:x}", self.number, self.tag)
    }
}

/// The state of the outgoing connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outgoing {
    /// There is none. The next attempt is made when it is due.
    Idle,
    /// It is being opened; with the token of its link.
    Opening(usize),
    /// It is in use; with the token of its link, and since when.
    Active(usize, Millis),
}

/// One round of attempts, which tries each address once.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    started: Millis,
    tried: usize,
    refused: usize,
    unreachable: usize,
}

/// What follows from a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failed {
    /// The host has refused the connection on every address that can be reached, for the first time since it
    /// was heard.
    pub(super) refused: bool,
    /// Every address has been tried, so they may be out of date and must be looked up.
    pub(super) resolve: bool,
}

pub(super) struct Peer {
    pub(super) id: NodeId,
    /// Host and port of a member; `None` for a node that is none, but has connected to this one.
    target: Option<(String, u16)>,
    pub(super) addresses: Vec<SocketAddr>,
    /// Index of the address that is used, or is tried next.
    current: usize,
    /// When each lookup of its host name was begun that has no answer yet.
    lookups: Vec<Millis>,
    /// When its host name may be looked up again.
    lookup_at: Millis,
    round: Round,
    backoff: Millis,
    next_attempt: Millis,
    pub(super) out: Outgoing,
    /// The token of the incoming connection.
    pub(super) incoming: Option<usize>,
    /// The newest incarnation that was seen.
    pub(super) incarnation: TaggedIncarnation,
    /// The incarnation that has said which formats it reads, and the newest of them.
    announced: Option<(TaggedIncarnation, Revision)>,
    /// It has claimed to lead with a version that is too old, and has not returned with a newer one.
    pub(super) is_refused_leader: bool,
    /// It was heard or connected since [`super::NetEvent::Disconnected`] was last reported.
    up: bool,
    refusal_told: bool,
    /// An attempt to connect to it has failed since the last success.
    pub(super) is_unreached: bool,
    pub(super) queue: SendQueue,
}

impl Peer {
    pub(super) fn new(id: NodeId, limits: &Limits) -> Peer {
        Peer {
            id,
            target: None,
            addresses: Vec::new(),
            current: 0,
            lookups: Vec::new(),
            lookup_at: 0,
            round: Round::default(),
            backoff: 0,
            next_attempt: 0,
            out: Outgoing::Idle,
            incoming: None,
            incarnation: TaggedIncarnation::default(),
            announced: None,
            is_refused_leader: false,
            up: false,
            refusal_told: false,
            is_unreached: false,
            queue: SendQueue::new(limits.queue_frames, limits.queue_bytes),
        }
    }

    /// The newest formats that the peer reads. It would end the connection if it got a later one.
    pub(super) fn revision(&self) -> Revision {
        let current = self.announced.filter(|(incarnation, _)| *incarnation == self.incarnation);
        current.map_or(wire::OLDEST_REVISION, |(_, revision)| revision)
    }

    /// Records an announcement of the peer's current incarnation.
    pub(super) fn note_revision(&mut self, revision: Revision) {
        self.announced = Some((self.incarnation, revision.max(self.revision())));
    }

    /// Host and port, if it is a member.
    pub(super) fn target(&self) -> Option<&(String, u16)> {
        self.target.as_ref()
    }

    /// Sets host and port. Returns true if they have changed.
    pub(super) fn set_target(&mut self, target: Option<(String, u16)>) -> bool {
        if self.target == target {
            return false;
        }
        if self.target.is_none() {
            // It was added again, so its incarnations may count from a lower number.
            self.incarnation = TaggedIncarnation::default();
        }
        self.addresses = target.as_ref().and_then(literal).into_iter().collect();
        self.target = target;
        self.current = 0;
        self.lookups.clear();
        self.lookup_at = 0;
        self.dial_now();
        true
    }

    /// When its host name must be looked up, because no address is known.
    pub(super) fn needs_lookup_at(&self) -> Option<Millis> {
        let needed = self.target.is_some() && self.addresses.is_empty();
        self.next_lookup().filter(|_| needed)
    }

    /// When its host name may be looked up; `None` if there must be an answer first.
    fn next_lookup(&self) -> Option<Millis> {
        match self.lookups.last() {
            Some(_) if self.lookups.len() >= MAX_LOOKUPS => None,
            Some(begun) => Some(self.lookup_at.max(begun + LOOKUP_TIMEOUT)),
            None => Some(self.lookup_at),
        }
    }

    /// Begins to look up its host name. Returns `None` if that is not necessary, or too early after the last
    /// time.
    pub(super) fn begin_lookup(&mut self, now: Millis, limits: &Limits) -> Option<(String, u16)> {
        let target = self.target.as_ref().filter(|target| literal(target).is_none())?;
        if self.next_lookup().is_none_or(|at| now < at) {
            return None;
        }
        self.lookups.push(now);
        self.lookup_at = now + limits.backoff_max;
        Some(target.clone())
    }

    /// Takes the result of a lookup. An address that is in use and still valid stays in use, and an empty
    /// result changes nothing.
    pub(super) fn on_lookup_result(&mut self, addresses: &[SocketAddr]) {
        if !self.lookups.is_empty() {
            self.lookups.remove(0);
        }
        if addresses.is_empty() {
            return;
        }
        if self.addresses.is_empty() {
            self.dial_now();
        }
        let used = self.addresses.get(self.current).copied();
        self.current = addresses.iter().position(|a| Some(*a) == used).unwrap_or(0);
        self.addresses = addresses.to_vec();
        self.round.tried = 0;
    }

    /// Whether a member that is known by name has connected from another address than those that are known: it has moved, and the
    /// name servers tell that late.
    pub(super) fn is_elsewhere(&self, from: IpAddr) -> bool {
        let by_name = self.target.as_ref().is_some_and(|target| literal(target).is_none());
        by_name && !self.addresses.iter().any(|address| address.ip() == from)
    }

    /// Whether a connection from this address can come from the member's host. A host name may have moved to any address.
    pub(super) fn may_be_at(&self, from: IpAddr) -> bool {
        let is_it =
            |address: &SocketAddr| address.ip() == from || address.ip().is_loopback() && from.is_loopback();
        self.is_elsewhere(from) || self.addresses.iter().any(is_it)
    }

    /// Tries the address from which the member has connected, at once and before the others.
    pub(super) fn try_first(&mut self, from: IpAddr) {
        let Some((_, port)) = self.target else { return };
        self.addresses.insert(0, SocketAddr::new(from, port));
        self.current = 0;
        self.round = Round::default();
        self.dial_now();
    }

    /// When to make the next attempt to connect, if one is needed.
    pub(super) fn attempt_at(&self) -> Option<Millis> {
        let wanted = self.target.is_some() && self.out == Outgoing::Idle && !self.addresses.is_empty();
        wanted.then_some(self.next_attempt)
    }

    /// Begins an attempt, and returns its address.
    pub(super) fn begin_attempt(&mut self, now: Millis) -> Option<SocketAddr> {
        if self.round.tried == 0 {
            self.round = Round { started: now, ..Round::default() };
        }
        self.addresses.get(self.current).copied()
    }

    /// An attempt has failed. The next address is tried at once; after the last one there is a pause.
    pub(super) fn on_attempt_failed(&mut self, why: &LinkError, now: Millis, limits: &Limits) -> Failed {
        self.out = Outgoing::Idle;
        self.round.tried += 1;
        self.round.refused += usize::from(why.is_refused());
        self.round.unreachable += usize::from(why.is_unreachable());
        self.current = (self.current + 1) % self.addresses.len().max(1);
        if self.round.tried < self.addresses.len() {
            self.next_attempt = now;
            return Failed { refused: false, resolve: false };
        }
        let round = std::mem::take(&mut self.round);
        self.is_unreached = true;
        self.backoff = longer(self.backoff, limits);
        self.next_attempt = now.max(round.started + self.backoff);
        let refused = round.refused > 0 && round.refused + round.unreachable == round.tried;
        let news = refused && !self.refusal_told;
        self.refusal_told |= refused;
        Failed { refused: news, resolve: true }
    }

    /// A connection was made.
    pub(super) fn connected(&mut self, token: usize, now: Millis) {
        self.out = Outgoing::Active(token, now);
        self.is_unreached = false;
        self.round = Round::default();
        self.queue.clear();
        self.heard();
    }

    /// The outgoing connection has ended. It is opened again at once, but after a pause if it was short: the
    /// peer may be ending every connection.
    pub(super) fn on_outgoing_closed(&mut self, since: Millis, now: Millis, limits: &Limits) {
        self.out = Outgoing::Idle;
        self.queue.clear();
        if now.saturating_sub(since) >= limits.backoff_max {
            self.backoff = 0;
        }
        self.next_attempt = now + self.backoff;
        self.backoff = longer(self.backoff, limits);
    }

    /// Something has changed at the peer, so the next attempt is made without a pause.
    pub(super) fn dial_now(&mut self) {
        self.backoff = 0;
        self.next_attempt = 0;
    }

    /// The peer was heard. The next end of a connection, or refusal, is reported again.
    pub(super) fn heard(&mut self) {
        self.up = true;
        self.refusal_told = false;
    }

    /// A connection with the peer has ended. Returns true if that must be reported.
    pub(super) fn lost(&mut self) -> bool {
        std::mem::take(&mut self.up)
    }
}

fn literal((host, port): &(String, u16)) -> Option<SocketAddr> {
    let address: IpAddr = bare_host(host).parse().ok()?;
    Some(SocketAddr::new(address, *port))
}

fn longer(backoff: Millis, limits: &Limits) -> Millis {
    (backoff * 2).clamp(limits.backoff_min, limits.backoff_max)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const LIMITS: fn() -> Limits = Limits::default;

    fn refused() -> LinkError {
        io::Error::from(io::ErrorKind::ConnectionRefused).into()
    }

    fn peer(addresses: &[&str]) -> Peer {
        let mut peer = Peer::new(NodeId(2), &LIMITS());
        peer.set_target(Some(("db2".to_owned(), 1)));
        peer.on_lookup_result(&parsed(addresses));
        peer
    }

    fn parsed(addresses: &[&str]) -> Vec<SocketAddr> {
        addresses.iter().filter_map(|a| a.parse().ok()).collect()
    }

    fn fail(peer: &mut Peer, why: LinkError, now: Millis) -> Failed {
        peer.begin_attempt(now);
        peer.on_attempt_failed(&why, now, &LIMITS())
    }

    #[test]
    fn pauses_double_up_to_the_longest() {
        let mut peer = peer(&["127.0.0.1:1"]);
        let mut now = 1000;
        let mut pauses = Vec::new();
        for _ in 0..9 {
            fail(&mut peer, LinkError::Timeout, now);
            let next = peer.attempt_at().unwrap_or(0);
            pauses.push(next - now);
            now = next;
        }
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
    }

    #[test]
    fn an_attempt_that_took_long_is_followed_by_the_next_at_once() {
        let mut peer = peer(&["127.0.0.1:1"]);
        peer.begin_attempt(0);
        peer.on_attempt_failed(&LinkError::Timeout, 1000, &LIMITS());
        assert_eq!(peer.attempt_at(), Some(1000));
    }

    #[test]
    fn the_end_of_a_connection_is_followed_by_an_attempt_at_once_unless_it_was_short() {
        let mut peer = peer(&["127.0.0.1:1"]);
        peer.connected(5, 10_000);
        peer.on_outgoing_closed(10_000, 90_000, &LIMITS());
        assert_eq!(peer.attempt_at(), Some(90_000));
        peer.connected(5, 90_001);
        peer.on_outgoing_closed(90_001, 90_002, &LIMITS());
        assert_eq!(peer.attempt_at(), Some(90_012));
        peer.connected(5, 90_013);
        peer.on_outgoing_closed(90_013, 90_014, &LIMITS());
        assert_eq!(peer.attempt_at(), Some(90_034));
    }

    #[test]
    fn addresses_are_tried_in_turn_without_a_pause() {
        let mut peer = peer(&["[::1]:1", "127.0.0.1:1"]);
        assert_eq!(peer.begin_attempt(7), "[::1]:1".parse().ok());
        assert_eq!(fail(&mut peer, refused(), 7), Failed { refused: false, resolve: false });
        assert_eq!(peer.attempt_at(), Some(7));
        assert_eq!(peer.begin_attempt(7), "127.0.0.1:1".parse().ok());
        assert_eq!(fail(&mut peer, refused(), 7), Failed { refused: true, resolve: true });
        assert_eq!(peer.attempt_at(), Some(17));
    }

    #[test]
    fn a_refusal_is_news_once_until_the_peer_is_heard() {
        let mut peer = peer(&["127.0.0.1:1"]);
        assert!(fail(&mut peer, refused(), 1).refused);
        assert!(!fail(&mut peer, refused(), 2).refused);
        peer.heard();
        assert!(fail(&mut peer, refused(), 3).refused);
    }

    #[test]
    fn one_address_that_does_not_refuse_is_no_refusal() {
        let mut mixed = peer(&["127.0.0.2:1", "127.0.0.1:1"]);
        fail(&mut mixed, LinkError::Timeout, 1);
        assert!(!fail(&mut mixed, refused(), 2).refused);
        let mut without_v6 = peer(&["[::1]:1", "127.0.0.1:1"]);
        fail(&mut without_v6, io::Error::from(io::ErrorKind::NetworkUnreachable).into(), 1);
        assert!(fail(&mut without_v6, refused(), 2).refused);
    }

    #[test]
    fn new_addresses_keep_the_one_in_use() {
        let mut peer = peer(&["127.0.0.1:1", "127.0.0.2:1"]);
        fail(&mut peer, LinkError::Timeout, 1);
        peer.on_lookup_result(&parsed(&["127.0.0.3:1", "127.0.0.2:1"]));
        assert_eq!(peer.begin_attempt(2), "127.0.0.2:1".parse().ok());
        peer.on_lookup_result(&[]);
        assert_eq!(peer.begin_attempt(2), "127.0.0.2:1".parse().ok(), "no answer is no reason to forget");
    }

    #[test]
    fn addresses_are_read_without_asking() {
        let mut peer = Peer::new(NodeId(2), &LIMITS());
        for (host, literal) in [("127.0.0.1", true), ("::1", true), ("[::1]", true), ("db1", false)] {
            peer.set_target(Some((host.to_owned(), 5)));
            assert_eq!(peer.attempt_at().is_some(), literal, "{host}");
            assert_eq!(peer.needs_lookup_at().is_none(), literal, "{host}");
            assert_eq!(peer.begin_lookup(0, &LIMITS()).is_none(), literal, "{host}");
        }
    }

    #[test]
    fn a_member_is_tried_first_where_it_has_connected_from() {
        let mut peer = peer(&["127.0.0.1:1"]);
        fail(&mut peer, LinkError::Timeout, 1);
        let from = |text: &str| text.parse::<IpAddr>().expect("an address");
        assert!(!peer.is_elsewhere(from("127.0.0.1")) && peer.is_elsewhere(from("127.0.0.7")));
        peer.try_first(from("127.0.0.7"));
        assert_eq!(peer.attempt_at(), Some(0));
        assert_eq!(peer.begin_attempt(2), "127.0.0.7:1".parse().ok());
        assert_eq!(fail(&mut peer, refused(), 2), Failed { refused: false, resolve: false });
        assert_eq!(peer.begin_attempt(2), "127.0.0.1:1".parse().ok());
        peer.set_target(Some(("127.0.0.1".to_owned(), 1)));
        assert!(!peer.is_elsewhere(from("127.0.0.7")), "an address is taken at its word");
    }

    #[test]
    fn lookups_are_made_one_at_a_time_and_not_too_often() {
        let mut peer = Peer::new(NodeId(2), &LIMITS());
        peer.set_target(Some(("db2".to_owned(), 1)));
        assert_eq!(peer.needs_lookup_at(), Some(0));
        assert!(peer.begin_lookup(5, &LIMITS()).is_some());
        assert!(peer.begin_lookup(2004, &LIMITS()).is_none(), "one is going on");
        peer.on_lookup_result(&[]);
        assert_eq!(peer.needs_lookup_at(), Some(1005));
        assert!(peer.begin_lookup(1004, &LIMITS()).is_none(), "too soon");
        assert!(peer.begin_lookup(1005, &LIMITS()).is_some());
        // A name server does not answer.
        let begun = (1006..60_000).filter(|now| peer.begin_lookup(*now, &LIMITS()).is_some());
        assert_eq!(begun.collect::<Vec<_>>(), [3005, 5005, 7005]);
        assert_eq!(peer.needs_lookup_at(), None);
    }
}
