//! Carries what the leader's agent says of WAL that is still needed ([`LeaderWal`]) to the agents of the other members. A
//! follower says in the same message what it has archived itself, as it may have led before. Also tells the leader's WAL senders
//! which WAL they may send to consumers.

use std::collections::BTreeMap;
use std::rc::Rc;

use biha_core::{Envelope, LeaderWal, Message, Millis, NodeId, ReceivedPages};

use super::Controller;
use crate::board::leader_wal;
use crate::pg::clock;

/// It is sent again after so many ms, even if nothing has changed.
const PERIOD: Millis = 1000;
/// So many pages accompany one heartbeat. They fill at most half of the queue for a member.
const PAGES_AT_ONCE: usize = 4;

/// The lists that are being sent and received.
#[derive(Default)]
pub(super) struct Exchange {
    /// The newest pages of this node's agent.
    own: Rc<[LeaderWal]>,
    sending: BTreeMap<NodeId, Transfer>,
    receiving: BTreeMap<NodeId, ReceivedPages>,
}

/// A list on its way to one member. It is completed before a newer list is begun, because the slots may change at any time.
#[derive(Default)]
struct Transfer {
    pages: Rc<[LeaderWal]>,
    sent: usize,
    begun_at: Millis,
}

impl Exchange {
    fn own(&mut self) -> Rc<[LeaderWal]> {
        let known = self.own.first().and_then(|first| first.page).map(|page| page.serial);
        if let Some(pages) = leader_wal::own_pages(known) {
            self.own = pages.into();
        }
        Rc::clone(&self.own)
    }
}

impl Transfer {
    /// The pages to send now.
    fn advance(&mut self, newest: Rc<[LeaderWal]>, now: Millis) -> Vec<LeaderWal> {
        if self.sent == self.pages.len() && (newest != self.pages || now >= self.begun_at + PERIOD) {
            *self = Transfer { pages: newest, sent: 0, begun_at: now };
        }
        let due: Vec<LeaderWal> = self.pages.iter().skip(self.sent).take(PAGES_AT_ONCE).cloned().collect();
        self.sent += due.len();
        due
    }
}

impl Controller {
    /// Sends it to the node that has just got this heartbeat, or the answer to one, if it has changed or was sent a second
    /// ago.
    pub(super) fn tell_leader_wal(&mut self, beside: &Envelope) {
        let to = beside.to;
        let newest = match &beside.message {
            Message::Heartbeat(_) => self.leader_wal.own(),
            Message::HeartbeatAck(ack) => {
                let timeline = ack.position.map_or(0, |position| position.timeline);
                let report =
                    |file: u64| LeaderWal { archived: Some((timeline, file - 1)), ..LeaderWal::default() };
                leader_wal::unarchived().map(report).into_iter().collect()
            }
            _ => return,
        };
        for page in self.leader_wal.sending.entry(to).or_default().advance(newest, clock::boottime()) {
            self.send(&self.node.envelope(to, Message::LeaderWal(page)));
        }
    }

    /// Keeps for the agent what the leader says, or a follower says to this leader.
    pub(super) fn take_leader_wal(&mut self, envelope: &Envelope) {
        let Message::LeaderWal(wal) = &envelope.message else { return };
        let (from, term, leader) = (envelope.from, envelope.term, self.node.view().leader);
        if leader == Some(from) {
            if let Some(pages) = self.leader_wal.receiving.entry(from).or_default().add(wal.clone()) {
                leader_wal::set_told(from, term, &pages);
            }
        } else if leader == Some(self.node.hard().node)
            && term == self.node.hard().term
            && let Some((_, archived)) = wal.archived
        {
            leader_wal::heard_unarchived(from, archived.saturating_add(1));
        }
    }
}
