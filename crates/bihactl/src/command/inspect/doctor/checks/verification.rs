//! Whether the nodes are known to hold the same data.

use super::{Answers, Judged, Subject};
use crate::render::period;
use crate::sql::Answer;
use crate::sql::verification::{Comparison, LastVerification, RepairVerification};

/// A result is overdue after two intervals and this many seconds, because the comparison itself takes time.
const GRACE_PERIOD: i64 = 3600;

/// Judges the newest result that any node has, because a node that was down may have missed it.
pub(super) fn last_result(cluster: &Answers) -> Answer<Judged> {
    let answers = cluster.with_data().map(|(_, facts)| &facts.last_verification);
    let newest = answers.max_by_key(|answer| {
        answer.as_ref().ok().map(|last| last.as_ref().map(|last| (last.finished_at, last.result)))
    });
    let last = newest.ok_or("no node with data could be queried")?.as_ref()?;
    Ok(judge(last.as_ref(), interval(cluster), &cluster.options))
}

/// The leader's `biha.verify_interval` in seconds, if it is set.
fn interval(cluster: &Answers) -> Option<i64> {
    let settings = cluster.leader().ok()?.1.settings.as_ref().ok()?;
    settings.values.get("biha.verify_interval")?.parse().ok().filter(|seconds| *seconds > 0)
}

fn judge(last: Option<&LastVerification>, interval: Option<i64>, options: &str) -> Judged {
    let Some(last) = last else { return Judged::seen("the nodes' data has not been compared yet") };
    let subject = format!("the last comparison, {} ago,", period(last.age_seconds));
    let detail = last.detail.replace(char::is_control, " ");
    let mut judged = Judged::seen(format!("{subject} found the data equal"));
    match last.result {
        Comparison::Equal => {}
        Comparison::Different => judged.fail(
            format!("{subject} found a difference: {detail}"),
            format!(
                "A failover could make wrong data permanent. To see the differences and their remedy, and to clear this error \
                 afterwards: bihactl verify{options}"
            ),
        ),
        Comparison::NotCompared => judged.warn(
            format!("{subject} was incomplete: {detail}"),
            format!("Data that was not compared may differ. When all nodes are running and have caught up: bihactl verify{options}"),
        ),
    }
    if let Some(interval) = interval.filter(|interval| last.age_seconds > 2 * interval + GRACE_PERIOD) {
        judged.warn(
            format!("{subject} is too old for a biha.verify_interval of {}", period(interval)),
            "The background comparison fails or is too slow. See the leader's log, and check biha.verify_max_rate.",
        );
    }
    judged
}

pub(super) fn repair(subject: &Subject<'_>) -> Answer<Judged> {
    let state = subject.facts.repair_verification.as_ref()?;
    let options = &subject.cluster.options;
    let mut judged = Judged::seen(state.describe());
    match state {
        RepairVerification::NotNeeded | RepairVerification::Verified(_) => {}
        RepairVerification::Pending => judged.warn(
            state.describe(),
            format!(
                "Meanwhile the node gets no readers, and leads only if no verified node can. To wait for the result: bihactl status \
                 --wait{options}"
            ),
        ),
        RepairVerification::NotVerified(_) => judged.warn(
            state.describe(),
            format!("The node works without restrictions, although its data may differ. When the cause is gone: bihactl verify{options}"),
        ),
        RepairVerification::Failed(_) => judged.fail(
            state.describe(),
            "The node needs a new copy of the data. Unless it re-clones automatically, run \"bihactl reclone\" for it.",
        ),
    }
    Ok(judged)
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn only_a_difference_is_an_error_and_age_counts_only_with_an_interval() {
        const DAY: i64 = 86_400;
        assert_eq!(judge(None, Some(DAY), "").problems, []);
        for (result, age_seconds, interval, expected) in [
            (Comparison::Equal, 400 * DAY, None, None),
            (Comparison::Equal, 2 * DAY, Some(DAY), None),
            (Comparison::Equal, 3 * DAY, Some(DAY), Some(Verdict::Warning)),
            (Comparison::NotCompared, 0, None, Some(Verdict::Warning)),
            (Comparison::Different, 400 * DAY, None, Some(Verdict::Error)),
        ] {
            let last = LastVerification { finished_at: 0, age_seconds, result, detail: String::new() };
            let worst = judge(Some(&last), interval, "").problems.iter().map(|problem| problem.verdict).max();
            assert_eq!(worst, expected, "{last:?}");
        }
    }
}
