//! `max_replay_lag`: a bound on the time that the next leader needs for its replay.
//!
//! Each follower measures its replay ([`ReplayMeter`]) and reports the result with its heartbeats. From these reports the leader derives
//! a rate for its writers ([`ReplayOutlook::write_rate`]), which they share in turns ([`Turn`]). No vote and no acknowledgment depends on
//! these rules, so a wrong measurement costs only time.

mod meter;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub use self::meter::ReplayMeter;
use crate::{MaxLoss, Millis, NodeId, Settings};

/// Bytes of WAL per second.
pub type WalRate = NonZeroU64;

/// The valid bounds. The reports arrive too slowly for a shorter bound.
pub const REPLAY_LAG_BOUNDS: RangeInclusive<Millis> = 1000..=3_600_000;
/// Writers are never limited to less than this many bytes per second.
pub const MIN_WRITE_RATE: u64 = 256 << 10;
/// The rate of a replay that has not been measured.
const ASSUMED_RATE: u64 = 100 << 20;
/// A deviation from the intended lag is corrected within this time, or within so many heartbeats if that is longer. A faster correction
/// would oscillate, because each report is about two heartbeats old.
const CORRECTION_TIME: Millis = 2000;
const CORRECTION_HEARTBEATS: Millis = 6;
/// An election is left to another follower only if that saves more than this time.
const WORTHWHILE: Millis = 1000;
/// The usual duration of an election and a promotion without replay.
const ELECTION_TIME: Millis = 200;

/// What a follower says of its replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplayReport {
    /// Bytes that are received and not replayed.
    pub backlog: u64,
    /// The rate of the replay while it has work; `None` if it has always kept up lately.
    pub rate: Option<WalRate>,
    /// The replay is delayed, paused or blocked, so slower writers would not help.
    pub is_held: bool,
}

impl ReplayReport {
    /// How long the replay of the backlog would take.
    pub fn time(&self) -> Millis {
        (self.backlog.saturating_mul(1000) / self.rate.map_or(ASSUMED_RATE, u64::from)).min(u32::MAX.into())
    }
}

/// The replay of the followers that could lead next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplayOutlook(pub BTreeMap<NodeId, ReplayReport>);

/// How long a failover would take now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverEstimate {
    /// The slowest follower that could win the election.
    pub node: NodeId,
    /// Its replay.
    pub replay: Millis,
    /// The downtime after a crash of the leader's server.
    pub after_crash: Millis,
    /// The downtime after the loss of the leader's host or network. Replay continues during the election timeout.
    pub after_timeout: Millis,
}

impl ReplayOutlook {
    /// Of the followers whose replay runs, the one that would finish first.
    pub fn fastest(&self) -> Option<&ReplayReport> {
        self.0.values().filter(|report| !report.is_held).min_by_key(|report| report.time())
    }

    /// Whether this follower exceeds the bound, and should leave the election to a faster follower.
    pub fn is_slow(&self, id: NodeId, settings: &Settings) -> bool {
        let (Some(bound), Some(report)) = (settings.max_replay_lag, self.0.get(&id)) else { return false };
        self.fastest().is_some_and(|fastest| report.time() > bound.max(fastest.time() + WORTHWHILE))
    }

    /// `None` if no follower has reported. Under load, any follower that does not yield may have the most WAL, and win.
    pub fn estimate(&self, settings: &Settings, yields: impl Fn(NodeId) -> bool) -> Option<FailoverEstimate> {
        let candidates = self.0.iter().filter(|(id, _)| !yields(**id));
        let (replay, node) = candidates.map(|(id, report)| (report.time(), *id)).max()?;
        let after_crash = replay + ELECTION_TIME;
        Some(FailoverEstimate {
            node,
            replay,
            after_crash,
            after_timeout: after_crash.max(settings.election_timeout() + ELECTION_TIME),
        })
    }

    /// The rate to which all writers together are limited; `None` if they are not limited.
    ///
    /// The rule aims at half of the bound. That leaves a margin for bursts, and replay never runs out of work.
    pub fn write_rate(&self, settings: &Settings) -> Option<WalRate> {
        let (bound, fastest) = (settings.max_replay_lag?, self.fastest()?);
        let replay_rate = fastest.rate.filter(|_| fastest.time() > bound / 8)?.get();
        let period =
            CORRECTION_TIME.max(CORRECTION_HEARTBEATS * Millis::from(settings.heartbeat_send_period));
        let share = (period + bound / 2).saturating_sub(fastest.time()).max(period / 4);
        WalRate::new((replay_rate.saturating_mul(share) / period).max(MIN_WRITE_RATE))
    }
}

/// A short period in which one session accounts for WAL that it has written. Sessions take turns, so a session with little WAL waits for
/// at most one turn of each other session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// When the turn ends.
    pub end: Millis,
}

impl Turn {
    const LENGTH: Millis = 5;
    /// Turns that nobody has taken, because all sessions were executing statements, remain available for this time.
    const CREDIT: Millis = 500;

    /// The bytes that one turn covers.
    pub fn bytes(rate: WalRate) -> u64 {
        rate.get().div_ceil(1000 / Turn::LENGTH)
    }

    /// The turn after this one, which may be over already.
    pub fn next(self, now: Millis) -> Turn {
        Turn { end: self.end.max(now.saturating_sub(Turn::CREDIT)) + Turn::LENGTH }
    }
}

impl Settings {
    /// The bound on the replay lag as users write it.
    pub fn max_replay_lag_text(&self) -> String {
        self.max_replay_lag.map_or_else(|| "off".to_owned(), |bound| MaxLoss::Time(bound).to_string())
    }
}
