//! Copies WAL segments from other members into pg_wal. It runs in a thread, so that no election waits for the network or the disk.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{Lsn, NodeId};
use pgrx::pg_sys::XLOG_BLCKSZ;

use crate::files::{free_bytes, remove, sync_directory};
use crate::members::query::select_in_thread;
use crate::wal::DIR;
use crate::wal::archive_status::{self, Note};

/// PostgreSQL removes files with this prefix after a crash.
const TEMPORARY: &str = "xlogtemp.biha-owed";
/// The most bytes that one query reads.
const CHUNK: u64 = 16 << 20;
/// Space for so many segments stays free for the server's own WAL.
const RESERVED_SEGMENTS: u64 = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub name: String,
    pub number: u64,
    /// False for the last file of a timeline, whose end is undefined.
    pub is_complete: bool,
    pub note: Note,
}

pub struct Source {
    pub id: NodeId,
    pub conninfo: String,
    /// The member's WAL ends here, on this node's history.
    pub end: Lsn,
}

pub struct Fetch {
    pub wanted: Vec<Wanted>,
    /// The best source first.
    pub sources: Vec<Source>,
    /// Every other member with data is among the sources.
    pub has_all_members: bool,
    pub size: SegmentSize,
}

#[derive(Debug, Default)]
pub struct Outcome {
    pub fetched: Vec<String>,
    /// The segments of which every member has said that it has no valid file.
    pub nowhere: BTreeSet<u64>,
    /// The other segments that were not fetched.
    pub postponed: BTreeSet<u64>,
    pub error: Option<String>,
}

impl Fetch {
    pub fn run(&self) -> Outcome {
        let (mut outcome, mut listings) = (Outcome::default(), Vec::new());
        for source in &self.sources {
            match select_in_thread(&source.conninfo, &format!("SELECT pg_ls_dir('{DIR}', true, false)")) {
                Ok(names) => listings.push((source, BTreeSet::from_iter(names.into_iter().flatten()))),
                Err(error) => outcome.error = Some(format!("node {}: {error}", source.id)),
            }
        }
        for wanted in &self.wanted {
            let mut is_fetched = false;
            // A source that has failed is not asked again in this attempt.
            listings.retain(|(source, names)| {
                if is_fetched
                    || source.end < self.size.end(wanted.number)
                    || !names.contains(wanted.name.as_bytes())
                {
                    return true;
                }
                let copied = self.copy(source, wanted).map(|is_valid| is_fetched = is_valid);
                copied
                    .inspect_err(|error| {
                        outcome.error = Some(format!("\"{}\" of node {}: {error}", wanted.name, source.id))
                    })
                    .is_ok()
            });
            if is_fetched {
                outcome.fetched.push(wanted.name.clone());
            } else if self.has_all_members && outcome.error.is_none() {
                outcome.nowhere.insert(wanted.number);
            } else {
                outcome.postponed.insert(wanted.number);
            }
        }
        outcome.error =
            outcome.error.or(remove(&Path::new(DIR).join(TEMPORARY)).err().map(|error| error.to_string()));
        outcome
    }

    /// Returns false if the source has no valid file.
    fn copy(
        &self,
        source: &Source,
        Wanted { name, number, is_complete, note }: &Wanted,
    ) -> Result<bool, Box<dyn Error>> {
        let (directory, length) = (Path::new(DIR), self.size.bytes().min(CHUNK));
        if free_bytes(directory)? < RESERVED_SEGMENTS * self.size.bytes() {
            return Err("this node has too little disk space".into());
        }
        let mut file = File::create(directory.join(TEMPORARY))?;
        for offset in (0..self.size.bytes()).step_by(length as usize) {
            let query = format!("SELECT pg_read_binary_file('{DIR}/{name}', {offset}, {length}, true)");
            let bytes = select_in_thread(&source.conninfo, &query)?.pop().flatten().unwrap_or_default();
            if bytes.len() as u64 != length
                || !belongs_at(&bytes, self.size.start(*number), offset, *is_complete)
            {
                return Ok(false);
            }
            file.write_all(&bytes)?;
        }
        file.sync_all()?;
        archive_status::create_note(name, *note)?;
        fs::rename(directory.join(TEMPORARY), directory.join(name))?;
        Ok(sync_directory(directory).map(|()| true)?)
    }
}

/// Whether these pages are from `offset` in the segment that begins at `start`. The pages of a recycled file have other addresses
/// (`xlp_pageaddr`), and those after a segment switch are empty.
fn belongs_at(pages: &[u8], start: Lsn, offset: u64, is_complete: bool) -> bool {
    pages.chunks_exact(XLOG_BLCKSZ as usize).zip((offset..).step_by(XLOG_BLCKSZ as usize)).all(
        |(page, offset)| {
            let address = u64::from_ne_bytes(page.as_chunks().0[1]);
            address == start.0 + offset || offset > 0 && (address == 0 || !is_complete)
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recycled_or_empty_file_is_not_accepted() {
        const PAGE: u64 = XLOG_BLCKSZ as u64;
        let accepts = |addresses: [u64; 2], is_complete| {
            let pages = addresses.map(|address| address.to_ne_bytes().repeat(PAGE as usize / 8)).concat();
            belongs_at(&pages, Lsn(8 * PAGE), 0, is_complete)
        };
        assert!(
            accepts([8 * PAGE, 9 * PAGE], true)
                && accepts([8 * PAGE, 0], true)
                && accepts([8 * PAGE, PAGE], false)
        );
        assert!(
            !accepts([8 * PAGE, PAGE], true) && !accepts([0, 0], true) && !accepts([PAGE, 2 * PAGE], false)
        );
    }
}
