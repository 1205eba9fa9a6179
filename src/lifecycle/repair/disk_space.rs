//! Disk space for a rewind, and for a copy of the leader.
//!
//! Each attempt costs the node a restart. So once a copy has found too little space, biha begins no other automatically
//! before there is enough.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use biha_core::RepairFailure;
use biha_io::record::{Class, Record};
use biha_pgdata::tablespaces;

use super::disk_error::disk_error;
use super::source::files::Lengths;
use super::source::server::Failure;
use crate::files::{disk_usage, paths, space};
use crate::lifecycle::data_directory::wal_and_tablespaces;
use crate::lifecycle::messages::{log, warn_could_not};
use crate::pg::xlog;
use crate::wal;

/// The free space for which the next re-clone waits.
const NEEDED_BYTES: Record<u64> = Record::text(paths::RECLONE_SPACE, Class::Cache);
/// After this time a copy is tried again even without enough space: the leader's databases may have become smaller.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Free space that every rewind needs: so many WAL segments, and so many bytes besides. The server must receive WAL before it can start,
/// and a disk that is full by then would cut the rewind short.
const SEGMENTS: u64 = 2;
const MARGIN_BYTES: u64 = 16 << 20;

/// What a copy needs in addition to the size of its databases, for WAL and for what grows meanwhile: so many bytes beside the data
/// directory, and on each file system that size divided by this number.
const COPY_MARGIN_BYTES: u64 = 32 << 20;
const COPY_MARGIN_DIVISOR: u64 = 16;

/// The bytes that a repair will write to each file system.
#[derive(Default)]
pub struct Demand {
    /// A directory and the bytes, by device.
    file_systems: BTreeMap<u64, (PathBuf, u64)>,
}

impl Demand {
    /// The demand of a copy of databases with `total` bytes, of which the `tablespaces` have some in other directories. A file system that
    /// has only the WAL is omitted.
    pub fn of_copy(data: &Path, total: u64, tablespaces: &[(PathBuf, u64)]) -> io::Result<Demand> {
        let mut demand = Demand::default();
        demand.add(data, total.saturating_sub(tablespaces.iter().map(|(_, bytes)| bytes).sum()))?;
        for (directory, bytes) in tablespaces {
            demand.add(directory, *bytes)?;
        }
        for (_, bytes) in demand.file_systems.values_mut() {
            *bytes += *bytes / COPY_MARGIN_DIVISOR;
        }
        demand.add(data, COPY_MARGIN_BYTES)?;
        Ok(demand)
    }

    /// The demand of a rewind against a source with these files. pg_rewind copies new files and the ends of longer files before it
    /// truncates or removes any file. It puts a new tablespace at the source's location, which `locations` has by OID.
    pub fn of_rewind(
        data: &Path,
        source: &Lengths,
        locations: &[(String, PathBuf)],
        wal_bytes: u64,
    ) -> io::Result<Demand> {
        let mut growth: BTreeMap<&Path, u64> = BTreeMap::new();
        for (file, length) in source {
            let own = data.join(file).metadata().map_or(0, |own| own.len());
            *growth.entry(file.parent().unwrap_or(file)).or_default() += length.saturating_sub(own);
        }
        let mut demand = Demand::default();
        demand.add(data, MARGIN_BYTES)?;
        demand.add(&data.join(wal::DIR), wal_bytes + SEGMENTS * xlog::segment_size().bytes())?;
        for (directory, bytes) in growth {
            let is_new_and_has_it = |(oid, _): &&(String, PathBuf)| {
                let link = Path::new(tablespaces::DIR).join(oid);
                directory.starts_with(&link) && !data.join(link).exists()
            };
            match locations.iter().find(is_new_and_has_it) {
                Some((_, location)) => demand.add(location, bytes)?,
                None => demand.add(&data.join(directory), bytes)?,
            }
        }
        Ok(demand)
    }

    /// A directory that does not exist yet will be on the file system of its nearest ancestor.
    fn add(&mut self, directory: &Path, bytes: u64) -> io::Result<()> {
        let existing = directory.ancestors().find(|path| path.is_dir()).unwrap_or(directory);
        let device = existing.metadata()?.dev();
        self.file_systems.entry(device).or_insert_with(|| (existing.to_owned(), 0)).1 += bytes;
        Ok(())
    }

    /// The bytes on the file system of this directory.
    pub fn on(&self, directory: &Path) -> io::Result<u64> {
        Ok(self.file_systems.get(&directory.metadata()?.dev()).map_or(0, |(_, bytes)| *bytes))
    }

    /// Fails if a file system has too little space for a copy, even without the replaced data and without these directories.
    pub fn check(&self, data: &Path, removable: &[PathBuf]) -> Result<(), Failure> {
        let measuring = |error| disk_error("determine the free disk space", &error);
        for (device, (directory, needed)) in &self.file_systems {
            let mut free = space::available(directory).map_err(measuring)?;
            for path in
                removable.iter().filter(|path| path.metadata().is_ok_and(|found| found.dev() == *device))
            {
                free += disk_usage(path).map_err(measuring)?;
            }
            if free < *needed {
                let text = format!(
                    "a re-clone needs {needed} bytes, and {free} are free in \"{}\"",
                    directory.display()
                );
                return Err(Failure::Full {
                    text,
                    needed: available_for_copy(data).map_err(measuring)? + needed - free,
                });
            }
        }
        Ok(())
    }

    /// Removes replaced data for this demand. The demand is an estimate, so all sets of a file system yield if it seems too small.
    pub fn make_room(&self, purpose: &str) -> Result<(), RepairFailure> {
        let on_one = |(directory, bytes): &(PathBuf, u64)| {
            let needed = space::available(directory)?.min(*bytes);
            space::make_room(directory, needed, purpose, |line| log(&line, None))
        };
        self.file_systems
            .values()
            .try_for_each(on_one)
            .map_err(|error| disk_error("remove replaced data", &error))
    }
}

/// The bytes of a source's files in the tablespace with this OID.
pub fn bytes_in_tablespace(source: &Lengths, oid: &str) -> u64 {
    let directory = Path::new(tablespaces::DIR).join(oid);
    source.iter().filter(|(file, _)| file.starts_with(&directory)).map(|(_, length)| length).sum()
}

/// The available bytes of all file systems that have databases. Another copy is worth an attempt when this sum has grown.
fn available_for_copy(data: &Path) -> io::Result<u64> {
    let mut file_systems = BTreeMap::new();
    for directory in wal_and_tablespaces::tablespace_directories(data)?.into_iter().chain([data.into()]) {
        file_systems.insert(fs::metadata(&directory)?.dev(), directory);
    }
    file_systems.values().map(|directory| space::available(directory)).sum()
}

/// Fails if there is too little space to begin a rewind. A full disk may have some in a while.
pub fn check_for_rewind(data: &Path) -> Result<(), RepairFailure> {
    let needed = SEGMENTS * xlog::segment_size().bytes() + MARGIN_BYTES;
    for directory in [data.to_path_buf(), data.join(wal::DIR)] {
        let free =
            space::available(&directory).map_err(|e| disk_error("determine the free disk space", &e))?;
        if free < needed {
            let text = format!(
                "the disk is full: a rewind needs {needed} bytes, and {free} are free in \"{}\"",
                directory.display()
            );
            return Err(RepairFailure { text, transient: true });
        }
    }
    Ok(())
}

/// Notes for the next start how many free bytes a copy of the leader needs, or that this is not known. If the disk does
/// not allow the note, the next copy is begun without it.
pub fn note_needed(bytes: Option<u64>) {
    let noted = match bytes {
        Some(bytes) => NEEDED_BYTES.store(&bytes),
        None => NEEDED_BYTES.remove(),
    };
    noted.unwrap_or_else(|error| warn_could_not("record the disk space that a re-clone needs", &error));
}

/// The last copy of the leader has found too little space.
pub struct MissingSpace {
    /// Bytes that must be free.
    bytes: u64,
    since: Instant,
}

impl MissingSpace {
    /// Reads the note from before this start; `None` if the last copy did not fail for lack of space.
    pub fn noted() -> Option<Self> {
        NEEDED_BYTES.load_or_set_aside().ok()?.map(MissingSpace::new)
    }

    /// A copy has just found that it needs so many free bytes.
    pub fn new(bytes: u64) -> Self {
        MissingSpace { bytes, since: Instant::now() }
    }

    /// Is another copy worth an attempt?
    pub fn is_over(&self) -> bool {
        self.since.elapsed() > RETRY_INTERVAL
            || available_for_copy(".".as_ref()).is_ok_and(|free| free >= self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn over_when_there_is_room_or_after_a_while() {
        let is_over = |bytes, since| MissingSpace { bytes, since }.is_over();
        assert!(is_over(1, Instant::now()));
        assert!(!is_over(u64::MAX, Instant::now()));
        if let Some(long_ago) = Instant::now().checked_sub(RETRY_INTERVAL + MINUTE) {
            assert!(is_over(u64::MAX, long_ago));
        }
    }

    #[test]
    fn a_copy_needs_its_size_and_a_margin_on_each_file_system() -> io::Result<()> {
        let (data, other) = (tempfile::tempdir()?, Path::new("/proc"));
        let tablespaces = [(other.join("not/yet/there"), 160), (data.path().join("beside"), 320)];
        let demand = Demand::of_copy(data.path(), 1760, &tablespaces)?;
        assert_eq!([demand.on(data.path())?, demand.on(other)?], [1700 + COPY_MARGIN_BYTES, 170]);
        // The other file system has no free space, and the space beside the data directory is of no use for it.
        let Err(Failure::Full { text, .. }) = demand.check(data.path(), &[]) else { panic!("it fits") };
        assert_eq!(text, "a re-clone needs 170 bytes, and 0 are free in \"/proc\"");
        assert!(Demand::of_copy(data.path(), 1760, &[])?.check(data.path(), &[]).is_ok());
        Ok(())
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_record_has_its_released_format() {
        let content = "1073741824";
        assert_eq!(NEEDED_BYTES.rewritten(content).unwrap(), content);
    }
}
