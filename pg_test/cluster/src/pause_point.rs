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
        PausePoint::arm_with(node, name, "")
    }

    /// Arms a point of `bihactl upgrade` at which only the main thread waits, until [`PausePoint::release`].
    pub fn arm_thread(node: &Node, name: &str) -> Result<PausePoint> {
        PausePoint::arm_with(node, name, "thread")
    }

    fn arm_with(node: &Node, name: &str, scope: &str) -> Result<PausePoint> {
        let file = node.data.join(format!("pg_biha/pause.{name}"));
        fs::write(&file, scope).with_context(|| format!("could not create {}", file.display()))?;
        // A start warns of a file in this directory whose permissions it cannot restrict.
        give_to_server_user(&file)?;
        Ok(PausePoint { reached: file.with_file_name(format!("paused.{name}")) })
    }

    /// Removes the files of all points of a node. A power failure may bring back those of points that were reached before.
    pub fn clear(node: &Node) -> Result<()> {
        for entry in fs::read_dir(node.data.join("pg_biha"))? {
            let path = entry?.path();
            if path.file_stem().is_some_and(|stem| stem == "pause" || stem == "paused") {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Lets the thread continue that waits at this point.
    pub fn release(self) -> Result<()> {
        Ok(fs::remove_file(self.reached)?)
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
