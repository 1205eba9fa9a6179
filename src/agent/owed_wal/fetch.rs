//! Downloads WAL segments from other members. It runs in a thread, so that no election waits for the network, and offers each file to
//! the agent.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use biha_core::wal::SegmentSize;
use biha_core::{Lsn, NodeId, Timeline};

use crate::agent::download_result::DownloadResult;
use crate::files::{free_bytes, remove_file, space};
use crate::members::query::select_in_thread;
use crate::wal::DIR;

/// PostgreSQL removes files with this prefix after a crash.
pub const DOWNLOAD: &str = "xlogtemp.biha-owed";
/// The most bytes that one query reads.
const CHUNK: u64 = 16 << 20;
/// Space for so many segments stays free for the server's own WAL.
const RESERVED_SEGMENTS: u64 = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub name: String,
    pub number: u64,
    pub timeline: Timeline,
    /// The end of the segment, or of its timeline. The rest of a timeline's last file is undefined.
    pub end: Lsn,
}

/// Installs the downloaded file, or returns false if it is not valid.
pub type Install<'a> = &'a dyn Fn(&Wanted) -> io::Result<bool>;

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
    pub may_give_up_replaced_data: bool,
}

impl Fetch {
    pub fn run(&self, install: Install<'_>) -> DownloadResult {
        let (mut outcome, mut listings) = (DownloadResult::default(), Vec::new());
        if self.may_give_up_replaced_data {
            let needed = (RESERVED_SEGMENTS + 1) * self.size.bytes();
            if let Err(error) =
                space::make_room(Path::new(DIR), needed, "fetched WAL", |line| outcome.removals.push(line))
            {
                outcome.removals.push(format!("could not remove replaced data: {error}"));
            }
        }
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
                let copied = self.copy(source, wanted, install).map(|is_valid| is_fetched = is_valid);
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
        outcome.error = outcome
            .error
            .or(remove_file(&Path::new(DIR).join(DOWNLOAD)).err().map(|error| error.to_string()));
        outcome
    }

    /// Returns false if the source has no valid file.
    fn copy(&self, source: &Source, wanted: &Wanted, install: Install<'_>) -> Result<bool, Box<dyn Error>> {
        let (directory, length) = (Path::new(DIR), self.size.bytes().min(CHUNK));
        if free_bytes(directory)? < RESERVED_SEGMENTS * self.size.bytes() {
            return Err("this node has too little disk space".into());
        }
        let mut file = File::create(directory.join(DOWNLOAD))?;
        for offset in (0..self.size.bytes()).step_by(length as usize) {
            let query =
                format!("SELECT pg_read_binary_file('{DIR}/{}', {offset}, {length}, true)", wanted.name);
            let bytes = select_in_thread(&source.conninfo, &query)?.pop().flatten().unwrap_or_default();
            if bytes.len() as u64 != length {
                return Ok(false);
            }
            file.write_all(&bytes)?;
        }
        file.sync_all()?;
        Ok(install(wanted)?)
    }
}
