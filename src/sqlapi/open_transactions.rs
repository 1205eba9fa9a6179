//! `biha.open_transactions()`: the transactions that a switchover would wait for.

use biha_core::Millis;
use pgrx::datum::Interval;
use pgrx::prelude::*;

use super::require_member;
use crate::board::clients::{self, Description, Session};
use crate::pg::clock;
use crate::pg::processes::postmaster;

#[pg_extern(volatile, parallel_restricted)]
#[allow(clippy::type_complexity, reason = "pgrx reads the columns from the signature")]
fn open_transactions() -> TableIterator<
    'static,
    (
        name!(pid, i32),
        name!(usename, String),
        name!(datname, String),
        name!(application_name, String),
        name!(age, Interval),
    ),
> {
    require_member();
    TableIterator::new(open_for(0).into_iter().filter_map(row))
}

/// The other sessions whose transaction has been open for at least `age` ms, the oldest first.
pub(super) fn open_for(age: Millis) -> Vec<Description> {
    let is_open = |session: &Session| {
        session.pid != postmaster::my_pid()
            && session.open_since().is_some_and(|since| since + age <= clock::boottime())
    };
    clients::describe(&clients::sessions().filter(is_open).collect::<Vec<_>>())
}

/// `None` if the transaction has ended meanwhile.
pub(super) fn row(session: Description) -> Option<(i32, String, String, String, Interval)> {
    let age = Interval::from_micros(i64::try_from(session.age? * 1000).ok()?);
    Some((session.pid, session.user, session.database, session.application, age))
}
