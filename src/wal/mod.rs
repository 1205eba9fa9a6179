//! The files in `pg_wal`: timeline histories, how far the WAL goes, and what is kept of them after a rewind.

pub mod archive_status;
pub mod begun_segment;
pub mod end;
pub mod footprint;
pub mod history;
pub mod history_copy;
pub mod kept;
pub mod kept_slots;
pub mod logical_slots;
pub mod lost;
pub mod lost_outcomes;
pub mod partial_segment;
pub mod rate;
pub mod repeated_segment;
pub mod report;
pub mod saved_slots;
pub mod slots;
pub mod summaries;
pub mod summary_merge;
pub mod tail;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fs, io};

use biha_core::{Diagnostic, Timeline};

use crate::pg::control::ControlFile;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::xlog;

/// PostgreSQL's directory for WAL, in the data directory.
pub const DIR: &str = "pg_wal";

/// Gives a complete and synced file in `pg_wal` the name of a segment, durably. The startup process may read the segment at any moment.
pub fn install_segment(file: &Path, name: &str) -> io::Result<()> {
    fs::rename(file, Path::new(DIR).join(name))?;
    crate::files::sync_directory(DIR.as_ref())
}

/// Puts a segment that begins with `content` in place in one step. Each process needs a temporary name `unfinished` of its own.
pub fn write_segment(unfinished: &str, name: &str, content: &[u8]) -> io::Result<()> {
    let unfinished = Path::new(DIR).join(unfinished);
    write_unfinished_segment(&unfinished, content)?;
    install_segment(&unfinished, name)
}

/// Writes and syncs a file of a segment's size that begins with `content`.
fn write_unfinished_segment(unfinished: &Path, content: &[u8]) -> io::Result<()> {
    let file = File::create(unfinished)?;
    let written = content.len() as u64;
    // The rest is zeros, on disk: a later write into the segment must not fail for want of space.
    let zeros = vec![0; usize::try_from(xlog::segment_size().bytes() - written).unwrap_or(0)];
    let filled = file.write_all_at(content, 0).and_then(|()| file.write_all_at(&zeros, written));
    if let Err(error) = filled.and_then(|()| file.sync_all()) {
        // On a full disk, PostgreSQL needs that space for its own file.
        fs::remove_file(unfinished)?;
        return Err(error);
    }
    Ok(())
}

/// A reader of this node's WAL along the history of `timeline`. It needs no shared memory.
pub fn own_reader(control: &ControlFile, timeline: Timeline) -> Result<WalReader, Diagnostic> {
    let own = history::read(timeline).map_err(Diagnostic::of)?;
    WalReader::new(Files::of_system(DIR, control.system_identifier), own)
        .ok_or_else(|| Diagnostic::new("out of memory"))
}
