//! Keeps what a rewind, a trim or a re-clone is about to overwrite ([`crate::files::replaced`]).
//!
//! pg_rewind replaces the pages that this node's WAL mentions since the last common checkpoint, cuts each relation to the source's length,
//! and copies all other files (`decide_file_action` in filemap.c). So the set of a rewind has that WAL, the ends of the longer
//! relations, and those other files, except the maps of tables. It also has the catalogs, which the cluster will soon change. Its size depends
//! on the amount of WAL, and hardly on the number or the size of the tables.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use biha_core::{Position, RepairFailure};
use biha_io::replaced::{Kind, MANIFEST, Manifest, Set};
use biha_pgdata::directories::{self, TRANSACTION_STATE};
use pgrx::pg_sys;

use crate::files::disk_usage::DiskUsage;
use crate::files::{entries, replaced, with_path};
use crate::lifecycle::data_directory::DataDirectory;
use crate::lifecycle::messages::{log, warn_could_not};
use crate::lifecycle::repair::disk_space::Demand;
use crate::lifecycle::repair::source::files::Lengths;
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::pg::control::ControlFile;
use crate::pg::pages::block::{self, Fork, Place};
use crate::pg::pages::page_scan;
use crate::pg::processes::exec;
use crate::pg::progress::Scan;
use crate::pg::xlog;
use crate::settings::guc;
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::Discarded;
use crate::wal::{self, history};

/// The files that are no relations, in `global` and in the directory of a database.
const BESIDE_RELATIONS: [&str; 3] = ["PG_VERSION", "pg_control", "pg_filenode.map"];

/// The most bytes of catalogs that are copied, smallest first. Large objects are in a catalog too.
const MAX_CATALOG_BYTES: u64 = 128 << 20;

pub fn before_reclone(data: &DataDirectory) -> io::Result<()> {
    replaced::count_repair(data.path())?;
    if guc::keep_replaced_data().is_some()
        && let Some(kind) = data.plan_to_keep_old_database()?
    {
        announce(&Set::current(data.path(), kind)?);
    }
    Ok(())
}

fn announce(set: &Set) {
    let hint = "If the source of this repair proves to be damaged, \"bihactl restore --from-replaced\" starts a server with that data.";
    log(&format!("keeping the replaced data in \"{}\"", set.path.display()), Some(hint));
}

/// To be called if the rewind has changed nothing.
pub fn remove_unneeded(set: Option<&Set>) {
    if let Some(Err(error)) = set.map(replaced::cancel_repair) {
        warn_could_not("remove the data that was kept for the rewind", &error);
    }
}

/// What a rewind will overwrite. The paths are relative to the data directory.
pub struct Overwritten {
    manifest: Manifest,
    /// The files that are copied, each from an offset.
    changed: Vec<(PathBuf, u64)>,
    /// The files that pg_rewind only unlinks, so that a hard link preserves them.
    removed: Vec<PathBuf>,
    /// The directories that contain relations.
    databases: BTreeSet<PathBuf>,
}

impl Overwritten {
    /// `None` if nothing is to be kept. A trim has no source, and cuts no relation.
    pub fn list(
        source: Option<&Lengths>,
        footprint: &Footprint,
        discarded: Option<&Discarded>,
        control: &ControlFile,
    ) -> Result<Option<Overwritten>, RepairFailure> {
        if guc::keep_replaced_data().is_none() {
            return Ok(None);
        }
        if control.in_backup {
            log(
                "the data that this rewind replaces is not kept, because its WAL does not lead to a consistent state",
                None,
            );
            return Ok(None);
        }
        // The files may have commits that no other node has. A re-clone keeps all of them.
        let discarded = discarded.ok_or_else(|| RepairFailure {
            text: format!(
                "it is unknown what a rewind would overwrite: {}",
                footprint.unknown.as_deref().unwrap_or_default()
            ),
            transient: false,
        })?;
        Self::read(source, footprint, discarded).map(Some).map_err(|error| RepairFailure {
            text: format!("could not list what the rewind would overwrite: {error}"),
            transient: true,
        })
    }

    fn read(
        source: Option<&Lengths>,
        footprint: &Footprint,
        Discarded { fork, common, end, .. }: &Discarded,
    ) -> io::Result<Overwritten> {
        let (mut whole, mut relations) = (vec![PathBuf::from("PG_VERSION")], Vec::new());
        let (mut catalogs, mut overwritten) = (BTreeSet::new(), Vec::new());
        page_scan::for_each_file(Path::new(""), "listing what the rewind replaces", |path, first| {
            overwritten.extend(footprint.relations.get(&first.locator()).map(|_| path.to_owned()));
            match first.fork {
                Fork::Main if is_catalog_in_use(first) => {
                    catalogs.extend([(path.metadata()?.len(), path.to_owned())])
                }
                Fork::Main => relations.push(path.to_owned()),
                // VACUUM rebuilds both maps, and a copy would cost a file for each table.
                Fork::FreeSpace | Fork::Visibility => {}
                Fork::Init => whole.push(path.to_owned()),
            }
            Ok(())
        })?;
        let mut total = 0;
        for (bytes, file) in catalogs {
            total += bytes;
            if bytes > 0 && total <= MAX_CATALOG_BYTES { whole.push(file) } else { relations.push(file) }
        }
        let databases: BTreeSet<PathBuf> = relations
            .iter()
            .chain(&whole[1..])
            .filter_map(|file| file.parent())
            .map(Path::to_owned)
            .collect();
        whole.extend(databases.iter().flat_map(|database| BESIDE_RELATIONS.map(|name| database.join(name))));
        for directory in directories::with(TRANSACTION_STATE).map(Path::new) {
            whole.extend(entries(directory)?.iter().map(|name| directory.join(name)));
        }
        let own = history::read(end.timeline)?;
        let segments = history::files_between(&own, common.redo, end.lsn, xlog::segment_size());
        let histories = own.iter().map(|entry| history::file_name(entry.timeline));
        whole.extend(histories.chain(segments).map(|name| Path::new(wal::DIR).join(name)));

        let mut changed: Vec<_> =
            whole.into_iter().filter(|file| file.is_file()).map(|file| (file, 0)).collect();
        let (mut shared, mut removed) = (Vec::new(), Vec::new());
        for file in relations {
            let own = file.metadata()?.len();
            let Some(length) = source.map_or(Some(own), |lengths| lengths.get(&file).copied()) else {
                removed.push(file);
                continue;
            };
            let length = length - length % block::SIZE as u64;
            if length < own {
                changed.push((file.clone(), length));
            }
            shared.push((file, length.min(own)));
        }
        let redo = Position {
            timeline: history::timeline_at(&own, common.redo).unwrap_or(fork.timeline),
            lsn: common.redo,
        };
        let manifest =
            Manifest { checkpoint: common.location, redo, fork: fork.lsn, end: *end, shared, overwritten };
        Ok(Overwritten { manifest, changed, removed, databases })
    }

    /// `saved_wal` has copies of some WAL files already. A failure does not prevent the rewind, because the cluster may need this node.
    pub fn keep(&self, data: &Path, saved_wal: Option<&Path>, rewind: &Demand) -> Option<Set> {
        let error = match self.write(data, saved_wal, rewind) {
            Ok(set) => return Some(set).inspect(announce),
            Err(error) => replaced::remove_leftovers(data).err().unwrap_or(error),
        };
        if !operator_stop_came() {
            warn_could_not("keep the data that the rewind replaces", &error);
        }
        None
    }

    fn write(&self, data: &Path, saved_wal: Option<&Path>, rewind: &Demand) -> io::Result<Set> {
        let set = replaced::begin(data)?;
        for directory in directories::all().map(PathBuf::from).chain(self.databases.iter().cloned()) {
            replaced::create_directories(&set.join(directory))?;
        }
        let link = |from: &Path, file: &Path| fs::hard_link(from, set.join(file)).is_ok();
        let link_saved = |file: &Path| {
            saved_wal
                .zip(file.strip_prefix(wal::DIR).ok())
                .is_some_and(|(saved, name)| link(&saved.join(name), file))
        };
        let copies: Vec<(&PathBuf, u64)> = (self
            .removed
            .iter()
            .filter(|file| !link(file, file))
            .map(|file| (file, 0)))
        .chain(
            self.changed.iter().filter(|(file, _)| !link_saved(file)).map(|(file, offset)| (file, *offset)),
        )
        .collect();
        check_space(
            copies
                .iter()
                .map(|(file, offset)| Ok(file.metadata()?.len() - offset))
                .sum::<io::Result<u64>>()?,
            rewind,
        )?;
        let mut scan = Scan::new("keeping the replaced data", "files");
        for (file, offset) in copies {
            if operator_stop_came() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            copy_from(file, offset, &set.join(file)).map_err(|error| with_path(file, &error))?;
            scan.advance();
        }
        MANIFEST.within(&set).store(&self.manifest)?;
        exec::sync_file_system(&set)?;
        replaced::finish(data, Kind::Rewind)
    }
}

/// Whether initdb has created the file, outside of the two templates. A catalog that was rewritten counts as an ordinary relation.
fn is_catalog_in_use(Place { database, file, .. }: Place) -> bool {
    /// `Template1DbOid` and `Template0DbOid`.
    const TEMPLATES: [u32; 2] = [1, 4];
    file < pg_sys::FirstNormalObjectId && !TEMPLATES.contains(&database)
}

/// Fails if a set of so many bytes would have to give up its space at once, to the rewind or as on any nearly full disk.
fn check_space(bytes: u64, rewind: &Demand) -> io::Result<()> {
    let Some(disk) = DiskUsage::of_server().into_iter().next() else { return Ok(()) };
    let rest = DiskUsage { free: disk.free.saturating_sub(bytes), ..disk.clone() };
    if replaced::is_too_much(bytes, &rest) || rest.free < rewind.on(&disk.directory)? {
        return Err(io::Error::other(format!("it has {} MB, and only {disk}", bytes >> 20)));
    }
    Ok(())
}

fn copy_from(file: &Path, offset: u64, to: &Path) -> io::Result<()> {
    let mut from = File::open(file)?;
    from.seek(SeekFrom::Start(offset))?;
    io::copy(&mut from, &mut File::create_new(to)?).map(drop)
}
