//! Marks the lost changes that collide with what the cluster has done since.

use anyhow::{Result, anyhow};
use serde_json::json;

use super::compare::{self, Change, for_each_batch};
use super::quote::{identifier, literal};
use super::table::{Table, fields, list};
use crate::sql::{Client, Login};

/// Fills `changes.conflict`. Rows that cannot be compared with the cluster count as conflicts, and `gaps` gets the reason.
pub fn mark(private: &mut Client, cluster: &Login, tables: &[Table], gaps: &mut Vec<String>) -> Result<()> {
    let mut cluster = compare::session(cluster).and_then(|mut client| {
        Ok(client.batch_execute("SET default_transaction_read_only = on").map(|()| client)?)
    });
    private.batch_execute("ANALYZE changes")?;
    for table in tables {
        let marked = cluster
            .as_mut()
            .map_err(|error| anyhow!("{error:#}. Name a superuser with -U, and set PGPASSWORD"))
            .and_then(|cluster| {
                for_each_batch(private, table, |private, batch| mark_batch(private, cluster, table, batch))
            });
        if let Err(error) = marked {
            gaps.push(format!("the conflicts of {}: {error:#}", table.sql()));
            private.execute(
                "UPDATE changes SET conflict = 'not compared with the cluster' WHERE relation = $1",
                &[&table.oid],
            )?;
        }
    }
    while mark_dependents(private, tables)? > 0 {}
    Ok(())
}

fn mark_batch(private: &mut Client, cluster: &mut Client, table: &Table, batch: &[Change]) -> Result<()> {
    let changes: Vec<_> =
        batch.iter().map(|Change { id, old, new, .. }| json!({ "id": id, "old": old, "new": new })).collect();
    let query = format!(
        "SELECT c.id, {} FROM jsonb_to_recordset($1::text::jsonb) c (id bigint, old jsonb, new jsonb)",
        conflict(table)
    );
    let rows = cluster.query(&query, &[&json!(changes).to_string()])?;
    let (ids, reasons): (Vec<i64>, Vec<&str>) =
        rows.iter().filter_map(|row| Some((row.get::<_, i64>(0), row.get::<_, Option<&str>>(1)?))).unzip();
    private.execute("UPDATE changes SET conflict = reason FROM unnest($1::bigint[], $2::text[]) found (id, reason) WHERE changes.id = found.id", &[&ids, &reasons])?;
    Ok(())
}

/// The expression for the conflict of the change `c`.
fn conflict(table: &Table) -> String {
    let (name, object) = (table.sql(), table.object());
    let exists = |row: &str, columns: &[String], condition: &str| {
        let columns = table.columns.iter().filter(|column| columns.contains(&column.name));
        let equal = list(columns, " AND ", |column| {
            format!(
                "t.{} = (c.{row} ->> {})::{}",
                identifier(&column.name),
                literal(&column.name),
                column.type_name
            )
        });
        format!("EXISTS (SELECT FROM ONLY {name} t WHERE {equal} AND {condition})")
    };
    let mut cases = match table.key() {
        Some(key) => vec![
            (exists("new", key, &format!("{object} = c.new")), "the cluster has an equal row".to_owned()),
            (
                format!("c.old IS NOT NULL AND NOT {}", exists("old", key, "true")),
                "the row has been deleted".to_owned(),
            ),
            (exists("old", key, &format!("{object} <> c.old")), "the row has been changed".to_owned()),
        ],
        // One scan serves the whole batch.
        None => vec![(
            format!(
                "c.old IS NOT NULL AND c.old NOT IN (SELECT {object} FROM ONLY {name} t \
                 WHERE {object} IN (SELECT value -> 'old' FROM jsonb_array_elements($1::text::jsonb)))"
            ),
            "the row has been changed or deleted".to_owned(),
        )],
    };
    for columns in &table.unique {
        let is_new = format!("{} <> {}", fields("c.old", columns), fields("c.new", columns));
        cases.push((exists("new", columns, &is_new), format!("key ({}) is in use", columns.join(", "))));
    }
    format!(
        "CASE {} END",
        list(cases, " ", |(condition, reason)| format!("WHEN {condition} THEN {}", literal(&reason)))
    )
}

/// A row that refers to a lost row whose key was reused would be attached to an unrelated row. Returns the number of new conflicts.
fn mark_dependents(private: &mut Client, tables: &[Table]) -> Result<u64> {
    let mut marked = 0;
    for table in tables {
        for key in &table.foreign_keys {
            let update = format!(
                "UPDATE changes c SET conflict = 'it refers to a lost row that has a conflict' \
                 WHERE relation = $1 AND conflict IS NULL AND new IS NOT NULL \
                 AND {} IN (SELECT {} FROM changes p WHERE root = $2 AND old IS NULL AND conflict IS NOT NULL)",
                fields("c.new", &key.columns),
                fields("p.new", &key.referenced)
            );
            marked += private.execute(&update, &[&table.oid, &key.parent])?;
        }
    }
    Ok(marked)
}
