//! The results of `bihactl lost`: a CSV file for each table, an SQL script for each database, and the summary.

use std::fs::{DirBuilder, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Result;
use biha_core::Position;
use biha_health::text::counted;
use serde::Serialize;
use serde_json::{Value, json};

use super::branch::Branch;
use super::compare::{Change, for_each_batch};
use super::dependencies::{Losses, SCRIPT_WITHOUT_TRIGGERS};
use super::quote::{csv_line, file_name};
use super::script::{Script, Triggers};
use super::sequences::Sequence;
use super::statement::value;
use super::table::Table;
use crate::sql::Client;
use crate::terminal::render::aligned;

/// A longer name of a CSV file is replaced by the table's OID.
const MAX_FILE_NAME: usize = 240;

#[derive(Default, Serialize)]
struct Counts {
    database: String,
    schema: String,
    table: String,
    inserted: u64,
    updated: u64,
    deleted: u64,
    conflicts: u64,
    csv: String,
    sql: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sql_without_triggers: Option<String>,
}

pub struct Summary {
    fork: Position,
    pub commits: u64,
    tables: Vec<Counts>,
    /// What could not be recovered.
    pub gaps: Vec<String>,
}

impl Summary {
    pub fn new(branch: &Branch, commits: u64) -> Summary {
        Summary { fork: branch.fork, commits, tables: Vec::new(), gaps: Vec::new() }
    }

    pub fn json(&self) -> Value {
        let Summary { fork, commits, tables, gaps } = self;
        json!({ "timeline": fork.timeline, "fork": fork.lsn.to_string(), "commits": commits, "tables": tables, "not_recovered": gaps })
    }

    pub fn text(&self) -> String {
        let printable = |text: &str| text.replace(char::is_control, " ");
        let mut lines = vec![format!(
            "{} after {} on timeline {}",
            counted(self.commits, "lost commit"),
            self.fork.lsn,
            self.fork.timeline
        )];
        let header =
            ["DATABASE", "TABLE", "INSERTED", "UPDATED", "DELETED", "CONFLICTS"].map(str::to_owned).to_vec();
        let rows = self.tables.iter().map(|counts| {
            let names =
                [printable(&counts.database), printable(&format!("{}.{}", counts.schema, counts.table))];
            names
                .into_iter()
                .chain(
                    [counts.inserted, counts.updated, counts.deleted, counts.conflicts]
                        .map(|count| count.to_string()),
                )
                .collect()
        });
        lines.push(if self.tables.is_empty() {
            "no changed rows were found".to_owned()
        } else {
            aligned([header].into_iter().chain(rows).collect())
        });
        lines.extend(self.tables.iter().map(|counts| match &counts.sql_without_triggers {
            None => format!("to review: {}", counts.sql),
            Some(other) => format!(
                "to review: {}\nor instead, with the tables that have triggers or rules: {other}",
                counts.sql
            ),
        }));
        lines.extend(self.gaps.iter().map(|gap| format!("not recovered: {}", printable(gap))));
        lines.dedup();
        lines.join("\n")
    }

    /// Writes the changes of these tables, in which referenced tables come first.
    pub fn write_database(
        &mut self,
        client: &mut Client,
        database: &str,
        (tables, sequences, losses): (&[Table], &[Sequence], &Losses),
        output: &Path,
    ) -> Result<()> {
        let directory = output.join(file_name(database));
        DirBuilder::new().mode(0o700).create(&directory)?;
        let script = Script { database, tables, sequences };
        losses.mark_obstacles(client)?;
        let without_triggers = losses.has_side_effects().then(|| directory.join(SCRIPT_WITHOUT_TRIGGERS));
        if let Some(path) = &without_triggers {
            script.write(client, path, Triggers::Disabled)?;
            losses.mark_side_effects(client)?;
        }
        let path = directory.join("lost.sql");
        script.write(client, &path, Triggers::Refused)?;
        for table in tables {
            self.tables.push(Counts {
                database: database.to_owned(),
                sql: path.display().to_string(),
                sql_without_triggers: without_triggers.as_ref().map(|path| path.display().to_string()),
                ..write_csv(client, table, &directory)?
            });
        }
        Ok(())
    }
}

fn write_csv(client: &mut Client, table: &Table, directory: &Path) -> Result<Counts> {
    let name = Some(format!("{}.{}", file_name(&table.schema), file_name(&table.name)))
        .filter(|name| name.len() <= MAX_FILE_NAME);
    let path = directory.join(name.unwrap_or_else(|| table.oid.to_string()) + ".csv");
    let mut counts = Counts {
        schema: table.schema.clone(),
        table: table.name.clone(),
        csv: path.display().to_string(),
        ..Counts::default()
    };
    let mut file = BufWriter::new(File::create_new(path)?);
    let names = || table.columns.iter().map(|column| column.name.as_str());
    file.write_all(
        csv_line(["biha_change", "biha_conflict"].into_iter().chain(names()).chain(["biha_old"]).map(Some))
            .as_bytes(),
    )?;
    for_each_batch(client, table, |_, batch| {
        for Change { old, new, conflict, .. } in batch {
            let (kind, count, row, former) = match (old, new) {
                (None, Some(new)) => ("insert", &mut counts.inserted, new, None),
                (Some(old), Some(new)) => ("update", &mut counts.updated, new, Some(json!(old).to_string())),
                (Some(old), None) => ("delete", &mut counts.deleted, old, None),
                (None, None) => continue,
            };
            *count += 1;
            counts.conflicts += u64::from(conflict.is_some());
            let values =
                [Some(kind), conflict.as_deref()].into_iter().chain(names().map(|name| value(row, name)));
            file.write_all(csv_line(values.chain([former.as_deref()])).as_bytes())?;
        }
        Ok(())
    })?;
    file.into_inner()?.sync_all()?;
    Ok(counts)
}
