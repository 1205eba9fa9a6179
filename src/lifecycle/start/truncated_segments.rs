//! Restores the size of truncated WAL segments.
//!
//! The WAL receiver reuses an existing file whatever its size, but replay reads only whole pages. Replay would fail at the last page that
//! was received, and end the stream each time.

use std::fs::{self, File};
use std::io;

use crate::pg::xlog;
use crate::wal::{self, archive_status};

/// Extends truncated segments with zeros, and returns their names.
pub fn extend() -> io::Result<Vec<String>> {
    let size = xlog::segment_size();
    let mut extended = Vec::new();
    for entry in fs::read_dir(wal::DIR)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_truncated = size.number_of(&name).is_some()
            && entry.metadata().is_ok_and(|file| file.is_file() && file.len() < size.bytes());
        // An archive must still be able to recognize the damage by the file's size.
        if is_truncated && !archive_status::is_waiting(&name) {
            File::options().write(true).open(entry.path())?.set_len(size.bytes())?;
            extended.push(name);
        }
    }
    Ok(extended)
}
