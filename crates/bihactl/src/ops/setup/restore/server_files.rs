//! Edits the configuration files and the signal files of a stopped copy.

use std::fs::{self};

use anyhow::Result;

use crate::conf::{clean_auto_conf, setting_line};
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::sql::os_user;
use crate::{files, ui};

pub(super) const OWNER_ONLY: u32 = 0o600;
const AUTO_CONF: &str = "postgresql.auto.conf";

/// Where the configuration was not in the data directory, the copy has none.
pub fn make_config_files(dir: &DataDir, server: &LocalServer, superuser: &str) -> Result<()> {
    if server.config_file.exists() {
        return Ok(());
    }
    ui::warn(
        &format!(
            "the backup has no postgresql.conf, so \"{}\" is created, with PostgreSQL's defaults",
            server.config_file.display()
        ),
        "Set again what the original had in that file, such as memory settings and archiving, and the clients' rules in \
         pg_hba.conf and pg_ident.conf.",
    );
    make_temporary_config_files(dir, server, superuser)?;
    // The control file has these two. A start without the second one would erase the timestamps.
    let control = server.control_data()?;
    let mut text = String::new();
    for name in ["wal_level", "track_commit_timestamp"] {
        text += &setting_line(name, &control.value::<String>(&format!("{name} setting"))?);
    }
    files::replace(&server.config_file, text.as_bytes(), OWNER_ONLY)
}

/// [`make_config_files`] without its warning, for a copy whose configuration nobody keeps.
pub(super) fn make_temporary_config_files(
    dir: &DataDir,
    server: &LocalServer,
    superuser: &str,
) -> Result<()> {
    if server.config_file.exists() {
        return Ok(());
    }
    files::replace(&server.config_file, b"", OWNER_ONLY)?;
    write_client_rules(dir, superuser)
}

/// Admits the operating system user as this superuser, unless the directory has its own rules.
pub fn write_client_rules(dir: &DataDir, superuser: &str) -> Result<()> {
    let (mut hba, mut ident) = ("local   all,replication   all   peer\n".to_owned(), String::new());
    if superuser != os_user() {
        hba.insert_str(0, &format!("local   all,replication   \"{superuser}\"   peer map=owner\n"));
        ident = format!("owner   \"{}\"   \"{superuser}\"\n", os_user());
    }
    for (name, text) in [("pg_hba.conf", hba), ("pg_ident.conf", ident)] {
        if !dir.file(name).exists() {
            files::replace(&dir.file(name), text.as_bytes(), OWNER_ONLY)?;
        }
    }
    Ok(())
}

/// Creates standby.signal or recovery.signal, and removes the other file. If both exist, the recovery never ends.
pub fn set_signal(dir: &DataDir, name: &str) -> Result<()> {
    files::replace(&dir.file(name), b"", OWNER_ONLY)?;
    for other in ["standby.signal", "recovery.signal"] {
        if other != name && dir.file(other).exists() {
            fs::remove_file(dir.file(other))?;
        }
    }
    Ok(files::sync_directory(&dir.path)?)
}

pub fn remove_settings(dir: &DataDir, names: &[&str]) -> Result<()> {
    let path = dir.file(AUTO_CONF);
    let (kept, removed) = clean_auto_conf(&files::read(&path)?.unwrap_or_default(), names);
    if removed.is_empty() { Ok(()) } else { files::replace(&path, &kept, OWNER_ONLY) }
}

/// Makes settings in postgresql.auto.conf, where they win over every other file.
pub fn write_settings(dir: &DataDir, settings: &[(&str, String)]) -> Result<()> {
    let path = dir.file(AUTO_CONF);
    let names: Vec<&str> = settings.iter().map(|(name, _)| *name).collect();
    let mut text = clean_auto_conf(&files::read(&path)?.unwrap_or_default(), &names).0;
    for (name, value) in settings {
        text.extend(setting_line(name, value).into_bytes());
    }
    files::replace(&path, &text, OWNER_ONLY)
}
