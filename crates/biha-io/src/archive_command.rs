//! What the operator's `archive_command` and `restore_command` expect when biha runs them in PostgreSQL's place.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A value of `%r` with which a command removes nothing from the archive. No recovery reads timeline 0.
pub const NO_SEGMENT: &str = "000000000000000000000000";

/// Replaces the placeholders and `%%`. Any other percent sign is passed on, as PostgreSQL 15 does (`BuildRestoreCommand`).
pub fn expand(command: &str, values: &[(char, &str)]) -> String {
    let value =
        |letter| values.iter().find(|(known, _)| *known == letter).map(|(_, text)| (*text).to_owned());
    crate::placeholders::expand(command, value).text
}

/// The environment variables that give a command its own queue and locks in this directory, which must be absolute. pgBackRest otherwise
/// shares both with the server on the same host: its restore empties the queue, and its asynchronous transfers exclude each other.
pub fn private_environment(directory: &Path) -> [(&'static str, OsString); 2] {
    [
        ("PGBACKREST_SPOOL_PATH", directory.join("spool").into()),
        ("PGBACKREST_LOCK_PATH", directory.join("lock").into()),
    ]
}

/// Creates a directory with the layout of pg_wal, in which only this file waits to be archived. Returns the path at which the caller puts the
/// file. Tools that archive several files at a time look for the marks in `archive_status`.
pub fn stage(directory: &Path, name: &str) -> io::Result<PathBuf> {
    let status = directory.join("archive_status");
    DirBuilder::new().recursive(true).mode(0o700).create(&status)?;
    fs::write(status.join(format!("{name}.ready")), "")?;
    Ok(directory.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percent_sign_that_is_no_placeholder_is_passed_on() {
        let expanded = expand("cp my%20wal/%f %p %%f %ä 5%", &[('f', "F"), ('p', "%f")]);
        assert_eq!(expanded, "cp my%20wal/F %f %f %ä 5%");
    }
}
