//! The kernel's scheduler. The state of processes in /proc (see proc_pid_status(5)) distinguishes a server that hangs from one that is busy.

use procfs::process::Process;

/// The shortest time slice that Linux grants, in nanoseconds.
const SHORTEST_SLICE: u64 = 100_000;

/// What the kernel does with a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The process runs or waits for a CPU.
    Runnable,
    /// The process is in an uninterruptible sleep, usually for I/O.
    InIo,
    /// A signal or a debugger has stopped the process.
    Stopped,
    Sleeping,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    pub state: State,
    /// The number of context switches. If it is unchanged and the process is not runnable, the process has not run in between.
    pub switches: u64,
}

/// `None` if the process does not exist.
pub fn sample(pid: i32) -> Option<Sample> {
    let status = Process::new(pid).ok()?.status().ok()?;
    let state = match status.state.chars().next()? {
        'R' => State::Runnable,
        'D' => State::InIo,
        'T' | 't' => State::Stopped,
        _ => State::Sleeping,
    };
    let switches = [status.voluntary_ctxt_switches, status.nonvoluntary_ctxt_switches];
    Some(Sample { state, switches: switches.into_iter().flatten().sum() })
}

/// The kernel function in which a process sleeps. `None` if the process runs, or if the kernel does not disclose the function.
pub fn wait_channel(pid: i32) -> Option<String> {
    Process::new(pid).ok()?.wchan().ok().filter(|name| name != "0")
}

/// Does the process use or wait for a CPU or a disk?
pub fn is_working(pid: i32) -> bool {
    sample(pid).is_some_and(|sample| matches!(sample.state, State::Runnable | State::InIo))
}

/// Requests short time slices for the calling thread. Linux 6.12 and later then run the thread ahead of busy sessions when it wakes,
/// without giving it more CPU time. Older kernels ignore the request, which needs no privilege (sched_setattr(2)).
pub fn request_short_slices() {
    // A system call filter, such as systemd's `SystemCallFilter=~@resources`, may kill the caller.
    if !Process::myself().and_then(|process| process.status()).is_ok_and(|status| status.seccomp == Some(0)) {
        return;
    }
    // SAFETY: the structure consists of integers, and the kernel accesses no more than its size.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        let is_read =
            libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) == 0;
        if is_read && attributes.sched_policy == libc::SCHED_OTHER as u32 {
            attributes.sched_runtime = SHORTEST_SLICE;
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
        }
    }
}
