//! A rewind of a node whose WAL after the fork has not reached its data files: a delayed follower, which keeps its delay, or a crashed
//! leader. Only that WAL is discarded.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{Diagnostic, Position, Repaired};

use super::disk_error::disk_error;
use super::disk_space::Demand;
use super::keeping::keep_lost_wal::{self, Kept};
use super::keeping::keep_replaced::Overwritten;
use super::result;
use crate::files::pause_point;
use crate::files::{self, replaced, slot_directory, sync_directory};
use crate::lifecycle::messages::log;
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::pg::control::{self, ControlFile, State};
use crate::pg::xlog;
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::Discarded;
use crate::wal::{self, archive_status, summaries, tail};

/// Whether this standby has provably never replayed past `fork`. pg_rewind would then find nothing to do, so `biha.autowaltrim` does
/// not apply.
pub fn was_never_replayed(fork: Position) -> bool {
    let is_before =
        |file: &ControlFile| file.state == State::ShutDownInRecovery && file.is_consistent_at(fork.lsn);
    control::read().filter(is_before).is_some_and(|file| {
        let refuse = |reason: &Diagnostic| log(&format!("cannot trim the WAL after {fork}: {reason}"), None);
        tail::examine(&file, fork, || ()).inspect_err(refuse).is_ok()
    })
}

/// [`discard_after`] for a crashed leader. Like pg_rewind, it also drops the replication slots, which may point beyond the fork.
pub fn trim_after_crash(fork: Position) {
    log("trimming the WAL before the restart in place", None);
    pause_point::reach("trim-slots");
    match wal::saved_slots::save(Some(fork)).and_then(|()| drop_slots()) {
        Ok(()) => discard_after(fork),
        Err(error) => result::write(Err(&disk_error("drop the replication slots", &error))),
    }
}

/// Drops all replication slots, and the snapshots of logical decoding, whose names have an LSN but no timeline.
fn drop_slots() -> io::Result<()> {
    let (slots, snapshots) = (Path::new(slot_directory::DIR), Path::new("pg_logical/snapshots"));
    for name in files::entries(slots)? {
        slot_directory::drop_slot(name)?;
    }
    sync_directory(slots)?;
    files::remove_contents(snapshots)?;
    sync_directory(snapshots)
}

/// Saves the WAL after `fork`, removes it from pg_wal, and notes the result for the next start.
pub fn discard_after(fork: Position) {
    let run = |data: &Path| {
        pause_point::reach("trim-save");
        let Ok(saved_wal) = keep_lost_wal::keep_before("the rewind", data, fork.timeline, fork) else {
            return Ok(false);
        };
        let (footprint, discarded) = Footprint::extended(fork);
        footprint.save()?;
        keep_commits(data, &footprint, discarded, saved_wal.as_ref().map(Kept::directory))?;
        if operator_stop_came() {
            return Ok(false);
        }
        pause_point::reach("trim-cut");
        let removed = summaries::discard_after(&data.join(wal::DIR), fork)?;
        if removed > 0 {
            let hint = "If the WAL before the fork cannot be summarized again, the next incremental backup of this node is refused.";
            log(&format!("removed {removed} WAL summaries that include WAL after {fork}"), Some(hint));
        }
        truncate(&data.join(wal::DIR), fork, xlog::segment_size()).map(|()| true)
    };
    match std::env::current_dir().and_then(|data| run(&data)) {
        // An operator has stopped the server.
        Ok(false) => {}
        Ok(true) => {
            pause_point::reach("trim-result");
            log(&format!("discarded the WAL after {fork}, which had not been replayed"), None);
            result::write(Ok(Repaired::Rewound));
        }
        Err(error) => result::write(Err(&disk_error("discard the WAL after the fork", &error))),
    }
}

/// Keeps the same data as before pg_rewind, if the WAL has commits. The discarded WAL alone does not show their rows. A delayed follower
/// keeps nothing, because its files may be older than the last checkpoint before the fork.
fn keep_commits(
    data: &Path,
    footprint: &Footprint,
    discarded: Option<Discarded>,
    saved_wal: Option<&Path>,
) -> io::Result<()> {
    let discarded = discarded.filter(|wal| !wal.revocable.is_empty());
    let Some((discarded, control)) = discarded.zip(control::read().filter(ControlFile::needs_crash_recovery))
    else {
        return Ok(());
    };
    let listed = Overwritten::list(None, footprint, Some(&discarded), &control)
        .map_err(|why| io::Error::other(why.text))?;
    if let Some(files) = listed {
        replaced::count_repair(data)?;
        files.keep(data, saved_wal, &Demand::default());
    }
    Ok(())
}

/// Ends the WAL of the timeline at `end`. The newest files are removed first, so that an interruption leaves no gap.
fn truncate(directory: &Path, end: Position, segment_size: SegmentSize) -> io::Result<()> {
    let mut later: Vec<String> =
        files::entries(directory)?.into_iter().filter_map(|name| name.into_string().ok()).collect();
    let begins_from = |name: &str, first: u64| {
        segment_size
            .parse(name)
            .is_some_and(|name| name.timeline == end.timeline && !name.is_partial && name.number >= first)
    };
    let offset = segment_size.offset(end.lsn);
    // The archive may already have a segment with its former contents, and would refuse the shortened one.
    for name in later.iter().filter(|name| begins_from(name, segment_size.containing(end.lsn))) {
        archive_status::withdraw_in(directory, name)?;
    }
    later.retain(|name| begins_from(name, segment_size.following(end.lsn)));
    later.sort_unstable();
    for name in later.iter().rev() {
        fs::remove_file(directory.join(name))?;
        pause_point::reach("trim-segment");
    }
    sync_directory(directory)?;
    if offset == 0 {
        return Ok(());
    }
    let name = segment_size.file_containing(end.timeline, end.lsn);
    let file = File::options().write(true).open(directory.join(name))?;
    let length = usize::try_from(segment_size.bytes() - offset).map_err(io::Error::other)?;
    file.write_all_at(&vec![0; length], offset)?;
    file.sync_all()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use biha_core::Lsn;

    use super::*;

    #[test]
    fn only_the_wal_of_the_timeline_after_the_fork_is_discarded() {
        const SEGMENTS: SegmentSize = SegmentSize::SMALLEST;
        const SIZE: u64 = SEGMENTS.bytes();
        for offset in [0, 40] {
            let wal = tempfile::tempdir().unwrap();
            let path = |timeline, number| wal.path().join(SEGMENTS.file_name(timeline, number));
            for (timeline, number) in [(1, 6), (2, 4), (2, 5), (2, 6)] {
                fs::write(path(timeline, number), vec![7; SIZE as usize]).unwrap();
            }
            let notes = wal.path().join("archive_status");
            fs::create_dir(&notes).unwrap();
            let ready = [4, 5, 6].map(|number| notes.join(SEGMENTS.file_name(2, number) + ".ready"));
            ready.iter().for_each(|note| fs::write(note, "").unwrap());
            truncate(wal.path(), Position { timeline: 2, lsn: Lsn(5 * SIZE + offset) }, SEGMENTS).unwrap();
            assert_eq!(ready.map(|note| note.exists()), [true, false, false]);
            let kept = |timeline, number| {
                let bytes = fs::read(path(timeline, number)).ok()?;
                Some((bytes.iter().filter(|byte| **byte == 7).count() as u64, bytes.len() as u64))
            };
            assert_eq!([kept(1, 6), kept(2, 4), kept(2, 6)], [Some((SIZE, SIZE)), Some((SIZE, SIZE)), None]);
            assert_eq!(kept(2, 5), (offset > 0).then_some((offset, SIZE)));
        }
    }
}
