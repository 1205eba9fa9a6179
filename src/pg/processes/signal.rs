//! Signals: handlers, masks, sending and waiting.

use std::io;
use std::mem::MaybeUninit;
use std::ptr;
use std::time::Duration;

use libc::{c_int, c_void, sigaction, siginfo_t, sigset_t};

/// A signal handler that is told who has sent the signal. It may only do what is async-signal-safe.
pub type Handler = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);

/// The action that was installed for a signal before a [`Handler`] took its place.
#[derive(Clone, Copy)]
pub struct Previous(sigaction);

// SAFETY: this holds plain values, which never change.
unsafe impl Send for Previous {}
// SAFETY: this holds plain values, which never change.
unsafe impl Sync for Previous {}

impl Previous {
    /// The default action.
    pub fn none() -> Self {
        // SAFETY: a sigaction whose bytes are all zero is valid: SIG_DFL with an empty mask and no flags.
        Previous(unsafe { MaybeUninit::zeroed().assume_init() })
    }

    /// The action that is installed for a signal now.
    pub fn of(signo: c_int) -> io::Result<Self> {
        let mut action = MaybeUninit::<sigaction>::zeroed();
        // SAFETY: with a null pointer for the new action, the call only writes the present one into `action`.
        match unsafe { libc::sigaction(signo, ptr::null(), action.as_mut_ptr()) } {
            // SAFETY: the call has succeeded, and has filled it in.
            0 => Ok(Previous(unsafe { action.assume_init() })),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Installs a handler, with the mask and flags of this action.
    pub fn replace(&self, signo: c_int, handler: Handler) -> io::Result<()> {
        let mut action = self.0;
        action.sa_flags |= libc::SA_SIGINFO;
        action.sa_sigaction = handler as *const () as usize;
        // SAFETY: the handler has the signature that SA_SIGINFO requires. PostgreSQL never unloads the library, so it
        // stays valid.
        match unsafe { libc::sigaction(signo, &action, ptr::null_mut()) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Installs this action again.
    pub fn restore(&self, signo: c_int) {
        // SAFETY: the action was installed before, so it is valid.
        unsafe { libc::sigaction(signo, &self.0, ptr::null_mut()) };
    }

    /// Calls this action's handler as if it had received the signal. Does nothing if the action has no handler.
    pub fn call(&self, signo: c_int, info: *mut siginfo_t, context: *mut c_void) {
        let address = self.0.sa_sigaction;
        if address == libc::SIG_DFL || address == libc::SIG_IGN {
            return;
        }
        if self.0.sa_flags & libc::SA_SIGINFO != 0 {
            // SAFETY: SA_SIGINFO says that the address is that of a handler with three arguments.
            let handler = unsafe {
                std::mem::transmute::<usize, extern "C-unwind" fn(c_int, *mut siginfo_t, *mut c_void)>(
                    address,
                )
            };
            handler(signo, info, context);
        } else {
            // SAFETY: without SA_SIGINFO the address is that of a handler with one argument.
            let handler = unsafe { std::mem::transmute::<usize, extern "C-unwind" fn(c_int)>(address) };
            handler(signo);
        }
    }
}

/// Process ID of the sender of a signal; 0 if it was the kernel.
pub fn sender(info: *const siginfo_t) -> i32 {
    // SAFETY: the pointer is not null, and the kernel gives a handler with SA_SIGINFO a valid siginfo.
    if info.is_null() { 0 } else { unsafe { (*info).si_pid() } }
}

/// Sends this process a signal. It is handled before this returns, unless it is blocked.
pub fn raise(signo: c_int) {
    // SAFETY: raise(3) requires nothing.
    unsafe { libc::raise(signo) };
}

/// Kills all processes of a group.
pub fn kill_group(leader: u32) {
    if let Ok(leader) = libc::pid_t::try_from(leader) {
        // SAFETY: the call uses no memory of this process.
        unsafe { libc::kill(-leader, libc::SIGKILL) };
    }
}

fn set_of(signals: &[c_int]) -> sigset_t {
    let mut set = MaybeUninit::<sigset_t>::uninit();
    // SAFETY: sigemptyset initialises the set before anything else uses it.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in signals {
            libc::sigaddset(set.as_mut_ptr(), *signal);
        }
        set.assume_init()
    }
}

/// Blocks every signal in this process.
pub fn block_all() {
    let mut set = set_of(&[]);
    // SAFETY: both calls only change the set and this thread's signal mask.
    unsafe {
        libc::sigfillset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, ptr::null_mut());
    }
}

/// Unblocks every signal. It is async-signal-safe, so a child may call it between fork and exec.
pub fn unblock_all() {
    let set = set_of(&[]);
    // SAFETY: the call only changes this thread's signal mask.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &set, ptr::null_mut()) };
}

/// Whether one of these signals, which are blocked, has been sent.
pub fn pending(signals: &[c_int]) -> bool {
    let mut set = set_of(&[]);
    // SAFETY: sigpending fills in the set, and sigismember only reads it.
    unsafe {
        libc::sigpending(&mut set) == 0 && signals.iter().any(|signal| libc::sigismember(&set, *signal) == 1)
    }
}

/// Waits up to `timeout` for one of these signals, which are blocked, and takes it.
pub fn take(signals: &[c_int], timeout: Duration) -> Option<c_int> {
    let set = set_of(signals);
    let timeout = libc::timespec {
        tv_sec: libc::time_t::try_from(timeout.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: timeout.subsec_nanos().into(),
    };
    // SAFETY: the set and the timeout live until the call returns, and a null pointer asks for no siginfo.
    let signal = unsafe { libc::sigtimedwait(&set, ptr::null_mut(), &timeout) };
    (signal > 0).then_some(signal)
}

/// Makes this process ignore a signal.
pub fn ignore(signo: c_int) {
    // SAFETY: this installs no function, and touches no memory of this process.
    unsafe { libc::signal(signo, libc::SIG_IGN) };
}
