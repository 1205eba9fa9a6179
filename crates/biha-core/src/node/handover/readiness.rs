//! Whether the target of a switchover is ready, is worth waiting for, or does not catch up.

use crate::command::CommandError;
use crate::forecast::REPLAYED_SOON;
use crate::node::invalid;
use crate::node::origin::Origin;
use crate::{Drain, Lsn, Millis, NodeId, Standing};

use super::backlog::{Backlog, IN_FLIGHT};

/// A target that needs no longer than so many ms to replay the rest is ready, whatever that is.
const READY_WITHIN: Millis = 1000;
/// The switchover is refused if the target has come no closer for so many ms.
const PROGRESS_TIMEOUT: Millis = 10_000;
/// Less than this many bytes are no progress.
const MIN_PROGRESS: u64 = 1024 * 1024;
/// The switchover is refused if the target's copies of the replication slots are not ready, or its repair is not verified, after so many ms.
const READINESS_TIMEOUT: Millis = 30_000;

/// Why the leader must not stop writes for the target yet, apart from its replay.
#[derive(Clone, Copy, Debug)]
pub(super) enum Obstacle {
    /// The target could not receive the rest of the WAL within the pause.
    Backlog(Backlog),
    /// Consumers of the leader's replication slots could not continue at the target.
    Slots,
    /// The target's last repair is not verified.
    Unverified,
    /// The target's data is more in doubt than the leader's.
    InDoubt(Standing),
}

impl Obstacle {
    pub(super) fn describe(&self, target: NodeId) -> String {
        match self {
            Obstacle::Backlog(backlog) => format!("node {target} {}", backlog.describe()),
            Obstacle::Slots => format!("the copies of the replication slots on node {target} are not ready"),
            Obstacle::Unverified => Standing::Pending.describe(target),
            Obstacle::InDoubt(standing) => standing.describe(target),
        }
    }
}

/// An operator's switchover that waits for its target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::node) struct AwaitedTarget {
    pub(in crate::node) origin: Origin,
    pub(super) target: NodeId,
    pub(super) drain: Drain,
    /// When the target has answered last, or the switchover was ordered.
    pub(super) heard_at: Millis,
    /// How far the target had replayed when it answered last, and when that was.
    replayed: Option<(Millis, Lsn)>,
    /// The least that it ever had to replay, and since when.
    closest: (u64, Millis),
    /// The least that it ever had to receive, and since when.
    least_backlog: (u64, Millis),
    /// When the wait began.
    pub(super) since: Millis,
    pub(super) failed_attempts: u8,
}

/// What the leader makes of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Judgement {
    Ready,
    Wait,
    Refuse(CommandError),
}

impl AwaitedTarget {
    pub(super) fn new(
        origin: Origin,
        target: NodeId,
        drain: Drain,
        now: Millis,
        failed_attempts: u8,
    ) -> Self {
        let (closest, least_backlog) = ((u64::MAX, now), (u64::MAX, now));
        AwaitedTarget {
            origin,
            target,
            drain,
            heard_at: now,
            replayed: None,
            closest,
            least_backlog,
            since: now,
            failed_attempts,
        }
    }

    /// The target is not ready because of this obstacle. A backlog is waited for as long as it shrinks.
    pub(super) fn judge_obstacle(&mut self, now: Millis, obstacle: Obstacle) -> Judgement {
        let text = obstacle.describe(self.target);
        let (least, since) = self.least_backlog;
        match obstacle {
            Obstacle::Backlog(backlog) if backlog.bytes.saturating_add(IN_FLIGHT) <= least => {
                self.least_backlog = (backlog.bytes, now);
                // Replay cannot catch up before the WAL is there, and neither can the slots.
                self.closest = (u64::MAX, now);
                Judgement::Wait
            }
            Obstacle::Backlog(_) if now >= since + PROGRESS_TIMEOUT => Judgement::Refuse(invalid(
                format!("{text}; it is not catching up"),
                "The leader still accepts writes. Wait until the write load is lower, or choose another node.",
            )),
            Obstacle::Slots if now >= since + READINESS_TIMEOUT => Judgement::Refuse(invalid(
                text,
                "biha.kept_slots() on that node lists the slots. Start their consumers or drop the slots. To switch over \
                 without them: bihactl switchover --force --reason 'WHY', or biha.accept_loss() on the leader.",
            )),
            Obstacle::Unverified if now >= since + READINESS_TIMEOUT => Judgement::Refuse(invalid(
                text,
                "biha.repair_verification() on that node shows the state. Wait, or choose another node. To switch over \
                 regardless: bihactl switchover --force --reason 'WHY', or biha.accept_loss() on the leader.",
            )),
            Obstacle::InDoubt(_) => Judgement::Refuse(invalid(
                text,
                "Choose another node, or re-clone that node first; biha.problems() shows the difference. To switch over \
                 regardless: bihactl switchover --force --reason 'WHY', or biha.accept_loss() on the leader.",
            )),
            Obstacle::Backlog(_) | Obstacle::Slots | Obstacle::Unverified => Judgement::Wait,
        }
    }

    /// The target has replayed up to `replayed`, and the leader's WAL ends at `end`.
    pub(super) fn judge(&mut self, now: Millis, replayed: Lsn, end: Lsn) -> Judgement {
        let left = end.0.saturating_sub(replayed.0);
        let before = self.replayed.replace((now, replayed));
        // How long the rest takes if replay continues as it did since the last answer.
        let forecast = before.and_then(|(then, from)| {
            let done = replayed.0.saturating_sub(from.0);
            (done > 0).then(|| Millis::try_from(u128::from(left) * u128::from(now - then) / u128::from(done)))
        });
        let forecast = forecast.and_then(Result::ok);
        if left <= REPLAYED_SOON || forecast.is_some_and(|ms| ms <= READY_WITHIN) {
            return Judgement::Ready;
        }
        let (least, since) = self.closest;
        if left.saturating_add(MIN_PROGRESS) <= least {
            self.closest = (left, now);
        } else if now >= since + PROGRESS_TIMEOUT {
            return Judgement::Refuse(self.refusal(left, forecast));
        }
        Judgement::Wait
    }

    fn refusal(&self, left: u64, forecast: Option<Millis>) -> CommandError {
        let (id, megabytes) = (self.target, left.div_ceil(1024 * 1024));
        let text = format!("node {id} has {megabytes} MB of WAL to replay before it could accept writes");
        match forecast {
            None => invalid(
                format!("{text}, and its replay is stalled"),
                format!(
                    "A query on node {id} may be blocking replay, or replay is paused there. End the query, call \
                     pg_wal_replay_resume(), or choose another node."
                ),
            ),
            Some(ms) => invalid(
                format!("{text}, which takes {} s, and it is not catching up", ms.div_ceil(1000)),
                "Wait until the write load is lower, or choose another node.",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1024 * 1024;

    fn awaited() -> AwaitedTarget {
        let origin = Origin::User(NodeId(1), 1);
        AwaitedTarget::new(origin, NodeId(2), Drain::DEFAULT, 0, 0)
    }

    #[test]
    fn a_target_is_ready_when_the_rest_takes_a_moment() {
        assert_eq!(awaited().judge(0, Lsn(100 * MB), Lsn(110 * MB)), Judgement::Ready);
        let mut behind = awaited();
        assert_eq!(behind.judge(0, Lsn(0), Lsn(900 * MB)), Judgement::Wait);
        // 100 MB in 500 ms: the other 800 MB take 4 s.
        assert_eq!(behind.judge(500, Lsn(100 * MB), Lsn(900 * MB)), Judgement::Wait);
        assert_eq!(behind.judge(1000, Lsn(200 * MB), Lsn(400 * MB)), Judgement::Ready);
    }

    #[test]
    fn progress_is_waited_for() {
        let mut slow = awaited();
        for second in 0..300 {
            assert_eq!(slow.judge(second * 1000, Lsn(second * 2 * MB), Lsn(900 * MB)), Judgement::Wait);
        }
    }

    #[test]
    fn a_replay_that_stands_still_is_refused_with_the_figure() {
        let mut held = awaited();
        assert_eq!(held.judge(1000, Lsn(0), Lsn(500 * MB)), Judgement::Wait);
        assert_eq!(held.judge(10_900, Lsn(0), Lsn(600 * MB)), Judgement::Wait);
        let Judgement::Refuse(error) = held.judge(11_000, Lsn(0), Lsn(600 * MB)) else { panic!("it waits") };
        let text =
            "node 2 has 600 MB of WAL to replay before it could accept writes, and its replay is stalled";
        assert_eq!(error.to_string(), text);
    }

    #[test]
    fn a_target_that_only_falls_behind_is_refused_with_the_forecast() {
        let mut busy = awaited();
        let mut last = Judgement::Wait;
        for second in 0..11 {
            last = busy.judge(second * 1000, Lsn(second * 50 * MB), Lsn((500 + second * 60) * MB));
        }
        let Judgement::Refuse(error) = last else { panic!("{last:?}") };
        assert!(error.to_string().contains("has 600 MB of WAL to replay"), "{error}");
        assert!(error.to_string().contains("which takes 12 s, and it is not catching up"), "{error}");
    }
}
