//! What an existing server is asked before it becomes a node.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use anyhow::Result;
use tokio_postgres::Row;

use crate::sql::{Client, server_error};

/// What only the running server knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningServer {
    pub data_directory: PathBuf,
    pub config_file: PathBuf,
    pub standby: bool,
    /// A standby is connected, or has a replication slot.
    pub has_standbys: bool,
    pub superuser: bool,
    /// What was set on its command line, which wins over its files.
    pub command_line: Vec<(String, String)>,
}

pub fn running_server(client: &mut Client) -> Result<RunningServer> {
    // Everybody may see this. Some of the settings below are hidden from users who are no superusers.
    let superuser = "SELECT rolsuper FROM pg_roles WHERE rolname = current_user";
    let superuser: bool = one(client, superuser)?.try_get(0)?;
    if !superuser {
        return Ok(RunningServer::default());
    }
    // Paths have no encoding, but the server takes them for text in the database's.
    let paths = "SELECT convert_to(current_setting('data_directory'), getdatabaseencoding()),
       convert_to(current_setting('config_file'), getdatabaseencoding()), pg_is_in_recovery(),
       EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'walsender' AND datid IS NULL)
       OR EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')";
    let paths = one(client, paths)?;
    let path = |column| Ok::<_, tokio_postgres::Error>(OsString::from_vec(paths.try_get(column)?).into());
    let query =
        "SELECT name, current_setting(name) FROM pg_settings WHERE source = 'command line' ORDER BY name";
    let command_line = all(client, query)?;
    Ok(RunningServer {
        data_directory: path(0)?,
        config_file: path(1)?,
        standby: paths.try_get(2)?,
        has_standbys: paths.try_get(3)?,
        superuser,
        command_line: command_line
            .iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect::<Result<_>>()?,
    })
}

/// Lines of pg_hba.conf, as it is now, with which no server starts.
pub fn hba_mistakes(client: &mut Client) -> Result<Vec<(i32, String)>> {
    // A line with a type was parsed. Its error is only a remark, such as that "hostssl" cannot match while ssl is off.
    let query = "SELECT line_number, error FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL \
                 ORDER BY line_number";
    all(client, query)?.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
}

fn one(client: &mut Client, query: &str) -> Result<Row> {
    client.query_one(query, &[]).map_err(|e| server_error(&e))
}

fn all(client: &mut Client, query: &str) -> Result<Vec<Row>> {
    client.query(query, &[]).map_err(|e| server_error(&e))
}

/// The databases that allow connections.
pub fn databases(client: &mut Client) -> Result<Vec<String>> {
    let query =
        "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY oid";
    // A name that is not valid UTF-8 cannot be read, and is left out.
    Ok(all(client, query)?.iter().filter_map(|row| row.try_get(0).ok()).collect())
}
