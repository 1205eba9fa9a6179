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
use crate::board;
use crate::pg::wal::walreader::{Files, WalReader};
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
        Ok(true) => last_page(replayed.lsn),
        Ok(false) => requested.lsn,
        Err(error) => {
            pgrx::log!("could not reuse the local WAL before {replayed}: {error}");
            requested.lsn
        }
    }
}

/// Returns whether the requested timeline's file durably has all WAL of its segment before `replayed`.
fn provide_beginning(requested: Position, replayed: Position) -> io::Result<bool> {
    let Some(mut reader) = reader_of_file(replayed)? else { return Ok(false) };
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
    let unfinished = directory.join(UNFINISHED);
    let prepared = board::agent().prepared_segment.take().filter(|end| {
        end.timeline == replayed.timeline && end.lsn > requested.lsn && end.lsn <= replayed.lsn
    });
    let from = prepared.map_or(requested.lsn, |end| last_page(end.lsn));
    if prepared != Some(replayed) {
        let Some(content) = read_valid(&mut reader, from, replayed)? else { return Ok(false) };
        if prepared.is_some() {
            let file = File::options().write(true).open(&unfinished)?;
            file.write_all_at(&content, size.offset(from))?;
            file.sync_data()?;
        } else {
            super::write_unfinished_segment(&unfinished, &content)?;
        }
    }
    super::install_segment(&unfinished, &name)?;
    Ok(true)
}

/// Called in the agent while no WAL receiver runs. Makes the copy in advance, up to the end of this node's WAL.
pub fn prepare(end: Position) -> io::Result<()> {
    let prepared = &board::agent().prepared_segment;
    let start = xlog::segment_size().round_down(end.lsn);
    if start == end.lsn || prepared.get() == Some(end) {
        return Ok(());
    }
    prepared.take();
    let Some(mut reader) = reader_of_file(end)? else { return Ok(()) };
    let Some(content) = read_valid(&mut reader, start, end)? else { return Ok(()) };
    super::write_unfinished_segment(&Path::new(DIR).join(UNFINISHED), &content)?;
    prepared.set(end);
    Ok(())
}

/// Returns a reader if the file of this position's timeline has the record that ends there. A file is written in order, so it then has all
/// earlier WAL. Replay may have read another timeline's file.
fn reader_of_file(end: Position) -> io::Result<Option<WalReader>> {
    let reader = WalReader::new(Files::of_server(DIR), history::read(end.timeline)?);
    Ok(reader.and_then(|mut reader| reader.seek(end.lsn).map(|_| reader)))
}

/// Reads WAL of one segment, from the start of a page. Returns `None` if the file has been damaged since it was received.
fn read_valid(reader: &mut WalReader, from: Lsn, end: Position) -> io::Result<Option<Vec<u8>>> {
    if !reader.reads_through(&(from..end.lsn)) {
        return Ok(None);
    }
    let size = xlog::segment_size();
    let mut content = vec![0; usize::try_from(end.lsn.0 - from.0).map_err(io::Error::other)?];
    let file = File::open(Path::new(DIR).join(size.file_containing(end.timeline, from)))?;
    file.read_exact_at(&mut content, size.offset(from))?;
    Ok(Some(content))
}

/// The start of the page that has the last byte before `end`.
fn last_page(end: Lsn) -> Lsn {
    Lsn((end.0 - 1) / xlog::PAGE * xlog::PAGE)
}
