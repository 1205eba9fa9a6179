//! Whether the machine can take another job. Most scenarios wait for most of their time, and a fixed number of them would either leave
//! the processors idle or overload a busy machine. The time of background jobs is not spare, because each further cluster costs
//! processor time even while it waits.

use std::fs;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

/// The time over which the processors are observed. At most one further job starts in each interval.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// The part of one processor that must have been spare.
const SPARE: f64 = 0.5;
/// The memory in kB that must be available for a further cluster, whose files may be in memory too.
const MEMORY: u64 = 3_000_000;

/// The clock ticks of all processors since the boot.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Ticks {
    processors: f64,
    total: f64,
    idle: f64,
}

impl Ticks {
    /// Parses /proc/stat, whose columns are user, nice, system, idle, and four further kinds of time that none of those includes.
    fn parse(text: &str) -> Option<Ticks> {
        let columns: Vec<f64> =
            text.lines().next()?.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
        let processors = text.lines().skip(1).filter(|line| line.starts_with("cpu")).count() as f64;
        Some(Ticks { processors, total: columns.iter().sum(), idle: *columns.get(3)? })
    }

    fn now() -> Ticks {
        fs::read_to_string("/proc/stat").ok().as_deref().and_then(Ticks::parse).unwrap_or_default()
    }

    /// How many of the `usable` processors were spare since `earlier`. A container may be limited to some of the machine's processors.
    fn spare_since(self, earlier: Ticks, usable: f64) -> f64 {
        let spare = (self.idle - earlier.idle) / (self.total - earlier.total);
        usable - (1.0 - spare) * self.processors
    }
}

/// Observes the machine.
#[derive(Debug)]
pub struct Load {
    /// The number of processors that this process may use.
    pub processors: usize,
    last: (Instant, Ticks),
}

impl Load {
    pub fn new() -> Load {
        Load {
            processors: available_parallelism().map_or(1, Into::into),
            last: (Instant::now(), Ticks::now()),
        }
    }

    /// Was there spare capacity in the interval that has just ended? This is true only once for each interval.
    pub fn has_capacity(&mut self) -> bool {
        if self.last.0.elapsed() < INTERVAL {
            return false;
        }
        let earlier = std::mem::replace(&mut self.last, (Instant::now(), Ticks::now())).1;
        self.last.1.spare_since(earlier, self.processors as f64) >= SPARE
            && available_memory().is_some_and(|kb| kb >= MEMORY)
    }
}

fn available_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    text.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usable_processors_can_be_spare() {
        let stat = |all: &str| {
            Ticks::parse(&format!("cpu  {all}\ncpu0 0\ncpu1 0\ncpu2 0\ncpu3 0\nintr 5\n")).unwrap()
        };
        let (before, after) = (stat("0 0 0 0 0 0 0 0 0 0"), stat("50 100 50 200 0 0 0 0 70 0"));
        assert_eq!(after.spare_since(before, 4.0), 2.0);
        assert_eq!(after.spare_since(before, 2.0), 0.0);
    }
}
