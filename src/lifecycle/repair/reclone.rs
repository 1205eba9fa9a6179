//! A new copy of the leader between two lives of one postmaster, for a node that cannot follow and cannot be rewound.
//!
//! The copy is made inside the data directory, and completed there. Then the database's files in it replace those of
//! the data directory ([`crate::lifecycle::data_directory`]). Whenever this is cut short, either the old database is as
//! it was, or the next start puts the new one in its place.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use biha_core::{Diagnostic, Position, RepairFailure, Timeline, TimelineEntry, failure};

use super::disk_error::disk_error;
use super::disk_space::Demand;
use super::keeping::keep_lost_wal::{self, Kept};
use super::keeping::keep_replaced;
use super::source::files::Lengths;
use super::source::follower;
use super::source::server::{CopySlot, Facts, Failure, Source, Version};
use super::{disk_space, result};
use crate::files::{remove_contents, remove_tree, replaced, state_files};
use crate::lifecycle::data_directory::{DataDirectory, Stage, version_0_1, wal_and_tablespaces};
use crate::lifecycle::messages::{log, warn_could_not};
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::pg::control;
use crate::wal::{self, history};

/// Files of which at least one is missing if pg_basebackup was cut short.
const COMPLETE: [&str; 4] = ["PG_VERSION", "global/pg_control", "backup_label", "backup_manifest"];

/// The database that the copy replaces.
#[derive(Clone, Copy)]
enum OldDatabase {
    /// It is whole, and its WAL ends here. WAL that only this node has is to be kept.
    Whole(Position),
    /// A rewind of it was cut short. That has kept the WAL already.
    HalfRewound,
}

/// Replaces the database in this process's working directory by a copy of the one at `source`, a connection string of
/// keywords and values. The server must have been shut down cleanly, and its WAL end at `end`. The result is noted for
/// the next start.
pub fn run(source: &str, end: Position) {
    disk_space::note_needed(None);
    let why = match replace(OldDatabase::Whole(end), &Source { conninfo: source }) {
        Ok(()) | Err(Failure::Stopped) => return,
        Err(Failure::Failed(why)) => why,
        Err(Failure::Full { text, needed }) => {
            disk_space::note_needed(Some(needed));
            RepairFailure { text, transient: true }
        }
    };
    let text = format!("the re-clone failed, and the data directory is unchanged: {}", why.text);
    log(&text, None);
    result::write(Err(&why));
}

/// Like [`run`], for a data directory that is a stub because a rewind was cut short.
pub fn after_rewind(source: &str) -> Result<(), Failure> {
    replace(OldDatabase::HalfRewound, &Source { conninfo: source })
}

/// Like [`run`], for a server that cannot start. A failure is not noted.
pub fn after_failed_replay(source: &str, end: Position) -> Result<(), Failure> {
    replace(OldDatabase::Whole(end), &Source { conninfo: source })
}

/// Removes what rewinds and re-clones have left. To be called at each start on a whole data directory.
pub fn remove_leftovers() {
    let removed = DataDirectory::current().and_then(|data| {
        remove_copy(&data)?;
        wal_and_tablespaces::remove_half_rewound(data.path())?;
        version_0_1::remove_leftovers(data.path())
    });
    removed.unwrap_or_else(|error| warn_could_not("remove what a rewind or a re-clone has left", &error));
}

/// Removes a copy that has not replaced the database, whole or not.
fn remove_copy(data: &DataDirectory) -> io::Result<()> {
    data.discard(Stage::Copying)?;
    replaced::remove_leftovers(data.path())?;
    wal_and_tablespaces::remove_unfinished_copy(data.path())
}

fn replace(old: OldDatabase, source: &Source<'_>) -> Result<(), Failure> {
    let data = DataDirectory::current().map_err(|e| disk_error("find the data directory", &e))?;
    data.check_movable().map_err(|e| disk_error("replace the database's files", &e))?;
    remove_copy(&data).map_err(|e| disk_error("remove what an earlier re-clone has left", &e))?;
    let remove_copy_or_warn = || {
        remove_copy(&data)
            .unwrap_or_else(|error| warn_could_not("remove what is left of the re-clone", &error));
    };
    let kept = copy(&data, old, source).inspect_err(|_| remove_copy_or_warn())?;
    log("replacing the database files with the copy", None);
    match keep_replaced::before_reclone(&data).and_then(|()| data.replace_by_copy(result::COPIED)) {
        Ok(()) => log("the data directory was replaced by a copy of the leader's", None),
        // The old database is still in its place.
        Err(error) if data.has(Stage::Copying) => {
            keep_lost_wal::remove_unneeded(kept.as_ref());
            remove_copy_or_warn();
            return Err(disk_error("complete the copy", &error).into());
        }
        Err(error) => warn_could_not("move the copy into place, which the next start will do", &error),
    }
    Ok(())
}

/// Makes a whole copy of the leader, or of a follower that is as new, beside the old database, and keeps the WAL that the leader does
/// not have.
fn copy(data: &DataDirectory, old: OldDatabase, source: &Source<'_>) -> Result<Option<Kept>, Failure> {
    let leader = source.facts()?;
    leader.check(&known_version()?)?;
    let standings = source.check_may_overwrite()?;
    let found = source.tablespaces()?;
    let own_directory =
        |oid: &str, theirs: &Path| wal_and_tablespaces::tablespace_of_copy(data.path(), oid, theirs);
    // A re-clone is the remedy if the members lack the privileges for this list. The data directory must then have space for everything.
    let lengths =
        if found.is_empty() { Lengths::new() } else { source.relation_lengths().unwrap_or_default() };
    let sizes = found
        .iter()
        .map(|(oid, theirs)| (own_directory(oid, theirs), disk_space::bytes_in_tablespace(&lengths, oid)));
    let demand = Demand::of_copy(data.path(), leader.bytes, &sizes.collect::<Vec<_>>())
        .map_err(|e| disk_error("determine the free disk space", &e))?;
    if let OldDatabase::HalfRewound = old {
        free_disk_space(data, &demand)?;
    }
    demand.check(data.path(), &[])?;
    source.prepare_slot()?;
    let wal = wal_and_tablespaces::wal_of_copy(data.path()).map_err(|e| disk_error("find the WAL", &e))?;
    let tablespaces: Vec<(PathBuf, PathBuf)> =
        found.iter().map(|(oid, theirs)| (theirs.clone(), own_directory(oid, theirs))).collect();
    fail_if_stopped()?;
    let new = data.at(Stage::Copying);
    let make_copy = |source: &Source<'_>, slot| {
        demand.make_room("the re-clone")?;
        source.copy(slot, &new, Some(&wal), &tablespaces)?;
        fail_if_stopped()?;
        // A copy can take hours, in which a comparison may have found a difference.
        source.check_may_overwrite()?;
        Ok(check_complete(&new, &leader)?)
    };
    let timeline = match copy_follower(data, source, make_copy)? {
        Some(timeline) => timeline,
        None => {
            // No third copy is known to be usable, so the two copies are worth reading completely.
            if let OldDatabase::Whole(end) = old
                && standings.requires_history_check()
            {
                let checked = source.check_history_for_reclone(end, leader.version.timeline);
                fail_if_stopped()?;
                checked?;
            }
            log(&format!("re-cloning from the leader into \"{}\"", new.display()), None);
            make_copy(source, CopySlot::Own)?
        }
    };
    let kept = match old {
        OldDatabase::Whole(end) => keep_slots_and_wal(&new, timeline, data.path(), end)?,
        _ => None,
    };
    fail_if_stopped().inspect_err(|_| keep_lost_wal::remove_unneeded(kept.as_ref()))?;
    Ok(kept)
}

/// Has a follower copied, to spare the leader. Returns the copy's timeline, or `None` if the leader must be copied.
fn copy_follower(
    data: &DataDirectory,
    leader: &Source<'_>,
    make_copy: impl Fn(&Source<'_>, CopySlot) -> Result<Timeline, Failure>,
) -> Result<Option<Timeline>, Failure> {
    let Some(follower) = follower::find(leader)? else { return Ok(None) };
    let id = follower.id;
    log(
        &format!("re-cloning from node {id}, a follower, into \"{}\"", data.at(Stage::Copying).display()),
        None,
    );
    match make_copy(&Source { conninfo: &follower.conninfo }, CopySlot::Temporary) {
        Ok(timeline) => return Ok(Some(timeline)),
        Err(Failure::Failed(why)) => log(&format!("node {id} could not be copied: {}", why.text), None),
        Err(why) => return Err(why),
    }
    remove_copy(data).map_err(|e| disk_error("remove what is left of that copy", &e))?;
    Ok(None)
}

fn fail_if_stopped() -> Result<(), Failure> {
    if operator_stop_came() { Err(Failure::Stopped) } else { Ok(()) }
}

/// Removes the half rewound database if the copy needs its space, and only if the copy then fits. It may be all that is
/// left of this database anywhere. Otherwise it is kept with the replaced data.
fn free_disk_space(data: &DataDirectory, demand: &Demand) -> Result<(), Failure> {
    if demand.check(data.path(), &[]).is_ok() {
        return Ok(());
    }
    let mut directories = wal_and_tablespaces::half_rewound(data.path())
        .map_err(|e| disk_error("determine the disk space that the rewind has left", &e))?;
    directories.push(data.at(Stage::Rewinding));
    let of_version_0_1 = version_0_1::half_rewound(data.path());
    let all: Vec<PathBuf> = directories.iter().chain(&of_version_0_1).cloned().collect();
    match demand.check(data.path(), &all) {
        Err(Failure::Full { text, needed }) => {
            return Err(Failure::Full { text: format!("{text}, with what the rewind has left"), needed });
        }
        checked => checked?,
    }
    // The directories stay: their names say that the data directory is a stub.
    directories
        .iter()
        .try_for_each(|path| remove_contents(path))
        .and_then(|()| of_version_0_1.map_or(Ok(()), |path| remove_tree(&path)))
        .map_err(|e| disk_error("remove what the rewind has left", &e))?;
    Ok(())
}

/// This node's database system, and the newest elected leader's timeline that it knows of.
fn known_version() -> Result<Version, Diagnostic> {
    let system_identifier = control::read().ok_or("this node's control file is corrupt")?.system_identifier;
    let state = state_files::load_state(system_identifier);
    let timeline = newest_elected(&state.map_err(Diagnostic::of)?.timelines);
    Ok(Version { system_identifier, timeline })
}

/// The newest timeline that was opened by an elected leader: its number is that leader's term. One that was opened by
/// hand says nothing about who is newer.
fn newest_elected(timelines: &BTreeMap<Timeline, TimelineEntry>) -> Timeline {
    timelines
        .iter()
        .filter(|(number, entry)| entry.term.0 == **number)
        .map(|(number, _)| *number)
        .max()
        .unwrap_or(0)
}

/// Returns the copy's timeline. Fails if the copy is not a whole base backup, is of another database system, or of an
/// older leader than this one, or than one that this node knows of.
fn check_complete(new: &Path, leader: &Facts) -> Result<Timeline, Diagnostic> {
    if let Some(name) = missing_file(new) {
        return Err(failure!("the copy lacks file \"{name}\""));
    }
    let path = CString::new(new.as_os_str().as_bytes()).map_err(Diagnostic::of)?;
    let file = control::read_in(&path).ok_or("the copy's control file is corrupt")?;
    let copied = Version { system_identifier: file.system_identifier, timeline: file.timeline };
    copied.check(&leader.version)?;
    copied.check(&known_version()?)?;
    Ok(file.timeline)
}

/// A file that a whole base backup has, and this one lacks.
fn missing_file(new: &Path) -> Option<&'static str> {
    COMPLETE.into_iter().find(|name| !new.join(name).exists())
}

/// Keeps the replication slots, and that part of the WAL of `data`, which ends at `end`, that the leader's copy in `new` lacks.
fn keep_slots_and_wal(
    new: &Path,
    timeline: Timeline,
    data: &Path,
    end: Position,
) -> Result<Option<Kept>, Failure> {
    // Without its own history file, all WAL of this node counts as lost, so that the loss is recorded.
    let own = history::read_in(&data.join(wal::DIR), end.timeline)
        .unwrap_or_else(|_| history::without_ancestors(end.timeline));
    let leaders = history::read_in(&new.join(wal::DIR), timeline);
    let fork = leaders.map(|leader| history::fork(&own, end.lsn, &leader)).unwrap_or_else(|error| {
        warn_could_not("check whether there is WAL that only this node has", &error);
        None
    });
    // A re-clone is the remedy for unreadable files, so it does not depend on them.
    wal::saved_slots::save(fork).unwrap_or_else(|error| warn_could_not("save the replication slots", &error));
    fork.map_or(Ok(None), |fork| keep_lost_wal::keep_before("the re-clone", data, end.timeline, fork))
        .map_err(|keep_lost_wal::Stopped| Failure::Stopped)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_timelines_that_were_elected_tell_who_is_newer() {
        let entry = |term| TimelineEntry {
            term: biha_core::Term(term),
            leader: biha_core::NodeId(1),
            fork: biha_core::Lsn(0),
        };
        assert_eq!(newest_elected(&BTreeMap::new()), 0);
        let by_hand = entry(0);
        assert_eq!(newest_elected(&[(3, entry(3)), (6, entry(6)), (7, by_hand)].into()), 6);
    }

    #[test]
    fn half_a_base_backup_is_none() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("global")).unwrap();
        for name in COMPLETE {
            assert_eq!(missing_file(directory.path()), Some(name));
            fs::write(directory.path().join(name), "").unwrap();
        }
        assert_eq!(missing_file(directory.path()), None);
    }
}
