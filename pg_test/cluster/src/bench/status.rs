//! The time of `bihactl status` under difficult conditions.

use std::time::Instant;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::figure::ms;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::run::output;

const DATABASES: u32 = 500;

fn time_status(cluster: &Cluster, node: &Node) -> Result<f64> {
    let start = Instant::now();
    let ended =
        output(node.runner.command(&cluster.bihactl).args(["status", "--json", "-D"]).arg(&node.data))?;
    let time = ms(start.elapsed());
    let report: serde_json::Value = serde_json::from_slice(&ended.stdout)?;
    ensure!(report["nodes"].as_array().map(Vec::len) == Some(cluster.nodes().len()), "{report}");
    Ok(time)
}

/// The time in ms on a leader with many empty databases, which the first call creates.
pub fn with_many_databases(cluster: &Cluster) -> Result<f64> {
    let leader = cluster.leader()?;
    for number in leader.value("SELECT count(*) FROM pg_database")?.parse()?..DATABASES {
        leader.query(&format!("CREATE DATABASE empty_{number}"))?;
    }
    time_status(cluster, leader)
}

/// The time in ms on a follower, while the leader's postmaster does not respond.
pub fn with_hung_leader(cluster: &Cluster) -> Result<f64> {
    let leader = cluster.settle()?;
    leader.signal(Signal::STOP)?;
    let time = time_status(cluster, cluster.others(leader.id)[0]);
    leader.signal(Signal::CONT).and(time)
}
