//! The postmaster: what it knows of itself, its hooks, and signals to it.

use std::ffi::{CStr, c_char};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use once_cell::sync::OnceCell;
use pgrx::pg_sys;

use super::mutex::RobustMutex;
use super::sharedpage;
use crate::pg::compat;

unsafe extern "C-unwind" {
    fn SendPostmasterSignal(reason: std::ffi::c_int);
}

/// Whether this process is a postmaster that starts a server for use: no single-user server, no child process, and not
/// a server of pg_upgrade. `postgres -C` looks the same here, but never makes shared memory.
pub fn is_serving() -> bool {
    // SAFETY: these are plain variables of this process, set before libraries are loaded.
    unsafe {
        pg_sys::process_shared_preload_libraries_in_progress
            && pg_sys::IsPostmasterEnvironment
            && !pg_sys::IsUnderPostmaster
            && !pg_sys::IsBinaryUpgrade
    }
}

/// Whether an element of `shared_preload_libraries` names biha.
pub fn is_biha(library: &str) -> bool {
    let path = library.trim().trim_matches(['"', '\'']);
    path.rsplit('/').next().is_some_and(|file| file == "biha" || file == "biha.so")
}

static HURRIES_LOGINS: AtomicBool = AtomicBool::new(false);

/// Limits to a second how long a client that connects from now on may take to say who it is. Async-signal-safe; only for the postmaster.
pub fn hurry_logins() {
    HURRIES_LOGINS.store(true, Ordering::Relaxed);
}

/// Makes [`hurry_logins`] effective. Each child sets the limit for itself, because a reload that is under way in the postmaster would
/// overwrite it there.
pub fn prepare_hurried_logins() -> io::Result<()> {
    extern "C" fn in_child() {
        if HURRIES_LOGINS.load(Ordering::Relaxed) {
            // SAFETY: this is a plain variable of a new process, which has a single thread.
            unsafe { (&raw mut pg_sys::AuthenticationTimeout).write_volatile(1) };
        }
    }
    // SAFETY: the handler is async-signal-safe, and the library is never unloaded.
    match unsafe { libc::pthread_atfork(None, None, Some(in_child)) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// Process ID of the postmaster.
pub fn pid() -> i32 {
    // SAFETY: this is a plain variable, set before libraries are loaded.
    unsafe { pg_sys::PostmasterPid }
}

/// Held by the postmaster. The kernel marks this mutex before it closes the pipe by which PostgreSQL notices the death (`do_exit` in Linux),
/// so the controller can act before all sessions wake up and compete for the processors.
static ALIVE: OnceCell<&RobustMutex> = OnceCell::new();

/// Prepares [`has_died`] and [`await_death`]. Called once, in `_PG_init` of the postmaster.
pub fn hold_liveness_lock() -> io::Result<()> {
    // PostgreSQL's shared memory would not do, because it is unmapped after the crash of a child.
    let mutex = ALIVE.get_or_try_init(sharedpage::map)?;
    mutex.init();
    mutex.hold().then_some(()).ok_or_else(|| io::Error::other("could not lock a robust mutex"))
}

/// Whether the postmaster of this child has died. Makes no system call.
#[inline]
pub fn has_died() -> bool {
    ALIVE.get().is_some_and(|mutex| !mutex.is_held())
}

/// Blocks until the postmaster has died. Only one thread of the server may wait here.
pub fn await_death() -> io::Result<()> {
    Ok(ALIVE.wait().await_owners_death()?)
}

/// Whether PostgreSQL collects its log in a process of its own (`logging_collector`).
pub fn collects_log() -> bool {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::Logging_collector }
}

fn path(text: *const c_char) -> PathBuf {
    if text.is_null() {
        return PathBuf::new();
    }
    // SAFETY: the pointer is not null. PostgreSQL's paths are NUL-terminated and live as long as the process.
    let bytes = unsafe { CStr::from_ptr(text) }.to_bytes();
    PathBuf::from(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(bytes))
}

/// The server's own executable.
pub fn executable() -> PathBuf {
    // This is an array, not a pointer. PostgreSQL fills it in when the process starts.
    path((&raw const pg_sys::my_exec_path).cast())
}

/// One of PostgreSQL's programs, of the same version as this server. biha reads its messages, so they must be in
/// English.
pub fn program(name: &str) -> Command {
    let mut command = Command::new(executable().with_file_name(name));
    command.env("LC_ALL", "C").stdin(Stdio::null());
    command
}

pub fn data_directory() -> PathBuf {
    // SAFETY: this is a plain variable, set before libraries are loaded.
    path(unsafe { pg_sys::DataDir })
}

/// `config_file`, absolute.
pub fn config_file() -> PathBuf {
    // SAFETY: the setting exists, and is set before libraries are loaded. (The variable `ConfigFileName` may name another
    // file: see `config_files::substitute`.)
    path(unsafe { pg_sys::GetConfigOption(c"config_file".as_ptr(), false, false) })
}

/// `hba_file`, absolute.
pub fn hba_file() -> PathBuf {
    // SAFETY: this is a plain variable, set before libraries are loaded.
    path(unsafe { pg_sys::HbaFileName })
}

/// `ident_file`, absolute.
pub fn ident_file() -> PathBuf {
    // SAFETY: this is a plain variable, set before libraries are loaded.
    path(unsafe { pg_sys::IdentFileName })
}

/// Writes into postmaster.pid that the server is up and accepts no connections. `pg_ctl start`, which otherwise waits until it
/// does, then reports success.
pub fn show_as_closed_standby() {
    /// PostgreSQL's `LOCK_FILE_LINE_PM_STATUS`.
    const STATUS_LINE: i32 = 8;
    // SAFETY: the text is NUL-terminated, and is PostgreSQL's `PM_STATUS_STANDBY`. The function logs its errors.
    unsafe { pg_sys::AddToDataDirLockFile(STATUS_LINE, c"standby ".as_ptr()) };
}

/// Registers a callback that runs when this process exits, after it has left shared memory and before older callbacks.
/// Its children do not inherit it.
pub fn at_exit(callback: unsafe extern "C-unwind" fn(i32, pg_sys::Datum)) {
    // SAFETY: PostgreSQL never unloads the library, so the callback stays valid.
    unsafe { pg_sys::on_proc_exit(Some(callback), pg_sys::Datum::from(0)) };
}

/// Exits this process the way PostgreSQL does, with its callbacks. Called within such a callback it changes the exit
/// code and continues with the callbacks that are left.
#[allow(unreachable_code)] // The bindings for PostgreSQL 18 do not say that proc_exit never returns.
pub fn exit(code: i32) -> ! {
    // SAFETY: the call never returns, so nothing of this process is used after it.
    unsafe { pg_sys::proc_exit(code) };
    std::process::abort()
}

/// Ends this process without the callbacks that are left.
pub fn exit_at_once(code: i32) -> ! {
    // SAFETY: the call uses no memory of this process.
    unsafe { libc::_exit(code) }
}

/// Process ID of this process.
pub fn my_pid() -> i32 {
    // SAFETY: this is a plain variable of this process.
    unsafe { pg_sys::MyProcPid }
}

/// The addresses at which this host reaches a server whose `listen_addresses` is `hosts`. Any thread may call this, and it may wait for
/// a name server.
pub fn own_addresses(hosts: &str, port: u16) -> Vec<SocketAddr> {
    let hosts = biha_io::own_address::items(hosts).flat_map(|host| match host {
        "*" => vec!["127.0.0.1", "::1"],
        "0.0.0.0" => vec!["127.0.0.1"],
        "::" => vec!["::1"],
        host => vec![host],
    });
    hosts.filter_map(|host| (host, port).to_socket_addrs().ok()).flatten().collect()
}

/// Sends the postmaster a signal.
pub fn signal(signo: i32) -> io::Result<()> {
    // SAFETY: the call uses no memory of this process.
    match unsafe { libc::kill(pid(), signo) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Has the postmaster start the background workers as soon as recovery begins. To be called in the postmaster, when it makes
/// shared memory again after a crash of a child.
///
/// At the server's start PostgreSQL does so unasked. But after a crash it looks for workers to start only when the server
/// lets sessions in, even for those that are to run before that. biha's workers must not wait for it: there may be
/// no session before they have promoted the server.
pub fn start_workers_after_crash() {
    /// No process has this ID.
    const NOBODY: i32 = i32::MAX;
    // SAFETY: this is the postmaster's only thread, and its signal handlers do not use these variables. The function sets a
    // flag in shared memory, if the process is marked as a child, and signals the postmaster. It must not be signaled yet:
    // it would look at once, and drop the request, as it starts no workers before recovery begins. Then the startup
    // process signals it.
    unsafe {
        let own = pg_sys::PostmasterPid;
        (pg_sys::IsUnderPostmaster, pg_sys::PostmasterPid) = (true, NOBODY);
        SendPostmasterSignal(compat::WORKERS_TO_START);
        (pg_sys::IsUnderPostmaster, pg_sys::PostmasterPid) = (false, own);
    }
}

/// The hook of a library that was loaded earlier, which biha's hook calls in its turn.
pub type PreviousHook = OnceCell<pg_sys::shmem_startup_hook_type>;

/// Installs a function in shmem_startup_hook. Called in `_PG_init`, once for each function.
pub fn chain_shmem_startup(previous: &PreviousHook, hook: unsafe extern "C-unwind" fn()) {
    // SAFETY: PostgreSQL loads libraries in a process with one thread, and never unloads them, so the hook stays valid.
    unsafe {
        if previous.set(pg_sys::shmem_startup_hook).is_ok() {
            pg_sys::shmem_startup_hook = Some(hook);
        }
    }
}

/// Calls the function that was in shmem_startup_hook before.
pub fn call_previous_shmem_startup(previous: &PreviousHook) {
    if let Some(Some(hook)) = previous.get() {
        // SAFETY: the hook has this type, and is called at the moment at which PostgreSQL would call it.
        unsafe { pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| hook()) };
    }
}

/// Name of the directory that this major version of PostgreSQL has in each tablespace. Those of other versions belong
/// to other servers.
pub fn version_directory() -> String {
    format!("PG_{}_{}", pg_sys::PG_MAJORVERSION.to_string_lossy(), pg_sys::CATALOG_VERSION_NO)
}

/// Has `callback` called just before the present shared memory is released. The postmaster's children do not inherit the callback.
pub fn before_detach(callback: unsafe extern "C-unwind" fn(i32, pg_sys::Datum)) {
    // SAFETY: the function adds an entry to a list of this process, and the library is never unloaded.
    unsafe { pg_sys::on_shmem_exit(Some(callback), pg_sys::Datum::from(0)) };
}
