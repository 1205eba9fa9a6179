//! pg_rewind truncates an SP-GiST index, but keeps its metapage, whose changes are not logged. Once the node leads again, inserts would
//! fail on the blocks that the metapage still names.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::pg::block::{Fork, Page};
use crate::pg::{control, page_scan, spgist};

/// The files of all main forks, with their lengths before a rewind.
pub struct RelationSizes(Vec<(PathBuf, u64)>);

impl RelationSizes {
    pub fn read(data: &Path) -> io::Result<Self> {
        let mut sizes = Vec::new();
        page_scan::for_each_file(data, |path, first| {
            if first.fork == Fork::Main {
                sizes.push((path.to_owned(), length(path)?));
            }
            Ok(())
        })?;
        Ok(RelationSizes(sizes))
    }

    /// Empties the cache in the metapage of each SP-GiST index that has become shorter. The caller syncs the files.
    pub fn reset_truncated_indexes(&self) -> io::Result<()> {
        let has_checksums = control::read().is_some_and(|file| file.checksums);
        let mut page = Page::empty();
        for (path, before) in &self.0 {
            let first_segment = path.with_extension("");
            if length(path)? >= *before || length(&first_segment)? == 0 {
                continue;
            }
            let file = File::options().read(true).write(true).open(first_segment)?;
            if page.read_at(&file, 0)? && spgist::is_metapage(&page) {
                spgist::take_cache(&mut page);
                if has_checksums {
                    page.seal(0);
                }
                file.write_all_at(page.bytes(), 0)?;
            }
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
