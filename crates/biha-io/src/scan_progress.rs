//! Decides when a scan that can take minutes reports its progress, and in which words. A short scan reports nothing.

use std::time::{Duration, Instant};

/// The default of PostgreSQL's `log_startup_progress_interval`.
const INTERVAL: Duration = Duration::from_secs(10);

/// Counts the items of one scan.
pub struct ScanProgress {
    activity: String,
    unit: &'static str,
    total: Option<u64>,
    done: u64,
    started_at: Instant,
    reported_at: Instant,
}

impl ScanProgress {
    /// `activity` is a phrase such as "reading the tables", and `unit` is the plural of what is counted.
    pub fn new(activity: impl Into<String>, unit: &'static str) -> ScanProgress {
        let now = Instant::now();
        ScanProgress {
            activity: activity.into(),
            unit,
            total: None,
            done: 0,
            started_at: now,
            reported_at: now,
        }
    }

    /// Adds the number of all items to the reports.
    pub fn set_total(&mut self, total: u64) {
        self.total = Some(total);
    }

    /// Counts further items as done. Returns a line for the user if a report is due.
    #[must_use]
    pub fn advance(&mut self, count: u64) -> Option<String> {
        self.advance_to(self.done + count)
    }

    /// As [`ScanProgress::advance`], with the number of all items that are done.
    #[must_use]
    pub fn advance_to(&mut self, done: u64) -> Option<String> {
        self.done = done;
        self.report_if_due(Instant::now())
    }

    fn report_if_due(&mut self, now: Instant) -> Option<String> {
        if now - self.reported_at < INTERVAL {
            return None;
        }
        self.reported_at = now;
        let ScanProgress { activity, unit, done, .. } = self;
        let total = self.total.map(|total| format!(" of {}", total.max(*done))).unwrap_or_default();
        let seconds = (now - self.started_at).as_secs();
        Some(format!("{activity}: {done}{total} {unit} in {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_reports_once_in_each_interval() {
        let mut progress = ScanProgress::new("reading the tables", "files");
        progress.set_total(70);
        let after = |seconds| progress.started_at + Duration::from_secs(seconds);
        let times = [9, 10, 19, 21].map(after);
        assert_eq!(progress.advance(3), None);
        let lines = times.map(|now| progress.report_if_due(now));
        let line = |seconds| Some(format!("reading the tables: 3 of 70 files in {seconds} s"));
        assert_eq!(lines, [None, line(10), None, line(21)]);
    }
}
