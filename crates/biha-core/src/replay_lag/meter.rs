//! Measures how fast a follower replays.

use super::{ReplayReport, WalRate};
use crate::{Lsn, Millis, Replay};

/// Shorter intervals would mostly measure the scheduler.
const MIN_INTERVAL: Millis = 100;
/// The rate is the average over about this much time of replay.
const WINDOW: Millis = 2000;
/// A replay that makes no progress for this time is blocked.
const STALL_TIMEOUT: Millis = 2000;
/// After so long without a backlog, the rate is that of another workload.
const MAX_AGE: Millis = 30_000;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at: Millis,
    received: Lsn,
    replayed: Lsn,
    /// Replay had work, and nothing held it.
    is_busy: bool,
}

/// Turns a standby's positions into a [`ReplayReport`].
#[derive(Clone, Debug, Default)]
pub struct ReplayMeter {
    /// The start of the present interval.
    start: Sample,
    /// So many bytes were replayed in so much time.
    bytes: u64,
    time: Millis,
    /// When replay last had work during a whole interval.
    lagged_at: Millis,
    report: Option<(Millis, ReplayReport)>,
}

impl ReplayMeter {
    /// Takes note of the standby's state, and returns the present report.
    pub fn observe(&mut self, now: Millis, received: Lsn, replayed: Lsn, activity: Replay) -> ReplayReport {
        if let Some((_, report)) = self.report.filter(|(at, _)| now < at + MIN_INTERVAL) {
            return report;
        }
        let backlog = received.0.saturating_sub(replayed.0);
        let start = self.start;
        let has_lagged = replayed < start.received;
        let sample = Sample { at: now, received, replayed, is_busy: backlog > 0 && activity == Replay::Busy };
        // A replay that still waits for WAL has only the beginning of a record.
        let is_idle = backlog == 0 || has_lagged && activity == Replay::AwaitsWal;
        if replayed != start.replayed || is_idle || !has_lagged {
            if self.report.is_some() {
                self.measure(start, sample);
            }
            self.start = sample;
        } else {
            self.start.is_busy &= sample.is_busy;
        }
        if has_lagged && !is_idle {
            self.lagged_at = now;
        } else if now > self.lagged_at + MAX_AGE {
            (self.bytes, self.time) = (0, 0);
        }
        let is_held =
            matches!(activity, Replay::Delayed | Replay::Paused) || now >= self.start.at + STALL_TIMEOUT;
        let report = ReplayReport { backlog, rate: rate(self.bytes, self.time), is_held };
        self.report = Some((now, report));
        report
    }

    fn measure(&mut self, start: Sample, end: Sample) {
        let (bytes, time) = (end.replayed.0.saturating_sub(start.replayed.0), end.at - start.at);
        let was_saturated =
            start.is_busy && end.is_busy && end.replayed < start.received && time < STALL_TIMEOUT;
        // An interval with idle time can only show that replay is faster than was known.
        let was_faster = self.time > 0 && rate(bytes, time) > rate(self.bytes, self.time);
        if was_saturated || was_faster {
            let kept = self.time.min(WINDOW.saturating_sub(time));
            (self.bytes, self.time) =
                (self.bytes.saturating_mul(kept) / self.time.max(1) + bytes, kept + time);
        }
    }
}

fn rate(bytes: u64, time: Millis) -> Option<WalRate> {
    WalRate::new(bytes.saturating_mul(1000).checked_div(time)?)
}
