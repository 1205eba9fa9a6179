//! The SQL script that repeats the lost changes of a database in one transaction.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use anyhow::Result;

use super::compare::{Change, for_each_batch};
use super::privileges::script_guard;
use super::quote::identifier;
use super::sequences::Sequence;
use super::session::TEXT_SETTINGS;
use super::statement::{insert_into, statements, values};
use super::table::{Table, cycle_at_start, triggers_of};
use crate::sql::Client;

/// What a script does about the triggers and rules of the tables that it changes. The lost rows include their effects already.
#[derive(Clone, Copy)]
pub enum Triggers {
    Refused,
    Disabled,
}

impl Triggers {
    /// The script's lines before and after its changes.
    fn lines(self) -> [&'static str; 2] {
        match self {
            Triggers::Refused => [
                "\\if :has_triggers\n    DO $$BEGIN RAISE 'a table has received a trigger or a rule since this script was written'\n        \
                 USING ERRCODE = '55000', HINT = 'Run bihactl lost again.'; END$$;\n\\endif",
                "",
            ],
            Triggers::Disabled => [
                "-- The rows below include the effects of triggers and rules, so these are disabled until the end of this transaction.\n\
                 -- The checks that they make are skipped too. Other sessions cannot write to those tables meanwhile.\n\
                 SELECT :'disable_triggers' \\gexec",
                "SET CONSTRAINTS ALL IMMEDIATE;\nSELECT :'enable_triggers' \\gexec\n",
            ],
        }
    }
}

pub struct Script<'a> {
    pub database: &'a str,
    /// Referenced tables come first. Rows are deleted last, and in the opposite order.
    pub tables: &'a [Table],
    pub sequences: &'a [Sequence],
}

impl Script<'_> {
    pub fn write(&self, client: &mut Client, path: &Path, triggers: Triggers) -> Result<()> {
        let Script { database, tables, sequences } = *self;
        let changed = client.query("SELECT DISTINCT relation FROM changes WHERE conflict IS NULL", &[])?;
        let changed: BTreeSet<u32> = changed.iter().map(|row| row.get(0)).collect();
        let (mut script, [before, after]) = (BufWriter::new(File::create_new(path)?), triggers.lines());
        writeln!(
            script,
            "-- The lost rows of database {}. Review this script, and run it at most once.\n\
             -- A transaction with a conflict is commented out completely, as is every transaction that depends on it.\n\
             -- If an UPDATE or a DELETE finds no row, \\gset stops psql, and nothing is committed.\n\n\\set ON_ERROR_STOP on\n{TEXT_SETTINGS}\n\
             BEGIN;\n{}{} \\gset\n{before}\nSET CONSTRAINTS ALL DEFERRED;\n",
            identifier(database),
            script_guard(tables, sequences),
            triggers_of(tables.iter().filter(|table| changed.contains(&table.oid))),
        )?;
        sequences.iter().try_for_each(|sequence| writeln!(script, "{}", sequence.statement()))?;
        write_new_rows(client, tables, &mut script)?;
        tables.iter().rev().try_for_each(|table| {
            write_statements(client, table, &mut script, |change| change.new.is_none())
        })?;
        writeln!(script, "\n{after}COMMIT;")?;
        Ok(script.into_inner()?.sync_all()?)
    }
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
