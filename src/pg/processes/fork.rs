//! A child of the postmaster that runs biha's own code, where there is no server that could have a background worker.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::exec;

/// The child. It is killed when this is dropped, and dies with its parent.
pub struct Fork(libc::pid_t);

impl Fork {
    /// Starts the child. May be called only while this process has one thread and is not attached to shared
    /// memory.
    pub fn start(work: impl FnOnce()) -> io::Result<Self> {
        let parent = i32::try_from(std::process::id()).unwrap_or(0);
        // SAFETY: as there is one thread, no lock is held that the child could wait for. It ends without this process's exit
        // handlers, which would remove files of the server.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                if exec::prepare_child(parent).is_ok() {
                    let _ = catch_unwind(AssertUnwindSafe(work));
                }
                // SAFETY: as above.
                unsafe { libc::_exit(0) }
            }
            child => Ok(Fork(child)),
        }
    }
}

impl Drop for Fork {
    fn drop(&mut self) {
        // SAFETY: nobody else waits for this child, so its process ID belongs to no other process yet.
        unsafe {
            libc::kill(self.0, libc::SIGKILL);
            libc::waitpid(self.0, std::ptr::null_mut(), 0);
        }
    }
}
