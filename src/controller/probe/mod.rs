//! The probe: does this server serve clients, and does this node reach the leader's PostgreSQL port? The core decides what follows.
//!
//! The checks may block, so they run in threads of the controller, which call no function of PostgreSQL. A check fails when the evidence
//! against the server adds up to `biha.watchdog_timeout`. The threads add evidence in small steps, so that the time in which the whole
//! machine was suspended does not count.

mod idle;
mod io_waits;
mod login;
mod ports;
mod server;
mod tablespaces;

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use biha_core::{Input, Lsn, Member, Millis, NodeId, ProbeFailure, ProbeReport, Term};
use biha_health::Code;
use parking_lot::{Condvar, Mutex};
use pgrx::{log, warning};

use super::Controller;
use crate::files::referee;
use crate::lifecycle;
use crate::pg::processes::{postmaster, worker};
use crate::pg::{clock, compat, settings};
use crate::settings::guc;

/// How often the controller exchanges data with the threads, and how often the server's processes are sampled, in ms.
const SAMPLE_INTERVAL: Millis = 250;
/// With fewer free connections the probe does not log in, because it could take a client's last one.
const SPARE_CONNECTIONS: i32 = 5;

/// What the controller tells the threads.
#[derive(Clone, Debug, Default)]
struct Task {
    /// `biha.watchdog_timeout` in ms; 0 turns the probe off.
    timeout: Millis,
    has_spare_connections: bool,
    /// When the server last read its configuration.
    loaded_at: Option<SystemTime>,
    offers_tls: bool,
    /// End of this node's WAL.
    wal_end: Lsn,
    term: Term,
    /// The leader, if it is another node.
    leader: Option<NodeId>,
    /// No leader is known to pass its probe, so this node's result may soon decide who leads.
    may_take_over: bool,
    /// This node leads, and the other members do not reach its port.
    is_unreachable: bool,
    /// The other members that can lead, with their hosts and PostgreSQL ports.
    members: Vec<(NodeId, String, u16)>,
}

impl Task {
    /// Whether the same leader has stopped passing its probe.
    fn has_leader_failed_since(&self, earlier: &Task) -> bool {
        self.may_take_over && !earlier.may_take_over && self.term == earlier.term && self.leader.is_some()
    }
}

/// What the controller and the threads share. No lock is held during a system call.
#[derive(Default)]
struct Shared {
    task: Mutex<Task>,
    /// Ends the pause between two logins when the leader's probe stops passing.
    leader_is_failing: Condvar,
    attempts: Mutex<login::Attempts>,
    server: Mutex<server::Findings>,
    ports: Mutex<ports::Findings>,
    tablespace: Mutex<Option<tablespaces::Attempt>>,
    stalled: Mutex<Option<io_waits::IoWait>>,
}

/// The controller's part of the probe.
pub(super) struct Probe {
    shared: Arc<Shared>,
    exchanged_at: Millis,
    /// What the core was told last.
    told: (Option<ProbeReport>, Millis),
    /// Why this server's own check has failed.
    pub(super) detail: Option<String>,
    pub(super) tablespace: Option<tablespaces::Fault>,
    pub(super) stalled: Option<io_waits::IoWait>,
}

impl Probe {
    /// Starts the threads.
    pub(super) fn start() -> io::Result<Probe> {
        let shared = Arc::new(Shared::default());
        let spawn = |name, job: Box<dyn FnOnce(&Shared) + Send>| {
            let shared = Arc::clone(&shared);
            worker::spawn_without_signals(name, Box::new(move || job(&shared)))
        };
        spawn("biha ports", Box::new(ports::run))?;
        // A referee serves no clients.
        if !referee::is_referee() {
            let hosts = settings::get(c"listen_addresses").unwrap_or_default();
            let port = settings::get(c"port").and_then(|port| port.parse().ok()).unwrap_or(0);
            spawn("biha login", Box::new(move |shared| login::run(shared, &hosts, port)))?;
            spawn("biha monitor", Box::new(server::run))?;
            let version = postmaster::version_directory();
            spawn("biha tablespaces", Box::new(move |shared| tablespaces::run(shared, &version)))?;
        }
        Ok(Probe { shared, exchanged_at: 0, told: (None, 0), detail: None, tablespace: None, stalled: None })
    }

    /// Whether there is no evidence against this server.
    pub(super) fn passes(&self) -> bool {
        self.told.0.as_ref().is_none_or(|report| report.passes)
    }
}

impl Controller {
    /// Gives the threads their task, and the core their findings. A lock that a thread holds is not waited for.
    pub(super) fn exchange_with_probe(&mut self) {
        let now = clock::boottime();
        if now < self.probe.exchanged_at + SAMPLE_INTERVAL {
            return;
        }
        let elapsed = (now - std::mem::replace(&mut self.probe.exchanged_at, now)).min(4 * SAMPLE_INTERVAL);
        if let Some(mut attempt) = self.probe.shared.tablespace.try_lock() {
            self.probe.tablespace =
                attempt.as_mut().and_then(|attempt| attempt.after(elapsed, guc::fault_timeout()));
        }
        if let Some(stalled) = self.probe.shared.stalled.try_lock() {
            self.probe.stalled = *stalled;
        }
        let task = self.probe_task();
        let (is_on, term) = (task.timeout > 0, task.term);
        let shared = &self.probe.shared;
        if let Some(mut current) = shared.task.try_lock() {
            if task.has_leader_failed_since(&current) {
                shared.leader_is_failing.notify_one();
            }
            *current = task;
        }
        let server = shared.server.try_lock().map(|findings| findings.clone());
        let ports = shared.ports.try_lock().map(|findings| findings.clone());
        let (Some(server), Some(ports)) = (server, ports) else { return };
        // What was found under an earlier leader may be from a time in which the present one was down.
        let ports = if ports.term == term { ports } else { ports::Findings::default() };
        let (failure, detail) =
            server.failure.or_else(|| self.tablespace_failure()).filter(|_| is_on).unzip();
        let report = ProbeReport {
            passes: server.passes && self.probe.tablespace.is_none(),
            failure,
            reached: ports.reached,
            unreachable: ports.unreachable,
        };
        if failure != self.probe.told.0.as_ref().and_then(|told| told.failure) {
            match failure.zip(detail.as_ref()) {
                // The controller would block before the core has decided anything.
                _ if server.is_log_blocked => {}
                // Somebody has asked for the shutdown, so its effect is no surprise.
                Some((failure, detail)) if lifecycle::is_stopping() => {
                    log!("this server {}: {detail}", failure.predicate())
                }
                Some((failure, detail)) => warning!("this server {}: {detail}", failure.predicate()),
                None => log!("the probe of this server no longer fails"),
            }
        }
        self.probe.detail = detail;
        let found = (is_on.then_some(report), server.last_commit_at);
        if found != self.probe.told {
            self.probe.told = found.clone();
            self.feed(Input::Probe { report: found.0, last_commit_at: found.1 });
        }
    }

    /// Clients can still use the other tablespaces. So a tablespace fails the leader's probe only if another node could do better.
    fn tablespace_failure(&self) -> Option<(ProbeFailure, String)> {
        let fault = self.probe.tablespace.as_ref().filter(|fault| fault.is_lasting)?;
        let config = self.node.config();
        let is_better = |id: &NodeId| {
            config.members.get(id).is_some_and(Member::is_electable)
                && self.health.reports(*id, Code::TablespaceFailing) == Some(false)
        };
        (!config.settings.service_mode && self.node.active_followers().iter().any(is_better))
            .then(|| (ProbeFailure::Commits, fault.detail.clone()))
    }

    fn probe_task(&self) -> Task {
        let (me, view) = (self.node.hard().node, self.node.view());
        let others = self.node.config().members.iter().filter(|(id, m)| **id != me && m.is_electable());
        Task {
            timeout: Millis::from(guc::WATCHDOG_TIMEOUT.get().unsigned_abs()) * 1000,
            has_spare_connections: compat::has_free_connections(SPARE_CONNECTIONS),
            loaded_at: Some(settings::loaded_at()),
            offers_tls: settings::get(c"ssl").as_deref() == Some("on"),
            may_take_over: view.leader.is_none_or(|leader| leader != me && !self.health.passes_probe(leader)),
            wal_end: self.server.position_hint.map_or(Lsn(0), |end| end.lsn),
            term: view.term,
            leader: view.leader.filter(|leader| *leader != me),
            is_unreachable: self.node.probe_failures().get(&me) == Some(&ProbeFailure::Port),
            members: others.map(|(id, member)| (*id, member.host.clone(), member.port)).collect(),
        }
    }
}
