//! The peak memory of an operation.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::Result;

/// Runs `work` in this thread, and calls `kilobytes` at each `interval` meanwhile. Also returns the largest sample, in MB.
pub fn peak_during<T>(
    interval: Duration,
    kilobytes: impl Fn() -> Result<u64> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, f64)> {
    thread::scope(|scope| {
        let (is_running, ended) = mpsc::channel::<()>();
        let sampler = scope.spawn(move || {
            let mut peak = 0;
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(kilobytes()?);
            }
            anyhow::Ok(peak as f64 / 1024.0)
        });
        let result = work()?;
        drop(is_running);
        Ok((result, sampler.join().expect("the sampler does not panic")?))
    })
}
