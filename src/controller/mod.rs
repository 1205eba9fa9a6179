//! The background worker "biha controller": it runs the core, the control channel and the state files.
//!
//! It is one loop in one thread, apart from the [`probe`], the [`secrets`] and the [`wal_marks`]. The loop turns whatever has happened into inputs of the core ([`Node::step`]) and has
//! the core's outputs carried out ([`outputs`]).
//!
//! **Architecture invariant:** the controller decides nothing. And nothing here blocks but the fsync of a state file. Only when it ends
//! does it wait a moment for the last commits, the leader's answer and the last event.

mod certificates;
mod events;
mod gaps;
mod health;
mod incidents;
mod leader_wal;
mod observer;
mod outputs;
mod own_machine;
mod peers;
mod probe;
mod publish;
mod rejections;
mod replay_lag;
mod secrets;
mod server;
mod shutdown;
mod wal_marks;

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::Ordering;

use biha_core::{
    CommitRule, Diagnostic, Goodbye, Input, Millis, Node, Options, RepairCheck, Repaired, ServerStatus,
    failure,
};
use biha_io::{History, Limits, Network, NetworkConfig, StateFiles, ThreadResolver};
use pgrx::PgLogLevel;
use pgrx::{PgSqlErrorCode, pg_guard, pg_sys, warning};

use self::certificates::Certificates;
use self::health::Health;
use self::incidents::IncidentKeeper;
use self::leader_wal::Exchange;
use self::observer::Observer;
use self::peers::Dialled;
use self::probe::Probe;
use self::publish::Essentials;
use self::rejections::Rejections;
use self::replay_lag::ReplayWatch;
use self::secrets::Secrets;
use self::wal_marks::MarksWriter;
use crate::board::{self, counts};
use crate::files::{paths, referee, state_files};
use crate::lifecycle::{self, MissingSpace};
use crate::pg::processes::{postmaster, scheduler, worker};
use crate::pg::report::ToPostgres;
use crate::pg::wal::status;
use crate::pg::{clock, process, random};
use crate::session::gate::drain::drain;
use crate::settings::{guc, shadows};

/// Registers the worker. Called in `_PG_init`, and only on a configured node.
pub fn register() {
    worker::register("biha controller", "biha_controller_main");
}

/// The worker's main function.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_controller_main(_argument: pg_sys::Datum) {
    shutdown::withdraw_from_board();
    worker::before_shmem_exit(shutdown::before_shmem_exit);
    worker::handle_signals();
    match Controller::start() {
        Ok(mut controller) => controller.run(),
        Err(why) => {
            failure!("biha cannot take part in the cluster: {why}").detail("This node neither votes nor leads until the problem is fixed; the server stays read-only.").report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
        }
    }
    worker::exit_for_restart();
}

struct Controller {
    node: Node,
    network: Network,
    files: StateFiles,
    marks: MarksWriter,
    history: History,
    /// Number of events that this controller has recorded.
    events_recorded: u32,
    observer: Observer,
    probe: Probe,
    /// The local server, as the core was told last.
    server: ServerStatus,
    /// The verification of the last repair, as the core was told last.
    repair_check: RepairCheck,
    /// What commits wait for, as the sessions were told last.
    commit_rule: CommitRule,
    rejections: Rejections,
    replay: ReplayWatch,
    certificates: Certificates,
    secrets: Secrets,
    health: Health,
    incidents: IncidentKeeper,
    dialled: Dialled,
    leader_wal: Exchange,
    /// When the status was published last (CLOCK_BOOTTIME ms), and what was essential in it.
    published_at: Millis,
    published: Essentials,
    /// Set if there was too little space for the last copy of the leader. No other copy is made before there is
    /// more.
    missing_space: Option<MissingSpace>,
}

impl Controller {
    /// Reads the node's state, and makes the new incarnation durable before the node takes part in the cluster.
    fn start() -> Result<Controller, Diagnostic> {
        let files = state_files::files();
        let hard = state_files::load_state(status::system_identifier()).map_err(Diagnostic::of)?;
        let config = files.load_config().map_err(Diagnostic::of)?;
        referee::check_mode(&config)?;
        let (history, file) = History::open(Path::new(paths::HISTORY)).map_err(Diagnostic::of)?;
        worker::spawn_without_signals("biha history", Box::new(|| file.write_for_ever()))
            .map_err(Diagnostic::of)?;
        let (cluster, now) = (hard.cluster, clock::boottime());
        let seed = random::random().ok_or("could not generate a random number")?;
        let rewound = lifecycle::repair_result();
        let timeout = config.settings.election_timeout();
        let missing_space = MissingSpace::noted();
        let was_recloned = rewound == Some(Ok(Repaired::Recloned));
        let is_joining = config.members.get(&hard.node).is_none_or(|member| member.joining);
        let (marks, was_repaired) = (files.load_marks(&hard), rewound.is_some());
        let (mut node, first) = Node::new(now, seed, hard, config, options(missing_space.as_ref()), rewound);
        node.watch_wal(pg_sys::XLOG_BLCKSZ.into(), marks, was_repaired);
        let tls = peers::tls()?;
        let certificates = Certificates::in_use(tls.as_ref());
        let network = Network::bind(NetworkConfig {
            cluster,
            node: guc::node_id(),
            incarnation: node.hard().incarnation,
            tag: node.memory().tag,
            addresses: own_machine::control_addresses(),
            port: guc::control_port(),
            tls,
            resolver: Box::new(ThreadResolver::new(|job| {
                worker::spawn_without_signals("biha resolver", job)
            })),
            limits: Limits { stall_timeout: timeout.max(1000), ..Limits::default() },
        })
        .map_err(|e| failure!("could not listen on port {}: {e}", guc::control_port()))?;
        let wake = network.waker();
        let watch_postmaster = move || {
            scheduler::request_short_slices();
            // If the wait fails, PostgreSQL's own notification still wakes the controller.
            if postmaster::await_death().is_ok() {
                wake();
            }
        };
        worker::spawn_without_signals("biha liveness", Box::new(watch_postmaster)).map_err(Diagnostic::of)?;
        let mut controller = Controller {
            secrets: Secrets::new(cluster, &network),
            health: Health::default(),
            incidents: IncidentKeeper::load(cluster, is_joining, network.waker()).map_err(Diagnostic::of)?,
            marks: MarksWriter::start(files.clone(), node.hard().clone()).map_err(Diagnostic::of)?,
            node,
            network,
            files,
            history,
            events_recorded: 0,
            observer: Observer::default(),
            probe: Probe::start().map_err(|e| failure!("could not start the probe: {e}"))?,
            server: ServerStatus::default(),
            repair_check: RepairCheck::default(),
            commit_rule: CommitRule::default(),
            rejections: Rejections::default(),
            replay: ReplayWatch::default(),
            certificates,
            dialled: Dialled::new(),
            leader_wal: Exchange::default(),
            published_at: 0,
            published: Essentials::default(),
            missing_space,
        };
        let gate = board::gate();
        if !gate.controller_alive.hold() {
            return Err("another controller is running".into());
        }
        gate.incarnation.store(controller.node.hard().incarnation.0, Ordering::SeqCst);
        gate.controller_pid.store(postmaster::my_pid(), Ordering::SeqCst);
        board::latches().controller.store(process::my_latch(), Ordering::SeqCst);
        counts::note_events(controller.history.records());
        controller.carry_out(first);
        controller.restore_doubts(was_recloned);
        controller.announce_losses();
        controller.marks.store(controller.node.wal_marks());
        lifecycle::remove_repair_result()?;
        controller.observe_repair_check();
        controller.read_own_files();
        Ok(controller)
    }

    fn run(&mut self) {
        scheduler::request_short_slices();
        let mut events = Vec::new();
        let waits = worker::WaitSet::new(self.network.as_raw_fd());
        loop {
            self.wait_for_work(&waits);
            let has_space = self.missing_space.take_if(|wanting| wanting.is_over()).is_some();
            if worker::reload_if_told() || has_space {
                self.node.set_options(options(self.missing_space.as_ref()));
                self.read_own_files();
                self.reread_certificates();
            }
            board::checks_worker::shared()
                .is_read_only_by_default
                .store(shadows::is_read_only_by_choice(), Ordering::SeqCst);
            self.take_certificates();
            self.apply_submitted_changes();
            self.observe_repair_check();
            self.observe_server();
            self.observe_replay();
            self.network.set_passive(self.node.is_refused_copy());
            if let Err(error) = self.network.poll(clock::boottime(), &mut events) {
                warning!("biha's control channel failed: {error}");
                self.leave_cluster(Goodbye::Fault);
            }
            for event in events.drain(..) {
                self.on_network_event(event);
            }
            // No more than the mailbox holds: sessions that keep submitting commands must not keep the loop from its
            // heartbeats.
            for (request, command) in
                std::iter::from_fn(board::mailbox::take_command).take(board::mailbox::SLOTS)
            {
                self.feed(Input::Command(request, command));
            }
            while let Some((id, result)) = board::orders::take_result() {
                self.feed(Input::Done(id, result));
            }
            self.exchange_with_probe();
            if clock::boottime() >= self.node.next_deadline() {
                self.feed(Input::Tick);
            }
            self.publish();
            self.exchange_secrets();
            self.marks.store(self.node.wal_marks());
        }
    }

    /// Sleeps until something has happened or is due. Ends the controller if the server is being stopped.
    fn wait_for_work(&mut self, waits: &worker::WaitSet) {
        let now = clock::boottime();
        // Nothing wakes this process when WAL arrives: it is noticed at the next turn of the loop. While heartbeats
        // come, they wake it often enough.
        let period = Millis::from(self.node.config().settings.heartbeat_send_period);
        let due = self.node.next_deadline().min(self.network.next_deadline().unwrap_or(Millis::MAX));
        let woken = waits.wait(due.saturating_sub(now).min(period + period / 4));
        if woken.postmaster_died || postmaster::has_died() {
            self.leave_cluster(Goodbye::PostmasterDied);
        }
        // With thousands of sessions the postmaster's signal can take seconds to arrive. A failed server may never complete its shutdown,
        // so the core must keep watching it.
        let is_healthy = !self.server.disk_sick && self.probe.detail.is_none();
        let is_leaving = board::hold().sealed_at().is_some() || is_healthy && lifecycle::is_restarting();
        if worker::told_to_stop() || is_leaving {
            if board::gate().open_until.load(Ordering::SeqCst) != 0 {
                drain(|| false);
            }
            self.leave_cluster(Goodbye::CleanStop);
        }
    }

    /// Gives the core an input, after the newest view of the local server: it must not decide on an older one.
    fn feed(&mut self, input: Input) {
        self.observe_server();
        self.step(input);
    }

    /// Gives the core an input and carries out what it decides before the next input.
    fn step(&mut self, input: Input) {
        let outputs = self.node.step(clock::boottime(), input);
        self.carry_out(outputs);
        if self.node.has_resigned() {
            self.network.close_all();
            self.end_sessions_of_hung_server();
            self.exit();
        }
    }
}

fn options(missing_space: Option<&MissingSpace>) -> Options {
    Options {
        autorewind: guc::AUTOREWIND.get(),
        autoreclone: guc::AUTORECLONE.get() && missing_space.is_none(),
        trust_refused: guc::TRUST_REFUSED.get(),
    }
}
