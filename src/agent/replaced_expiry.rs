//! Removes the [replaced data](crate::files::replaced) when it has expired, or when its disk is nearly full, and shows its size.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant, SystemTime};

use biha_io::replaced::{NOT_IN_BACKUPS, OUTSIDE_PREFIX, Set, link_targets, remove_part};
use biha_pgdata::{paths, tablespaces};
use pgrx::GucFlags;

use crate::files::disk_usage::DiskUsage;
use crate::files::{entries, replaced};
use crate::pg::shown_setting::Shown;
use crate::settings::guc;
use crate::{board, wal};

/// How often the other mounts are searched for directories that belong to no set.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(600);
const EXPIRED: &str = "it is older than biha.keep_replaced_data";

/// The setting that shows the size.
struct Size;

impl Shown for Size {
    fn value() -> String {
        let bytes = if board::exists() { board::disks().replaced_bytes.load(SeqCst) } else { 0 };
        bytes.to_string()
    }
}

/// Defines `biha.replaced_data_bytes`. Called in `_PG_init`.
pub fn register() {
    Size::define(
        c"biha.replaced_data_bytes",
        c"Shows the disk space of the data that repairs have replaced and kept on this node.",
        c"",
        GucFlags::empty(),
    );
}

/// What the state of the cluster allows. By default, nothing is removed.
#[derive(Clone, Copy, Default)]
pub struct Policy {
    /// The age at which a set expires. No set expires while a node may be in doubt, because that set may have the only intact data.
    retention: Option<Duration>,
    may_give_up_space: bool,
}

impl Policy {
    pub fn current() -> Policy {
        let Some(status) = board::status() else { return Policy::default() };
        let has_doubts = status.standings.values().any(|standing| standing.is_in_doubt());
        let expires = status.is_leader_online() && !has_doubts;
        Policy {
            retention: expires.then(|| guc::keep_replaced_data().unwrap_or_default()),
            may_give_up_space: status.may_give_up_replaced_data(),
        }
    }

    fn has_expired(self, changed: SystemTime) -> bool {
        self.retention.zip(changed.elapsed().ok()).is_some_and(|(retention, age)| age > retention)
    }
}

/// Runs in a thread, because the removal of a database takes long.
#[derive(Default)]
pub struct Expiry {
    /// The bytes of a set, as of its last change, on the file system of a directory. Measuring a set reads all its directories.
    sizes: HashMap<(u32, SystemTime, PathBuf), u64>,
    orphans_searched_at: Option<Instant>,
}

impl Expiry {
    /// Removes the sets that are due, and adds a line for the log about each. Returns the bytes of the other sets.
    pub fn run(&mut self, policy: Policy, disks: &[DiskUsage], log: &mut Vec<String>) -> io::Result<u64> {
        let mut sets = Vec::new();
        for set in Set::all(Path::new("."))? {
            let changed = set.path.metadata()?.modified()?;
            if policy.has_expired(changed) {
                log.push(replaced::give_up(&set, EXPIRED)?);
            } else {
                sets.push((set, changed));
            }
        }
        self.sizes.retain(|(_, measured, _), _| sets.iter().any(|(_, changed)| changed == measured));
        if policy.retention.is_some()
            && self.orphans_searched_at.is_none_or(|at| at.elapsed() > ORPHAN_INTERVAL)
        {
            self.orphans_searched_at = Some(Instant::now());
            remove_orphans(policy, log)?;
        }
        // After a removal, the figures of all disks are outdated until the next round.
        for disk in disks {
            if policy.may_give_up_space && log.is_empty() {
                self.relieve(disk, &mut sets, log)?;
            }
        }
        let mut total = 0;
        for disk in disks {
            total += self.sizes_on(disk, &sets)?.iter().sum::<u64>();
        }
        Ok(total)
    }

    /// Removes the oldest sets from a disk that is nearly full.
    fn relieve(
        &mut self,
        disk: &DiskUsage,
        sets: &mut Vec<(Set, SystemTime)>,
        log: &mut Vec<String>,
    ) -> io::Result<()> {
        let sizes = self.sizes_on(disk, sets)?;
        let (mut rest, mut kept) = (disk.clone(), sizes.iter().sum());
        for ((set, changed), bytes) in std::mem::take(sets).into_iter().zip(sizes) {
            if bytes > 0 && replaced::is_too_much(kept, &rest) {
                log.push(replaced::give_up(&set, &format!("only {rest}"))?);
                (rest.free, kept) = (rest.free + bytes, kept - bytes);
            } else {
                sets.push((set, changed));
            }
        }
        Ok(())
    }

    fn sizes_on(&mut self, disk: &DiskUsage, sets: &[(Set, SystemTime)]) -> io::Result<Vec<u64>> {
        let mut sizes = Vec::new();
        for (set, changed) in sets {
            let key = (set.number, *changed, disk.directory.clone());
            let bytes = match self.sizes.get(&key) {
                Some(bytes) => *bytes,
                None => replaced::bytes_on(set, &disk.directory)?,
            };
            self.sizes.insert(key, bytes);
            sizes.push(bytes);
        }
        Ok(sizes)
    }
}

/// Removes the expired directories beside the WAL and the tablespaces to which no set leads. They remain if the operator deletes a set, or
/// if the data directory has been moved to another file system.
fn remove_orphans(policy: Policy, log: &mut Vec<String>) -> io::Result<()> {
    let mut sets = Set::all(Path::new("."))?;
    // The removal of biha from this directory may have kept sets during a doubt.
    for name in entries(Path::new("."))? {
        if name.to_string_lossy().starts_with(paths::REMOVED_NODE) {
            sets.extend(Set::all(name.as_ref())?);
        }
    }
    let mut in_use = Vec::new();
    for set in sets {
        for target in link_targets(&set.path)? {
            match fs::canonicalize(target) {
                Ok(part) => in_use.push(part),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // The part to which this link leads would look unused.
                Err(error) => return Err(error),
            }
        }
    }
    let homes = tablespaces::list(Path::new("."))?.into_iter().chain([PathBuf::from(wal::DIR)]);
    for directory in homes.flat_map(|home| fs::canonicalize(home.join(NOT_IN_BACKUPS))) {
        for name in entries(&directory)? {
            let part = directory.join(&name);
            if name.to_string_lossy().starts_with(OUTSIDE_PREFIX)
                && !in_use.contains(&part)
                && policy.has_expired(part.metadata()?.modified()?)
            {
                remove_part(&part)?;
                log.push(format!("removed the replaced data in \"{}\", because {EXPIRED}", part.display()));
            }
        }
    }
    Ok(())
}
