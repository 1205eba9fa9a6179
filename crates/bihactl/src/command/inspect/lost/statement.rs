//! The statements that repeat a lost change. The cluster continues to change, so an UPDATE or a DELETE applies only to a row that still
//! has its old values, and stops the script if there is no such row.

use super::compare::{Change, Row};
use super::quote::{identifier, literal};
use super::table::{Column, Table, list, text_of};

/// psql fails unless exactly one row is returned.
const ONE_ROW: &str = r"RETURNING 1 AS changed \gset";

pub fn value<'a>(row: &'a Row, column: &str) -> Option<&'a str> {
    row.get(column)?.as_deref()
}

fn constant(row: &Row, column: &str) -> String {
    value(row, column).map_or("NULL".to_owned(), literal)
}

fn stored(table: &Table) -> impl Iterator<Item = &Column> {
    table.columns.iter().filter(|column| !column.is_generated)
}

/// Each statement is one line.
pub fn statements(table: &Table, change: &Change) -> Vec<String> {
    if let (Some(old), Some(new)) = (&change.old, &change.new) {
        let changed: Vec<&Column> =
            stored(table).filter(|column| old.get(&column.name) != new.get(&column.name)).collect();
        if changed.is_empty() {
            return Vec::new();
        } else if !changed.iter().any(|column| column.is_fixed) {
            let assignments = list(changed, ", ", |column| {
                format!("{} = {}", identifier(&column.name), constant(new, &column.name))
            });
            return vec![format!(
                "UPDATE ONLY {} SET {assignments} WHERE {} {ONE_ROW}",
                table.sql(),
                condition(table, old, new)
            )];
        }
    }
    change
        .old
        .iter()
        .map(|old| delete(table, old))
        .chain(change.new.iter().map(|new| insert(table, new)))
        .collect()
}

fn insert(table: &Table, new: &Row) -> String {
    match stored(table).next() {
        None => format!("INSERT INTO {} DEFAULT VALUES;", table.sql()),
        Some(_) => format!("{} {};", insert_into(table), values(table, new)),
    }
}

/// An INSERT up to its rows.
pub fn insert_into(table: &Table) -> String {
    format!(
        "INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE VALUES",
        table.sql(),
        list(stored(table), ", ", |column| identifier(&column.name))
    )
}

/// One row of an INSERT.
pub fn values(table: &Table, new: &Row) -> String {
    format!("({})", list(stored(table), ", ", |column| constant(new, &column.name)))
}

/// The lost changes of the referencing rows come first, so a cascade could only reach rows that must stay.
fn delete(table: &Table, old: &Row) -> String {
    let (name, mut condition) = (table.sql(), condition(table, old, old));
    if table.key().is_none() {
        condition = format!("ctid = (SELECT ctid FROM ONLY {name} WHERE {condition} LIMIT 1)");
    }
    let guards = list(&table.referrers, "", |referrer| {
        format!(" AND NOT EXISTS (SELECT {})", referrer.rows(table, |column| constant(old, column)))
    });
    format!("DELETE FROM ONLY {name} WHERE {condition}{guards} {ONE_ROW}")
}

/// A cascade from the referenced row may have given a foreign key its new value already.
fn condition(table: &Table, old: &Row, new: &Row) -> String {
    let conditions = table.columns.iter().filter(|column| old.contains_key(&column.name)).map(|column| {
        let [former, next] = [old, new].map(|row| equals(table, column, row));
        let may_cascade =
            former != next && table.foreign_keys.iter().any(|key| key.columns.contains(&column.name));
        if may_cascade { format!("({former} OR {next})") } else { former }
    });
    conditions.reduce(|all, next| all + " AND " + &next).unwrap_or("true".to_owned())
}

/// Values are compared as text, because not every type has an equality operator.
fn equals(table: &Table, column: &Column, row: &Row) -> String {
    let name = identifier(&column.name);
    match value(row, &column.name) {
        // The text of an object identifier type depends on the search path.
        Some(text) if column.type_name.starts_with("reg") && !column.type_name.contains('.') => {
            format!("{name} = {}::{}", literal(text), column.type_name)
        }
        Some(text) if table.key().is_some_and(|key| key.contains(&column.name)) => {
            format!("{name} {} {}", table.equality(&column.name), literal(text))
        }
        Some("") => format!("{} = ''", text_of(&name)),
        Some(text) => format!("concat({name}) = {}", literal(text)),
        None => format!("num_nulls({name}) = 1"),
    }
}
