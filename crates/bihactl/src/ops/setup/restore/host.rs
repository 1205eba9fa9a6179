//! Adapts a copy's settings to this host, and to the WAL that the copy replays. The backup has the configuration of another host and of
//! an earlier time, or none.

use anyhow::Result;

use super::Purpose;
use super::server_files::{OWNER_ONLY, write_settings};
use crate::conf::clean_auto_conf;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::sql::Client;
use crate::{files, steps, ui};

/// The settings that need files or memory of the host, each with a value that needs nothing special.
const MODEST: [(&str, &str); 3] = [("ssl", "off"), ("huge_pages", "off"), ("shared_buffers", "128MB")];
/// A copy beside a member leaves the memory to that member. The number is that of 8 kB buffers.
const MAX_BUFFERS_BESIDE_MEMBERS: u64 = (1 << 30) / 8192;
/// The limits that the replay of prepared transactions needs: each name in pg_controldata, and the setting.
const LIMITS: [(&str, &str); 2] = [
    ("max_prepared_xacts", "max_prepared_transactions"),
    ("max_locks_per_xact", "max_locks_per_transaction"),
];
/// The number of replication origins is recorded nowhere, and each needs only some bytes.
const AMPLE_ORIGINS: u32 = 1000;
const PGBACKREST_PATH: &str = " --pg1-path=";

/// Overrides the settings with which the copy would not start here.
pub fn adapt(dir: &DataDir, server: &LocalServer, purpose: Purpose) -> Result<()> {
    use_own_client_rules(dir, server)?;
    raise_limits(dir, server)?;
    if purpose.is_beside_members() {
        let buffers = server.setting("shared_buffers")?.parse::<u64>()?.min(MAX_BUFFERS_BESIDE_MEMBERS);
        write_settings(dir, &[("shared_buffers", buffers.to_string()), ("huge_pages", "off".to_owned())])?;
    }
    if start_errors(server, &[]).is_none() || start_errors(server, &MODEST).is_some() {
        return Ok(());
    }
    for (name, value) in MODEST {
        let others = Vec::from_iter(MODEST.into_iter().filter(|(other, _)| *other != name));
        let Some(errors) = start_errors(server, &others) else { continue };
        write_settings(dir, &[(name, value.to_owned())])?;
        if matches!(purpose, Purpose::Cluster { .. } | Purpose::OtherSite | Purpose::Standalone) {
            ui::warn(
                &format!(
                    "{name} is set to {value}, because the backup's value does not work on this host:\n{errors}"
                ),
                &format!("When that is corrected: ALTER SYSTEM RESET {name}"),
            );
        }
    }
    Ok(())
}

/// Patroni names the files in its data directory by their absolute paths. Here such a path leads nowhere, or to another server's file.
fn use_own_client_rules(dir: &DataDir, server: &LocalServer) -> Result<()> {
    for (name, file) in [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")] {
        let Some(line) = server.sources().into_iter().rfind(|line| line.name == name) else { continue };
        let path = dir.file(&line.value);
        let is_of_original = path.with_file_name("PG_VERSION").exists()
            || !path.exists() && dir.file("patroni.dynamic.json").exists();
        if is_of_original
            && path.ends_with(file)
            && line.file.starts_with(&dir.path)
            && dir.file(file).exists()
        {
            let text = clean_auto_conf(&files::read(&line.file)?.unwrap_or_default(), &[name]).0;
            files::replace(&line.file, &text, OWNER_ONLY)?;
        }
    }
    Ok(())
}

/// biha's library checks the memory. The addresses are those of the original, which may be running.
fn start_errors(server: &LocalServer, settings: &[(&str, &str)]) -> Option<String> {
    let fixed =
        [("shared_preload_libraries", "biha"), ("listen_addresses", ""), ("unix_socket_directories", "")];
    let overrides =
        Vec::from_iter(fixed.iter().chain(settings).map(|(name, value)| format!("{name}={value}")));
    steps::start_errors_with(server, &overrides)
}

/// Gives the copy the limits that the original had at the position that replay has reached. Returns whether one was too low.
pub fn raise_limits(dir: &DataDir, server: &LocalServer) -> Result<bool> {
    let control = server.control_data()?;
    let mut raised = Vec::new();
    for (recorded, name) in LIMITS {
        let needed: u32 = control.value(&format!("{recorded} setting"))?;
        if server.setting(name)?.parse::<u32>()? < needed {
            raised.push((name, needed.to_string()));
        }
    }
    if !raised.is_empty() {
        write_settings(dir, &raised)?;
    }
    Ok(!raised.is_empty())
}

/// The setting that limits the replication origins, of which each subscription has one, and its value.
fn origin_limit(server: &LocalServer) -> Result<(&'static str, u32)> {
    let name =
        if server.tools.version < 18 { "max_replication_slots" } else { "max_active_replication_origins" };
    Ok((name, server.setting(name)?.parse()?))
}

/// The setting with which replay has room for all replication origins, as `name=value`.
pub fn ample_origins(server: &LocalServer) -> Result<String> {
    let (name, limit) = origin_limit(server)?;
    Ok(format!("{name}={}", limit.max(AMPLE_ORIGINS)))
}

/// Lets the recovered copy start with the replication origins that it has.
pub fn allow_origins(dir: &DataDir, server: &LocalServer, copy: &mut Client) -> Result<()> {
    let (name, limit) = origin_limit(server)?;
    let needed: i64 = copy.query_one("SELECT count(*) FROM pg_replication_origin_status", &[])?.get(0);
    if needed > limit.into() {
        write_settings(dir, &[(name, needed.to_string())])?;
    }
    Ok(())
}

/// pgBackRest writes the directory of its restore into `restore_command`, and fails in any other directory. Returns a command that works
/// in each copy and on each node, or `None` if the command names no directory.
pub fn with_own_directory(command: &str) -> Option<String> {
    let (before, rest) = command.split_once(PGBACKREST_PATH)?;
    let after = match rest.strip_prefix("\"/") {
        Some(quoted) => quoted.split_once('"')?.1,
        None => rest.strip_prefix('/')?.trim_start_matches(|c| !matches!(c, ' ' | '\'' | '"')),
    };
    after.starts_with(' ').then(|| format!("{before}{PGBACKREST_PATH}\"$PWD\"{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_that_pgbackrest_has_written_is_replaced() {
        let command = |path| format!("pgbackrest --pg1-path={path} --stanza=main archive-get %f \"%p\"");
        for path in ["/data/standby", "\"/data/a standby\""] {
            assert_eq!(with_own_directory(&command(path)), Some(command("\"$PWD\"")));
        }
        for path in ["\"$PWD\"", "$PGDATA", "/data/'a standby'"] {
            assert_eq!(with_own_directory(&command(path)), None, "{path}");
        }
        assert_eq!(with_own_directory("cp /archive/%f %p"), None);
    }
}
