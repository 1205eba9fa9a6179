//! Copies WAL files from a member that cannot stream them: a referee, or a standby whose replay is behind a change of timeline. A candidate
//! does so if only that member has the last commits. A follower also replaces its unreadable WAL in this way.
//!
//! Nothing is being received here, and the startup process has replayed all that it has. It looks for more in `pg_wal`
//! from time to time, and reads what it finds there.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_core::{HistoryEntry, NodeId, Position};

use crate::files::sync_directory;
use crate::members::query::{self, Part};
use crate::pg::xlog::{self, PAGE};
use crate::pg::{recovery, wal_segment};
use crate::wal::{self, history};

/// The name under which a segment is written. PostgreSQL removes files whose names begin so when it starts.
const UNFINISHED: &str = "xlogtemp.biha";

/// Copies the WAL between two positions from this directory of the member, durably.
pub fn copy(
    from: NodeId,
    directory: &str,
    end: Position,
    until: Position,
    is_superseded: impl Fn() -> bool,
) -> Result<(), String> {
    let name = history::file_name(until.timeline);
    let text = match until.timeline == end.timeline {
        true => None,
        false => query::read_files(from, &[Part::small_file(format!("{directory}/{name}"))], &is_superseded)?
            .pop()
            .flatten(),
    };
    let chain = match &text {
        Some(text) => history::parse(until.timeline, &String::from_utf8_lossy(text)),
        None => history::read(until.timeline).ok(),
    };
    let chain = chain.ok_or_else(|| format!("file {name} of node {from} is not valid"))?;
    if !history::contains(&chain, end) {
        return Err(format!("the history of timeline {} does not contain {end}", until.timeline));
    }
    let size = xlog::segment_size();
    for number in end.lsn.0 / size..=until.lsn.0.saturating_sub(1) / size {
        let segment = Segment { number, size, directory, chain: &chain };
        segment.copy(from, end, until, &is_superseded)?;
    }
    // It comes last: once it is there, the startup process looks for the timeline's segments.
    if let Some(text) = text {
        let path = history::path(until.timeline);
        biha_io::durable_write(Path::new(&path), &text)
            .map_err(|e| format!("could not write {path}: {e}"))?;
        xlog::archive_received(&name);
    }
    recovery::wake();
    Ok(())
}

struct Segment<'a> {
    number: u64,
    size: u64,
    /// Where the other member has it.
    directory: &'a str,
    chain: &'a [HistoryEntry],
}

impl Segment<'_> {
    fn copy(
        &self,
        from: NodeId,
        end: Position,
        until: Position,
        is_superseded: &impl Fn() -> bool,
    ) -> Result<(), String> {
        let start = self.number * self.size;
        let name = wal_segment::file_name_in_history(self.chain, self.number, self.size)
            .ok_or_else(|| format!("no timeline has segment {}", self.number))?;
        // What this node has of the segment stays as it is, up to the page in which its WAL ends.
        let own = self.own_beginning(end).map_err(|e| format!("could not read the WAL before {end}: {e}"))?;
        let offset = own.len() as u64;
        let length = self.size.min((until.lsn.0 - start).next_multiple_of(PAGE)) - offset;
        let parts = ["", ".partial"].map(|suffix| Part {
            path: format!("{}/{name}{suffix}", self.directory),
            offset,
            length,
        });
        let theirs = query::read_files(from, &parts, is_superseded)?.into_iter().flatten().next();
        let theirs = theirs.ok_or_else(|| format!("node {from} does not have segment {name}"))?;
        self.write(&name, &own, &theirs).map_err(|e| format!("could not write segment {name}: {e}"))?;
        if until.lsn.0 >= start + self.size {
            xlog::archive_received(&name);
        }
        Ok(())
    }

    /// Whole pages that this node has of the segment.
    fn own_beginning(&self, end: Position) -> io::Result<Vec<u8>> {
        let length = end.lsn.0.saturating_sub(self.number * self.size) / PAGE * PAGE;
        let mut beginning = vec![0; usize::try_from(length).unwrap_or(0)];
        if length > 0 {
            let own = history::read(end.timeline)?;
            let name = wal_segment::file_name_in_history(&own, self.number, self.size).unwrap_or_default();
            File::open(Path::new(wal::DIR).join(name))?.read_exact_at(&mut beginning, 0)?;
        }
        Ok(beginning)
    }

    /// Puts the segment in place in one step, because the startup process may read it at any moment.
    fn write(&self, name: &str, own: &[u8], theirs: &[u8]) -> io::Result<()> {
        let directory = Path::new(wal::DIR);
        let unfinished = directory.join(UNFINISHED);
        let file = File::create(&unfinished)?;
        file.write_all_at(own, 0)?;
        file.write_all_at(theirs, own.len() as u64)?;
        let written = (own.len() + theirs.len()) as u64;
        // The rest is zeros, on disk: a later write into the segment must not fail for want of space.
        let zeros = vec![0; usize::try_from(self.size - written).unwrap_or(0)];
        file.write_all_at(&zeros, written)?;
        file.sync_all()?;
        fs::rename(&unfinished, directory.join(name))?;
        sync_directory(directory)
    }
}
