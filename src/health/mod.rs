//! The list of problems, which SQL, the status page and the metrics show. The rules are in the crate `biha_health`.
//!
//! The controller contributes what it observes and what the other nodes report, and a [`worker`] runs the checks that need a session.
//! Reading the list uses shared memory only, so it also works while a disk hangs.

mod database_record;
pub mod durability;
pub mod service_test;
mod start_watch;
pub mod view;
pub mod worker;

use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Millis, WallTime};
use biha_health::checks::incomplete;
use biha_health::{Code, Problem, Severity, clients, merge};

use crate::board::health::Checks;
use crate::board::{self, Status};
use crate::pg::clock;
use crate::settings::guc;

/// A controller that has published nothing for so many ms has stopped working. It publishes twice a second.
const CONTROLLER_TIMEOUT: Millis = 5000;

/// The current problems of the cluster, the most severe first.
pub fn problems() -> Vec<Problem> {
    let status = board::status();
    let published = status.as_ref().map_or_else(clock::boottime, |status| status.published);
    match (&status, board::health::observed()) {
        (Some(status), Some(observed)) if clock::boottime() < published + CONTROLLER_TIMEOUT => {
            merge(checked_problems(status, &board::health::checks()).into_iter().chain(observed))
        }
        _ => {
            let detail =
                "biha's controller is not working on this node, so the state of the cluster is unknown here";
            let remedy = "Query another node. This node's log shows why the controller is not running; if it hangs, restart the server.";
            let leads = status.is_some_and(|status| status.leader == Some(status.node));
            vec![began_at(
                published,
                Problem::new(Code::ControllerUnresponsive, Severity::of_fault(leads), detail, remedy)
                    .on(guc::node_id()),
            )]
        }
    }
}

/// What the checks have found on this node in its present role, and what has happened to its clients.
pub fn checked_problems(status: &Status, checks: &Checks) -> Vec<Problem> {
    let leads = status.leader == Some(status.node);
    let waiting = board::commits().long_wait().filter(|wait| wait.end > checks.began).map(|wait| {
        let remedy = match status.standbys_without_replay.is_empty() {
            true => "Start, repair or add followers. To see which nodes are missing",
            false => {
                "With synchronous_commit = remote_apply, referees and followers whose replay is delayed or paused confirm nothing. Start, \
                 repair or add other followers. To see which nodes are missing"
            }
        };
        let problem = Problem::new(
            Code::CommitsWaiting,
            Severity::Critical,
            "commits wait: too few other nodes confirm WAL",
            remedy,
        );
        began_at(wait.start, problem.with_command("bihactl doctor"))
    });
    let (databases, choices) = (board::outcomes::databases(), board::incidents::current().choices);
    let mut problems = Vec::from_iter(waiting);
    let found = checks.results.problems().filter(|_| checks.has_led == leads).cloned();
    for problem in found.chain(failing_worker().map(|problem| problem.on(status.node))) {
        problems.push(choices.apply(clients::refute(problem, &databases, clock::wall())));
    }
    for (age, cause, problem) in clients::problems(&databases, leads) {
        let problem = began_at(clock::boottime().saturating_sub(age), problem).on(status.node);
        problems.push(if cause.is_fault() { problem } else { choices.apply(problem) });
    }
    problems
}

fn failing_worker() -> Option<Problem> {
    let worker = board::checks_worker::shared();
    let detail = match worker.lacks_slot.load(SeqCst) {
        true => "the checks cannot run, because no background worker is free",
        false => "the process \"biha checks\" hangs or cannot start its session",
    };
    worker.failing_since().map(|since| began_at(since, incomplete(detail)))
}

/// A problem that this node has observed since `time` (CLOCK_BOOTTIME ms).
fn began_at(time: Millis, problem: Problem) -> Problem {
    let age = WallTime::try_from(clock::boottime().saturating_sub(time)).unwrap_or(0);
    Problem { since: Some(clock::wall() - age * 1000), reported_by: guc::node_id(), ..problem }
}
