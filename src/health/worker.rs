//! The worker "biha checks", which runs the checks that need a session, and exits. The agent starts it periodically, and a session on request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use biha_core::NodeId;
use biha_health::Code;
use biha_health::checks::{self, Depth, Results, Server};
use pgrx::bgworkers::{BackgroundWorker, DynamicBackgroundWorker};
use pgrx::{pg_guard, pg_sys};

use super::view;
use crate::board::health::Checks;
use crate::board::{self, Status};
use crate::members::role::DATABASE;
use crate::pg::worker::is_active;
use crate::pg::{clock, database_worker, quiet_session, recovery, wait};

/// How often all checks run.
const INTERVAL: Duration = Duration::from_secs(15);
/// How often the leader checks whether clients can write.
const WRITES_INTERVAL: Duration = Duration::from_secs(5);
/// The same while they cannot, and the delay after a change of role or of the followers.
const SHORT_INTERVAL: Duration = Duration::from_secs(2);
/// A periodic run that takes longer is ended.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A started worker, which is terminated when this value is dropped.
struct Run(Option<DynamicBackgroundWorker>);

impl Run {
    fn start(depth: Depth) -> Run {
        Run(database_worker::start_with(
            "biha checks",
            "biha_checks_main",
            &serde_json::json!(depth).to_string(),
        ))
    }

    fn is_active(&self) -> bool {
        self.0.as_ref().is_some_and(is_active)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Some(worker) = self.0.take().filter(is_active) {
            worker.terminate();
        }
    }
}

/// Runs all checks now; `None` if no worker is free, or if the worker has failed. An interrupt raises an ERROR.
pub fn run_now(databases: usize) -> Option<Results> {
    let (began, run) = (clock::boottime(), Run::start(Depth::Databases(databases)));
    while run.is_active() {
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts!();
    }
    Some(board::health::checks()).filter(|checks| checks.all_began >= began).map(|checks| checks.results)
}

/// Starts the periodic runs, one at a time.
pub struct Scheduler {
    run: Run,
    started_at: Instant,
    writes_due: Instant,
    all_due: Instant,
    leads: bool,
    followers: BTreeSet<NodeId>,
}

impl Scheduler {
    pub fn new() -> Self {
        let now = Instant::now();
        Scheduler {
            run: Run(None),
            started_at: now,
            writes_due: now,
            all_due: now + WRITES_INTERVAL,
            leads: false,
            followers: BTreeSet::new(),
        }
    }

    pub fn maintain(&mut self, status: &Status) {
        let (now, leads) = (Instant::now(), status.leader == Some(status.node));
        if std::mem::replace(&mut self.leads, leads) != leads {
            (self.writes_due, self.all_due) = (now + SHORT_INTERVAL, now + SHORT_INTERVAL);
        }
        if self.run.is_active() {
            // A worker that hangs on a disk ignores this, and must keep further workers from taking all slots.
            let overdue = self.run.0.as_ref().filter(|_| self.started_at.elapsed() > TIMEOUT);
            overdue.and_then(|worker| worker.pid().ok()).into_iter().for_each(crate::pg::backends::terminate);
            return;
        }
        let is_urgent = || {
            board::health::checks()
                .results
                .problems()
                .any(|problem| problem.is_critical() || problem.is(Code::NotStreaming))
        };
        if leads && (self.followers != status.active_followers || is_urgent()) {
            self.followers.clone_from(&status.active_followers);
            self.writes_due = self.writes_due.min(now + SHORT_INTERVAL);
        }
        let depth = if now >= self.all_due { Depth::Databases(1) } else { Depth::Writes };
        let is_due = depth != Depth::Writes || leads && now >= self.writes_due;
        if is_due && recovery::accepts_sessions() && !status.handover_has_begun {
            (self.run, self.started_at, self.writes_due) = (Run::start(depth), now, now + WRITES_INTERVAL);
            if depth != Depth::Writes && self.run.0.is_some() {
                self.all_due = now + INTERVAL;
            }
        }
    }
}

struct OwnServer;

impl Server for OwnServer {
    fn texts(&mut self, query: &str) -> Result<Vec<String>, String> {
        quiet_session::texts(query)
    }

    fn pause(&mut self, time: Duration) {
        wait::latch(time);
    }
}

/// The worker's main function.
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_checks_main(_argument: pg_sys::Datum) {
    let began = clock::boottime();
    quiet_session::connect(DATABASE);
    let (Ok(depth), Some(status)) = (serde_json::from_str(BackgroundWorker::get_extra()), board::status())
    else {
        return;
    };
    let cluster = view::of(&status);
    let current = || {
        Some(board::health::checks()).filter(|checks| checks.has_led == cluster.leads()).unwrap_or_default()
    };
    let before = current().results;
    let found = checks::run(&mut OwnServer, &cluster, depth, &before, clock::wall());

    // A concurrent run may have tried other databases, or have begun later. Its findings stay unless this run has found a change too.
    let mut stored = current();
    for (name, outcome) in found.outcomes {
        let problems_in = |results: &Results| {
            results.outcomes.get(&name).map(|outcome| outcome.problems.clone()).unwrap_or_default()
        };
        if problems_in(&stored.results) == problems_in(&before) || outcome.problems != problems_in(&before) {
            stored.results.outcomes.insert(name, outcome);
        }
    }
    if depth != Depth::Writes {
        stored.all_began = stored.all_began.max(began);
    }
    stored.results.last_database = found.last_database;
    board::health::set_checks(Checks { has_led: cluster.leads(), began: stored.began.max(began), ..stored });
}
