//! Keeps a follower from receiving the last segment twice more after a change of leader, once on each timeline. Synchronous commits would
//! wait for that, for seconds on a slow link.
//!
//! The WAL before the replay position is on this node's disk. So the stream of the old timeline begins at the last replayed page. The first
//! file of the new timeline is copied from the old timeline's file, as in a promotion, and its stream begins at that page too. In every other
//! case the whole segment is received, which also replaces corrupt WAL.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{Lsn, Position, Timeline};

use super::{DIR, history};
use crate::pg::walreader::{Files, WalReader};
use crate::pg::{recovery, xlog};

/// The temporary name of the copy. PostgreSQL removes files with this prefix after a crash.
const UNFINISHED: &str = "xlogtemp.biha_receiver";

/// Called in the WAL receiver. Returns where the stream is to begin that PostgreSQL has requested from the start of a segment.
pub fn first_needed(requested: Position, source_timeline: Timeline) -> Lsn {
    let size = xlog::segment_size();
    let is_in_segment = |end: &Position| end.lsn > requested.lsn && size.round_down(end.lsn) == requested.lsn;
    let Some(replayed) = recovery::replayed().filter(is_in_segment) else { return requested.lsn };
    if replayed.timeline >= source_timeline {
        return requested.lsn;
    }
    match provide_beginning(requested, replayed) {
        // An empty stream would not close the segment's file, and PostgreSQL would later archive that incomplete file.
        Ok(true) => Lsn((replayed.lsn.0 - 1) / xlog::PAGE * xlog::PAGE),
        Ok(false) => requested.lsn,
        Err(error) => {
            pgrx::log!("could not reuse the local WAL before {replayed}: {error}");
            requested.lsn
        }
    }
}

/// Returns whether the requested timeline's file durably has all WAL of its segment before `replayed`.
fn provide_beginning(requested: Position, replayed: Position) -> io::Result<bool> {
    // A file is written in order, so it has all earlier WAL if it has the last record. Replay may have read another timeline's file.
    let reader = WalReader::new(Files::of_server(DIR), history::read(replayed.timeline)?);
    let Some(mut reader) = reader else { return Ok(false) };
    if reader.seek(replayed.lsn).is_none() {
        return Ok(false);
    }
    if requested.timeline == replayed.timeline {
        return Ok(true);
    }
    let (size, directory) = (xlog::segment_size(), Path::new(DIR));
    let name = size.file_containing(requested.timeline, requested.lsn);
    let chain = history::read_as_postgresql(requested.timeline)?;
    let forks_here =
        history::contains(&chain, replayed) && chain.last().is_some_and(|entry| entry.fork == replayed.lsn);
    // Nothing is known about a file that an earlier stream has left.
    if !forks_here || directory.join(&name).try_exists()? {
        return Ok(false);
    }
    // The file may have been damaged since its replay.
    if !reader.is_valid(requested.lsn..replayed.lsn) {
        return Ok(false);
    }
    let mut content = vec![0; usize::try_from(size.offset(replayed.lsn)).map_err(io::Error::other)?];
    let parent = File::open(directory.join(size.file_containing(replayed.timeline, requested.lsn)))?;
    parent.read_exact_at(&mut content, 0)?;
    super::write_segment(UNFINISHED, &name, &content)?;
    Ok(true)
}
