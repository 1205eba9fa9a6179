//! The ProcessUtility hook: what biha does before and after each utility statement.
//!
//! [`crate::session::guard`] refuses what would harm the cluster, and [`crate::replay`] what other members could not replay.
//! [`crate::members::role`] maintains the members' role once roles have changed. [`crate::session::gate`] refuses what would write on a
//! node that may not write, and confirms COMMIT PREPARED. [`copied_maps`] completes a new database for the standbys. All are called from
//! here, so that none depends on another one having installed the hook.

use std::ffi::c_char;

use once_cell::sync::OnceCell;
use pgrx::{pg_guard, pg_sys};

use crate::files::fault;
use crate::members::role;
use crate::pg::client::Client;
use crate::pg::pages::copied_maps;
use crate::pg::sessions::utility::{NewPlace, UtilityStatement};
use crate::session::{gate, guard, outcomes};
use crate::{board, replay};

/// The hook of another library, which biha's hook calls in its turn.
static PREVIOUS: OnceCell<pg_sys::ProcessUtility_hook_type> = OnceCell::new();

/// Installs the hook. Called once, in the postmaster of a configured node.
pub fn install() {
    // SAFETY: PostgreSQL loads libraries in a process with one thread, and never unloads them, so the hook stays valid.
    unsafe {
        if PREVIOUS.set(pg_sys::ProcessUtility_hook).is_ok() {
            pg_sys::ProcessUtility_hook = Some(process_utility);
        }
    }
}

unsafe extern "C-unwind" {
    /// PostgreSQL's own implementation, declared here because pgrx's binding would put its error boundary around it.
    fn standard_ProcessUtility(
        planned: *mut pg_sys::PlannedStmt,
        query: *const c_char,
        read_only_tree: bool,
        context: pg_sys::ProcessUtilityContext::Type,
        params: pg_sys::ParamListInfo,
        environment: *mut pg_sys::QueryEnvironment,
        destination: *mut pg_sys::DestReceiver,
        completion: *mut pg_sys::QueryCompletion,
    );
}

/// Calls the next hook without pgrx's error boundary, which would lose an ERROR's position, context and object names.
/// Nothing in this function has a destructor, so PostgreSQL may jump over it with longjmp.
#[allow(clippy::too_many_arguments)] // PostgreSQL's signature.
#[unsafe(link_section = ".text.hot")]
unsafe extern "C-unwind" fn process_utility(
    planned: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    destination: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: PostgreSQL passes a valid statement, and all arguments are passed on as they came.
    unsafe {
        gate::hold_utility_statement((*planned).utilityStmt);
        // BEGIN and COMMIT are in every transaction, and neither the guard nor the gate has anything else to do for them.
        let transaction_control = gate::is_transaction_control((*planned).utilityStmt);
        let to_confirm = !transaction_control && before_statement(planned);
        let is_new_database = (*(*planned).utilityStmt).type_ == pg_sys::NodeTag::T_CreatedbStmt;
        let next = match PREVIOUS.get() {
            Some(Some(previous)) => *previous,
            _ => standard_ProcessUtility,
        };
        let outer_names_files = outcomes::begin_utility_statement(names_files((*planned).utilityStmt));
        next(planned, query, read_only_tree, context, params, environment, destination, completion);
        outcomes::set_names_files(outer_names_files);
        if to_confirm {
            after_statement();
        }
        if is_new_database {
            after_new_database(planned);
        }
    }
}

/// Whether a statement can name a file or a library, so that the client is at fault if that is missing.
///
/// # Safety
/// `node` is a utility statement.
#[inline]
unsafe fn names_files(node: *const pg_sys::Node) -> bool {
    use pg_sys::NodeTag as Tag;
    // SAFETY: the caller promises a valid node, and its tag says which struct it is.
    unsafe {
        match (*node).type_ {
            Tag::T_CopyStmt => !(*node.cast::<pg_sys::CopyStmt>()).filename.is_null(),
            Tag::T_LoadStmt
            | Tag::T_CreateFunctionStmt
            | Tag::T_CreateExtensionStmt
            | Tag::T_AlterExtensionStmt => true,
            Tag::T_DefineStmt | Tag::T_AlterTSDictionaryStmt => true,
            _ => false,
        }
    }
}

/// Raises an ERROR if the statement is refused. Returns true if [`after_statement`] must be called once it has
/// succeeded.
#[pg_guard]
unsafe extern "C-unwind" fn before_statement(planned: *mut pg_sys::PlannedStmt) -> bool {
    // SAFETY: PostgreSQL keeps the statement valid for as long as the hook runs.
    let statement = unsafe { UtilityStatement::new(planned) };
    guard::check(&statement);
    role::note(&statement);
    // Before the gate, which asks how long the lease lasts: the other members may take a moment to answer.
    replay::refuse_what_others_cannot_replay(&statement);
    // PostgreSQL copies or moves a database only while that database has no sessions.
    if matches!(statement.new_place(), Some(NewPlace::OfDatabase { copied: Some(name), .. }) if name == role::DATABASE)
        && Client::of_this_session().is_some_and(|client| client.is_superuser())
    {
        board::checks_worker::shared().dismiss();
    }
    // SAFETY: it is the statement that PostgreSQL has passed to the hook.
    unsafe { gate::admit_utility_statement(planned) }
}

#[pg_guard]
unsafe extern "C-unwind" fn after_statement() {
    gate::confirm_utility_statement();
}

#[pg_guard]
unsafe extern "C-unwind" fn after_new_database(planned: *mut pg_sys::PlannedStmt) {
    // SAFETY: as in `before_statement`.
    let statement = unsafe { UtilityStatement::new(planned) };
    // An ERROR would leave the files of the database behind.
    if let Some(database) = statement.database_copied_through_wal()
        && !fault::is_injected("empty-maps")
        && let Err(error) = copied_maps::log(database)
    {
        pgrx::warning!(
            "could not send the visibility maps and BRIN maps of the new database to the standbys: {error}"
        );
    }
}
