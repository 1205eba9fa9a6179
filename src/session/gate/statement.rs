//! The gate before statements. Where the commit would be refused anyway, the statement is refused early, with an error
//! that names it. Statements whose effects cannot be rolled back can only be refused here.

use std::ffi::CStr;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::Millis;
use once_cell::sync::OnceCell;
use pgrx::pg_sys::{CmdType, ExecutorStart_hook_type, NodeTag, TransactionStmtKind};
use pgrx::{pg_guard, pg_sys};

use super::hold::{self, Statement};
use super::{
    GateState, confirm, drain, extension_workers, gate_state, readers, report, synchronous, throttle,
    wait_to_pass, wait_until_open,
};
use crate::board;
use crate::pg::{compat, recovery, xact};

/// The hook of another library, which biha's hook calls in its turn.
static PREVIOUS: OnceCell<ExecutorStart_hook_type> = OnceCell::new();

/// What must hold of the gate before a statement begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    /// Nothing: the statement writes nothing, or the check at its commit is early enough.
    Nothing,
    /// The gate must be open, because the commit would be refused anyway.
    Open,
    /// At least half of the lease must remain, so that the statement is likely to finish under it. Part of its work cannot be rolled back,
    /// so the check at its commit comes too late.
    Lease,
    /// The same, and the statement must also be confirmed here: PostgreSQL calls no transaction callback when it
    /// commits.
    LeaseAndConfirmation,
}

/// Called once, in the postmaster of a configured node.
pub fn install_executor_hook() {
    // SAFETY: PostgreSQL loads libraries in a process with one thread, and never unloads them, so the hook stays valid.
    unsafe {
        if PREVIOUS.set(pg_sys::ExecutorStart_hook).is_ok() {
            pg_sys::ExecutorStart_hook = Some(on_executor_start);
        }
    }
}

unsafe extern "C-unwind" {
    /// PostgreSQL's own implementation, declared here because pgrx's binding would put its error boundary around it.
    fn standard_ExecutorStart(query: *mut pg_sys::QueryDesc, flags: i32);
}

/// Calls the next hook without pgrx's error boundary, which would lose an ERROR's position, context and object names.
/// Nothing in this function has a destructor, so PostgreSQL may jump over it with longjmp.
#[unsafe(link_section = ".text.hot")]
unsafe extern "C-unwind" fn on_executor_start(query: *mut pg_sys::QueryDesc, flags: i32) {
    // SAFETY: PostgreSQL passes a valid query, and the arguments are passed on as they came.
    unsafe {
        let writes = writes(&*(*query).plannedstmt, flags);
        hold::before_statement(if writes { Statement::Write } else { Statement::Other });
        if writes {
            throttle::pace();
        }
        if writes && !board::gate().seems_open() {
            before_execution(query);
        }
        readers::before_statement();
        match PREVIOUS.get() {
            Some(Some(previous)) => previous(query, flags),
            _ => standard_ExecutorStart(query, flags),
        }
    }
}

/// Whether the plan is to write. It does not matter whether the transaction may: on a leader that accepts no writes every
/// transaction is read-only by default, and PostgreSQL's own error does not say where the leader is.
fn writes(plan: &pg_sys::PlannedStmt, flags: i32) -> bool {
    (plan.commandType != CmdType::CMD_SELECT || plan.hasModifyingCTE)
        && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as i32 == 0
}

#[pg_guard]
unsafe extern "C-unwind" fn before_execution(query: *mut pg_sys::QueryDesc) {
    // SAFETY: PostgreSQL passes a valid query.
    let plan = unsafe { &*(*query).plannedstmt };
    require_open(0, || (!modifies_only_temporary(plan)).then(|| plan_name(plan)));
}

/// Raises an ERROR unless the gate is open, or opens soon, and the lease is valid for another `reserve` ms. `name` is
/// called only if the gate is not open now. It gives the statement's name for the ERROR, or `None` if the statement may
/// continue all the same.
fn require_open(reserve: Millis, name: impl FnOnce() -> Option<String>) {
    // While commits are held back the gate may be shut at any moment. A statement that cannot be rolled back, for which
    // `reserve` is above 0, must not begin then.
    let open = matches!(gate_state(reserve), GateState::Open(_)) && (reserve == 0 || !drain::holds_back());
    if !open
        && let Some(name) = unless_standby(name)
        && wait_until_open(reserve).is_none()
        && !extension_workers::await_open(reserve)
    {
        report::refuse_statement(&name);
    }
}

/// `None` on a standby: there PostgreSQL refuses the statement itself, with an error that users know.
fn unless_standby(name: impl FnOnce() -> Option<String>) -> Option<String> {
    name().filter(|_| !recovery::in_progress())
}

fn plan_name(plan: &pg_sys::PlannedStmt) -> String {
    match plan.commandType {
        CmdType::CMD_INSERT => "INSERT",
        CmdType::CMD_UPDATE => "UPDATE",
        CmdType::CMD_DELETE => "DELETE",
        CmdType::CMD_SELECT => "SELECT with a data-modifying clause",
        _ => "MERGE",
    }
    .to_owned()
}

/// Whether all tables that the plan modifies are temporary.
fn modifies_only_temporary(plan: &pg_sys::PlannedStmt) -> bool {
    let temporary = |number: i32| {
        // SAFETY: the number is one of the range table, whose entries have this type.
        let relation =
            unsafe { (*pg_sys::list_nth(plan.rtable, number - 1).cast::<pg_sys::RangeTblEntry>()).relid };
        is_temporary(relation)
    };
    compat::result_relations(plan).into_iter().all(temporary)
}

fn is_temporary(relation: pg_sys::Oid) -> bool {
    // SAFETY: this only looks into the catalog cache. For a table that is gone it returns 0, which is not "temporary".
    let persistence = unsafe { pg_sys::get_rel_persistence(relation) };
    persistence as u8 == pg_sys::RELPERSISTENCE_TEMP
}

/// Waits if this utility statement begins a transaction while a switchover holds new ones. COMMIT PREPARED and ROLLBACK PREPARED are not
/// held, because they release locks for which open transactions may wait.
///
/// # Safety
/// `node` is a utility statement.
#[inline]
pub unsafe fn hold_utility_statement(node: *const pg_sys::Node) {
    use TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_START};
    // SAFETY: the caller promises a valid node, and its tag says which struct it is.
    let kind = unsafe {
        ((*node).type_ == NodeTag::T_TransactionStmt).then(|| (*node.cast::<pg_sys::TransactionStmt>()).kind)
    };
    match kind {
        Some(TRANS_STMT_BEGIN | TRANS_STMT_START) => hold::before_statement(Statement::Begin),
        Some(_) => {}
        None => hold::before_statement(Statement::Other),
    }
}

/// The gate before a utility statement is executed; called by biha's ProcessUtility hook. Raises an ERROR to refuse the
/// statement. Returns true if [`confirm_utility_statement`] must be called once it has succeeded.
///
/// # Safety
/// `statement` is the planned statement that the hook was called with.
pub unsafe fn admit_utility_statement(statement: *mut pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller promises that the statement is valid.
    let node = unsafe { (*statement).utilityStmt };
    // SAFETY: the node's tag says which struct it is. Only this utility statement returns a table's rows without the executor.
    if unsafe { (*node).type_ == NodeTag::T_CopyStmt && !(*node.cast::<pg_sys::CopyStmt>()).is_from } {
        readers::before_statement();
    } else {
        readers::admit_on_follower();
    }
    // SAFETY: a planned utility statement holds a valid node.
    let need = unsafe { need(node) };
    if matches!(need, Need::Open | Need::Lease) {
        throttle::pace();
    }
    // Half of the lease, which is 9/10 of the election timeout.
    let reserve = || Millis::from(board::gate().election_timeout.load(SeqCst)) * 9 / 20;
    // SAFETY: a planned utility statement holds a valid node.
    let name = || unsafe { name_unless_temporary(node) };
    match need {
        Need::Nothing => {}
        Need::Open => require_open(0, name),
        Need::Lease => require_open(reserve(), name),
        Need::LeaseAndConfirmation => return pass_gate(reserve(), name),
    }
    false
}

/// Lets the statement pass the gate as a commit does. Returns false where PostgreSQL refuses the statement itself:
/// on a standby and in a transaction block. Nothing may be begun here in that case: after an error in a savepoint
/// the transaction continues, so no callback would end what was begun.
fn pass_gate(reserve: Millis, name: impl FnOnce() -> Option<String>) -> bool {
    if xact::in_block() {
        return false;
    }
    let Some(name) = unless_standby(name) else { return false };
    if !wait_to_pass(reserve) {
        report::refuse_statement(&name);
    }
    synchronous::begin();
    true
}

/// The second check of a statement for which [`admit_utility_statement`] has returned true, after it has succeeded.
pub fn confirm_utility_statement() {
    confirm(xact::last_record_end);
}

/// Whether the node is BEGIN, COMMIT, SAVEPOINT or the like. They need no check, and every transaction has two of them.
/// COMMIT PREPARED and ROLLBACK PREPARED do not count: they are transactions of their own.
///
/// # Safety
/// `node` is a utility statement.
#[inline]
pub unsafe fn is_transaction_control(node: *const pg_sys::Node) -> bool {
    use TransactionStmtKind::{TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_ROLLBACK_PREPARED};
    // SAFETY: the caller promises a valid node, and its tag says which struct it is.
    unsafe {
        (*node).type_ == NodeTag::T_TransactionStmt
            && !matches!(
                (*node.cast::<pg_sys::TransactionStmt>()).kind,
                TRANS_STMT_COMMIT_PREPARED | TRANS_STMT_ROLLBACK_PREPARED
            )
    }
}

/// What must hold before the statement.
///
/// # Safety
/// `node` is a utility statement.
unsafe fn need(node: *mut pg_sys::Node) -> Need {
    use NodeTag::*;
    // SAFETY: the caller promises a valid node, and its tag says which struct it is.
    unsafe {
        match (*node).type_ {
            _ if is_transaction_control(node) => Need::Nothing,
            T_TransactionStmt => Need::LeaseAndConfirmation,
            T_CreatedbStmt
            | T_DropdbStmt
            | T_AlterDatabaseStmt
            | T_CreateTableSpaceStmt
            | T_DropTableSpaceStmt
            | T_CreateSubscriptionStmt
            | T_AlterSubscriptionStmt
            | T_DropSubscriptionStmt
            | T_ReindexStmt => Need::Lease,
            T_IndexStmt if (*node.cast::<pg_sys::IndexStmt>()).concurrent => Need::Lease,
            T_DropStmt if (*node.cast::<pg_sys::DropStmt>()).concurrent => Need::Lease,
            _ if compat::rewrites_all_tables(node) => Need::Lease,
            // It changes a file of this server, and nothing that is replicated.
            T_AlterSystemStmt => Need::Nothing,
            T_CopyStmt if (*node.cast::<pg_sys::CopyStmt>()).is_from => Need::Open,
            T_VacuumStmt | T_TruncateStmt => Need::Open,
            _ if pg_sys::GetCommandLogLevel(node) == pg_sys::LogStmtLevel::LOGSTMT_DDL => Need::Open,
            _ => Need::Nothing,
        }
    }
}

/// The statement's name; `None` if it is a COPY into a temporary table.
///
/// # Safety
/// `node` is a utility statement.
unsafe fn name_unless_temporary(node: *mut pg_sys::Node) -> Option<String> {
    // SAFETY: the caller promises a valid node, and its tag says which struct it is. The lookup takes no lock, and
    // returns InvalidOid for a table that does not exist.
    unsafe {
        if (*node).type_ == NodeTag::T_CopyStmt {
            let table = (*node.cast::<pg_sys::CopyStmt>()).relation;
            let found = pg_sys::RangeVarGetRelidExtended(
                table,
                pg_sys::NoLock as i32,
                pg_sys::RVROption::RVR_MISSING_OK,
                None,
                std::ptr::null_mut(),
            );
            if found != pg_sys::InvalidOid && is_temporary(found) {
                return None;
            }
        }
        let name = pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(node));
        Some(CStr::from_ptr(name).to_string_lossy().into_owned())
    }
}

#[cfg(feature = "pg_test")]
#[pgrx::pg_schema]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::ffi::CString;

    use pgrx::prelude::*;

    use super::*;

    fn need_of(statement: &str) -> Need {
        let text = CString::new(statement).unwrap();
        // SAFETY: the parser returns a list of RawStmt.
        unsafe {
            let list = pg_sys::raw_parser(text.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
            need((*pg_sys::list_nth(list, 0).cast::<pg_sys::RawStmt>()).stmt)
        }
    }

    #[pg_test]
    fn what_cannot_be_taken_back_needs_lease() {
        for statement in [
            "CREATE DATABASE d",
            "DROP DATABASE d",
            "ALTER DATABASE d SET TABLESPACE t",
            "CREATE TABLESPACE t LOCATION '/x'",
            "DROP TABLESPACE t",
            "CREATE INDEX CONCURRENTLY ON t (a)",
            "DROP INDEX CONCURRENTLY i",
            "REINDEX TABLE t",
            "REINDEX DATABASE CONCURRENTLY d",
            "CLUSTER",
            "CREATE SUBSCRIPTION s CONNECTION 'x' PUBLICATION p",
            "DROP SUBSCRIPTION s",
        ] {
            assert_eq!(need_of(statement), Need::Lease, "{statement}");
        }
        for statement in ["COMMIT PREPARED 'x'", "ROLLBACK PREPARED 'x'"] {
            assert_eq!(need_of(statement), Need::LeaseAndConfirmation, "{statement}");
        }
    }

    #[pg_test]
    fn what_writes_needs_an_open_gate() {
        for statement in [
            "CREATE TABLE t (a int)",
            "CREATE INDEX ON t (a)",
            "DROP TABLE t",
            "TRUNCATE t",
            "COPY t FROM '/x'",
            "VACUUM t",
            "ANALYZE",
            "CLUSTER t",
            "GRANT SELECT ON t TO PUBLIC",
            "REFRESH MATERIALIZED VIEW m",
        ] {
            assert_eq!(need_of(statement), Need::Open, "{statement}");
        }
    }

    #[pg_test]
    fn what_writes_nothing_needs_nothing() {
        for statement in [
            "BEGIN",
            "COMMIT",
            "ROLLBACK",
            "PREPARE TRANSACTION 'x'",
            "COPY t TO '/x'",
            "SET work_mem = '1MB'",
            "SHOW work_mem",
            "ALTER SYSTEM SET work_mem = '1MB'",
            "CHECKPOINT",
            "LISTEN a",
            "EXPLAIN SELECT 1",
            "DISCARD ALL",
        ] {
            assert_eq!(need_of(statement), Need::Nothing, "{statement}");
        }
    }
}
