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
use super::compare::{Change, TEXT_SETTINGS, for_each_batch};
use super::privileges::script_guard;
use super::quote::{csv_line, file_name, identifier, literal};
use super::statement::{insert_into, statements, value, values};
use super::table::{Table, cycle_at_start, list};
use crate::command::inspect::show_config::aligned;
use crate::sql::Client;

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
        lines.extend(self.tables.iter().map(|counts| format!("to review: {}", counts.sql)));
        lines.extend(self.gaps.iter().map(|gap| format!("not recovered: {}", printable(gap))));
        lines.dedup();
        lines.join("\n")
    }

    /// Writes the changes of these tables, in which referenced tables come first. Rows are deleted last, and in the opposite order.
    pub fn write_database(
        &mut self,
        client: &mut Client,
        database: &str,
        tables: &[Table],
        output: &Path,
    ) -> Result<()> {
        let directory = output.join(file_name(database));
        DirBuilder::new().mode(0o700).create(&directory)?;
        let path = directory.join("lost.sql");
        let mut script = BufWriter::new(File::create_new(&path)?);
        write!(script, "{}", preamble(database, tables))?;
        for table in tables {
            let counts = write_csv(client, table, &directory)?;
            self.tables.push(Counts {
                database: database.to_owned(),
                sql: path.display().to_string(),
                ..counts
            });
            advance_sequences(client, table, &mut script)?;
        }
        write_new_rows(client, tables, &mut script)?;
        tables.iter().rev().try_for_each(|table| {
            write_statements(client, table, &mut script, |change| change.new.is_none())
        })?;
        writeln!(script, "\nCOMMIT;")?;
        Ok(script.into_inner()?.sync_all()?)
    }
}

fn preamble(database: &str, tables: &[Table]) -> String {
    let mut text = format!(
        "-- The lost rows of database {}. Review this script, and run it at most once.\n\
         -- Conflicts are commented out. The other changes of their transactions are not.\n\
         -- If an UPDATE or a DELETE finds no row, \\gset stops psql, and nothing is committed.\n\n\\set ON_ERROR_STOP on\n{TEXT_SETTINGS}",
        identifier(database)
    );
    let with_triggers = list(tables.iter().filter(|table| table.has_triggers), ", ", Table::sql);
    if !with_triggers.is_empty() {
        text += &format!(
            "\n-- The triggers of {with_triggers} will fire again, although the rows below include their effects.\n\
             -- The next line disables the triggers, and the checks of foreign keys too.\n-- SET session_replication_role = replica;\n"
        );
    }
    text + &format!("\nBEGIN;\n{}SET CONSTRAINTS ALL DEFERRED;\n\n", script_guard(tables))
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

/// Otherwise the cluster would later generate the keys of the reinserted rows.
fn advance_sequences(client: &mut Client, table: &Table, script: &mut impl Write) -> Result<()> {
    for column in &table.columns {
        let Some(sequence) = column.sequence.as_ref().map(|parts| list(parts, ".", |part| identifier(part)))
        else {
            continue;
        };
        let highest = "SELECT max((new ->> $2)::numeric)::text FROM changes WHERE relation = $1 AND old IS NULL AND new ->> $2 ~ '^[0-9]+$'";
        if let Some(highest) =
            client.query_one(highest, &[&table.oid, &column.name])?.get::<_, Option<&str>>(0)
        {
            writeln!(
                script,
                "SELECT setval({}, {highest}) FROM {sequence} WHERE last_value <= {highest};",
                literal(&sequence)
            )?;
        }
    }
    Ok(())
}

/// Writes the insertions and the updates.
fn write_new_rows(client: &mut Client, mut tables: &[Table], script: &mut impl Write) -> Result<()> {
    while let Some(first) = tables.first() {
        let cycle = cycle_at_start(tables);
        match cycle {
            Some(cycle) => write_cycle(client, cycle, script)?,
            None => write_statements(client, first, script, |change| change.new.is_some())?,
        }
        tables = &tables[cycle.map_or(1, <[Table]>::len)..];
    }
    Ok(())
}

/// Rows that may refer to each other are inserted by one statement, at whose end PostgreSQL checks the foreign keys.
fn write_cycle(client: &mut Client, tables: &[Table], script: &mut impl Write) -> Result<()> {
    let mut is_open = false;
    for table in tables {
        let mut prefix =
            format!("{} t{} AS ({}", if is_open { "\n)," } else { "WITH" }, table.oid, insert_into(table));
        for_each_batch(client, table, |_, batch| {
            for change in batch {
                if let Change { old: None, new: Some(new), conflict: None, .. } = change {
                    write!(
                        script,
                        "{}\n  {}",
                        std::mem::replace(&mut prefix, ",".to_owned()),
                        values(table, new)
                    )?;
                    is_open = true;
                }
            }
            Ok(())
        })?;
    }
    if is_open {
        writeln!(script, "\n) SELECT;")?;
    }
    let is_left =
        |change: &Change| change.new.is_some() && (change.old.is_some() || change.conflict.is_some());
    tables.iter().try_for_each(|table| write_statements(client, table, script, is_left))
}

fn write_statements(
    client: &mut Client,
    table: &Table,
    script: &mut impl Write,
    is_wanted: fn(&Change) -> bool,
) -> Result<()> {
    for_each_batch(client, table, |_, batch| {
        let wanted = batch.iter().filter(|change| is_wanted(change));
        for (change, statement) in
            wanted.flat_map(|change| statements(table, change).into_iter().map(move |text| (change, text)))
        {
            if let Some(conflict) = &change.conflict {
                write!(script, "-- CONFLICT: {}\n-- ", conflict.replace(char::is_control, " "))?;
            }
            writeln!(script, "{statement}")?;
        }
        Ok(())
    })
}
