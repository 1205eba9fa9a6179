//! The leader's server as the source of a rewind or a re-clone: what must be known of it (by psql), and its copy (by
//! pg_basebackup). An exiting postmaster cannot use libpq itself, so it runs these programs.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use biha_core::{Diagnostic, RepairFailure, Timeline, failure};
use biha_health::transfer::Kind;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::files::paths;
use crate::files::pause_point;
use crate::lifecycle::repair::child_process::{ChildProcess, End};
use crate::lifecycle::repair::disk_error::disk_error;
use crate::lifecycle::repair::pg_rewind_output;
use crate::lifecycle::repair::pg_rewind_output::error_messages;
use crate::lifecycle::repair::program_output::ProgramOutput;
use crate::members::request::{self, Rows, Statements};
use crate::members::{conninfo, psql, rows};
use crate::pg::processes::postmaster;
use crate::pg::{control, xlog};
use crate::settings::guc;
use crate::verify::protocol::{self, Request};

/// A program that does nothing for so long is killed. pg_basebackup has to wait for a checkpoint of the leader.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// SQL for the timeline on which a server writes; 0 if it is in recovery.
const TIMELINE: &str = "CASE WHEN pg_is_in_recovery() THEN 0 \
                        ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END";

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

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        io::Error::other(RepairFailure::from(failure).text)
    }
}

/// A failure that biha has found itself, and that another attempt would not change.
impl From<String> for Failure {
    fn from(text: String) -> Self {
        RepairFailure { text, transient: false }.into()
    }
}

impl From<Diagnostic> for Failure {
    fn from(error: Diagnostic) -> Self {
        error.to_string().into()
    }
}

impl Failure {
    /// A failure with a message of one of PostgreSQL's programs. Only that message tells whether the failure is transient.
    fn of_program(text: String) -> Self {
        let transient = pg_rewind_output::is_transient(&text);
        RepairFailure { text, transient }.into()
    }
}

/// Which database system a server has, and how new its data is.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub struct Version {
    /// PostgreSQL's system identifier.
    pub system_identifier: u64,
    /// The timeline on which it writes; 0 if it is in recovery.
    pub timeline: Timeline,
}

impl Version {
    /// Fails if this is another database system, or an older leader than one that this node knows of.
    pub fn check(&self, known: &Version) -> Result<(), Diagnostic> {
        if self.system_identifier != known.system_identifier {
            return Err(failure!(
                "the source is another database system: {} instead of {}",
                self.system_identifier,
                known.system_identifier
            ));
        }
        if self.timeline < known.timeline {
            return Err(failure!(
                "the source leads timeline {}, and this node knows of {}",
                self.timeline,
                known.timeline
            ));
        }
        Ok(())
    }
}

/// What the leader's server says about itself.
#[derive(Debug, Deserialize, PartialEq, Eq)]
pub struct Facts {
    in_recovery: bool,
    #[serde(flatten)]
    pub version: Version,
    /// Bytes in all databases.
    pub bytes: u64,
}

impl Facts {
    /// Fails if the server is in recovery, or not the one that this node should copy.
    pub fn check(&self, known: &Version) -> Result<(), Failure> {
        if self.in_recovery {
            return Err("the source is no longer a primary".to_string().into());
        }
        Ok(self.version.check(known)?)
    }
}

/// Does exactly one of this node and the server at `conninfo` have data checksums? pg_rewind would copy the source's
/// control file, which says whether pages have checksums, and this node could not read its own pages any more.
pub fn checksums_differ(conninfo: &str) -> Result<bool, RepairFailure> {
    let own = control::read().ok_or_else(|| RepairFailure {
        text: "this node's control file is corrupt".to_string(),
        transient: false,
    })?;
    Ok((Source { conninfo }).has_checksums()? != own.checksums)
}

/// A row whose only column is called `value`.
#[derive(Deserialize)]
pub struct Value<T> {
    pub value: T,
}

/// Why a leader cannot be copied whose server cannot read these files.
fn unreadable(files: &str) -> RepairFailure {
    let text = format!(
        "the leader's server cannot read {files} in its data directory, which prevents any copy: on the leader, move the files \
         away or change their owner to the user that runs the server (chown)"
    );
    RepairFailure { text, transient: false }
}

/// The replication slot through which a copy gets its WAL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CopySlot {
    /// This node's. On the leader it continues to keep the WAL that comes after the copy.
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
        self.row(&format!(
            "SELECT pg_is_in_recovery() AS in_recovery, \
             (SELECT system_identifier::numeric + CASE WHEN system_identifier < 0 THEN 2::numeric ^ 64 ELSE 0 END \
              FROM pg_control_system())::numeric(20) AS system_identifier, \
             {TIMELINE} AS timeline, \
             (SELECT coalesce(sum(pg_database_size(oid)), 0) FROM pg_database) AS bytes"
        ))
    }

    /// The timeline on which it writes; `None` if it does not say.
    pub fn timeline(&self) -> Option<Timeline> {
        self.value(TIMELINE).ok()
    }

    /// Fails if the server cannot read all that pg_basebackup is to copy.
    pub fn check_readable(&self) -> Result<(), Failure> {
        let files: String = self.value("current_setting('biha.unreadable_files')")?;
        if files.is_empty() { Ok(()) } else { Err(Failure::Failed(unreadable(&files))) }
    }

    pub fn has_checksums(&self) -> Result<bool, Failure> {
        self.value("current_setting('data_checksums')::boolean")
    }

    /// Whether it has the WAL segment with this number, on any timeline.
    pub fn has_segment(&self, number: u64) -> Result<bool, Failure> {
        let number = xlog::segment_size().number_text(number);
        self.value(&format!(
            "EXISTS (SELECT FROM pg_ls_dir('pg_wal', true, false) AS name WHERE substr(name, 9) = '{number}')"
        ))
    }

    /// OIDs and directories of its tablespaces, except those inside its data directory.
    pub fn tablespaces(&self) -> Result<Vec<(String, PathBuf)>, Failure> {
        #[derive(Deserialize)]
        struct Tablespace {
            oid: String,
            location: PathBuf,
        }
        let found: Vec<Tablespace> = self.rows(
            "SELECT oid::text, location FROM pg_tablespace, pg_tablespace_location(oid) AS location \
             WHERE location LIKE '/%'",
        )?;
        Ok(found.into_iter().map(|tablespace| (tablespace.oid, tablespace.location)).collect())
    }

    /// Makes this node's replication slot there ready for use. A WAL sender of an earlier copy that was cut short may
    /// still hold it, and is ended. A slot that has lost WAL is recreated.
    pub fn prepare_slot(&self) -> Result<(), Failure> {
        self.execute(&slot_statements(&own_slot()).each_ref().map(String::as_str))
    }

    /// Runs these statements, and ignores their results.
    pub fn execute(&self, statements: &[&str]) -> Result<(), Failure> {
        self.call(&Statements(statements)).map(drop)
    }

    /// The rows of a query.
    pub fn rows<Row: DeserializeOwned>(&self, query: &str) -> Result<Vec<Row>, Failure> {
        self.call(&Rows::of(&[query]))
    }

    /// The row of a query that always has one.
    pub fn row<Row: DeserializeOwned>(&self, query: &str) -> Result<Row, Failure> {
        last_row(&self.call(&Statements(&[&rows::statement(query)]))?)
    }

    /// [`Source::value`] for an expression that can exceed the limit of a command line.
    pub fn value_of_long<T: DeserializeOwned>(&self, expression: &str) -> Result<T, Failure> {
        let statement = rows::statement(&format!("SELECT {expression} AS value"));
        let script = script(&statement).map_err(|error| disk_error("write a statement for psql", &error))?;
        let mut command = self.psql_command(&[]);
        command.stdin(script);
        let Value { value } = last_row(&run(command, "psql")?)?;
        Ok(value)
    }

    /// The answer to a request of the protocol for verifications.
    pub fn request<Answer: DeserializeOwned>(&self, request: &Request) -> Result<Answer, Failure> {
        let value: String =
            self.value_of_long(&format!("biha.verify_step('{}')", protocol::encode(request)))?;
        protocol::decode(&value).ok_or_else(|| "the source's answer is malformed".to_owned().into())
    }

    /// The value of an SQL expression.
    pub fn value<T: DeserializeOwned>(&self, expression: &str) -> Result<T, Failure> {
        self.row(&format!("SELECT {expression} AS value")).map(|Value { value }| value)
    }

    fn call<R: request::Request>(&self, request: &R) -> Result<R::Answer, Failure> {
        let commands = request.commands();
        let output = run(self.psql_command(&Vec::from_iter(commands.iter().map(String::as_str))), "psql")?;
        request.answer(output.as_bytes()).ok_or_else(|| no_answer(&output))
    }

    /// A psql that runs these statements, for a caller that waits for it in its own way.
    pub fn psql_command(&self, statements: &[&str]) -> Command {
        psql::command(&self.conninfo(), statements)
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
        let conninfo = conninfo::for_transfer(&self.conninfo());
        let slot_owner = (slot == CopySlot::Own).then(guc::node_id);
        command.args(biha_io::base_backup::arguments(to, &conninfo, &["--no-sync", "-w", "-v"], slot_owner));
        command.args(["--label", biha_health::upgrade_tasks::COPY_LABEL]);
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
        conninfo::named(self.conninfo, &Kind::Reclone.session_name(guc::node_id()))
    }
}

fn script(statement: &str) -> io::Result<File> {
    let mut script = File::from(memfd_create("biha", MemfdFlags::CLOEXEC)?);
    writeln!(script, "{statement};")?;
    script.rewind()?;
    Ok(script)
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

fn last_row<Row: DeserializeOwned>(output: &str) -> Result<Row, Failure> {
    rows::parse(output).and_then(|mut rows| rows.pop()).ok_or_else(|| no_answer(output))
}

fn no_answer(output: &str) -> Failure {
    Failure::of_program(format!("psql gave no answer: {}", output.trim()))
}

/// Runs a program to its end. Returns its output.
fn run(mut command: Command, name: &str) -> Result<String, Failure> {
    let failed = |what: &str, error: io::Error| Failure::from(format!("could not {what} {name}: {error}"));
    let output =
        ProgramOutput::logged_to(paths::RECLONE_LOG.as_ref()).map_err(|e| failed("read the output of", e))?;
    output.capture(&mut command).map_err(|e| failed("read the output of", e))?;
    let running = ChildProcess::start_group(command).map_err(|e| failed("start", e))?;
    let end = running.wait(STALL_TIMEOUT, || output.update_log()).map_err(|e| failed("watch", e))?;
    output.update_log();
    let text = output.text().map_err(|e| failed("read the output of", e))?;
    match end {
        End::Ended(status) if status.success() => Ok(text),
        End::Ended(status) => Err(Failure::of_program(error_messages(&text, name, &status.to_string()))),
        End::Stopped => Err(Failure::Stopped),
        End::Stalled => {
            Err(Failure::from(format!("{name} made no progress for {} s", STALL_TIMEOUT.as_secs())))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn parsed(in_recovery: bool, system_identifier: u64, timeline: Timeline) -> Facts {
        let row = format!(
            r#"row|{{"in_recovery":{in_recovery},"system_identifier":{system_identifier},"timeline":{timeline},"bytes":1000}}"#
        );
        rows::parse(&row).unwrap().pop().unwrap()
    }

    #[test]
    fn only_a_programs_message_can_make_a_failure_transient() {
        let text = || "timeout expired".to_owned();
        assert!(RepairFailure::from(Failure::of_program(text())).transient);
        assert!(!RepairFailure::from(Failure::from(text())).transient);
    }

    #[test]
    fn the_leaders_answer_is_read_and_judged() {
        let known = Version { system_identifier: u64::MAX, timeline: 7 };
        let facts = parsed(false, u64::MAX, 7);
        assert_eq!(facts, Facts { in_recovery: false, version: known, bytes: 1000 });
        facts.check(&known).unwrap();
        for (answer, why) in [
            (parsed(true, u64::MAX, 0), "no longer a primary"),
            (parsed(false, 1, 7), "another database system: 1"),
            (parsed(false, u64::MAX, 6), "timeline 6, and this node knows of 7"),
        ] {
            match answer.check(&known) {
                Err(Failure::Failed(found)) => {
                    assert!(found.text.contains(why) && !found.transient, "{found:?}")
                }
                other => panic!("{other:?}"),
            }
        }
    }
}
