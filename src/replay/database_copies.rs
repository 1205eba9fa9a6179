//! Protects the databases that replay creates by copying a directory: `CREATE DATABASE … STRATEGY file_copy` and
//! `ALTER DATABASE … SET TABLESPACE`.
//!
//! Such a record contains no data. `dbase_redo` removes the destination and copies whatever the source directory has at that moment. The
//! result is wrong if the source is newer than the record, which can happen in two ways:
//!
//! - A standby crashes, and replays the record again. A primary prevents that with a checkpoint before the commit. Here a standby
//!   likewise completes a restartpoint before it replays a change of the source, and before its promotion.
//! - The files come from a base backup or a rewind, and have the source as it was at some time up to the point of consistency. If the WAL
//!   changes the source before that point, the copy counts as wrong. A member is then re-cloned, and bihactl reports the damage of a
//!   restored backup.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use biha_core::Lsn;
use biha_io::database_copies::DatabaseCopies;
use once_cell::sync::OnceCell;
use pgrx::prelude::*;

use crate::files::{fault, paths};
use crate::pg::control::{self, ControlFile};
use crate::pg::intercept::redo;
use crate::pg::wal_effects::{Decoded, DirectoryCopy};
use crate::pg::xlog;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A restartpoint can fail, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The copies of one database that a recovery from the last restartpoint would repeat.
#[derive(Clone, Copy, Default)]
struct Source {
    /// The end of the record of the last copy.
    copied: Lsn,
    /// The same for the last copy that precedes a checkpoint record. Only such a copy can have been committed.
    checkpointed: Lsn,
}

#[derive(Default)]
struct State {
    sources: BTreeMap<u32, Source>,
    /// This part is stored, because a restart can resume replay between a copy and the point of consistency.
    before_consistency: DatabaseCopies,
    /// The previous record was the checkpoint after a copy. An early restartpoint shortens the later waits, above all that of a promotion.
    wants_restartpoint: bool,
}

/// Only the startup process uses this.
static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
static ON_DAMAGE: OnceCell<fn(&str)> = OnceCell::new();

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs the hooks of the startup process, which calls `on_damage` with the description of a wrong copy. Called in `_PG_init`.
pub(super) fn install(on_damage: fn(&str)) {
    if ON_DAMAGE.set(on_damage).is_ok() {
        redo::around_database_replay(resume, finish);
        redo::filter_directory_copies(before_copy);
    }
}

/// A read fails only while the checkpointer writes the file.
fn control_file() -> ControlFile {
    loop {
        if let Some(file) = control::read() {
            return file;
        }
        redo::pause(POLL_INTERVAL);
    }
}

fn resume() {
    if !control_file().in_backup {
        return forget_backup(&mut state());
    }
    let stored = match DatabaseCopies::load(Path::new(".")) {
        Ok(stored) => stored,
        Err(error) => return report(&format!("file \"{}\" cannot be read: {error}", paths::DATABASE_COPIES)),
    };
    if let Some(damage) = stored.damage() {
        report(&damage);
    }
    let mut state = state();
    for template in stored.of_template.keys() {
        state.sources.insert(*template, Source::default());
        redo::watch_all_records(before_record);
    }
    state.before_consistency = stored;
}

/// Returns whether the copy is to be made.
fn before_copy(copy: &DirectoryCopy) -> bool {
    let mut state = state();
    state.sources.entry(copy.source_database).or_default().copied = copy.end;
    redo::watch_all_records(before_record);
    if control_file().in_backup {
        let record = &mut state.before_consistency;
        // A move removes its source before it logs the removal, so the point of consistency can lie in between.
        if copy.database == copy.source_database {
            record.wrong.insert(copy.database);
        } else {
            record.of_template.entry(copy.source_database).or_default().insert(copy.database);
        }
        store_and_report(record);
    }
    // The destination may be all that is left of the database.
    copy.source().exists() || !copy.destination().exists()
}

fn before_record(record: &Decoded<'_>) {
    let mut state = state();
    if state.sources.is_empty() {
        return;
    }
    if std::mem::take(&mut state.wants_restartpoint)
        && !control_file().needs_crash_recovery()
        && !fault::is_injected("late-restartpoint")
    {
        xlog::begin_checkpoint();
    }
    if let Some(checkpoint) = record.checkpoint() {
        return note_checkpoint(&mut state, checkpoint.redo);
    }
    let Some(database) = record.changed_database() else { return };
    let Some(source) = state.sources.remove(&database) else { return };
    if control_file().in_backup {
        let record = &mut state.before_consistency;
        let copies = record.of_template.remove(&database).unwrap_or_default();
        record.wrong.extend(copies);
        store_and_report(record);
    } else {
        await_restartpoint(source.checkpointed);
        forget_backup(&mut state);
    }
}

/// A promotion does not wait for a checkpoint, so clients could change a source that the recovery from a crash would copy again.
fn finish() {
    let mut state = state();
    if let Some(last) = state.sources.values().map(|source| source.checkpointed).max()
        && !control_file().in_backup
    {
        await_restartpoint(last);
        forget_backup(&mut state);
    }
}

fn note_checkpoint(state: &mut State, redo: Lsn) {
    let file = control_file();
    if !file.in_backup {
        state.sources.retain(|_, source| source.copied > file.redo);
        forget_backup(state);
    }
    if redo::accepts_restartpoint() {
        for source in state.sources.values_mut().filter(|source| source.copied <= redo) {
            state.wants_restartpoint |= source.checkpointed < source.copied;
            source.checkpointed = source.copied;
        }
    }
}

/// A temporary server leaves the record for bihactl.
fn forget_backup(state: &mut State) {
    if super::confinement::is_requested() {
        return;
    }
    state.before_consistency = DatabaseCopies::default();
    if let Err(error) = DatabaseCopies::remove(Path::new(".")) {
        warning!("could not remove file \"{}\": {error}", paths::DATABASE_COPIES);
    }
}

/// Returns when a recovery would begin at or after this position.
fn await_restartpoint(position: Lsn) {
    // A primary commits no copy before its checkpoint is complete, so its crash recovery finds none.
    if control_file().needs_crash_recovery() {
        return;
    }
    let mut requested: Option<Instant> = None;
    while control_file().redo < position {
        if requested.is_none_or(|at| at.elapsed() > RETRY_INTERVAL) {
            log!("replay waits for a restartpoint, after the copy of a database");
            xlog::begin_checkpoint();
            requested = Some(Instant::now());
        }
        redo::pause(POLL_INTERVAL);
    }
}

fn store_and_report(record: &DatabaseCopies) {
    if let Err(error) = record.save(Path::new(".")) {
        ereport!(
            FATAL,
            PgSqlErrorCode::ERRCODE_IO_ERROR,
            format!("could not write file \"{}\": {error}", paths::DATABASE_COPIES)
        );
    }
    if let Some(damage) = record.damage() {
        report(&damage);
    }
}

fn report(damage: &str) {
    if let Some(on_damage) = ON_DAMAGE.get() {
        on_damage(damage);
    }
}
