//! What biha says would happen if a member were lost is what happens then.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::poll_servers;

use crate::common::{LONG_ENOUGH, failover_lines};

/// The node that would lead next, as this one says, and after how many ms.
fn next_leader(node: &Node) -> Result<(u32, f64)> {
    let rows = node.biha("SELECT id, forecast_ms FROM biha.explain_failover() WHERE place = 1")?;
    let [id, forecast] =
        rows.first().context("nobody would lead")?.clone().try_into().ok().context("two columns")?;
    Ok((id.context("no number")?.parse()?, forecast.context("no forecast")?.parse()?))
}

/// Would the cluster take writes after the loss of this member?
fn takes_writes_without(node: &Node, lost: u32) -> Result<bool> {
    let sql = format!("SELECT takes_writes FROM biha.resilience() WHERE lost_id = {lost}");
    Ok(node.biha_value(&sql)? == "t")
}

#[test]
fn a_forecast_comes_true() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let [second, third] = cluster.others(old.id)[..] else { anyhow::bail!("there are not three nodes") };
        // The nodes are equal once the leader has heard the same position from both, and has published that.
        old.wait_biha_value(
            "the first of equal nodes to be next",
            "SELECT string_agg(id::text, ' ' ORDER BY place) FROM biha.explain_failover() WHERE place IS NOT NULL",
            &format!("{} {}", second.id, third.id),
            LONG_ENOUGH,
        )?;
        old.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", second.id))?;
        for node in cluster.nodes() {
            node.wait_biha_value(
                "the reason to be shown",
                &format!("SELECT why FROM biha.explain_failover() WHERE id = {}", second.id),
                "can_be_leader is off",
                LONG_ENOUGH,
            )?;
            // A follower learns of the other follower from the leader's heartbeats, which the new configuration can overtake.
            let forecast = poll_servers(&format!("the forecast of node {}", node.id), LONG_ENOUGH, || {
                let (next, forecast) = next_leader(node)?;
                ensure!(next == third.id, "node {next} would lead");
                for member in cluster.nodes() {
                    ensure!(takes_writes_without(node, member.id)?, "writes need node {}", member.id);
                }
                Ok(forecast)
            })?;
            figures.note("forecast in ms", forecast);
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(new.id == third.id, "node {} leads", new.id);

        // The loss of another one cannot be borne, and that comes true as well.
        new.wait_biha_value(
            "the lost node to be missed",
            &format!("SELECT takes_writes FROM biha.resilience() WHERE lost_id = {}", second.id),
            "f",
            LONG_ENOUGH,
        )?;
        second.kill_all()?;
        new.wait_state(&["LEADER_RO"], LONG_ENOUGH).map(drop)
    });
}
