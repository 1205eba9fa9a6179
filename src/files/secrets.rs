//! The files that [`biha_io::secrets`] writes, as the other processes use them.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use biha_io::secrets::{LOGIN_FILE, finish_install};
use biha_io::{durable_write, passfile};
use pgrx::{log, warning};

use crate::files::{move_over, paths, sync_parent};

/// Moves the secrets that lie where base backups would copy them. Version 0.7.0 keeps them there, and an operator may still write
/// the password there.
pub fn move_out_of_backups() -> io::Result<()> {
    for secret in paths::ALL_SECRETS {
        let former = paths::former_place(secret);
        if former.try_exists()? {
            DirBuilder::new().recursive(true).mode(0o700).create(paths::SECRET_FILES)?;
            // The directories must be durable before the file leaves its place.
            [paths::SECRETS_PARENT, paths::SECRET_FILES]
                .map(Path::new)
                .into_iter()
                .try_for_each(sync_parent)?;
            move_over(&former, Path::new(secret))?;
            sync_parent(Path::new(secret))?;
            sync_parent(&former)?;
        }
    }
    Ok(())
}

/// Completes what a crash has interrupted, and creates the password file for logins, so that connection strings name it from the
/// beginning. To be called in `_PG_init` of a member, once no other server can run in the data directory.
pub fn prepare() {
    if let Err(error) = move_out_of_backups() {
        warning!("could not move the secrets into \"{}\": {error}", paths::SECRET_FILES);
    }
    let logins = Path::new(paths::DIR).join(LOGIN_FILE);
    let created = match fs::read(paths::PASSFILE) {
        Ok(content) if !logins.exists() => durable_write(&logins, &content),
        _ => Ok(()),
    };
    if let Err(error) = finish_install(Path::new(paths::DIR)).and(created) {
        log!("could not prepare the secrets in \"{}\": {error}", paths::DIR);
    }
}

/// The password file with which this node logs in to the members, relative to the data directory.
pub fn login_file() -> PathBuf {
    let logins = Path::new(paths::DIR).join(LOGIN_FILE);
    if logins.exists() { logins } else { paths::PASSFILE.into() }
}

/// The password that this member's server accepts.
pub fn password_at(host: &str, port: u16) -> Option<String> {
    passfile::member_password_at(&fs::read_to_string(login_file()).ok()?, host, port)
}

/// The password that the local server accepts.
pub fn local_password() -> Option<String> {
    // No line names port 0, so only the last one matches.
    password_at("localhost", 0)
}

/// The password in the file that an operator may edit.
pub fn edited_password() -> Option<String> {
    passfile::member_password(&fs::read_to_string(paths::PASSFILE).ok()?)
}

/// Whether a member was last known to accept another password than the cluster's newest. That member may switch at any moment.
pub fn is_password_changing() -> bool {
    let logins = fs::read_to_string(login_file()).unwrap_or_default();
    logins.lines().filter_map(passfile::member_password).any(|password| Some(password) != edited_password())
}
