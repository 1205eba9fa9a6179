//! What the catalog says about a table. Rows are handled as JSON objects with the text of each column.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::quote::{identifier, literal, regclass};
use crate::sql::Client;

/// The expression for [`Table::reader`], of `pg_class c`.
const READER: &str = "\
(SELECT rolname FROM pg_roles WHERE oid = relowner AND NOT rolsuper AND EXISTS (
    SELECT FROM (SELECT 'pg_class'::regclass::oid, indexrelid FROM pg_index WHERE indrelid = c.oid
                 UNION ALL SELECT tableoid, oid FROM pg_statistic_ext WHERE stxrelid = c.oid) planned (classid, objid)
    JOIN pg_depend USING (classid, objid)
    JOIN (SELECT tableoid, oid, proowner FROM pg_proc UNION ALL SELECT tableoid, oid, oprowner FROM pg_operator
          UNION ALL SELECT tableoid, oid, typowner FROM pg_type) code (refclassid, refobjid, owner) USING (refclassid, refobjid)
    JOIN pg_roles author ON author.oid = owner WHERE NOT author.rolsuper))";

/// The columns of an index or a constraint, in order.
fn names(table: &str, numbers: &str) -> String {
    format!(
        "ARRAY(SELECT attname FROM unnest({numbers}) WITH ORDINALITY AS listed (number, place), pg_attribute \
         WHERE attrelid = {table} AND attnum = number ORDER BY place)"
    )
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Column {
    pub name: String,
    pub number: i16,
    pub type_name: String,
    /// The type with its length or precision.
    pub declared_type: String,
    /// The equality operator. That of an extension's type, such as citext, is not in the search path.
    pub equality: String,
    pub is_generated: bool,
    /// It is GENERATED ALWAYS AS IDENTITY, so no UPDATE can set it.
    pub is_fixed: bool,
    pub is_required: bool,
}

#[derive(Clone, Debug, Deserialize)]
pub struct ForeignKey {
    /// The [`Table::root`] of the referenced table.
    pub parent: u32,
    pub columns: Vec<String>,
    pub referenced: Vec<String>,
}

/// A foreign key, as the referenced table sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct Referrer {
    /// The [`Table::root`], the schema and the name of the referencing table.
    pub root: u32,
    name: [String; 2],
    pub columns: Vec<String>,
    pub referenced: Vec<String>,
}

impl Referrer {
    /// The FROM and WHERE clauses for the rows that refer to a row, whose values `value_of` gives in SQL.
    pub fn rows(&self, parent: &Table, value_of: impl Fn(&str) -> String) -> String {
        let equal = list(self.columns.iter().zip(&self.referenced), " AND ", |(column, referenced)| {
            format!("r.{} {} {}", identifier(column), parent.equality(referenced), value_of(referenced))
        });
        format!("FROM {} r WHERE {equal}", self.sql())
    }

    /// The qualified name of the referencing table in SQL.
    pub fn sql(&self) -> String {
        list(&self.name, ".", |part| identifier(part))
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Table {
    pub oid: u32,
    /// The partitioned table to which it belongs, or else the table itself.
    pub root: u32,
    pub file: u32,
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
    /// The columns of each unique index that has neither expressions nor a predicate, the primary key first.
    pub unique: Vec<Vec<String>>,
    pub foreign_keys: Vec<ForeignKey>,
    /// It has triggers or rules in the cluster.
    #[serde(skip)]
    pub has_triggers: bool,
    /// Its ordinary owner, if the planning of a query could run an ordinary role's code.
    pub reader: Option<String>,
    /// The foreign keys that refer to it in the cluster.
    #[serde(skip)]
    pub referrers: Vec<Referrer>,
}

impl Table {
    /// The logged tables of users that meet a condition on `pg_class c`.
    pub fn read(client: &mut Client, condition: &str) -> Result<Vec<Table>> {
        let (indexed, referencing, referenced) = (
            names("c.oid", "(indkey::int2[])[:indnkeyatts - 1]"),
            names("c.oid", "conkey"),
            names("confrelid", "confkey"),
        );
        let query = format!(
            "SELECT to_json(answer)::text FROM (
             SELECT c.oid::bigint, coalesce(pg_partition_root(c.oid), c.oid)::bigint AS root, c.relfilenode::bigint AS file,
                    nspname AS schema, relname AS name,
                    ARRAY(SELECT json_build_object(
                              'name', attname, 'number', attnum, 'type_name', format_type(coalesce(nullif(typbasetype, 0), t.oid), -1),
                              'declared_type', format_type(atttypid, atttypmod),
                                'equality', coalesce((SELECT format('OPERATOR(%s.=)', oprnamespace::regnamespace)
                                                      FROM pg_type b JOIN pg_operator ON oprnamespace = b.typnamespace
                                                      WHERE b.oid = coalesce(nullif(t.typbasetype, 0), t.oid) AND b.typtype = 'b'
                                                        AND (oprname, oprleft, oprright) = ('=', b.oid, b.oid)
                                                        AND pg_operator.oid IN (SELECT amopopr FROM pg_amop)), '='),
                                'is_generated', attgenerated <> '', 'is_fixed', attidentity = 'a', 'is_required', attnotnull)
                          FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                          WHERE attrelid = c.oid AND attnum > 0 AND attgenerated <> 'v' ORDER BY attnum) AS columns,
                    ARRAY(SELECT to_json({indexed}) FROM pg_index
                          WHERE indrelid = c.oid AND indisunique AND indisvalid AND indexprs IS NULL AND indpred IS NULL
                          ORDER BY NOT indisprimary, indexrelid) AS unique,
                    ARRAY(SELECT json_build_object('parent', coalesce(pg_partition_root(confrelid), confrelid)::bigint,
                                                   'columns', {referencing}, 'referenced', {referenced})
                          FROM pg_constraint WHERE conrelid = c.oid AND contype = 'f') AS foreign_keys,
                    {READER} AS reader
             FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
             WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 AND ({condition})
             ORDER BY nspname, relname) answer"
        );
        client.query(&query, &[])?.iter().map(|row| Ok(serde_json::from_str(row.try_get(0)?)?)).collect()
    }

    pub fn read_referrers(&mut self, cluster: &mut Client) -> Result<()> {
        let query = format!(
            "SELECT json_build_object('root', coalesce(pg_partition_root(conrelid), conrelid)::bigint,
                                      'name', parse_ident(conrelid::regclass::text), 'columns', {}, 'referenced', {})::text
             FROM pg_constraint WHERE confrelid = $1::text::regclass ORDER BY oid", names("conrelid", "conkey"), names("confrelid", "confkey"));
        for row in cluster.query(&query, &[&self.regclass()])? {
            self.referrers.push(serde_json::from_str(row.try_get(0)?)?);
        }
        Ok(())
    }

    pub fn read_triggers(&mut self, cluster: &mut Client) -> Result<()> {
        self.has_triggers = cluster.query_one(&triggers_of([&*self]), &[])?.get("has_triggers");
        Ok(())
    }

    /// The expression for a field of a JSON object, with the type of that column.
    pub fn typed(&self, object: &str, name: &str) -> String {
        let column = self.columns.iter().find(|column| column.name == name);
        format!("({object} ->> {})::{}", literal(name), column.map_or("text", |column| &column.type_name))
    }

    /// The equality operator for a column.
    pub fn equality(&self, name: &str) -> &str {
        self.columns
            .iter()
            .find(|column| column.name == name && !column.equality.contains("pg_catalog."))
            .map_or("=", |column| &column.equality)
    }

    /// Fails unless the names of this table and of its columns mean the same in the cluster, where a column must also have the same type.
    /// A table that is not among those `at_fork` may have been created again. Returns whether the cluster has further stored columns.
    pub fn require_same_definition(&self, cluster: &mut Client, at_fork: &BTreeSet<u32>) -> Result<bool> {
        let oid: u32 = cluster.query_one("SELECT $1::text::regclass::oid", &[&self.regclass()])?.get(0);
        let is_new = !at_fork.contains(&self.oid) && !at_fork.contains(&oid);
        ensure!(oid == self.oid || is_new, "another table has this name in the cluster");
        let root: u32 =
            cluster.query_one("SELECT coalesce(pg_partition_root($1::oid)::oid, $1)", &[&oid])?.get(0);
        let is_same_root = if is_new { (root == oid) == (self.root == self.oid) } else { root == self.root };
        ensure!(is_same_root, "it was attached to or detached from a partitioned table");
        let query = "SELECT attname::text, format_type(atttypid, atttypmod), attnum, attgenerated <> '' FROM pg_attribute \
                     WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped";
        let mut has_more = false;
        for row in cluster.query(query, &[&oid])? {
            let (name, present): (&str, &str) = (row.try_get(0)?, row.try_get(1)?);
            let Some(column) = self.columns.iter().find(|column| column.name == name) else {
                has_more |= !row.get::<_, bool>(3);
                continue;
            };
            ensure!(
                column.declared_type == present,
                "column {} has the type {present} in the cluster",
                identifier(name)
            );
            ensure!(
                is_new || column.number == row.get::<_, i16>(2),
                "another column has the name {} in the cluster",
                identifier(name)
            );
        }
        Ok(has_more)
    }

    /// The identity columns that no UPDATE can set, so that their change needs a deletion.
    pub fn fixed_columns(&self) -> Vec<String> {
        self.columns.iter().filter(|column| column.is_fixed).map(|column| column.name.clone()).collect()
    }

    /// Its qualified name in SQL.
    pub fn sql(&self) -> String {
        format!("{}.{}", identifier(&self.schema), identifier(&self.name))
    }

    /// Its qualified name as a value of the type regclass.
    pub fn regclass(&self) -> String {
        regclass([&self.schema, &self.name])
    }

    /// The columns that identify a row.
    pub fn key(&self) -> Option<&[String]> {
        let is_required =
            |name: &String| self.columns.iter().any(|column| column.name == *name && column.is_required);
        self.unique.iter().find(|names| names.iter().all(is_required)).map(Vec::as_slice)
    }

    /// The expression for the row of the alias `t` as a JSON object.
    pub fn object(&self) -> String {
        let names = self.columns.iter().map(|column| &column.name);
        let texts = list(names.clone(), ", ", |name| text_of(&format!("t.{}", identifier(name))));
        format!(
            "jsonb_object(ARRAY[{}]::text[], ARRAY[{texts}]::text[])",
            list(names, ", ", |name| literal(name))
        )
    }
}

/// The query for the enabled triggers and rules of these tables: whether there are any, and the commands that disable and enable them.
pub fn triggers_of<'a>(tables: impl IntoIterator<Item = &'a Table>) -> String {
    include_str!("triggers.sql")
        .trim_end()
        .replace("RELATIONS", &list(tables, ", ", |table| literal(&table.regclass())))
}

/// Unlike a cast, format() always uses the type's output function. IS NULL would also be true for a row of nulls.
pub fn text_of(column: &str) -> String {
    format!("CASE WHEN num_nulls({column}) = 0 THEN format('%s', {column}) END")
}

/// The expression for some fields of a JSON object.
pub fn fields(object: &str, names: &[String]) -> String {
    format!("jsonb_build_array({})", list(names, ", ", |name| format!("{object} -> {}", literal(name))))
}

pub fn list<T>(items: impl IntoIterator<Item = T>, separator: &str, text: impl FnMut(T) -> String) -> String {
    items.into_iter().map(text).collect::<Vec<_>>().join(separator)
}

/// Puts referenced tables before the tables that refer to them, as far as cycles allow.
pub fn sort_parents_first(tables: &mut Vec<Table>) {
    let mut remaining = std::mem::take(tables);
    while !remaining.is_empty() {
        let roots: BTreeSet<u32> = remaining.iter().map(|table| table.root).collect();
        let is_ready = |table: &mut Table| {
            table.foreign_keys.iter().all(|key| key.parent == table.root || !roots.contains(&key.parent))
        };
        let ready: Vec<Table> = remaining.extract_if(.., is_ready).collect();
        tables.extend(if ready.is_empty() { vec![remaining.remove(0)] } else { ready });
    }
}

/// The first of these sorted tables, and the further tables that form a cycle of foreign keys with it. `None` if it is in no cycle.
pub fn cycle_at_start(tables: &[Table]) -> Option<&[Table]> {
    let last_parent = |table: &Table| {
        tables.iter().rposition(|other| table.foreign_keys.iter().any(|key| key.parent == other.root))
    };
    let mut end = last_parent(tables.first()?)?;
    while let Some(further) = tables[..=end].iter().filter_map(last_parent).max().filter(|last| *last > end) {
        end = further;
    }
    Some(&tables[..=end])
}
