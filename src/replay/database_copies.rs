//! Protects the databases that replay creates by copying a directory: `CREATE DATABASE … STRATEGY file_copy` and
//! `ALTER DATABASE … SET TABLESPACE`.
//!
//! Such a record contains no data. `dbase_redo` removes the destination and copies whatever the source directory has at that moment. The
//! result is wrong if the source is newer than the record, which can happen in two ways:
//!
//! - A standby crashes, and replays the record again. A primary prevents that with a checkpoint before the commit. Here a standby
//!   likewise completes a restartpoint before it replays a change of the source, and before its promotion. If PostgreSQL has not
//!   accepted the checkpoint as a restartpoint, the standby records instead that a repetition of the copy would be wrong.
//! - The files come from a base backup or a rewind, and have the source as it was at some time up to the point of consistency. If the WAL
//!   changes the source before that point, the copy counts as wrong. A member is then re-cloned, and bihactl reports the damage of a
//!   restored backup.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use biha_core::{Lsn, failure};
use biha_io::database_copies::{DatabaseCopies, DatabaseCopy};
use once_cell::sync::OnceCell;
use pgrx::prelude::*;

use crate::files::{fault, paths};
use crate::pg::control::{self, ControlFile};
use crate::pg::intercept::redo;
use crate::pg::pages::wal_effects::{Decoded, DirectoryCopy};
use crate::pg::pages::{block, heap_page};
use crate::pg::place::Place;
use crate::pg::report::ToPostgres;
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
    /// The same for the last copy that precedes a checkpoint record that can become a restartpoint.
    passable: Lsn,
}

#[derive(Default)]
struct State {
    sources: BTreeMap<u32, Source>,
    /// This part outlasts a restart, which can resume replay between a copy and the point of consistency.
    stored: DatabaseCopies,
    /// The page of pg_database that the previous record has changed.
    database_page: Option<Place>,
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
        redo::around_replay(resume, finish);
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
    let file = control_file();
    let mut state = state();
    match DatabaseCopies::load(Path::new(".")) {
        Ok(stored) => state.stored = stored,
        Err(error) => return report(&format!("file \"{}\" cannot be read: {error}", paths::DATABASE_COPIES)),
    }
    if !file.in_backup {
        return forget_the_past(&mut state);
    }
    if let Some(damage) = state.stored.damage() {
        report(&damage);
    }
    state.sources = state.stored.provisional.iter().map(|copy| (copy.template, Source::default())).collect();
    if !state.sources.is_empty() {
        redo::watch_all_records(before_record);
    }
}

/// Returns whether the copy is to be made.
fn before_copy(copy: &DirectoryCopy) -> bool {
    let mut state = state();
    state.sources.entry(copy.source_database).or_default().copied = copy.end;
    redo::watch_all_records(before_record);
    let made = DatabaseCopy { template: copy.source_database, database: copy.database, end: copy.end };
    let is_consistent = !control_file().in_backup;
    update(&mut state, |stored| stored.note_copy(made, is_consistent));
    // The destination may be all that is left of the database.
    copy.source().exists() || !copy.destination().exists()
}

fn before_record(record: &Decoded<'_>) {
    let mut state = state();
    let changed_page = std::mem::replace(&mut state.database_page, record.overwritten_database_page());
    if state.sources.is_empty() {
        state.database_page = None;
        return;
    }
    if std::mem::take(&mut state.wants_restartpoint)
        && !control_file().needs_crash_recovery()
        && !fault::is_injected("late-restartpoint")
    {
        xlog::begin_checkpoint();
    }
    if let Some(place) = changed_page {
        note_begun_removals(&mut state, &place, record.end());
    }
    if let Some(checkpoint) = record.checkpoint() {
        return note_checkpoint(&mut state, checkpoint.redo);
    }
    if let Some(database) = record.removed_database() {
        update(&mut state, |stored| stored.note_removal(database, record.end()));
    }
    let Some(database) = record.changed_database() else { return };
    let Some(source) = state.sources.remove(&database) else { return };
    if control_file().in_backup {
        update(&mut state, |stored| stored.note_change(database, record.end()));
    } else {
        prevent_repetition(&mut state, database, source);
    }
}

/// DROP DATABASE removes the files before it logs their removal, so a base backup can end in between. Before both, the statement marks the
/// database as invalid.
fn note_begun_removals(state: &mut State, database_page: &Place, position: Lsn) {
    if !control_file().in_backup {
        return;
    }
    let buffer = block::read_buffer(database_page);
    let page = buffer.page();
    buffer.release();
    for database in heap_page::invalid_databases(&page) {
        update(state, |stored| stored.note_change(database, position));
    }
}

/// A promotion does not wait for a checkpoint, so clients could change a source that the recovery from a crash would copy again.
fn finish() {
    let mut state = state();
    if !control_file().in_backup {
        for (database, source) in std::mem::take(&mut state.sources) {
            prevent_repetition(&mut state, database, source);
        }
    }
}

/// Allows changes of this source after the point of consistency.
fn prevent_repetition(state: &mut State, database: u32, source: Source) {
    await_restartpoint(source.passable);
    // A wait for the next checkpoint record would never end, because that record follows the change.
    if source.passable < source.checkpointed {
        update(state, |stored| {
            stored.changed_templates.insert(database, source.checkpointed);
        });
    }
    forget_the_past(state);
}

fn note_checkpoint(state: &mut State, redo: Lsn) {
    let file = control_file();
    if !file.in_backup {
        state.sources.retain(|_, source| source.copied > file.redo);
        forget_the_past(state);
    }
    let is_accepted = redo::accepts_restartpoint() && !fault::is_injected("no-restartpoint");
    for source in state.sources.values_mut().filter(|source| source.copied <= redo) {
        source.checkpointed = source.copied;
        if is_accepted {
            state.wants_restartpoint |= source.passable < source.copied;
            source.passable = source.copied;
        }
    }
}

/// Keeps only what concerns the copies that a recovery could repeat. A temporary server leaves the record for bihactl.
fn forget_the_past(state: &mut State) {
    if super::is_confined() {
        return;
    }
    let redo = control_file().redo;
    update(state, |stored| {
        stored.provisional.clear();
        stored.wrong.clear();
        stored.changed_templates.retain(|_, copied| *copied > redo);
    });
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

/// Changes the stored record, and reports its damage if it has changed.
fn update(state: &mut State, change: impl FnOnce(&mut DatabaseCopies)) {
    let before = state.stored.clone();
    change(&mut state.stored);
    let record = &state.stored;
    if *record == before {
        return;
    }
    if let Err(error) = record.save(Path::new(".")) {
        failure!("could not write file \"{}\": {error}", paths::DATABASE_COPIES)
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_IO_ERROR);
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
