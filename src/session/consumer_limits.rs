//! Keeps replication clients that are not members from harming the cluster: they do not get the WAL senders that the members
//! need, and they do not hold up a shutdown.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Mode};
use once_cell::sync::OnceCell;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, pg_guard, pg_sys};

use crate::board;
use crate::files::referee;
use crate::pg::control;
use crate::pg::processes::worker;
use crate::pg::report::ToPostgres;
use crate::pg::wal::walsender::{self, Progress};

/// How often a WAL sender checks whether it holds up a shutdown.
const CHECK_PERIOD: Duration = Duration::from_millis(200);
/// A shutdown waits so long for a client while no WAL sender makes progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A restart in place waits so long for a client that is slow, once no other WAL sender makes progress.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Tells whether, and why, the server is shutting down.
#[derive(Clone, Copy)]
pub struct Shutdown {
    /// The server does not wait for its sessions any more.
    pub is_ending: fn() -> bool,
    /// The server is to restart in place.
    pub is_restarting: fn() -> bool,
}

static SHUTDOWN: OnceCell<Shutdown> = OnceCell::new();
/// Set when this WAL sender is terminated because it holds up the shutdown.
static IS_CUT_OFF: OnceCell<()> = OnceCell::new();

/// Called once, in `_PG_init` of a configured node.
pub fn init(shutdown: Shutdown) {
    let _ = SHUTDOWN.set(shutdown);
}

/// To be called in the WAL sender of each client that is not a member, after authentication. Ends the session if the remaining
/// WAL senders are reserved.
pub fn admit(is_logical: bool) {
    let others = board::agent().consumer_connections.fetch_add(1, Ordering::SeqCst);
    worker::before_shmem_exit(release);
    let (limit, reserved) = (walsender::limit(), reserved());
    // With fewer WAL senders than members, a reservation would refuse every client and still not suffice.
    if reserved <= limit && others >= limit - reserved {
        let text = "remaining WAL senders are reserved for the members of the biha cluster";
        Diagnostic::new(text)
            .detail(format!("max_wal_senders is {limit}, and the other members need {reserved}."))
            .hint("Increase max_wal_senders on all nodes.")
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS);
    }
    let Some(shutdown) = SHUTDOWN.get().copied() else { return };
    let watch = Box::new(move || watch_shutdown(shutdown, is_logical));
    if let Err(error) = worker::spawn_without_signals("biha shutdown", watch) {
        log!("biha: could not start a thread, so this replication client may delay a shutdown: {error}");
    }
}

/// One WAL sender for each other member that receives WAL. A follower reserves them, too: it may be elected at any time.
fn reserved() -> u32 {
    let Some(status) = board::status().filter(|_| !referee::is_referee()) else { return 0 };
    let others = status.config.members.iter().filter(|(id, _)| **id != status.node);
    others.map(|(_, member)| u32::from(member.mode != Mode::Referee)).sum()
}

#[pg_guard]
unsafe extern "C-unwind" fn release(_code: i32, _argument: pg_sys::Datum) {
    board::agent().consumer_connections.fetch_sub(1, Ordering::SeqCst);
    if IS_CUT_OFF.get().is_some() {
        log!("biha: disconnected a replication client that held up the shutdown");
    }
}

/// Terminates this WAL sender if it holds up a shutdown. PostgreSQL waits without a limit for a client that answers keepalives but
/// confirms no WAL (`WalSndDone`), and for a logical client it does so before the shutdown checkpoint. The client loses nothing,
/// because its slot stays where it was.
///
/// This runs in a thread: biha's workers have exited by then, and the main thread may be blocked in a write to the client.
fn watch_shutdown(shutdown: Shutdown, is_logical: bool) {
    while !(shutdown.is_ending)() {
        thread::sleep(CHECK_PERIOD);
    }
    let positions = || -> (Vec<Progress>, Vec<Progress>) {
        walsender::progress().into_iter().partition(|sender| sender.pid.unsigned_abs() == std::process::id())
    };
    let (mut own, mut others) = positions();
    let (mut own_moved, mut others_moved) = (Instant::now(), Instant::now());
    loop {
        thread::sleep(CHECK_PERIOD);
        let (own_now, others_now) = positions();
        // WAL may be withheld from this client until the members have it. So their progress counts as well.
        if others_now != others || !own_now.iter().any(|sender| is_awaited(sender, is_logical)) {
            others_moved = Instant::now();
        }
        if own_now != own {
            own_moved = Instant::now();
        }
        (own, others) = (own_now, others_now);
        let is_restarting = (shutdown.is_restarting)();
        let is_stalled = own_moved.max(others_moved).elapsed() > stall_limit(is_restarting && is_logical);
        if is_stalled || is_restarting && others_moved.elapsed() > RESTART_TIMEOUT {
            let _ = IS_CUT_OFF.set(());
            // The signal is repeated, because the first one may only make the process block on its last message.
            walsender::terminate_self();
        }
    }
}

/// The target of a switchover waits one election timeout for the shutdown checkpoint, so a client that delays the checkpoint gets
/// only half of that.
fn stall_limit(delays_switchover: bool) -> Duration {
    let timeout = Duration::from_millis(board::gate().election_timeout.load(Ordering::SeqCst).into());
    if delays_switchover { STALL_TIMEOUT.min(timeout / 2) } else { STALL_TIMEOUT }
}

/// Whether the shutdown waits for this client. A physical client need not flush before it has the shutdown checkpoint.
fn is_awaited(sender: &Progress, is_logical: bool) -> bool {
    let confirmed = if sender.flushed == 0 { sender.written } else { sender.flushed };
    if is_logical {
        confirmed != sender.sent
    } else {
        !sender.is_stopping && sender.written != sender.sent || control::is_shut_down()
    }
}
