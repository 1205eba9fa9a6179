//! Time limits of a chaos round, and the clock that its records use.

use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::timer;

/// Limit for what takes a fraction of a second.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for what may include an election, a rewind and a checkpoint.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// The limit for a short step that must succeed. It is longer in a round that judges only safety.
pub fn short_timeout() -> Duration {
    if is_safety_only() { LONG_TIMEOUT } else { SHORT_TIMEOUT }
}

/// Does this process run a round that shares the machine with others, and therefore judges no time?
pub fn is_safety_only() -> bool {
    timer::is_extended(LONG_TIMEOUT)
}

/// Heartbeat period of the cluster in ms, and the number of heartbeats that may be lost.
pub const HEARTBEAT: (u32, u32) = (50, 8);
/// The shortest lease of a leader: nine tenths of the election timeout that the cluster begins with.
pub const LEASE_MIN: Duration = Duration::from_millis(360);
/// The longest lease is shorter than this: the longest election timeout that the faults set (`Settings`).
pub const LEASE_MAX: Duration = Duration::from_millis(500);

/// Microseconds since 1970 by the machine's clock: the unit of `biha.history()`.
pub fn unix_micros() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}

/// Waits while a fault lasts. These pauses are the faults themselves: nothing is awaited by them.
pub fn sleep_ms(ms: u64) {
    sleep(Duration::from_millis(ms));
}
