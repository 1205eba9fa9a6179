//! Keeps the code of ordinary roles from running as a superuser while pg_upgrade restores a schema.
//!
//! pg_restore is a superuser. PostgreSQL evaluates immutable functions when it plans a stored expression, and the constraints of a domain
//! when it reads a literal or a statistic of that type. So a function of an ordinary role runs as its owner here. Built-in functions
//! bypass the function manager's hook, so those that could abuse the privileges are refused where a domain could call them.
//!
//! The protection must not change which schemas are accepted. So it lets the planner inline a function where that affects the result,
//! and it runs no function for a statistic, because pg_restore grants the owner's privileges only at the end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::{mem, ptr};

use crate::pg::report::ToPostgres;
use biha_core::Diagnostic;
use pgrx::pg_catalog::pg_proc::{PgProc, ProParallel, ProVolatile};
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;
use pgrx::prelude::*;
use pgrx::{IntoDatum, direct_function_call};

/// The OIDs of the languages `internal` and `c` (pg_language.dat).
const COMPILED_LANGUAGES: [u32; 2] = [12, 13];
const SQL_LANGUAGE: u32 = 14;
/// The functions with which pg_restore restores the values of statistics, from PostgreSQL 18 on.
const RESTORE_STATISTICS: [&CStr; 2] = [c"pg_restore_attribute_stats", c"pg_restore_extended_stats"];
const HAS_ORDINARY_DOMAIN: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_constraint c \
    JOIN pg_catalog.pg_type t ON t.oid OPERATOR(pg_catalog.=) c.contypid \
    JOIN pg_catalog.pg_authid a ON a.oid OPERATOR(pg_catalog.=) t.typowner WHERE NOT a.rolsuper)";

type Function = unsafe extern "C-unwind" fn(pg_sys::FunctionCallInfo) -> pg_sys::Datum;

thread_local! {
    /// The function that the function manager is about to call through [`call_as_owner`].
    static NEXT_CALL: Cell<Option<Function>> = const { Cell::new(None) };
    /// The functions that the executor has prepared to call in this process.
    static EXECUTED: RefCell<BTreeSet<u32>> = const { RefCell::new(BTreeSet::new()) };
    /// The start time of the last statement that has restored statistics.
    static STATISTICS_STATEMENT: Cell<Option<pg_sys::TimestampTz>> = const { Cell::new(None) };
    /// The hooks of the libraries that were loaded earlier.
    static PREVIOUS: Cell<(pg_sys::needs_fmgr_hook_type, pg_sys::fmgr_hook_type, pg_sys::object_access_hook_type)> =
        const { Cell::new((None, None, None)) };
}

/// Installs the hooks if the server is in binary upgrade mode. Called in `_PG_init` of a session.
pub fn install_if_upgrading() {
    // SAFETY: these are plain variables of this process, and PostgreSQL never unloads a library.
    unsafe {
        if pg_sys::IsBinaryUpgrade {
            PREVIOUS.set((pg_sys::needs_fmgr_hook, pg_sys::fmgr_hook, pg_sys::object_access_hook));
            pg_sys::needs_fmgr_hook = Some(needs_hook);
            pg_sys::fmgr_hook = Some(on_call);
            pg_sys::object_access_hook = Some(on_access);
        }
    }
}

/// The function's owner, unless that is a superuser.
fn ordinary_owner(function: pg_sys::Oid) -> Option<pg_sys::Oid> {
    // SAFETY: functions are looked up and called only within a transaction.
    PgProc::new(function).map(|row| row.proowner()).filter(|owner| !unsafe { pg_sys::superuser_arg(*owner) })
}

/// PostgreSQL accepts an SQL function that is not declared immutable in an index or a generated column if the function's inlined body
/// is immutable. The planner never calls such a function, and the executor announces it before it asks [`needs_hook`].
fn may_be_inlined(function: pg_sys::Oid) -> bool {
    !EXECUTED.with_borrow(|executed| executed.contains(&function.to_u32()))
        && !is_planning_domain_constraint()
        && PgProc::new(function).is_some_and(|row| {
            row.prolang().to_u32() == SQL_LANGUAGE && row.provolatile() != ProVolatile::Immutable
        })
}

/// A domain's constraints are the only planned expressions that pg_restore executes, so no body may become part of them. typcache.c
/// plans them in a memory context of this name, below which each inlined function has another context.
fn is_planning_domain_constraint() -> bool {
    // SAFETY: the current context and its ancestors are valid, and each has a name.
    unsafe {
        let mut contexts =
            std::iter::successors(pg_sys::CurrentMemoryContext.as_ref(), |context| context.parent.as_ref());
        contexts.any(|context| CStr::from_ptr(context.name) == c"Domain constraints")
    }
}

/// Whether a constraint makes this call for the value of a statistic. A call with constant arguments may instead be part of an index's
/// definition, which PostgreSQL caches.
///
/// # Safety
/// `call` is valid.
unsafe fn checks_a_statistic(call: pg_sys::FunctionCallInfo) -> bool {
    // SAFETY: the caller guarantees `call`, and with it the function's description.
    unsafe {
        let function = (*call).flinfo;
        STATISTICS_STATEMENT.get() == Some(pg_sys::GetCurrentStatementStartTimestamp())
            && !(*function).fn_retset
            && !(*function).fn_expr.is_null()
            && (0..(*call).nargs).any(|argument| !pg_sys::get_fn_expr_arg_stable(function, argument.into()))
    }
}

/// The planner inlines no function for which this is true.
#[pg_guard]
unsafe extern "C-unwind" fn needs_hook(function: pg_sys::Oid) -> bool {
    // SAFETY: the previous hook gets the argument as it came.
    ordinary_owner(function).is_some() && !may_be_inlined(function)
        || PREVIOUS.get().0.is_some_and(|hook| unsafe { pg_guard_ffi_boundary(|| hook(function)) })
}

/// A wrapper changes the role, because the hook's own events do not nest with the function's SECURITY DEFINER and SET clauses.
#[pg_guard]
unsafe extern "C-unwind" fn on_call(
    event: pg_sys::FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    private: *mut pg_sys::Datum,
) {
    // SAFETY: both pointers are valid during the hook. `private` lives as long as `function`, and is used by only one library
    // for each function.
    unsafe {
        let is_start = event == pg_sys::FmgrHookEventType::FHET_START;
        let is_wrapped =
            (*function).fn_addr.is_some_and(|address| ptr::fn_addr_eq(address, call_as_owner as Function));
        // The catalogs must not be read while an ERROR is being handled.
        if !(is_wrapped || is_start && ordinary_owner((*function).fn_oid).is_some()) {
            if let Some(hook) = PREVIOUS.get().1 {
                pg_guard_ffi_boundary(|| hook(event, function, private));
            }
        } else if is_start {
            if !is_wrapped {
                let original = (*function).fn_addr.replace(call_as_owner);
                *private = original.map_or(0, |address| address as usize).into();
            }
            NEXT_CALL.set(mem::transmute::<usize, Option<Function>>((*private).value()));
        }
    }
}

/// Does what PostgreSQL does around the expressions of an index: the function can neither leave its role nor keep a changed setting.
#[pg_guard]
unsafe extern "C-unwind" fn call_as_owner(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    let original = NEXT_CALL.take().expect("the hook precedes each call");
    // SAFETY: `call` is valid. After an ERROR, the abort of the transaction or subtransaction restores the role and the settings.
    unsafe {
        // The old server has accepted the values of its statistics. NULL satisfies a constraint, and if the constraint fails all the
        // same, PostgreSQL only omits that statistic.
        if checks_a_statistic(call) {
            (*call).isnull = true;
            return pg_sys::Datum::null();
        }
        let (mut user, mut context) = (pg_sys::InvalidOid, 0);
        pg_sys::GetUserIdAndSecContext(&raw mut user, &raw mut context);
        let role = ordinary_owner((*(*call).flinfo).fn_oid).filter(|_| pg_sys::superuser()).unwrap_or(user);
        let restrictions = pg_sys::SECURITY_LOCAL_USERID_CHANGE | pg_sys::SECURITY_RESTRICTED_OPERATION;
        pg_sys::SetUserIdAndSecContext(role, context | restrictions as i32);
        let level = pg_sys::NewGUCNestLevel();
        let result = pg_guard_ffi_boundary(|| original(call));
        pg_sys::AtEOXact_GUC(false, level);
        pg_sys::SetUserIdAndSecContext(user, context);
        result
    }
}

/// pg_restore's own calls are prepared before their portal is active.
#[pg_guard]
unsafe extern "C-unwind" fn on_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    part: i32,
    argument: *mut std::ffi::c_void,
) {
    // SAFETY: the previous hook gets the arguments as they came. The active portal is null or valid.
    unsafe {
        if let Some(hook) = PREVIOUS.get().2 {
            pg_guard_ffi_boundary(|| hook(access, class, object, part, argument));
        }
        if access != pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE {
            return;
        }
        EXECUTED.with_borrow_mut(|executed| executed.insert(object.to_u32()));
        let portal = pg_sys::ActivePortal;
        if portal.as_ref().is_none_or(|portal| portal.status != pg_sys::PortalStatus::PORTAL_ACTIVE) {
            if object.to_u32() < pg_sys::FirstGenbkiObjectId
                && RESTORE_STATISTICS.contains(&CStr::from_ptr(pg_sys::get_func_name(object)))
            {
                STATISTICS_STATEMENT.set(Some(pg_sys::GetCurrentStatementStartTimestamp()));
            }
        } else if pg_sys::superuser()
            && may_abuse_privileges(object)
            && Spi::get_one::<bool>(HAS_ORDINARY_DOMAIN) != Ok(Some(false))
        {
            let name = CStr::from_ptr(pg_sys::format_procedure(object)).to_string_lossy();
            let message = format!("function {name} would run with the privileges of a superuser");
            Diagnostic::new(message)
                .detail(
                    "A constraint calls the function, and an ordinary role may have defined that constraint.",
                )
                .hint("Drop the constraint, and add it again after the upgrade.")
                .raise(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE);
        }
    }
}

/// A parallel safe function changes neither the database nor the session. What it reads is public if everybody may call it.
fn may_abuse_privileges(function: pg_sys::Oid) -> bool {
    let is_public = || {
        let public = pg_sys::Datum::from(pg_sys::ACL_ID_PUBLIC);
        let arguments = [Some(public), function.into_datum(), "EXECUTE".into_datum()];
        // SAFETY: these are the types of the function's arguments and result.
        unsafe {
            direct_function_call::<bool>(pg_sys::has_function_privilege_id_id, &arguments) == Some(true)
        }
    };
    PgProc::new(function).is_some_and(|row| {
        COMPILED_LANGUAGES.contains(&row.prolang().to_u32())
            && row.provolatile() != ProVolatile::Immutable
            && !(row.proparallel() == ProParallel::Safe && is_public())
    })
}
