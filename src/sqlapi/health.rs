//! Functions that tell what could stop this node at the next change of leader, and what the server itself does not tell.

use std::fs;
use std::sync::atomic::Ordering::SeqCst;
use std::time::SystemTime;

use pgrx::prelude::*;

use super::read::sql_id;
use super::{error_with_hint, published_status, require};
use crate::files::disk_usage::DiskUsage;
use crate::members::logins;
use crate::pg::processes::postmaster;
use crate::pg::sessions::database_check::{self, DatabaseCheckResult};
use crate::pg::settings;
use crate::pg::text::Text;
use crate::{board, files, wal};

/// The free space on the disks without which the server cannot run.
#[pg_extern(volatile, parallel_safe)]
fn free_space()
-> TableIterator<'static, (name!(holds, String), name!(directory, String), name!(free_bytes, i64))> {
    let data = postmaster::data_directory();
    // pg_wal may be a link.
    let wal = fs::canonicalize(wal::DIR).unwrap_or_else(|_| data.join(wal::DIR));
    let rows = [("data", data), ("wal", wal)].map(|(holds, directory)| {
        let free = files::free_bytes(&directory).unwrap_or_else(|error| {
            error_with_hint(
                PgSqlErrorCode::ERRCODE_IO_ERROR,
                format!("could not read the free space of \"{}\": {error}", directory.display()),
                "",
            )
        });
        (holds.to_owned(), directory.display().to_string(), i64::try_from(free).unwrap_or(i64::MAX))
    });
    TableIterator::new(rows)
}

/// The space on each file system with data, WAL or a tablespace.
#[pg_extern(volatile, parallel_safe)]
fn disk_usage() -> TableIterator<
    'static,
    (name!(directory, Text), name!(free_bytes, i64), name!(total_bytes, i64), name!(low, bool)),
> {
    TableIterator::new(DiskUsage::of_server().into_iter().map(|disk| {
        let [free, total] = [disk.free, disk.total].map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        (Text(disk.directory.display().to_string()), free, total, disk.is_low())
    }))
}

/// Whether this node could log in to each other member, if that one led.
#[pg_extern(volatile, parallel_unsafe)]
fn check_logins() -> TableIterator<'static, (name!(id, i32), name!(error, Option<String>))> {
    let tried = logins::try_all(&published_status().config);
    TableIterator::new(tried.into_iter().map(|(id, error)| (sql_id(id), error)).collect::<Vec<_>>())
}

/// Whether a session can start in a database of this server. There is no row if the database does not exist.
#[pg_extern(volatile, parallel_unsafe)]
fn check_database(
    database: Option<pg_sys::Oid>,
) -> TableIterator<'static, (name!(result, &'static str), name!(detail, Option<String>))> {
    let outcome = database_check::check(require("database", database));
    if board::exists() {
        board::checks_worker::shared().checked_databases.fetch_add(1, SeqCst);
    }
    TableIterator::new(outcome.map(|outcome| match outcome {
        DatabaseCheckResult::Usable(_) => ("usable", None),
        DatabaseCheckResult::Failed(error) => ("failed", Some(error)),
        DatabaseCheckResult::LibraryFailed(setting, error) => (setting.name(), Some(error)),
        DatabaseCheckResult::Unknown(reason) => ("unknown", Some(reason)),
    }))
}

/// The authentication files that were modified after this server last read its configuration. PostgreSQL's views show the
/// files, and not the rules in force.
#[pg_extern(volatile, parallel_unsafe)]
fn unloaded_files() -> TableIterator<'static, (name!(file, String),)> {
    // A modification time in the future says nothing about the order of the two events.
    let since_load = settings::loaded_at()..=SystemTime::now();
    let files = [postmaster::hba_file(), postmaster::ident_file()].into_iter().filter(|file| {
        fs::metadata(file).and_then(|file| file.modified()).is_ok_and(|time| since_load.contains(&time))
    });
    TableIterator::new(files.map(|file| (file.display().to_string(),)).collect::<Vec<_>>())
}

/// The members whose probe has failed.
#[pg_extern(stable, parallel_safe)]
fn probe_failures()
-> TableIterator<'static, (name!(id, i32), name!(failed_check, String), name!(detail, String))> {
    let status = published_status();
    let rows = status.probe_failures.iter().map(|(id, failure)| {
        (sql_id(*id), failure.name().to_owned(), status.describe_probe_failure(*id).unwrap_or_default())
    });
    TableIterator::new(rows.collect::<Vec<_>>())
}
