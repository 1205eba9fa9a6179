//! A bound on the acknowledged commits that a failover can lose (`biha.set_max_loss()`).
//!
//! The cluster derives `sync_standbys`, and changes its members and quorums, as at level `node`. So every later leader has the WAL that
//! this many standbys have flushed: the *replicated* position. Only the wait differs: a commit may be ahead of that position by the bound.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ClusterConfig, Diagnostic, Level, Lossless, Lsn, Millis, Settings, WhenUnavailable};

const BYTE_UNITS: [(&str, u64); 5] =
    [("TB", 1 << 40), ("GB", 1 << 30), ("MB", 1 << 20), ("kB", 1 << 10), ("B", 1)];
const TIME_UNITS: [(&str, Millis); 4] = [("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)];

/// A time bound is divided into this many batches, so a commit waits at most that fraction of the bound too early.
const BATCHES: usize = 16;

/// How much a failover may lose. The variants are sent as they are, so a new one comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MaxLoss {
    /// The lost commits lie within this many bytes of WAL.
    Bytes(u64),
    /// The lost commits were made within this many ms.
    Time(Millis),
}

impl FromStr for MaxLoss {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        let digits = text.trim().trim_end_matches(char::is_alphabetic);
        let unit = text.trim().strip_prefix(digits).unwrap_or_default();
        let scaled = |units: &[(&str, u64)]| {
            let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
            let value = digits.trim_end().parse::<NonZeroU64>().ok()?.get().checked_mul(*factor)?;
            (value <= units.first()?.1).then_some(value)
        };
        scaled(&BYTE_UNITS).map(MaxLoss::Bytes).or(scaled(&TIME_UNITS).map(MaxLoss::Time)).ok_or_else(|| {
            "The bound is an integer with a unit: from 1B to 1TB in B, kB, MB, GB or TB, or from 1ms to 1h in ms, s, min or h."
                .into()
        })
    }
}

impl fmt::Display for MaxLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (value, units) = match *self {
            MaxLoss::Bytes(bytes) => (bytes, &BYTE_UNITS[..]),
            MaxLoss::Time(ms) => (ms, &TIME_UNITS[..]),
        };
        let (name, factor) =
            units.iter().find(|(_, factor)| value.is_multiple_of(*factor)).ok_or(fmt::Error)?;
        write!(f, "{}{name}", value / factor)
    }
}

impl Settings {
    /// Sets or removes the bound. [`ClusterConfig::derive_standbys`] must follow.
    pub fn choose_max_loss(&mut self, max_loss: Option<MaxLoss>, when: WhenUnavailable) {
        let former = std::mem::replace(&mut self.max_loss, max_loss);
        if max_loss.is_some() {
            self.sync_standbys_min = if when == WhenUnavailable::Continue { 0 } else { -1 };
            if self.lossless == Lossless::Off {
                self.lossless = Lossless::Warn;
            }
        } else if former.is_some() {
            self.choose_durability(Level::Async, when);
        }
    }

    /// The bound as users write it.
    pub fn max_loss_text(&self) -> String {
        self.max_loss.map_or_else(|| "off".to_owned(), |bound| bound.to_string())
    }

    /// How many standbys must have each commit while none is missing. Under a bound they only have to be near it.
    pub fn strict_sync_standbys(&self) -> u32 {
        if self.max_loss.is_some() { 0 } else { self.full_sync_standbys() }
    }
}

impl ClusterConfig {
    /// Whether the bound holds after the loss of any one node, and the same in words; `None` if there is no bound.
    pub fn max_loss_verdict(&self) -> Option<(bool, String)> {
        let bound = self.settings.max_loss?;
        let why = if self.two_leaders_possible() {
            "two leaders are possible"
        } else if !self.enforces_sync_commit() || !self.quorums_have_commits() {
            "too few followers with a vote are available"
        } else {
            return Some((true, format!("a failover loses at most {bound} of commits (max_loss)")));
        };
        Some((false, format!("max_loss {bound} is not in force: {why}")))
    }
}

/// The commits that may be acknowledged without another look at the standbys. Either condition is sufficient.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Those that end at or before this position.
    pub end: Lsn,
    /// All commits before this time.
    pub until: Millis,
}

impl Allowance {
    /// May a commit that ends at `end` be acknowledged? The clock is read only if the position does not decide.
    #[inline]
    pub fn covers(self, end: Lsn, now: impl FnOnce() -> Millis) -> bool {
        end <= self.end || now() < self.until
    }
}

/// Commits that were acknowledged at about the same time.
#[derive(Clone, Copy, Debug)]
struct Batch {
    since: Millis,
    /// `None` while commits may still be added.
    end: Option<Lsn>,
}

/// When the commits were acknowledged that may not be replicated yet. Its size is fixed, because it lives in shared memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossWindow {
    batches: [Option<Batch>; BATCHES],
}

impl LossWindow {
    /// Computes the next allowance. The previous one must have expired or been revoked before `acknowledged`, the end of all acknowledged
    /// commits, was read.
    pub fn renew(&mut self, bound: MaxLoss, now: Millis, acknowledged: Lsn, replicated: Lsn) -> Allowance {
        for slot in &mut self.batches {
            slot.take_if(|batch| *batch.end.get_or_insert(acknowledged) <= replicated);
        }
        let span = match bound {
            MaxLoss::Bytes(bytes) => {
                return Allowance { end: Lsn(replicated.0.saturating_add(bytes)), until: 0 };
            }
            MaxLoss::Time(span) => span,
        };
        let left = span.saturating_sub(self.age(now, acknowledged, replicated));
        if left == 0 {
            return Allowance { end: replicated, until: 0 };
        }
        if let Some(free) = self.batches.iter_mut().find(|slot| slot.is_none()) {
            *free = Some(Batch { since: now, end: None });
        } else if let Some(newest) = self.batches.iter_mut().flatten().max_by_key(|batch| batch.since) {
            newest.end = None;
        }
        Allowance { end: replicated, until: now + left.min(span.div_ceil(BATCHES as u64)) }
    }

    /// Under a time bound: at most this many ms ago the oldest commit was acknowledged that is not replicated.
    pub fn age(&self, now: Millis, acknowledged: Lsn, replicated: Lsn) -> Millis {
        let at_risk =
            self.batches.iter().flatten().filter(|batch| batch.end.unwrap_or(acknowledged) > replicated);
        at_risk.map(|batch| now.saturating_sub(batch.since)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_needs_a_unit_and_is_shown_in_the_largest_one() {
        for (text, shown) in [("1024 kB", "1MB"), (" 1025B ", "1025B"), ("1500ms", "1500ms"), ("60min", "1h")]
        {
            assert_eq!(text.parse::<MaxLoss>().map(|bound| bound.to_string()).as_deref(), Ok(shown));
        }
        for text in ["", "1", "MB", "0s", "-1s", "1.5s", "1Mb", "2TB", "61min", "1µs", "18014398509481985kB"]
        {
            assert!(text.parse::<MaxLoss>().is_err(), "{text}");
        }
    }

    /// The times at which a commit is acknowledged, if one is tried at each of `times` and ends at that same number.
    fn acknowledged(
        times: impl Iterator<Item = u64>,
        replicated: fn(Millis) -> u64,
        revokes: bool,
    ) -> Vec<u64> {
        let (mut window, mut allowance, mut all) = (LossWindow::default(), Allowance::default(), Vec::new());
        for now in times {
            if revokes || !allowance.covers(Lsn(now), || now) {
                let last = Lsn(all.last().copied().unwrap_or(0));
                allowance = window.renew(MaxLoss::Time(160), now, last, Lsn(replicated(now)));
            }
            all.extend(allowance.covers(Lsn(now), || now).then_some(now));
        }
        all
    }

    #[test]
    fn no_commit_waits_while_the_lag_is_within_the_time_bound() {
        assert_eq!(acknowledged(1000..3000, |now| now - 150, false).len(), 2000);
        assert_eq!(
            acknowledged([1000, 90_000].into_iter(), |now| now - 150, false).len(),
            2,
            "after idle time"
        );
    }

    #[test]
    fn commits_stop_within_the_time_bound_when_replication_stops() {
        for revokes in [false, true] {
            let last = acknowledged(1000..3000, |now| (now - 5).min(1500), revokes).pop();
            assert!((Some(1650)..=Some(1660)).contains(&last), "{last:?}");
        }
    }
}
