//! `bihactl cluster show-config`.

use anyhow::Result;
use clap::Args;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::{self, Connect};
use crate::sql::server_error;
use crate::terminal::render::aligned;
use crate::ui;

/// The columns that are about one node. All others are the same in each row.
const OF_NODES: [&str; 10] =
    ["id", "host", "port", "biha_port", "mode", "priority", "can_be_leader", "can_vote", "joining", "site"];
/// `biha.config()` never gets further columns, so the later cluster settings are read from pg_settings. These read-only settings are states.
const STATES: &str = "'archive_behind', 'data_standings', 'replaced_data_bytes', 'replay_waits_for', 'round_trips', 'sites', 'sync_sites_behind', \
    'sync_sites_now', 'unverified_nodes', 'waiting_settings', 'wal_sources'";
const NODES: &str = "SELECT *, nullif(current_setting('biha.sites', true), '')::json ->> id::text AS site FROM biha.config() ORDER BY id";

/// Show the cluster settings, both cluster-wide and per node.
#[derive(Debug, Args)]
pub struct ShowConfig {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
}

pub fn run(args: &ShowConfig) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut client = login.connect().map_err(|e| connect::explain(&args.connect, e))?;
    let answer = client.simple_query(NODES).map_err(|e| server_error(&e))?;
    let rows = answer.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    let mut rows: Vec<Vec<(String, String)>> = rows
        .map(|row| {
            let value = |at| row.get(at).unwrap_or_default().to_owned();
            row.columns()
                .iter()
                .enumerate()
                .map(|(at, column)| (column.name().to_owned(), value(at)))
                .collect()
        })
        .collect();
    let settings = format!(
        "SELECT substr(name, 6), setting FROM pg_settings \
         WHERE name ^@ 'biha.' AND context = 'internal' AND substr(name, 6) NOT IN ({STATES}) ORDER BY 1"
    );
    if let Some(first) = rows.first_mut() {
        for row in client.query(&settings, &[]).map_err(|e| server_error(&e))? {
            if first.iter().all(|(name, _)| name != row.get::<_, &str>(0)) {
                first.push((row.get(0), row.get(1)));
            }
        }
    }
    ui::result(&text(&rows));
    Ok(())
}

/// A table of the nodes, and the common settings below it, one a line.
fn text(rows: &[Vec<(String, String)>]) -> String {
    let of_node = |(name, _): &&(String, String)| OF_NODES.contains(&name.as_str());
    let Some(first) = rows.first() else { return String::new() };
    let mut nodes = vec![first.iter().filter(of_node).map(|(name, _)| name.clone()).collect()];
    nodes.extend(rows.iter().map(|row| row.iter().filter(of_node).map(|(_, value)| value.clone()).collect()));
    let common = first.iter().filter(|column| !of_node(column));
    let common = common.map(|(name, value)| vec![name.clone(), value.clone()]).collect();
    format!("{}\n\n{}", aligned(nodes), aligned(common))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nodes_have_in_common_is_shown_once() {
        let row = |id: &str, host: &str| {
            [("id", id), ("host", host), ("nquorum", "2"), ("minnodes", "3")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .to_vec()
        };
        let shown = "id  host\n1   db1\n2   database2\n\nnquorum   2\nminnodes  3";
        assert_eq!(text(&[row("1", "db1"), row("2", "database2")]), shown);
    }
}
