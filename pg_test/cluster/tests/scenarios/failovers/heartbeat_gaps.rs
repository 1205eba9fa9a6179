//! The gaps between heartbeats, doctor's advice, and the election timeout for a single data center.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::bench::entry_points::SINGLE_DATA_CENTER;
use biha_cluster_tests::bench::steady;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, failover_lines};

/// What doctor says about the election timeout.
fn advice(cluster: &Cluster, node: &Node) -> Result<String> {
    let output =
        node.runner.command(&cluster.bihactl).args(["doctor", "--json", "-D"]).arg(&node.data).output()?;
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout)?;
    let finding = findings.iter().find(|finding| finding["check"] == "election_timeout");
    Ok(finding
        .and_then(|finding| finding["value"].as_str())
        .with_context(|| format!("{finding:?}"))?
        .to_owned())
}

fn wait_gaps(node: &Node, condition: &str) -> Result<()> {
    let sql = format!("SELECT {condition} FROM biha.heartbeat_gaps()");
    node.wait_biha_value(condition, &sql, "t", LONG_ENOUGH)
}

#[test]
fn a_pause_is_a_gap_and_an_outage_is_not() {
    run(test_name!(), Cluster::builder().heartbeat(200, 30), &failover_lines(), |cluster, figures| {
        let leader = cluster.settle()?;
        let follower = cluster.others(leader.id)[0];
        wait_gaps(follower, "longest_ms > 0")?;
        // The reported silence can be half a second too long.
        for (seconds, outages) in [(1.5, 0), (6.5, 1)] {
            follower.freeze()?;
            let is_silent =
                format!("SELECT since_last_hb > '{seconds} s' FROM biha.status_v WHERE id = {}", follower.id);
            leader.wait_biha_value("the follower to be silent", &is_silent, "t", LONG_ENOUGH)?;
            follower.thaw()?;
            for node in [leader, follower] {
                wait_gaps(node, &format!("longest_ms BETWEEN 950 AND 5000 AND outages = {outages}"))?;
            }
        }
        let text = advice(cluster, leader)?;
        ensure!(
            text.contains("ms would have been safe") && text.contains("outages not counted: 1"),
            "{text}"
        );
        figures.note("doctor:", text);
        leader.biha("SELECT biha.set_heartbeat_send_period(150)")?;
        wait_gaps(leader, "outages = 0")
    });
}

/// For `MINUTES` (60).
#[test]
#[ignore = "make soak SOAK=timeout"]
fn an_hour_of_full_load_causes_no_election() {
    let (period, max_lost) = SINGLE_DATA_CENTER;
    let builder = Cluster::builder().encrypted().heartbeat(period, max_lost).setting("autovacuum", "on");
    run(test_name!(), builder, &[], |cluster, figures| {
        let minutes: u64 = std::env::var("MINUTES").map_or(Ok(60), |text| text.parse())?;
        let leader = cluster.settle()?;
        let term = leader.own_status()?.term;
        steady::prepare(cluster)?;
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(60 * minutes) {
            let tps = steady::throughput(cluster, 30)?;
            eprintln!(
                "{tps:.0} transactions a second, gaps {}",
                leader.biha_value("SELECT to_json(g) FROM biha.heartbeat_gaps() g")?
            );
            ensure!(cluster.settle()?.own_status()?.term == term, "an election after {:?}", begun.elapsed());
            // The table would grow by gigabytes.
            leader.query("DELETE FROM pgbench_history")?;
        }
        figures.note("doctor:", advice(cluster, leader)?);
        Ok(())
    });
}
