//! The versions of the cluster parameters.

use std::time::Duration;

use anyhow::{Context, Error, Result};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::{Client, SqlError, describe, is_loss};
use crate::conf::Parameters;
use crate::hint::bihactl;
use crate::outcome::{Advice, failed, refused};

/// How long the trial starts on all nodes may take, and the wait for another change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

const VERSIONS: &str = r#"
SELECT version, to_char(changed_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), author, parameters::text
FROM biha.parameter_versions"#;

/// One version. The default is version 0, which precedes the first change and has no parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    pub number: i32,
    /// In ISO 8601 format.
    pub changed_at: String,
    pub author: String,
    pub parameters: Parameters,
}

pub fn current(client: &mut Client) -> Result<Version> {
    let row = client.query_opt(&format!("{VERSIONS} ORDER BY version DESC LIMIT 1"), &[]).map_err(explain)?;
    Ok(row.as_ref().map(version).transpose()?.unwrap_or_default())
}

pub fn numbered(client: &mut Client, number: i32) -> Result<Version> {
    match client.query_opt(&format!("{VERSIONS} WHERE version = $1"), &[&number]).map_err(explain)? {
        Some(row) => version(&row),
        None if number == 0 => Ok(Version::default()),
        None => Err(refused(format!("there is no version {number} of the cluster parameters"))
            .hint(format!("To list the versions: {}", bihactl("settings history")))),
    }
}

/// All versions, the oldest first.
pub fn history(client: &mut Client) -> Result<Vec<Version>> {
    client.query(&format!("{VERSIONS} ORDER BY version"), &[]).map_err(explain)?.iter().map(version).collect()
}

/// The names that PostgreSQL would refuse in a configuration file. It accepts any name with a dot, unless a library has reserved the prefix.
pub fn unknown_names(client: &mut Client, names: &[&str]) -> Result<Vec<String>> {
    let not_listed = "SELECT unnest($1::text[]) EXCEPT SELECT lower(name) FROM pg_settings ORDER BY 1";
    let mut unknown = Vec::new();
    for row in client.query(not_listed, &[&names]).map_err(explain)? {
        let name: String = row.get(0);
        // pg_settings omits former names, and the parameters that this role may not read. The statement resets the value until it ends.
        let Err(error) = client.query("SELECT set_config($1, NULL, true)", &[&name]) else { continue };
        match error.code() {
            Some(&SqlState::UNDEFINED_OBJECT | &SqlState::INVALID_NAME) => unknown.push(name),
            Some(&SqlState::INSUFFICIENT_PRIVILEGE | &SqlState::CANT_CHANGE_RUNTIME_PARAM) => {}
            _ => return Err(explain(error)),
        }
    }
    Ok(unknown)
}

/// Begins a transaction that excludes other changes, and returns the current version.
pub fn begin(client: &mut Client) -> Result<Version> {
    client.set_timeout(CHANGE_TIMEOUT)?;
    client.batch_execute(biha_core::HIDE_PARAMETERS).map_err(explain)?;
    client.batch_execute("BEGIN; LOCK TABLE biha.parameter_versions IN EXCLUSIVE MODE").map_err(explain)?;
    current(client)
}

/// Has the members check the parameters, and stores them in the transaction. Returns whether they differ from the current ones.
pub fn apply(client: &mut Client, parameters: &Parameters) -> Result<bool> {
    let json = parameters.json().to_string();
    Ok(client.query_one("SELECT biha.apply_parameters($1::text::jsonb)", &[&json]).map_err(explain)?.get(0))
}

pub fn commit(client: &mut Client) -> Result<()> {
    client.batch_execute("COMMIT").map_err(|error| {
        failed(format!("the change may or may not have been made: {}", describe(&error)))
            .hint("Repeat the command.")
    })
}

pub fn roll_back(client: &mut Client) -> Result<()> {
    client.batch_execute("ROLLBACK").map_err(explain)
}

fn version(row: &Row) -> Result<Version> {
    let number = row.get(0);
    let parameters = Parameters::from_json(row.get(3))
        .with_context(|| format!("version {number} in biha.parameter_versions is invalid"))?;
    Ok(Version { number, changed_at: row.get(1), author: row.get(2), parameters })
}

fn explain(error: SqlError) -> Error {
    if error.as_db_error().is_none() || is_loss(&error) { error.into() } else { refused(describe(&error)) }
}
