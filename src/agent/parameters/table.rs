//! The table `biha.parameter_versions`. All functions need a transaction in biha_db.

use biha_core::{Diagnostic, WallTime};
use pgrx::{Spi, spi};

use super::MESSAGE_PREFIX;
use crate::board;
use crate::pg::text::Text;
use crate::pg::xact;
use crate::settings::parameters::Parameters;

const EXISTS: &str = "SELECT pg_catalog.to_regclass('biha.parameter_versions') IS NOT NULL";
const NEWEST: &str =
    "SELECT version, parameters::pg_catalog.text FROM biha.parameter_versions ORDER BY version DESC LIMIT 1";

/// A row of the table.
pub struct Version {
    /// 0 stands for the empty table.
    pub number: i32,
    /// The parameters, or why the row cannot be read.
    pub parameters: Result<Parameters, Diagnostic>,
}

impl Version {
    fn of(mut rows: spi::SpiTupleTable<'_>) -> spi::Result<Version> {
        let Some(row) = rows.next() else { return Ok(Version::none()) };
        let json: Text = row.get(2)?.unwrap_or_default();
        Ok(Version { number: row.get(1)?.unwrap_or(0), parameters: Parameters::from_json(json.as_bytes()) })
    }

    fn none() -> Version {
        Version { number: 0, parameters: Ok(Parameters::default()) }
    }
}

/// The current version. The SQL objects of older releases have no table.
pub fn newest() -> spi::Result<Version> {
    Spi::connect(|client| match client.select(EXISTS, None, &[])?.first().get_one()? {
        Some(true) => Version::of(client.select(NEWEST, None, &[])?),
        _ => Ok(Version::none()),
    })
}

/// An earlier version, or version 0 if there is no such row.
pub fn numbered(number: i32) -> spi::Result<Version> {
    let sql = "SELECT version, parameters::pg_catalog.text FROM biha.parameter_versions WHERE version = $1";
    Spi::connect(|client| Version::of(client.select(sql, None, &[number.into()])?))
}

/// The current version, which other transactions cannot replace until this one ends. Readers are not blocked.
pub fn newest_for_update() -> spi::Result<Version> {
    Spi::connect_mut(|client| {
        client.update("LOCK TABLE biha.parameter_versions IN EXCLUSIVE MODE", None, &[])?;
        // Unlike `select`, this takes a new snapshot, which sees the change of the lock's last holder.
        Version::of(client.update(NEWEST, None, &[])?)
    })
}

/// Adds a version, and tells all nodes.
pub fn insert(number: i32, parameters: &Parameters) -> spi::Result<()> {
    Spi::run_with_args(
        "INSERT INTO biha.parameter_versions (version, parameters) VALUES ($1, $2::pg_catalog.jsonb)",
        &[number.into(), Text(parameters.to_json()).into()],
    )?;
    // A subtransaction's ID would not do: it may abort while an earlier change in the same transaction remains.
    let transaction = xact::top_id();
    Spi::run_with_args(
        "SELECT pg_catalog.pg_logical_emit_message(true, $1, $2)",
        &[MESSAGE_PREFIX.to_string_lossy().into_owned().into(), transaction.to_string().into()],
    )?;
    board::parameters::announce(transaction);
    Ok(())
}

/// When the current version was stored; `None` if there is no version.
pub fn changed_at() -> spi::Result<Option<WallTime>> {
    let sql = "SELECT (SELECT (extract(epoch FROM changed_at) * 1000000)::pg_catalog.int8 FROM biha.parameter_versions ORDER BY version DESC LIMIT 1)";
    Spi::connect(|client| client.select(sql, None, &[])?.first().get_one())
}

/// The earlier version that an operator has put in the place of the current version without a transaction.
pub fn rolled_back() -> spi::Result<Option<Version>> {
    match board::incidents::current().rollback {
        Some(request) if newest()?.number > 0 && changed_at()? == Some(request.replaces) => {
            numbered(request.version).map(Some)
        }
        _ => Ok(None),
    }
}

/// Stores that version again.
pub fn store_rollback() -> spi::Result<()> {
    let current = newest_for_update()?;
    match rolled_back()? {
        Some(Version { parameters: Ok(parameters), .. }) => {
            insert(current.number.saturating_add(1), &parameters)
        }
        _ => Ok(()),
    }
}
