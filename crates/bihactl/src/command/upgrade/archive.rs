//! The change to a new WAL archive. The new version begins again with timeline 1, so its files would break the recovery of earlier
//! backups from the old archive.
//!
//! The cluster parameters are a table, which cannot change before the commit point. Therefore each node starts with empty commands
//! in postgresql.auto.conf, and removes them when the new cluster parameters have arrived.

use anyhow::Result;

use super::host::{ArchiveCommands, Host, entries};
use super::options::Upgrade;
use crate::checks::Findings;
use crate::conf::{ARCHIVE_ACCESS, Parameters, Role, clean_auto_conf, setting_line};
use crate::files;
use crate::local_server::LocalServer;
use crate::sql::parameters;

/// The parameters that are set on this node in either role.
pub fn in_use(server: &LocalServer, cluster: &Parameters) -> ArchiveCommands {
    let lines = server.sources().into_iter().filter(|line| !line.file.ends_with("pg_biha/server.conf"));
    let mut commands: ArchiveCommands = lines.map(|line| (line.name, line.value)).collect();
    commands.retain(|_, value| !value.is_empty());
    for (name, value) in [Role::Leader, Role::Follower].into_iter().flat_map(|role| cluster.of(role)) {
        commands.entry(name.clone()).or_insert_with(|| value.clone());
    }
    commands.retain(|name, value| ARCHIVE_ACCESS.contains(&name.as_str()) && !value.is_empty());
    commands
}

/// The values that replace `old`.
pub fn replacement(findings: &mut Findings, old: &ArchiveCommands, args: &Upgrade) -> ArchiveCommands {
    let mut new: ArchiveCommands = old.keys().map(|name| (name.clone(), String::new())).collect();
    for (name, given) in
        [("archive_command", &args.archive_command), ("restore_command", &args.restore_command)]
    {
        let is_used =
            old.contains_key(name) || name == "archive_command" && old.contains_key("archive_library");
        match given {
            None if is_used => findings.error(
                format!("the new version needs its own WAL archive, and therefore another {name}"),
                format!("Specify --{} on the leader's host. In the old archive, the new files would break the restore of earlier backups.", name.replace('_', "-")),
            ),
            Some(value) if value.expose().chars().any(char::is_control) => {
                findings.error(format!("the new {name} contains a control character"), "Write the command on one line.");
            }
            _ => {}
        }
        new.extend(given.as_ref().map(|value| (name.to_owned(), value.expose().to_owned())));
    }
    new
}

/// Whether the stopped leader has WAL that it should have archived. The upgrade would delete that WAL.
pub fn is_incomplete(host: &Host) -> Result<bool> {
    let archives = ["archive_command", "archive_library"].iter().any(|name| host.archive.contains_key(*name));
    let statuses = entries(&host.pgdata.join("pg_wal/archive_status"))?;
    Ok(archives && statuses.iter().any(|path| path.extension().is_some_and(|ending| ending == "ready")))
}

fn replace_in_auto_conf(host: &Host, new: &ArchiveCommands, lines: &str) -> Result<()> {
    let file = host.pgdata.join("postgresql.auto.conf");
    let names: Vec<&str> = new.keys().map(String::as_str).collect();
    let (kept, _) = clean_auto_conf(&files::read(&file)?.unwrap_or_default(), &names);
    files::replace(&file, &[lines.as_bytes(), &kept].concat(), 0o600)
}

/// Keeps the new version away from the old archive. WAL accumulates meanwhile.
pub fn suspend(host: &Host, new: &ArchiveCommands) -> Result<()> {
    replace_in_auto_conf(host, new, &new.keys().map(|name| setting_line(name, "")).collect::<String>())
}

/// Ends the suspension if the new values have arrived, and otherwise stores them if this node leads. Returns whether it has ended.
pub fn resume(host: &Host, new: &ArchiveCommands) -> Result<bool> {
    let mut session = host.superuser_session("biha_db")?;
    // The node's file also has the new values during their trial, after which the old values return for a moment.
    let applied = session.query_one("SELECT version FROM biha.parameter_status()", &[])?.get(0);
    let applied = parameters::numbered(&mut session, applied)?.parameters;
    let present: ArchiveCommands =
        applied.of_leader().into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    // The operator may have changed a value again before a node that was held back is upgraded.
    let has_arrived = |(name, wanted)| {
        present.get(name).is_some_and(|value| {
            value == wanted || !value.is_empty() && Some(value) != host.archive.get(name)
        })
    };
    if new.iter().all(has_arrived) {
        replace_in_auto_conf(host, new, "")?;
        session.batch_execute("SELECT pg_reload_conf()")?;
        return Ok(true);
    }
    if session.query_one("SELECT NOT pg_is_in_recovery()", &[])?.get(0) {
        session.batch_execute("SET synchronous_commit = on")?;
        let mut values = parameters::begin(&mut session)?.parameters;
        values.retain(|name, _| !new.contains_key(name));
        new.iter().for_each(|(name, value)| values.set(Role::All, name, value));
        parameters::apply(&mut session, &values)?;
        parameters::commit(&mut session)?;
    }
    Ok(false)
}
