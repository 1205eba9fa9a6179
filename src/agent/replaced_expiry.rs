//! Removes the [replaced data](crate::files::replaced) when it has expired, or when its disk space is needed.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use biha_io::replaced::Set;

use crate::board;
use crate::files::disk_usage::DiskUsage;
use crate::files::replaced;
use crate::settings::guc;

/// The age at which a set expires. No set expires while a node may be in doubt, because that set may have the only intact data.
pub fn retention() -> Option<Duration> {
    let status = board::status().filter(|status| status.is_leader_online())?;
    let has_doubts = status.standings.keys().any(|id| status.standing(*id).is_in_doubt());
    (!has_doubts).then(|| guc::keep_replaced_data().unwrap_or_default())
}

/// Runs in a thread, because the removal of a database takes long.
#[derive(Default)]
pub struct Expiry {
    /// The bytes of a set, as of its last change, on the file system of a directory. A disk can be nearly full for weeks.
    sizes: HashMap<(u32, SystemTime, PathBuf), u64>,
}

impl Expiry {
    /// Removes the sets that are due, and adds a line for the log about each.
    pub fn run(
        &mut self,
        retention: Option<Duration>,
        disks: &[DiskUsage],
        log: &mut Vec<String>,
    ) -> io::Result<()> {
        let mut remove = |set: &Set, why: &str| {
            replaced::remove_set(set)?;
            log.push(format!("removed the replaced data in \"{}\", because {why}", set.path.display()));
            io::Result::Ok(())
        };
        let mut sets = Vec::new();
        for set in Set::all(Path::new("."))? {
            let changed = set.path.metadata()?.modified()?;
            match retention.zip(changed.elapsed().ok()) {
                Some((retention, age)) if age > retention => {
                    remove(&set, "it is older than biha.keep_replaced_data")?
                }
                _ => sets.push((set, changed)),
            }
        }
        self.sizes.retain(|(_, measured, _), _| sets.iter().any(|(_, changed)| changed == measured));
        for disk in disks.iter().filter(|disk| replaced::is_too_much(u64::MAX, disk)) {
            let sizes = sets.iter().map(|(set, changed)| self.size(set, *changed, &disk.directory));
            let sizes = sizes.collect::<io::Result<Vec<u64>>>()?;
            let (mut rest, mut kept) = (disk.clone(), sizes.iter().sum());
            for ((set, _), bytes) in sets.iter().zip(sizes) {
                if bytes > 0 && replaced::is_too_much(kept, &rest) {
                    remove(set, &format!("only {rest}"))?;
                    (rest.free, kept) = (rest.free + bytes, kept - bytes);
                }
            }
            // The figures of the other disks may be outdated now.
            if rest.free > disk.free {
                break;
            }
        }
        Ok(())
    }

    fn size(&mut self, set: &Set, changed: SystemTime, directory: &Path) -> io::Result<u64> {
        let key = (set.number, changed, directory.to_owned());
        let bytes = self.sizes.get(&key).copied().map_or_else(|| replaced::bytes_on(set, directory), Ok)?;
        self.sizes.insert(key, bytes);
        Ok(bytes)
    }
}
