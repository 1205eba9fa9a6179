//! Fills the data directory of `bihactl run` so that an interruption at any moment is recognized.
//!
//! The directory may be the root of a volume, so nothing can be kept beside it. It is marked first, but initdb and pg_basebackup demand
//! an empty directory. So they write into a subdirectory, whose entries are then moved up. Everything else, the operator's scripts
//! included, sees the final paths.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use biha_pgdata::paths;

use crate::files;
use crate::host::datadir::UNFINISHED;

/// Where initdb and pg_basebackup write.
pub const STAGE: &str = paths::DATA_NEW;
/// The content of the mark. Other commands leave it empty, and `bihactl run` removes nothing of theirs.
const MARK: &[u8] = b"bihactl run\n";

/// Marks an empty data directory, and returns the directory that the program is to fill.
pub fn begin(pgdata: &Path) -> Result<PathBuf> {
    DirBuilder::new().recursive(true).mode(0o700).create(pgdata.join(paths::DIR))?;
    files::sync_directory(pgdata)?;
    files::replace(&pgdata.join(UNFINISHED), MARK, 0o600)?;
    Ok(pgdata.join(STAGE))
}

/// Moves the program's files into the data directory. A copy's pg_biha belongs to another node, and is discarded.
pub(super) fn move_in(pgdata: &Path) -> Result<()> {
    files::empty(&pgdata.join(STAGE).join(paths::DIR), true)?;
    move_in_node(pgdata)
}

/// Moves a complete node, with its pg_biha, from the stage into the data directory.
pub fn move_in_node(pgdata: &Path) -> Result<()> {
    let stage = pgdata.join(STAGE);
    // initdb's options decide whether the group has access.
    fs::set_permissions(pgdata, fs::metadata(&stage)?.permissions())
        .and_then(|()| merge(&stage, pgdata))
        .and_then(|()| files::sync_directory(pgdata))
        .with_context(|| format!("could not move the new files into \"{}\"", pgdata.display()))
}

/// A directory may exist already, if it has a tablespace.
fn merge(from: &Path, to: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<Result<Vec<_>, _>>()? {
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() && target.is_dir() {
            merge(&entry.path(), &target)?;
        } else {
            fs::rename(entry.path(), target)?;
        }
    }
    fs::remove_dir(from)
}

/// The node is complete.
pub fn finish(pgdata: &Path) -> Result<()> {
    files::remove_file(&pgdata.join(UNFINISHED))?;
    Ok(files::sync_directory(&pgdata.join(paths::DIR))?)
}

/// Whether the directory has only what an interrupted `bihactl run` has put there.
pub fn is_unfinished(pgdata: &Path) -> bool {
    let has_only = |directory: &Path, is_allowed: fn(&str) -> bool| {
        fs::read_dir(directory).is_ok_and(|mut entries| {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name().to_str().is_some_and(is_allowed)))
        })
    };
    // The second condition holds just before the mark is written, and just after it is removed with everything else.
    fs::read(pgdata.join(UNFINISHED)).is_ok_and(|mark| mark == MARK)
        || has_only(pgdata, |name| name == paths::DIR)
            && has_only(&pgdata.join(paths::DIR), |name| name.starts_with(".biha"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_unfinished_from_the_first_change_to_the_last() {
        let dir = tempfile::tempdir().expect("directory");
        let pgdata = dir.path();
        assert!(!is_unfinished(pgdata));
        fs::create_dir(pgdata.join(paths::DIR)).expect("made");
        assert!(is_unfinished(pgdata));
        let stage = begin(pgdata).expect("marked");
        for directory in [stage.join(paths::DIR), stage.join("space"), pgdata.join("space/PG_15")] {
            fs::create_dir_all(directory).expect("made");
        }
        for name in ["PG_VERSION", "pg_biha/biha.state"] {
            fs::write(stage.join(name), "").expect("written");
        }
        move_in(pgdata).expect("moved");
        assert!(
            is_unfinished(pgdata)
                && pgdata.join("PG_VERSION").exists()
                && pgdata.join("space/PG_15").exists()
        );
        finish(pgdata).expect("finished");
        assert!(!is_unfinished(pgdata) && files::is_empty(&pgdata.join(paths::DIR)));
        fs::write(pgdata.join(UNFINISHED), "").expect("written");
        assert!(!is_unfinished(pgdata), "the mark of another command");
    }
}
