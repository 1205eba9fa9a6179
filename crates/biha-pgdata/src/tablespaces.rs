//! The entries of `pg_tblspc`: links to tablespaces, and in-place tablespaces.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// PostgreSQL's directory with the links to tablespaces.
pub const DIR: &str = "pg_tblspc";

/// All entries, sorted by name.
pub fn list(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> =
        fs::read_dir(data.join(DIR))?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    paths.sort();
    Ok(paths)
}

/// The entries that can be read, for callers that continue without the others.
pub fn readable(data: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(data.join(DIR)).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn dangling_links_and_in_place_tablespaces_are_listed() -> io::Result<()> {
        let data = tempfile::tempdir()?;
        assert!(list(data.path()).is_err());
        assert_eq!(readable(data.path()).count(), 0);
        let [link, in_place] = ["7", "8"].map(|oid| data.path().join(DIR).join(oid));
        fs::create_dir_all(&in_place)?;
        symlink("unmounted", &link)?;
        assert_eq!(list(data.path())?, [link, in_place]);
        assert_eq!(readable(data.path()).count(), 2);
        Ok(())
    }
}
