//! Whether each node runs with the cluster parameters.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::{Value, json};

use crate::interrupt;
use crate::sql::{Client, ClusterView, Configuration, Login, NodeView, ParameterStatus};

/// How long a node may take to connect, and for each answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a node with data reports.
#[derive(Debug, Default)]
pub struct NodeSettings {
    id: i32,
    /// The version that it has loaded; `None` if it did not answer.
    pub version: Option<i32>,
    /// Why it does not have the current version.
    error: Option<String>,
    /// The parameters that it overrides, each with the place of its own value.
    overrides: Vec<(String, String)>,
    pending_restart: Vec<String>,
    lowered_limits: Vec<&'static str>,
}

impl NodeSettings {
    /// Whether this node is the leader, and only a stop of all nodes would apply one of its settings.
    pub fn waits_for_stop(&self, view: &ClusterView) -> bool {
        view.leader == Some(self.id) && !self.lowered_limits.is_empty()
    }

    /// Whether a rolling restart would apply a setting.
    pub fn waits_for_restart(&self) -> bool {
        self.pending_restart.iter().any(|name| !self.lowered_limits.contains(&name.as_str()))
    }

    pub fn json(&self) -> Value {
        let overrides = self.overrides.iter().map(|(name, place)| json!({"name": name, "source": place}));
        json!({
            "id": self.id,
            "version": self.version,
            "error": self.error,
            "overrides": overrides.collect::<Vec<_>>(),
            "pending_restart": self.pending_restart,
        })
    }

    /// One line for each way in which the node deviates from the cluster parameters.
    pub fn deviations(&self) -> Vec<String> {
        let error = self.error.iter().map(|error| error.replace(['\n', '\r'], " "));
        let overrides = self.overrides.iter().map(|(name, place)| format!("{name} is overridden by {place}"));
        let pending = Some(&self.pending_restart).filter(|names| !names.is_empty());
        let pending = pending.map(|names| format!("pending restart: {}", names.join(", ")));
        error.chain(overrides).chain(pending).map(|text| format!("node {}: {text}", self.id)).collect()
    }
}

/// Asks all nodes with data at the same time. Each has until `timeout` to apply or refuse this version.
pub fn ask(login: &Login, view: &ClusterView, version: i32, timeout: Duration) -> Vec<NodeSettings> {
    thread::scope(|scope| {
        let nodes = view.nodes.iter().filter(|node| !node.is_referee());
        let asked: Vec<_> = nodes
            .map(|node| (node.id, scope.spawn(move || ask_node(login, node, version, timeout))))
            .collect();
        let reports = asked.into_iter().map(|(id, thread)| {
            let report = thread.join().unwrap_or_else(|_| Err(anyhow!("internal error")));
            report.unwrap_or_else(|error| NodeSettings {
                id,
                error: Some(format!("could not be queried: {error:#}")),
                ..NodeSettings::default()
            })
        });
        reports.collect()
    })
}

fn ask_node(login: &Login, node: &NodeView, version: i32, timeout: Duration) -> Result<NodeSettings> {
    let mut client = login.at(&node.host, node.port).connect_within(QUERY_TIMEOUT)?;
    client.set_timeout(QUERY_TIMEOUT)?;
    let (loaded, error) = wait_for_version(&mut client, version, timeout)?;
    let configuration = Configuration::read(&mut client);
    let overrides = configuration.overrides().into_iter().map(|(name, place)| (name.to_owned(), place));
    let pending = configuration.pending_restart().map_err(|why| anyhow!(why))?;
    Ok(NodeSettings {
        id: node.id,
        version: Some(loaded),
        lowered_limits: configuration.lowered_limits(),
        error,
        overrides: overrides.collect(),
        pending_restart: pending.into_iter().map(str::to_owned).collect(),
    })
}

/// Waits until a node has applied or refused this version. Returns the version that it has loaded, and why that is an older one.
fn wait_for_version(client: &mut Client, version: i32, timeout: Duration) -> Result<(i32, Option<String>)> {
    let start = Instant::now();
    loop {
        let status = ParameterStatus::read(client).map_err(|why| anyhow!(why))?;
        let error = match status.refused {
            Some((refused, reason)) if refused >= version => {
                Some(format!("version {refused} is not applied: {reason}"))
            }
            _ if status.version >= version => None,
            _ if start.elapsed() >= timeout => Some(format!("version {version} is not applied yet")),
            _ => {
                interrupt::pause(POLL_INTERVAL)?;
                continue;
            }
        };
        return Ok((status.version, error));
    }
}
