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
pub mod report;
pub mod saved_slots;
pub mod slots;
pub mod summaries;
pub mod summary_merge;
pub mod tail;

use std::path::Path;
use std::{fs, io};

use biha_core::{Diagnostic, Timeline};

use crate::pg::control::ControlFile;
use crate::pg::walreader::{Files, WalReader};

/// PostgreSQL's directory for WAL, in the data directory.
pub const DIR: &str = "pg_wal";

/// Gives a complete and synced file in `pg_wal` the name of a segment, durably. The startup process may read the segment at any moment.
pub fn install_segment(file: &Path, name: &str) -> io::Result<()> {
    fs::rename(file, Path::new(DIR).join(name))?;
    crate::files::sync_directory(DIR.as_ref())
}

/// A reader of this node's WAL along the history of `timeline`. It needs no shared memory.
pub fn own_reader(control: &ControlFile, timeline: Timeline) -> Result<WalReader, Diagnostic> {
    let own = history::read(timeline).map_err(Diagnostic::of)?;
    WalReader::new(Files::of_system(DIR, control.system_identifier), own)
        .ok_or_else(|| Diagnostic::new("out of memory"))
}
