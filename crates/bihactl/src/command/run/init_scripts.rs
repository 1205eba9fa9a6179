//! The operator's scripts that fill a new cluster.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

use super::environment::Environment;
use crate::host::tools::{Show, Tools, run_supervised};
use crate::interrupt;
use crate::outcome::{Advice, failed};

/// A script that is not executable is sourced, and may set variables for the next ones. So one shell runs them all.
const SHELL_PROGRAM: &str = include_str!("init_scripts.sh");

/// A directory that has scripts.
pub struct InitScripts(PathBuf);

impl InitScripts {
    /// `None` if the directory is missing or has only hidden entries. A directory that cannot be read is an error.
    pub fn find(directory: &Path) -> Result<Option<InitScripts>> {
        let mut entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            entries => {
                entries.with_context(|| format!("could not read \"{}\"", directory.display()))?.flatten()
            }
        };
        let has_scripts = entries.any(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
        Ok(has_scripts.then_some(InitScripts(std::path::absolute(directory)?)))
    }

    /// Runs the scripts against the server whose socket is in this directory.
    pub fn run(&self, environment: &Environment, tools: &Tools, socket_directory: &str) -> Result<()> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path =
            std::env::join_paths([tools.bindir.clone()].into_iter().chain(std::env::split_paths(&path)))?;
        let password = environment.password.clone().unwrap_or_default();
        let unless_set = |name, value: String| (name, std::env::var_os(name).unwrap_or_else(|| value.into()));
        self.run_with(&[
            ("PATH", path),
            ("PGDATA", environment.pgdata.clone().into()),
            ("PGHOST", socket_directory.into()),
            ("PGPORT", environment.own().port.to_string().into()),
            ("PGUSER", environment.user.clone().into()),
            // The official image does not set this, but scripts for version 0.3.0 rely on it.
            ("PGDATABASE", environment.database.clone().into()),
            ("POSTGRES_USER", environment.user.clone().into()),
            ("POSTGRES_DB", environment.database.clone().into()),
            ("POSTGRES_PASSWORD", password.clone().into()),
            ("POSTGRES_INITDB_ARGS", environment.initdb_args.clone().into()),
            ("POSTGRES_HOST_AUTH_METHOD", environment.host_auth_method.clone().unwrap_or_default().into()),
            unless_set("PGPASSWORD", password),
            unless_set("PG_MAJOR", tools.version.to_string()),
        ])
    }

    fn run_with(&self, variables: &[(&str, OsString)]) -> Result<()> {
        let program = tempfile::NamedTempFile::new()?;
        fs::write(&program, SHELL_PROGRAM)?;
        // The shell records each script before it runs it, and an empty name at the end.
        let progress = tempfile::NamedTempFile::new()?;
        let mut begun: Vec<String> = Vec::new();
        // A sourced script may end the shell with "exit 0". Another shell then continues with the next script.
        while begun.last().is_none_or(|name| !name.is_empty()) {
            let finished = begun.len();
            let mut command = Command::new("bash");
            command.arg(program.path()).arg(&self.0).arg(progress.path());
            command.arg(finished.to_string()).envs(variables.iter().cloned()).stdin(Stdio::null());
            // These would lead psql to another server.
            command.env_remove("PGHOSTADDR").env_remove("PGSERVICE");
            // Scripts that outlived bihactl would change the node that the next start creates.
            let result = run_supervised(&mut command, Show::All);
            interrupt::check()?;
            let names = fs::read(progress.path())?;
            begun = String::from_utf8_lossy(&names).split_terminator('\0').map(str::to_owned).collect();
            let current = begun[finished.min(begun.len())..].iter().rfind(|name| !name.is_empty());
            match (result, current) {
                (Err(error), Some(script)) => {
                    return Err(failed(format!(
                        "init script \"{script}\" failed: {}",
                        format!("{error:#}").trim_end()
                    ))
                    .hint("No cluster was created. The next start runs all scripts again."));
                }
                (Err(error), None) => return Err(error),
                (Ok(_), _) if begun.len() <= finished => bail!("bash did not run the init scripts"),
                (Ok(_), _) => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs these scripts, and returns what they have noted.
    fn notes_of(scripts: &[(&str, &str)]) -> (Result<()>, String) {
        let dir = tempfile::tempdir().expect("directory");
        for (name, text) in scripts {
            fs::write(dir.path().join(name), text).expect("written");
        }
        let notes = dir.path().join(".notes");
        let found = InitScripts::find(dir.path()).expect("read").expect("there are scripts");
        (found.run_with(&[("NOTES", notes.clone().into())]), fs::read_to_string(notes).unwrap_or_default())
    }

    #[test]
    fn sourced_scripts_share_a_shell_and_do_not_end_the_others() {
        let (result, notes) = notes_of(&[
            ("1.sh", "set -u; cd /; shift; SHARED=a; file_env OTHER b"),
            ("2 x.sh", "echo $SHARED $OTHER >>$NOTES; exit 0; echo unreachable >>$NOTES"),
            ("3.txt", "exit 1"),
            (".hidden.sh", "exit 1"),
            ("4.sh", "echo last >>$NOTES"),
        ]);
        result.expect("all succeed");
        assert_eq!(notes, "a b\nlast\n");
    }

    #[test]
    fn the_first_failure_is_named_and_ends_all() {
        let (result, notes) =
            notes_of(&[("1.sh", "false | true\necho on >>$NOTES"), ("2.sh", "echo next >>$NOTES")]);
        let error = format!("{:#}", result.expect_err("it fails"));
        assert!(error.contains("/1.sh\" failed") && notes.is_empty(), "{error}, {notes}");
    }

    #[test]
    fn hidden_entries_are_no_scripts() {
        let dir = tempfile::tempdir().expect("directory");
        assert!(InitScripts::find(&dir.path().join("missing")).expect("no error").is_none());
        fs::create_dir(dir.path().join("..data")).expect("made");
        assert!(InitScripts::find(dir.path()).expect("read").is_none());
    }
}
