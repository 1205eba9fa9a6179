//! The session of a worker that runs queries every few seconds. It leaves nothing in the server's log or in pg_stat_statements, survives
//! errors, and ends at once when the server stops.

use std::collections::hash_map::{Entry, HashMap};
use std::panic::AssertUnwindSafe;

use biha_core::Diagnostic;
use pgrx::bgworkers::{BackgroundWorker, SignalWakeFlags};
use pgrx::pg_sys::panic::CaughtError;
use pgrx::spi::OwnedPreparedStatement;
use pgrx::{PgTryBuilder, Spi, pg_sys, spi};

use super::database_worker;
use crate::pg::settings;
use crate::pg::text::Text;

/// Some queries contain values, so their number has no other limit.
const MAX_PLANS: usize = 100;

/// Connects this worker as the superuser of initdb.
pub fn connect(database: &str) {
    settings::set_for_session(c"log_min_messages", c"panic");
    database_worker::prepare_session(false);
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP);
    // PostgreSQL has ignored any SIGHUP since the fork.
    settings::reload();
    BackgroundWorker::connect_worker_to_spi(Some(database), None);
    database_worker::use_own_settings();
    settings::set_for_session(c"lock_timeout", c"2s");
}

/// The plans of recent queries, by their text. Planning would be half of the cost of a query on a statistics view.
#[derive(Default)]
pub struct Plans(HashMap<String, OwnedPreparedStatement>);

/// Runs a query with one column of text, in a transaction of its own.
pub fn texts(Plans(plans): &mut Plans, query: &str) -> Result<Vec<String>, Diagnostic> {
    let mut select = || -> spi::Result<Vec<String>> {
        pgrx::check_for_interrupts();
        if plans.len() >= MAX_PLANS {
            plans.clear();
        }
        Spi::connect(|spi| {
            let plan = match plans.entry(query.to_owned()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => place.insert(spi.prepare(query, &[])?.keep()),
            };
            spi.select(&*plan, None, &[])?.map(|row| Ok(row.get::<Text>(1)?.unwrap_or_default().0)).collect()
        })
    };
    transaction(|| select().map_err(Diagnostic::of))
}

/// Runs a transaction, and returns the message of its ERROR.
pub fn transaction<T>(body: impl FnOnce() -> Result<T, Diagnostic>) -> Result<T, Diagnostic> {
    let body = AssertUnwindSafe(body);
    PgTryBuilder::new(|| BackgroundWorker::transaction(body))
        .catch_others(|cause| match cause {
            CaughtError::PostgresError(report) | CaughtError::ErrorReport(report) => {
                // SAFETY: `PostgresMain` recovers from an ERROR in the same way.
                unsafe { pg_sys::AbortCurrentTransaction() };
                Err(report.message().into())
            }
            panic => panic.rethrow(),
        })
        .execute()
}
