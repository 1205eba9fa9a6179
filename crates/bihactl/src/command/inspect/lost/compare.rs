//! Compares a database at the fork and at the end of the lost WAL. The result is the temporary table `changes` on the private server, so
//! bihactl keeps no row's values in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use biha_core::{Diagnostic, failure};

use super::copy::WorkingCopy;
use super::privileges::save_rows;
use super::quote::literal;
use super::records::Records;
use super::row_history::RelationFile;
use super::session::session;
use super::table::{Table, fields, list};
use crate::sql::{Client, Login};

/// `old` is null for an inserted row, and `new` for a deleted row. `unchanged` has the rows that got their old values back.
/// The role keeps event triggers from firing.
const TABLES: &str = "\
SET session_replication_role = replica;
SET temp_tablespaces = '';
CREATE TEMP TABLE changes (id bigserial PRIMARY KEY, relation oid, root oid, old jsonb, new jsonb, conflict text, old_place tid, new_place tid, new_xid bigint);
CREATE TEMP TABLE unchanged (relation oid, old_place tid, new_place tid, new_xid bigint);
CREATE INDEX ON changes (relation, id);
CREATE INDEX ON changes USING hash (old) WHERE new IS NULL;
CREATE TEMP TABLE at_fork (file oid, place tid, xid bigint, content jsonb);
CREATE TEMP TABLE at_end (LIKE at_fork)";

/// The OID and the name of each database that may have changed.
pub fn databases(login: &Login, records: &Records) -> Result<Vec<(u32, String)>> {
    let rows =
        login.connect()?.query("SELECT oid, datname::text, datallowconn FROM pg_database ORDER BY 2", &[])?;
    let changed = rows.iter().filter(|row| {
        records.is_unbounded && row.get(2)
            || records.blocks.keys().any(|file| file.database == row.get::<_, u32>(0))
    });
    changed.map(|row| Ok((row.get(0), row.try_get(1)?))).collect()
}

/// The file numbers of a database in which rows were changed, as an SQL array.
fn changed_files(records: &Records, database: u32) -> String {
    let files = records.blocks.keys().chain(&records.removed).filter(|file| file.database == database);
    format!("'{{{}}}'::oid[]", list(files, ",", |file| file.number.to_string()))
}

/// The changed system catalogs and materialized views, without the planner's statistics.
fn other_relations(client: &mut Client, records: &Records, database: u32) -> Result<Option<String>> {
    let query = format!(
        "SELECT string_agg(oid::regclass::text, ', ' ORDER BY relname) FROM pg_class \
         WHERE (relkind = 'm' OR relkind = 'r' AND oid < 16384) AND relname NOT IN ('pg_statistic', 'pg_statistic_ext_data') \
         AND relisshared = ({database} = 0) AND pg_relation_filenode(oid) = ANY ({})",
        changed_files(records, database)
    );
    Ok(client.query_one(&query, &[])?.try_get(0)?)
}

pub fn shared_catalogs(login: &Login, records: &Records) -> Result<Option<String>> {
    let names = other_relations(&mut session(login)?, records, 0)?;
    Ok(names.map(|names| format!("DDL for roles, databases or tablespaces, which has changed {names}")))
}

/// The query for the rows of a table that may have changed.
fn rows_of(table: &Table, records: &Records, database: u32, is_whole: bool) -> String {
    let file = RelationFile { database, number: table.file };
    let select = format!(
        "SELECT {}::oid, t.ctid, t.xmin::text::bigint, {} FROM ONLY {} t",
        table.file,
        table.object(),
        table.sql()
    );
    match records
        .blocks
        .get(&file)
        .filter(|_| !is_whole && !records.is_unbounded && !records.removed.contains(&file))
    {
        // OFFSET keeps the subquery apart, so that it scans one block at a time.
        Some(blocks) => format!(
            "SELECT found.* FROM unnest('{{{}}}'::bigint[]) changed (block), \
             LATERAL ({select} WHERE t.ctid >= format('(%s,0)', changed.block)::tid AND t.ctid < format('(%s,0)', changed.block + 1)::tid OFFSET 0) found",
            list(blocks, ",", u32::to_string)
        ),
        None => select,
    }
}

/// A database at the fork.
#[derive(Default)]
pub struct Before {
    /// The file number of every table, by OID.
    files: BTreeMap<u32, u32>,
    /// The tables that may have changed, each with the file that has its rows.
    saved: BTreeMap<u32, (Table, Result<PathBuf, Diagnostic>)>,
}

impl Before {
    /// The OIDs of all tables.
    pub fn tables(&self) -> BTreeSet<u32> {
        self.files.keys().copied().collect()
    }

    pub fn save(login: &Login, database: u32, copy: &WorkingCopy<'_>) -> Result<Before> {
        let (mut client, records) = (session(login)?, &copy.records);
        let files = client.query("SELECT oid, relfilenode FROM pg_class WHERE relkind = 'r'", &[])?;
        let mut before =
            Before { files: files.iter().map(|row| (row.get(0), row.get(1))).collect(), ..Before::default() };
        for table in Table::read(
            &mut client,
            &format!("{} OR relfilenode = ANY ({})", records.is_unbounded, changed_files(records, database)),
        )? {
            let path = copy.directory.path().join(format!("{database}-{}", table.oid));
            let rows = match !copy.is_exact
                && records.removed.contains(&RelationFile { database, number: table.file })
            {
                true => Err("its former file is gone; use --from-backup".into()),
                false => {
                    save_rows(&mut client, login, &table, &rows_of(&table, records, database, false), &path)
                        .map_err(|error| failure!("{error:#}"))
                }
            };
            before.saved.insert(table.oid, (table, rows.map(|()| path)));
        }
        Ok(before)
    }

    /// Fills `changes`. Returns the tables that have any, and the files of the tables that were compared and not rewritten.
    /// `gaps` gets what cannot be recovered.
    pub fn compare(
        mut self,
        client: &mut Client,
        login: &Login,
        database: u32,
        copy: &WorkingCopy<'_>,
        gaps: &mut Vec<String>,
    ) -> Result<(Vec<Table>, BTreeSet<u32>)> {
        let records = &copy.records;
        let catalogs = other_relations(client, records, database)?;
        gaps.extend(catalogs.map(|names| {
            format!(
                "DDL (possibly for temporary tables only), large objects or materialized views, in {names}"
            )
        }));
        let condition = format!(
            "c.oid = ANY ('{{{}}}') OR c.oid <> ALL ('{{{}}}')",
            list(self.saved.keys(), ",", u32::to_string),
            list(self.files.keys(), ",", u32::to_string)
        );
        client.batch_execute(TABLES)?;
        let (mut changed, mut recovered) = (Vec::new(), BTreeSet::new());
        for table in Table::read(client, &condition)? {
            let (name, (former, saved)) = (table.sql(), self.saved.remove(&table.oid).unzip());
            match &former {
                None => gaps.push(format!("the definition of the new table {name}")),
                Some(former) if (former.sql(), &former.columns) != (table.sql(), &table.columns) => {
                    gaps.push(format!("the changed definition of table {name}"))
                }
                Some(_) => {}
            }
            if !copy.is_exact
                && former.is_some()
                && records.vacuumed.contains(&RelationFile { database, number: table.file })
            {
                gaps.push(format!("the rows of {name} that were vacuumed after the fork: changes can be missing, and updates can appear as insertions; use --from-backup"));
            }
            let rows = rows_of(&table, records, database, self.files.get(&table.oid) != Some(&table.file));
            match saved.transpose().and_then(|saved| {
                let at_end = copy.directory.path().join("at_end");
                save_rows(client, login, &table, &rows, &at_end)
                    .and_then(|()| difference(client, &table, saved.as_deref(), &at_end))
                    .map_err(|error| failure!("{error:#}"))
            }) {
                Ok(count) => {
                    recovered.extend(
                        self.files
                            .get(&table.oid)
                            .is_none_or(|file| *file == table.file)
                            .then_some(table.file),
                    );
                    changed.extend((count > 0).then_some(table));
                }
                Err(reason) => gaps.push(format!("the rows of {name}: {reason}")),
            }
        }
        gaps.extend(self.saved.values().map(|(table, _)| format!("the removal of table {}", table.sql())));
        Ok((changed, recovered))
    }
}

/// Pairs the row versions that exist in only one state by their key. Without a key, equal rows are paired, so that an update appears as
/// a deletion and an insertion. Returns the number of changes.
fn difference(client: &mut Client, table: &Table, at_fork: Option<&Path>, at_end: &Path) -> Result<u64> {
    let load = |name, path: &Path| format!("COPY {name} FROM {};", literal(&path.to_string_lossy()));
    let (fork, end) = (at_fork.map(|path| load("at_fork", path)).unwrap_or_default(), load("at_end", at_end));
    client.batch_execute(&format!("TRUNCATE at_fork, at_end; {fork} {end} ANALYZE at_fork, at_end"))?;
    let key = table.key().map_or("content".to_owned(), |names| fields("content", names));
    let only_in = |own, other| {
        format!(
            "SELECT *, {key} AS key, row_number() OVER (PARTITION BY {key}) AS copy FROM {own} a \
             WHERE NOT EXISTS (SELECT FROM {other} b WHERE (a.file, a.place, a.xid) = (b.file, b.place, b.xid))"
        )
    };
    // The conversion fails for a value that the output could not hold, so that only this table is missing from it.
    let insert = format!(
        "WITH pairs AS (SELECT o.content AS old, n.content AS new, o.place AS old_place, n.place AS new_place, n.xid \
                        FROM ({}) o FULL JOIN ({}) n USING (key, copy)), \
              restored AS (INSERT INTO unchanged SELECT $1, old_place, new_place, xid FROM pairs WHERE old = new) \
         INSERT INTO changes (relation, root, old, new, old_place, new_place, new_xid) SELECT $1, $2, old, new, old_place, new_place, xid FROM pairs \
         WHERE old IS DISTINCT FROM new AND convert_to(concat(old, new), 'UTF8') <> '' ORDER BY xid, new_place, old_place DESC",
        only_in("at_fork", "at_end"),
        only_in("at_end", "at_fork")
    );
    Ok(client.execute(&insert, &[&table.oid, &table.root])?)
}

/// A lost change of one row.
pub struct Change {
    pub id: i64,
    pub old: Option<Row>,
    pub new: Option<Row>,
    pub conflict: Option<String>,
}

/// The text of each column, by name.
pub type Row = BTreeMap<String, Option<String>>;

/// Visits the changes of a table in batches.
pub fn for_each_batch(
    client: &mut Client,
    table: &Table,
    mut visit: impl FnMut(&mut Client, &[Change]) -> Result<()>,
) -> Result<()> {
    const BATCH: &str = "SELECT id, old::text, new::text, conflict FROM changes WHERE relation = $1 AND id > $2 ORDER BY id LIMIT 500";
    let mut last = 0_i64;
    loop {
        let read = |row: &tokio_postgres::Row| {
            let [old, new] =
                [1, 2].map(|column| row.get::<_, Option<&str>>(column).map(serde_json::from_str).transpose());
            Ok(Change { id: row.get(0), old: old?, new: new?, conflict: row.get(3) })
        };
        let batch: Vec<Change> =
            client.query(BATCH, &[&table.oid, &last])?.iter().map(read).collect::<Result<_>>()?;
        let Some(end) = batch.last() else { return Ok(()) };
        last = end.id;
        visit(client, &batch)?;
    }
}
