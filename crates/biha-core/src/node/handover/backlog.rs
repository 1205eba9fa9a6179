//! How much of the leader's WAL a member has not received yet, and how long it needs for that.

use crate::known_wal::Size;
use crate::{Lsn, Millis, Position};

/// A backlog of up to so many bytes is always in flight on a busy leader, and is not measured.
pub(super) const IN_FLIGHT: u64 = 64 * 1024;
/// The rate is that of about so many ms.
const WINDOW: Millis = 2000;
/// A single interval counts as at least so many ms, because delayed acknowledgements can arrive together.
const MIN_INTERVAL: Millis = 100;

/// A member's backlog, as its acknowledgements show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Backlog {
    /// Bytes that the member lacks; 0 if no more than [`IN_FLIGHT`].
    pub(super) bytes: u64,
    /// When the member last acknowledged, and how far it had received then.
    last: Option<(Millis, Lsn)>,
    /// It has received `received` bytes in `elapsed` ms. Only times with a backlog count, because an idle link shows no rate.
    received: u64,
    elapsed: Millis,
    /// The backlog is new, so the rate is that of the interval in which it arose. That is a lower bound, which suffices on a busy leader,
    /// where small backlogs come and go.
    is_new: bool,
}

impl Backlog {
    /// The backlog after an acknowledgement with this position, while the leader's WAL ends at `end`.
    pub(in crate::node) fn updated(
        self,
        now: Millis,
        position: Option<Position>,
        end: Option<Position>,
    ) -> Backlog {
        let (Some(position), Some(end)) = (position, end) else { return Backlog::default() };
        let bytes = end.lsn.0.saturating_sub(position.lsn.0);
        let last = Some((now, position.lsn));
        if bytes <= IN_FLIGHT {
            return Backlog { last, ..Backlog::default() };
        }
        let (then, before) = self.last.unwrap_or((now, position.lsn));
        let (mut received, mut elapsed) = (position.lsn.0.saturating_sub(before.0), now - then);
        if self.bytes == 0 {
            return Backlog { bytes, last, received, elapsed: elapsed.max(MIN_INTERVAL), is_new: true };
        }
        if !self.is_new {
            (received, elapsed) = (received.saturating_add(self.received), elapsed + self.elapsed);
        }
        let decay = if elapsed > WINDOW { 2 } else { 1 };
        Backlog { bytes, last, received: received / decay, elapsed: elapsed / decay, is_new: false }
    }

    /// In how many ms the member will have received the backlog; `None` if no WAL has arrived there lately.
    pub(super) fn forecast(&self) -> Option<Millis> {
        match self.bytes {
            0 => Some(0),
            bytes => bytes.saturating_mul(self.elapsed).checked_div(self.received),
        }
    }

    /// The lag and the rate, for the operator.
    pub(super) fn describe(&self) -> String {
        let lag = format!("has {} of WAL to receive", Size(self.bytes));
        match self.received.saturating_mul(1000).checked_div(self.elapsed) {
            Some(rate @ 1..) => format!("{lag} at {}/s", Size(rate)),
            _ => format!("{lag}, and is receiving none"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KB: u64 = 1024;

    fn at(lsn: u64) -> Option<Position> {
        Some(Position { timeline: 2, lsn: Lsn(lsn) })
    }

    #[test]
    fn a_member_that_keeps_up_with_a_busy_leader_always_has_a_short_forecast() {
        let mut backlog = Backlog::default();
        for (n, lag) in (0..).zip([10, 73, 0, 500, 90, 64, 65]) {
            let received = n * 2000 * KB;
            backlog = backlog.updated(n * 200, at(received), at(received + lag * KB));
            assert!(backlog.forecast().is_some_and(|ms| ms <= 50), "{backlog:?}");
        }
    }

    #[test]
    fn acknowledgements_that_arrive_together_do_not_hide_a_backlog() {
        let backlog = Backlog::default().updated(0, at(0), at(0)).updated(0, at(10 * KB), at(5010 * KB));
        assert_eq!(backlog.forecast(), Some(50_000));
    }

    #[test]
    fn the_forecast_follows_the_rate_while_there_is_a_backlog() {
        let idle = Backlog::default().updated(0, at(0), at(10 * KB));
        assert_eq!(idle.forecast(), Some(0));
        let burst = idle.updated(60_000, at(0), at(5000 * KB));
        assert_eq!(burst.forecast(), None);
        let measured = burst.updated(60_200, at(100 * KB), at(5000 * KB));
        assert_eq!(measured.forecast(), Some(9800));
        assert_eq!(measured.describe(), "has 4900 kB of WAL to receive at 500 kB/s");
        let stalled =
            (1..200).fold(measured, |old, n| old.updated(60_200 + n * 200, at(100 * KB), at(5000 * KB)));
        assert_eq!(stalled.describe(), "has 4900 kB of WAL to receive, and is receiving none");
    }
}
