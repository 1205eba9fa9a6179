//! Runs pg_waldump, and tells a fault of the WAL from a failure of the program.

use std::io::{BufRead, BufReader, Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use biha_core::{Lsn, Timeline};

use crate::host::message_texts::PG_WALDUMP_ERRORS;
use crate::host::tools::{Failed, Tools};
use crate::interrupt;

const PROGRAM: &str = "pg_waldump";
/// The exit status with which pg_waldump reports WAL that it cannot read (`pg_fatal`). A loader or a signal causes another status.
const UNREADABLE_WAL: i32 = 1;

/// A run of pg_waldump over the segments in one directory.
pub struct WalDump(Command);

/// Why pg_waldump has stopped listing records.
#[derive(Debug)]
pub enum DumpEnd {
    /// It has reached the requested position or number of records.
    Complete,
    /// The next record is missing or corrupt. This is also how the end of the WAL appears.
    InvalidRecord(InvalidRecord),
}

/// The error with which pg_waldump has stopped.
#[derive(Debug)]
pub struct InvalidRecord {
    /// The message without the program's name.
    pub message: String,
    /// The last position that the message names.
    pub position: Option<Lsn>,
}

impl InvalidRecord {
    fn from_errors(errors: &str) -> InvalidRecord {
        let mut lines = errors.lines();
        let line =
            lines.find_map(|line| PG_WALDUMP_ERRORS.iter().find_map(|prefix| line.strip_prefix(prefix)));
        let message = line.unwrap_or(errors).trim();
        let position = message.split([' ', ',', ':']).rev().find_map(|word| word.parse().ok());
        InvalidRecord { message: message.to_owned(), position }
    }
}

impl WalDump {
    /// Lists the records from this position on, with their times in UTC.
    pub fn new(tools: &Tools, directory: &Path, from: Lsn) -> WalDump {
        let mut command = tools.command(PROGRAM);
        command.env("TZ", "UTC").arg("-p").arg(directory).args(["-s", &from.to_string()]);
        WalDump(command)
    }

    /// Reads the files of this timeline instead of timeline 1. pg_waldump follows no change of timeline.
    pub fn on_timeline(self, timeline: Timeline) -> WalDump {
        self.with(&["-t", &timeline.to_string()])
    }

    pub fn until(self, end: Lsn) -> WalDump {
        self.with(&["-e", &end.to_string()])
    }

    pub fn first_record_only(self) -> WalDump {
        self.with(&["-n", "1"])
    }

    /// Lists only the records of this resource manager, and of those that further calls name.
    pub fn of_resource_manager(self, name: &str) -> WalDump {
        self.with(&["-r", name])
    }

    /// Names the first or the last file. Without a name, pg_waldump reads the segment size from any file, and fails on a preallocated file.
    pub fn in_file(self, name: &str) -> WalDump {
        self.with(&[name])
    }

    fn with(mut self, arguments: &[&str]) -> WalDump {
        self.0.args(arguments);
        self
    }

    /// Checks the records without listing them.
    pub fn check(self) -> Result<DumpEnd> {
        self.with(&["-q"]).list(|_| {})
    }

    /// Passes each line of the listing to `visit`. An error means that the state of the WAL is unknown.
    pub fn list(mut self, mut visit: impl FnMut(&str)) -> Result<DumpEnd> {
        let mut error_file = tempfile::tempfile()?;
        self.0.stdout(Stdio::piped()).stderr(error_file.try_clone()?);
        let mut child = self.0.spawn().with_context(|| format!("could not run {PROGRAM}"))?;
        if let Some(output) = child.stdout.take() {
            // After an interrupt the pipe is closed, which ends the program.
            for line in BufReader::new(output).split(b'\n').take_while(|_| !interrupt::requested()) {
                visit(&String::from_utf8_lossy(&line?));
            }
        }
        let status = child.wait()?;
        interrupt::check()?;
        if status.success() {
            return Ok(DumpEnd::Complete);
        }
        let mut errors = Vec::new();
        error_file.rewind()?;
        error_file.read_to_end(&mut errors)?;
        let errors = String::from_utf8_lossy(&errors);
        if status.code() == Some(UNREADABLE_WAL) {
            Ok(DumpEnd::InvalidRecord(InvalidRecord::from_errors(&errors)))
        } else {
            Err(Failed::new(PROGRAM, status, errors.trim_end()).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result of a script that takes the place of pg_waldump.
    fn end_of(script: &str) -> Result<DumpEnd> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        WalDump(command).list(|_| {})
    }

    #[test]
    fn the_damaged_record_is_named() {
        let script = "echo 'pg_waldump: error: error in WAL record at 0/A018648: incorrect resource manager data checksum in \
                      record at 0/A018688' >&2; exit 1";
        let Ok(DumpEnd::InvalidRecord(record)) = end_of(script) else { panic!("no invalid record") };
        assert!(record.message.starts_with("error in WAL record at 0/A018648: incorrect"), "{record:?}");
        assert_eq!(record.position, Some(Lsn(0xA01_8688)));
    }

    #[test]
    fn a_failed_program_is_not_the_end_of_the_wal() {
        assert!(matches!(end_of("exit 0"), Ok(DumpEnd::Complete)));
        assert!(end_of("exit 127").is_err());
        assert!(end_of("kill -9 $$").is_err());
        assert!(WalDump(Command::new("/nonexistent/pg_waldump")).check().is_err());
    }
}
