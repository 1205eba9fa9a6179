//! The WAL that this node has in common with the source of its rewind.
//!
//! The rewound server replays from the last common checkpoint on. pg_rewind copies all WAL files of its source, however old, and removes
//! those that the source lacks. But a slot there keeps WAL only from the fork on. So this node keeps its own files from before the fork,
//! and pg_rewind is shown only the newer ones of the source.

use std::io;
use std::path::Path;

use biha_core::Position;

use crate::pg::control::ControlFile;
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::xlog;
use crate::{files, wal};

/// Which WAL segments a rewind needs, and from whom. By default it copies all.
#[derive(Default)]
pub struct CommonWal {
    /// Number of the segment in which replay will begin; 0 if that is not known.
    first_needed: u64,
    /// The files from there on that this node has, and that end before the fork.
    own: Vec<String>,
    /// Number of the first segment that must come from the source; 0 if that is not known.
    pub first_copied: u64,
}

impl CommonWal {
    /// `checkpoint` is the last one before the fork, if pg_rewind has found it.
    pub fn find(fork: Position, checkpoint: Option<Position>, control: &ControlFile) -> Option<CommonWal> {
        let segment_size = xlog::segment_size();
        let history = wal::history::read(control.timeline).ok()?;
        let of_fork = segment_size.containing(fork.lsn);
        let own_file = |number: u64| {
            let name = wal::history::file_of(&history, number, segment_size)?;
            Path::new(wal::DIR).join(&name).exists().then_some(name)
        };
        let redo = checkpoint.and_then(|checkpoint| {
            let files = Files::of_system(wal::DIR, control.system_identifier);
            Some(
                WalReader::new(files, history.clone())?
                    .checkpoint_at(checkpoint.lsn)?
                    .redo
                    .min(checkpoint.lsn),
            )
        });
        let first_needed = redo.map_or(0, |redo| segment_size.containing(redo));
        let own: Vec<String> = (first_needed..of_fork).rev().map_while(own_file).collect();
        let has_all = first_needed + own.len() as u64 == of_fork;
        Some(CommonWal { first_needed, own, first_copied: if has_all { of_fork } else { first_needed } })
    }

    /// Whether this file of pg_wal is so old that pg_rewind need not see it.
    pub fn is_older(&self, name: &str) -> bool {
        xlog::segment_size().number_in(name).is_some_and(|number| number < self.first_needed)
    }

    /// pg_rewind reads this node's files in `work`, and then removes them there. So each gets a second name in its usual place.
    pub fn keep(&self, work: &Path, data: &Path) -> io::Result<()> {
        self.own.iter().try_for_each(|name| {
            let [moved, usual] = [work, data].map(|directory| directory.join(wal::DIR).join(name));
            files::link_or_copy(&moved, &usual)
        })
    }
}
