//! Measures this node's replay, and applies `max_replay_lag` while this node leads.

use std::sync::atomic::Ordering::Relaxed;

use biha_core::{Input, Millis, ReplayMeter, ReplayReport, View};
use biha_health::text::time;
use biha_health::{Code, Problem, Severity};

use super::Controller;
use crate::board::{self, Status};
use crate::files::referee;
use crate::pg::{clock, recovery};

/// Without a bound, a longer replay is a problem.
const DEFAULT_LIMIT: Millis = 30_000;
/// The limit may be exceeded for this time, as it is at the start of a batch job.
const TOLERANCE: Millis = 5000;

#[derive(Default)]
pub(super) struct ReplayWatch {
    meter: ReplayMeter,
    /// What the core was told last.
    reported: Option<ReplayReport>,
    exceeded_since: Option<Millis>,
}

impl Controller {
    pub(super) fn observe_replay(&mut self) {
        if self.server.in_production || referee::is_referee() {
            return;
        }
        let (Some(received), Some(replayed)) = (self.server.position_hint, recovery::replayed()) else {
            return;
        };
        let mut report =
            self.replay.meter.observe(clock::boottime(), received.lsn, replayed.lsn, self.server.replay);
        // A delayed standby is not always seen waiting.
        report.is_held |= recovery::has_apply_delay();
        if self.replay.reported.replace(report) != Some(report) {
            self.step(Input::Replay(report));
        }
    }

    /// Tells the sessions how fast they may write.
    pub(super) fn limit_writers(&self, view: &View) {
        let gate = board::gate();
        let settings = &self.node.config().settings;
        let mut rate = None;
        let mut replayed = None;
        if settings.max_replay_lag.is_some() && view.leader == Some(self.node.hard().node) {
            let outlook = self.node.replay_outlook();
            rate = outlook.write_rate(settings);
            let positions = view.members.iter().filter_map(|member| {
                let report = outlook.0.get(&member.id).filter(|report| !report.is_held)?;
                member.position?.lsn.0.checked_sub(report.backlog)
            });
            replayed = rate.and_then(|_| positions.max());
        }
        gate.replayed.store(replayed.unwrap_or(0), Relaxed);
        gate.write_rate.store(rate.map_or(0, u64::from), Relaxed);
    }
}

impl ReplayWatch {
    /// The leader's report that a failover would take too long.
    pub(super) fn problem(&mut self, status: &Status) -> Option<Problem> {
        let problem = slow_failover(status).filter(|_| status.leader == Some(status.node));
        self.exceeded_since = problem.as_ref().map(|_| self.exceeded_since.unwrap_or(status.published));
        problem.filter(|_| self.exceeded_since.is_some_and(|since| status.published >= since + TOLERANCE))
    }
}

fn slow_failover(status: &Status) -> Option<Problem> {
    let settings = &status.config.settings;
    let problem =
        |detail: String, remedy| Some(Problem::new(Code::SlowFailover, Severity::Warning, detail, remedy));
    let broken = || format!("max_replay_lag {} cannot be held", settings.max_replay_lag_text());
    if settings.max_replay_lag.is_some() && status.replay.fastest().is_none() {
        return problem(
            format!("{}: every follower that could lead is absent, paused, delayed or blocked", broken()),
            "Writers are not slowed meanwhile. Start a follower, or end the pause, the delay or the query that holds its replay.",
        );
    }
    let estimate = status
        .replay_estimate()
        .filter(|estimate| estimate.replay > settings.max_replay_lag.unwrap_or(DEFAULT_LIMIT))?;
    let detail = format!(
        "node {} would have to replay for {} before it could lead",
        estimate.node,
        time(estimate.replay as f64)
    );
    match settings.max_replay_lag {
        Some(_) => problem(
            format!("{}: {detail}", broken()),
            "Look for large statements and other work that cannot be slowed (docs/configure/replay-lag.md), or for a slow disk on that node.",
        ),
        None => problem(
            detail,
            "Reduce the write load, or let biha slow the writers: SELECT biha.set_max_replay_lag('10s')",
        ),
    }
}
