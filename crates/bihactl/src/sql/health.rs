//! A server's list of problems.

use anyhow::Result;
use biha_core::NodeId;
use biha_health::checks::{self, CheckResult, Results};
use biha_health::{Code, Problem, Severity, merge};

use super::{Client, can_call, version};
use crate::hint;

const PROBLEMS: &str = "\
SELECT code, severity, node, subject, (extract(epoch FROM since) * 1000000)::bigint, detail, remedy, command, reported_by FROM biha.problems()";

/// A server's problems after fresh checks.
#[derive(Clone, Debug, Default)]
pub struct Health {
    pub problems: Vec<Problem>,
    pub results: Results,
}

fn node_id(id: i32) -> NodeId {
    NodeId(id.unsigned_abs())
}

/// The problems that the server knows without further checks.
pub fn listed(client: &mut Client) -> Result<Vec<Problem>> {
    if !can_call(client, "biha.problems()")? {
        let (detail, remedy) = match version::outdated_objects(client)? {
            Some(outdated) => (outdated.text, outdated.remedy),
            None => (
                "this user may not call biha.problems()".to_owned(),
                "Use -D on a member's machine, or a member of the role biha_monitoring.".to_owned(),
            ),
        };
        return Ok(vec![Problem { remedy, ..checks::incomplete(&detail) }]);
    }
    let rows = client.query(PROBLEMS, &[])?.into_iter().map(|row| Problem {
        code: row.get(0),
        severity: Severity::ALL
            .into_iter()
            .find(|severity| severity.name() == row.get::<_, &str>(1))
            .unwrap_or(Severity::Warning),
        node: row.get::<_, Option<i32>>(2).map(node_id),
        subject: row.get(3),
        since: row.get(4),
        detail: row.get(5),
        remedy: row.get(6),
        command: row.get(7),
        reported_by: node_id(row.get(8)),
    });
    Ok(rows.collect())
}

/// Runs the checks, with sessions in at most so many databases.
pub fn checked(client: &mut Client, databases: u16) -> Result<Health> {
    let mut results = Results::default();
    if can_call(client, "biha.run_checks(int)")? {
        for row in client
            .query("SELECT name, seen, skipped, passed FROM biha.run_checks($1)", &[&i32::from(databases)])?
        {
            let verdict = match (row.get(2), row.get(3)) {
                (Some(reason), _) => checks::CheckVerdict::Unknown(reason),
                (None, true) => checks::CheckVerdict::Passed(row.get(1)),
                (None, false) => checks::CheckVerdict::Failed(row.get(1)),
            };
            results.outcomes.insert(row.get(0), CheckResult { verdict, problems: Vec::new() });
        }
    }
    let mut problems = listed(client)?;
    if results.outcomes.is_empty() && !problems.iter().any(is_about_the_list) {
        problems.push(checks::incomplete("the server has not run its checks"));
    }
    Ok(Health { problems: merge(problems), results })
}

/// Whether this is bihactl's own note that the list is unavailable. A server records a time for each of its problems.
pub fn is_about_the_list(problem: &Problem) -> bool {
    problem.since.is_none() && problem.is(Code::CheckIncomplete)
}

/// The remedy, with the options that its command needs to reach the cluster.
pub fn remedy(problem: &Problem) -> String {
    match problem.command {
        Some(_) => hint::with_options(&problem.remedy),
        None => hint::with_route(&problem.remedy),
    }
}
