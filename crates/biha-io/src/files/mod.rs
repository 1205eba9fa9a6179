//! The operations on files that the standard library lacks, for the extension and for bihactl. The removal of a missing file succeeds, and
//! an error names its file.

mod durable;
mod file_system;

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use self::durable::{Ownership, RESERVE_FILE, durable_write, replace_preserving};
pub use self::file_system::FileSystem;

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
        remove_tree(to)?;
        moved = fs::rename(from, to);
    }
    moved.map_err(|error| with_path(from, &error))
}

/// Removes a file or a symbolic link. A directory is an error.
pub fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(path, &error)),
        _ => Ok(()),
    }
}

/// Removes a file, a symbolic link, or a directory with all its content. No link is followed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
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

/// Removes the content of a directory, which may itself be a symbolic link.
pub fn remove_contents(directory: &Path) -> io::Result<()> {
    remove_contents_except(directory, None)
}

/// As [`remove_contents`], but keeps the entry with this name.
pub fn remove_contents_except(directory: &Path, kept: Option<&str>) -> io::Result<()> {
    for name in entries(directory)? {
        if kept.is_none_or(|kept| name != kept) {
            remove_tree(&directory.join(name))?;
        }
    }
    Ok(())
}

/// Makes an empty directory that only its owner may read. It replaces whatever has that name.
pub fn create_private_directory(directory: &Path) -> io::Result<()> {
    remove_tree(directory)?;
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

/// Makes a directory's entries durable: files made, renamed or removed there.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// [`sync_directory`], of the directory that this path is in.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => sync_directory(Path::new(".")),
        Some(parent) => sync_directory(parent),
        None => sync_directory(path),
    }
}

/// The path whose last name is that of `path` and `suffix`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// Gives a file a second name, which must be free. Not every file system has hard links, so that may be a synced copy.
pub fn link_or_copy(file: &Path, new_name: &Path) -> io::Result<()> {
    let linked = fs::hard_link(file, new_name).or_else(|error| match error.kind() {
        ErrorKind::AlreadyExists => Err(error),
        _ => fs::copy(file, new_name).and_then(|_| File::open(new_name)?.sync_all()),
    });
    linked.map_err(|error| with_path(new_name, &error))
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
    fn the_removal_of_a_file_never_removes_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("directory");
        let link = root.path().join("link");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("inner"), "").unwrap();
        std::os::unix::fs::symlink(&directory, &link).unwrap();
        assert!(remove_file(&directory).is_err());
        remove_tree(&link).unwrap();
        assert!(!entry_exists(&link) && directory.join("inner").exists());
        remove_file(&link).unwrap();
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
            remove_tree(to).unwrap();
        }
        remove_tree(&file).unwrap();
        assert_eq!(disk_usage(&file).unwrap(), 0);
    }
}
