//! A control group for each node, so that a node with thousands of runnable processes cannot starve the other nodes.
//!
//! All groups have the default weight. A node gets at least an equal part of the processors, and more while other nodes are idle.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};

/// Where the CPU controller is mounted with cgroups version 1, and with version 2.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"];
/// Joins the group whose directory is `$0`, and runs its arguments.
const JOIN: &str = r#"echo $$ >"$0/cgroup.procs" && exec "$@""#;

/// A control group, which is removed when this value is dropped.
#[derive(Debug)]
pub struct CpuShare(PathBuf);

impl CpuShare {
    /// Creates an empty group.
    pub fn create() -> Result<CpuShare> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let root = HIERARCHIES.map(Path::new).into_iter().find(|root| root.join("cgroup.procs").exists());
        let name = format!("biha-test-{}-{}", std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed));
        let path = root.context("no control groups are mounted")?.join(name);
        fs::create_dir(&path)
            .with_context(|| format!("could not create {}, which requires root", path.display()))?;
        let share = CpuShare(path);
        let has_weight = ["cpu.shares", "cpu.weight"].iter().any(|file| share.0.join(file).exists());
        ensure!(has_weight, "the CPU controller is not enabled for {}", share.0.display());
        Ok(share)
    }

    /// The words before a command that is to run in this group.
    pub fn command_prefix(&self) -> [String; 4] {
        ["sh", "-c", JOIN, &self.0.to_string_lossy()].map(Into::into)
    }
}

impl Drop for CpuShare {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("could not remove {}: {error}", self.0.display());
        }
    }
}
