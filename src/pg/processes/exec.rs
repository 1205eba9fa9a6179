//! `execv` in this process, what must be set right before it, and the same for child processes.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::ptr;

/// Marks every descriptor above 2 to be closed by `execv`. They are not closed at once, because this process must still
/// be able to log an error if `execv` fails.
pub fn close_others_on_exec() -> io::Result<()> {
    // The call is made by its number, because the C libraries of Debian 11 and RHEL 8 do not have the function: biha
    // could not be loaded there. SAFETY: with this flag the call only marks descriptors, and closes none.
    let marked =
        unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    // Linux before 5.11 and some sandboxes do not have the call.
    if marked == 0 { Ok(()) } else { mark_each() }
}

fn mark_each() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let name = entry?.file_name();
        if let Some(fd) = name.to_str().and_then(|name| name.parse::<i32>().ok()).filter(|fd| *fd > 2) {
            // SAFETY: this only marks the descriptor. If it was closed meanwhile, the call fails, which does not
            // matter.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}

/// Duplicates of this process's standard output and error, closed by `execv`.
pub struct Output([OwnedFd; 2]);

impl Output {
    /// Duplicates what standard output and error are now.
    pub fn save() -> io::Result<Self> {
        Ok(Output([io::stdout().as_fd().try_clone_to_owned()?, io::stderr().as_fd().try_clone_to_owned()?]))
    }

    /// Makes standard output and error again what they were when this was saved. Returns what they were until now.
    pub fn put_back(&self) -> io::Result<Self> {
        let now = Self::save()?;
        for (kept, standard) in self.0.iter().zip([libc::STDOUT_FILENO, libc::STDERR_FILENO]) {
            // SAFETY: both are open descriptors of this process.
            if unsafe { libc::dup2(kept.as_raw_fd(), standard) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(now)
    }
}

/// Sets or removes an environment variable. Only for processes with one thread, such as the postmaster.
pub fn set_variable(name: &str, value: Option<&std::ffi::OsStr>) {
    // SAFETY: no other thread reads the environment meanwhile, because there is none.
    unsafe {
        match value {
            Some(value) => std::env::set_var(name, value),
            None => std::env::remove_var(name),
        }
    }
}

/// Runs another program in this process, with the environment as it is. Returns only if that fails.
pub fn execute(arguments: &[CString]) -> io::Error {
    let mut pointers: Vec<*const libc::c_char> = arguments.iter().map(|a| a.as_ptr()).collect();
    pointers.push(ptr::null());
    // SAFETY: this is a null-terminated array of NUL-terminated strings, which live until the call returns.
    unsafe { libc::execv(pointers[0], pointers.as_ptr()) };
    io::Error::last_os_error()
}

/// How a child program is tied to this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// The child is killed when this process dies, and receives the signals for this process's group.
    SameGroup,
    /// The child is killed when this process dies, and leads a process group, so that its own children can be killed with it.
    OwnGroup,
    /// The child leads a process group, and can outlive this process.
    Detached,
}

/// Starts a child program. The server's processes start all programs with this function.
///
/// A process group is created with setsid(2), as in PostgreSQL's `InitPostmasterChild`, because a security policy that was written for
/// PostgreSQL need not permit setpgid(2).
pub fn spawn(command: &mut Command, attachment: Attachment) -> io::Result<Child> {
    let parent = i32::try_from(std::process::id()).unwrap_or(0);
    let prepare = move || {
        // SAFETY: the call has no arguments.
        if attachment != Attachment::SameGroup && unsafe { libc::setsid() } < 0 {
            return Err(io::Error::last_os_error());
        }
        if attachment == Attachment::Detached { Ok(()) } else { prepare_child(parent) }
    };
    // SAFETY: `prepare` makes only async-signal-safe calls, as is required between fork and exec.
    unsafe { command.pre_exec(prepare) }.spawn()
}

/// A child process that is killed when this value is dropped, and when this process dies.
pub struct OwnedChild(pub Child);

impl OwnedChild {
    pub fn start(command: &mut Command) -> io::Result<Self> {
        spawn(command, Attachment::SameGroup).map(OwnedChild)
    }

    /// Sends SIGINT.
    pub fn interrupt(&mut self) {
        if self.is_running() {
            // SAFETY: this is a child that was not waited for, so no other process has its number.
            unsafe { libc::kill(self.0.id() as i32, libc::SIGINT) };
        }
    }

    /// Does it still run?
    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for OwnedChild {
    fn drop(&mut self) {
        // Both fail if it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Makes a forked child die with its parent, and gives it the default handling of signals.
pub(in crate::pg) fn prepare_child(parent: i32) -> io::Result<()> {
    // SAFETY: all of these calls are async-signal-safe, which is required between fork and exec.
    unsafe {
        if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
            return Err(io::Error::last_os_error());
        }
        // The parent may have died before the call above.
        if libc::getppid() != parent {
            return Err(io::Error::from_raw_os_error(libc::ESRCH));
        }
        for signo in [libc::SIGPIPE, libc::SIGTERM, libc::SIGINT, libc::SIGQUIT, libc::SIGUSR2] {
            libc::signal(signo, libc::SIG_DFL);
        }
    }
    super::signal::unblock_all();
    Ok(())
}

/// Waits until everything that was written to this directory's file system is on disk (syncfs(2)).
pub fn sync_file_system(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    // SAFETY: the descriptor stays open during the call.
    match unsafe { libc::syncfs(directory.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes this process's standard output and standard error lead to this file.
pub fn redirect_output(file: BorrowedFd<'_>) -> io::Result<()> {
    for standard in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both are open descriptors of this process.
        if unsafe { libc::dup2(file.as_raw_fd(), standard) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::fd::FromRawFd;

    use super::*;

    #[test]
    fn a_process_group_is_created_as_a_session() {
        for attachment in [Attachment::SameGroup, Attachment::OwnGroup, Attachment::Detached] {
            let child = OwnedChild(spawn(Command::new("sleep").arg("600"), attachment).unwrap());
            let pid = child.0.id().cast_signed();
            // SAFETY: the call uses no memory of this process.
            let leads_session = unsafe { libc::getsid(pid) } == pid;
            assert_eq!(leads_session, attachment != Attachment::SameGroup, "{attachment:?}");
        }
    }

    #[test]
    fn descriptors_are_marked_with_and_without_the_kernels_call() {
        for mark in [close_others_on_exec, mark_each] {
            // SAFETY: dup(2) gives a new descriptor, without the mark, or -1.
            let copy = unsafe { libc::dup(io::stderr().as_raw_fd()) };
            assert!(copy > 2);
            // SAFETY: the descriptor is new, so nobody else closes it.
            let copy = unsafe { OwnedFd::from_raw_fd(copy) };
            let flags = || {
                // SAFETY: this only reads flags.
                unsafe { libc::fcntl(copy.as_raw_fd(), libc::F_GETFD) }
            };
            assert_eq!(flags(), 0);
            mark().unwrap();
            assert_eq!(flags(), libc::FD_CLOEXEC);
            // SAFETY: this only reads flags.
            assert_eq!(unsafe { libc::fcntl(libc::STDERR_FILENO, libc::F_GETFD) }, 0, "the first three stay");
        }
    }
}
