//! Tries the new version's archive commands while the cluster serves. Their text does not show to which archive they lead.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::Result;
use biha_health::upgrade_tasks::Evidence;
use biha_io::archive_command::{NO_SEGMENT, expand, private_environment, stage};

use super::host::{ArchiveCommands, Host};
use super::losses::Loss;
use super::tasks::Task;
use crate::host::tools::{Show, run_supervised};
use crate::wal::archive::{Archive, private_directory};
use crate::{interrupt, random};

/// Files that the old archive probably has: the last one that this server has archived, the segment before the last checkpoint's, and the
/// history files of the present timeline and of the first timeline that the new version will open.
const OLD_FILES: &str = "\
SELECT name FROM pg_stat_archiver, pg_control_checkpoint(), pg_control_init(),
     LATERAL (SELECT div(redo_lsn - '0/0', bytes_per_wal_segment)::bigint - 1 AS segment, 4294967296 / bytes_per_wal_segment AS per_id) s,
     unnest(ARRAY[last_archived_wal,
                  upper(lpad(to_hex(timeline_id), 8, '0') || lpad(to_hex(segment / per_id), 8, '0') || lpad(to_hex(segment % per_id), 8, '0')),
                  upper(lpad(to_hex(timeline_id), 8, '0')) || '.history', '00000002.history']) AS name
WHERE name IS NOT NULL";

const SHARED: &str = "archive:shared";
const UNKNOWN: &str = "archive:unknown";
const UNTESTED: &str = "archive:untested";

fn command<'a>(commands: &'a ArchiveCommands, name: &str) -> &'a str {
    commands.get(name).map_or("", String::as_str)
}

fn shared(host: &Host, evidence: &str) -> Loss {
    Loss {
        name: SHARED.to_owned(),
        text: format!("on node {}, the new version would use the old archive: {evidence}", host.id),
        advice: "Its files would break the restore of earlier backups. Specify another archive, unless your tool separates the versions, as \
                 pgBackRest does after stanza-upgrade."
            .to_owned(),
        task: Some(Task::shown_by(SHARED, "make the archive's tool separate the versions, as with pgbackrest stanza-upgrade", Evidence::Operator)),
    }
}

fn unknown() -> Loss {
    Loss {
        name: UNKNOWN.to_owned(),
        text: "without a restore_command, it is unknown whether the new archive_command leads to the old archive".to_owned(),
        advice: "There its files would break the restore of earlier backups. Specify --restore-command to have that checked.".to_owned(),
        task: None,
    }
}

fn untested(host: &Host, failure: &str) -> Loss {
    Loss {
        name: UNTESTED.to_owned(),
        text: format!("on node {}, the new archive has failed its trial: {}", host.id, failure.trim_end()),
        advice: "Create the archive, or correct --archive-command and --restore-command.".to_owned(),
        task: Some(Task::shown_by(
            UNTESTED,
            "check that the new version archives its WAL",
            Evidence::ArchivedWal,
        )),
    }
}

/// Returns what is wrong with the `new` commands on this host. Writes nothing to an archive that is known to be the old one.
pub fn run(host: &Host, new: &ArchiveCommands, accepted: &[String]) -> Result<Vec<Loss>> {
    let (store, old_store) = (command(new, "archive_command"), command(&host.archive, "archive_command"));
    let open = |commands| Archive::new(command(commands, "restore_command"), &host.pgdata, NO_SEGMENT);
    let (old_archive, new_archive) = (open(&host.archive)?, open(new)?);
    let mut session = host.superuser_session("biha_db")?;
    let mut evidence =
        (!store.is_empty() && store == old_store).then(|| "archive_command is unchanged".to_owned());
    for row in session.query(OLD_FILES, &[])? {
        let name: &str = row.get(0);
        // A command that cannot run at all fails the trial below.
        if evidence.is_none() && matches!(new_archive.try_read(name), Ok(Some(_))) {
            evidence = Some(format!("the new restore_command already finds \"{name}\""));
        }
    }
    let mut losses = Vec::from_iter(evidence.map(|evidence| shared(host, &evidence)));
    let archives: bool = session.query_one("SELECT current_setting('archive_mode') <> 'off'", &[])?.get(0);
    if archives && !store.is_empty() && losses.iter().all(|loss| loss.is_among(accepted)) {
        // Archive tools accept a backup history file without looking into it.
        let name = format!("{NO_SEGMENT}.{:08X}.backup", random::number()? >> 32);
        let content = format!("LABEL: trial of bihactl upgrade, {name}\n").into_bytes();
        let fetched = archive(host, store, &name, &content).and_then(|()| {
            if losses.is_empty() && matches!(old_archive.try_read(&name), Ok(Some(_))) {
                losses
                    .push(shared(host, "the old restore_command finds what the new archive_command stores"));
            }
            new_archive.try_read(&name)
        });
        match fetched {
            Err(error) => losses.push(untested(host, &format!("{error:#}"))),
            Ok(found) if !command(new, "restore_command").is_empty() && found.as_ref() != Some(&content) => {
                losses
                    .push(untested(host, "restore_command does not return what archive_command has stored"));
            }
            Ok(_) => {}
        }
    }
    let is_readable =
        [&host.archive, new].iter().any(|commands| !command(commands, "restore_command").is_empty());
    if !host.archive.is_empty() && !store.is_empty() && store != old_store && !is_readable {
        losses.push(unknown());
    }
    interrupt::check()?;
    Ok(losses)
}

/// Runs an archive_command as PostgreSQL does: in the data directory, and with the relative path of a file that is marked as ready.
fn archive(host: &Host, command: &str, name: &str, content: &[u8]) -> Result<()> {
    host.create_directory(&host.work(""))?;
    let directory = tempfile::tempdir_in(host.work(""))?;
    let file = stage(directory.path(), name)?;
    fs::write(&file, content)?;
    let line = expand(command, &[('f', name), ('p', &file.strip_prefix(&host.pgdata)?.to_string_lossy())]);
    let (mut shell, private) = (Command::new("sh"), private_directory()?);
    shell.args(["-c", &line]).current_dir(&host.pgdata).stdin(Stdio::null());
    shell.envs(private_environment(private.path()));
    run_supervised(&mut shell, Show::Failure).map(drop).map_err(|error| error.context("archive_command"))
}
