//! Files in the data directory that the server cannot read. A base backup copies all that lies there, whoever owns it,
//! and fails half-way at the first such file (basebackup.c:sendDir). So they must be found before it begins.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use biha_pgdata::directories::{self, NOT_IN_BACKUP};
use biha_pgdata::tablespaces;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::progress::Scan;
use crate::pg::processes::postmaster::version_directory;

/// How many files are named at most.
const MAX_NAMED: usize = 10;

/// The names of such files in this server's data directory; empty if there is none.
pub fn list() -> String {
    names(&in_directory(Path::new(".")))
}

/// The files and directories that a copy of this data directory would read and this process cannot.
fn in_directory(data: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut scan = Scan::new("looking for unreadable files", "files");
    search(data, Path::new(""), &mut found, &mut scan);
    found
}

/// Adds what this process cannot read in a directory of the data directory, and below.
fn search(data: &Path, directory: &Path, found: &mut Vec<String>, scan: &mut Scan) {
    // Of a tablespace only the directory of this PostgreSQL version is copied, and not, say, a lost+found beside it.
    let only = (directory.parent() == Some(Path::new(tablespaces::DIR)) && data.join(directory).is_symlink())
        .then(version_directory);
    let entries = match fs::read_dir(data.join(directory)) {
        Ok(entries) => entries,
        // It was removed meanwhile.
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(_) => return found.push(shown(directory)),
    };
    for entry in entries.flatten() {
        scan.advance();
        let path = directory.join(entry.file_name());
        if only.as_ref().is_some_and(|only| entry.file_name() != only.as_str()) {
            continue;
        }
        let Ok(kind) = entry.file_type() else { continue };
        // A base backup follows no other links than those to tablespaces.
        if kind.is_dir() || (kind.is_symlink() && directory == Path::new(tablespaces::DIR)) {
            if !directories::with(NOT_IN_BACKUP).any(|name| path == Path::new(name)) {
                search(data, &path, found, scan);
            }
        } else if kind.is_file() && !is_readable(&entry.path()) {
            found.push(shown(&path));
        }
    }
}

/// Whether this process can read a file. One that was removed meanwhile counts as readable.
fn is_readable(file: &Path) -> bool {
    matches!(access(file, Access::READ_OK), Ok(()) | Err(Errno::NOENT))
}

/// The file's name for people, in quotes.
fn shown(path: &Path) -> String {
    format!("{path:?}")
}

fn names(found: &[String]) -> String {
    let mut text = found.iter().take(MAX_NAMED).cloned().collect::<Vec<_>>().join(", ");
    if found.len() > MAX_NAMED {
        text.push_str(&format!(" and {} more", found.len() - MAX_NAMED));
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// Whether this test runs as a user who may read everything.
    fn is_root(data: &Path) -> bool {
        fs::read(data.join("closed")).is_ok()
    }

    #[test]
    fn what_a_copy_would_read_and_the_server_cannot_is_named() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path();
        for directory in ["base/1", "pg_wal/lost+found", "lost+found", "pg_tblspc", "disk/lost+found"] {
            fs::create_dir_all(data.join(directory)).unwrap();
        }
        symlink(data.join("disk"), data.join("pg_tblspc/16400")).unwrap();
        let (copied, other) = (format!("disk/{}", version_directory()), "disk/PG_9.6_201608131");
        for directory in [copied.as_str(), other] {
            fs::create_dir(data.join(directory)).unwrap();
        }
        for file in ["PG_VERSION", "base/1/1259", "closed"] {
            fs::write(data.join(file), "").unwrap();
        }
        let close = |name, mode| fs::set_permissions(data.join(name), Permissions::from_mode(mode)).unwrap();
        // A link is not followed, wherever it leads.
        symlink(data.join("closed"), data.join("link")).unwrap();
        assert!(in_directory(data).is_empty());
        let closed = ["closed", "lost+found", "pg_wal/lost+found", "disk/lost+found", copied.as_str(), other];
        for name in closed {
            close(name, 0o000);
        }
        if !is_root(data) {
            let mut found = in_directory(data);
            found.sort();
            // "disk" is also an ordinary directory here, of which all is copied.
            let in_tablespace = format!("pg_tblspc/16400/{}", version_directory());
            let expected = ["closed", other, &copied, "disk/lost+found", "lost+found", &in_tablespace];
            let mut expected = expected.map(|path| shown(path.as_ref()));
            expected.sort();
            assert_eq!(found, expected);
        }
        for name in closed {
            close(name, 0o700);
        }
    }

    #[test]
    fn a_long_list_is_cut() {
        let found: Vec<_> = (0..12).map(|n| shown(&Path::new("x").join(n.to_string()))).collect();
        assert_eq!(names(&found[..2]), r#""x/0", "x/1""#);
        assert!(names(&found).ends_with(r#""x/9" and 2 more"#), "{}", names(&found));
    }
}
