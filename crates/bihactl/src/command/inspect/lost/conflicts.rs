//! Marks the lost changes that collide with what the cluster has done since.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use serde_json::json;

use super::compare::{Change, for_each_batch};
use super::privileges::query_as_owner;
use super::quote::{identifier, literal};
use super::table::{Referrer, Table, fields, list};
use crate::sql::{Client, Login};

const FOUND: &str = "unnest($1::bigint[], $2::text[]) found (id, value)";

/// A session on the cluster.
pub fn session(cluster: &Login) -> Result<Client> {
    let mut client = super::session::session(cluster)?;
    client.batch_execute("SET default_transaction_read_only = on")?;
    Ok(client)
}

/// Fills `changes.conflict` and `referred`. Rows that cannot be compared with the cluster count as conflicts, and `gaps` gets the reason.
pub fn mark(
    private: &mut Client,
    cluster: &mut Result<Client>,
    tables: &mut [Table],
    at_fork: &BTreeSet<u32>,
    gaps: &mut Vec<String>,
) -> Result<()> {
    private.batch_execute(
        "ANALYZE changes; CREATE TEMP TABLE referred (id bigint, referrer bigint, count bigint); CREATE TEMP TABLE copies (id bigint, count bigint)",
    )?;
    for table in tables.iter_mut() {
        let marked = cluster
            .as_mut()
            .map_err(|error| anyhow!("{error:#}. Name a superuser with -U, and set PGPASSWORD"))
            .and_then(|cluster| mark_table(private, cluster, table, at_fork));
        if let Err(error) = marked {
            gaps.push(format!("the conflicts of {}: {error:#}", table.sql()));
            private.execute(
                "UPDATE changes SET conflict = 'not compared with the cluster' WHERE relation = $1",
                &[&table.oid],
            )?;
        }
    }
    Ok(())
}

fn mark_table(
    private: &mut Client,
    cluster: &mut Client,
    table: &mut Table,
    at_fork: &BTreeSet<u32>,
) -> Result<()> {
    let has_new_columns = table.require_same_definition(cluster, at_fork)?;
    table.read_referrers(cluster)?;
    table.read_triggers(cluster)?;
    // An inserted row that has a unique value of a deleted row is that row after an update. The cluster's index decides what is equal.
    let merge = format!(
        "WITH pair AS (SELECT DISTINCT ON (d.id) d.id AS deletion, d.old, d.old_place, found.id FROM {FOUND}
                       JOIN changes d ON d.new IS NULL AND d.old = value::jsonb AND d.relation = {}),
              merged AS (DELETE FROM changes WHERE id IN (SELECT deletion FROM pair))
         UPDATE changes SET old = pair.old, old_place = pair.old_place FROM pair WHERE changes.id = pair.id",
        table.oid
    );
    for columns in &table.unique {
        let holder = format!(
            "SELECT {} {} AND c.old IS NULL LIMIT 1",
            table.object(),
            equal_rows(table, "c.new", columns)
        );
        evaluate(private, cluster, table, None, &holder, &merge)?;
    }
    evaluate(
        private,
        cluster,
        table,
        None,
        &conflict(table),
        &format!("UPDATE changes SET conflict = value FROM {FOUND} WHERE changes.id = found.id"),
    )?;
    if table.key().is_none() {
        mark_missing_copies(private, cluster, table)?;
    }
    if has_new_columns {
        let [old, new] = ["old", "new"].map(|row| fields(row, &table.fixed_columns()));
        let update = format!(
            "UPDATE changes SET conflict = 'the row may have values in columns that were added since'
             WHERE relation = $1 AND conflict IS NULL AND old IS NOT NULL AND (new IS NULL OR {old} <> {new})"
        );
        private.execute(&update, &[&table.oid])?;
    }
    for (number, referrer) in table.referrers.iter().enumerate() {
        // A changed key would cascade, and a changed identity column needs a deletion.
        let identifying = [table.fixed_columns(), referrer.referenced.clone()].concat();
        let [old, new] = ["c.old", "c.new"].map(|row| fields(row, &identifying));
        let count = format!(
            "SELECT nullif(count(*), 0) {} AND {old} <> {new}",
            referrer.rows(table, |name| table.typed("c.old", name))
        );
        evaluate(
            private,
            cluster,
            table,
            Some(referrer),
            &count,
            &format!("INSERT INTO referred SELECT id, {number}, value::bigint FROM {FOUND}"),
        )?;
    }
    Ok(())
}

/// A table without a key can have equal rows, and each lost deletion needs a row of its own.
fn mark_missing_copies(private: &mut Client, cluster: &mut Client, table: &Table) -> Result<()> {
    let (name, object) = (table.sql(), table.object());
    // One scan serves the whole batch.
    let copies = format!(
        "(SELECT jsonb_object_agg(content, copies) FROM (SELECT {object}::text AS content, count(*) AS copies FROM ONLY {name} t \
          WHERE {object} IN (SELECT value -> 'old' FROM jsonb_array_elements($1::text::jsonb)) GROUP BY 1) present) ->> c.old::text"
    );
    evaluate(
        private,
        cluster,
        table,
        None,
        &copies,
        &format!("INSERT INTO copies SELECT id, value::bigint FROM {FOUND}"),
    )?;
    let update = "UPDATE changes SET conflict = 'the row has been changed or deleted' WHERE id IN (
                      SELECT id FROM (SELECT id, row_number() OVER (PARTITION BY old ORDER BY id) AS needed FROM changes
                                      WHERE relation = $1 AND old IS NOT NULL) lost LEFT JOIN copies USING (id)
                      WHERE needed > coalesce(count, 0))";
    Ok(private.execute(update, &[&table.oid]).map(drop)?)
}

/// Evaluates an expression on the cluster for each change `c`. It may read the table or a referrer. The statement `store` gets the values that are not null, in [`FOUND`].
fn evaluate(
    private: &mut Client,
    cluster: &mut Client,
    table: &Table,
    referrer: Option<&Referrer>,
    expression: &str,
    store: &str,
) -> Result<()> {
    let query = format!(
        "SELECT c.id, ({expression})::text FROM jsonb_to_recordset($1::text::jsonb) c (id bigint, old jsonb, new jsonb)"
    );
    let relations: Vec<String> = referrer.map(Referrer::sql).into_iter().chain([table.regclass()]).collect();
    for_each_batch(private, table, |private, batch| {
        let changes: Vec<_> = batch
            .iter()
            .map(|Change { id, old, new, .. }| json!({ "id": id, "old": old, "new": new }))
            .collect();
        let rows = query_as_owner(cluster, &relations, &query, &json!(changes).to_string())?;
        let (ids, values): (Vec<i64>, Vec<&str>) = rows
            .iter()
            .filter_map(|row| Some((row.get::<_, i64>(0), row.get::<_, Option<&str>>(1)?)))
            .unzip();
        Ok(private.execute(store, &[&ids, &values]).map(drop)?)
    })
}

/// The FROM and WHERE clauses for the rows `t` that equal a JSON object in these columns.
fn equal_rows(table: &Table, object: &str, columns: &[String]) -> String {
    format!(
        "FROM ONLY {} t WHERE {}",
        table.sql(),
        list(columns, " AND ", |name| format!(
            "t.{} {} {}",
            identifier(name),
            table.equality(name),
            table.typed(object, name)
        ))
    )
}

/// The expression for the conflict of the change `c`.
fn conflict(table: &Table) -> String {
    let object = table.object();
    let exists = |row: &str, columns: &[String], condition: &str| {
        format!("EXISTS (SELECT {} AND {condition})", equal_rows(table, &format!("c.{row}"), columns))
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
        None if table.unique.is_empty() => return "NULL".to_owned(),
        None => Vec::new(),
    };
    for columns in &table.unique {
        let is_other = format!("{object} IS DISTINCT FROM c.old");
        cases.push((exists("new", columns, &is_other), format!("key ({}) is in use", columns.join(", "))));
    }
    format!(
        "CASE {} END",
        list(cases, " ", |(condition, reason)| format!("WHEN {condition} THEN {}", literal(&reason)))
    )
}
