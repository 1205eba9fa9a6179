//! Everything that precedes pg_rewind. No file of the database changes here, so the node can start as it is after any failure.
//!
//! The preparation first checks that the rewind is possible and permitted. Only then does it save what the rewind will destroy. The discarded WAL
//! and the overwritten data are saved if that is possible, and the rewind continues otherwise.

use std::path::Path;

use biha_core::{Lsn, Position, RepairFailure};
use biha_io::replaced::Set;

use super::common_wal::CommonWal;
use super::lost_hints::LostHints;
use super::{program, removed_wal};
use crate::files::pause_point;
use crate::files::replaced::count_repair;
use crate::lifecycle::data_directory::DataDirectory;
use crate::lifecycle::messages::log;
use crate::lifecycle::repair::disk_error::disk_error;
use crate::lifecycle::repair::disk_space::{self, Demand};
use crate::lifecycle::repair::keeping::keep_lost_wal::{self, Kept};
use crate::lifecycle::repair::keeping::keep_replaced::Overwritten;
use crate::lifecycle::repair::pg_rewind_output::{self, Ending};
use crate::lifecycle::repair::source::files::Lengths;
use crate::lifecycle::repair::source::follower::Follower;
use crate::lifecycle::repair::source::server::{self, Source};
use crate::lifecycle::repair::source::standing::Standings;
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::pg::{control, xlog};
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::LostOutcomes;
use crate::wal::saved_slots;

/// Why a rewind was not begun.
pub enum NotBegun {
    /// An operator has stopped the server.
    Stopped,
    /// For this reason.
    Failed(RepairFailure),
}

impl From<RepairFailure> for NotBegun {
    fn from(why: RepairFailure) -> Self {
        NotBegun::Failed(why)
    }
}

/// A stop interrupts the queries to the source, and their failure is then no reason against the rewind.
fn unless_stopped(why: RepairFailure) -> NotBegun {
    if operator_stop_came() { NotBegun::Stopped } else { NotBegun::Failed(why) }
}

/// What the preparation has found out and saved.
#[derive(Default)]
pub struct Prepared {
    /// The connection string of the server against which this node is rewound.
    pub source: String,
    /// The WAL that the rewind will discard, if it was kept.
    pub kept_wal: Option<Kept>,
    /// The data that the rewind will overwrite, if it was kept.
    pub replaced: Option<Set>,
    pub common_wal: CommonWal,
    /// The fork from which the footprint was recorded.
    pub fork: Option<Position>,
    pub hints: LostHints,
}

/// Prepares a rewind against the neighbor, which is a follower at this site. If there is none, or if that fails, the source is the leader.
pub fn prepare(
    data: &DataDirectory,
    leader: &str,
    neighbor: Option<&Follower>,
) -> Result<Prepared, NotBegun> {
    if let Some(Follower { id, conninfo }) = neighbor {
        log(&format!("rewinding against node {id}, which is at this site"), None);
        match prepare_against(data, conninfo) {
            Err(NotBegun::Failed(why)) => {
                log(&format!("rewinding against the leader instead: {}", why.text), None)
            }
            other => return other,
        }
    }
    prepare_against(data, leader)
}

fn prepare_against(data: &DataDirectory, conninfo: &str) -> Result<Prepared, NotBegun> {
    let source = Source { conninfo };
    let standings = check_preconditions(data, &source).map_err(unless_stopped)?;

    // Find where the two histories have diverged.
    let search =
        program::find_fork(data.path(), conninfo).map_err(|error| disk_error("watch pg_rewind", &error))?;
    let fork = match pg_rewind_output::fork(&search.log) {
        _ if search.stop => return Err(NotBegun::Stopped),
        Some(fork) => fork,
        // pg_rewind has found nothing to do. Its real run will give the reason.
        None if search.success => return Ok(Prepared { source: conninfo.to_owned(), ..Prepared::default() }),
        None => return Err(search.failure().into()),
    };

    // Check that the files of this node and the WAL of the source lead to a consistent database.
    let control = control::read()
        .ok_or_else(|| RepairFailure { text: "the control file is corrupt".into(), transient: false })?;
    let checkpoint = pg_rewind_output::common_checkpoint(&search.log);
    check_restartpoint(control.checkpoint, checkpoint, fork, &search)?;
    let common_wal = CommonWal::find(fork, checkpoint, &control).unwrap_or_default();
    let first_needed_segment = match common_wal.first_copied {
        0 => xlog::segment_size().containing(fork.lsn),
        first => first,
    };
    check_wal(&source, first_needed_segment).map_err(unless_stopped)?;

    // Read the WAL that will be discarded, and check that the source has the data that pg_rewind will take from there.
    let (footprint, discarded) = Footprint::extended(fork);
    if discarded.is_none() && removed_wal::restore(fork, &control) {
        return prepare_against(data, conninfo);
    }
    if let Some(wal) = &discarded
        && standings.requires_history_check()
    {
        source.check_history_for_rewind(&footprint, wal, &control).map_err(unless_stopped)?;
    }

    // List what pg_rewind will overwrite, and the hint bits that it will overlook.
    let (lengths, demand) = measure(data.path(), &source, &common_wal).map_err(unless_stopped)?;
    let overwritten = Overwritten::list(Some(&lengths), &footprint, discarded.as_ref(), &control)
        .map_err(unless_stopped)?;
    let listing_error = |error| disk_error("list what the discarded WAL has changed", &error);
    let outcomes = match discarded {
        Some(wal) => LostOutcomes::find(wal, &control).map_err(listing_error)?,
        None => LostOutcomes::default(),
    };
    let hints = LostHints::locate(outcomes, &source).map_err(unless_stopped)?;

    // These checks can take minutes, in which a comparison may have found a difference.
    pause_point::reach("rewind-prepared");
    source.check_may_overwrite().map_err(|why| unless_stopped(why.into()))?;

    // Save what the verification needs, and what the rewind will destroy.
    footprint.save().map_err(listing_error)?;
    saved_slots::save(Some(fork)).map_err(|error| disk_error("save the replication slots", &error))?;
    count_repair(data.path()).map_err(|error| disk_error("record the repair", &error))?;
    let kept_wal = keep_lost_wal::keep_before("the rewind", data.path(), control.timeline, fork)
        .map_err(|keep_lost_wal::Stopped| NotBegun::Stopped)?;
    demand.make_room("the rewind")?;
    let saved_wal = kept_wal.as_ref().map(Kept::directory);
    let replaced = overwritten.and_then(|files| files.keep(data.path(), saved_wal, &demand));
    if replaced.is_none() && operator_stop_came() {
        return Err(NotBegun::Stopped);
    }
    Ok(Prepared { source: conninfo.to_owned(), kept_wal, replaced, common_wal, fork: Some(fork), hints })
}

/// The checks that need no knowledge of the fork. Returns the standings of both nodes.
fn check_preconditions(data: &DataDirectory, source: &Source<'_>) -> Result<Standings, RepairFailure> {
    data.check_movable().map_err(|error| disk_error("move the database's files", &error))?;
    disk_space::check_for_rewind(data.path())?;
    let standings = source.check_may_overwrite()?;
    if server::checksums_differ(source.conninfo)? {
        let text =
            "data checksums are enabled on only one of the leader and this node, which a rewind cannot fix";
        return Err(RepairFailure { text: text.into(), transient: false });
    }
    Ok(standings)
}

/// Fails unless the data files, whose last checkpoint is `own`, are known to have all changes before the last common checkpoint.
///
/// Recovery that never became consistent may have skipped its restartpoints. pg_rewind would lose the changes since the last one.
fn check_restartpoint(
    own: Lsn,
    common: Option<Position>,
    fork: Position,
    search: &Ending,
) -> Result<(), RepairFailure> {
    match common {
        Some(common) if own < common.lsn => {
            let text = "the data files are older than the last checkpoint that this node has in common with the source";
            Err(RepairFailure { text: text.into(), transient: false })
        }
        Some(_) => Ok(()),
        // A dry run that has succeeded without a checkpoint has found nothing to rewind. One that has failed may only lack the archive.
        None if search.success || own >= fork.lsn => Ok(()),
        None => Err(search.failure()),
    }
}

/// Fails if the source has removed WAL without which the rewound server would never become consistent. An archive does not help, because
/// the server reads no archive before it follows, and would replay its own discarded WAL meanwhile.
fn check_wal(source: &Source<'_>, first_segment: u64) -> Result<(), RepairFailure> {
    if source.has_segment(first_segment)? {
        return Ok(());
    }
    let text = "the source no longer has the WAL from the point where the two histories diverged";
    Err(RepairFailure { text: text.into(), transient: false })
}

/// The lengths of the source's relation files, and the disk space that the rewind needs for those files and for the WAL.
fn measure(data: &Path, source: &Source<'_>, wal: &CommonWal) -> Result<(Lengths, Demand), RepairFailure> {
    let lengths = source.relation_lengths()?;
    let wal_bytes = source.wal_bytes_from(wal.first_copied)?;
    let demand = Demand::of_rewind(data, &lengths, &source.tablespaces()?, wal_bytes)
        .map_err(|error| disk_error("determine the free disk space", &error))?;
    Ok((lengths, demand))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_checkpoint_passes_only_if_it_cannot_be_newer_than_the_data_files() {
        let fork = Position { timeline: 1, lsn: Lsn(0x300) };
        let found = "pg_rewind: rewinding from last common checkpoint at 0/200 on timeline 1\n";
        let failed = "pg_rewind: error: could not find previous WAL record at 0/280\n";
        for (own, log, success, passes) in [
            (0x200, found, false, true),
            (0x100, found, false, false),
            (0x100, failed, false, false),
            (0x100, "", false, false),
            (0x300, failed, false, true),
            (0x100, "pg_rewind: no rewind required\n", true, true),
        ] {
            let status = "an exit status".to_owned();
            let search =
                Ending { log: log.to_owned(), success, status, killed: false, stop: false, given_up: None };
            let common = pg_rewind_output::common_checkpoint(log);
            assert_eq!(check_restartpoint(Lsn(own), common, fork, &search).is_ok(), passes, "{own:X} {log}");
        }
    }
}
