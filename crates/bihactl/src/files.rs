//! The operations of [`biha_io::files`] with bihactl's messages, and edits that can be undone. A crash leaves each edit done or not done.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
pub use biha_io::files::{FileSystem, sync_directory, sync_parent};
use biha_io::files::{Ownership, replace_preserving};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::interrupt;
use crate::undo::Undo;

/// Reads a magic string or a file of Patroni.
pub fn read_small(source: impl Read) -> Result<Vec<u8>> {
    Ok(biha_io::read_at_most(source, 1)?)
}

/// The last `size` bytes of a file, such as a log.
pub fn read_end(path: &Path, size: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(size)))?;
    let mut bytes = Vec::new();
    file.take(size).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The content of a file of limited size; `None` if there is no such file.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match biha_io::read_user_file(path) {
        Ok(content) => Ok(Some(content)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("could not read \"{}\"", path.display())),
    }
}

/// A file's text, for reading only: what is not UTF-8 comes out as question marks.
pub fn read_text(path: &Path) -> Result<Option<String>> {
    Ok(read(path)?.map(|content| String::from_utf8_lossy(&content).into_owned()))
}

/// An error in the words that every operator knows from the shell.
pub fn reason(error: Errno) -> String {
    let text = io::Error::from(error).to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Why a file cannot be changed or made by [`replace`].
pub fn why_not_writable(path: &Path) -> Option<String> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.into());
    let writable = |path: &Path| access(path, Access::WRITE_OK);
    let directory = path.parent().unwrap_or(Path::new("/"));
    let Ok(file) = fs::metadata(&path) else {
        let error = writable(directory).err()?;
        return Some(format!("directory \"{}\": {}", directory.display(), reason(error)));
    };
    if file.is_dir() {
        return Some("it is a directory".to_owned());
    }
    let error = writable(&path).err()?;
    // A read-only file of the user's own can be replaced by another one.
    let exchangeable =
        error == Errno::ACCESS && file.uid() == geteuid().as_raw() && writable(directory).is_ok();
    (!exchangeable).then(|| reason(error))
}

/// Replaces a file's content: a new file of the same owner and mode beside it, fsync, rename, fsync of the
/// directory. A new file gets `mode`. A symbolic link stays one: what it points to is replaced.
///
/// Sometimes no new file can take the place of the old one: it belongs to another user, it is a mount point, or its
/// directory cannot be written. Then the old file is overwritten, and a crash at that moment leaves it half-written.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    replace_preserving(&path, content, mode, Ownership::Required)
        .or_else(|e| if path.exists() && is_denied(&e) { overwrite(&path, content) } else { Err(e) })
        .with_context(|| format!("could not write \"{}\"", path.display()))
}

fn is_denied(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | ResourceBusy | CrossesDevices)
}

fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Like [`replace`], but only the owner may read the new content, whatever the mode of the old file was.
pub fn replace_secret(path: &Path, content: &[u8]) -> Result<()> {
    match fs::set_permissions(path, Permissions::from_mode(0o600)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("could not write \"{}\"", path.display()))
        }
        _ => replace(path, content, 0o600),
    }
}

/// Like [`replace`], and remembers how to put the old content back, or to remove a file that did not exist. Does
/// nothing if the content is the same.
pub fn edit(path: &Path, content: &[u8], mode: u32, undo: &mut Undo) -> Result<()> {
    let old = match biha_io::read_user_file(path) {
        Ok(old) if old == content => return Ok(()),
        Ok(old) => Some(old),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => return Err(e).with_context(|| format!("could not read \"{}\"", path.display())),
    };
    replace(path, content, mode)?;
    let path = path.to_owned();
    undo.push(format!("restore \"{}\"", path.display()), move || match old {
        Some(old) => replace(&path, &old, mode),
        None => Ok(fs::remove_file(&path)?),
    });
    Ok(())
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> Result<()> {
    biha_io::files::remove_file(path).map_err(not_removed)
}

/// Removes a file, a symbolic link, or a directory with all its content, if it exists.
pub fn remove_tree(path: &Path) -> Result<()> {
    biha_io::files::remove_tree(path).map_err(not_removed)
}

/// The error names the file.
fn not_removed(error: io::Error) -> anyhow::Error {
    anyhow!("could not remove {error}")
}

/// Whether a directory is missing or has no entries.
pub fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory)
        .map_or_else(|e| e.kind() == io::ErrorKind::NotFound, |mut entries| entries.next().is_none())
}

/// Removes everything in a directory, and with `itself` the directory, too. A missing directory is no error. Of a
/// symbolic link (a tablespace, pg_wal) only the link is removed. The caller empties what it points to.
pub fn empty(directory: &Path, itself: bool) -> Result<()> {
    empty_but(directory, None)?;
    if itself && directory.exists() {
        fs::remove_dir(directory).with_context(|| format!("could not remove \"{}\"", directory.display()))?;
    }
    Ok(())
}

/// Like [`empty`], but leaves the directory itself, and the file or directory with this name in it.
pub fn empty_but(directory: &Path, kept: Option<&str>) -> Result<()> {
    biha_io::files::remove_contents_except(directory, kept).map_err(not_removed)
}

/// What [`copy_tree`] does with a symbolic link that leads nowhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokenLinks {
    Fail,
    Skip,
}

/// Copies a file or a directory. Symbolic links are followed, so that nothing in the copy leads back to the original. Sockets are
/// omitted, and so are files that a running server removes meanwhile.
pub fn copy_tree(from: &Path, to: &Path, broken_links: BrokenLinks) -> Result<()> {
    interrupt::check()?;
    if from.is_dir() {
        fs::create_dir(to)?;
        for name in biha_io::files::entries(from)? {
            // On a mount point only root can read this directory.
            if name != "lost+found" {
                copy_tree(&from.join(&name), &to.join(&name), broken_links)?;
            }
        }
        return Ok(());
    }
    let is_special = from.exists() && !from.is_file();
    if is_special {
        return Ok(());
    }
    let Err(error) = fs::copy(from, to) else { return Ok(()) };
    if from.exists() || from.is_symlink() && broken_links == BrokenLinks::Fail {
        return Err(error).with_context(|| format!("could not copy \"{}\"", from.display()));
    }
    Ok(())
}

/// The first of `base`, `base.1`, `base.2`, … that does not exist.
pub fn free_name(base: &Path) -> PathBuf {
    let mut path = base.to_owned();
    let mut n = 0;
    while path.symlink_metadata().is_ok() {
        n += 1;
        let mut name = base.as_os_str().to_owned();
        name.push(format!(".{n}"));
        path = PathBuf::from(name);
    }
    path
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_secret_is_the_owners_whatever_the_file_was() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("magic");
        for old in [false, true] {
            if old {
                fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("opened");
            }
            replace_secret(&path, b"secret").expect("written");
            assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn keeps_mode_and_link_and_leaves_nothing_beside() {
        let dir = tempfile::tempdir().expect("directory");
        let (real, link) = (dir.path().join("real"), dir.path().join("link"));
        fs::write(&real, "old").expect("written");
        fs::set_permissions(&real, Permissions::from_mode(0o640)).expect("mode");
        symlink(&real, &link).expect("link");
        replace(&link, b"new", 0o600).expect("replaced");
        assert_eq!(fs::read_to_string(&real).expect("read"), "new");
        assert_eq!(fs::metadata(&real).expect("there").mode() & 0o777, 0o640);
        assert!(link.symlink_metadata().expect("there").is_symlink());
        assert_eq!(fs::read_dir(dir.path()).expect("read").count(), 2);
    }

    #[test]
    fn an_edit_is_undone() {
        let dir = tempfile::tempdir().expect("directory");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        fs::write(&old, "old").expect("written");
        let mut undo = Undo::default();
        edit(&old, b"changed", 0o600, &mut undo).expect("edited");
        edit(&new, b"made", 0o600, &mut undo).expect("edited");
        assert_eq!(fs::metadata(&new).expect("there").mode() & 0o777, 0o600);
        drop(undo);
        assert_eq!(fs::read_to_string(&old).expect("read"), "old");
        assert!(!new.exists());
    }

    #[test]
    fn free_names_count_up() {
        let dir = tempfile::tempdir().expect("directory");
        let base = dir.path().join("a");
        assert_eq!(free_name(&base), base);
        fs::write(&base, "").expect("written");
        assert_eq!(free_name(&base), dir.path().join("a.1"));
    }
}
