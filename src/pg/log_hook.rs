//! Shows biha what the processes of this server write to its log, and keeps the probe's sessions out of the log.

use std::ffi::{CStr, c_char, c_void};
use std::mem::MaybeUninit;

use once_cell::sync::OnceCell;
use pgrx::{PgLogLevel, pg_sys};

use super::probe_session;

/// The source files that report a page that cannot be read. A message that SQL raises, with whatever text and SQLSTATE, has the
/// source file of its procedural language.
pub(super) const STORAGE_FILES: [&CStr; 4] = [c"bufmgr.c", c"bufpage.c", c"md.c", c"storage.c"];

/// How the source files begin in which PostgreSQL's procedural languages, postgres_fdw and dblink raise errors that others have chosen.
const RELAYING_FILES: [&[u8]; 6] = [b"pl_", b"plperl", b"plpy", b"pltcl", b"connection.c", b"dblink.c"];

/// What a message reports, apart from its text.
#[derive(Clone, Copy, Debug)]
pub struct Condition<'a> {
    pub sqlstate: i32,
    pub is_panic: bool,
    /// Whether PostgreSQL's storage code has raised the message.
    pub is_from_storage: bool,
    /// Whether the message is an ERROR or worse.
    pub is_error: bool,
    /// The source file that has raised the message.
    file: &'a CStr,
    /// The C function that has raised the message.
    pub routine: &'a CStr,
}

impl Condition<'_> {
    /// Whether PostgreSQL's own executable has raised the message. Procedural languages and foreign-data wrappers are libraries, and raise
    /// or relay any SQLSTATE with any text.
    pub fn is_from_server(self) -> bool {
        let base = |address: *const c_void| {
            let mut object = MaybeUninit::<libc::Dl_info>::uninit();
            // SAFETY: the function accepts any address, and fills the structure if it succeeds.
            unsafe {
                (libc::dladdr(address, object.as_mut_ptr()) != 0).then(|| object.assume_init().dli_fbase)
            }
        };
        match base(self.file.as_ptr().cast()) {
            // An error that has passed an exception handler, or comes from a parallel worker, has only a copy of its file's name.
            None => !RELAYING_FILES.iter().any(|start| self.file.to_bytes().starts_with(start)),
            object => object == base((&raw const pg_sys::MyProcPid).cast()),
        }
    }

    /// The five characters of the SQLSTATE (`unpack_sql_state`).
    pub fn code(self) -> [u8; 5] {
        std::array::from_fn(|index| ((self.sqlstate >> (6 * index)) & 0x3F) as u8 + b'0')
    }
}

/// A message: its condition, its text in English with places for the values, and the text as it is logged. The English text is empty if
/// a parallel worker has raised the message.
type Seen = fn(condition: Condition<'_>, id: &CStr, text: &CStr);

static SEEN: OnceCell<Seen> = OnceCell::new();
static NEXT: OnceCell<pg_sys::emit_log_hook_type> = OnceCell::new();

/// Has `seen` called for each WARNING or worse. It may be called anywhere, also while locks are
/// held: it must neither wait nor raise an ERROR. Called once, in the postmaster, from which all processes inherit it.
pub fn install(seen: Seen) {
    // SAFETY: this process has one thread, and PostgreSQL never unloads the library.
    unsafe {
        if SEEN.set(seen).is_ok() && NEXT.set(pg_sys::emit_log_hook).is_ok() {
            pg_sys::emit_log_hook = Some(on_message);
        }
    }
}

/// Whether this process writes messages of this level, WARNING or worse, to the log. PostgreSQL calls the hook only for those messages.
pub fn sees(level: PgLogLevel) -> bool {
    is_logged(level as i32, super::compat::log_level())
}

/// Whether a message of this level is logged if `log_min_messages` is `least` (`is_log_level_output` in elog.c).
pub(super) fn is_logged(level: i32, least: i32) -> bool {
    // For the server log, LOG ranks between ERROR and FATAL.
    let rank = |level: i32| match level.cast_unsigned() {
        pg_sys::LOG | pg_sys::LOG_SERVER_ONLY => 2 * pg_sys::PGERROR + 1,
        other => 2 * other,
    };
    rank(level) >= rank(least)
}

static IDLE_ORPHAN: OnceCell<fn()> = OnceCell::new();

/// Sets the function that a session calls if the postmaster dies while the session waits for its client. It must not raise an ERROR.
pub fn on_idle_orphan(callback: fn()) {
    let _ = IDLE_ORPHAN.set(callback);
}

/// Nothing in here has a destructor.
unsafe extern "C-unwind" fn on_message(message: *mut pg_sys::ErrorData) {
    // SAFETY: PostgreSQL passes the message that it is about to log. Its texts are NUL-terminated, or missing.
    unsafe {
        // The only message of `secure_read` reports the postmaster's death (be-secure.c).
        if !(*message).funcname.is_null()
            && CStr::from_ptr((*message).funcname) == c"secure_read"
            && let Some(callback) = IDLE_ORPHAN.get()
        {
            callback();
        }
        if (*message).elevel < pg_sys::PANIC as i32 && probe_session::is_this_process() {
            (*message).output_to_server = false;
            return;
        }
        if (*message).elevel >= pg_sys::WARNING as i32
            && !(*message).message.is_null()
            && let Some(seen) = SEEN.get()
        {
            let text = |text: *const c_char| if text.is_null() { c"" } else { CStr::from_ptr(text) };
            let file = text((*message).filename);
            seen(
                Condition {
                    sqlstate: (*message).sqlerrcode,
                    is_panic: (*message).elevel == pg_sys::PANIC as i32,
                    is_from_storage: STORAGE_FILES.contains(&file),
                    is_error: (*message).elevel >= pg_sys::PGERROR as i32,
                    file,
                    routine: text((*message).funcname),
                },
                text((*message).message_id),
                CStr::from_ptr((*message).message),
            );
        }
        if let Some(Some(next)) = NEXT.get() {
            next(message);
        }
    }
}
