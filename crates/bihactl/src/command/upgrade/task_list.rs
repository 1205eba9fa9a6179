//! Prints the tasks that remain after an upgrade, and stores them in the cluster.

use anyhow::Result;
use biha_health::upgrade_tasks::{Evidence, Relation};

use super::host::Host;
use super::inventory::invalidated_indexes;
use super::journal::Journal;
use super::tasks::{Goal, Task};
use crate::hint::bihactl;
use crate::sql::{Client, require_leader, server_error};
use crate::{report, ui};

/// Every host stores its own tasks, so another host may have been first.
const INSERT: &str = "\
INSERT INTO biha.upgrade_tasks (major_version, name, task, evidence) VALUES ($1::bigint, $2, $3, $4::text::jsonb) ON CONFLICT DO NOTHING";

/// Temporary indexes are empty after the upgrade, and partitioned indexes have no contents.
const RELATIONS: &str = "\
SELECT oid, relfilenode, reltablespace, relpersistence <> 't' AND relkind <> 'I' FROM pg_class WHERE oid = ANY ($1)";

/// The line in the command's output.
fn line(task: &Task, host: &Host) -> String {
    match &task.goal {
        Goal::Updated { database, statement, .. } => {
            format!(
                "update an extension: {}",
                host.client_line("psql").database(database).option("-c", statement)
            )
        }
        _ => task.text.clone(),
    }
}

pub fn print(journal: &Journal) {
    let mut lines = Vec::from_iter(
        journal.tasks.iter().chain([&Task::base_backup()]).map(|task| line(task, &journal.host)),
    );
    let held_back = journal.plan.as_ref().and_then(|plan| plan.held_back);
    lines.extend(held_back.map(|id| {
        format!("node {id} is offline until you run on its host: {}", bihactl("upgrade --finish").elsewhere())
    }));
    ui::result(&format!("after the upgrade:\n  {}", lines.join("\n  ")));
    report::set("tasks", lines);
}

/// Stores the tasks on the present leader. This host's server must run the new version.
pub fn store(host: &Host, tasks: &[Task]) -> Result<()> {
    let (mut leader, _) = require_leader(&host.member_login()?)?;
    let query = "SELECT to_regclass('biha.upgrade_tasks') IS NOT NULL, getdatabaseencoding() IN ('UTF8', 'SQL_ASCII')";
    let (has_table, takes_any_text) =
        leader.query_one(query, &[]).map(|row| (row.get::<_, bool>(0), row.get::<_, bool>(1)))?;
    // An upgrade that version 0.5.0 has begun has no such table.
    for task in tasks.iter().filter(|_| has_table) {
        let storable = |text: &str| match takes_any_text {
            true => text.to_owned(),
            false => text
                .chars()
                .map(|c| if c.is_ascii() { c.to_string() } else { c.escape_unicode().to_string() })
                .collect(),
        };
        let mut evidence = serde_json::to_string(&evidence(host, &task.goal)?)?;
        if storable(&evidence) != evidence {
            evidence = serde_json::to_string(&Evidence::Operator)?;
        }
        leader
            .execute(
                INSERT,
                &[&i64::from(host.new.version), &storable(&task.name), &storable(&task.text), &evidence],
            )
            .map_err(|error| server_error(&error))?;
    }
    Ok(())
}

/// Objects that have been replaced or renamed since the checks are left to the operator.
fn evidence(host: &Host, goal: &Goal) -> Result<Evidence> {
    let name = match goal {
        Goal::Shown(evidence) => return Ok(evidence.clone()),
        Goal::Updated { database, .. } | Goal::Rebuilt { database, .. } | Goal::Revalidated(database) => {
            database
        }
    };
    let query = "SELECT oid FROM pg_database WHERE datname = $1 AND datallowconn";
    let Some(row) = host.superuser_session("biha_db")?.query_opt(query, &[name])? else {
        return Ok(Evidence::Operator);
    };
    let database = row.get(0);
    if let Goal::Updated { extension, .. } = goal {
        return Ok(Evidence::Extension { database, name: extension.clone() });
    }
    let mut session = host.superuser_session(name)?;
    let oids = match goal {
        Goal::Rebuilt { relations, .. } => relations.clone(),
        _ => invalidated_indexes(host, &mut session)?,
    };
    Ok(relations(&mut session, &oids)?
        .map_or(Evidence::Operator, |relations| Evidence::Indexes { database, relations }))
}

/// `None` if a relation is missing.
fn relations(session: &mut Client, oids: &[u32]) -> Result<Option<Vec<Relation>>> {
    let rows = session.query(RELATIONS, &[&oids])?;
    let with_contents = rows.iter().filter(|row| row.get(3));
    let found =
        with_contents.map(|row| Relation { oid: row.get(0), filenode: row.get(1), tablespace: row.get(2) });
    Ok((rows.len() == oids.len()).then(|| found.collect()))
}
