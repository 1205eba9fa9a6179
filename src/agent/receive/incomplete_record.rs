//! Makes the startup process abandon an incomplete record at the end of a timeline, if the WAL ends exactly at a segment boundary.
//!
//! Within a segment, an invalid page makes the startup process read the record again from its beginning, where it finds the next
//! timeline. At the beginning of a segment it waits for a valid page instead (`XLogPageRead` in xlogrecovery.c). It would request the next
//! timeline from that segment on, acknowledge WAL after a gap, and end in a PANIC.

use std::io;

use biha_core::{Diagnostic, HistoryEntry, Position};

use super::copied_wal::write_segment;
use crate::pg::wal::wal_page;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::{recovery, xlog};
use crate::wal::{self, history};

/// Creates the awaited segment with a page that does not continue the record, if `chain` forks at `end`, the end of the last complete
/// record. The segment has no record, and belongs to the abandoned part of the old timeline.
pub fn abandon(end: Position, chain: &[HistoryEntry]) -> Result<(), Diagnostic> {
    let forks_here = |entry: &HistoryEntry| entry.timeline > end.timeline && entry.fork == end.lsn;
    if !chain.iter().any(forks_here) {
        return Ok(());
    }
    let failed = |error: io::Error| format!("could not abandon the incomplete WAL record at {end}: {error}");
    let own = history::read(end.timeline).map_err(failed)?;
    let mut reader = WalReader::new(Files::of_server(wal::DIR), own).ok_or("out of memory")?;
    let size = xlog::segment_size();
    if let Some(page) = reader.failing_page(end.lsn).filter(|page| *page > end.lsn && size.is_boundary(*page))
    {
        pgrx::log!("abandoning the incomplete WAL record at {end}");
        let header = wal_page::segment_header(Position { lsn: page, ..end });
        write_segment(&size.file_containing(end.timeline, page), &header).map_err(failed)?;
        recovery::wake();
    }
    Ok(())
}
