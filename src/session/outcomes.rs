//! Counts whether this session starts and whether its transactions commit.
//!
//! A failure counts only if it is a fault that the server itself has raised, or if it follows from a policy that applies to other clients
//! too. A rule that refuses a client counts only if that client was admitted before, which excludes port scanners.

use std::ffi::{CStr, CString};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use biha_health::clients::{Attempt, Cause};
use once_cell::sync::OnceCell;
use pgrx::PgLogLevel;

use crate::board::outcomes::{self, ClientHistory, DatabaseOutcomes, Key};
use crate::members::role;
use crate::pg::log_hook::{self, Condition};
use crate::pg::wal::slots;
use crate::pg::{client, recovery, settings, xact};
use crate::settings::shadows;

/// A client of an application.
struct Client {
    database: CString,
    database_key: Key,
    /// Stands for the role, the database and the client's address.
    key: Key,
}

/// Set by the authentication; `None` if that has failed, or if the client belongs to no application.
static AUTHENTICATED: OnceCell<Option<Client>> = OnceCell::new();
/// The session is authenticated, and its start is not counted yet.
static IS_STARTING: AtomicBool = AtomicBool::new(false);
/// The running statement can name any file or library.
static NAMES_FILES: AtomicBool = AtomicBool::new(false);

impl Client {
    fn of_this_process() -> Option<Client> {
        let (user, database) = client::names()?;
        let key = Key::of((&user, &database, client::addresses().map(|(client, _)| client.ip())));
        let is_own =
            user.to_bytes() == role::ROLE.as_bytes() || database.to_bytes() == role::DATABASE.as_bytes();
        (!is_own).then(|| Client { database_key: Key::of(&database), database, key })
    }

    fn was_admitted(&self) -> bool {
        outcomes::history(self.key) == ClientHistory::Admitted
    }

    #[inline]
    fn slot(&self) -> Option<&'static DatabaseOutcomes> {
        outcomes::slot(self.database_key, self.database.to_bytes())
    }

    /// A client may name any text as its database, so the name is used only if the server has found that database.
    fn slot_at_start(&self) -> Option<&'static DatabaseOutcomes> {
        if client::has_database() || self.was_admitted() { self.slot() } else { nameless_slot() }
    }
}

fn nameless_slot() -> Option<&'static DatabaseOutcomes> {
    outcomes::slot(Key::of(c""), b"")
}

pub(super) fn note_authentication(has_succeeded: bool) {
    let client = Client::of_this_process();
    // After a wrong password libpq tries again without TLS, which a rule may refuse.
    if let Some(client) = client.as_ref().filter(|_| !has_succeeded) {
        outcomes::note_failed_authentication(client.key);
    }
    IS_STARTING.store(AUTHENTICATED.get_or_init(|| client.filter(|_| has_succeeded)).is_some(), Relaxed);
}

/// Returns the value for [`set_names_files`] after the statement. A nested statement counts as a part of the outer statement.
#[inline]
pub(super) fn begin_utility_statement(names_files: bool) -> bool {
    let outer = NAMES_FILES.load(Relaxed);
    set_names_files(outer || names_files);
    outer
}

#[inline]
pub(super) fn set_names_files(names_files: bool) {
    NAMES_FILES.store(names_files, Relaxed);
}

/// Counts a failure whose error [`note_error`] cannot see. A rollback looks the same, so the cause is unknown.
#[cold]
pub(super) fn note_abort() {
    let is_login = !client::has_started();
    if log_hook::sees(if is_login { PgLogLevel::FATAL } else { PgLogLevel::ERROR }) {
        return;
    }
    outcomes::set_error_flag();
    let (slot, attempt) = match AUTHENTICATED.get() {
        Some(None) => return,
        _ if is_login => {
            let client = Client::of_this_process().filter(Client::was_admitted);
            (client.and_then(|client| client.slot()), Attempt::Session)
        }
        Some(Some(client)) if !recovery::in_progress() => (client.slot(), Attempt::Transaction),
        _ => return,
    };
    if let Some(slot) = slot {
        slot.count_failure(Cause::Unknown, attempt, b"", b"log_min_messages hides the errors");
    }
}

/// PostgreSQL has no hook for the end of a login, so the first transaction of the client stands for it.
#[inline]
pub(super) fn note_transaction_end(has_committed: bool, has_written: bool) {
    // A statement that has failed has not restored the value.
    set_names_files(false);
    let Some(Some(client)) = AUTHENTICATED.get() else { return };
    let Some(slot) = client.slot().filter(|_| client::has_started()) else { return };
    if IS_STARTING.load(Relaxed) {
        IS_STARTING.store(false, Relaxed);
        outcomes::note_admission(client.key);
        slot.count_success(Attempt::Session);
    }
    if has_committed {
        slot.count_success(Attempt::Transaction);
    }
    if has_committed && has_written {
        slot.count_success(Attempt::Write);
    }
}

/// To be called for each logged message. `template` is its text with places for the values.
pub fn note_error(condition: Condition<'_>, template: &CStr, text: &CStr) {
    if !condition.is_error {
        return;
    }
    outcomes::set_error_flag();
    let failure = match AUTHENTICATED.get() {
        Some(Some(client)) if client::has_started() => failure_of_statement(condition, template)
            .and_then(|(cause, attempt)| Some((client.slot()?, cause, attempt))),
        Some(Some(client)) => cause_at_start(client, condition, template)
            .and_then(|cause| Some((client.slot_at_start()?, cause, Attempt::Session))),
        _ => refusal(condition).map(|(slot, cause)| (slot, cause, Attempt::Session)),
    };
    if let Some((slot, cause, attempt)) = failure.filter(|_| condition.is_from_server()) {
        slot.count_failure(cause, attempt, &condition.code(), text.to_bytes());
    }
}

/// The failure of a client that is not authenticated.
fn refusal(condition: Condition<'_>) -> Option<(&'static DatabaseOutcomes, Cause)> {
    if !matches!(&condition.code(), b"28000" | b"53300") {
        return None;
    }
    let client = Client::of_this_process()?;
    let has_tried_authentication = AUTHENTICATED.get().is_some();
    match outcomes::history(client.key) {
        ClientHistory::Admitted if !has_tried_authentication => Some((client.slot()?, Cause::Policy)),
        // A full server is a problem for any client, but a stranger may name any text as its database.
        _ if &condition.code() == b"53300" => Some((nameless_slot()?, Cause::Policy)),
        // A password that PostgreSQL itself rejects has the SQLSTATE 28P01. With the other methods, such as LDAP, an outage of the
        // service looks like a wrong password. On a local socket the method is usually "peer", which needs no service.
        ClientHistory::FailedAuthentication if has_tried_authentication && client::addresses().is_some() => {
            Some((client.slot()?, Cause::Unknown))
        }
        _ => None,
    }
}

/// Why the session of an authenticated client cannot start. The client has not run any statement yet.
fn cause_at_start(client: &Client, condition: Condition<'_>, template: &CStr) -> Option<Cause> {
    let has_own_libraries =
        [c"session_preload_libraries", c"local_preload_libraries"].into_iter().any(settings::is_individual);
    match (condition.routine.to_bytes(), &condition.code()) {
        // The role may not log in, or has reached its own limit.
        (b"InitializeSessionUserId", _) => None,
        // The role lacks CONNECT. The server forgets its clients at a restart, so a new one may be an application or only a monitoring agent.
        (b"CheckMyDatabase", b"42501") => {
            Some(if client.was_admitted() { Cause::Policy } else { Cause::Unknown })
        }
        // The database is closed to all clients, which may be intended, as for template0.
        (b"CheckMyDatabase", b"55000" | b"53300") => client.was_admitted().then_some(Cause::Policy),
        // The database's locale is missing.
        (b"CheckMyDatabase", _) => Some(Cause::Software),
        // The remaining connections are reserved.
        (_, b"53300") => Some(Cause::Policy),
        _ if has_own_libraries => None,
        // Unless its directory is missing, the client has named a database that does not exist.
        (_, b"3D000") => client::has_database().then_some(Cause::Storage),
        // A file without permissions has the SQLSTATE of a missing privilege.
        (_, code) => fault(condition, template).or_else(|| {
            let is_of_files = matches!(&code[..2], b"58" | b"XX") || has_errno(template);
            is_of_files.then_some(Cause::Storage)
        }),
    }
}

fn failure_of_statement(condition: Condition<'_>, template: &CStr) -> Option<(Cause, Attempt)> {
    let is_common = |name| !recovery::in_progress() && !settings::is_individual(name);
    match &condition.code() {
        b"25006" if shadows::is_read_only_by_choice() && is_common(c"default_transaction_read_only") => {
            Some((Cause::Policy, Attempt::Write))
        }
        // A cancel request has the same SQLSTATE, and so has a COPY that the client ends with a text of its own.
        b"57014" if condition.routine == c"ProcessInterrupts" && xact::has_statement_timed_out() => {
            is_common(c"statement_timeout").then_some((Cause::Policy, Attempt::Transaction))
        }
        b"25P04" if is_common(c"transaction_timeout") => Some((Cause::Policy, Attempt::Transaction)),
        _ => match fault(condition, template)? {
            // The client also names the output plugin of a slot.
            Cause::Software | Cause::Resources if NAMES_FILES.load(Relaxed) || slots::holds_any() => None,
            cause => Some((cause, Attempt::Write)),
        },
    }
}

/// The fault of the server that an error shows. Other errors of files concern a file that the client has named, and PostgreSQL also
/// reports races between ordinary statements as internal errors.
fn fault(condition: Condition<'_>, template: &CStr) -> Option<Cause> {
    let code = condition.code();
    let is_from_storage = condition.is_from_storage || condition.routine == c"SlruReportIOError";
    match &code {
        b"XX001" | b"XX002" => Some(Cause::Storage),
        b"42501" | [b'5', b'3' | b'8', ..] | b"XX000" if is_from_storage => Some(Cause::Storage),
        b"53100" | b"53200" => Some(Cause::Resources),
        // Without a failed system call, these concern a session's own buffers and a user's own dictionary.
        b"53000" | b"58030" if has_errno(template) => Some(Cause::Resources),
        b"F0000" if has_errno(template) => Some(Cause::Software),
        _ => (condition.routine == c"internal_load_library").then_some(Cause::Software),
    }
}

/// Whether a message reports a failed system call.
fn has_errno(template: &CStr) -> bool {
    template.to_bytes().ends_with(b"%m")
}
