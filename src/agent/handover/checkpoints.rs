//! The checkpoints that shorten the old leader's shutdown. They are an optimization, so a hung checkpointer must not keep the operator
//! from leaving that server.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Drain};

use crate::pg::processes::scheduler::{self, State};
use crate::pg::processes::wait;
use crate::pg::{compat, control, xlog};

/// How long a checkpoint that makes progress may take. Clients can write meanwhile.
const TIMEOUT: Duration = Duration::from_secs(600);
/// A checkpointer that has not run for so long counts as hung. The shorter time applies without a drain.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const URGENT_STALL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Clients change too little in this time for another checkpoint to shorten the pause.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(200);

static IS_HUNG: AtomicBool = AtomicBool::new(false);

/// Whether the preparation of the current switchover has found the checkpointer hung. A fast shutdown would hang too.
pub fn is_hung() -> bool {
    IS_HUNG.load(Relaxed)
}

/// The checkpoints of one switchover.
pub struct Checkpoints<F> {
    stall_timeout: Duration,
    expect_wanted: F,
}

impl<F: Fn() -> Result<(), Diagnostic>> Checkpoints<F> {
    pub fn new(drain: Drain, expect_wanted: F) -> Self {
        IS_HUNG.store(false, Relaxed);
        Checkpoints {
            stall_timeout: if drain.timeout == 0 { URGENT_STALL_TIMEOUT } else { STALL_TIMEOUT },
            expect_wanted,
        }
    }

    /// Writes what clients have changed in the `age` since the last checkpoint began, for as long as each round halves that time. The
    /// shutdown has to write the rest during the pause.
    pub fn repeat(&self, mut age: Duration) -> Result<(), Diagnostic> {
        let mut previous = Duration::MAX;
        while age > SHORT_CHECKPOINT && age < previous / 2 {
            let began = Instant::now();
            self.make()?;
            (previous, age) = (age, began.elapsed());
        }
        Ok(())
    }

    /// Makes a checkpoint, unless the checkpointer hangs.
    pub fn make(&self) -> Result<(), Diagnostic> {
        // A checkpoint in progress ends first, but omits all that has changed since it began.
        let requested_at = xlog::inserted();
        wait::caught(|| {
            xlog::begin_checkpoint();
            Ok(())
        })?;
        let (began, mut progress) = (Instant::now(), (None, Instant::now()));
        while !is_hung() && control::read().is_none_or(|file| file.redo < requested_at) {
            (self.expect_wanted)()?;
            if began.elapsed() > TIMEOUT {
                return Err("the checkpoint did not finish".into());
            }
            let waiting =
                scheduler::sample(compat::checkpointer()).filter(|sample| sample.state != State::Runnable);
            let switches = waiting.map(|sample| sample.switches);
            if switches.is_none() || switches != progress.0 {
                progress = (switches, Instant::now());
            } else if progress.1.elapsed() > self.stall_timeout {
                let seconds = self.stall_timeout.as_secs();
                pgrx::log!(
                    "the switchover proceeds without a checkpoint, because the checkpointer has not run for {seconds} s"
                );
                IS_HUNG.store(true, Relaxed);
            }
            wait::latch(POLL_INTERVAL);
        }
        Ok(())
    }
}
