//! SIGINT, SIGTERM and SIGHUP only set a flag. The flag is checked between steps and while waiting, so that what was
//! begun can be undone in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use once_cell::sync::OnceCell;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::{SigId, low_level};

static REQUESTED: OnceCell<Arc<AtomicBool>> = OnceCell::new();
static IGNORED: AtomicBool = AtomicBool::new(false);
static HANGUP: OnceCell<SigId> = OnceCell::new();

fn flag() -> &'static Arc<AtomicBool> {
    REQUESTED.get_or_init(Arc::default)
}

/// From now on the signals are noted instead of ending the process.
pub fn install() -> Result<()> {
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(flag()))?;
    }
    // nohup ignores SIGHUP before it starts the program. A handler would undo that, also for the programs that bihactl runs.
    if !is_ignored(SIGHUP) {
        let hangup = signal_hook::flag::register(SIGHUP, Arc::clone(flag()))?;
        let _ = HANGUP.set(hangup);
    }
    Ok(())
}

/// Whether this process ignores a signal. The lowest bit of the mask stands for signal 1 (proc_pid_status(5)).
fn is_ignored(signal: i32) -> bool {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & (1 << (signal - 1)) != 0)
}

/// From now on SIGHUP interrupts nothing: it means something else.
pub fn leave_out_hangup() {
    HANGUP.get().copied().map(low_level::unregister);
}

/// Acts as if a signal had come.
pub fn request() {
    flag().store(true, Ordering::Relaxed);
}

/// From now on signals are ignored, also one that has come already, so that nothing interrupts the undoing.
pub fn ignore() {
    IGNORED.store(true, Ordering::Relaxed);
}

/// Signals count again, also one that has come meanwhile.
pub fn heed() {
    IGNORED.store(false, Ordering::Relaxed);
}

/// Has one come?
pub fn requested() -> bool {
    flag().load(Ordering::Relaxed) && !IGNORED.load(Ordering::Relaxed)
}

/// An error if one has come.
pub fn check() -> Result<()> {
    if requested() {
        bail!("interrupted");
    }
    Ok(())
}

/// Sleeps between two polls. Ends early if a signal comes.
pub fn pause(time: Duration) -> Result<()> {
    let timeout = rustix::event::Timespec::try_from(time)?;
    match rustix::event::poll(&mut [], Some(&timeout)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => check(),
        Err(e) => Err(e.into()),
    }
}
