//! Whether a node's data is known to be correct.

use serde::Deserialize;

use super::server::{Answer, Skipped, Subject};
use crate::Severity::{Error, Warning};
use crate::text::period;
use crate::{Code, Problem};

/// A result is overdue after two intervals and this many seconds, because the comparison itself takes time.
const GRACE_PERIOD: i64 = 3600;
const LAST_VERIFICATION: &str = "\
SELECT greatest(extract(epoch FROM now() - finished_at), 0)::bigint AS age, result, coalesce(detail, '') AS detail,
       extract(epoch FROM current_setting('biha.verify_interval')::interval)::bigint AS interval
FROM biha.last_verification()";

/// The times are in seconds.
#[derive(Deserialize)]
struct Verification {
    age: i64,
    result: String,
    detail: String,
    /// 0 if there is no background comparison.
    interval: i64,
}

pub fn last_verification(subject: &mut Subject<'_>) -> Answer<String> {
    subject.require("biha.last_verification()")?;
    let last: Option<Verification> = subject.rows(LAST_VERIFICATION)?.pop();
    let last = last.ok_or_else(|| {
        Skipped::Unavailable("the nodes' data has not been compared yet: bihactl verify".to_owned())
    })?;
    subject.problems.extend(last.problem());
    Ok(last.sentence("found the data equal"))
}

impl Verification {
    fn sentence(&self, predicate: &str) -> String {
        format!("the last comparison, {} ago, {predicate}", period(self.age))
    }

    fn problem(&self) -> Option<Problem> {
        let Verification { age, detail, interval, .. } = self;
        let (code, severity, predicate, remedy) = match self.result.as_str() {
            "equal" if *interval == 0 || *age <= 2 * interval + GRACE_PERIOD => return None,
            "equal" => (
                Code::VerificationIncomplete,
                Warning,
                format!("is too old for a biha.verify_interval of {}", period(*interval)),
                "The background comparison fails or is too slow. See the leader's log, and check biha.verify_max_rate. To compare now",
            ),
            "different" => (
                Code::DataDiffers,
                Error,
                format!("found a difference: {detail}"),
                "A failover could make wrong data permanent. To see the differences and their remedy, and to clear this error afterwards",
            ),
            _ => (
                Code::VerificationIncomplete,
                Warning,
                format!("was incomplete: {detail}"),
                "Data that was not compared may differ. When all nodes are running and have caught up",
            ),
        };
        Some(Problem::new(code, severity, self.sentence(&predicate), remedy).with_command("bihactl verify"))
    }
}

pub fn repair(subject: &mut Subject<'_>) -> Answer<String> {
    #[derive(Deserialize)]
    struct Repair {
        state: String,
        detail: String,
    }
    subject.require("biha.repair_verification()")?;
    let Repair { state, detail } =
        subject.row("SELECT state, coalesce(detail, '') AS detail FROM biha.repair_verification()")?;
    let problem = |severity, what, remedy| {
        Problem::new(Code::RepairUnverified, severity, format!("{what}: {detail}"), remedy)
    };
    subject.add(match state.as_str() {
        "not needed" => return Ok("no repair awaits verification".to_owned()),
        "verified" => return Ok(format!("its repair is verified: {detail}")),
        // Every node reports this state from its view of the cluster, without the delay of a check.
        "pending" => return Err(Skipped::Unavailable("the verification of its repair is pending".to_owned())),
        "failed" => problem(
            Error,
            "its data differs after a repair",
            "The node needs a new copy of the data. Unless it re-clones automatically, run \"bihactl reclone\" for it.",
        ),
        _ => problem(
            Warning,
            "its repair is not verified",
            "The node works without restrictions, although its data may differ. When the cause is gone",
        )
        .with_command("bihactl verify"),
    });
    Ok(state)
}

pub fn corrupt_pages(subject: &mut Subject<'_>) -> Answer<String> {
    subject.require("biha.damaged_blocks(boolean)")?;
    let pages: Vec<String> = subject.value(
        "ARRAY(SELECT format('block %s of %s: %s', block, path, damage) FROM biha.damaged_blocks(false))",
    )?;
    if let Some((first, others)) = pages.split_first() {
        let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
        let remedy = "Queries that read a corrupt page fail. Check this node's disk. To replace the page with another node's copy";
        subject.add(
            Problem::new(Code::CorruptPages, Error, format!("{first}{more}"), remedy)
                .with_command("bihactl repair"),
        );
    }
    Ok("none known".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_difference_is_an_error_and_age_counts_only_with_an_interval() {
        let severities = [("equal", 0), ("equal", 60), ("not compared", 0), ("different", 60)].map(
            |(result, interval)| {
                let last =
                    Verification { age: 86_400, result: result.to_owned(), detail: String::new(), interval };
                last.problem().map(|problem| problem.severity)
            },
        );
        assert_eq!(severities, [None, Some(Warning), Some(Warning), Some(Error)]);
    }
}
