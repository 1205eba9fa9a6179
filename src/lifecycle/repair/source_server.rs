//! The leader's server as the source of a rewind or a re-clone: what must be known of it (by psql), and its copy (by
//! pg_basebackup). An exiting postmaster cannot use libpq itself, so it runs these programs.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use biha_core::{RepairFailure, Timeline};

use super::child_process::{ChildProcess, End};
use super::pg_rewind_output::error_messages;
use super::program_output::ProgramOutput;
use crate::files::paths;
use crate::lifecycle::pause_point;
use crate::members::conninfo;
use crate::pg::{control, libpq_errors, postmaster, wal_segment, xlog};
use crate::settings::guc;

/// A program that does nothing for so long is killed. pg_basebackup has to wait for a checkpoint of the leader.
const STALLED: Duration = Duration::from_secs(600);
/// How the lines begin that answer biha's queries. psql's output may have other lines, such as notices.
const FACTS: &str = "leader|";
const CHECKSUMS: &str = "checksums|";
const UNREADABLE: &str = "unreadable|";
const TABLESPACE: &str = "tablespace|";
const SEGMENT: &str = "segment|";
const WRITES_ON: &str = "timeline|";

/// SQL for the timeline on which a server writes; 0 if it is in recovery.
const TIMELINE: &str = "CASE WHEN pg_is_in_recovery() THEN 0 \
                        ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END";

/// What a copy needs in addition to the size of the databases, for WAL and for what grows meanwhile: so many
/// bytes, and the databases' size divided by this number.
const BESIDES: u64 = 32 << 20;
const PART: u64 = 16;

/// Why a re-clone has not replaced the data directory.
#[derive(Debug)]
pub enum Failure {
    /// An operator has stopped the server.
    Stopped,
    /// It has failed for this reason.
    Failed(RepairFailure),
    /// There is too little space for the copy.
    Full {
        /// The error message.
        text: String,
        /// Bytes that must be free.
        needed: u64,
    },
}

impl From<RepairFailure> for Failure {
    fn from(why: RepairFailure) -> Self {
        Failure::Failed(why)
    }
}

impl From<Failure> for RepairFailure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Failed(why) => why,
            Failure::Full { text, .. } => RepairFailure { text, transient: true },
            Failure::Stopped => {
                RepairFailure { text: "the server is being stopped".to_string(), transient: true }
            }
        }
    }
}

/// From an error message, which also tells whether the failure may pass by itself.
impl From<String> for Failure {
    fn from(text: String) -> Self {
        let transient = libpq_errors::is_transient(&text);
        RepairFailure { text, transient }.into()
    }
}

/// Which database system a server has, and how new its data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// PostgreSQL's system identifier.
    pub system_identifier: u64,
    /// The timeline on which it writes; 0 if it is in recovery.
    pub timeline: Timeline,
}

impl Version {
    /// Fails if this is another database system, or an older leader than one that this node knows of.
    pub fn check(&self, known: &Version) -> Result<(), String> {
        if self.system_identifier != known.system_identifier {
            return Err(format!(
                "the source is another database system: {} instead of {}",
                self.system_identifier, known.system_identifier
            ));
        }
        if self.timeline < known.timeline {
            return Err(format!(
                "the source leads timeline {}, and this node knows of {}",
                self.timeline, known.timeline
            ));
        }
        Ok(())
    }
}

/// What the leader's server says about itself.
#[derive(Debug, PartialEq, Eq)]
pub struct Facts {
    in_recovery: bool,
    pub version: Version,
    /// Bytes in all databases.
    bytes: u64,
}

impl Facts {
    /// Reads psql's output.
    fn parse(output: &str) -> Option<Facts> {
        let line = output.lines().find_map(|line| line.strip_prefix(FACTS))?;
        let mut fields = line.split('|');
        Some(Facts {
            in_recovery: fields.next()? == "t",
            version: Version {
                system_identifier: fields.next()?.parse().ok()?,
                timeline: fields.next()?.parse().ok()?,
            },
            bytes: fields.next()?.parse().ok()?,
        })
    }

    /// Fails if the server is not in production, or not the one that this node should copy.
    pub fn check(&self, known: &Version) -> Result<(), Failure> {
        if self.in_recovery {
            return Err("the source is not in production any more".to_string().into());
        }
        Ok(self.version.check(known)?)
    }

    /// Fails if `free` bytes are too few for a copy.
    pub fn check_space(&self, free: u64) -> Result<(), Failure> {
        let needed = self.bytes + self.bytes / PART + BESIDES;
        if needed <= free {
            return Ok(());
        }
        let text = format!(
            "a copy of the leader needs {needed} bytes, and {free} are free beside the data directory"
        );
        Err(Failure::Full { text, needed })
    }
}

/// Does exactly one of this node and the server at `conninfo` have data checksums? pg_rewind would copy the source's
/// control file, which says whether pages have checksums, and this node could not read its own pages any more.
pub fn checksums_differ(conninfo: &str) -> Result<bool, RepairFailure> {
    let own = control::read().ok_or_else(|| RepairFailure {
        text: "this node's control file is damaged".to_string(),
        transient: false,
    })?;
    Ok((Source { conninfo }).has_checksums()? != own.checksums)
}

/// Reads the server's `data_checksums` from psql's output.
fn parse_checksums(output: &str) -> Option<bool> {
    output.lines().find_map(|line| match line.strip_prefix(CHECKSUMS)? {
        "on" => Some(true),
        "off" => Some(false),
        _ => None,
    })
}

/// Why a leader cannot be copied whose server cannot read these files.
fn unreadable(files: &str) -> RepairFailure {
    let text = format!(
        "the leader's server cannot read {files} in its data directory, and PostgreSQL copies nothing then: move that \
         away there, or give it to the user that runs the server (chown)"
    );
    RepairFailure { text, transient: false }
}

/// The replication slot through which a copy gets its WAL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CopySlot {
    /// This node's. On the leader it goes on keeping the WAL that comes after the copy.
    Own,
    /// One that pg_basebackup makes for itself. On a follower this node's slot may be so far behind that it is lost with the copy's own
    /// restartpoint, and dropped.
    Temporary,
}

/// The server of the leader, or of a follower that is copied in its place.
pub struct Source<'a> {
    /// Connection string of keywords and values.
    pub conninfo: &'a str,
}

impl Source<'_> {
    /// Queries what must be known before a copy. Fails at once if pg_basebackup would fail in the end.
    pub fn facts(&self) -> Result<Facts, Failure> {
        self.check_readable()?;
        let output = self.psql(&[&format!(
            "SELECT '{FACTS}' || pg_is_in_recovery()::text::char, \
             (SELECT system_identifier::numeric + CASE WHEN system_identifier < 0 THEN 2::numeric ^ 64 ELSE 0 END \
              FROM pg_control_system())::numeric(20), \
             {TIMELINE}, \
             (SELECT coalesce(sum(pg_database_size(oid)), 0) FROM pg_database)"
        )])?;
        Facts::parse(&output).ok_or_else(|| Failure::from(format!("psql gave no answer: {}", output.trim())))
    }

    /// The timeline on which it writes; `None` if it does not say.
    pub fn timeline(&self) -> Option<Timeline> {
        let output = self.psql(&[&format!("SELECT '{WRITES_ON}' || {TIMELINE}")]).ok()?;
        output.lines().find_map(|line| line.strip_prefix(WRITES_ON)?.parse().ok())
    }

    /// Fails if the server cannot read all that pg_basebackup is to copy. A server with biha 0.1.0 does not tell.
    pub fn check_readable(&self) -> Result<(), Failure> {
        let output = self.psql(&[&format!(
            "SELECT '{UNREADABLE}' || coalesce(current_setting('biha.unreadable_files', true), '')"
        )])?;
        match output.lines().find_map(|line| line.strip_prefix(UNREADABLE)) {
            None | Some("") => Ok(()),
            Some(files) => Err(Failure::Failed(unreadable(files))),
        }
    }

    fn has_checksums(&self) -> Result<bool, Failure> {
        let output = self.psql(&[&format!("SELECT '{CHECKSUMS}' || current_setting('data_checksums')")])?;
        parse_checksums(&output)
            .ok_or_else(|| Failure::from(format!("psql gave no answer: {}", output.trim())))
    }

    /// Whether it has the WAL segment with this number, on any timeline.
    pub fn has_segment(&self, number: u64) -> Result<bool, Failure> {
        let number = wal_segment::number_text(number, xlog::segment_size());
        let output = self.psql(&[&format!(
            "SELECT '{SEGMENT}' FROM pg_ls_dir('pg_wal', true, false) AS name WHERE substr(name, 9) = '{number}'"
        )])?;
        Ok(output.lines().any(|line| line == SEGMENT))
    }

    /// OIDs and directories of its tablespaces, except those inside its data directory.
    pub fn tablespaces(&self) -> Result<Vec<(String, PathBuf)>, Failure> {
        let output = self.psql(&[&format!(
            "SELECT '{TABLESPACE}' || oid, location FROM pg_tablespace, pg_tablespace_location(oid) AS location \
             WHERE location LIKE '/%'"
        )])?;
        let found = output.lines().filter_map(|line| line.strip_prefix(TABLESPACE)?.split_once('|'));
        Ok(found.map(|(number, location)| (number.into(), location.into())).collect())
    }

    /// Makes this node's replication slot there ready for use. A WAL sender of an earlier copy that was cut short may
    /// still hold it, and is ended. A slot that has lost WAL is made anew.
    pub fn prepare_slot(&self) -> Result<(), Failure> {
        self.psql(&slot_statements(&own_slot()).each_ref().map(String::as_str)).map(drop)
    }

    /// Runs these statements, and returns what they print.
    pub fn psql(&self, statements: &[&str]) -> Result<String, Failure> {
        run(self.psql_command(statements), "psql")
    }

    /// The psql that runs them.
    pub fn psql_command(&self, statements: &[&str]) -> Command {
        let mut command = postmaster::program("psql");
        command.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d"]).arg(self.conninfo());
        for statement in statements {
            command.args(["-c", statement]);
        }
        command
    }

    /// Copies the server's data into the directory `to`, which must not exist yet. If `wal` is given, the WAL goes
    /// there. `tablespaces` has the leader's directory of each tablespace, and the new one. The copy is not durable
    /// yet.
    pub fn copy(
        &self,
        slot: CopySlot,
        to: &Path,
        wal: Option<&Path>,
        tablespaces: &[(PathBuf, PathBuf)],
    ) -> Result<(), Failure> {
        let program = postmaster::executable().with_file_name("pg_basebackup");
        let mut command = pause_point::before_program("reclone-base-backup", &program);
        command.env("LC_ALL", "C").stdin(Stdio::null());
        command.arg("-D").arg(to).arg("-d").arg(self.conninfo());
        command.args(["-X", "stream", "-c", "fast", "--no-sync", "-w", "-v"]);
        if slot == CopySlot::Own {
            command.args(["-S", &own_slot()]);
        }
        if let Some(rate) = guc::reclone_max_rate() {
            command.arg(format!("--max-rate={rate}"));
        }
        if let Some(wal) = wal {
            let mut option = std::ffi::OsString::from("--waldir=");
            option.push(wal);
            command.arg(option);
        }
        for (theirs, new) in tablespaces {
            let escaped = |path: &Path| path.display().to_string().replace('=', r"\=");
            command.args(["-T", &format!("{}={}", escaped(theirs), escaped(new))]);
        }
        run(command, "pg_basebackup").map(drop)
    }

    fn conninfo(&self) -> String {
        conninfo::with_defaults(self.conninfo, "biha_reclone")
    }
}

/// SQL that makes a replication slot ready for use, as [`Source::prepare_slot`] describes it.
pub fn slot_statements(slot: &str) -> [String; 3] {
    let held = format!("FROM pg_replication_slots WHERE slot_name = '{slot}'");
    [
        format!("SELECT pg_terminate_backend(active_pid, 5000) {held} AND active"),
        format!("SELECT pg_drop_replication_slot(slot_name) {held} AND wal_status = 'lost'"),
        // The leader's agent may make the slot at the same time.
        format!(
            "DO $$BEGIN PERFORM pg_create_physical_replication_slot('{slot}', true); \
             EXCEPTION WHEN duplicate_object THEN END$$"
        ),
    ]
}

/// Name of this node's replication slot on the leader.
fn own_slot() -> String {
    guc::node_id().server_name()
}

/// Runs a program to its end. Returns its output.
fn run(mut command: Command, name: &str) -> Result<String, Failure> {
    let failed = |what: &str, error: io::Error| Failure::from(format!("could not {what} {name}: {error}"));
    let output =
        ProgramOutput::logged_to(paths::RECLONE_LOG.as_ref()).map_err(|e| failed("read the output of", e))?;
    output.capture(&mut command).map_err(|e| failed("read the output of", e))?;
    let running = ChildProcess::start_group(command).map_err(|e| failed("start", e))?;
    let end = running.wait(STALLED, || output.update_log()).map_err(|e| failed("watch", e))?;
    output.update_log();
    let text = output.text().map_err(|e| failed("read the output of", e))?;
    match end {
        End::Ended(status) if status.success() => Ok(text),
        End::Ended(status) => Err(error_messages(&text, name, &status.to_string()).into()),
        End::Stopped => Err(Failure::Stopped),
        End::Stalled => Err(Failure::from(format!("{name} did nothing for {} s", STALLED.as_secs()))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn whether_the_source_has_checksums_is_read_from_its_answer_alone() {
        for (log, has) in [
            ("checksums|on\n", Some(true)),
            ("a notice\nchecksums|off\n", Some(false)),
            ("checksums|\n", None),
            ("on\n", None),
            ("", None),
        ] {
            assert_eq!(parse_checksums(log), has, "{log}");
        }
    }

    #[test]
    fn the_leaders_answer_is_read_and_judged() {
        let known = Version { system_identifier: u64::MAX, timeline: 7 };
        let facts = Facts::parse("a notice\nleader|f|18446744073709551615|7|1000\n").unwrap();
        assert_eq!(facts, Facts { in_recovery: false, version: known, bytes: 1000 });
        facts.check(&known).unwrap();
        let enough = 1000 + 1000 / PART + BESIDES;
        facts.check_space(enough).unwrap();
        let Err(Failure::Full { text, needed }) = facts.check_space(enough - 1) else { panic!("it fits") };
        assert!(needed == enough && text.contains(&format!("{} are free", enough - 1)), "{text}");
        for (answer, why) in [
            ("leader|t|18446744073709551615|0|1", "not in production"),
            ("leader|f|1|7|1", "another database system: 1"),
            ("leader|f|18446744073709551615|6|1", "timeline 6, and this node knows of 7"),
        ] {
            match Facts::parse(answer).unwrap().check(&known) {
                Err(Failure::Failed(found)) => {
                    assert!(found.text.contains(why) && !found.transient, "{found:?}")
                }
                other => panic!("{other:?}"),
            }
        }
        for nonsense in ["", "leader|f", "leader|f|x|1|1", "psql: error: no"] {
            assert_eq!(Facts::parse(nonsense), None, "{nonsense}");
        }
    }
}
