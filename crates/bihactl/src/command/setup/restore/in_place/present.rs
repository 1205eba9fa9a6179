//! Gives the copy what biha keeps in the database, and what must not go back in time.

use anyhow::Result;

use super::preflight::{Leader, SUBSCRIPTIONS};
use crate::sql::{self, Client, Created, Login, Objects, server_error, superuser_session};

/// The tables with the cluster parameters, the client rules and the callbacks.
const TABLES: [&str; 2] = ["biha.parameter_versions", "biha.callbacks"];

/// The leader's session locks those tables until the installation ends that session. `login` reaches the copy.
pub fn carry_over(leader: &mut Leader, login: &Login) -> Result<()> {
    let in_database = |name: &str| superuser_session(&Login { dbname: name.to_owned(), ..login.clone() });
    let mut session = superuser_session(login)?;
    // A copy from before the conversion has none of biha's objects.
    if session.query_opt("SELECT FROM pg_database WHERE datname = 'biha_db'", &[])?.is_some() {
        let mut biha_db = in_database("biha_db")?;
        if biha_db.query_opt("SELECT FROM pg_extension WHERE extname = 'biha'", &[])?.is_some() {
            run(&mut biha_db, "ALTER EXTENSION biha UPDATE")?;
        }
    }
    // With an outdated password, no follower could connect, and a synchronous leader would never accept writes.
    sql::create_objects(&Objects { login, password: &leader.password }, &mut Created::default())?;

    run(&mut leader.session, &format!("BEGIN; LOCK TABLE {} IN EXCLUSIVE MODE", TABLES.join(", ")))?;
    let mut biha_db = in_database("biha_db")?;
    run(&mut biha_db, biha_core::HIDE_PARAMETERS)?;
    for table in TABLES {
        let query = format!("SELECT coalesce(json_agg(stored), '[]')::text FROM {table} stored");
        let rows: String = leader.session.query_one(&query, &[])?.get(0);
        run(&mut biha_db, &format!("DELETE FROM {table}"))?;
        let insert = format!(
            "INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, $1::text::json)"
        );
        biha_db.execute(&insert, &[&rows]).map_err(|error| server_error(&error))?;
    }
    let last_id: i64 = leader.session.query_one("SELECT last_value FROM biha.callbacks_id_seq", &[])?.get(0);
    biha_db.execute("SELECT setval('biha.callbacks_id_seq', $1)", &[&last_id])?;

    // A subscription would continue at its publisher's position, and silently skip the rows in between.
    for row in session.query(SUBSCRIPTIONS, &[])? {
        let mut database = in_database(row.try_get(1)?)?;
        let name: &str = row.try_get(0)?;
        let statement: String =
            database.query_one("SELECT format('ALTER SUBSCRIPTION %I DISABLE', $1::text)", &[&name])?.get(0);
        run(&mut database, &statement)?;
    }
    Ok(())
}

fn run(session: &mut Client, statements: &str) -> Result<()> {
    session.batch_execute(statements).map_err(|error| server_error(&error))
}
