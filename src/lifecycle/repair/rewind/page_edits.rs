//! The only way in which a rewind changes a page itself. The original page is kept with the replaced data, and the verification of the
//! repair compares the new page.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use biha_io::replaced::{ORIGINAL_PAGES, Set};
use pgrx::pg_sys::RELSEG_SIZE;

use crate::files::replaced::create_directories;
use crate::lifecycle::messages::warn_could_not;
use crate::pg::control;
use crate::pg::pages::block::{self, Page, Place};
use crate::wal::footprint::Footprint;

pub struct PageEdits<'a> {
    /// `None` if the rewind keeps no replaced data.
    set: Option<&'a Set>,
    has_checksums: bool,
    footprint: Footprint,
    count: u64,
}

impl<'a> PageEdits<'a> {
    pub fn new(set: Option<&'a Set>) -> io::Result<Self> {
        let control = control::read().ok_or_else(|| io::Error::other("the control file is corrupt"))?;
        let footprint = Footprint::load().unwrap_or_default();
        Ok(PageEdits { set, has_checksums: control.checksums, footprint, count: 0 })
    }

    /// Has `change` edit the page at `place` in its segment `file`, and returns whether the page has changed. The caller must know the
    /// format of the page.
    pub fn edit(
        &mut self,
        file: &File,
        place: Place,
        change: impl FnOnce(&mut Page) -> bool,
    ) -> io::Result<bool> {
        let (mut original, number) = (Page::empty(), place.block % RELSEG_SIZE);
        // A new checksum would hide the damage of a page.
        if !original.read_at(file, number)? || original.damage(place.block, self.has_checksums).is_some() {
            return Ok(false);
        }
        let mut page = original.clone();
        if !change(&mut page) {
            return Ok(false);
        }
        if self.has_checksums {
            page.seal(place.block);
        }
        let offset = u64::from(number) * block::SIZE as u64;
        if let Some(set) = self.set
            && let Err(error) = keep(&set.path.join(ORIGINAL_PAGES).join(place.path()), &original, offset)
        {
            // As for the rest of the set, a failure does not prevent the rewind.
            warn_could_not("keep the pages that the rewind changes", &error);
            self.set = None;
        }
        file.write_all_at(page.bytes(), offset)?;
        self.footprint.add_page(place);
        self.count += 1;
        Ok(true)
    }

    /// Records the changed pages for the verification. The caller syncs the files.
    pub fn finish(self) -> io::Result<()> {
        if self.count == 0 { Ok(()) } else { self.footprint.save() }
    }
}

/// The copy of a segment is sparse, and has each page at its original offset.
fn keep(copy: &Path, page: &Page, offset: u64) -> io::Result<()> {
    if let Some(directory) = copy.parent() {
        create_directories(directory)?;
    }
    let file = File::options().write(true).create(true).truncate(false).open(copy)?;
    file.write_all_at(page.bytes(), offset)
}
