//! The stopped cluster of each release opens whole, updates its extension and fails over.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::release::Release;
use biha_cluster_tests::run::{both_streams, find_bihactl, output};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, expect_exit};
use crate::membership::referee::Kind;

const VERSION: &str = "SELECT extversion FROM pg_extension WHERE extname = 'biha'";
const ROWS: &str = "SELECT count(*) || ' ' || md5(string_agg(text, '' ORDER BY id)) FROM stored";
/// The members and settings that the first release had. The upgrade changes those of synchronous replication.
const CONFIGURATION: &str = "SELECT string_agg(concat_ws(' ', id, host, port, biha_port, mode, nquorum, minnodes, heartbeat_send_period,
    heartbeat_max_lost, no_wal_on_follower, priority, can_be_leader, can_vote), ', ' ORDER BY id) FROM biha.config()";
const EVENTS: &str = "SELECT concat_ws(' ', extract(epoch FROM at), event, term, cause) FROM biha.history()";

/// Stores rows, settings, a privilege and the history of a switchover with the old release.
fn store(cluster: &Cluster) -> Result<&Node> {
    let first = cluster.wait_healthy(LONG_ENOUGH)?;
    first
        .query("CREATE TABLE stored AS SELECT id, md5(id::text) AS text FROM generate_series(1, 10000) id")?;
    first.biha("CREATE ROLE watcher; GRANT EXECUTE ON FUNCTION biha.error_details() TO watcher")?;
    first.biha("SELECT biha.set_no_wal_on_follower(31000)")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    cluster.set_leader(first, cluster.others(first.id)[0].id)?;
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    leader.query("UPDATE stored SET text = 'changed' WHERE id % 7 = 0")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    Ok(leader)
}

fn opens_whole(name: &str, version: &str) {
    let builder = if version == "0.1.0" { Cluster::builder() } else { Kind::Voter.cluster() };
    let mut lines = Kind::Voter.lines();
    lines.push(expect(
        "invalid configuration parameter name \"biha.",
        "the old release does not know all settings",
    ));
    run(name, builder.release(Release::require(version)), &lines, |cluster, _| {
        cluster.bihactl = find_bihactl()?;
        let leader = store(cluster)?;
        let (rows, configuration) = (leader.value(ROWS)?, leader.biha_value(CONFIGURATION)?);
        let events = leader.biha(EVENTS)?;
        ensure!(!events.is_empty(), "the old release has no history");
        let is_supported = version == "0.7.0";
        if !is_supported {
            for command in [["restart", "--rolling"], ["status", "--wait=600"]] {
                let refusal = expect_exit(cluster, leader, &command, 1)?;
                ensure!(refusal.contains("HINT:  Install this version on all nodes"), "{refusal}");
            }
        }

        let followers = cluster.servers().filter(|server| server.id != leader.id);
        for server in followers.chain([leader]) {
            server.stop(StopMode::Fast)?;
            cluster.install_this_release(server.id)?;
        }
        cluster.servers().try_for_each(Node::start)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        if !is_supported {
            let refusal = expect_exit(cluster, leader, &["restart", "--rolling"], 1)?;
            ensure!(refusal.contains("ALTER EXTENSION biha UPDATE"), "{refusal}");
            let status = both_streams(&output(
                leader.runner.command(&cluster.bihactl).args(["status", "-D"]).arg(&leader.data),
            )?);
            ensure!(status.contains("LEADER_RW"), "{status}");
        }
        leader.biha("ALTER EXTENSION biha UPDATE")?;
        cluster.settle()?;
        for server in cluster.servers() {
            let objects = server.biha_value(VERSION)?;
            ensure!(objects == env!("CARGO_PKG_VERSION"), "node {} has the objects of {objects}", server.id);
            let found = server.biha_value(CONFIGURATION)?;
            ensure!(found == configuration, "node {} has {found} instead of {configuration}", server.id);
        }

        leader.kill_all()?;
        let next = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        leader.start()?;
        cluster.settle()?;
        next.query("CREATE TABLE written_later ()")?;
        let granted = "SELECT has_function_privilege('watcher', 'biha.error_details()', 'EXECUTE')";
        ensure!(next.biha_value(granted)? == "t", "the update has revoked a privilege");
        for node in cluster.nodes() {
            ensure!(node.value(ROWS)? == rows, "node {} has other rows", node.id);
            let present = node.biha(EVENTS)?;
            let lost = events.iter().find(|event| !present.contains(event));
            ensure!(lost.is_none(), "node {} lacks the event {lost:?}", node.id);
        }
        Ok(())
    });
}

#[test]
fn a_cluster_of_0_1_0_opens_whole() {
    opens_whole(test_name!(), "0.1.0");
}

#[test]
fn a_cluster_of_0_2_0_opens_whole() {
    opens_whole(test_name!(), "0.2.0");
}

#[test]
fn a_cluster_of_0_3_0_opens_whole() {
    opens_whole(test_name!(), "0.3.0");
}

#[test]
fn a_cluster_of_0_4_0_opens_whole() {
    opens_whole(test_name!(), "0.4.0");
}

#[test]
fn a_cluster_of_0_5_0_opens_whole() {
    opens_whole(test_name!(), "0.5.0");
}

#[test]
fn a_cluster_of_0_6_0_opens_whole() {
    opens_whole(test_name!(), "0.6.0");
}

#[test]
fn a_cluster_of_0_7_0_opens_whole() {
    opens_whole(test_name!(), "0.7.0");
}

/// An operator overlooks the upgrade notes, and upgrades node by node. The upgraded majority lacks the old leader's last commits.
#[test]
fn a_node_beside_older_ones_names_the_way_to_upgrade() {
    let mut lines = Kind::Voter.lines();
    lines.push(expect("before 0.7.0", "that is the refusal"));
    run(test_name!(), Kind::Voter.cluster().release(Release::require("0.6.0")), &lines, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let (follower, referee) = (cluster.others(leader.id)[0], cluster.referee());
        let upgrade = |node: &Node| {
            cluster.install_this_release(node.id)?;
            let mark = node.log_mark();
            node.restart(StopMode::Fast)?;
            // The refusal comes two seconds after the old leader's hello, which is enough for an election.
            node.wait_log(
                mark,
                &format!("node {} runs a version of biha before 0.7.0", leader.id),
                LONG_ENOUGH,
            )
        };
        upgrade(follower)?;
        leader.query("CREATE TABLE written ()")?;
        upgrade(referee)?;
        cluster.install_this_release(leader.id)?;
        leader.restart(StopMode::Fast)?;
        cluster.wait_healthy(LONG_ENOUGH)?.biha("ALTER EXTENSION biha UPDATE")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        follower.query("TABLE written").map(drop)
    });
}
