//! Copies WAL files from a member that cannot stream them: a referee, or a standby whose replay is behind a change of timeline. A candidate
//! does so if only that member has the last commits. A node also replaces its unreadable WAL in this way, and adds WAL from the archive.
//!
//! Nothing is being received here, and the startup process has replayed all that it has. It looks for more in `pg_wal`
//! from time to time, and reads what it finds there.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use biha_core::wal::{PARTIAL, PageHeader, SegmentSize};
use biha_core::{Diagnostic, HistoryEntry, NodeId, Position, Timeline, failure};

use crate::files::{paths, with_path};
use crate::members::query::{self, Part};
use crate::pg::recovery;
use crate::pg::xlog::{self, PAGE};
use crate::wal::{self, history};

/// The name under which a segment is written. PostgreSQL removes files whose names begin so when it starts.
const UNFINISHED: &str = "xlogtemp.biha";
/// In bytes.
const LONGEST_HISTORY: u64 = 1 << 20;

/// A directory with WAL files.
#[derive(Clone, Copy)]
pub enum Source {
    Member(NodeId, &'static str),
    /// The files that a session has fetched from the archive.
    Archive,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Member(id, _) => write!(f, "node {id}"),
            Source::Archive => f.write_str("the archive"),
        }
    }
}

impl Source {
    /// A part of the first of these files that exists.
    fn read(
        self,
        names: &[String],
        offset: u64,
        length: u64,
        is_superseded: &impl Fn() -> bool,
    ) -> Result<Option<Vec<u8>>, Diagnostic> {
        let Source::Member(id, directory) = self else {
            let mut paths = names.iter().map(|name| Path::new(paths::ARCHIVE_TAKEOVER).join(name));
            let read =
                |path: PathBuf| read_part(&path, offset, length).map_err(|error| with_path(&path, &error));
            return paths.find(|path| path.exists()).map(read).transpose().map_err(Diagnostic::of);
        };
        let parts = Vec::from_iter(names.iter().map(|name| Part {
            path: format!("{directory}/{name}"),
            offset,
            length,
        }));
        Ok(query::read_files(id, &parts, is_superseded)?.into_iter().flatten().next())
    }

    /// A timeline's history file; `None` if it does not exist.
    pub fn read_history(
        self,
        timeline: Timeline,
        is_superseded: &impl Fn() -> bool,
    ) -> Result<Option<Vec<u8>>, Diagnostic> {
        self.read(&[history::file_name(timeline)], 0, LONGEST_HISTORY, is_superseded)
    }
}

/// The result is shorter if the file ends before.
pub fn read_part(path: &Path, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut content) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut content).map(|_| content)
}

/// Copies the WAL between two positions, durably.
pub fn copy(
    from: Source,
    end: Position,
    until: Position,
    is_superseded: impl Fn() -> bool,
) -> Result<(), Diagnostic> {
    let name = history::file_name(until.timeline);
    let text = match until.timeline == end.timeline {
        true => None,
        false => from.read_history(until.timeline, &is_superseded)?,
    };
    let chain = match &text {
        Some(text) => history::parse(until.timeline, &String::from_utf8_lossy(text)),
        None => history::read(until.timeline).ok(),
    };
    let chain = chain.ok_or_else(|| failure!("file {name} of {from} is not valid"))?;
    if !history::contains(&chain, end) {
        return Err(failure!("the history of timeline {} does not contain {end}", until.timeline));
    }
    let size = xlog::segment_size();
    for number in size.containing(end.lsn)..=size.ending_at(until.lsn) {
        let segment = Segment { number, size, chain: &chain };
        segment.copy(from, end, until, &is_superseded)?;
    }
    // The history files come last, because the startup process looks for a timeline's segments as soon as it finds that file.
    if let Some(text) = text {
        let between = end.timeline + 1..until.timeline;
        let files = intermediate_histories(from, &chain, between, &is_superseded)?;
        // The files are written in descending order, so that the startup process finds all of them at once.
        for (timeline, text) in [(until.timeline, text)].into_iter().chain(files.into_iter().rev()) {
            let path = history::path(timeline);
            biha_io::durable_write(Path::new(&path), &text)
                .map_err(|e| failure!("could not write {path}: {e}"))?;
            xlog::archive_received(&history::file_name(timeline));
        }
    }
    recovery::wake();
    Ok(())
}

/// The history files to write for the numbers in `between`. PostgreSQL's search for newer timelines ends at the first missing file. A
/// referee has only the files of the timelines that it has streamed, so the other numbers get placeholders.
fn intermediate_histories(
    from: Source,
    chain: &[HistoryEntry],
    between: Range<Timeline>,
    is_superseded: &impl Fn() -> bool,
) -> Result<Vec<(Timeline, Vec<u8>)>, Diagnostic> {
    let mut files = Vec::new();
    for timeline in between {
        if chain.iter().any(|entry| entry.timeline == timeline) {
            let text = from.read_history(timeline, is_superseded)?;
            let missing = || format!("{from} does not have file {}", history::file_name(timeline));
            files.push((timeline, text.ok_or_else(missing)?));
        } else if !Path::new(&history::path(timeline)).exists() {
            files.push((timeline, history::NOBODY_LED.into()));
        }
    }
    Ok(files)
}

struct Segment<'a> {
    number: u64,
    size: SegmentSize,
    chain: &'a [HistoryEntry],
}

impl Segment<'_> {
    fn copy(
        &self,
        from: Source,
        end: Position,
        until: Position,
        is_superseded: &impl Fn() -> bool,
    ) -> Result<(), Diagnostic> {
        let start = self.size.start(self.number).0;
        let name = history::file_of(self.chain, self.number, self.size)
            .ok_or_else(|| failure!("no timeline has segment {}", self.number))?;
        // What this node has of the segment stays as it is, up to the page in which its WAL ends.
        let own =
            self.own_beginning(end).map_err(|e| failure!("could not read the WAL before {end}: {e}"))?;
        let offset = own.len() as u64;
        let length = self.size.bytes().min((until.lsn.0 - start).next_multiple_of(PAGE)) - offset;
        let names = ["", PARTIAL].map(|suffix| format!("{name}{suffix}"));
        let theirs = from.read(&names, offset, length, is_superseded)?;
        let theirs = theirs.ok_or_else(|| failure!("{from} does not have segment {name}"))?;
        // A recycled file has the name of this segment too, and must not replace the page in which this node's WAL ends.
        if PageHeader::parse(&theirs).is_some_and(|header| header.address.0 != start + offset) {
            return Err(failure!("{from} does not have segment {name}"));
        }
        let content = [own, theirs].concat();
        let write = |name: &str, content: &[u8]| {
            write_segment(name, content).map_err(|e| failure!("could not write segment {name}: {e}"))
        };
        for short in history::short_timelines(self.chain, self.size) {
            if short.timeline > end.timeline && self.size.containing(short.lsn) == self.number {
                let name = self.size.file_name(short.timeline, self.number);
                let length = usize::try_from(self.size.offset(short.lsn)).unwrap_or(usize::MAX);
                write(&name, content.get(..length).unwrap_or(&content))?;
                xlog::archive_received(&name);
            }
        }
        write(&name, &content)?;
        if until.lsn >= self.size.end(self.number) {
            xlog::archive_received(&name);
        }
        Ok(())
    }

    /// Whole pages that this node has of the segment.
    fn own_beginning(&self, end: Position) -> io::Result<Vec<u8>> {
        let length = end.lsn.0.saturating_sub(self.size.start(self.number).0) / PAGE * PAGE;
        let mut beginning = vec![0; usize::try_from(length).unwrap_or(0)];
        if length > 0 {
            let own = history::read(end.timeline)?;
            let name = history::file_of(&own, self.number, self.size).unwrap_or_default();
            File::open(Path::new(wal::DIR).join(name))?.read_exact_at(&mut beginning, 0)?;
        }
        Ok(beginning)
    }
}

/// Writes a segment as the agent.
pub fn write_segment(name: &str, content: &[u8]) -> io::Result<()> {
    wal::write_segment(UNFINISHED, name, content)
}
