//! What each procedure that replaces or removes files does with each entry of a data directory.
//!
//! The table has the database's entries and all of biha's. It does not list the operator's files, such as the configuration and the logs,
//! nor PostgreSQL's lock file and signal files.

use std::path::Path;
use std::{fs, io};

use self::Action::{Empty, Keep, Parent, Remove, Replace, Step};
use crate::paths;

/// The directory is often empty, so clean-up jobs remove it, and an empty one can replace it.
pub const OFTEN_EMPTY: u8 = 1;
/// A base backup does not read the directory's content (`excludeDirContents` in basebackup.c). That of pg_wal is streamed.
pub const NOT_IN_BACKUP: u8 = 1 << 1;
/// The files in the directory have the state of transactions. A rewind keeps a copy of them.
pub const TRANSACTION_STATE: u8 = 1 << 2;

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Procedure {
    /// A node's repair with pg_rewind.
    Rewind,
    /// A node's repair with a new copy.
    Reclone,
    /// `bihactl add`, in its base backup of another member.
    Add,
    /// `bihactl restore` and `--from-backup`, in the restored copy of a member.
    Restore,
    /// `bihactl clone`, in the copy of a member.
    Clone,
    /// `bihactl upgrade`.
    Upgrade,
    /// `bihactl remove`, in the directory of the server that leaves.
    Removal,
    /// `bihactl restore --in-place`, in the leader's directory.
    RestoreInPlace,
}

/// What a procedure does with an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The entry stays in its place. The procedure may still write to it.
    Keep,
    /// The entry is moved out with one rename, and its new version is moved in. It must be no link and no mount point.
    Replace,
    /// The entry is deleted, or moved to where no server reads it.
    Remove,
    /// The directory stays, and its content is deleted.
    Empty,
    /// The entry shares the fate of its directory.
    Parent,
    /// The procedure has a separate step for the entry.
    Step,
}

impl Procedure {
    /// The entries with this action, relative to the data directory, in the order of the table.
    pub fn entries(self, action: Action) -> impl DoubleEndedIterator<Item = &'static str> {
        TABLE.iter().filter(move |entry| entry.actions[self as usize] == action).map(|entry| entry.path)
    }

    /// Those of [`entries`](Self::entries) that exist directly in a data directory, with each pattern expanded.
    pub fn present(self, action: Action, pgdata: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for found in fs::read_dir(pgdata)? {
            names.extend(found?.file_name().into_string());
        }
        let matches = |name: &str, path: &str| {
            path.strip_suffix('*').map_or(name == path, |start| name.starts_with(start))
        };
        names.retain(|name| self.entries(action).any(|path| matches(name, path)));
        Ok(names)
    }
}

/// An action for each [`Procedure`]: rewind, re-clone, add, restore, clone, upgrade, removal and restore in place.
type Actions = [Action; 8];

pub(crate) struct Entry {
    /// A final `*` stands for any text.
    pub path: &'static str,
    /// For one of PostgreSQL's directories, its [properties](crate::directories).
    pub directory: Option<u8>,
    actions: Actions,
}

const fn directory(path: &'static str, properties: u8, actions: Actions) -> Entry {
    Entry { path, directory: Some(properties), actions }
}

const fn entry(path: &'static str, actions: Actions) -> Entry {
    Entry { path, directory: None, actions }
}

const OF_THE_DATABASE: Actions = [Replace, Replace, Keep, Keep, Keep, Replace, Keep, Replace];
/// The next start needs nothing in such a directory, so for a repair it may be a link or a mount point.
const TRANSIENT: Actions = [Keep, Keep, Keep, Keep, Keep, Replace, Keep, Keep];
/// The control file stays during a repair, and pg_notify is the first to leave and the last to return.
const NEEDED_TO_START: Actions = [Step, Step, Keep, Keep, Keep, Replace, Keep, Step];
/// The content may be on other file systems.
const LINKED: Actions = [Step, Step, Keep, Step, Step, Step, Keep, Step];
const SUBDIRECTORY: Actions = [Parent; 8];
const OF_THE_NODE: Actions = [Keep, Keep, Parent, Parent, Parent, Keep, Parent, Keep];
/// The file describes WAL or replication slots, which survive neither an upgrade nor a restore in place.
const OF_THE_WAL: Actions = [Keep, Keep, Parent, Parent, Parent, Remove, Parent, Remove];
const OF_A_REPAIR: Actions = [Step, Step, Parent, Parent, Parent, Keep, Parent, Step];
const OF_AN_UPGRADE: Actions = [Keep, Keep, Parent, Parent, Parent, Step, Parent, Keep];

/// A parent comes before its children. `global` is first, because an upgrade moves the control file out first and in last.
pub(crate) const TABLE: &[Entry] = &[
    directory("global", 0, NEEDED_TO_START),
    entry(paths::UNLOGGED, SUBDIRECTORY),
    directory("base", 0, OF_THE_DATABASE),
    directory("pg_commit_ts", OFTEN_EMPTY | TRANSACTION_STATE, OF_THE_DATABASE),
    directory("pg_dynshmem", OFTEN_EMPTY | NOT_IN_BACKUP, TRANSIENT),
    directory("pg_logical", OFTEN_EMPTY, OF_THE_DATABASE),
    directory("pg_logical/mappings", OFTEN_EMPTY, SUBDIRECTORY),
    directory("pg_logical/snapshots", OFTEN_EMPTY, SUBDIRECTORY),
    directory("pg_multixact", 0, OF_THE_DATABASE),
    directory("pg_multixact/members", TRANSACTION_STATE, SUBDIRECTORY),
    directory("pg_multixact/offsets", TRANSACTION_STATE, SUBDIRECTORY),
    directory("pg_notify", OFTEN_EMPTY | NOT_IN_BACKUP, NEEDED_TO_START),
    // The separate step removes the members' slots.
    directory(
        "pg_replslot",
        OFTEN_EMPTY | NOT_IN_BACKUP,
        [Replace, Replace, Keep, Step, Empty, Replace, Step, Replace],
    ),
    directory("pg_serial", OFTEN_EMPTY | NOT_IN_BACKUP, TRANSIENT),
    directory("pg_snapshots", OFTEN_EMPTY | NOT_IN_BACKUP, TRANSIENT),
    directory("pg_stat", OFTEN_EMPTY, OF_THE_DATABASE),
    // It is often on a file system in memory.
    directory("pg_stat_tmp", OFTEN_EMPTY | NOT_IN_BACKUP, [Keep; 8]),
    directory("pg_subtrans", NOT_IN_BACKUP, TRANSIENT),
    directory("pg_tblspc", OFTEN_EMPTY, LINKED),
    directory("pg_twophase", OFTEN_EMPTY | TRANSACTION_STATE, OF_THE_DATABASE),
    directory("pg_wal", NOT_IN_BACKUP, LINKED),
    directory("pg_wal/archive_status", OFTEN_EMPTY, SUBDIRECTORY),
    directory("pg_xact", TRANSACTION_STATE, OF_THE_DATABASE),
    entry("PG_VERSION", [Keep, Keep, Keep, Keep, Keep, Step, Keep, Keep]),
    entry("backup_label", [Replace, Replace, Keep, Keep, Keep, Keep, Keep, Replace]),
    entry("tablespace_map", [Replace, Replace, Keep, Step, Step, Keep, Keep, Replace]),
    // `add` empties the directory except for its own mark.
    entry(paths::DIR, [Keep, Keep, Step, Remove, Remove, Keep, Remove, Keep]),
    entry(paths::NEXT_ARCHIVE_CHECK, OF_THE_NODE),
    entry(paths::ARCHIVE_PROGRESS, OF_THE_WAL),
    entry(paths::ARCHIVE_CONFIRMATION, OF_THE_NODE),
    entry(paths::ARCHIVE_GAP_SEARCH, OF_THE_NODE),
    entry(paths::ARCHIVE_TAKEOVER, OF_THE_NODE),
    entry(paths::PLACEHOLDER_SEARCH, OF_THE_NODE),
    entry(paths::ORIGIN_LIMIT, OF_THE_NODE),
    entry(paths::ARCHIVE_VERIFICATION, OF_THE_NODE),
    entry(paths::ARCHIVED_HISTORY, OF_THE_WAL),
    entry(paths::BEFORE_OFF, OF_THE_NODE),
    entry(paths::COMMAND_RUNS, OF_THE_NODE),
    entry(paths::CONF, OF_THE_NODE),
    entry(paths::WAL_MARKS, OF_THE_WAL),
    entry(paths::HISTORY, OF_THE_NODE),
    entry(paths::DISK_PROBE, OF_THE_NODE),
    entry(paths::REPAIRS, OF_THE_NODE),
    entry(paths::SECRETS_PARENT, OF_THE_NODE),
    entry(paths::STATE, OF_AN_UPGRADE),
    entry(paths::STOP, OF_THE_WAL),
    entry(paths::UNFINISHED, [Keep, Keep, Step, Parent, Parent, Keep, Parent, Keep]),
    entry(paths::CA, OF_THE_NODE),
    // An upgrade keeps the tables' files with their damage, and each reader of the list examines the pages again.
    entry(paths::DAMAGED_PAGES, OF_THE_NODE),
    entry(paths::DATA_COPIED, OF_A_REPAIR),
    entry(paths::DATA_COPYING, OF_A_REPAIR),
    entry(paths::DATA_MOVED, OF_A_REPAIR),
    entry(paths::DATA_NEW, OF_THE_NODE),
    entry(paths::DATA_REMOVED, OF_A_REPAIR),
    entry(paths::DATA_REWINDING, OF_A_REPAIR),
    // Only the operator reads it.
    entry(paths::EVIDENCE, OF_THE_NODE),
    entry(paths::FALLBACK_CONF, OF_THE_NODE),
    entry(paths::HAS_LED, OF_THE_WAL),
    entry(paths::INCIDENTS, OF_THE_NODE),
    entry(paths::LAST_VERIFICATION, OF_THE_WAL),
    entry(paths::LOCAL_SLOTS, OF_THE_WAL),
    entry(paths::LOGICAL_SLOTS, OF_THE_WAL),
    entry(paths::NEW_LOSSES, OF_THE_NODE),
    entry(paths::LOST, OF_THE_NODE),
    entry(paths::CERTIFICATE, OF_THE_NODE),
    entry("pg_biha/node.key", OF_THE_NODE),
    entry(paths::OFF_SERVICE_MODE, OF_THE_NODE),
    entry(paths::VALUES_BEFORE_TRIAL, OF_THE_NODE),
    entry(paths::PROBATION, OF_THE_NODE),
    entry(paths::PROPOSED_PARAMETERS, OF_THE_NODE),
    entry(paths::REFUSED_PARAMETERS, OF_THE_NODE),
    entry(paths::RUN_HBA, OF_THE_NODE),
    entry(paths::WAL_LINK, OF_THE_NODE),
    entry(paths::REPLACED, OF_A_REPAIR),
    entry(paths::RESTORE_WORK, OF_THE_NODE),
    entry(paths::UPGRADE_WORK, OF_AN_UPGRADE),
    entry(paths::PID_FILE_LINK, OF_THE_NODE),
    entry(paths::PID_FILE_RESTORED, OF_THE_NODE),
    entry(paths::RECEIVE_LOG, OF_THE_NODE),
    entry(paths::RECLONE_LOG, OF_THE_NODE),
    entry(paths::RECLONE_SPACE, OF_THE_NODE),
    entry(paths::REFEREE, OF_THE_NODE),
    entry(paths::REFEREE_VERSION, OF_THE_NODE),
    entry(paths::REMOVED_WAL, OF_THE_WAL),
    entry(paths::REPLAY_FAILURE, OF_THE_WAL),
    entry(paths::RESERVE, OF_THE_NODE),
    entry(paths::REWIND_LOG, OF_THE_NODE),
    entry(paths::REWIND_RESULT, OF_THE_WAL),
    entry(paths::REWIND_VIEW, OF_THE_NODE),
    entry(paths::RULES_BEFORE_TRIAL, OF_THE_NODE),
    entry(paths::RULES_LOCK, OF_THE_NODE),
    entry(paths::RUN_CONF_WHILE_OFF, OF_THE_NODE),
    entry(paths::RUN_CONF, OF_THE_NODE),
    // Each start restores the saved slots, so an upgrade finds only the names of lost slots, which are still to be reported.
    entry(paths::SAVED_SLOTS, OF_THE_NODE),
    entry(paths::SERVER_CONF, OF_THE_NODE),
    entry(paths::SERVER_LOCK, OF_THE_NODE),
    entry(paths::SLOTS, OF_THE_WAL),
    entry(paths::HISTORY_COPY, OF_THE_WAL),
    // These databases are tried again first.
    entry(paths::UNUSABLE_DATABASES, OF_THE_NODE),
    // It describes the old version's WAL and catalogs. An upgrade requires that the operator accepts the problem repair_unverified.
    entry(paths::UNVERIFIED, [Keep, Remove, Parent, Parent, Parent, Remove, Parent, Remove]),
    entry(paths::UPGRADE_JOURNAL, OF_AN_UPGRADE),
    entry(paths::UPGRADE_LOCK, OF_AN_UPGRADE),
    entry(paths::UPGRADE_LOGS, [Keep, Keep, Parent, Parent, Parent, Remove, Parent, Keep]),
    entry(paths::RECEIVED_WAL, OF_THE_WAL),
    entry("pg_biha/server.conf.spare*", OF_THE_NODE),
    // The directory of a trial start, if no temporary directory takes it.
    entry("pg_biha/biha-trial-*", OF_THE_NODE),
    // Tests create these for debug builds.
    entry("pg_biha/fault.*", OF_THE_NODE),
    entry("pg_biha/pause.*", OF_THE_NODE),
    entry("pg_biha/paused.*", OF_THE_NODE),
    entry(paths::NODE_CONF, [Keep, Keep, Remove, Remove, Remove, Keep, Remove, Keep]),
    entry(paths::CLUSTER_CONF, [Keep, Keep, Keep, Remove, Remove, Keep, Remove, Keep]),
    entry(paths::HBA_LINES, [Keep, Keep, Remove, Remove, Remove, Keep, Remove, Keep]),
    entry("postmaster.opts", [Keep, Keep, Remove, Keep, Keep, Step, Keep, Keep]),
    entry(paths::STUB, [Keep, Remove, Keep, Keep, Keep, Keep, Keep, Remove]),
    entry(paths::DATABASE_COPIES, [Keep, Remove, Keep, Step, Step, Keep, Keep, Remove]),
    entry(paths::RESTORE_MARK, [Keep, Keep, Step, Step, Keep, Keep, Keep, Keep]),
    entry(paths::RECEIPT, [Keep, Keep, Keep, Step, Step, Keep, Keep, Keep]),
    entry(paths::CONVERSION_MARK, [Keep; 8]),
    entry(paths::REWIND_SET_SIGNAL, [Keep, Keep, Keep, Step, Keep, Keep, Keep, Keep]),
    // These have the secrets of a former cluster.
    entry(paths::REMOVED_NODE, [Keep, Keep, Remove, Remove, Remove, Keep, Step, Keep]),
    entry("pg_biha.removed.*", [Keep, Keep, Remove, Remove, Remove, Keep, Step, Keep]),
    // Copies that bihactl leaves for the operator, and candidates for pg_hba.conf and pg_ident.conf during a trial.
    entry("server.biha.*", [Keep; 8]),
    entry("postgresql.conf.before-biha*", [Keep; 8]),
    entry("postgresql.auto.conf.before-biha*", [Keep; 8]),
    entry("pg_hba.conf.before-biha*", [Keep; 8]),
    entry("pg_hba.conf.biha-trial-*", [Keep; 8]),
    entry("pg_ident.conf.biha-trial-*", [Keep; 8]),
];

/// Whether the table has a row for this path. A file that is being replaced has a sibling with the suffix `.tmp`, and a
/// damaged record has a sibling with [`paths::KEPT_SUFFIX`].
fn has_row(path: &str) -> bool {
    let path = path.strip_suffix(".tmp").or(path.strip_suffix(paths::KEPT_SUFFIX)).unwrap_or(path);
    TABLE
        .iter()
        .any(|entry| entry.path.strip_suffix('*').map_or(entry.path == path, |start| path.starts_with(start)))
}

/// The entries of `pg_biha`, and those of the data directory with "biha" in their name, that the table lacks.
pub fn unknown_entries(data: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in ["", paths::DIR].map(Path::new) {
        for entry in fs::read_dir(data.join(directory))? {
            found.push(directory.join(entry?.file_name()).to_string_lossy().into_owned());
        }
    }
    found.retain(|path| path.contains("biha") && !has_row(path));
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests;
