//! When a majority is lost for good, one command lets the rest go on.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::documentation::procedures::type_row;

fn force(node: &Node, nodes: &str) -> Result<String> {
    node.biha_value(&format!("SELECT biha.force_quorum(ARRAY[{nodes}], 'the others burned')"))
}

/// Two of three nodes are lost, the leader among them if `with_leader`. The last one goes on, and gets company again.
fn goes_on(name: &str, with_leader: bool) {
    let mut expected = failover_lines();
    expected.extend([
        expect("ERROR:  ", "what is refused"),
        expect("WARNING:  commits that only node * had are lost", "the command says so"),
        expect("WARNING:  node error NODE_REMOVED", "a lost node is back"),
    ]);
    run(name, Cluster::builder().sync_standbys(1), &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE kept AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let follower = cluster.others(leader.id)[1];
        let (last, lost) = match with_leader {
            true => (follower, [leader, cluster.others(leader.id)[0]]),
            false => (leader, [follower, cluster.others(leader.id)[0]]),
        };
        let refused =
            force(last, &last.id.to_string()).err().context("it was done though the others live")?;
        ensure!(sqlstate(&refused).as_deref() == Some("22023"), "{refused:#}");
        lost.iter().try_for_each(|node| node.kill_all())?;
        let alone = format!("SELECT count(*) FROM biha.status_v WHERE online AND id <> {}", last.id);
        last.wait_biha_value("the others to be missed", &alone, "0", LONG_ENOUGH)?;
        ensure!(force(last, &last.id.to_string())? == "t", "it was not done");
        last.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        // A leader that was fenced for long looks read-only until its agent has reloaded the settings.
        last.wait_value("sessions that may write", "SHOW default_transaction_read_only", "off", LONG_ENOUGH)?;
        last.query("INSERT INTO kept VALUES (2)")?;
        ensure!(last.value("SELECT count(*) FROM kept")? == "2", "rows are missing");
        let noted = "SELECT count(*) FROM biha.history() WHERE cause LIKE '%forced%the others burned'";
        ensure!(last.biha_value(noted)? == "1", "the history does not have it");

        // One that was thought to be lost comes back. It is told that it is no member.
        lost[1].start_unawaited()?;
        let error = "SELECT type FROM biha.error_details()";
        lost[1].wait_biha_value("the lost node to be told", error, "NODE_REMOVED", LONG_ENOUGH)?;
        figures.note("goes on", last.id);
        Ok(())
    });
}

#[test]
fn the_last_follower_goes_on() {
    goes_on(test_name!(), true);
}

#[test]
fn a_leader_that_is_left_alone_goes_on() {
    goes_on(test_name!(), false);
}

/// The nodes that were given up live, and take writes. Then the line to them is mended, after the chosen node was started
/// anew and has forgotten where they are. One command each takes them back, without a copy.
#[test]
fn those_that_were_given_up_give_way() {
    let mut expected = failover_lines();
    expected.extend([
        expect("WARNING:  commits that only node * had are lost", "the command says so"),
        expect("WARNING:  node error NODE_REMOVED", "those that were given up are back"),
        expect("replication slot \"biha_node_*\" does not exist", "one of them still follows the other"),
    ]);
    let builder = Cluster::builder().network(Network::Namespaces);
    run(test_name!(), builder, &expected, |cluster, figures| {
        let [old, other, chosen] = cluster.nodes() else { bail!("not three nodes") };
        make_leader(cluster, old.id)?;
        cluster.partition(chosen.id)?;
        let alone = format!("SELECT count(*) FROM biha.status_v WHERE online AND id <> {}", chosen.id);
        chosen.wait_biha_value("the others to be missed", &alone, "0", LONG_ENOUGH)?;
        type_row(cluster, chosen, "the majority is lost")?;
        chosen.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        chosen.restart(StopMode::Fast)?;
        chosen.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        old.query("CREATE TABLE given_up AS SELECT 1 AS n")?;
        let healed = Instant::now();
        cluster.heal()?;
        for lost in [old, other] {
            let error = "SELECT type FROM biha.error_details()";
            lost.wait_biha_value("a lost node to be told", error, "NODE_REMOVED", LONG_ENOUGH)?;
            lost.wait_value("it to be read-only", "SELECT pg_is_in_recovery()", "t", LONG_ENOUGH)?;
        }
        figures.time("until there is one leader", healed.elapsed());
        ensure!(chosen.own_status()?.state == "LEADER_RW", "the chosen node gave way");
        chosen.query("CREATE TABLE chosen AS SELECT 1 AS n")?;

        for lost in [old, other] {
            type_row(cluster, lost, "evicted nodes return")?;
            let copies = lost.biha_value("SELECT count(*) FROM biha.history() WHERE event = 'RECLONE'")?;
            ensure!(copies == "0", "node {} was copied, not rewound", lost.id);
        }
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let tables = "SELECT string_agg(relname, ' ') FROM pg_class WHERE relname IN ('chosen', 'given_up')";
        for node in cluster.nodes() {
            ensure!(node.value(tables)? == "chosen", "node {} has another leader's table", node.id);
        }
        Ok(())
    });
}
