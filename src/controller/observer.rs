//! Measures the round trips of heartbeats, and the gaps between them. The controller reports each message that it sends or receives.

use std::collections::VecDeque;
use std::time::Instant;

use biha_core::{ClusterConfig, Envelope, Message, Millis, NodeId};

use super::gaps::{Contact, Gaps};
use crate::board::counts;
use crate::pg::clock;

/// Number of the last heartbeats that are remembered until they are answered.
const ROUNDS: usize = 64;

/// Remembers when the last heartbeats were sent.
#[derive(Debug, Default)]
pub struct Observer {
    rounds: VecDeque<Round>,
    pub gaps: Gaps,
}

#[derive(Debug)]
struct Round {
    seq: u64,
    sent: Instant,
    answered: Vec<NodeId>,
}

impl Observer {
    /// A message is about to be sent.
    pub fn sent(&mut self, envelope: &Envelope) {
        let Message::Heartbeat(beat) = &envelope.message else { return };
        if self.rounds.back().is_none_or(|round| round.seq != beat.seq) {
            if self.rounds.len() == ROUNDS {
                self.rounds.pop_front();
            }
            self.rounds.push_back(Round { seq: beat.seq, sent: Instant::now(), answered: Vec::new() });
        }
        counts::beat_sent(envelope.to);
    }

    /// A message has come.
    pub fn received(&mut self, envelope: &Envelope, config: &ClusterConfig) {
        let mut note_contact = |age: Millis| {
            // Members without a vote neither start elections nor renew the lease.
            if [envelope.from, envelope.to].iter().all(|id| config.voters().any(|voter| voter == *id)) {
                let now = clock::boottime();
                let contact = Contact {
                    term: envelope.term,
                    incarnation: envelope.incarnation,
                    since: now.saturating_sub(age),
                };
                self.gaps.note(now, envelope.from, contact, &config.settings);
            } else {
                self.gaps.forget(envelope.from);
            }
        };
        let ack = match &envelope.message {
            Message::Heartbeat(_) => return note_contact(0),
            Message::HeartbeatAck(ack) => ack,
            _ => return,
        };
        let Some(round) = self.rounds.iter_mut().rev().find(|round| round.seq == ack.seq) else { return };
        // A follower answers the same heartbeat a second time when it begins to stream. That answer measures nothing.
        if !round.answered.contains(&envelope.from) {
            round.answered.push(envelope.from);
            counts::beat_answered(envelope.from, round.sent.elapsed());
            note_contact(round.sent.elapsed().as_millis().try_into().unwrap_or(Millis::MAX));
        }
    }
}
