//! Checks a downloaded segment, and puts it into pg_wal.
//!
//! Only the agent's main thread does this, because it also decides which files a new leader must archive. A file that arrived between two
//! of those steps would be neither missing nor marked for the archiver.

use std::io;
use std::path::Path;

use biha_core::HistoryEntry;

use super::fetch::{DOWNLOAD, Wanted};
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::xlog;
use crate::wal::DIR;
use crate::wal::archive_status::{self, Note};

/// Returns false if the download is no valid WAL of this history.
pub fn install(wanted: &Wanted, history: &[HistoryEntry], note: Option<Note>) -> io::Result<bool> {
    let download = Path::new(DIR).join(DOWNLOAD);
    let until_its_timeline = history.iter().filter(|entry| entry.timeline <= wanted.timeline).copied();
    let mut reader = WalReader::new(Files::of_server(DIR), until_its_timeline.collect())
        .ok_or(io::ErrorKind::OutOfMemory)?;
    reader.substitute(wanted.number, download.clone());
    if !reader.is_valid(xlog::segment_size().start(wanted.number)..wanted.end) {
        return Ok(false);
    }
    archive_status::set_note(&wanted.name, note)?;
    crate::wal::install_segment(&download, &wanted.name)?;
    Ok(true)
}
