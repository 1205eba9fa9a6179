//! `biha.lost_transactions()`: the transactions that rewinds of this node have discarded, read from the WAL that was
//! kept.

use std::path::Path;

use biha_core::{Diagnostic, failure};
use pgrx::prelude::*;

use super::error_with_hint;
use crate::pg::processes::postmaster;
use crate::pg::wal::walreader::{Files, Transaction, WalReader};
use crate::wal::history;
use crate::wal::lost::{self, Set};

/// How many records are read between two checks whether the query was cancelled.
const RECORDS_PER_CHECK: usize = 1000;

/// A lost transaction.
struct Lost {
    /// Index of the set of WAL files that it was found in.
    set: usize,
    timeline: u32,
    transaction: Transaction,
    lsn: biha_core::Lsn,
}

#[pg_extern(stable, parallel_safe)]
#[allow(clippy::type_complexity, reason = "pgrx derives the columns from this type")]
fn lost_transactions() -> TableIterator<
    'static,
    (
        name!(timeline, i64),
        name!(xid, i64),
        name!(commit_time, TimestampWithTimeZone),
        name!(lsn, String),
        name!(kind, String),
        name!(wal_directory, String),
    ),
> {
    let data = std::fs::canonicalize(postmaster::data_directory()).unwrap_or_default();
    let sets = lost::all(&data).unwrap_or_else(|error| raise_unreadable(&data, &error.to_string()));
    let mut rows = Vec::new();
    for (number, set) in sets.iter().enumerate() {
        if let Err(text) = read_set(number, set, &mut rows) {
            raise_unreadable(&set.path, &text.to_string());
        }
    }
    TableIterator::new(rows.into_iter().map(move |row| {
        (
            i64::from(row.timeline),
            i64::from(row.transaction.xid),
            TimestampWithTimeZone::try_from(row.transaction.time)
                .unwrap_or_else(|_| TimestampWithTimeZone::negative_infinity()),
            row.lsn.to_string(),
            row.transaction.kind.name().to_owned(),
            sets[row.set].path.display().to_string(),
        )
    }))
}

fn raise_unreadable(path: &Path, text: &str) -> ! {
    error_with_hint(
        PgSqlErrorCode::ERRCODE_IO_ERROR,
        format!("could not read the saved WAL in \"{}\": {text}", path.display()),
        "Make the saved WAL readable, or move it to another place. Only this function uses it.",
    )
}

/// Adds the transactions of one set to `rows`.
fn read_set(number: usize, set: &Set, rows: &mut Vec<Lost>) -> Result<(), Diagnostic> {
    let chain = history::read_as_postgresql_in(&set.path, set.timeline).map_err(Diagnostic::of)?;
    let mut reader = WalReader::new(Files::of_server(&set.path), chain.clone()).ok_or("out of memory")?;
    if !reader.seek_first(set.fork) {
        return Err(failure!("no record follows {}", set.fork));
    }
    for step in 1.. {
        let Some(record) = reader.next() else { break };
        if let Some(transaction) = reader.transaction() {
            let timeline = history::timeline_at(&chain, record.start).unwrap_or(set.timeline);
            rows.push(Lost { set: number, timeline, transaction, lsn: record.start });
        }
        if step % RECORDS_PER_CHECK == 0 {
            pgrx::check_for_interrupts();
        }
    }
    Ok(())
}
