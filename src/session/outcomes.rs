//! Counts whether this session starts and whether its writes commit.
//!
//! A failure counts only if other clients would have it too. So the SQLSTATE must blame the server, or a setting that is not specific to
//! this role or session. A rule that refuses a client counts only if that client was admitted before, which excludes port scanners.
//! If the server and the client could equally be at fault, the failure counts as ambiguous.

use std::ffi::{CStr, CString};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use once_cell::sync::OnceCell;
use pgrx::PgLogLevel;

use crate::board::outcomes::{self, ClientHistory, Key, Slot};
use crate::members::role;
use crate::pg::log_hook::{self, Condition};
use crate::pg::{client, recovery, settings};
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
/// The current transaction has begun a statement that writes.
static IS_WRITING: AtomicBool = AtomicBool::new(false);
/// The last such statement was a utility statement.
static IS_UTILITY: AtomicBool = AtomicBool::new(false);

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
    fn slot(&self) -> Option<&'static Slot> {
        outcomes::slot(self.database_key, self.database.to_bytes())
    }
}

pub(super) fn note_authentication(has_succeeded: bool) {
    let client = Client::of_this_process();
    // After a wrong password libpq tries again without TLS, which a rule may refuse.
    if let Some(client) = client.as_ref().filter(|_| !has_succeeded) {
        outcomes::note_failed_authentication(client.key);
    }
    IS_STARTING.store(AUTHENTICATED.get_or_init(|| client.filter(|_| has_succeeded)).is_some(), Relaxed);
}

#[inline]
pub fn note_writing_statement() {
    IS_WRITING.store(true, Relaxed);
    IS_UTILITY.store(false, Relaxed);
}

pub fn note_writing_utility_statement() {
    IS_WRITING.store(true, Relaxed);
    IS_UTILITY.store(true, Relaxed);
}

/// Counts a failure whose error [`note_error`] cannot see. A rollback looks the same, so the failure is ambiguous.
#[cold]
pub(super) fn note_abort() {
    let is_login = !client::has_started();
    if log_hook::sees(if is_login { PgLogLevel::FATAL } else { PgLogLevel::ERROR }) {
        return;
    }
    outcomes::set_error_flag();
    let counter = match AUTHENTICATED.get() {
        Some(None) => None,
        _ if is_login => Client::of_this_process()
            .filter(Client::was_admitted)
            .and_then(|client| Some(&client.slot()?.sessions)),
        Some(Some(client)) if IS_WRITING.load(Relaxed) && !recovery::in_progress() => {
            client.slot().map(|slot| &slot.writes)
        }
        _ => None,
    };
    if let Some(counter) = counter {
        counter.ambiguous.count(b"", b"log_min_messages hides the errors");
    }
}

/// PostgreSQL has no hook for the end of a login, so the first transaction of the client stands for it.
#[inline]
pub(super) fn note_transaction_end(has_committed_write: bool) {
    IS_WRITING.store(false, Relaxed);
    let is_first = IS_STARTING.load(Relaxed) && client::has_started();
    if (is_first || has_committed_write)
        && let Some(Some(client)) = AUTHENTICATED.get()
        && let Some(slot) = client.slot()
    {
        if is_first {
            IS_STARTING.store(false, Relaxed);
            outcomes::note_admission(client.key);
            slot.sessions.count_success();
        }
        if has_committed_write {
            slot.writes.count_success();
        }
    }
}

/// To be called for each logged message. `template` is its text with places for the values.
pub fn note_error(condition: Condition<'_>, template: &CStr, text: &CStr) {
    if !condition.is_server_error {
        return;
    }
    outcomes::set_error_flag();
    let series = match AUTHENTICATED.get() {
        // max_connections and pg_hba.conf refuse a client before its authentication. A full server is an outage for any client.
        None if matches!(&condition.code(), b"28000" | b"53300") => Client::of_this_process()
            .filter(|client| &condition.code() == b"53300" || client.was_admitted())
            .and_then(|client| Some(&client.slot()?.sessions.failures)),
        // A password that PostgreSQL itself rejects has the SQLSTATE 28P01. With the other methods, such as LDAP, an outage of the
        // service looks like a wrong password. On a local socket the method is usually "peer", which needs no service.
        Some(None) if &condition.code() == b"28000" && client::addresses().is_some() => {
            Client::of_this_process()
                .filter(|client| outcomes::history(client.key) == ClientHistory::FailedAuthentication)
                .and_then(|client| Some(&client.slot()?.sessions.ambiguous))
        }
        Some(Some(client)) if !client::has_started() && prevents_sessions(client, condition, template) => {
            client.slot().map(|slot| &slot.sessions.failures)
        }
        Some(Some(client)) => match blame_for_write(condition, template) {
            Blame::Client => None,
            Blame::Either => client.slot().map(|slot| &slot.writes.ambiguous),
            Blame::Server => client.slot().map(|slot| &slot.writes.failures),
        },
        _ => None,
    };
    if let Some(series) = series {
        series.count(&condition.code(), text.to_bytes());
    }
}

fn prevents_sessions(client: &Client, condition: Condition<'_>, template: &CStr) -> bool {
    match condition.routine.to_bytes() {
        // The role may not log in, or has reached its own limit.
        b"InitializeSessionUserId" => false,
        // The database is closed to this client, which may be intended, as for template0.
        b"CheckMyDatabase" if matches!(&condition.code(), b"55000" | b"42501" | b"53300") => {
            client.was_admitted()
        }
        // Its locale is missing.
        b"CheckMyDatabase" => true,
        _ if [c"session_preload_libraries", c"local_preload_libraries"]
            .into_iter()
            .any(settings::is_individual) =>
        {
            false
        }
        // Unless its directory is missing, the client has named a database that does not exist.
        _ if &condition.code() == b"3D000" => client::has_database(),
        _ => is_fault_of_server(condition, template),
    }
}

/// Who is responsible for an error.
#[derive(Clone, Copy)]
enum Blame {
    Client,
    Either,
    Server,
}

fn blame_for_write(condition: Condition<'_>, template: &CStr) -> Blame {
    let server_if = |is_true| if is_true { Blame::Server } else { Blame::Client };
    // A limit counts only if it is set, and applies to other clients too.
    let limit = |name, none, blame| match settings::get(name) {
        Some(value) if value != none && !settings::is_individual(name) => blame,
        _ => Blame::Client,
    };
    match &condition.code() {
        _ if recovery::in_progress() => Blame::Client,
        // Only a write has this error, even within a SELECT.
        b"25006" => server_if(
            shadows::is_read_only_by_choice() && !settings::is_individual(c"default_transaction_read_only"),
        ),
        _ if !IS_WRITING.load(Relaxed) => Blame::Client,
        b"57014" => limit(c"statement_timeout", "0", Blame::Server),
        b"25P04" => limit(c"transaction_timeout", "0", Blame::Server),
        // These limits exist to stop clients that misbehave.
        b"25P03" => limit(c"idle_in_transaction_session_timeout", "0", Blame::Either),
        b"53400" => limit(c"temp_file_limit", "-1", Blame::Either),
        // One transaction can exhaust the memory or the lock table. If the server lacks either, new sessions fail too.
        b"53200" => Blame::Either,
        // The library of a trigger, a type or an index is missing or incompatible.
        _ if condition.routine == c"internal_load_library" => Blame::Server,
        // Many extensions report invalid input as an internal error.
        b"XX000" => Blame::Client,
        // A statement such as COPY or CREATE EXTENSION can name any file.
        b"58P01" | b"58P02" | b"42501" => server_if(condition.is_from_storage),
        // So can CREATE TEXT SEARCH DICTIONARY, while an INSERT needs only the files of existing dictionaries.
        b"F0000" if IS_UTILITY.load(Relaxed) => Blame::Client,
        _ => server_if(is_fault_of_server(condition, template)),
    }
}

fn is_fault_of_server(condition: Condition<'_>, template: &CStr) -> bool {
    // Insufficient resources, system errors, errors in configuration files, and internal errors.
    let has_class = matches!(&condition.code()[..2], b"53" | b"58" | b"F0" | b"XX");
    // A file without permissions has the SQLSTATE of a missing privilege, but its message includes `errno`.
    has_class || template.to_bytes().ends_with(b"%m")
}
