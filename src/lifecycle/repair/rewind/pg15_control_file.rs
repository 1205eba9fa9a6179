//! The control file that pg_rewind of PostgreSQL 15 is to see.
//!
//! pg_rewind looks for the fork on the timeline that this node was on. Version 15 takes that from the last checkpoint
//! alone (`getTimelineHistory` in pg_rewind.c); from 16 on minRecoveryPointTLI counts as well. A leader that was killed
//! before the first checkpoint of its timeline has WAL there, but no checkpoint, and 15 would look on an older
//! timeline. So it is given a control file that states what 16 detects. PostgreSQL must never start with
//! that file.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use crate::files::{paths, remove_tree};
use crate::pg::{compat, control};

const CONTROL_FILE: &str = "global/pg_control";

/// The control file to give to pg_rewind instead of this data directory's; `None` if that one will do.
fn edited(data: &Path) -> io::Result<Option<Vec<u8>>> {
    if compat::PG_REWIND_FINDS_NEWEST_TIMELINE {
        return Ok(None);
    }
    Ok(control::on_newest_timeline(&fs::read(data.join(CONTROL_FILE))?))
}

/// Overwrites the control file in a directory that no server starts on.
pub fn put_into(work: &Path) -> io::Result<()> {
    edited(work)?.map_or(Ok(()), |bytes| {
        let file = OpenOptions::new().write(true).open(work.join(CONTROL_FILE))?;
        file.write_all_at(&bytes, 0)
    })
}

/// A directory with as much of a data directory as `pg_rewind --dry-run` reads of its target. The data directory itself
/// must keep its true control file, since a server could start on it at any time.
pub struct DryRunTarget {
    path: PathBuf,
    /// It was made for this, and is removed in the end. Otherwise it is the data directory itself.
    temporary: bool,
}

impl DryRunTarget {
    /// Makes the directory, if the data directory itself will not do.
    pub fn new(data: &Path) -> io::Result<Self> {
        let path = data.join(paths::REWIND_VIEW);
        // An earlier one is left over if its postmaster was killed.
        remove_tree(&path)?;
        let Some(edited) = edited(data)? else {
            return Ok(DryRunTarget { path: data.into(), temporary: false });
        };
        let target = DryRunTarget { path, temporary: true };
        fs::create_dir_all(target.path.join("global"))?;
        fs::write(target.path.join(CONTROL_FILE), edited)?;
        symlink(data.join("pg_wal"), target.path.join("pg_wal"))?;
        Ok(target)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for DryRunTarget {
    fn drop(&mut self) {
        if self.temporary {
            // After an error the next call of `new` removes it.
            let _ = remove_tree(&self.path);
        }
    }
}
