//! Keeps the copy from filling the file systems of the running leader.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow};
use biha_pgdata::tablespaces;

use super::preflight::Leader;
use crate::files::FileSystem;
use crate::interrupt;
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::terminal::render::bytes;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The leader keeps a tenth of each file system, but no more than this.
const MAX_RESERVE: u64 = 2 << 30;
const SIZES: &str = "SELECT oid, pg_tablespace_size(oid) FROM pg_tablespace";

fn reserve(disk: &FileSystem) -> u64 {
    ((disk.free_bytes + disk.used_bytes) / 10).min(MAX_RESERVE)
}

fn refusal(text: String) -> Error {
    refused(text).hint("The cluster's data is unchanged. Free disk space, and repeat the command.")
}

/// Refuses a restore unless a second copy of the present database fits. The backup's size is not known before it is restored.
pub fn check(leader: &mut Leader) -> Result<()> {
    let pgdata = &leader.server.pgdata;
    let mut demands: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
    for row in leader.session.while_progressing(|session| session.query(SIZES, &[]))?? {
        let link = pgdata.join(tablespaces::DIR).join(row.get::<_, u32>(0).to_string());
        let place = if link.exists() { link } else { pgdata.clone() };
        let demand = demands.entry(place.metadata()?.dev()).or_insert((place, 0));
        demand.1 += row.get::<_, Option<i64>>(1).unwrap_or(0).unsigned_abs();
    }
    for (place, size) in demands.into_values() {
        let disk = FileSystem::of(&place)?;
        let needed = size + reserve(&disk);
        if disk.free_bytes < needed {
            return Err(refusal(format!(
                "the restore needs {} in \"{}\" for a second copy, but only {} are free",
                bytes(needed.cast_signed()),
                place.display(),
                bytes(disk.free_bytes.cast_signed())
            )));
        }
    }
    Ok(())
}

/// Interrupts this command when one of the leader's file systems reaches its reserve.
pub struct SpaceGuard {
    stop: Sender<()>,
    /// Returns the directory that was nearly full.
    thread: JoinHandle<Option<PathBuf>>,
}

impl SpaceGuard {
    pub fn start(leader: &LocalServer) -> Result<SpaceGuard> {
        let mut places = vec![leader.pgdata.clone(), leader.pgdata.join("pg_wal")];
        places.extend(tablespaces::list(&leader.pgdata)?);
        let (stop, stopped) = mpsc::channel();
        let is_full = |place: &Path| FileSystem::of(place).is_ok_and(|disk| disk.free_bytes < reserve(&disk));
        let watch = move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(place) = places.iter().find(|place| is_full(place)) {
                    interrupt::request();
                    return Some(place.clone());
                }
            }
            None
        };
        let thread = thread::Builder::new().spawn(watch).context("could not start a thread")?;
        Ok(SpaceGuard { stop, thread })
    }

    /// Fails if the guard has interrupted the command.
    pub fn finish(self) -> Result<()> {
        drop(self.stop);
        match self.thread.join().map_err(|_| anyhow!("the check of the disk space has failed"))? {
            Some(place) => Err(refusal(format!(
                "the copy would fill the file system of \"{}\", and is deleted",
                place.display()
            ))),
            None => Ok(()),
        }
    }
}
