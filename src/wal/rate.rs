//! How fast the WAL grows, and so how long a replication slot lasts whose consumer is away.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::Lsn;

use crate::board;
use crate::pg::wal::overview;

/// The rate is the average of this time.
const WINDOW: Duration = Duration::from_secs(600);

/// Where the WAL has ended lately, oldest first.
#[derive(Default)]
pub struct WalRate(VecDeque<(Instant, Lsn)>);

impl WalRate {
    /// To be called by the agent, once a second.
    pub fn measure(&mut self) {
        if let Some(end) = overview::read().written {
            board::agent().wal_rate.store(self.add(Instant::now(), end.lsn), Ordering::Relaxed);
        }
    }

    /// Returns the rate in bytes a second.
    fn add(&mut self, now: Instant, end: Lsn) -> u64 {
        // A follower's WAL may end earlier than it did, when it streams from a new leader.
        self.0.retain(|(at, lsn)| now.duration_since(*at) <= WINDOW && *lsn <= end);
        self.0.push_back((now, end));
        let (since, from) = self.0[0];
        (end.0 - from.0) / now.duration_since(since).as_secs().max(1)
    }
}

/// What the agent has measured last, in bytes a second.
pub fn bytes_a_second() -> u64 {
    board::agent().wal_rate.load(Ordering::Relaxed)
}

/// After how many seconds a slot that keeps so much WAL is lost if its consumer does not continue; `None` without a budget, or if no WAL is written.
pub fn seconds_left(kept: u64, budget: Option<u64>, bytes_a_second: u64) -> Option<u64> {
    budget?.saturating_sub(kept).checked_div(bytes_a_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_that_of_the_last_ten_minutes() {
        let (mut rate, start) = (WalRate::default(), Instant::now());
        let mut at = |second, end| rate.add(start + Duration::from_secs(second), Lsn(end));
        assert_eq!([at(0, 5000), at(10, 6000), at(600, 11_000)], [0, 100, 10]);
        assert_eq!(at(1200, 11_000), 0);
        assert_eq!([at(1201, 9000), at(1203, 9500)], [0, 250], "the WAL was longer before");
    }

    #[test]
    fn a_slot_lasts_as_long_as_its_budget() {
        assert_eq!(seconds_left(400, Some(1000), 20), Some(30));
        assert_eq!(seconds_left(1400, Some(1000), 20), Some(0));
        assert_eq!([seconds_left(400, None, 20), seconds_left(400, Some(1000), 0)], [None, None]);
    }
}
