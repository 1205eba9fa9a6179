//! Reports the progress of a long scan: the postmaster writes to the log, and a session sends a notice to its client.

use biha_io::ScanProgress;

pub struct Scan(ScanProgress);

impl Scan {
    /// See [`ScanProgress::new`].
    pub fn new(activity: &str, unit: &'static str) -> Scan {
        Scan(ScanProgress::new(activity, unit))
    }

    /// Counts one more item as done.
    pub fn advance(&mut self) {
        self.0.advance(1).into_iter().for_each(report);
    }

    /// Sets the number of items that are done.
    pub fn advance_to(&mut self, done: u64) {
        self.0.advance_to(done).into_iter().for_each(report);
    }
}

#[cfg(not(test))]
fn report(line: String) {
    // SAFETY: these are plain variables of this process. Each message ends with CHECK_FOR_INTERRUPTS, whose ERROR would skip the
    // destructors of the scan, so interrupts are held meanwhile.
    unsafe {
        pgrx::pg_sys::InterruptHoldoffCount += 1;
        if pgrx::pg_sys::IsUnderPostmaster {
            pgrx::notice!("{line}");
        } else {
            pgrx::log!("{line}");
        }
        pgrx::pg_sys::InterruptHoldoffCount -= 1;
    }
}

/// A unit test has no server to link with.
#[cfg(test)]
fn report(line: String) {
    eprintln!("{line}");
}
