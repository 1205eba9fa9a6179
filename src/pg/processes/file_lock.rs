//! A lock of the kernel on a file, which one process holds until it ends, also across `execv`.
//!
//! It is a POSIX lock. Unlike the other kinds, it is not passed on to child processes, which may outlive their parent. But
//! the kernel drops it as soon as its process closes any descriptor of the file. So the process that holds it must never
//! open that file again.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::FromRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::{Errno, FdFlags, fcntl_setfd};

/// An open file, and whether this process has locked it.
pub struct FileLock {
    /// The file. Closing it ends the lock.
    pub file: File,
    /// `false`: another process holds the lock.
    pub is_held: bool,
}

impl FileLock {
    /// Locks the file, which is made if it does not exist, without waiting. To be called once in the life of a program; if
    /// the one before it in this process has held the lock, it continues. Fails if the file system has no locks.
    pub fn take(path: &Path) -> io::Result<Self> {
        let file = match inherited(path) {
            Some(file) => file,
            None => {
                let mut options = OpenOptions::new();
                options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?
            }
        };
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                fcntl_setfd(&file, FdFlags::CLOEXEC)?;
                Ok(FileLock { file, is_held: true })
            }
            Err(Errno::AGAIN | Errno::ACCESS) => Ok(FileLock { file, is_held: false }),
            Err(error) => Err(error.into()),
        }
    }

    /// Has the program that this process executes next inherit the lock.
    pub fn keep_on_exec(&self) -> io::Result<()> {
        Ok(fcntl_setfd(&self.file, FdFlags::empty())?)
    }
}

/// The descriptor of the file that was open when this program was executed, if there is one.
fn inherited(path: &Path) -> Option<File> {
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    let wanted = identity(path).ok()?;
    for entry in fs::read_dir("/proc/self/fd").ok()?.flatten() {
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        if let Some(number) = number
            && identity(&entry.path()).is_ok_and(|identity| identity == wanted)
        {
            // SAFETY: the descriptor is open, and nothing of this program knows it: only `take` opens the file.
            return Some(unsafe { File::from_raw_fd(number) });
        }
    }
    None
}
