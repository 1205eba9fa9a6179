//! The background worker "biha agent", which does all that may block. It carries out the controller's orders one at a
//! time, and maintains the replication slots.
//!
//! **Architecture invariant:** it decides nothing about roles. It reaches other members only through PostgreSQL's own
//! programs, and has no database connection.

pub mod archive;
pub mod autovacuum_backlog;
pub mod block_repairs;
mod damage_record;
mod disk_probe;
mod download_result;
mod file_upkeep;
pub mod handover;
mod kept_histories;
mod order;
mod owed_wal;
mod own_conflicts;
pub mod parameters;
pub mod prewarm;
mod promotion;
pub mod receive;
pub mod replaced_expiry;
pub mod schedule;
mod slots;
mod space_watch;
mod sync_waits;
mod timing;
mod tls_upkeep;
pub mod trial_start;
mod verification;

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, DiagnosticKind, LeaderWal, Millis, Order, OrderId, OrderResult};
use biha_health::{Code, Problem, Severity};
use pgrx::{log, pg_guard, pg_sys};

use self::receive::receiver::Receiver;
use self::receive::referee_wal::RefereeWal;
use crate::board::health::Reporter;
use crate::board::{self, Status};
use crate::files::{pause_point, referee, standby_signal};
use crate::health;
use crate::hooks::callbacks::Callbacks;
use crate::hooks::event_command;
use crate::pg::processes::{postmaster, scheduler, wait, worker};
use crate::pg::task::{Launcher, Task, shortage};
use crate::pg::{process, recovery, xlog};
use crate::settings::log_level::AGENT;
use crate::wal::{rate, report};

/// How often the slots and settings are checked when nothing else happens.
const MAINTENANCE: Duration = Duration::from_secs(1);
/// How long the postmaster may take to pass a requested shutdown on to this worker, before maintenance resumes.
const STOP_SIGNAL_TIMEOUT: Duration = Duration::from_millis(200);

/// Registers the worker. To be called in `_PG_init`, on a member of a cluster only.
pub fn register() {
    worker::register("biha agent", "biha_agent_main");
}

/// The worker's main function. It ends with exit code 1 only: 0 would mean "never start it again".
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_agent_main(_argument: pg_sys::Datum) {
    worker::handle_signals();
    board::latches().agent.store(process::my_latch(), Ordering::SeqCst);
    board::gate().agent_pid.store(postmaster::my_pid(), Ordering::SeqCst);
    // The previous agent may have exited during a promotion.
    board::agent().suspends_apply_delay.store(false, Ordering::SeqCst);
    Agent::new().run();
    worker::exit_for_restart();
}

struct Agent {
    receiving: receive::Receiving,
    /// Takes the receiver's place on a referee that receives WAL.
    referee_wal: Option<RefereeWal>,
    sync_waits: sync_waits::SyncWaits,
    slots: slots::Slots,
    archive: archive::Archive,
    owed_wal: owed_wal::OwedWal,
    /// The last order that was carried out.
    done: OrderId,
    /// When the status was published on which the last maintenance was based.
    seen: Millis,
    maintained_at: Instant,
    files: file_upkeep::FileUpkeep,
    tls: tls_upkeep::TlsUpkeep,
    wal: report::Reporter,
    wal_rate: rate::WalRate,
    disks: disk_probe::DiskProbe,
    callbacks: Callbacks,
    autovacuum: autovacuum_backlog::AutovacuumBacklog,
    events: Launcher,
    auto_repair: block_repairs::AutoRepair,
    damage: damage_record::DamageRecord,
    hba: crate::members::hba::Keeper,
    password: crate::members::accepted_password::Checker,
    role: crate::members::role::Keeper,
    parameters: parameters::Scheduler,
    schedule: Launcher,
    prewarm: prewarm::Periodic,
    first_checkpoint: promotion::FirstCheckpoint,
    repair_verifier: verification::RepairVerifier,
    verification: verification::Periodic,
    checks: health::worker::Supervisor,
}

impl Agent {
    fn new() -> Self {
        crate::files::last_verification::publish();
        Agent {
            receiving: receive::Receiving::new(),
            referee_wal: referee::receives_wal().then(RefereeWal::new),
            sync_waits: sync_waits::SyncWaits::default(),
            slots: slots::Slots::default(),
            archive: archive::Archive::new(),
            owed_wal: owed_wal::OwedWal::default(),
            done: board::orders::fail_unfinished(),
            seen: 0,
            maintained_at: Instant::now(),
            files: file_upkeep::FileUpkeep::default(),
            tls: tls_upkeep::TlsUpkeep::default(),
            wal: report::Reporter::default(),
            wal_rate: rate::WalRate::default(),
            disks: disk_probe::DiskProbe::start(),
            callbacks: Callbacks::new(),
            autovacuum: autovacuum_backlog::AutovacuumBacklog::new(),
            events: Launcher::new(Task::EventCommand),
            auto_repair: block_repairs::AutoRepair::default(),
            damage: damage_record::DamageRecord::restore(),
            hba: crate::members::hba::Keeper::default(),
            password: crate::members::accepted_password::Checker::new(),
            role: crate::members::role::Keeper::new(),
            parameters: parameters::Scheduler::new(),
            schedule: Launcher::new(Task::Schedule),
            prewarm: prewarm::Periodic::default(),
            first_checkpoint: promotion::FirstCheckpoint::default(),
            repair_verifier: verification::RepairVerifier::default(),
            verification: verification::Periodic::default(),
            checks: health::worker::Supervisor::new(),
        }
    }

    /// Carries out orders until the server is being stopped.
    fn run(&mut self) {
        scheduler::request_short_slices();
        while !wait::stop_requested() {
            handover::seal::crash_if_broken();
            if worker::reload_if_told() {
                self.receiving.receiver.check_files();
                self.parameters.note_reload();
            }
            self.files.maintain();
            self.receiving.hung_replay.check();
            standby_signal::update();
            if let Some((id, order)) = board::orders::newer_than(self.done) {
                self.carry_out(id, &order);
                continue;
            }
            let verifier_due = board::status().and_then(|status| {
                self.maintain(&status);
                self.repair_verifier.maintain(&status)
            });
            self.sync_waits.maintain();
            let due = [
                self.first_checkpoint.maintain(),
                self.receiving.receiver.reload_if_due(),
                self.next_due(),
                verifier_due,
                self.owed_wal.install_download(&self.archive),
                self.archive.continue_search(),
            ];
            wait::latch(due.into_iter().flatten().fold(MAINTENANCE, Duration::min));
        }
        standby_signal::update();
        self.damage.save();
    }

    /// How soon there is more to do than to wait for an order; `None` if there is no hurry.
    fn next_due(&mut self) -> Option<Duration> {
        match &mut self.referee_wal {
            Some(referee_wal) => referee_wal.next_due(),
            None => self.receiving.receiver.next_due().into_iter().chain(self.sync_waits.next_due()).min(),
        }
    }

    fn carry_out(&mut self, id: OrderId, order: &Order) {
        self.done = id;
        if matches!(order, Order::Follow { .. }) {
            slots::readiness::reset();
            self.seen = 0;
        }
        if matches!(
            order,
            Order::Promote { .. }
                | Order::Follow { .. }
                | Order::PrepareHandover { .. }
                | Order::Restart { .. }
                | Order::InstallRestore
        ) {
            self.files.check();
        }
        if let Order::PrepareHandover { drain, .. } = order {
            self.prewarm.stop();
            // A hand-over without a drain may be urgent.
            if drain.timeout > 0 {
                self.announce_slots(id, Duration::from_millis(drain.timeout.into()));
            }
        }
        let begun = Instant::now();
        let (referee_wal, receiver) = (&mut self.referee_wal, &mut self.receiving.receiver);
        let result = wait::caught(AssertUnwindSafe(|| match referee_wal {
            Some(referee_wal) => Ok(referee_wal.carry_out(id, order)),
            None => Ok(carry_out_on_data_node(receiver, id, order)),
        }));
        let result = result.flatten();
        AGENT.detail(|| format!("order {order:?} took {} ms", begun.elapsed().as_millis()));
        let result = result.unwrap_or_else(|error| {
            if error.kind != DiagnosticKind::Canceled {
                log!("order {order:?} was not carried out: {error}");
            }
            OrderResult::Failed(error.to_string())
        });
        board::orders::report_result(id, &result);
        if matches!(result, OrderResult::Promoted { .. }) {
            // The slots are made at once: without them the followers cannot stream.
            self.seen = 0;
        }
        // The shutdown waits for this worker, and maintenance may wait for the disk.
        if matches!((order, &result), (Order::Restart { .. } | Order::InstallRestore, OrderResult::Done)) {
            wait::until(STOP_SIGNAL_TIMEOUT, || wait::stop_requested() || order::is_superseded(id));
        }
    }

    /// Gives the target of a switchover time, up to `limit`, to learn of a slot that has just been created or dropped. Until then it would
    /// report that its copies are ready. A follower does not acknowledge the list of slots, but compares it at each maintenance.
    fn announce_slots(&mut self, id: OrderId, limit: Duration) {
        let Some(status) = board::status() else { return };
        self.maintain_slots(&status);
        wait::until(limit, || !self.has_new_slot_list(&status) || order::is_superseded(id));
    }

    /// Whether the followers may not have compared their copies with the current list of this leader's slots yet.
    fn has_new_slot_list(&self, status: &Status) -> bool {
        let heartbeat = Duration::from_millis(status.config.settings.heartbeat_send_period.into());
        self.slots.changed_at().is_some_and(|at| at.elapsed() <= MAINTENANCE + 5 * heartbeat)
    }

    fn maintain_slots(&mut self, status: &Status) {
        let needed = self.archive.needs(status);
        if let Some((slots, logical)) = self.slots.maintain(status, needed) {
            // The controller must not find a new list before it knows that the list is new.
            board::agent().has_new_slot_list.store(self.has_new_slot_list(status), Ordering::SeqCst);
            // The controller sends this to the followers beside the heartbeats.
            let archived = self.archive.lead();
            board::leader_wal::set_own(LeaderWal { archived, slots, logical, page: None });
        }
        if let Some(outcome) =
            self.owed_wal.maintain(status, needed.filter(|_| recovery::in_progress()), &self.archive.gaps())
        {
            self.archive.note_fetch(&outcome);
            self.slots.note_fetch(&outcome);
        }
    }

    /// Runs once a second, and whenever the controller has published something new.
    fn maintain(&mut self, status: &Status) {
        self.callbacks.maintain(status);
        let is_urgent = self.next_due().is_some();
        let is_due = self.maintained_at.elapsed() >= MAINTENANCE || is_urgent && self.referee_wal.is_some();
        if !is_due && status.published == self.seen {
            // The receiver can need frequent steps for hours, which must be cheap.
            if is_urgent {
                self.receiving.receiver.maintain(status);
            }
            return;
        }
        self.seen = status.published;
        self.maintained_at = Instant::now();
        event_command::maintain(&mut self.events);
        report_waiting_tasks();
        self.disks.maintain(status.leader == Some(status.node));
        self.tls.maintain(status.config.settings.encryption);
        if referee::check_mode(&status.config).is_err() {
            // A node takes no part in the cluster if the configuration says that it is a referee and it is none, or the
            // other way round.
            return;
        }
        self.password.maintain();
        self.checks.maintain(status);
        if let Some(referee_wal) = &mut self.referee_wal {
            referee_wal.maintain(status);
        }
        if referee::is_referee() {
            // It has no slots, and its server receives nothing.
            return;
        }
        // The startup process first has to read the slots from disk.
        if recovery::is_consistent() {
            self.wal_rate.measure();
            self.maintain_slots(status);
        }
        slots::readiness::report(status);
        // A follower that was rewound becomes consistent only when it has replayed the WAL up to where this
        // server's ended during the rewind, even if that part was not on disk yet. On an idle leader nothing else
        // would flush it for a while.
        if !recovery::in_progress() {
            xlog::flush_soon();
        }
        own_conflicts::resolve();
        self.archive.maintain(status);
        self.damage.save();
        self.auto_repair.maintain(status);
        self.receiving.maintain(status);
        self.role.maintain();
        self.hba.maintain();
        self.parameters.maintain();
        schedule::maintain(&mut self.schedule, status);
        self.prewarm.maintain(status);
        self.verification.maintain(status);
        self.autovacuum.maintain();
        self.wal.report();
    }
}

fn report_waiting_tasks() {
    let problems = shortage::waiting_tasks().into_iter().map(|(task, detail)| {
        Problem::new(Code::TaskWaiting, Severity::Warning, detail, shortage::REMEDY)
            .about(task.process_name())
    });
    board::health::report(Reporter::BackgroundTasks, problems);
}

fn carry_out_on_data_node(
    receiver: &mut Receiver,
    id: OrderId,
    order: &Order,
) -> Result<OrderResult, Diagnostic> {
    match *order {
        Order::StopReceiving => receiver.stop(id),
        Order::Fetch { from, until, timeout, is_promoted } => {
            receiver.fetch(id, from, until, timeout, is_promoted)
        }
        Order::Follow { leader } => receiver.follow(id, leader),
        Order::AwaitEnd => {
            pause_point::reach("await-end");
            receiver.await_end(id)
        }
        Order::AwaitSealedEnd(end) => receiver.await_sealed_end(id, end),
        Order::SealAndRestart => Ok(handover::seal::seal_and_restart()?),
        Order::PrepareHandover { target, drain } => handover::prepare(id, target, drain),
        Order::Promote { timeline, first_placeholder, replaces } => {
            crate::replay::may_lead()?;
            promotion::promote(receiver, id, timeline, first_placeholder, replaces)
        }
        Order::Restart { rewind, drain } => Ok(handover::restart(rewind, drain)?),
        Order::InstallRestore => Ok(handover::install_restore()?),
        Order::Reclone { leader, end } => Ok(handover::reclone(leader, end)?),
        Order::EndWalsenders => Ok(handover::end_walsenders()),
    }
}
