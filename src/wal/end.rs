//! Where this node's WAL ends. It is read from the WAL itself, once nothing is being received any more: PostgreSQL's
//! counters in shared memory may say too little or too much.

use std::io;
use std::path::Path;

use biha_core::wal::Flushed;
use biha_core::{Diagnostic, HistoryEntry, Position, Timeline};

use super::history;
use crate::pg::recovery;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::wal::walreceiver;

/// Where WAL ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// Timeline of the last record, end of the last complete record.
    pub position: Position,
    /// The last record is a shutdown checkpoint: the leader that wrote it was stopped cleanly, and nothing follows.
    pub complete: bool,
}

/// Why the end of the WAL is unknown.
#[derive(Debug, thiserror::Error)]
pub enum EndError {
    #[error("replay has not begun")]
    NotBegun,
    /// The file with the record that ends here is missing or corrupt.
    #[error("could not read the WAL before {0}")]
    Unreadable(Position),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<EndError> for Diagnostic {
    fn from(error: EndError) -> Diagnostic {
        Diagnostic::of(error)
    }
}

/// Reads on from the replay position to the end of the local WAL, also onto newer timelines that were received but not
/// replayed yet. Fails if replay has not begun, or if the WAL cannot be read.
pub fn find() -> Result<End, EndError> {
    let replayed = recovery::replayed().ok_or(EndError::NotBegun)?;
    let files = Files::of_server(super::DIR);
    let from = received_record(&files, replayed, walreceiver::received()).unwrap_or(replayed);
    find_after(&files, from)
}

/// Checks the WAL after `from`, which a standby has sent. That standby may not have replayed it, so it can be corrupt. [`find`] ends
/// before the first invalid record from then on. No WAL receiver may run.
pub fn verify_fetched(from: Position) -> Result<(), EndError> {
    // A restartpoint may have removed WAL that was replayed meanwhile.
    let from = recovery::replayed().map_or(from, |replayed| replayed.max(from));
    let valid = find_after(&Files::of_server(super::DIR), from)?.position;
    if valid < find()?.position {
        pgrx::log!("the fetched WAL is corrupt after {valid}");
        walreceiver::forget_after(valid.lsn);
    }
    Ok(())
}

/// The end of a record in the segment that was received last, if more than one segment waits for its replay. An election must
/// not wait until gigabytes are read. What the WAL receiver has flushed came from a leader without a gap, so it need not be
/// checked again; only the end may lie further than the receiver says.
fn received_record(files: &Files, replayed: Position, received: Flushed) -> Option<Position> {
    let size = files.segment_size;
    let segment = size.start(size.ending_at(received.lsn));
    if received.timeline != replayed.timeline || segment <= size.end(size.containing(replayed.lsn)) {
        return None;
    }
    // Where a newer timeline is known, the WAL may have gone on there before this record.
    if max_timeline(&files.directory, replayed.timeline).ok()? != replayed.timeline {
        return None;
    }
    let own = history::read_as_postgresql_in(&files.directory, replayed.timeline).ok()?;
    let mut reader = WalReader::new(files.clone(), own)?;
    let record = reader.seek_first(segment).then(|| reader.next()).flatten()?;
    (record.end <= received.lsn).then_some(Position { lsn: record.end, ..replayed })
}

/// The same for any WAL files, from the end of one of their records.
pub fn find_after(files: &Files, from: Position) -> Result<End, EndError> {
    let directory = &files.directory;
    let own = history::read_as_postgresql_in(directory, from.timeline)?;
    let mut furthest = follow(files, &own, from);
    let timelines = history::timelines_in(directory)?;
    for newer in timelines.into_iter().filter(|timeline| *timeline > from.timeline) {
        let chain = history::read_as_postgresql_in(directory, newer)?;
        if !history::contains(&chain, from) {
            continue;
        }
        // The first segment of this newer timeline repeats what its parent wrote into that segment. So its WAL can
        // be read on from a position on the parent, and its end counts if it lies further.
        if let Ok(end) = follow(files, &chain, from)
            && furthest.as_ref().map_or(true, |furthest| end.position > furthest.position)
        {
            furthest = Ok(end);
        }
    }
    furthest
}

/// Highest timeline number that this directory has a history file for, also an empty one; at least `own`.
pub fn max_timeline(directory: &Path, own: Timeline) -> Result<Timeline, EndError> {
    let timelines = history::timelines_in(directory)?;
    Ok(timelines.last().map_or(own, |newest| own.max(*newest)))
}

/// Follows one history from `from`, the end of a record, to where the valid WAL ends.
fn follow(files: &Files, chain: &[HistoryEntry], from: Position) -> Result<End, EndError> {
    let mut reader =
        WalReader::new(files.clone(), chain.to_vec()).ok_or(io::Error::from(io::ErrorKind::OutOfMemory))?;
    let last = reader.seek(from.lsn);
    if last.is_none() && !reader.seek_segment_start(from.lsn) {
        return Err(EndError::Unreadable(from));
    }
    let end = End { position: from, complete: last.is_some_and(|record| record.shutdown_checkpoint) };
    Ok(read_on(&mut reader, chain).unwrap_or(end))
}

/// Reads all records that follow, and returns where the last one ends; `None` if none follows.
pub fn read_on(reader: &mut WalReader, chain: &[HistoryEntry]) -> Option<End> {
    let mut end = None;
    while let Some(record) = reader.next() {
        let timeline = history::timeline_at(chain, record.start)?;
        let position = Position { timeline, lsn: record.end };
        end = Some(End { position, complete: record.shutdown_checkpoint });
    }
    end
}
