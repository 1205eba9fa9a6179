//! Finds out whether a session can start in a database, by starting a background worker in it. The worker can also answer a query.
//!
//! The worker gets its query and reports through a segment of dynamic shared memory. Most failures are FATAL and cannot be caught, so the worker learns of
//! them from the hook for log messages.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, AtomicU8, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use once_cell::sync::OnceCell;
use pgrx::bgworkers::BackgroundWorker;
use pgrx::prelude::*;

use super::{backends, database_worker};
use crate::pg::processes::wait;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::pg::text::Text;
use crate::pg::{process, settings};

/// How long the check waits for a free background worker.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Task::DatabaseCheck.timeout();
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_MESSAGE_BYTES: usize = 1024;
/// The only directory from which `local_preload_libraries` may load.
const PLUGINS: &str = "$libdir/plugins/";
const ELF_MAGIC: [u8; 4] = *b"\x7FELF";

/// Planning and running this statement reads the catalogs that every statement needs.
const STATEMENT: &str = "SELECT relname::pg_catalog.text FROM pg_catalog.pg_class WHERE oid = 1259";

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseCheckResult {
    /// A session has started, and its query has returned this text.
    Usable(String),
    /// The session has ended with this error.
    Failed(String),
    /// A library that this setting names would not load, for this reason.
    LibraryFailed(Preload, String),
    /// The check was inconclusive for this reason.
    Unknown(String),
}

/// The settings that name libraries which each client's session loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preload {
    Session,
    Local,
}

impl Preload {
    pub fn name(self) -> &'static str {
        match self {
            Preload::Session => "session_preload_libraries",
            Preload::Local => "local_preload_libraries",
        }
    }
}

/// The kinds of [`DatabaseCheckResult`] that a worker reports. Zero means that it has reported nothing.
#[repr(u8)]
enum Kind {
    Usable = 1,
    Failed,
    SessionLibrary,
    LocalLibrary,
}

/// Whether the worker also looks for the libraries that a client's session would load.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Libraries {
    Ignore,
    Check,
}

/// The beginning of the shared segment, which a NUL-terminated query follows. A value whose bytes are all zero is valid.
#[repr(C)]
struct Report {
    /// The latch of the process that waits for the report.
    latch: AtomicUsize,
    kind: AtomicU8,
    length: AtomicUsize,
    text: [AtomicU8; MAX_MESSAGE_BYTES],
}

impl Report {
    /// Stores the first result only, because a failure can cause further errors. This does not allocate.
    fn store(&self, kind: Kind, text: &[u8]) {
        if self.kind.load(SeqCst) == 0 {
            self.text.iter().zip(text).for_each(|(to, from)| to.store(*from, SeqCst));
            self.length.store(text.len(), SeqCst);
            self.kind.store(kind as u8, SeqCst);
            process::set_latch(self.latch.load(SeqCst));
        }
    }

    fn load(&self) -> Option<DatabaseCheckResult> {
        let kind = self.kind.load(SeqCst);
        let bytes: Vec<u8> =
            self.text.iter().take(self.length.load(SeqCst)).map(|byte| byte.load(SeqCst)).collect();
        // The message has the encoding of the other database.
        let text = bytes.iter().map(|byte| if byte.is_ascii() { char::from(*byte) } else { '?' }).collect();
        match kind {
            _ if kind == Kind::Usable as u8 => Some(DatabaseCheckResult::Usable(text)),
            _ if kind == Kind::Failed as u8 => Some(DatabaseCheckResult::Failed(text)),
            _ if kind == Kind::SessionLibrary as u8 => {
                Some(DatabaseCheckResult::LibraryFailed(Preload::Session, text))
            }
            _ if kind == Kind::LocalLibrary as u8 => {
                Some(DatabaseCheckResult::LibraryFailed(Preload::Local, text))
            }
            _ => None,
        }
    }
}

/// Checks a database. `None` if there is no such database, or if it was dropped during the check.
pub fn check(database: pg_sys::Oid) -> Option<DatabaseCheckResult> {
    run(database, STATEMENT, Libraries::Check)
}

/// The text that a query returns in a database, as ASCII and cut to a kilobyte. A database that does not exist returns an empty text.
pub fn text(database: pg_sys::Oid, query: &str) -> Result<String, Diagnostic> {
    match run(database, query, Libraries::Ignore) {
        None => Ok(String::new()),
        Some(DatabaseCheckResult::Usable(text)) => Ok(text),
        Some(
            DatabaseCheckResult::Failed(error)
            | DatabaseCheckResult::LibraryFailed(_, error)
            | DatabaseCheckResult::Unknown(error),
        ) => Err(error.into()),
    }
}

fn run(database: pg_sys::Oid, query: &str, libraries: Libraries) -> Option<DatabaseCheckResult> {
    if !exists(database) {
        return None;
    }
    let size = size_of::<Report>() + query.len() + 1;
    // SAFETY: the segment is large enough and aligned to a page. It stays mapped until it is detached here, or by the resource owner
    // after an ERROR, and `report` is not used after that.
    let outcome = unsafe {
        let segment = pg_sys::dsm_create(size, 0);
        let report = pg_sys::dsm_segment_address(segment).cast::<Report>();
        report.cast::<u8>().write_bytes(0, size);
        report.add(1).cast::<u8>().copy_from_nonoverlapping(query.as_ptr(), query.len());
        let task =
            format!("{} {} {}", database.to_u32(), pg_sys::dsm_segment_handle(segment), libraries as u32);
        let outcome = run_worker(&task, &*report);
        pg_sys::dsm_detach(segment);
        outcome
    };
    exists(database).then_some(outcome)
}

fn exists(database: pg_sys::Oid) -> bool {
    // SAFETY: a transaction is open. The name is allocated in the memory context of the call.
    unsafe {
        pg_sys::AcceptInvalidationMessages();
        !pg_sys::get_database_name(database).is_null()
    }
}

/// The process ID of this session's last worker, if that worker was still running when it had reported.
static LAST_WORKER: AtomicI32 = AtomicI32::new(0);

fn run_worker(task: &str, report: &Report) -> DatabaseCheckResult {
    report.latch.store(process::my_latch(), SeqCst);
    let mut launcher = Launcher::new(Task::DatabaseCheck);
    let previous = LAST_WORKER.swap(0, SeqCst);
    if !launcher.start(Urgency::Optional, task) {
        poll(START_TIMEOUT, || (!backends::exists(previous)).then_some(()));
        if poll(SLOT_TIMEOUT, || launcher.start(Urgency::Optional, task).then_some(())).is_none() {
            return DatabaseCheckResult::Unknown(
                "no background worker is free (max_worker_processes)".to_owned(),
            );
        }
    }
    // The worker's exit takes a third of its time, so the next check need not wait for that exit unless no other slot is free.
    let has_ended = poll(START_TIMEOUT, || {
        let is_done = report.load().is_some() || !launcher.is_running();
        is_done.then_some(())
    });
    LAST_WORKER.store(launcher.pid().unwrap_or(0), SeqCst);
    report.load().unwrap_or_else(|| {
        DatabaseCheckResult::Unknown(match has_ended {
            Some(()) => "the session was interrupted".to_owned(),
            None => format!("no session has started within {} s", START_TIMEOUT.as_secs()),
        })
    })
}

fn poll<T>(timeout: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let result = attempt();
        if result.is_some() || Instant::now() >= deadline {
            return result;
        }
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
}

/// In the worker: its report, and the hook that was installed before its own.
static WORKER: OnceCell<(&'static Report, pg_sys::emit_log_hook_type)> = OnceCell::new();

/// The main function of the worker.
pub fn main(argument: &str) {
    let mut numbers = argument.split(' ').map(str::parse::<u32>);
    let [Some(Ok(database)), Some(Ok(handle)), Some(Ok(libraries))] = [(); 3].map(|()| numbers.next()) else {
        return;
    };
    // SAFETY: the session has initialized the segment. There is no resource owner yet, so the segment stays mapped until this process
    // exits, and `dsm_backend_shutdown` unmaps it only after `forget_report` has run.
    let (report, query) = unsafe {
        let segment = pg_sys::dsm_attach(handle);
        if segment.is_null() {
            // The session no longer waits.
            return;
        }
        let start = pg_sys::dsm_segment_address(segment).cast::<Report>();
        let report: &'static Report = &*start;
        let _ = WORKER.set((report, pg_sys::emit_log_hook));
        pg_sys::emit_log_hook = Some(on_message);
        pg_sys::before_shmem_exit(Some(forget_report), pg_sys::Datum::from(0));
        (report, CStr::from_ptr(start.add(1).cast()).to_string_lossy().into_owned())
    };
    // PostgreSQL calls the hook only for messages that it logs.
    settings::set_for_session(c"log_min_messages", c"warning");
    database_worker::connect_by_number(database, START_TIMEOUT);
    database_worker::use_own_settings();
    let select = || Spi::connect(|spi| spi.select(&query, None, &[])?.first().get_one::<Text>());
    let answer = match BackgroundWorker::transaction(select) {
        Ok(answer) => answer.unwrap_or_default(),
        Err(error) => return report.store(Kind::Failed, error.to_string().as_bytes()),
    };
    if libraries == Libraries::Check as u32 {
        for (setting, kind) in
            [(Preload::Session, Kind::SessionLibrary), (Preload::Local, Kind::LocalLibrary)]
        {
            if let Some(error) = library_error(setting) {
                report.store(kind, error.as_bytes());
            }
        }
    }
    report.store(Kind::Usable, answer.0.as_bytes());
}

unsafe extern "C-unwind" fn forget_report(_code: i32, _argument: pg_sys::Datum) {
    // SAFETY: only this process's main thread uses the variable.
    unsafe { pg_sys::emit_log_hook = WORKER.get().and_then(|(_, next)| *next) };
}

/// Reports an error of the worker instead of logging it, because the check is repeated. An interruption says nothing about the database.
unsafe extern "C-unwind" fn on_message(message: *mut pg_sys::ErrorData) {
    use PgSqlErrorCode::{ERRCODE_OPERATOR_INTERVENTION, ERRCODE_TRANSACTION_ROLLBACK};
    // The first two characters of an SQLSTATE are in its low 12 bits (`ERRCODE_TO_CATEGORY`).
    const CLASS: i32 = (1 << 12) - 1;
    let Some((report, next)) = WORKER.get() else { return };
    // SAFETY: PostgreSQL passes the message that it is about to log. Its text is NUL-terminated, or missing.
    unsafe {
        if (*message).elevel >= pg_sys::PGERROR as i32 && !(*message).message.is_null() {
            let class = (*message).sqlerrcode & CLASS;
            (*message).output_to_server = false;
            if class != ERRCODE_OPERATOR_INTERVENTION as i32 && class != ERRCODE_TRANSACTION_ROLLBACK as i32 {
                report.store(Kind::Failed, CStr::from_ptr((*message).message).to_bytes());
            }
        }
        if let Some(next) = next {
            next(message);
        }
    }
}

/// Why the first unusable library in this setting would not load. The database's owner may have named the file, and loading a library
/// runs its code, so only the file's first bytes are read.
fn library_error(setting: Preload) -> Option<String> {
    // The worker's role is not that of any application.
    let name = CString::new(setting.name()).ok().filter(|name| !settings::is_individual(name))?;
    let names = settings::get(&name)?;
    // A name that has a quoted comma is not judged.
    let names =
        names.split(',').map(str::trim).filter(|name| !name.is_empty() && name.matches('"').count() != 1);
    names.map(|name| name.trim_matches('"')).find_map(|name| {
        // `load_libraries` in miscinit.c and `check_restricted_library_name` in dfmgr.c do the same.
        let name = match setting == Preload::Local && !name.contains('/') {
            true => format!("{PLUGINS}{name}"),
            false => name.to_owned(),
        };
        if setting == Preload::Local && name.strip_prefix(PLUGINS).is_none_or(|file| file.contains('/')) {
            return Some(format!("{name}: PostgreSQL allows only the libraries in {PLUGINS}"));
        }
        let (path, mut magic) = (locate(&name)?, [0; ELF_MAGIC.len()]);
        let reason = match File::open(&path).and_then(|mut file| file.read_exact(&mut magic)) {
            Ok(()) if magic == ELF_MAGIC => return None,
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => error.to_string(),
            _ => "it is not a shared library".to_owned(),
        };
        Some(format!("{}: {reason}", path.display()))
    })
}

/// Looks for a library as `expand_dynamic_library_name` in dfmgr.c does.
fn locate(name: &str) -> Option<PathBuf> {
    // SAFETY: the postmaster has stored a NUL-terminated path there.
    let libdir = unsafe { CStr::from_ptr((&raw const pg_sys::pkglib_path).cast()) }.to_str().ok()?;
    let search_path = settings::get(c"dynamic_library_path")?;
    let expand = |path: &str| {
        path.strip_prefix("$libdir")
            .map_or_else(|| PathBuf::from(path), |rest| format!("{libdir}{rest}").into())
    };
    let find = |file: &str| match file.contains('/') {
        true => Some(expand(file)).filter(|path| path.is_file()),
        false => {
            search_path.split(':').map(|directory| expand(directory).join(file)).find(|path| path.is_file())
        }
    };
    Some(find(name).or_else(|| find(&format!("{name}.so"))).unwrap_or_else(|| expand(name)))
}
