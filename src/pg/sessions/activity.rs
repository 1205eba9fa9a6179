//! What other sessions are doing, for a process that need not be connected to a database.

use std::collections::BTreeMap;
use std::ffi::CStr;

use pgrx::{PgMemoryContexts, pg_sys};

use crate::pg::compat;

/// `PROGRESS_BASEBACKUP_BACKUP_STREAMED` (commands/progress.h).
const BACKUP_STREAMED: usize = 2;

pub struct Session {
    pub pid: i32,
    pub application_name: String,
    /// The process copies the primary's failover slots.
    pub synchronizes_slots: bool,
    /// As in `pg_stat_progress_basebackup`, once a base backup has begun to send files.
    pub backup_streamed: Option<i64>,
}

/// The `application_name` of each process, by its ID.
pub fn application_names() -> BTreeMap<i32, String> {
    sessions().into_iter().map(|session| (session.pid, session.application_name)).collect()
}

pub fn sessions() -> Vec<Session> {
    // SAFETY: the entries are this process's copy of the shared ones. They are valid until the copy is discarded, and their names are
    // NUL-terminated.
    unsafe {
        pg_sys::pgstat_clear_backend_activity_snapshot();
        let sessions = (1..=pg_sys::pgstat_fetch_stat_numbackends())
            .filter_map(|index| compat::backend_status(index).as_ref())
            .map(|entry| &entry.backendStatus)
            .map(|status| Session {
                pid: status.st_procpid,
                application_name: CStr::from_ptr(status.st_appname).to_string_lossy().into_owned(),
                synchronizes_slots: compat::is_slot_sync_worker(status.st_backendType),
                backup_streamed: Some(status.st_progress_param[BACKUP_STREAMED]).filter(|bytes| {
                    *bytes > 0
                        && status.st_progress_command
                            == pg_sys::ProgressCommandType::PROGRESS_COMMAND_BASEBACKUP
                }),
            })
            .collect();
        pg_sys::pgstat_clear_backend_activity_snapshot();
        sessions
    }
}

/// The processes that keep this one from getting a heavyweight lock, as `pg_blocking_pids()` lists them.
pub fn blocking_pids(pid: i32) -> Vec<i32> {
    // SAFETY: the function takes an int4 and returns an array of int4 without nulls. Its properties are given here, because pgrx would
    // look them up in the catalog. Nothing that is allocated in the memory context is used after its end.
    unsafe {
        PgMemoryContexts::new("biha blocking processes").switch_to(|_| {
            let argument = Some(pg_sys::Datum::from(pid));
            let Some(array) = pgrx::direct_function_call_as_datum(pg_sys::pg_blocking_pids, &[argument])
            else {
                return Vec::new();
            };
            let (mut values, mut count) = (std::ptr::null_mut(), 0);
            pg_sys::deconstruct_array(
                array.cast_mut_ptr(),
                pg_sys::INT4OID,
                4,
                true,
                pg_sys::TYPALIGN_INT as std::ffi::c_char,
                &mut values,
                std::ptr::null_mut(),
                &mut count,
            );
            (0..count as usize).map(|index| (*values.add(index)).value() as i32).collect()
        })
    }
}

/// The name that `pg_stat_activity` shows for a wait event.
pub fn wait_event_name(event: u32) -> String {
    // SAFETY: the function returns a static text, or null for 0.
    unsafe {
        let name = pg_sys::pgstat_get_wait_event(event);
        if name.is_null() { String::new() } else { CStr::from_ptr(name).to_string_lossy().into_owned() }
    }
}
