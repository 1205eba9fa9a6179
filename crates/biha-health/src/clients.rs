//! The problems that follow from the outcomes of clients' own attempts. They never lead to a failover, because clients can influence them.
//!
//! A server counts a failure only if it has a [`Cause`]. The cause, and the successes of other clients, determine the severity.

use biha_core::{Millis, WallTime};

use crate::checks::leaves_service_unknown;
use crate::{Code, Problem, Severity};

/// Failures are lasting once there are so many, over at least [`MIN_DURATION`].
const MIN_FAILURES: u32 = 3;
const MIN_DURATION: Millis = 3000;
/// A series of failures ends after so many ms without a further failure.
pub const FAILURE_LIFETIME: Millis = 30_000;
/// For so many ms a success shows that clients are served.
const SUCCESS_LIFETIME: Millis = 8000;
/// A process that stays in one I/O wait for so many ms is reported.
pub const IO_TIMEOUT: Millis = 10_000;

/// Why an attempt has failed. A client's own actions have no cause here. The faults come first, because their numbers are indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A file of the database is lost, unreadable or corrupt.
    Storage,
    /// A library, a dictionary or a locale cannot be loaded.
    Software,
    /// The server lacks memory, locks, files or temporary disk space.
    Resources,
    /// A rule, a privilege, a limit, a timeout or a read-only default that an administrator has chosen.
    Policy,
    /// The server cannot tell whether it or the client is at fault.
    Unknown,
}

impl Cause {
    pub const ALL: [Cause; 5] =
        [Cause::Storage, Cause::Software, Cause::Resources, Cause::Policy, Cause::Unknown];

    /// A fault of the server is listed even beside successes.
    pub fn is_fault(self) -> bool {
        matches!(self, Cause::Storage | Cause::Software | Cause::Resources)
    }
}

/// What a client has tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Session,
    /// Any transaction.
    Transaction,
    /// A transaction that writes.
    Write,
}

impl Attempt {
    pub const ALL: [Attempt; 3] = [Attempt::Session, Attempt::Transaction, Attempt::Write];
}

/// A series of failures, with the properties of the last failure. The ages are in ms.
#[derive(Clone, Debug)]
pub struct Failures {
    pub cause: Cause,
    pub attempt: Attempt,
    pub count: u32,
    pub first_age: Millis,
    pub last_age: Millis,
    /// PostgreSQL's message, with its SQLSTATE.
    pub error: String,
}

impl Failures {
    fn are_lasting(&self) -> bool {
        self.count >= MIN_FAILURES && self.first_age >= self.last_age + MIN_DURATION
    }

    /// Whether a success of this age shows that clients were still served at the last failure. A success during the series counts for
    /// longer, because an application may pause between its transactions.
    fn are_beside(&self, success_age: Option<Millis>) -> bool {
        success_age.is_some_and(|age| {
            let lifetime = if age < self.first_age { FAILURE_LIFETIME } else { SUCCESS_LIFETIME };
            age < self.last_age + lifetime
        })
    }
}

/// The outcomes of the clients of one database.
#[derive(Clone, Debug, Default)]
pub struct Database {
    /// Empty for the clients that the server has refused before it could trust the name.
    pub name: String,
    /// The age in ms of the last success of each [`Attempt`].
    pub success_ages: [Option<Millis>; 3],
    pub failures: Vec<Failures>,
}

impl Database {
    fn success_age(&self, attempt: Attempt) -> Option<Millis> {
        self.success_ages[attempt as usize]
    }

    fn has_succeeded(&self, attempt: Attempt, within: Millis) -> bool {
        self.success_age(attempt).is_some_and(|age| age < within)
    }

    /// `None` if the failures are no problem.
    fn severity(&self, failures: &Failures, all: &[Database], leads: bool) -> Option<Severity> {
        let has_recovered = self.has_succeeded(failures.attempt, failures.last_age);
        let is_any_served =
            all.iter().any(|database| failures.are_beside(database.success_age(Attempt::Transaction)));
        let is_outage = leads && !is_any_served;
        let severity = match failures.cause {
            _ if failures.last_age >= FAILURE_LIFETIME => return None,
            Cause::Policy | Cause::Unknown if has_recovered || !failures.are_lasting() => return None,
            _ if !failures.are_lasting() => Severity::Warning,
            Cause::Storage => Severity::of_fault(leads),
            Cause::Software if has_recovered => Severity::Error,
            Cause::Software => {
                let has_commits = self.has_succeeded(Attempt::Write, failures.last_age + SUCCESS_LIFETIME);
                Severity::of_fault(leads && !has_commits)
            }
            Cause::Resources => Severity::of_fault(is_outage),
            Cause::Policy if is_outage => Severity::Critical,
            Cause::Unknown if is_outage => Severity::Error,
            Cause::Policy | Cause::Unknown => Severity::Warning,
        };
        Some(severity)
    }

    fn problem(&self, failures: &Failures, severity: Severity, leads: bool) -> Problem {
        let stops_writes = leads && !self.has_succeeded(Attempt::Write, failures.first_age);
        let (code, subject) = match (failures.cause, failures.attempt) {
            (Cause::Unknown, Attempt::Session) => {
                (Code::CheckIncomplete, format!("databases/clients of {}", self.name))
            }
            (Cause::Unknown, _) => (Code::CheckIncomplete, format!("writes/clients of {}", self.name)),
            // The other codes could be acknowledged as long as they are warnings.
            (cause, _) if cause.is_fault() && !failures.are_lasting() => {
                (Code::StatementsFailing, self.name.clone())
            }
            (_, Attempt::Session) => (Code::DatabaseUnusable, self.name.clone()),
            _ if stops_writes => (Code::WritesFailing, self.name.clone()),
            _ => (Code::StatementsFailing, self.name.clone()),
        };
        let attempts = if failures.attempt == Attempt::Session { "new sessions" } else { "statements" };
        let place =
            if self.name.is_empty() { String::new() } else { format!(" in database \"{}\"", self.name) };
        let detail = format!("{attempts}{place} fail: {}", failures.error);
        let remedy = match failures.cause {
            Cause::Policy => {
                "Change the rule or setting that the error names. If the refusal is intended, run \"bihactl acknowledge --subject\" \
                 with the name of the database."
            }
            Cause::Unknown => {
                "It is unknown whether the server or the clients cause these failures. Read this node's log and the clients' errors."
            }
            _ => {
                "Correct the cause that the error names; this node's log has the details. If only the leader has that fault, run \
                 \"bihactl switchover\"."
            }
        };
        Problem::new(code, severity, detail, remedy).about(subject)
    }
}

/// The problems of a server's clients, each with its age and its cause.
pub fn problems(databases: &[Database], leads: bool) -> Vec<(Millis, Cause, Problem)> {
    let mut problems = Vec::new();
    for database in databases {
        for failures in &database.failures {
            if let Some(severity) = database.severity(failures, databases, leads) {
                problems.push((
                    failures.first_age,
                    failures.cause,
                    database.problem(failures, severity, leads),
                ));
            }
        }
    }
    problems
}

/// The problem of a session that stays in the wait event `event`.
pub fn stalled_io(pid: i32, event: &str, leads: bool, databases: &[Database]) -> Problem {
    let has_commits =
        databases.iter().any(|database| database.has_succeeded(Attempt::Write, SUCCESS_LIFETIME));
    let severity = Severity::of_fault(leads && !has_commits);
    let detail = format!(
        "process {pid} has waited for one I/O operation ({event}) for more than {} s",
        IO_TIMEOUT / 1000
    );
    let remedy = "Check this node's disks and I/O workers. If this node leads, run \"bihactl switchover\".";
    Problem::new(Code::IoStalled, severity, detail, remedy)
}

/// Lowers a check's problem to a warning if clients succeed although the check predicts their failure, or has no result.
pub fn refute(mut problem: Problem, databases: &[Database], now: WallTime) -> Problem {
    let age = problem.since.and_then(|since| Millis::try_from((now - since) / 1000).ok()).unwrap_or(0);
    let since_found = age.min(SUCCESS_LIFETIME);
    let succeeds = |name: Option<&String>, attempt, within| {
        let mut concerned =
            databases.iter().filter(|database| name.is_none_or(|name| *name == database.name));
        concerned.any(|database| database.has_succeeded(attempt, within))
    };
    if leaves_service_unknown(&problem) && succeeds(None, Attempt::Transaction, SUCCESS_LIFETIME) {
        problem.severity = Severity::Warning;
    }
    let subject = problem.subject.as_ref();
    let is_refuted = match problem.known_code() {
        Some(Code::ReadOnly) => succeeds(subject, Attempt::Write, since_found),
        Some(Code::DatabaseUnusable) => succeeds(subject, Attempt::Session, since_found),
        // With a subject, only the commits of sessions that ask for more than the server's setting wait.
        Some(Code::CommitsWaiting) => subject.is_some() && succeeds(None, Attempt::Write, SUCCESS_LIFETIME),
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
    use crate::Severity::{Critical, Error, Warning};

    /// A database whose last write has this age.
    fn written(name: &str, age: Option<Millis>) -> Database {
        Database { name: name.to_owned(), success_ages: [None, age, age], failures: Vec::new() }
    }

    fn series(cause: Cause, count: u32, first_age: Millis, last_age: Millis) -> Failures {
        Failures { cause, attempt: Attempt::Transaction, count, first_age, last_age, error: String::new() }
    }

    fn judge(
        failures: Failures,
        own: Option<Millis>,
        other: Option<Millis>,
        leads: bool,
    ) -> Option<Severity> {
        let databases =
            [Database { failures: vec![failures], ..written("shop", own) }, written("other", other)];
        problems(&databases, leads).pop().map(|(_, _, problem)| problem.severity)
    }

    #[test]
    fn the_cause_and_the_successes_determine_the_severity() {
        // Without any success; beside another database's commits; after an own commit; on a follower.
        for (cause, expected) in [
            (Cause::Storage, [Some(Critical), Some(Critical), Some(Critical), Some(Error)]),
            (Cause::Software, [Some(Critical), Some(Critical), Some(Error), Some(Error)]),
            (Cause::Resources, [Some(Critical), Some(Error), Some(Error), Some(Error)]),
            (Cause::Policy, [Some(Critical), Some(Warning), None, Some(Warning)]),
            (Cause::Unknown, [Some(Error), Some(Warning), None, Some(Warning)]),
        ] {
            let found =
                [(None, None, true), (None, Some(100), true), (Some(100), None, true), (None, None, false)]
                    .map(|(own, other, leads)| judge(series(cause, 3, 4000, 500), own, other, leads));
            assert_eq!(found, expected, "{cause:?}");
        }
    }

    #[test]
    fn a_single_fault_is_a_warning_and_a_single_refusal_is_nothing() {
        for (count, first_age, last_age) in [(1, 0, 0), (2, 9000, 0), (900, 9000, 8000)] {
            let found = [Cause::Storage, Cause::Policy]
                .map(|cause| judge(series(cause, count, first_age, last_age), None, None, true));
            assert_eq!(found, [Some(Warning), None]);
        }
        assert_eq!(judge(series(Cause::Storage, 900, 90_000, FAILURE_LIFETIME), None, None, true), None);
    }

    #[test]
    fn a_refusal_is_critical_only_if_it_continues_without_any_success() {
        for (first_age, last_age, success_age, expected) in [
            (4000, 0, 5000, Warning),
            (9000, 0, 9500, Critical),
            (90_000, 0, 20_000, Warning),
            (90_000, 0, 31_000, Critical),
            // The refused client has stopped too.
            (90_000, 20_000, 45_000, Warning),
        ] {
            let failures = series(Cause::Policy, 9, first_age, last_age);
            assert_eq!(judge(failures, None, Some(success_age), true), Some(expected), "{success_age}");
        }
    }

    #[test]
    fn a_library_that_fails_again_is_critical_as_soon_as_the_first_time() {
        assert_eq!(judge(series(Cause::Software, 9, 20_000, 0), Some(9000), None, true), Some(Critical));
    }

    #[test]
    fn only_a_later_success_in_the_same_database_refutes_a_prediction() {
        for (subject, last_commit, is_critical) in
            [("shop", 1000, false), ("shop", 3000, true), ("other", 1000, true)]
        {
            let problem =
                Problem { since: Some(0), ..Problem::new(Code::ReadOnly, Critical, "", "").about(subject) };
            assert_eq!(
                refute(problem, &[written("shop", Some(last_commit))], 2_000_000).is_critical(),
                is_critical
            );
        }
    }

    #[test]
    fn recent_successes_answer_a_check_without_a_result() {
        let unknown = crate::checks::incomplete("").about("databases/shop");
        let severities = [Some(1000), Some(SUCCESS_LIFETIME), None]
            .map(|age| refute(unknown.clone(), &[written("other", age)], 0).severity);
        assert_eq!(severities, [Warning, Error, Error]);
    }
}
