//! Waiting for a condition, instead of for a fixed time.

use std::env;
use std::fmt::Display;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::client::reusing_sessions;
use crate::timer::Timer;

/// How long a scenario waits without progress. See [`Timer`].
pub const LONG_ENOUGH: Duration = Duration::from_secs(120);
/// Longest pause between two looks that take no time.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The same for [`poll_servers`], whose polls are fast but not free.
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(125);
/// A look often connects to all servers. It is repeated after so many times what it took, or the looks of a few scenarios
/// would take all processors.
const PAUSE_PER_LOOK: u32 = 8;
/// A look that takes longer than this waits for an answer, and takes no processor meanwhile.
const LONG_LOOK: Duration = Duration::from_millis(50);

/// Whether scenarios also judge how long something takes. That needs a machine that does nothing else, and `BIHA_LONG=1`.
pub fn judges_times() -> bool {
    env::var_os("BIHA_LONG").is_some()
}

/// Calls `look` until it gives `Ok`, and returns that value. An `Err` is the reason for waiting on. When the [`Timer`]
/// has expired, the last reason is in the error.
pub fn wait_until<T, E: Display>(
    what: &str,
    timeout: Duration,
    look: impl FnMut() -> Result<T, E>,
) -> Result<T> {
    repeat(what, timeout, PAUSE_MAX, look)
}

/// [`wait_until`] for a condition that only reads from servers. Its polls share their sessions.
pub fn poll_servers<T>(what: &str, timeout: Duration, poll: impl FnMut() -> Result<T>) -> Result<T> {
    reusing_sessions(|| repeat(what, timeout, SERVER_POLL_INTERVAL, poll))
}

fn repeat<T, E: Display>(
    what: &str,
    timeout: Duration,
    pause_max: Duration,
    mut look: impl FnMut() -> Result<T, E>,
) -> Result<T> {
    let mut timer = Timer::start(timeout);
    let mut pause = Duration::from_millis(2);
    loop {
        // The condition is checked once more after the timeout, because this process may not have run for a long time.
        let is_last = timer.has_expired();
        let began = Instant::now();
        match look() {
            Ok(value) => return Ok(value),
            Err(why) if is_last || timer.has_reached_limit() => {
                bail!("waited {:.1} s in vain for: {what}. At last: {why:#}", timer.elapsed().as_secs_f64());
            }
            Err(_) => {
                pause = pause.max(began.elapsed().min(LONG_LOOK) * PAUSE_PER_LOOK);
                sleep(pause);
            }
        }
        pause = (pause * 2).min(pause_max);
    }
}

/// [`wait_until`] for a plain condition.
pub fn wait_for(what: &str, timeout: Duration, mut holds: impl FnMut() -> bool) -> Result<()> {
    wait_until(what, timeout, || if holds() { Ok(()) } else { Err("it does not hold") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_reason_is_told() {
        let mut looks = 0;
        let failed = wait_until("never", Duration::from_millis(20), || {
            looks += 1;
            Err::<(), _>(format!("look {looks}"))
        });
        let text = failed.unwrap_err().to_string();
        assert!(looks > 1);
        assert!(text.contains(&format!("look {looks}")), "{text}");
    }
}
