//! The life of a member's server, from the postmaster's point of view. Every start is a standby's start. A leader that
//! steps down is restarted by its own postmaster, in the same process. Where its WAL has diverged from the cluster's, the
//! data directory is repaired in between: by pg_rewind, or by a new copy of the leader.
//!
//! All of this runs in the postmaster, except the functions with which its children ask for a restart or read its state, such as
//! [`request_restart`] and [`repair_result`], and the wait of the startup process in [`crash_recovery`].
//!
//! **Architecture invariant:** nothing here decides about roles, and nothing here promotes: only the agent of an elected leader
//! does. A leader is known here only as the server that is copied.

mod at_exit;
mod crash_recovery;
mod data_directory;
mod failed_start;
mod messages;
mod repair;
mod replay_panic;
mod restart;
mod server_lock;
mod start;

use std::sync::atomic::{AtomicBool, Ordering};

use biha_core::{Diagnostic, Position, RepairFailure, Repaired, Replay, Timeline, failure};
use once_cell::sync::OnceCell;
use pgrx::PgLogLevel;
use pgrx::prelude::*;

use self::messages::report;
pub use self::repair::disk_space::MissingSpace;
use self::repair::{result, resume};
pub use self::restart::archiver::STALL_TIMEOUT as ARCHIVER_STALL_TIMEOUT;
use self::restart::reexec::Image;
pub use self::restart::request::Repair;
use self::restart::request::{Request, SharedPage};
use self::restart::signals;
pub use self::start::{minimum_settings, trial, worker_places};
use crate::board;
use crate::board::verification::{RepairCheck, set_repair_check};
use crate::files::{paths, secrets};
pub use crate::lifecycle::repair::source::server::slot_statements;
use crate::pg::intercept::{config_files, receiver_view, redo};
use crate::pg::processes::{postmaster, sharedpage};
use crate::pg::wal::status;
use crate::settings::guc;
use crate::wal::footprint::Footprint;

/// What the postmaster needs when it exits.
struct PostmasterState {
    page: &'static SharedPage,
    image: Image,
    /// Shared memory has been made in this process. So it is a server, and not `postgres -C`.
    started: AtomicBool,
}

impl PostmasterState {
    fn has_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }
}

static POSTMASTER_STATE: OnceCell<PostmasterState> = OnceCell::new();
static PREVIOUS_STARTUP_HOOK: postmaster::PreviousHook = postmaster::PreviousHook::new();

/// Is this the postmaster of a member of a cluster, which biha is to run? Not so for a single-user server, for
/// pg_upgrade's, and for a recovery to a point in time. To be called in `_PG_init`, after the settings are registered.
pub fn manages_this_server() -> bool {
    if !postmaster::is_serving() || !guc::configured() {
        return false;
    }
    if !start::is_member() {
        if start::has_state_file() {
            report(
                PgLogLevel::FATAL,
                format!(
                    "file \"{}\" is missing, though this node has been a member of a cluster",
                    paths::CONF
                ),
                Some(
                    "Without this file, nothing prevents two nodes from accepting writes. Recreate this node.",
                ),
            );
        }
        return false;
    }
    match start::recovery_target() {
        None => true,
        Some(target) => {
            report(
                PgLogLevel::WARNING,
                format!("biha is inactive: \"{target}\" requests point-in-time recovery"),
                Some("This server is not a member of its cluster until it is started without that setting."),
            );
            postmaster::chain_shmem_startup(&PREVIOUS_STARTUP_HOOK, shmem_startup_aside);
            false
        }
    }
}

/// [`shmem_startup`] of a server that recovers to a point in time. The work is done here and not in `_PG_init`, since
/// `postgres -C` runs that, too, and must change nothing.
#[pg_guard]
unsafe extern "C-unwind" fn shmem_startup_aside() {
    postmaster::call_previous_shmem_startup(&PREVIOUS_STARTUP_HOOK);
    if let Err(error) = start::undo_membership() {
        report(PgLogLevel::FATAL, format!("could not empty file \"{}\": {error}", paths::SERVER_CONF), None);
    }
}

/// Prepares this server's start and its restarts in place. To be called in `_PG_init`, if [`manages_this_server`], after
/// [`board::register`].
pub fn init() {
    let image = Image::save();
    let page = sharedpage::map::<SharedPage>();
    let (Ok(image), Ok(page)) = (image, page) else {
        return report(
            PgLogLevel::FATAL,
            "could not prepare restarts in place".into(),
            Some("biha needs /proc and a page of memory."),
        );
    };
    if !image.only_shows_a_setting() {
        server_lock::take();
        if std::path::Path::new(biha_io::UPGRADE_LOCK).exists() {
            return report(
                PgLogLevel::FATAL,
                "a major upgrade has stopped this node".into(),
                Some("Repeat \"bihactl upgrade\" on this host, or add --rollback or --finish."),
            );
        }
        secrets::prepare();
        if resume::is_needed() {
            return resume::run(&image);
        }
        failed_start::note_start();
    }
    start::correct_settings(&image);
    if !image.only_shows_a_setting() || start::trial::is_running() {
        start::offer_tls();
    }
    if let Err(error) = config_files::allow_substitution() {
        report(PgLogLevel::FATAL, format!("could not prepare reloads of the configuration: {error}"), None);
    }
    if let Err(error) = postmaster::hold_liveness_lock() {
        report(
            PgLogLevel::FATAL,
            format!("could not prepare the detection of a postmaster crash: {error}"),
            None,
        );
    }
    if let Err(error) = signals::install_handlers(page) {
        report(PgLogLevel::FATAL, format!("could not install signal handlers: {error}"), None);
    }
    if POSTMASTER_STATE.set(PostmasterState { page, image, started: AtomicBool::new(false) }).is_err() {
        return;
    }
    redo::around_replay(
        || {
            POSTMASTER_STATE.get().inspect(|life| life.page.crash_recovery.hold(is_stopping));
        },
        || {
            board::agent().is_startup_detached.store(false, Ordering::SeqCst);
            receiver_view::attach();
        },
    );
    postmaster::at_exit(at_exit::callback);
    postmaster::chain_shmem_startup(&PREVIOUS_STARTUP_HOOK, shmem_startup);
}

/// PostgreSQL's shmem_startup_hook. It runs whenever shared memory is made, after biha's own parts of it have been
/// made: at the server's start and at each restart after a crash of a child.
#[pg_guard]
unsafe extern "C-unwind" fn shmem_startup() {
    postmaster::call_previous_shmem_startup(&PREVIOUS_STARTUP_HOOK);
    let Some(life) = POSTMASTER_STATE.get() else { return };
    board::gate().controller_alive.init();
    // A restart request from before a crash of the server's processes is void. If it stayed, the next request
    // would be refused.
    life.page.withdraw_request();
    life.page.set_sealed(false);
    life.page.crash_recovery.note_start(start::BACKUP_LABEL.as_ref());
    postmaster::before_detach(at_exit::record_replay_position);
    if let Err(refusal) = start::prepare(!life.has_started()) {
        report(PgLogLevel::FATAL, refusal.text, Some(refusal.hint));
    }
    if !life.has_started() && !start::can_be_rewound() {
        report(
            PgLogLevel::WARNING,
            "this node cannot be rewound if its WAL diverges from the leader's".into(),
            Some("Set wal_log_hints to on, or enable data checksums."),
        );
    }
    if Footprint::exists() {
        set_repair_check(RepairCheck::Pending);
    }
    if let Some(first) = start::first_status(status::system_identifier()) {
        board::publish(&first);
    }
    board::gate().has_doubtful_rows.store(start::has_doubtful_rows(), Ordering::SeqCst);
    if life.started.swap(true, Ordering::Relaxed) {
        postmaster::start_workers_after_crash();
    }
}

/// Asks the postmaster to shut the server down and to start it again in place, as a standby. If `repair` is given, the
/// data directory is repaired in between. Any child of the postmaster may call this. It returns once the postmaster has
/// been told, and fails if the server is being stopped, or a restart has been requested already.
pub fn request_restart(repair: Option<Repair>) -> Result<(), Diagnostic> {
    let life = POSTMASTER_STATE.get().ok_or("biha does not manage this server")?;
    let request = Request { repair };
    life.page.leave_request(postmaster::my_pid(), &request)?;
    postmaster::signal(signals::RESTART).map_err(|error| {
        life.page.withdraw_request();
        failure!("could not signal the postmaster: {error}")
    })
}

/// To be called for each message of level WARNING or above.
pub fn note_error(condition: crate::pg::log_hook::Condition<'_>) {
    POSTMASTER_STATE.get().inspect(|life| life.page.failed_replay.note_error(condition));
}

/// Notes that the WAL is sealed. The server counts as stopping from now on, and [`request_restart`] causes an immediate shutdown.
pub fn note_seal() {
    if let Some(life) = POSTMASTER_STATE.get() {
        life.page.set_sealed(true);
    }
}

/// Has the postmaster been told to shut the server down, by an operator or by biha? Any child of the postmaster may
/// call this, and hears of it before the postmaster's signal reaches any of them. (postmaster.pid is no source for
/// this: it is on a disk, and if that is sick the file may be old.)
pub fn is_stopping() -> bool {
    POSTMASTER_STATE.get().is_some_and(|life| life.page.operator_stopping() || life.page.stopping_fast())
}

/// [`is_stopping`] in fast mode, which does not wait for clients?
pub fn is_stopping_fast() -> bool {
    POSTMASTER_STATE.get().is_some_and(|life| life.page.stopping_fast())
}

/// Is the server being stopped, without waiting for clients any more?
pub fn is_ending() -> bool {
    // In smart mode the controller is told to end once the clients have left.
    is_stopping_fast() || is_stopping() && board::gate().controller_pid.load(Ordering::SeqCst) == 0
}

/// Is the server being shut down for a restart in place, and not by an operator?
pub fn is_restarting() -> bool {
    POSTMASTER_STATE.get().is_some_and(|life| life.page.stopping_fast() && !life.page.operator_stopping())
}

/// What replay is doing, if this server has crashed as a primary and its recovery waits for the leader's history.
pub fn held_replay() -> Option<Replay> {
    POSTMASTER_STATE.get()?.page.crash_recovery.activity()
}

/// Has all data compared with the other nodes, because the data files may have changes from unreadable WAL after `end`.
pub fn require_full_verification(end: biha_core::Lsn) -> std::io::Result<()> {
    Footprint::record_unknown(end, format!("the WAL at {end} cannot be read"))?;
    set_repair_check(RepairCheck::Pending);
    board::latches().wake_controller();
    Ok(())
}

/// The timeline on which this server crashed as a primary just before this start.
pub fn crashed_timeline() -> Option<Timeline> {
    POSTMASTER_STATE.get()?.page.crash_recovery.crashed_timeline()
}

/// The fork at which a restart could trim this server's WAL.
pub fn trimmable_at() -> Option<Position> {
    POSTMASTER_STATE.get()?.page.crash_recovery.trimmable_at()
}

/// The result of the rewind or re-clone before this start; `None` if there is none. A requested repair leaves no result
/// if it was not tried, if the operator stopped the server meanwhile, or if it was cut short.
pub fn repair_result() -> Option<Result<Repaired, RepairFailure>> {
    result::RECORD.read().unwrap_or_else(|error| {
        let text = format!("could not read the rewind's result: {}", error.cause);
        Some(Err(RepairFailure { text, transient: false }))
    })
}

/// Notes that this node was repaired without the postmaster: a referee has no database to rewind.
pub fn note_repair(repaired: Repaired) {
    result::write(Ok(repaired));
}

/// Removes the result, once the controller has it in the node's state file, durably.
pub fn remove_repair_result() -> Result<(), Diagnostic> {
    result::RECORD.remove().map_err(|error| failure!("could not remove the rewind's result: {error}"))
}
