//! Keeps the code of ordinary roles from running as a superuser. Even a query runs such code: a cast checks a domain's constraints, and
//! the planner evaluates the constant parts of index expressions. SET ROLE is no protection, because any function can undo it.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use tokio_postgres::Row;

use super::quote::{identifier, literal};
use super::sequences::Sequence;
use super::session::session;
use super::table::{Table, list};
use crate::sql::{Client, Login};

/// The first ordinary owner of the relations in `$1`.
const OWNER: &str = "\
SELECT rolname::text FROM unnest($1::text[]) WITH ORDINALITY listed (name, place), pg_class c JOIN pg_roles r ON r.oid = relowner
WHERE c.oid = name::regclass AND NOT rolsuper ORDER BY place LIMIT 1";

/// Runs a query for `(bigint, text)` on the cluster, as the first ordinary owner of these relations. The rollback discards whatever that
/// role's code has left in the session.
pub fn query_as_owner(
    cluster: &mut Client,
    relations: &[String],
    query: &str,
    argument: &str,
) -> Result<Vec<Row>> {
    let mut run = || {
        cluster.batch_execute(&format!(
            "BEGIN; LOCK {} IN ACCESS SHARE MODE",
            list(relations, ", ", |name| format!("ONLY {name}"))
        ))?;
        let Some(owner) = cluster.query_opt(OWNER, &[&relations])? else {
            return cluster.query(query, &[&argument]);
        };
        // A check of the body would analyze the query as this user, and the replica role keeps event triggers from firing.
        cluster.batch_execute(&format!(
            "ROLLBACK; BEGIN READ WRITE; SET LOCAL check_function_bodies = off; SET LOCAL session_replication_role = replica;
             CREATE FUNCTION pg_temp.as_owner(text) RETURNS TABLE (id bigint, value text) LANGUAGE sql SECURITY DEFINER AS {};
             ALTER FUNCTION pg_temp.as_owner(text) OWNER TO {}; SET TRANSACTION READ ONLY",
            literal(query),
            identifier(owner.try_get(0)?)
        ))?;
        cluster.query("SELECT * FROM pg_temp.as_owner($1)", &[&argument])
    };
    let rows = run();
    cluster.batch_execute("ROLLBACK")?;
    Ok(rows?)
}

/// Writes the result of a query for a table of the private server in the format of COPY. No function can be created while that server is
/// a standby, so a table with a [`Table::reader`] is read in a session of that role.
pub fn save_rows(private: &mut Client, login: &Login, table: &Table, query: &str, path: &Path) -> Result<()> {
    let Some(reader) = &table.reader else {
        return Ok(private.batch_execute(&format!("COPY ({query}) TO {}", literal(&path.to_string_lossy())))?);
    };
    let mut client = session(&Login { user: reader.clone(), ..login.clone() })
        .context("its indexes or statistics have code of an ordinary role, so only its owner may read it")?;
    client.batch_execute(&format!(
        r"BEGIN READ ONLY; DECLARE lines CURSOR FOR
          SELECT concat_ws(E'\t', file, place, xid, replace(content::text, '\', '\\')) FROM ({query}) saved (file, place, xid, content)"
    ))?;
    let mut file = BufWriter::new(File::create(path)?);
    loop {
        let rows = client.query("FETCH 500 FROM lines", &[])?;
        if rows.is_empty() {
            return Ok(file.flush()?);
        }
        for row in rows {
            writeln!(file, "{}", row.try_get::<_, &str>(0)?)?;
        }
    }
}

/// The lines of a script that stop a superuser before the code of an ordinary role could run.
pub fn script_guard(tables: &[Table], sequences: &[Sequence]) -> String {
    let names =
        tables.iter().map(Table::regclass).chain(sequences.iter().map(|sequence| sequence.regclass.clone()));
    include_str!("guard.sql").replace("RELATIONS", &list(names, ", ", |name| literal(&name)))
}
