//! Stops a node at a named place in biha's code. `src/files/pause_point.rs` has the other side, in debug builds only.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::node::Node;
use crate::process;
use crate::run::give_to_server_user;
use crate::wait::{LONG_ENOUGH, wait_until};

/// A pause point that is armed. It stops the first process that reaches it, and no later one.
#[derive(Debug)]
#[must_use = "the process stays stopped until the scenario sends it a signal"]
pub struct PausePoint {
    /// The file into which that process writes its ID.
    reached: PathBuf,
}

impl PausePoint {
    /// Arms the pause point with this name. The node may be running or stopped.
    pub fn arm(node: &Node, name: &str) -> Result<PausePoint> {
        let file = node.data.join(format!("pg_biha/pause.{name}"));
        fs::write(&file, "").with_context(|| format!("could not create {}", file.display()))?;
        // A start warns of a file in this directory whose permissions it cannot restrict.
        give_to_server_user(&file)?;
        Ok(PausePoint { reached: file.with_file_name(format!("paused.{name}")) })
    }

    /// Whether a process has arrived at the point.
    pub fn is_reached(&self) -> bool {
        self.reached.exists()
    }

    /// Waits until a process has stopped at the point, and returns its ID. SIGCONT resumes the process.
    pub fn reached(self) -> Result<i32> {
        let pid = wait_until(&format!("a process in {}", self.reached.display()), LONG_ENOUGH, || {
            let pid = fs::read_to_string(&self.reached)?.trim().parse()?;
            ensure!(process::stopped(pid), "process {pid} has not stopped yet");
            Ok(pid)
        })?;
        fs::remove_file(&self.reached)?;
        Ok(pid)
    }
}
