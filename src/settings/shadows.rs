//! Settings of biha that stand in for PostgreSQL's own in `pg_biha/server.conf`.
//!
//! A server on which biha is not loaded any more still reads that file. It must not wait for standbys that it no longer
//! has, nor be read-only by default. So the file sets these settings instead, which mean nothing to such a server.
//! Where biha is loaded, each process that reads one of them sets PostgreSQL's setting accordingly.

use std::ffi::{CStr, CString, c_char, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, pg_guard, pg_sys};

use crate::pg::{compat, process};

/// Stands in for `synchronous_standby_names`.
pub const SYNCHRONOUS_STANDBY_NAMES: &CStr = c"biha.synchronous_standby_names";
/// Stands in for `synchronized_standby_slots`.
pub const SYNCHRONIZED_STANDBY_SLOTS: &CStr = c"biha.synchronized_standby_slots";
/// Stands in for `default_transaction_read_only`, where that is on.
pub const LOOKS_READ_ONLY: &CStr = c"biha.looks_read_only";

// A reload that does not reach `server.conf` resets these two to null, which leaves PostgreSQL's settings as they are: commits must
// not stop waiting for standbys because somebody has removed an include line.
static NAMES: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
static SLOTS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);
static READ_ONLY: GucSetting<bool> = GucSetting::<bool>::new(false);

/// Whether these settings change PostgreSQL's. Set in the postmaster of a member of a cluster, whose children inherit
/// it.
static IN_FORCE: AtomicBool = AtomicBool::new(false);

/// Whether `default_transaction_read_only` is on in this process only because of [`LOOKS_READ_ONLY`].
static IMPOSED: AtomicBool = AtomicBool::new(false);

/// Whether `synchronous_standby_names` stays empty in this process.
static NAMES_IGNORED: AtomicBool = AtomicBool::new(false);

/// Defines the settings. Called in `_PG_init`.
pub fn register() {
    let flags = GucFlags::NO_SHOW_ALL | GucFlags::DISALLOW_IN_AUTO_FILE;
    // SAFETY: the functions have the signatures of assign hooks. PostgreSQL never unloads the library, so they stay
    // valid.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            SYNCHRONOUS_STANDBY_NAMES,
            c"Internal: synchronous_standby_names as long as biha is loaded.",
            c"",
            &NAMES,
            GucContext::Sighup,
            flags,
            None,
            Some(names_assigned),
            None,
        );
        if compat::HAS_FAILOVER_SLOTS {
            GucRegistry::define_string_guc_with_hooks(
                SYNCHRONIZED_STANDBY_SLOTS,
                c"Internal: synchronized_standby_slots as long as biha is loaded.",
                c"",
                &SLOTS,
                GucContext::Sighup,
                flags,
                None,
                Some(slots_assigned),
                None,
            );
        }
        GucRegistry::define_bool_guc_with_hooks(
            LOOKS_READ_ONLY,
            c"Internal: default_transaction_read_only as long as biha is loaded.",
            c"",
            &READ_ONLY,
            GucContext::Sighup,
            flags,
            None,
            Some(read_only_assigned),
            None,
        );
    }
}

/// From the next time on that the configuration files are read, makes these settings change PostgreSQL's. Called
/// in the postmaster.
pub fn put_in_force() {
    IN_FORCE.store(true, Ordering::Relaxed);
}

/// Empties `synchronous_standby_names` in this process, whatever later reloads bring.
pub fn ignore_standby_names() {
    NAMES_IGNORED.store(true, Ordering::Relaxed);
    assign(c"synchronous_standby_names", c"".as_ptr(), pg_sys::GucSource::PGC_S_OVERRIDE);
}

/// Whether an assign hook in this process is to change PostgreSQL's setting. It must not in a parallel worker, which
/// copies all settings of its leader one by one.
fn changes_postgresql() -> bool {
    // SAFETY: ParallelWorkerNumber is a plain variable of this process.
    IN_FORCE.load(Ordering::Relaxed) && unsafe { pg_sys::ParallelWorkerNumber } < 0
}

/// Sets `synchronous_standby_names` in such a way that no configuration file can change it: it belongs to biha.
#[pg_guard]
unsafe extern "C-unwind" fn names_assigned(names: *const c_char, _extra: *mut c_void) {
    if changes_postgresql() && !names.is_null() && !NAMES_IGNORED.load(Ordering::Relaxed) {
        assign(c"synchronous_standby_names", names, pg_sys::GucSource::PGC_S_OVERRIDE);
    }
}

/// Sets `synchronized_standby_slots` like [`names_assigned`]. The first releases of 17 refuse a list with a slot that no longer
/// exists. That must not raise an ERROR while a process reads its settings, so the former list stays in force.
#[pg_guard]
unsafe extern "C-unwind" fn slots_assigned(slots: *const c_char, _extra: *mut c_void) {
    if changes_postgresql() && !slots.is_null() {
        // SAFETY: as in `assign`.
        unsafe {
            pg_sys::set_config_option(
                c"synchronized_standby_slots".as_ptr(),
                slots,
                pg_sys::GucContext::PGC_SIGHUP,
                pg_sys::GucSource::PGC_S_OVERRIDE,
                pg_sys::GucAction::GUC_ACTION_SET,
                true,
                pg_sys::DEBUG1 as i32,
                false,
            );
        }
    }
}

/// Sets `default_transaction_read_only` as if a configuration file did: a session, role or database may have another
/// value, and the files' own value counts again once this one is off.
#[pg_guard]
unsafe extern "C-unwind" fn read_only_assigned(on: bool, _extra: *mut c_void) {
    let applies = on && changes_postgresql() && !process::is_extension_worker();
    // SAFETY: this is a plain variable of this process. A reload has reset it, or has given it the value of an earlier line.
    IMPOSED.store(applies && !unsafe { pg_sys::DefaultXactReadOnly }, Ordering::Relaxed);
    if applies {
        assign(c"default_transaction_read_only", c"on".as_ptr(), pg_sys::GucSource::PGC_S_FILE);
    }
}

/// Removes the read-only default that a worker of another extension has inherited from the postmaster. The default only guides clients,
/// and a worker might never reload its settings. This is called at the end of each transaction, of which the first connects to the database.
#[inline]
pub fn exempt_extension_worker() {
    #[pg_guard]
    extern "C-unwind" fn remove() {
        IMPOSED.store(false, Ordering::Relaxed);
        assign(c"default_transaction_read_only", c"off".as_ptr(), pg_sys::GucSource::PGC_S_FILE);
    }
    if IMPOSED.load(Ordering::Relaxed) && process::is_extension_worker() {
        remove();
    }
}

/// Whether `default_transaction_read_only` is on in this process for another reason than [`LOOKS_READ_ONLY`].
pub fn is_read_only_by_choice() -> bool {
    // SAFETY: this is a plain variable of this process.
    !IMPOSED.load(Ordering::Relaxed) && unsafe { pg_sys::DefaultXactReadOnly }
}

fn assign(name: &CStr, value: *const c_char, source: pg_sys::GucSource::Type) {
    // SAFETY: both texts are NUL-terminated, and are copied. With these sources the change is not transactional, so it needs no transaction.
    unsafe { pg_sys::SetConfigOption(name.as_ptr(), value, pg_sys::GucContext::PGC_SIGHUP, source) };
}
