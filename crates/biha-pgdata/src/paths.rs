//! The names of biha's files in the data directory. They are relative to it, because it is the working directory of all
//! of the server's processes. Each of biha's files needs a row in the table of [`Procedure`](crate::Procedure).

use std::path::{Path, PathBuf};

/// biha's own directory.
pub const DIR: &str = "pg_biha";
/// The node's durable state: its term, its vote, and what else must survive a restart.
pub const STATE: &str = "pg_biha/biha.state";
/// The cluster's replicated configuration.
pub const CONF: &str = "pg_biha/biha.conf";
/// The events that `biha.history()` shows.
pub const HISTORY: &str = "pg_biha/biha.history";
/// The runs of commands and callbacks on this node, which `biha.history()` shows as well.
pub const COMMAND_RUNS: &str = "pg_biha/biha.commands";
/// Repairs of corrupt pages and of WAL streams on this node, as a history file.
pub const REPAIRS: &str = "pg_biha/biha.repairs";
/// PostgreSQL settings that change with the node's role; included by postgresql.biha.conf.
pub const SERVER_CONF: &str = "pg_biha/server.conf";
/// The last valid content of the operator's configuration files. Reloads read it while those files are not usable.
pub const FALLBACK_CONF: &str = "pg_biha/fallback.conf";
/// This node's own settings, from `bihactl`; included by postgresql.conf.
pub const NODE_CONF: &str = "postgresql.biha.conf";
/// The cluster parameters for this node's role; included by postgresql.biha.conf once the cluster has any.
pub const CLUSTER_CONF: &str = "postgresql.cluster.conf";
/// On the leader: the cluster parameters with which the members are making trial starts, as JSON.
pub const PROPOSED_PARAMETERS: &str = "pg_biha/parameters.proposed";
/// The version of the cluster parameters that this node has not applied, and the reason, as JSON.
pub const REFUSED_PARAMETERS: &str = "pg_biha/parameters.refused";
/// The cluster's client rules that this node had before a trial of others, as JSON. It exists until they are back.
pub const RULES_BEFORE_TRIAL: &str = "pg_biha/rules.before-trial";
/// The process that changes the cluster's client rules in this node's files has a lock on this file.
pub const RULES_LOCK: &str = "pg_biha/rules.lock";
/// The settings of ALTER SYSTEM.
pub const AUTO_CONF: &str = "postgresql.auto.conf";
/// The newest report of a leader on how much WAL is archived.
pub const ARCHIVE_PROGRESS: &str = "pg_biha/archive.progress";
/// Receives the archive's copy of a file that is being verified, and whatever else `restore_command` puts beside it.
pub const ARCHIVE_VERIFICATION: &str = "pg_biha/archive.verify";
/// The same for a segment that this node no longer has.
pub const ARCHIVE_GAP_SEARCH: &str = "pg_biha/archive.search";
/// The same for a segment that was archived after a failure or during a backlog.
pub const ARCHIVE_CONFIRMATION: &str = "pg_biha/archive.confirm";
/// The same for a history file of which this node has only a placeholder.
pub const PLACEHOLDER_SEARCH: &str = "pg_biha/archive.placeholder";
/// The WAL that a forced quorum fetches from the archive, until it is in pg_wal.
pub const ARCHIVE_TAKEOVER: &str = "pg_biha/archive.takeover";
/// The limit on replication origins, if replay has needed more than the configured number.
pub const ORIGIN_LIMIT: &str = "pg_biha/origin_limit";
/// PostgreSQL's lock file.
pub const PID_FILE: &str = "postmaster.pid";
/// A hard link to it, which exists while the server runs and restarts in place.
pub const PID_FILE_LINK: &str = "pg_biha/postmaster.pid";
/// The messages of the last pg_rewind.
pub const REWIND_LOG: &str = "pg_biha/rewind.log";
/// Marks a data directory that bihactl has not finished, and that a later bihactl may therefore empty.
pub const UNFINISHED: &str = "pg_biha/bihactl.unfinished";
/// The part of the data directory that pg_rewind is shown while it only looks for the fork.
pub const REWIND_VIEW: &str = "pg_biha/rewind.view";
/// The messages of the programs that made the last re-clone.
pub const RECLONE_LOG: &str = "pg_biha/reclone.log";
/// How many bytes must be free before the next re-clone begins. It exists if there was too little disk space for the last
/// one.
pub const RECLONE_SPACE: &str = "pg_biha/reclone.room";
/// A link that is to become pg_wal. Only an unfinished re-clone by version 0.1.0 has left it.
pub const WAL_LINK: &str = "pg_biha/pg_wal.link";
/// The database's files while they are being moved back into the data directory.
pub const DATA_MOVED: &str = "pg_biha/data.moved";
/// The database's files while pg_rewind changes them.
pub const DATA_REWINDING: &str = "pg_biha/data.rewinding";
/// A copy of the leader that is not complete yet.
pub const DATA_COPYING: &str = "pg_biha/data.copying";
/// A complete copy of the leader, which is to replace the database's files in the data directory.
pub const DATA_COPIED: &str = "pg_biha/data.copied";
/// Marks a data directory whose files version 0.1.0 has moved beside it for a rewind.
pub const STUB: &str = "biha.stub";
/// Files that are being deleted.
pub const DATA_REMOVED: &str = "pg_biha/data.removed";
/// WAL that rewinds have discarded, if it cannot be kept beside the data directory.
pub const LOST: &str = "pg_biha/lost";
/// The result of a rewind or re-clone, until the controller has read it.
pub const REWIND_RESULT: &str = "pg_biha/rewind.result";
/// What the WAL that repairs have discarded could have changed. It exists until these repairs are verified.
pub const UNVERIFIED: &str = "pg_biha/unverified.json";
/// What the last failed verification of a repair has found.
pub const EVIDENCE: &str = "pg_biha/evidence";
/// The summary of the last comparison of all nodes.
pub const LAST_VERIFICATION: &str = "pg_biha/last_verification.json";
/// The cluster's certificate authority.
pub const CA: &str = "pg_biha/ca.crt";
/// This node's certificate and its key, from `bihactl`. A server whose `ssl` is off offers TLS with them.
pub const TLS_FILES: [&std::ffi::CStr; 2] = [c"pg_biha/node.crt", c"pg_biha/secrets/pgsql_tmp/node.key"];
/// The [`former_place`] of that key.
pub const FORMER_KEY: &std::ffi::CStr = c"pg_biha/node.key";
/// The password file of biha_replication_user, in libpq's format. An operator may edit it.
pub const PASSFILE: &str = "pg_biha/secrets/pgsql_tmp/pgpass";
/// Exists while this node leads, and until it follows another leader.
pub const HAS_LED: &str = "pg_biha/has_led";
/// The replication slots that this node keeps as copies of the leader's, or would keep if another node led.
pub const SLOTS: &str = "pg_biha/slots";
/// The physical slots that users have created on this node while it followed. No other node copies them.
pub const LOCAL_SLOTS: &str = "pg_biha/local_slots";
/// The replication slots that a repair removes, until they are restored or reported.
pub const SAVED_SLOTS: &str = "pg_biha/saved_slots";
/// The position at which replay last ended in a PANIC.
pub const REPLAY_FAILURE: &str = "pg_biha/replay_failure";
/// Which logical replication slots are good, and on which timeline.
pub const LOGICAL_SLOTS: &str = "pg_biha/logical_slots";
/// With this file the data directory is a referee's. `bihactl add` writes it. It is empty, unless the referee receives WAL.
pub const REFEREE: &str = "pg_biha/referee";
/// The version of biha to which a referee has updated its SQL objects.
pub const REFEREE_VERSION: &str = "pg_biha/referee.version";
/// The cluster's WAL that a referee receives.
pub const RECEIVED_WAL: &str = "pg_biha/wal";
/// The messages of the program that receives it.
pub const RECEIVE_LOG: &str = "pg_biha/receive.log";
/// What `restore_command` has answered to the agent's last question.
pub const ARCHIVED_HISTORY: &str = "pg_biha/archived.history";
/// A copy of the current timeline's history file.
pub const HISTORY_COPY: &str = "pg_biha/timeline";
/// This node's copy of what all nodes remember of incidents, as JSON.
pub const INCIDENTS: &str = "pg_biha/incidents.json";
/// The commits that repairs have discarded, until the controller has stored them with the incidents.
pub const NEW_LOSSES: &str = "pg_biha/losses.json";
/// On a referee: the position before which it has removed WAL that a follower may still need.
pub const REMOVED_WAL: &str = "pg_biha/removed_wal.json";
/// The content that `postgresql.cluster.conf` had before a trial of other values. It exists until that trial has ended.
pub const VALUES_BEFORE_TRIAL: &str = "pg_biha/parameters.before-trial";
/// The cluster parameters that need a restart and have not proven themselves yet, as JSON.
pub const PROBATION: &str = "pg_biha/parameters.probation";
/// The pages that this server could not read.
pub const DAMAGED_PAGES: &str = "pg_biha/damaged_pages.json";
/// The databases in which this server could not start a session.
pub const UNUSABLE_DATABASES: &str = "pg_biha/unusable_databases.json";
/// What this node knew about the leader's WAL when it last stopped.
pub const STOP: &str = "pg_biha/biha.stop";
/// How far this node has flushed its WAL.
pub const WAL_MARKS: &str = "pg_biha/biha.flushed";
/// Occupies space that is released when the disk is full, so that the state files can still be written.
pub const RESERVE: &str = "pg_biha/reserve";
/// The file to which the agent writes to test the disk.
pub const DISK_PROBE: &str = "pg_biha/biha.probe";
/// The running server has a lock on this file. Its text says who holds the lock.
pub const SERVER_LOCK: &str = "pg_biha/server.lock";
/// [`PID_FILE_LINK`] while it is being put in the place of a second server's lock file.
pub const PID_FILE_RESTORED: &str = "pg_biha/postmaster.pid.restored";
/// The sets of data that repairs have replaced.
pub const REPLACED: &str = "pg_biha/pgsql_tmp";
/// The directory that contains only [`SECRET_FILES`].
pub const SECRETS_PARENT: &str = "pg_biha/secrets";
/// The directory of [`ALL_SECRETS`]. PostgreSQL's backup programs skip a directory of this name, and some skip no other.
pub const SECRET_FILES: &str = "pg_biha/secrets/pgsql_tmp";
/// The files with which one can log in to the cluster or join it.
pub const ALL_SECRETS: [&str; 6] = [PASSFILE, LOGINS, CA_KEY, KEY, STAGED_CERTIFICATE, SECRETS];
/// The key of [`CA`].
pub const CA_KEY: &str = "pg_biha/secrets/pgsql_tmp/ca.key";
/// This node's certificate.
pub const CERTIFICATE: &str = "pg_biha/node.crt";
/// The key of [`CERTIFICATE`].
pub const KEY: &str = "pg_biha/secrets/pgsql_tmp/node.key";
/// A new certificate and its key, until both are in their own files.
pub const STAGED_CERTIFICATE: &str = "pg_biha/secrets/pgsql_tmp/node.staged";
/// The password that each member's server accepts.
pub const LOGINS: &str = "pg_biha/secrets/pgsql_tmp/pgpass.members";
/// The state of the members' agreement on their secrets.
pub const SECRETS: &str = "pg_biha/secrets/pgsql_tmp/biha.secrets";
/// A copy of the members' lines of pg_hba.conf, for the operator.
pub const HBA_LINES: &str = "pg_hba.biha.conf";
/// The system identifier, and the number of the segment at which the next check of the archive begins.
pub const NEXT_ARCHIVE_CHECK: &str = "pg_biha/archive.checked";
/// Where initdb and pg_basebackup write for `bihactl run`.
pub const DATA_NEW: &str = "pg_biha/data.new";
/// The settings that `bihactl run` generates.
pub const RUN_CONF: &str = "pg_biha/run.conf";
/// The same while `bihactl off` is in effect.
pub const RUN_CONF_WHILE_OFF: &str = "pg_biha/run-off.conf";
/// The copy that `bihactl run` makes of `hba_file`.
pub const RUN_HBA: &str = "pg_biha/pg_hba.conf";
/// postgresql.biha.conf as it was before `bihactl off`.
pub const BEFORE_OFF: &str = "pg_biha/before-off.conf";
/// Exists if `bihactl off` has begun service mode.
pub const OFF_SERVICE_MODE: &str = "pg_biha/off-service-mode";
/// The journal of a major upgrade.
pub const UPGRADE_JOURNAL: &str = "pg_biha/upgrade.json";
/// While this file exists, a major upgrade keeps the server from starting.
pub const UPGRADE_LOCK: &str = "pg_biha/upgrade.lock";
/// The name of the working directories of a restore in place, in [`DIR`], in `pg_wal` and in each tablespace. Base backups skip it.
pub const RESTORE_WORK_NAME: &str = "pgsql_tmp.restore";
/// The working directory of a restore in place.
pub const RESTORE_WORK: &str = "pg_biha/pgsql_tmp.restore";
/// The recovered copy, until the postmaster installs it.
pub const RESTORE_COPY: &str = "pg_biha/pgsql_tmp.restore/data";
/// This file in [`RESTORE_COPY`] says that bihactl has finished its work on the copy.
pub const RESTORE_READY_NAME: &str = "biha.restored";
/// The request and the progress of the last restore in place.
pub const RESTORE_JOURNAL: &str = "pg_biha/pgsql_tmp.restore/journal.json";
/// Why the postmaster has not installed the copy.
pub const RESTORE_FAILURE: &str = "pg_biha/pgsql_tmp.restore/failure";
/// The logs of the last pg_upgrade that has failed.
pub const UPGRADE_LOGS: &str = "pg_biha/upgrade_logs";
/// The working directory of a major upgrade. Base backups and pg_rewind skip names that begin with pgsql_tmp.
pub const UPGRADE_WORK: &str = "pg_biha/pgsql_tmp.upgrade";
/// Marks a restored copy that is no node yet.
pub const RESTORE_MARK: &str = "bihactl.restore";
/// The request with which `bihactl restore` or `bihactl clone` has made the directory.
pub const RECEIPT: &str = "bihactl.done";
/// Exists until a conversion from Patroni is complete.
pub const CONVERSION_MARK: &str = "from-patroni.unfinished";
/// The databases that replay has copied before a base backup or a rewind became consistent. A restored backup has no `pg_biha`.
pub const DATABASE_COPIES: &str = "biha_database_copies.json";
/// Exists while bihactl recovers the set of a rewind in this directory.
pub const REWIND_SET_SIGNAL: &str = "biha_rewind_set.signal";
/// The shutdown after which the content of the unlogged relations is kept. Base backups skip it, as they skip that content.
pub const UNLOGGED: &str = "global/pgsql_tmp.unlogged";
/// Where the files of a server that left biha are kept. A number is appended if the name is taken.
pub const REMOVED_NODE: &str = "pg_biha.removed";

/// The suffix with which a record is set aside if its content cannot be read.
pub const KEPT_SUFFIX: &str = ".unreadable";

/// Where one of [`ALL_SECRETS`] was until version 0.7.0, relative to the data directory.
pub fn former_place(secret: &str) -> PathBuf {
    Path::new(DIR).join(Path::new(secret).file_name().unwrap_or_default())
}

/// One of [`ALL_SECRETS`] in this data directory, whose server may not have moved the file from its [`former_place`] yet.
pub fn find_secret(data: &Path, secret: &str) -> PathBuf {
    let former = data.join(former_place(secret));
    if former.exists() { former } else { data.join(secret) }
}

/// The name of an entry of [`DIR`] within that directory.
///
/// # Panics
/// If the path is not in [`DIR`].
pub const fn name(path: &str) -> &str {
    assert!(matches!(path.as_bytes(), [b'p', b'g', b'_', b'b', b'i', b'h', b'a', b'/', ..]));
    path.split_at(DIR.len() + 1).1
}
