//! The queries with which the worker examines and restarts the members' servers, including its own.

use std::collections::BTreeMap;
use std::time::Duration;

use biha_core::{JobStep, NodeId, RunningSetting, StartSettings, Term, WallTime};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::next::JobError;
use crate::health::service_test;
use crate::members::call::{Member, Waiter};
use crate::members::request::Rows;
use crate::pg::processes::wait;

/// How long a query may take, which may include a trial start.
const TIMEOUT: Duration = Duration::from_secs(35);
/// The server's start as a [`WallTime`].
const START_TIME: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

/// The rows of queries that run in one session.
fn ask<Row: DeserializeOwned>(id: NodeId, queries: &[&str]) -> Result<Vec<Row>, JobError> {
    Member::with_id(id, "biha_schedule")
        .and_then(|member| {
            member.call(&Rows::of(queries), TIMEOUT, Waiter::Worker(&mut wait::stop_requested))
        })
        .map_err(|error| JobError::Temporary(format!("could not query node {id}: {error}")))
}

fn value_of<T: DeserializeOwned>(id: NodeId, expression: &str) -> Result<T, JobError> {
    #[derive(Deserialize)]
    struct Row<T> {
        value: T,
    }
    let row = ask::<Row<T>>(id, &[&format!("SELECT {expression} AS value")])?.pop();
    row.map(|row| row.value).ok_or_else(|| JobError::Temporary(format!("node {id} has returned no row")))
}

pub fn start_time(id: NodeId) -> Result<WallTime, JobError> {
    value_of(id, START_TIME)
}

/// Makes a trial start.
pub fn check_start(id: NodeId) -> Result<(), JobError> {
    match value_of::<String>(id, "current_setting('biha.start_errors')")? {
        errors if errors.is_empty() => Ok(()),
        errors => Err(JobError::Final(format!("node {id}: {errors}"))),
    }
}

/// Restarts a follower, unless it has restarted since the step was recorded or knows of a later leader. So the call can be repeated.
pub fn restart(step: JobStep, term: Term) -> Result<(), JobError> {
    let call = format!(
        "CASE WHEN {START_TIME} = {} AND EXISTS (SELECT FROM biha.status() WHERE term = {term}) THEN biha.restart() ELSE false END",
        step.server_start
    );
    value_of::<bool>(step.node, &call).map(drop)
}

/// How many bytes of WAL each standby of this leader has not replayed, as far as that can be found out.
pub fn replay_lags(leader: NodeId) -> BTreeMap<NodeId, i64> {
    #[derive(Deserialize)]
    struct Row {
        name: String,
        lag: i64,
    }
    const QUERY: &str = "SELECT application_name AS name, (pg_current_wal_lsn() - replay_lsn)::bigint AS lag \
                         FROM pg_stat_replication WHERE replay_lsn IS NOT NULL";
    let rows = ask::<Row>(leader, &[QUERY]).unwrap_or_default();
    rows.iter().filter_map(|row| Some((NodeId::from_server_name(&row.name)?, row.lag))).collect()
}

/// Would a restart change a setting of this server?
pub fn has_pending_settings(id: NodeId) -> Result<bool, JobError> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Row {
        Running { name: String, value: String, differs_from_files: bool, is_from_command_line: bool },
        InFile { name: String, value: String },
        HeldBack { held_back: String },
    }
    // Only the values that matter are read. Others may be long, or in any encoding.
    const IN_FILES: &str = "SELECT name, value FROM biha.file_settings() WHERE starts_with(name, 'max_')";
    const RUNNING: &str = "SELECT name, CASE WHEN starts_with(name, 'max_') THEN setting ELSE '' END AS value, \
                                  pending_restart AS differs_from_files, source = 'command line' AS is_from_command_line \
                           FROM pg_settings WHERE pending_restart OR starts_with(name, 'max_')";
    const HELD_BACK: &str = "SELECT current_setting('biha.waiting_settings') AS held_back";
    // Reading the files marks the settings that differ from them, so it comes first.
    let rows: Vec<Row> = ask(id, &[IN_FILES, RUNNING, HELD_BACK])?;
    let (mut running, mut in_files, mut waiting) = (BTreeMap::new(), BTreeMap::new(), "");
    for row in &rows {
        match *row {
            Row::Running { ref name, ref value, differs_from_files, is_from_command_line } => {
                running.insert(
                    name.as_str(),
                    RunningSetting { value, differs_from_files, is_from_command_line },
                );
            }
            Row::InFile { ref name, ref value } => {
                in_files.insert(name.as_str(), value.as_str());
            }
            Row::HeldBack { ref held_back } => waiting = held_back.as_str(),
        }
    }
    let settings = StartSettings { running, in_files: Some(in_files), held_back: waiting };
    Ok(!settings.pending_restart().is_empty())
}

/// Requires a restarted server to pass the service test, apart from the parts that this server fails too.
pub fn check_service(id: NodeId) -> Result<(), JobError> {
    #[derive(Deserialize)]
    struct Row {
        part: String,
        error: String,
    }
    let (excused, failures) =
        (service_test::failures(), ask::<Row>(id, &["SELECT part, error FROM biha.check_service()"])?);
    match failures.into_iter().rfind(|failure| !excused.contains_key(&failure.part)) {
        None => Ok(()),
        Some(Row { part, error }) if part == "parameters" => {
            Err(JobError::Final(format!("node {id}: {error}")))
        }
        Some(Row { error, .. }) => Err(JobError::Temporary(format!("node {id}: {error}"))),
    }
}
