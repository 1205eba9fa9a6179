//! The checks that query one server.

mod archive;
mod commits;
mod data;
mod databases;
mod replication;
mod resources;
mod server;
mod settings;
mod slots;
mod upgrade_tasks;

use std::collections::BTreeMap;

use biha_core::WallTime;
use serde::{Deserialize, Serialize};

pub use self::server::Server;
use self::server::{Answer, Skipped, Subject};
use crate::cluster::Cluster;
use crate::{Code, Problem, Severity, keep_start_times, merge};

/// The most problems that one check reports. The most severe are kept.
const MAX_PROBLEMS: usize = 10;

/// How much a run checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Depth {
    /// Only whether clients can write.
    Writes,
    /// Everything, and sessions in the next so many databases.
    Databases(usize),
}

/// How a check has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckVerdict {
    /// The check has run to its end without a problem, and has observed this.
    Passed(String),
    /// The check has run to its end, and has observed this besides its problems.
    Failed(String),
    /// The check has not run to its end, for this reason.
    Unknown(String),
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub verdict: CheckVerdict,
    /// If the verdict is unknown, these include the earlier findings.
    pub problems: Vec<Problem>,
}

impl CheckResult {
    fn new(answer: Answer<String>, problems: Vec<Problem>) -> CheckResult {
        let verdict = match (answer, problems.iter().find(|problem| problem.is(Code::CheckIncomplete))) {
            (Err(Skipped::Unavailable(reason)), _) => CheckVerdict::Unknown(reason),
            (Err(Skipped::Failed(reason)), _) => CheckVerdict::Unknown(reason.into()),
            (Ok(_), Some(incomplete)) => CheckVerdict::Unknown(incomplete.detail.clone()),
            (Ok(seen), None) if problems.is_empty() => CheckVerdict::Passed(seen),
            (Ok(seen), None) => CheckVerdict::Failed(seen),
        };
        CheckResult { verdict, problems: merge(problems).into_iter().take(MAX_PROBLEMS).collect() }
    }
}

/// The results of the checks on one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Results {
    /// By the name of the check in `bihactl doctor`.
    pub outcomes: BTreeMap<String, CheckResult>,
    /// The OID of the database in which the last session was tried.
    pub last_database: u32,
}

impl Results {
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.outcomes.values().flat_map(|outcome| &outcome.problems)
    }
}

/// The members to which a check applies.
#[derive(Clone, Copy)]
enum Scope {
    All,
    WithData,
    Followers,
    Leader,
}

/// Reports problems to the subject, and returns what it has observed.
type Check = fn(&mut Subject<'_>) -> Answer<String>;

/// The checks that can find a critical problem.
const WRITE_CHECKS: [(&str, Scope, Check); 3] = [
    ("databases", Scope::WithData, databases::check),
    ("wraparound", Scope::Leader, resources::wraparound),
    ("writes", Scope::Leader, commits::check),
];
const OTHER_CHECKS: [(&str, Scope, Check); 15] = [
    ("replication", Scope::Followers, replication::check),
    ("connections", Scope::WithData, resources::connections),
    ("prepared_transactions", Scope::Leader, resources::prepared_transactions),
    ("slots", Scope::WithData, slots::check),
    ("vacuum", Scope::Leader, slots::vacuum),
    ("archiver", Scope::WithData, archive::check),
    ("rehearsal", Scope::Leader, archive::rehearsal),
    ("upgrade_tasks", Scope::Leader, upgrade_tasks::check),
    ("verification", Scope::Leader, data::last_verification),
    ("repair_verification", Scope::WithData, data::repair),
    ("corrupt_pages", Scope::WithData, data::corrupt_pages),
    ("certificate", Scope::All, settings::certificate),
    ("configuration_files", Scope::All, settings::files),
    ("cluster_parameters", Scope::WithData, settings::cluster_parameters),
    ("disk_space", Scope::All, resources::disk_space),
];

/// Runs the checks that apply to the server, whose own view is `cluster`. `before` has the results of earlier runs.
pub fn run(
    server: &mut dyn Server,
    cluster: &Cluster,
    depth: Depth,
    before: &Results,
    now: WallTime,
) -> Results {
    let has_data = cluster.member(cluster.own).is_some_and(|own| own.has_data);
    let applies = |scope: &Scope| match scope {
        Scope::All => true,
        Scope::WithData => has_data,
        Scope::Followers => has_data && !cluster.leads(),
        Scope::Leader => cluster.leads() && cluster.is_writable(),
    };
    let others = if depth == Depth::Writes { &[] } else { OTHER_CHECKS.as_slice() };
    let mut results = Results { last_database: before.last_database, ..Results::default() };
    for (name, scope, check) in WRITE_CHECKS.iter().chain(others) {
        let known = before.outcomes.get(*name).map_or(&[][..], |outcome| &outcome.problems);
        let mut subject = Subject {
            server,
            cluster,
            depth,
            known,
            last_database: &mut results.last_database,
            problems: Vec::new(),
        };
        let answer = match applies(scope) {
            true => check(&mut subject),
            false => Err(Skipped::Unavailable("it does not apply to the node's present role".to_owned())),
        };
        let mut problems = subject.problems;
        if let Err(Skipped::Failed(reason)) = &answer {
            // A check that has failed does not show that a problem is gone.
            problems.push(
                incomplete(&format!("the check \"{name}\" is incomplete: {reason}"))
                    .on(cluster.own)
                    .about(*name),
            );
            problems.extend_from_slice(known);
        }
        // Neither does a check that pauses while the leader accepts no writes. `no_leader` replaces what was known of the commits.
        if matches!(scope, Scope::Leader) && cluster.leads() && !applies(scope) && *name != "writes" {
            problems.extend_from_slice(known);
        }
        keep_start_times(&mut problems, known, cluster.own, now);
        results.outcomes.insert((*name).to_owned(), CheckResult::new(answer, problems));
    }
    results
}

/// Whether a problem means that it is unknown if its node serves clients.
pub fn leaves_service_unknown(problem: &Problem) -> bool {
    let check = problem.subject.as_deref().and_then(|subject| subject.split('/').next());
    problem.is(Code::CheckIncomplete)
        && problem.severity >= Severity::Error
        && check.is_none_or(|check| WRITE_CHECKS.iter().any(|(name, ..)| *name == check))
}

/// The problem of a check that has timed out or could not run.
pub fn incomplete(detail: &str) -> Problem {
    let remedy = "Problems may be missing from this list, or outdated. Look for a lock on a system catalog, a disk that hangs, or a \
                  max_worker_processes that is too low.";
    Problem::new(Code::CheckIncomplete, Severity::Error, detail, remedy)
}

#[cfg(test)]
mod tests {
    use biha_core::Diagnostic;

    use std::time::Duration;

    use super::*;
    use crate::cluster::tests::three;

    struct Hung;

    impl Server for Hung {
        fn texts(&mut self, _query: &str) -> Result<Vec<String>, Diagnostic> {
            Err("timeout".into())
        }

        fn pause(&mut self, _time: Duration) {}

        fn text_in(&mut self, _database: u32, _query: &str) -> Result<String, Diagnostic> {
            Err("timeout".into())
        }

        fn write(&mut self, _statement: &str) -> Result<(), Diagnostic> {
            Err("timeout".into())
        }

        fn is_read_only_by_default(&self) -> bool {
            false
        }

        fn limits_member_slots(&self) -> bool {
            true
        }

        fn would_start(&mut self, _suspects: Option<&str>) -> Result<bool, Diagnostic> {
            Err("timeout".into())
        }
    }

    #[test]
    fn a_finding_stays_while_the_leader_accepts_no_writes() {
        let known = CheckResult {
            problems: vec![Problem::new(Code::DataDiffers, Severity::Error, "", "")],
            verdict: CheckVerdict::Failed(String::new()),
        };
        let before =
            Results { outcomes: BTreeMap::from([("verification".to_owned(), known)]), last_database: 0 };
        let mut cluster = three();
        cluster.members[0].state = biha_core::NodeState::LeaderRo.name().to_owned();
        let results = run(&mut Hung, &cluster, Depth::Databases(1), &before, 5);
        assert!(results.problems().any(|problem| problem.is(Code::DataDiffers)));
    }

    #[test]
    fn a_check_that_fails_does_not_pass_and_clears_no_problem() {
        let known = CheckResult {
            problems: vec![Problem::new(Code::ReadOnly, Severity::Critical, "", "")],
            verdict: CheckVerdict::Failed(String::new()),
        };
        let before = Results { outcomes: BTreeMap::from([("writes".to_owned(), known)]), last_database: 0 };
        let results = run(&mut Hung, &three(), Depth::Databases(1), &before, 5);
        assert!(results.outcomes.values().all(|outcome| matches!(outcome.verdict, CheckVerdict::Unknown(_))));
        let codes: Vec<_> =
            results.outcomes["writes"].problems.iter().filter_map(Problem::known_code).collect();
        assert_eq!(codes, [Code::ReadOnly, Code::CheckIncomplete]);
    }
}
