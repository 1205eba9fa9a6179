//! Commits that must be on standbys before they are acknowledged: what the gate adds to PostgreSQL's synchronous
//! replication.
//!
//! PostgreSQL makes a commit durable first and then waits for the standbys. If that wait is cancelled, or the session
//! is terminated, other sessions see rows that no standby may have. And if `synchronous_standby_names` is emptied
//! meanwhile, the wait ends and the commit is acknowledged all the same.
//!
//! So between the gate and the acknowledgement a session holds back the signals for cancel and termination, unless they
//! come from the controller. A cancel comes too late for that commit, and must not make its statement fail. And before it acknowledges a commit, it checks for itself that enough standbys have it. Such a commit is called *guarded*.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering::Relaxed, Ordering::SeqCst};

use biha_core::Lsn;
use libc::{SIGINT, SIGTERM, c_int, c_void, siginfo_t};

use crate::board;
use crate::pg::processes::signal::{self, Previous};
use crate::pg::processes::{interrupts, postmaster};
use crate::pg::sessions::backends;
use crate::pg::wal::walsender;
use crate::pg::{client, compat, process, settings, xact};

/// The signals that end PostgreSQL's wait for standbys: cancel and termination.
const HELD_SIGNALS: [c_int; 2] = [SIGINT, SIGTERM];

/// Whether the commit that is being made must be on standbys, and [`on_signal`] is installed.
static GUARDED: AtomicBool = AtomicBool::new(false);
/// Whether this session's `synchronous_commit` does not wait for standbys.
static LOWERED: AtomicBool = AtomicBool::new(false);
/// The signals that were held back, as a bit mask.
static HELD_BACK: AtomicI32 = AtomicI32::new(0);
/// Whether one of this session's own timeouts has expired while signals were held back.
static TIMED_OUT: AtomicBool = AtomicBool::new(false);
/// The timestamp of the statement that was canceled during a commit; 0 if there is none.
static CANCELED_STATEMENT: AtomicI64 = AtomicI64::new(0);
/// PostgreSQL's handlers of [`HELD_SIGNALS`]. Only this process's main thread and its signal handlers use it.
static mut USUAL_HANDLERS: Option<[Previous; 2]> = None;

/// Whether biha itself ensures that commits are on standbys before they are acknowledged. With `lossless = off` only PostgreSQL does so.
#[inline]
pub fn is_enforced() -> bool {
    board::gate().sync_standbys.load(SeqCst) != 0
}

/// Notes whether the session's `synchronous_commit` waits for standbys. At the end of the transaction it may have
/// another value: that of `SET LOCAL` is gone by then.
#[inline]
pub fn note_session_setting() {
    LOWERED.store(!xact::commits_synchronously(), Relaxed);
}

/// Publishes the end of a commit that may not be flushed. This precedes the last check of the gate, so a controller that has shut the gate
/// sees the end of every acknowledged commit.
#[inline]
pub fn note_commit_end() {
    if LOWERED.load(Relaxed) {
        board::commits().lowered_end.fetch_max(xact::commit_end().0, SeqCst);
    }
}

/// Begins to guard the commit that is about to be made, if it must be on standbys. May raise an ERROR.
pub fn begin() {
    note_session_setting();
    if !is_enforced() {
        // With `lossless = off` the guard holds nothing back, but it still lets SIGTERM end a worker's wait for standbys.
        if process::is_extension_worker() && !LOWERED.load(Relaxed) && walsender::commits_wait() {
            hold_signals();
        }
        return;
    }
    if LOWERED.load(Relaxed) {
        if !overrides_session_setting() {
            // These workers never wait for standbys, and acknowledge nothing to a client.
            if !process::is_maintenance_worker() {
                board::commits().lowered.fetch_add(1, Relaxed);
                if settings::is_from_catalog(c"synchronous_commit") {
                    board::commits().note_lowered_default();
                }
            }
            return;
        }
        xact::commit_synchronously();
    }
    hold_signals();
    pgrx::check_for_interrupts();
}

/// [`begin`] for a session that waits for standbys by its own setting. It is for a caller without pgrx's error boundary.
#[inline]
pub fn begin_at_once() {
    hold_signals();
    interrupts::check();
}

/// Whether commits are synchronous whatever the session's `synchronous_commit` says.
fn overrides_session_setting() -> bool {
    board::gate().lossless_required.load(SeqCst)
}

/// Whether the commit that is being made is guarded.
#[inline]
pub fn is_guarded() -> bool {
    GUARDED.load(Relaxed)
}

/// Whether the commit that was just made must be on standbys. This includes a commit that began before the configuration required
/// standbys, because the operator may already have been told that the change is in force.
#[inline]
pub fn commit_needs_standbys() -> bool {
    is_guarded() || is_enforced() && session_waits()
}

/// Whether this session's commit waits for other nodes, if the cluster's configuration wants that.
#[inline]
pub fn session_waits() -> bool {
    !LOWERED.load(Relaxed) || overrides_session_setting()
}

/// Whether this session was told to end, also by a signal that is held back.
pub fn is_told_to_end() -> bool {
    HELD_BACK.load(SeqCst) & 1 << SIGTERM != 0 || interrupts::termination_pending()
}

/// Whether enough standbys have flushed the WAL up to `end`.
pub fn is_replicated(end: Lsn) -> bool {
    walsender::synchronous_at(end) >= board::gate().sync_standbys.load(SeqCst)
}

/// Whether as many standbys have flushed the WAL up to `end` as the configuration asks for, also if only PostgreSQL
/// enforces that number (`lossless = off`).
pub fn is_on_configured_standbys(end: Lsn) -> bool {
    let asked = board::status().map_or(0, |status| status.sync.standbys);
    is_replicated(end) && walsender::synchronous_at(end) >= asked
}

/// Ends the guard. PostgreSQL's handlers are restored, and get a termination that was held back.
#[unsafe(link_section = ".text.hot")]
pub fn end() {
    if !GUARDED.swap(false, Relaxed) {
        return;
    }
    // SAFETY: only the main thread writes it, which runs here. The signal handlers that read it are replaced below.
    let Some(usual) = (unsafe { (&raw const USUAL_HANDLERS).read() }) else { return };
    for (signo, previous) in HELD_SIGNALS.iter().zip(&usual) {
        previous.restore(*signo);
    }
    let held_back = HELD_BACK.swap(0, SeqCst);
    // COMMIT PREPARED waits for standbys inside a transaction, and `transaction_timeout` must not end the session for that.
    compat::forget_transaction_timeout();
    // A timeout of the statement that has just committed must not cancel the next one.
    let has_timed_out = TIMED_OUT.swap(false, SeqCst) && !xact::forget_timeouts();
    if has_timed_out || held_back & 1 << SIGINT != 0 {
        CANCELED_STATEMENT.store(xact::statement_timestamp(), Relaxed);
    }
    if held_back & 1 << SIGTERM != 0 {
        signal::raise(SIGTERM);
    }
}

/// The caller must check for interrupts next. A signal that came just before, left pending, would end PostgreSQL's wait for standbys.
#[unsafe(link_section = ".text.hot")]
fn hold_signals() {
    if GUARDED.swap(true, Relaxed) {
        return;
    }
    if xact::commits_await_replay() {
        board::commits().note_remote_apply();
    }
    // A procedure that commits in a loop spends most of its time guarded. So a cancel takes effect before its next commit.
    let canceled = CANCELED_STATEMENT.swap(0, Relaxed);
    if canceled != 0 && canceled == xact::statement_timestamp() {
        signal::raise(SIGINT);
    }
    let usual = HELD_SIGNALS.map(|signo| Previous::of(signo).unwrap_or_else(|_| Previous::none()));
    // SAFETY: it is written before the signal handlers that read it are installed.
    unsafe { (&raw mut USUAL_HANDLERS).write(Some(usual)) };
    for (signo, previous) in HELD_SIGNALS.iter().zip(&usual) {
        // sigaction(2) fails only for an invalid signal or address.
        let _ = previous.replace(*signo, on_signal);
    }
}

/// Handles a signal while a commit is guarded. A signal from the controller goes to PostgreSQL's handler at once:
/// the wait for standbys ends, and the commit is not acknowledged. Any other signal is held back until [`end`].
/// Without a controller nobody else could end the wait, so every signal then goes to PostgreSQL's handler, as it does with `lossless = off`.
extern "C" fn on_signal(signo: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let controller = board::gate().controller_pid.load(SeqCst);
    let sender = signal::sender(info);
    let holds_back = controller != 0 && is_enforced();
    if holds_back && signo == SIGINT && sender == postmaster::my_pid() {
        // PostgreSQL's timeouts send SIGINT to their own process.
        TIMED_OUT.store(true, SeqCst);
        return;
    }
    let is_from_agent = signo == SIGINT && sender == board::gate().agent_pid.load(SeqCst);
    // A commit that waits for a lock, such as that of NOTIFY, has no record yet, and can still be rolled back.
    if is_from_agent && !backends::own_waits_for_lock() {
        // See `agent/sync_waits.rs`. The wait continues, because its end would make the rows visible.
        client::disconnect();
        HELD_BACK.fetch_or(1 << SIGTERM, SeqCst);
        return;
    }
    if holds_back && controller != sender && !is_from_agent {
        HELD_BACK.fetch_or(1 << signo, SeqCst);
        return;
    }
    // SAFETY: it was written before this handler was installed.
    if let Some(usual) = unsafe { (&raw const USUAL_HANDLERS).read() }
        && let Some(index) = HELD_SIGNALS.iter().position(|held| *held == signo)
    {
        usual[index].call(signo, info, context);
    }
    // The worker of another extension may have a handler that only sets its own flag, which the wait for standbys ignores.
    if signo == SIGTERM {
        interrupts::request_termination();
    }
}
