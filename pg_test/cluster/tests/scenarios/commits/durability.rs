//! A level of durability holds while members change, and all interfaces give the same verdict on it.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::bihactl;

const IN_FORCE: &str = "durability node: acknowledged commits survive the loss of any one node";

fn expected_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("ERROR:  ", "what is refused"),
        expect("WARNING:  ", "the level is not in force, or a quorum is forced"),
    ]);
    lines
}

fn wait_standbys(node: &Node, count: &str) -> Result<()> {
    node.wait_value("the derived number of standbys", "SHOW biha.sync_standbys", count, LONG_ENOUGH)
}

fn expect_verdict(cluster: &Cluster, node: &Node, verdict: &str) -> Result<()> {
    node.wait_biha_value("the verdict", "SELECT verdict FROM biha.durability()", verdict, LONG_ENOUGH)?;
    let texts = [
        node.biha_value("SELECT DISTINCT lossless_why FROM biha.config()")?,
        node.biha_value("SELECT string_agg(result, ' ') FROM biha.resilience()")?,
        bihactl(cluster, node, "status", &[])?.1,
        bihactl(cluster, node, "doctor", &["--all"])?.1,
    ];
    for text in texts {
        ensure!(text.contains(verdict), "\"{verdict}\" is missing in: {text}");
    }
    Ok(())
}

#[test]
fn the_number_of_standbys_follows_the_members() {
    run(test_name!(), Cluster::builder().nodes(4), &expected_lines(), |cluster, _| {
        for call in ["'disk'", "'node', 'perhaps'"] {
            let refused = cluster.node(2).biha(&format!("SELECT biha.set_durability({call})")).err();
            ensure!(refused.as_ref().and_then(sqlstate).as_deref() == Some("22023"), "{call}: {refused:?}");
        }
        cluster.node(2).biha("SELECT biha.set_durability('node')")?;
        wait_standbys(cluster.node(1), "1")?;
        let oracle = Oracle::start(cluster, Load::default())?;
        cluster.add_node()?;
        oracle.set_hosts(cluster.addresses());
        let leader = cluster.settle()?;
        wait_standbys(leader, "2")?;
        expect_verdict(cluster, leader, IN_FORCE)?;

        leader.biha("SELECT biha.set_sync_standbys(1)")?;
        ensure!(leader.biha_value("SELECT in_force FROM biha.durability()")? == "async");
        leader.biha("SELECT biha.set_durability('node')")?;
        wait_standbys(leader, "2")?;

        let lost = leader.id;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        leader.kill_all()?;
        let leader = cluster.wait_leader_other_than(lost, LONG_ENOUGH)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        leader.biha(&format!("SELECT biha.remove_node({lost})"))?;
        wait_standbys(leader, "1")?;
        expect_verdict(cluster, leader, IN_FORCE)?;
        cluster.clear_away(lost)?;
        cluster.forget(lost)?;
        let record = oracle.stop()?;
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn a_forced_quorum_keeps_the_level() {
    run(test_name!(), Cluster::builder(), &expected_lines(), |cluster, _| {
        let survivor = cluster.node(3);
        survivor.biha("SELECT biha.set_durability('node')")?;
        wait_standbys(survivor, "1")?;
        cluster.others(survivor.id).into_iter().try_for_each(Node::kill_all)?;
        let online = "SELECT count(*) FROM biha.status_v WHERE online";
        survivor.wait_biha_value("the others to be missed", online, "1", LONG_ENOUGH)?;
        survivor.biha("SELECT biha.force_quorum(ARRAY[3], 'a test')")?;
        survivor.wait_value("the promotion", "SELECT pg_is_in_recovery()", "f", LONG_ENOUGH)?;
        let verdict = "durability node is not in force: the cluster has no standby with a vote";
        expect_verdict(cluster, survivor, verdict)?;
        wait_standbys(survivor, "1")?;

        survivor.biha("SELECT biha.set_durability('node', 'continue')")?;
        survivor.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        Session::open(&survivor.address, "postgres", LONG_ENOUGH)?.query("CREATE TABLE written ()")?;
        expect_verdict(cluster, survivor, verdict)
    });
}

#[test]
fn a_new_cluster_has_the_level_from_its_first_follower_on() {
    for level in ["node", "node,continue"] {
        run(test_name!(), Cluster::builder().nodes(0), &expected_lines(), move |cluster, _| {
            let first = cluster.next_node()?;
            let mut init = provision::bihactl(cluster, "init", &first);
            run_program(init.args(["--username", "postgres", "--durability", level]))?;
            provision::configure(cluster, &first)?;
            first.start()?;
            first.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
            ensure!(
                first.biha_value("SELECT level || ' ' || in_force FROM biha.durability()")? == "node async"
            );
            cluster.adopt(first)?;
            cluster.add_node()?;
            expect_verdict(cluster, cluster.settle()?, IN_FORCE)
        });
    }
}
