//! With default settings no acknowledged commit is lost, and writes resume without an operator while most members run.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{metric, with_http};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{poll_servers, wait_until};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, expect_exit, expect_no_loss, failover_lines, fault_lines, wait_process};
use crate::membership::sites::{give_up_north, place};

const DURABILITY: &str = "SELECT concat_ws(' ', level, when_unavailable, in_force) FROM biha.durability()";

/// Waits for this level, mode and level in force.
pub fn wait_durability(node: &Node, wanted: &str) -> Result<()> {
    node.wait_biha_value("the durability", DURABILITY, wanted, LONG_ENOUGH)
}

/// Waits until this node acknowledges a commit.
fn wait_commit(node: &Node) -> Result<()> {
    poll_servers("an acknowledged commit", LONG_ENOUGH, || {
        Session::open(&node.address, "postgres", LONG_ENOUGH)?
            .query("SELECT txid_current(), pg_logical_emit_message(true, '', '')")
    })
    .map(drop)
}

#[test]
fn a_cluster_grows_and_shrinks_at_the_default_level() {
    run(test_name!(), Cluster::builder().nodes(1), &failover_lines(), |cluster, _| {
        wait_durability(cluster.node(1), "node continue async")?;
        let oracle = Oracle::start(cluster, Load::default())?;
        for _ in 2..=3 {
            oracle.wait_acks(20, LONG_ENOUGH)?;
            cluster.add_node()?;
            wait_durability(cluster.settle()?, "node continue node")?;
        }
        for id in [3, 2] {
            expect_exit(cluster, cluster.node(1), &["remove", "--id", &id.to_string()], 0)?;
            cluster.forget(id)?;
            cluster.clear_away(id)?;
            oracle.wait_acks(20, LONG_ENOUGH)?;
        }
        wait_durability(cluster.node(1), "node continue async")?;
        expect_exit(cluster, cluster.node(1), &["status", "--wait"], 0)?;
        expect_no_loss(&judge(cluster, &oracle.stop()?)?)
    });
}

#[test]
fn both_data_nodes_write_without_the_referee_after_the_follower_was_away() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        let oracle = Oracle::start(cluster, Load::default())?;
        follower.stop(StopMode::Fast)?;
        wait_durability(leader, "node continue async")?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        cluster.referee().kill_all()?;
        leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
        follower.start()?;
        wait_commit(leader)?;
        cluster.referee().start()?;
        wait_durability(cluster.settle()?, "node continue node")?;
        leader.kill_all()?;
        wait_commit(follower)?;
        leader.start()?;
        expect_no_loss(&judge(cluster, &oracle.stop()?)?)
    });
}

#[test]
fn a_lost_standby_is_replaced_while_commits_wait_for_it() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        cluster.node(1).biha("SELECT biha.set_durability('node')")?;
        cluster.forget(2)?;
        cluster.clear_away(2)?;
        cluster.add_node()?;
        let leader = cluster.node(1);
        wait_commit(leader)?;
        expect_exit(cluster, leader, &["remove", "--id", "2"], 0)?;
        wait_durability(cluster.settle()?, "node wait node")
    });
}

#[test]
fn a_lost_follower_is_replaced_after_it_has_lost_its_vote() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        cluster.forget(2)?;
        cluster.clear_away(2)?;
        wait_commit(cluster.node(1))?;
        cluster.add_node()?;
        expect_exit(cluster, cluster.node(1), &["remove", "--id", "2"], 0)?;
        wait_durability(cluster.settle()?, "node continue node")
    });
}

#[test]
fn a_new_leader_without_its_standby_names_the_cause_and_a_remedy() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let (old, new) = (cluster.node(1), cluster.node(2));
        old.biha("SELECT biha.set_durability('node')")?;
        cluster.settle()?.kill_all()?;
        let said = poll_servers("the cause", LONG_ENOUGH, || {
            let said = expect_exit(cluster, new, &["status"], 1)?;
            ensure!(said.contains("0 of the 1 required synchronous standbys work"), "{said}");
            Ok(said)
        })?;
        let remedy = ["settings", "set", "biha.sync_standbys_min=0"];
        ensure!(said.contains(&remedy.join(" ")), "{said}");
        // The status names the cause already during the promotion.
        new.wait_value("the promotion", "SELECT pg_is_in_recovery()", "f", LONG_ENOUGH)?;
        let refusal = format!("{:?}", new.query("CREATE TABLE t ()").err());
        ensure!(refusal.contains("SELECT biha.set_sync_standbys_min(0)"), "the client's hint: {refusal}");
        expect_exit(cluster, new, &remedy, 0)?;
        wait_commit(new)
    });
}

#[test]
fn a_hung_wal_receiver_does_not_prevent_the_failover() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let (leader, oracle) = (cluster.node(1), Oracle::start(cluster, Load::default())?);
        process::signal(wait_process(cluster.node(3), "walreceiver", LONG_ENOUGH)?.pid, Signal::STOP)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        leader.kill_all()?;
        wait_commit(cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?)?;
        leader.start()?;
        expect_no_loss(&judge(cluster, &oracle.stop()?)?)
    });
}

#[test]
fn a_hung_receiver_of_a_referee_is_replaced() {
    run(test_name!(), Cluster::builder().nodes(2).referee_with_wal(), &fault_lines(), |cluster, _| {
        let leader = cluster.node(1);
        let referee = cluster.servers().find(|server| server.id == 3).context("no referee")?;
        cluster.node(2).stop(StopMode::Fast)?;
        wait_commit(leader)?;
        process::signal(wait_process(referee, "pg_receivewal", LONG_ENOUGH)?.pid, Signal::STOP)?;
        wait_commit(leader)?;
        referee.wait_log(0, "ending pg_receivewal", LONG_ENOUGH)?;
        cluster.node(2).start()?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_session_with_remote_apply_does_not_wait_for_a_referee() {
    run(test_name!(), Cluster::builder().nodes(2).referee_with_wal(), &fault_lines(), |cluster, _| {
        cluster.node(2).stop(StopMode::Fast)?;
        cluster.node(1).query("SET LOCAL synchronous_commit = remote_apply; CREATE TABLE t ()")?;
        cluster.node(2).start()?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_lowered_default_of_synchronous_commit_is_reported_on_every_node() {
    run(test_name!(), with_http(), &fault_lines(), |cluster, _| {
        let promises =
            "SELECT bool_or(result LIKE '%nothing is lost%') FROM biha.resilience() WHERE lost_id = 1";
        for (value, durability, promise) in
            [("local", "node continue async", "f"), ("on", "node continue node", "t")]
        {
            cluster.node(1).set("synchronous_commit", value)?;
            for node in cluster.nodes() {
                wait_durability(node, durability)?;
                let in_force = durability.rsplit(' ').next().unwrap_or_default();
                let info = format!("biha_durability_info{{level=\"node\",in_force=\"{in_force}\"}}");
                wait_until("the metric", LONG_ENOUGH, || metric(node, &info))?;
                ensure!(
                    node.biha_value(promises)? == promise,
                    "the forecast of node {} with {value}",
                    node.id
                );
            }
        }
        Ok(())
    });
}

#[test]
fn a_lowered_default_of_a_database_or_role_is_reported_and_a_sessions_choice_is_counted() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        leader.query("SET synchronous_commit = local; CREATE TABLE t (n int)")?;
        let is_counted = "SELECT bool_and(lossless_why LIKE '%asked for less%') FROM biha.config()";
        follower.wait_biha_value("the count", is_counted, "t", LONG_ENOUGH)?;
        ensure!(follower.biha_value(DURABILITY)? == "node continue node", "one session has ended the level");

        leader.query("ALTER DATABASE postgres SET synchronous_commit = off")?;
        Session::open(&leader.address, "postgres", LONG_ENOUGH)?.query("INSERT INTO t VALUES (1)")?;
        for node in cluster.nodes() {
            wait_durability(node, "node continue async")?;
        }
        leader.biha_value("SELECT biha.set_lossless('require')")?;
        wait_durability(follower, "node continue node")
    });
}

#[test]
fn a_member_that_is_down_votes_again_when_another_standby_has_all_commits() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let [leader, follower, absent] = [1, 2, 3].map(|id| cluster.node(id));
        let oracle = Oracle::start(cluster, Load::default())?;
        absent.stop(StopMode::Fast)?;
        let receiver = wait_process(follower, "walreceiver", LONG_ENOUGH)?.pid;
        process::signal(receiver, Signal::STOP)?;
        let joining = "SELECT count(*) FROM biha.config() WHERE joining";
        follower.wait_biha_value("the loss of the vote", joining, "1", LONG_ENOUGH)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        process::signal(receiver, Signal::CONT)?;
        follower.wait_biha_value("the return of the vote", joining, "0", LONG_ENOUGH)?;
        leader.kill_all()?;
        absent.start()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        leader.start()?;
        cluster.settle()?;
        expect_no_loss(&judge(cluster, &oracle.stop()?)?)
    });
}

#[test]
fn the_last_node_writes_after_the_loss_of_the_site_that_commits_waited_for() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        place(cluster, &["north", "north", "south"])?;
        cluster.leader()?.biha("SELECT biha.set_sync_sites(1)")?;
        cluster.settle()?;
        let south = give_up_north(cluster)?;
        wait_commit(south)?;
        cluster.others(south.id).into_iter().try_for_each(Node::start)?;
        south.wait_biha_value("north to return", "SHOW biha.sync_sites_now", "1", LONG_ENOUGH)?;
        wait_commit(south)?;
        cluster.settle()?;
        expect_exit(cluster, south, &["switchover", "--to-site", "north"], 0)?;
        let leader = cluster.settle()?;
        leader.wait_biha_value("a synchronous standby", "SHOW biha.sync_standbys", "1", LONG_ENOUGH)?;
        wait_commit(leader)
    });
}
