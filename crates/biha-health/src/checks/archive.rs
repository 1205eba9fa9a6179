//! Whether WAL reaches the archive, and whether a restore was rehearsed.

use serde::Deserialize;

use super::server::{Answer, Skipped, Subject};
use crate::Code;
use crate::Severity::{Error, Warning};
use crate::backups::{BackupState, Rehearsal, RehearsalResult};
use crate::text::{bytes, period};

/// Under a heavy write load, some file is always waiting.
const MAX_BACKLOG: i64 = 1 << 30;
const MAX_WAIT_SECONDS: i64 = 300;

const ARCHIVER: &str = "\
SELECT current_setting('archive_mode') AS mode,
       concat(current_setting('archive_command'), current_setting('archive_library')) <> '' AS has_method,
       CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END AS failed_file,
       coalesce(current_setting('biha.archive_behind', true) = ''
                AND json_typeof(nullif(current_setting('biha.backup_state', true), '')::json -> 'unbroken_since') = 'null', false) AS is_idle
FROM pg_stat_archiver";
const BACKLOG: &str = "\
SELECT count(*) * pg_size_bytes(current_setting('wal_segment_size')) AS bytes,
       coalesce(extract(epoch FROM now() - min(modification)), 0)::bigint AS seconds
FROM pg_ls_archive_statusdir()
WHERE name LIKE '%.ready'";

#[derive(Deserialize)]
struct Archiver {
    mode: String,
    has_method: bool,
    /// The file of the last attempt, if that attempt has failed.
    failed_file: Option<String>,
    /// No leader reports that it archives.
    is_idle: bool,
}

#[derive(Deserialize)]
struct Backlog {
    bytes: i64,
    /// For how long the oldest file has waited.
    seconds: i64,
}

/// The record of incidents reports a failed rehearsal.
pub fn rehearsal(subject: &mut Subject<'_>) -> Answer<String> {
    #[derive(Deserialize)]
    struct Row {
        state: Option<BackupState>,
        now: i64,
    }
    let Row { state, now } = subject.row(
        "SELECT nullif(current_setting('biha.backup_state', true), '')::json AS state, extract(epoch FROM now())::bigint AS now",
    )?;
    let Some(Rehearsal { at, result, detail }) = state.and_then(|state| state.rehearsal) else {
        return Err(Skipped::Unavailable(
            "no restore has been rehearsed yet: bihactl restore --verify".to_owned(),
        ));
    };
    let age = period((now - at / 1_000_000).max(0));
    let text =
        format!("the last restore rehearsal, {age} ago, has the result \"{}\": {detail}", result.name());
    if result == RehearsalResult::Equal { Ok(text) } else { Err(Skipped::Unavailable(text)) }
}

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let archiver: Archiver = subject.row(ARCHIVER)?;
    if archiver.mode != "always" && !subject.cluster.leads() {
        if archiver.mode == "on"
            && archiver.has_method
            && archiver.is_idle
            && subject.cluster.leader.is_some()
        {
            let remedy = "Unless the leader has archive_mode = always, the archive gets a gap. Give all nodes the same archive_mode and \
                          archive_command, or switch over to this node.";
            subject.report(
                Code::ArchiveFailing,
                Warning,
                "this node is set up to archive, but the leader reports no archiving",
                remedy,
            );
        }
        return Ok("it archives only while it leads".to_owned());
    }
    if archiver.mode == "off" {
        return Ok("archive_mode is off".to_owned());
    }
    if !archiver.has_method {
        let remedy = "All WAL is kept until the disk is full. As superuser on the node, ALTER SYSTEM SET archive_command to the command \
                      that your backups rely on; then: SELECT pg_reload_conf()";
        subject.report(
            Code::ArchiveFailing,
            Warning,
            "archive_mode is on, and archive_command is empty",
            remedy,
        );
    } else if let Some(file) = archiver.failed_file {
        let remedy = "All WAL since then is kept until the disk is full, and backups lack it. The server's log shows why: look for \
                      \"archive command failed\". If a former leader has archived the file already, set restore_command in \
                      postgresql.conf so that biha can verify that";
        subject.report(
            Code::ArchiveFailing,
            Error,
            format!("the last attempt to archive failed, with {file}"),
            remedy,
        );
    }
    let backlog: Backlog = subject.row(BACKLOG)?;
    if backlog.bytes > MAX_BACKLOG || backlog.seconds > MAX_WAIT_SECONDS {
        let detail = format!(
            "{} of WAL wait to be archived, the oldest file for {}",
            bytes(backlog.bytes),
            period(backlog.seconds)
        );
        let remedy = "Backups lack that WAL, and the disk fills. Check whether archive_command fails, hangs or is too slow.";
        subject.report(Code::ArchiveBehind, Warning, detail, remedy);
    }
    Ok("WAL is archived".to_owned())
}
