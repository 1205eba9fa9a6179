//! The problems that follow from the outcomes of clients' own attempts, whatever the cause. They never lead to a failover, because
//! clients can influence them.

use biha_core::{Millis, WallTime};

use crate::{Code, Problem, Severity};

/// Failures are reported once there are so many without a success, over at least [`MIN_DURATION`].
const MIN_FAILURES: u32 = 3;
const MIN_DURATION: Millis = 3000;
/// A series of failures also ends if no client tries for so many ms.
pub const FAILURE_LIFETIME: Millis = 30_000;
/// For so many ms a success shows that clients are served.
const SUCCESS_LIFETIME: Millis = 8000;
/// A process that stays in one I/O wait for so many ms is reported.
pub const IO_TIMEOUT: Millis = 10_000;

/// The outcomes of one kind of attempt. The ages are in ms.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    pub success_age: Option<Millis>,
    /// The failures since that success for which the server is responsible.
    pub failures: Option<Failures>,
    /// The failures since that success for which either the server or the client is responsible.
    pub ambiguous: Option<Failures>,
}

#[derive(Clone, Debug)]
pub struct Failures {
    pub count: u32,
    pub first_age: Millis,
    pub last_age: Millis,
    /// PostgreSQL's last message, with its SQLSTATE.
    pub error: String,
}

/// The outcomes of the clients of one database.
#[derive(Clone, Debug, Default)]
pub struct Database {
    pub name: String,
    pub sessions: Attempts,
    pub writes: Attempts,
}

impl Attempts {
    fn succeed_within(&self, period: Millis) -> bool {
        self.success_age.is_some_and(|age| age < period.min(SUCCESS_LIFETIME))
    }
}

impl Failures {
    fn is_outage(&self) -> bool {
        self.count >= MIN_FAILURES
            && self.first_age >= self.last_age + MIN_DURATION
            && self.last_age < FAILURE_LIFETIME
    }
}

/// A kind of attempt.
struct Kind {
    name: &'static str,
    code: Code,
    /// The check whose result is unknown while the failures are ambiguous.
    check: &'static str,
}

const SESSIONS: Kind = Kind { name: "new sessions", code: Code::DatabaseUnusable, check: "databases" };
const WRITES: Kind = Kind { name: "writes", code: Code::WritesFailing, check: "writes" };

impl Database {
    /// The problems of this database, each with its age.
    pub fn problems(&self, leads: bool) -> impl Iterator<Item = (Millis, Problem)> {
        // The sessions of a connection pool may continue.
        let severity = if self.writes.succeed_within(SUCCESS_LIFETIME) {
            Severity::Warning
        } else {
            Severity::of_fault(leads)
        };
        let writes = self.problem(&WRITES, &self.writes, Severity::Critical).filter(|_| leads);
        self.problem(&SESSIONS, &self.sessions, severity).into_iter().chain(writes)
    }

    fn problem(&self, kind: &Kind, attempts: &Attempts, severity: Severity) -> Option<(Millis, Problem)> {
        let detail = |failures: &Failures| {
            format!("{} in database \"{}\" fail, and none succeeds: {}", kind.name, self.name, failures.error)
        };
        if let Some(failures) = attempts.failures.as_ref().filter(|failures| failures.is_outage()) {
            let remedy = "Correct the cause that the error names; this node's log has the details. If only the leader has that fault, run \
                          \"bihactl switchover\".";
            let problem = Problem::new(kind.code, severity, detail(failures), remedy);
            return Some((failures.first_age, problem.about(&self.name)));
        }
        let failures = attempts.ambiguous.as_ref().filter(|failures| failures.is_outage())?;
        let remedy = "It is unknown whether the server or the clients cause these failures. Read this node's log and the clients' errors.";
        let problem =
            Problem::new(Code::CheckIncomplete, severity.min(Severity::Error), detail(failures), remedy);
        Some((failures.first_age, problem.about(format!("{}/clients of {}", kind.check, self.name))))
    }
}

/// The problem of a session that stays in the wait event `event`.
pub fn stalled_io(pid: i32, event: &str, leads: bool, databases: &[Database]) -> Problem {
    let has_commits = databases.iter().any(|database| database.writes.succeed_within(SUCCESS_LIFETIME));
    let severity = Severity::of_fault(leads && !has_commits);
    let detail = format!(
        "process {pid} has waited for one I/O operation ({event}) for more than {} s",
        IO_TIMEOUT / 1000
    );
    let remedy = "Check this node's disks and I/O workers. If this node leads, run \"bihactl switchover\".";
    Problem::new(Code::IoStalled, severity, detail, remedy)
}

/// Lowers a check's prediction that clients fail to a warning, while clients that have tried since then succeed.
pub fn refute(mut problem: Problem, databases: &[Database], now: WallTime) -> Problem {
    let age = problem.since.and_then(|since| Millis::try_from((now - since) / 1000).ok()).unwrap_or(0);
    let mut concerned = databases
        .iter()
        .filter(|database| problem.subject.as_ref().is_none_or(|name| *name == database.name));
    let is_refuted = match problem.known_code() {
        Some(Code::ReadOnly) => concerned.any(|database| database.writes.succeed_within(age)),
        Some(Code::DatabaseUnusable) => concerned.any(|database| database.sessions.succeed_within(age)),
        _ => false,
    };
    if is_refuted && problem.severity > Severity::Warning {
        problem.severity = Severity::Warning;
        problem.detail.insert_str(0, "some ");
    }
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop(last_commit: Option<Millis>, failures: Option<Failures>) -> Database {
        Database {
            name: "shop".to_owned(),
            sessions: Attempts { failures, ..Attempts::default() },
            writes: Attempts { success_age: last_commit, ..Attempts::default() },
        }
    }

    #[test]
    fn only_lasting_and_recent_failures_are_a_problem() {
        for (count, first_age, last_age, last_commit, expected) in [
            (3, 3000, 0, None, Some(Severity::Critical)),
            (3, 3000, 0, Some(100), Some(Severity::Warning)),
            (2, 9000, 0, None, None),
            (900, 9000, 8000, None, None),
            (900, 90_000, FAILURE_LIFETIME, None, None),
        ] {
            let database =
                shop(last_commit, Some(Failures { count, first_age, last_age, error: String::new() }));
            assert_eq!(
                database.problems(true).next().map(|(_, problem)| problem.severity),
                expected,
                "{database:?}"
            );
        }
    }

    #[test]
    fn ambiguous_failures_neither_pass_nor_are_critical() {
        let ambiguous = Some(Failures { count: 3, first_age: 3000, last_age: 0, error: String::new() });
        let attempts = Attempts { ambiguous, ..Attempts::default() };
        let database = Database { name: "shop".to_owned(), sessions: attempts.clone(), writes: attempts };
        let verdicts: Vec<_> = database
            .problems(true)
            .map(|(_, problem)| (problem.severity, crate::checks::leaves_service_unknown(&problem)))
            .collect();
        assert_eq!(verdicts, [(Severity::Error, true); 2]);
    }

    #[test]
    fn only_a_later_success_in_the_same_database_refutes_a_prediction() {
        for (subject, last_commit, is_critical) in
            [("shop", 1000, false), ("shop", 3000, true), ("other", 1000, true)]
        {
            let problem = Problem {
                since: Some(0),
                ..Problem::new(Code::ReadOnly, Severity::Critical, "", "").about(subject)
            };
            assert_eq!(
                refute(problem, &[shop(Some(last_commit), None)], 2_000_000).is_critical(),
                is_critical
            );
        }
    }
}
