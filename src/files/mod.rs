//! Work on files and directories that the standard library has no call for: it is durable, takes a missing file for
//! removed, and names the file in its errors.

pub mod certificates;
pub mod cluster_conf;
pub mod cluster_rules;
pub mod disk_usage;
pub mod fallback_conf;
pub mod fault;
pub mod json;
pub mod last_verification;
pub mod pause_point;
pub mod probation;
pub mod referee;
pub mod replaced;
pub mod rule_lines;
pub mod secrets;
pub mod server_conf;
pub mod slot_directory;
pub mod space;
pub mod standby_signal;
pub mod state_files;

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use biha_pgdata::paths;

/// Names of a directory's entries; none if there is no directory.
pub fn entries(directory: &Path) -> io::Result<Vec<OsString>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(with_path(directory, &error)),
        Ok(entries) => entries.map(|entry| Ok(entry?.file_name())).collect(),
    }
}

/// Is there an entry of this name? A symbolic link counts even if it leads nowhere, unlike with [`Path::exists`].
pub fn entry_exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Renames a file or a directory within its file system, and replaces whatever has the new name.
pub fn move_over(from: &Path, to: &Path) -> io::Result<()> {
    let mut moved = fs::rename(from, to);
    // rename(2) replaces a file or an empty directory, but only by one of its own kind.
    let in_the_way = [
        ErrorKind::AlreadyExists,
        ErrorKind::DirectoryNotEmpty,
        ErrorKind::IsADirectory,
        ErrorKind::NotADirectory,
    ];
    if moved.as_ref().is_err_and(|error| in_the_way.contains(&error.kind())) {
        remove(to)?;
        moved = fs::rename(from, to);
    }
    moved.map_err(|error| with_path(from, &error))
}

/// Durably replaces the content of one of the operator's files, which keeps its mode. It may be a link into a directory for
/// configuration files.
pub fn rewrite(file: &Path, text: &[u8]) -> io::Result<()> {
    let (file, permissions) = rewritable(file)?;
    biha_io::durable_write(&file, text)?;
    fs::set_permissions(&file, permissions)
}

/// The real path and the mode of a file, unless [`rewrite`] would change its owner.
pub fn rewritable(file: &Path) -> io::Result<(PathBuf, Permissions)> {
    let file = fs::canonicalize(file)?;
    let metadata = fs::metadata(&file)?;
    if metadata.uid() != fs::metadata(".")?.uid() {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "it belongs to another user"));
    }
    Ok((file, metadata.permissions()))
}

/// Removes a file, a symbolic link or a whole directory, if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    let removed = match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.map_err(|error| with_path(path, &error)),
    }
}

/// Removes all that is in a directory, and leaves the directory.
pub fn remove_contents(directory: &Path) -> io::Result<()> {
    entries(directory)?.iter().try_for_each(|name| remove(&directory.join(name)))
}

/// Makes an empty directory that only its owner may read. It replaces whatever has that name.
pub fn create_private_directory(directory: &Path) -> io::Result<()> {
    remove(directory)?;
    fs::create_dir(directory)
        .and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o700)))
        .map_err(|error| with_path(directory, &error))
}

/// Makes a directory and the files in it accessible to their owner and to nobody else. Directories in it stay as they are, and a
/// read-only file stays read-only. Returns the names of the entries whose mode was changed.
pub fn make_private(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut changed = Vec::new();
    let mut correct = |path: &Path, is_directory: bool| {
        let corrected = path.symlink_metadata().and_then(|metadata| {
            let mode = metadata.permissions().mode() & 0o777;
            let wanted = match mode & 0o700 {
                _ if is_directory => 0o700,
                owner if owner & 0o400 == 0 => 0o600,
                owner => owner,
            };
            if mode != wanted && if is_directory { metadata.is_dir() } else { metadata.is_file() } {
                fs::set_permissions(path, Permissions::from_mode(wanted))?;
                changed.extend(path.file_name().map(ToOwned::to_owned));
            }
            Ok(())
        });
        corrected.or_else(|error| {
            if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(with_path(path, &error)) }
        })
    };
    correct(directory, true)?;
    // A file of another owner must not keep the remaining files from being corrected.
    let results: Vec<_> =
        entries(directory)?.iter().map(|name| correct(&directory.join(name), false)).collect();
    results.into_iter().collect::<io::Result<()>>()?;
    Ok(changed)
}

/// Bytes that a file, or a directory with all below it, occupies on its disk; 0 if it does not exist.
pub fn disk_usage(path: &Path) -> io::Result<u64> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        other => other?,
    };
    let own = metadata.blocks() * 512;
    if !metadata.is_dir() {
        return Ok(own);
    }
    entries(path)?.into_iter().try_fold(own, |sum, name| Ok(sum + disk_usage(&path.join(name))?))
}

/// Bytes that a user without privileges may still write to the file system of this path.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let status = rustix::fs::statvfs(path)?;
    Ok(status.f_bavail.saturating_mul(status.f_frsize))
}

/// Whether the file system of this path has too few free inodes.
pub fn lacks_inodes(path: &Path) -> io::Result<bool> {
    let status = rustix::fs::statvfs(path)?;
    Ok(biha_health::lacks_inodes(status.f_files, status.f_favail))
}

/// Makes a directory's entries durable: files made, renamed or removed there.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// [`sync_directory`], of the directory that this path is in.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(path.parent().unwrap_or(Path::new("/")))
}

/// The path whose last name is that of `path` and `suffix`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// The same error, with the path that it is about.
pub fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("\"{}\": {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_keeps_rights() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("own");
        fs::create_dir_all(directory.join("inner")).unwrap();
        fs::write(directory.join("key"), "").unwrap();
        fs::write(directory.join("private"), "").unwrap();
        let modes = |set: Option<[u32; 4]>| {
            let paths = ["key", "private", "inner", "."].map(|name| directory.join(name));
            for (path, mode) in paths.iter().zip(set.into_iter().flatten()) {
                fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
            }
            paths.map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o7777)
        };
        modes(Some([0o660, 0o400, 0o2770, 0o2770]));
        assert_eq!(make_private(&directory).unwrap(), ["own", "key"]);
        assert_eq!(modes(None), [0o600, 0o400, 0o2770, 0o700]);
        assert!(make_private(&directory).unwrap().is_empty());
        assert!(make_private(&root.path().join("missing")).unwrap().is_empty());
    }

    #[test]
    fn whatever_is_in_the_way_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let [file, directory] = ["file", "directory"].map(|name| root.path().join(name));
        for (from, to) in [(&file, &directory), (&directory, &file)] {
            fs::write(&file, "").unwrap();
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("inner"), "").unwrap();
            let was_directory = from.is_dir();
            move_over(from, to).unwrap();
            assert_eq!((entry_exists(from), to.is_dir()), (false, was_directory));
            remove(to).unwrap();
        }
        remove(&file).unwrap();
        assert_eq!(disk_usage(&file).unwrap(), 0);
    }
}
