//! Keeps a standby from performing the first checkpoint after its promotion.

use std::thread;

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::node::Node;
use crate::process;
use crate::run::pg_major;
use crate::wait::{LONG_ENOUGH, wait_for, wait_until};

/// Stops the checkpointer of a standby with SIGSTOP, and returns its process ID.
pub fn stop_before_promotion(node: &Node) -> Result<i32> {
    let find = |title| {
        wait_until(title, LONG_ENOUGH, || {
            node.processes_titled(title).first().map(|process| process.pid).context("it is not running")
        })
    };
    let checkpointer = find("checkpointer")?;
    process::stop(checkpointer)?;
    if pg_major()? >= 19 {
        let startup = find("startup")?;
        thread::spawn(move || pass_barrier(checkpointer, startup));
    }
    Ok(checkpointer)
}

/// Since version 19 a promotion waits until every process has answered a signal. The checkpoint is requested only afterwards.
fn pass_barrier(checkpointer: i32, startup: i32) -> Result<()> {
    let is_signaled = || process::has_pending(checkpointer, Signal::USR1);
    let is_asleep = |pid| process::read(pid).is_some_and(|process| process.state == 'S');
    wait_for("the promotion", LONG_ENOUGH, || is_signaled() && is_asleep(startup))?;
    process::stop(startup)?;
    process::signal(checkpointer, Signal::CONT)?;
    wait_for("the answer", LONG_ENOUGH, || !is_signaled() && is_asleep(checkpointer))?;
    process::stop(checkpointer)?;
    process::signal(startup, Signal::CONT)
}
