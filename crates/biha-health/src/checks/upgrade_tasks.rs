//! The tasks that a major upgrade has left. Each is a problem until the leader has seen its evidence, or the operator has ended it.

use biha_io::quote::shell_word;
use serde::Deserialize;

use super::MAX_PROBLEMS;
use super::server::{Answer, Subject};
use crate::upgrade_tasks::{COPY_LABEL, Evidence, Relation};
use crate::{Code, Problem, Severity};

/// Invalid indexes come first, because only so many problems are reported.
const OPEN_TASKS: &str = "\
SELECT major_version, name, task, evidence FROM biha.upgrade_tasks WHERE done_at IS NULL
ORDER BY NOT evidence ? 'indexes', evidence ? 'extension', major_version, name";

#[derive(Deserialize)]
struct Task {
    major_version: i32,
    name: String,
    task: String,
    evidence: serde_json::Value,
}

/// What the evidence says of a task.
enum Progress {
    Done,
    Open,
    /// These objects are left.
    Left(String),
    /// The task's database could not be queried, for this reason.
    Unknown(String),
}

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let has_table = subject.value("to_regclass('biha.upgrade_tasks') IS NOT NULL")?;
    let tasks: Vec<Task> = if has_table { subject.rows(OPEN_TASKS)? } else { Vec::new() };
    // After one database has timed out, each further database could take as long.
    let mut may_query = true;
    for task in tasks {
        if subject.problems.len() == MAX_PROBLEMS {
            break;
        }
        // A later release may have stored another kind of evidence.
        let evidence = Evidence::deserialize(&task.evidence).unwrap_or(Evidence::Operator);
        match if may_query { progress(subject, &evidence)? } else { Progress::Open } {
            // The record keeps the task from returning when its evidence disappears. After a failure, the next run tries again.
            Progress::Done => drop(subject.server.write(&task.completion())),
            Progress::Open => subject.problems.push(task.problem(&evidence, "")),
            Progress::Left(names) => {
                subject.problems.push(task.problem(&evidence, &format!(" (left: {names})")))
            }
            Progress::Unknown(reason) => {
                subject.problems.push(task.problem(&evidence, &format!(" (not checked: {reason})")));
                may_query = false;
            }
        }
    }
    Ok(if subject.problems.is_empty() { "no task is open" } else { "tasks are open" }.to_owned())
}

impl Task {
    fn completion(&self) -> String {
        format!(
            "UPDATE biha.upgrade_tasks SET done_at = now() WHERE major_version = {} AND name = {}",
            self.major_version,
            literal(&self.name)
        )
    }

    fn problem(&self, evidence: &Evidence, left: &str) -> Problem {
        let (severity, end) = match evidence {
            Evidence::Operator => (Severity::Warning, "biha cannot observe this task. When it is done"),
            Evidence::BaseBackup => (
                Severity::Warning,
                "This report ends with a base backup of the leader while it archives WAL. After any other backup",
            ),
            Evidence::Indexes { .. } => (
                Severity::Error,
                "Queries may return wrong results. This report ends when the indexes are rebuilt or dropped. After checking partition \
                 bounds, or moving an index",
            ),
            _ => (
                Severity::Warning,
                "This report ends when the task is done on the leader. To end it otherwise",
            ),
        };
        let detail =
            format!("the upgrade to PostgreSQL {} has left a task{left}: {}", self.major_version, self.task);
        let subject = format!("{}/{}", self.major_version, self.name);
        Problem::new(Code::UpgradeTask, severity, detail, format!("{end}, run"))
            .with_command(format!("bihactl acknowledge --subject {}", shell_word(&subject)))
            .about(subject)
    }
}

/// An expression for a text. It has only ASCII characters, so it is valid in a database of any encoding.
fn literal(text: &str) -> String {
    let digits: String = text
        .bytes()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect();
    format!("convert_from(decode('{digits}', 'hex'), 'UTF8')")
}

fn progress(subject: &mut Subject<'_>, evidence: &Evidence) -> Answer<Progress> {
    let rows = match evidence {
        Evidence::Operator => return Ok(Progress::Open),
        Evidence::Extension { database, name } => {
            let query = format!(
                "SELECT max('version ' || extversion) FROM pg_extension LEFT JOIN pg_available_extensions ON name = extname
                 WHERE extname = {} AND extversion IS DISTINCT FROM default_version",
                literal(name)
            );
            return Ok(left_in(subject, *database, &query));
        }
        Evidence::Indexes { database, relations } => {
            return Ok(left_in(subject, *database, &not_rebuilt(relations)));
        }
        Evidence::BaseBackup => format!(
            r"pg_ls_waldir() WHERE CASE WHEN name LIKE '%.backup' THEN
              encode(pg_read_binary_file('pg_wal/' || name, 0, 4096, true), 'escape') !~ '\nLABEL: {COPY_LABEL}\n' END"
        ),
        Evidence::ArchivedWal => "pg_stat_archiver WHERE archived_count > 0".to_owned(),
        Evidence::Slot(name) => format!("pg_replication_slots WHERE slot_name = {}", literal(name)),
        Evidence::Origin(name) => {
            format!(
                "pg_replication_origin_status WHERE external_id = {} AND remote_lsn > '0/0'",
                literal(name)
            )
        }
        Evidence::Parameter(name) => {
            format!("biha.parameters_v WHERE name = {} AND value <> ''", literal(name))
        }
    };
    Ok(if subject.value(&format!("EXISTS (SELECT FROM {rows})"))? { Progress::Done } else { Progress::Open })
}

/// Runs a query that names what is left to do in a database.
fn left_in(subject: &mut Subject<'_>, database: u32, query: &str) -> Progress {
    match subject.server.text_in(database, query) {
        Ok(left) if left.is_empty() => Progress::Done,
        Ok(left) => Progress::Left(left),
        Err(error) => Progress::Unknown(error.to_string()),
    }
}

/// A rebuild gives an index another file. ALTER COLUMN TYPE can give the old file to a new index, and SET TABLESPACE copies the old file.
fn not_rebuilt(relations: &[Relation]) -> String {
    let array = |field: fn(&Relation) -> u32| {
        let numbers: Vec<String> = relations.iter().map(|relation| field(relation).to_string()).collect();
        format!("'{{{}}}'::oid[]", numbers.join(","))
    };
    format!(
        "WITH old (oid, filenode, tablespace) AS (SELECT * FROM unnest({}, {}, {})),
              kept AS (SELECT c.oid FROM old JOIN pg_class c USING (oid) WHERE relfilenode = filenode OR reltablespace <> tablespace
                       UNION SELECT c.oid FROM old JOIN pg_class c ON (relfilenode, reltablespace) = (filenode, tablespace) AND filenode <> 0)
         SELECT array_to_string((array_agg(oid::regclass ORDER BY oid))[:3], ', ') || coalesce(' and ' || nullif(greatest(count(*) - 3, 0), 0) || ' more', '')
         FROM kept",
        array(|relation| relation.oid),
        array(|relation| relation.filenode),
        array(|relation| relation.tablespace),
    )
}
