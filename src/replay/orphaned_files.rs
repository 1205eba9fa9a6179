//! Removes orphaned files that have the number of a relation that replay is about to create.
//!
//! A relation's files are created before their WAL is flushed or replicated, so a transaction that a failover has lost can leave files
//! behind. Only pg_rewind removes them. The next leader may give the same number to another relation, and PostgreSQL's replay would adopt
//! the files: their pages would become rows of the new table, and an initialization fork would empty that table at the next start.
//!
//! A crash can also lose the rollback of a transaction that has created an unlogged table. The rollback has left only an empty main fork,
//! and replay creates the initialization fork again. PostgreSQL then fails at the end of recovery, where it expects no main fork (reinit.c).

use crate::files::sync_directory;
use crate::pg::intercept::redo;
use crate::pg::place::{Fork, Place};
use crate::pg::recovery;

/// To be called before the creation of a fork is replayed.
///
/// The first fork that is logged is the main fork, or the initialization fork of an unlogged relation. All later contents are in the WAL
/// that follows, so files from an earlier replay of the same record can be removed too. PostgreSQL itself treats every relation
/// with an initialization fork as unlogged, and removes its other forks at each start of recovery (reinit.c).
pub(super) fn remove(created: &Place) {
    let orphans: &[Fork] = match created.fork {
        Fork::Main | Fork::Init if recovery::is_consistent() => &[Fork::Main, Fork::Init],
        Fork::Init => &[Fork::Main],
        // Crash recovery finds its own files, and must keep them: with `wal_level = minimal` their contents were not logged.
        _ => &[],
    };
    let mut paths = orphans.iter().map(|&fork| Place { fork, ..*created }.relation_path());
    let Some(path) = paths.find(|path| path.exists()) else { return };
    pgrx::log!("removing the files of \"{}\" before replay creates that relation", path.display());
    redo::drop_relation_files(created);
    if let Some(Err(error)) = path.parent().map(sync_directory) {
        pgrx::warning!("could not flush the removal of file \"{}\": {error}", path.display());
    }
}
