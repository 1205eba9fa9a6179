//! Whether a follower receives WAL from the leader, or from a member that passes the leader's WAL on. `node/sites/cascade.rs` and
//! `node/stall.rs` propose that member.

use super::{RecoverySnapshot, SETTLING_TIME};
use crate::{Millis, NodeId};

/// If the relay has sent nothing for so long, the leader sends.
const SILENCE_TIMEOUT: Millis = 1000;
/// The time until the next attempt with a relay. Each attempt costs the silence timeout.
const RETRY_INTERVAL: Millis = 60_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Relay {
    /// The member that sends in the leader's place.
    pub member: Option<NodeId>,
    /// When that member was chosen, or was last seen sending.
    seen_at: Millis,
    not_before: Millis,
}

impl Relay {
    /// The leader is preferred until its timeline is streamed, unless it delivers nothing.
    pub fn choose(&mut self, now: Millis, seen: &RecoverySnapshot) {
        if self.member.is_none() || seen.relay != self.member {
            let may_switch = (seen.streams_leaders_timeline() || seen.is_stalled) && now >= self.not_before;
            (self.member, self.seen_at) = (seen.relay.filter(|_| may_switch), now);
        } else if seen.receiver.streaming_process().is_some() {
            self.seen_at = now;
        } else {
            // The leader is no better source for a stalled node, whose startup process may be pausing between two attempts.
            let limit = if seen.is_stalled { 2 * SETTLING_TIME } else { SILENCE_TIMEOUT };
            if now >= self.seen_at + limit {
                (self.member, self.not_before) = (None, now + RETRY_INTERVAL);
            }
        }
    }
}
