//! Lets biha act before a session executes certain built-in functions.

use std::ffi::{c_int, c_void};

use once_cell::sync::OnceCell;
use pgrx::{pg_guard, pg_sys};

/// A function that is about to be executed.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Function {
    /// `lo_open`, `lo_get` or `lo_export`
    ReadLargeObject,
    /// `pg_is_in_recovery`
    IsInRecovery,
}

impl Function {
    #[inline]
    fn of(function: pg_sys::Oid) -> Option<Function> {
        use pg_sys::{F_LO_EXPORT, F_LO_GET_OID_INT8_INT4, F_LO_OPEN, F_PG_IS_IN_RECOVERY};
        // pgrx gives the type `Oid` to each constant whose name ends in OID.
        const F_LO_GET_OID: u32 = pg_sys::F_LO_GET_OID.to_u32();
        match function.to_u32() {
            F_LO_OPEN | F_LO_GET_OID | F_LO_GET_OID_INT8_INT4 | F_LO_EXPORT => {
                Some(Function::ReadLargeObject)
            }
            F_PG_IS_IN_RECOVERY => Some(Function::IsInRecovery),
            _ => None,
        }
    }
}

struct Hooks {
    ours: fn(Function),
    /// The hook of another library, which biha's hook calls in its turn.
    previous: pg_sys::object_access_hook_type,
}

static HOOKS: OnceCell<Hooks> = OnceCell::new();

/// Has `before` called once for each statement or fast-path call that uses such a function. Called once, in the postmaster.
pub fn install(before: fn(Function)) {
    // SAFETY: PostgreSQL loads libraries in a process with one thread, and never unloads them, so the hook stays valid.
    unsafe {
        if HOOKS.set(Hooks { ours: before, previous: pg_sys::object_access_hook }).is_ok() {
            pg_sys::object_access_hook = Some(on_access);
        }
    }
}

/// Every statement calls this, so it has no pgrx error boundary. Nothing in it has a destructor.
#[unsafe(link_section = ".text.hot")]
unsafe extern "C-unwind" fn on_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    part: c_int,
    argument: *mut c_void,
) {
    if access == pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE
        && let Some(function) = Function::of(object)
    {
        before_function(function);
    }
    if let Some(previous) = HOOKS.get().and_then(|hooks| hooks.previous) {
        // SAFETY: the arguments are passed on as they came.
        unsafe { previous(access, class, object, part, argument) }
    }
}

#[pg_guard]
extern "C-unwind" fn before_function(function: Function) {
    HOOKS.get().inspect(|hooks| (hooks.ours)(function));
}
