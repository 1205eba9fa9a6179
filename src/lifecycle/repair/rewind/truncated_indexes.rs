//! pg_rewind truncates an SP-GiST index, but keeps its metapage, whose changes are not logged. Once the node leads again, inserts would
//! fail on the blocks that the metapage still names.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::page_edits::PageEdits;
use crate::pg::pages::block::{Fork, Place};
use crate::pg::pages::{page_scan, spgist};

/// The files of all main forks, with their first blocks and their lengths before a rewind.
pub struct RelationSizes(Vec<(PathBuf, Place, u64)>);

impl RelationSizes {
    pub fn read(data: &Path) -> io::Result<Self> {
        let mut sizes = Vec::new();
        page_scan::for_each_file(data, "measuring the relations", |path, first| {
            if first.fork == Fork::Main {
                sizes.push((path.to_owned(), first, length(path)?));
            }
            Ok(())
        })?;
        Ok(RelationSizes(sizes))
    }

    /// Empties the cache in the metapage of each SP-GiST index that has become shorter.
    pub fn reset_truncated_indexes(&self, edits: &mut PageEdits<'_>) -> io::Result<()> {
        for (path, first, before) in &self.0 {
            let first_segment = path.with_extension("");
            if length(path)? >= *before || length(&first_segment)? == 0 {
                continue;
            }
            let file = File::options().read(true).write(true).open(first_segment)?;
            edits.edit(&file, Place { block: 0, ..*first }, |page| {
                spgist::is_metapage(page) && spgist::take_cache(page).is_some()
            })?;
        }
        Ok(())
    }
}

fn length(path: &Path) -> io::Result<u64> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        found => found.map(|file| file.len()),
    }
}
