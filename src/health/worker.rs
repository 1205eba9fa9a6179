//! The worker "biha checks", which runs the checks that need a session, periodically and on request.
//!
//! It is permanent, so that parallel queries cannot take its slot. The agent starts it, so that a server without a free slot still starts.
//! It gives up its slot only to callbacks and other necessary work that finds no other slot.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Millis, NodeId};
use biha_health::Code;
use biha_health::checks::{self, Depth, Results, Server};
use pgrx::Spi;

use super::database_record::DatabaseRecord;
use super::start_watch::{StartWatch, Trial};
use super::view;
use crate::board::checks_worker::shared;
use crate::board::health::Checks;
use crate::board::{self, Status};
use crate::members::role::DATABASE;
use crate::pg::processes::{wait, worker};
use crate::pg::progress::Scan;
use crate::pg::sessions::{backends, database_check, quiet_session};
use crate::pg::task::{Launcher, Task, Urgency, shortage};
use crate::pg::{clock, process, recovery, xlog};

/// How often all checks run.
const INTERVAL: Duration = Duration::from_secs(15);
/// How often a follower starts a session in a database. The leader does so in each of those runs.
const FOLLOWER_SESSION_INTERVAL: Duration = Duration::from_secs(60);
/// How often the leader checks whether clients can write.
const WRITES_INTERVAL: Duration = Duration::from_secs(5);
/// The same while they cannot, and the delay after a change of role or of the followers.
const SHORT_INTERVAL: Duration = Duration::from_secs(2);
/// A worker that makes no progress for so many ms is replaced.
const TIMEOUT: Millis = Task::Checks.timeout().as_millis() as Millis;
/// How long a request waits for the worker to begin its run.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(4500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Has all checks run now; `None` if the worker is missing, busy or hanging. An interrupt raises an ERROR.
pub fn run_now(databases: u16) -> Option<Results> {
    let (began, number) = (Instant::now(), shared().request(databases));
    let checked_before = shared().checked_databases.load(SeqCst);
    let mut scan = Scan::new("checking that sessions can start", "databases");
    while shared().answered.load(SeqCst) < number {
        scan.advance_to(shared().checked_databases.load(SeqCst) - checked_before);
        let is_queued = shared().begun.load(SeqCst) < number;
        if shared().failing_since().is_some() || is_queued && began.elapsed() > QUEUE_TIMEOUT {
            return None;
        }
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
    Some(board::health::checks().results)
}

/// What the results of the checks depend on.
#[derive(Default, PartialEq, Eq)]
struct Role {
    leads: bool,
    followers: BTreeSet<NodeId>,
}

impl Role {
    fn of(status: &Status) -> Role {
        Role { leads: status.leader == Some(status.node), followers: status.active_followers.clone() }
    }
}

/// Keeps the worker running for as long as the agent runs.
pub struct Supervisor {
    launcher: Launcher,
    started_at: Instant,
    role: Role,
}

impl Supervisor {
    pub fn new() -> Self {
        Supervisor {
            launcher: Launcher::new(Task::Checks),
            started_at: Instant::now(),
            role: Role::default(),
        }
    }

    pub fn maintain(&mut self, status: &Status) {
        if std::mem::replace(&mut self.role, Role::of(status)) != self.role {
            shared().wake();
        }
        let gives_way = shortage::is_lasting();
        if gives_way {
            shared().dismiss();
        }
        if self.launcher.is_paused() {
            return;
        }
        if self.launcher.is_running() {
            // A worker that hangs on a disk ignores the signal, and must keep further workers from taking all slots.
            self.terminate_if_overdue();
        } else if gives_way {
            shared().lacks_slot.store(true, SeqCst);
        } else if recovery::accepts_sessions() && !status.handover_has_begun {
            let is_started = self.launcher.start(Urgency::Optional, "");
            shared().lacks_slot.store(!is_started, SeqCst);
            if is_started {
                self.started_at = Instant::now();
                self.launcher.back_off();
            }
        }
    }

    fn terminate_if_overdue(&self) {
        let is_overdue = shared().failing_since().is_some_and(|since| clock::boottime() > since + TIMEOUT);
        if is_overdue
            && self.started_at.elapsed() > Task::Checks.timeout()
            && let Some(pid) = self.launcher.pid()
        {
            backends::terminate(pid);
        }
    }
}

/// The next agent starts another worker, which may need the slot.
impl Drop for Supervisor {
    fn drop(&mut self) {
        shared().dismiss();
    }
}

/// When the periodic runs are due.
struct Schedule {
    writes_due: Instant,
    all_due: Instant,
    session_due: Instant,
    role: Role,
}

impl Schedule {
    fn due(&mut self, status: &Status) -> Option<Depth> {
        let (now, former) = (Instant::now(), std::mem::replace(&mut self.role, Role::of(status)));
        if former.leads != self.role.leads || status.handover_has_begun {
            (self.writes_due, self.all_due) = (now + SHORT_INTERVAL, now + SHORT_INTERVAL);
        } else if former != self.role {
            self.writes_due = self.writes_due.min(now + SHORT_INTERVAL);
        }
        let sessions = usize::from(self.role.leads || now >= self.session_due);
        (now >= self.next()).then_some(if now >= self.all_due {
            Depth::Databases(sessions)
        } else {
            Depth::Writes
        })
    }

    fn next(&self) -> Instant {
        if self.role.leads { self.writes_due.min(self.all_due) } else { self.all_due }
    }

    fn note_run(&mut self, depth: Depth, is_periodic: bool, results: &Results) {
        let is_urgent =
            results.problems().any(|problem| problem.is_critical() || problem.is(Code::NotStreaming));
        self.writes_due = Instant::now() + if is_urgent { SHORT_INTERVAL } else { WRITES_INTERVAL };
        let has_tried_session = matches!(depth, Depth::Databases(1..));
        if has_tried_session {
            self.session_due = Instant::now() + FOLLOWER_SESSION_INTERVAL;
        }
        // Frequent requests without sessions must not postpone those sessions for ever.
        if has_tried_session || is_periodic && depth != Depth::Writes {
            self.all_due = Instant::now() + INTERVAL;
        }
    }
}

struct OwnServer {
    start: StartWatch,
    plans: quiet_session::Plans,
    /// Nobody waits for the current run.
    is_periodic: bool,
}

impl OwnServer {
    /// A periodic run gives way to a request, whose run repeats all checks.
    fn is_superseded(&self) -> bool {
        self.is_periodic && shared().unanswered().is_some()
    }
}

impl Server for OwnServer {
    fn texts(&mut self, query: &str) -> Result<Vec<String>, Diagnostic> {
        shared().note_progress();
        if self.is_superseded() {
            Err("a request has superseded the run".into())
        } else {
            quiet_session::texts(&mut self.plans, query)
        }
    }

    fn pause(&mut self, time: Duration) {
        wait::latch(time);
    }

    fn text_in(&mut self, database: u32, query: &str) -> Result<String, Diagnostic> {
        shared().note_progress();
        quiet_session::transaction(|| database_check::text(database.into(), query))
    }

    fn write(&mut self, statement: &str) -> Result<(), Diagnostic> {
        quiet_session::transaction(|| Spi::run(statement).map_err(Diagnostic::of))
    }

    fn is_read_only_by_default(&self) -> bool {
        shared().is_read_only_by_default.load(SeqCst)
    }

    fn limits_member_slots(&self) -> bool {
        xlog::member_wal_limit().is_some()
    }

    fn would_start(&mut self, suspects: Option<&str>) -> Result<bool, Diagnostic> {
        self.start.would_start(suspects)
    }
}

/// The worker's main function. It returns when the worker is dismissed, or when another worker has started.
pub fn main(trial: Trial) {
    quiet_session::connect(DATABASE);
    process::set_latch(shared().latch.swap(process::my_latch(), SeqCst));
    let first = Instant::now() + WRITES_INTERVAL;
    let mut schedule =
        Schedule { writes_due: first, all_due: first, session_due: first, role: Role::default() };
    let mut server = OwnServer {
        start: StartWatch::new(trial),
        plans: quiet_session::Plans::default(),
        is_periodic: true,
    };
    let mut record = DatabaseRecord::read();
    while shared().latch.load(SeqCst) == process::my_latch() {
        pgrx::check_for_interrupts();
        let request = shared().unanswered();
        worker::reload_if_told();
        let Some(status) = board::status() else {
            wait::latch(SHORT_INTERVAL);
            continue;
        };
        shared().note_progress();
        let Some(depth) =
            request.map(|request| Depth::Databases(request.databases().into())).or(schedule.due(&status))
        else {
            wait::latch(schedule.next().saturating_duration_since(Instant::now()).min(WRITES_INTERVAL));
            continue;
        };
        server.is_periodic = request.is_none();
        if let Some(request) = request {
            shared().begun.store(request.number(), SeqCst);
        }
        let checks = run(&mut server, &status, depth, &record);
        if !server.is_superseded() {
            schedule.note_run(depth, server.is_periodic, &checks.results);
            // The file comes second, because its disk may hang.
            board::health::set_checks(checks.clone());
            record.save(&checks.results);
        }
        if let Some(request) = request {
            shared().answer(request);
        }
    }
}

/// Returns the new results, and the earlier results of the checks that this depth omits.
fn run(server: &mut OwnServer, status: &Status, depth: Depth, record: &DatabaseRecord) -> Checks {
    let (began, cluster) = (clock::boottime(), view::of(status));
    let mut results = Some(board::health::checks())
        .filter(|checks| checks.has_led == cluster.leads())
        .unwrap_or_default()
        .results;
    record.restore(&mut results);
    let found = checks::run(server, &cluster, depth, &results, clock::wall());
    results.outcomes.extend(found.outcomes);
    results.last_database = found.last_database;
    Checks { results, has_led: cluster.leads(), began }
}
