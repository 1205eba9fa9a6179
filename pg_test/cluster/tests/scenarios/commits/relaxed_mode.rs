//! In relaxed mode (`sync_standbys_min`) writes go on while standbys are missing, no acknowledged row is lost, and commits
//! wait for all of them again when they are back.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::judges_times;

use crate::common::{LONG_ENOUGH, failover_lines};

/// How many standbys commits wait for now.
const NOW: &str = "SHOW biha.sync_standbys";
/// The election timeout is 2 s. Without new WAL PostgreSQL would let waiting commits go only after 10 s.
const PAUSE_MAX: Duration = Duration::from_secs(6);
/// Longer than the others need to elect a leader if they can: the election timeout is 2 s.
const ELECTION: Duration = Duration::from_secs(6);

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  sync_standbys_min 3 does not fit sync_standbys 2", "what must be refused"));
    lines
}

fn kill(node: &Node) -> Result<()> {
    node.kill_postmaster()?;
    node.wait_gone(LONG_ENOUGH)
}

/// Waits until all nodes follow, and commits wait for so many standbys again.
fn wait_whole(cluster: &Cluster, standbys: u32) -> Result<&Node> {
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    for node in cluster.servers() {
        node.wait_biha_value("all standbys to count", NOW, &standbys.to_string(), LONG_ENOUGH)?;
    }
    leader.wait_biha_value(
        "no node to be joining",
        "SELECT bool_or(joining) FROM biha.config()",
        "f",
        LONG_ENOUGH,
    )?;
    Ok(leader)
}

fn status(cluster: &Cluster, node: &Node) -> Result<String> {
    let mut command = node.runner.command(&cluster.bihactl);
    run_program(command.arg("status").arg("-D").arg(&node.data))
}

#[test]
fn writes_go_on_with_one_of_two_standbys() {
    run(test_name!(), Cluster::builder().sync_standbys(2), &expected(), |cluster, figures| {
        let leader = cluster.leader()?;
        let [away, next] = cluster.others(leader.id)[..] else { unreachable!("three nodes") };
        // Any node takes the command.
        let refused =
            away.biha_value("SELECT biha.set_sync_standbys_min(3)").err().context("it was accepted")?;
        ensure!(format!("{refused:#}").contains("does not fit sync_standbys 2"), "{refused:#}");
        away.biha_value("SELECT biha.set_sync_standbys_min(1)")?;

        let oracle =
            Oracle::start(cluster, Load { write_limit: Duration::from_secs(10), ..Load::default() })?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        kill(away)?;
        leader.wait_biha_value("commits to wait for one standby", NOW, "1", LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let relaxed = Instant::now();
        let names = leader.biha_value("SELECT biha.get_ssn()")?;
        ensure!(names.starts_with("ANY 1 ("), "{names}");
        let config =
            "SELECT DISTINCT concat_ws(' ', sync_standbys, sync_standbys_min, lossless) FROM biha.config()";
        ensure!(leader.biha_value(config)? == "2 1 t", "{}", leader.biha_value(config)?);
        let table = status(cluster, next)?;
        ensure!(table.contains("; lossless; commits wait for 1 standby instead of 2"), "{table}");

        // The node that was away first comes back without the last rows. Its vote makes the other one the leader.
        kill(leader)?;
        away.start()?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        ensure!(new.id == next.id, "node {} leads, which was away", new.id);
        oracle.wait_acks(200, LONG_ENOUGH)?;
        leader.start()?;
        let new = wait_whole(cluster, 2)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let told = new.biha_value(
            "SELECT count(DISTINCT cause) FROM biha.history()
             WHERE cause LIKE 'commits wait for 1 standby instead of 2: node % is not streaming'
                OR cause = 'commits wait for 2 standbys again'",
        )?;
        ensure!(told == "2", "the history lacks it");
        let record = oracle.stop()?;
        let pause = record.outage_between(fault, relaxed);
        figures.time("pause without a standby", pause);
        ensure!(pause < PAUSE_MAX || !judges_times(), "writes paused for {pause:?}");
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn writes_go_on_without_the_only_standby() {
    let builder = Cluster::builder().nodes(2).referee().sync_standbys(1).sync_standbys_min(0);
    run(test_name!(), builder, &expected(), |cluster, figures| {
        let leader = wait_whole(cluster, 1)?;
        let standby = cluster.others(leader.id)[0];
        let oracle =
            Oracle::start(cluster, Load { write_limit: Duration::from_secs(10), ..Load::default() })?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        kill(standby)?;
        leader.wait_biha_value("commits to wait for no standby", NOW, "0", LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let relaxed = Instant::now();

        // Only the leader has the last rows. The standby comes back alone, and must not lead.
        kill(leader)?;
        standby.start()?;
        let end = Instant::now() + ELECTION;
        while Instant::now() < end {
            let state = standby.own_status().map(|own| own.state).unwrap_or_default();
            ensure!(!state.starts_with("LEADER"), "it leads without the last rows");
        }
        leader.start()?;
        let back = wait_whole(cluster, 1)?;
        ensure!(back.id == leader.id, "node {} leads", back.id);
        oracle.wait_acks(200, LONG_ENOUGH)?;

        // Now the standby has everything. It takes over, and goes on alone.
        let second = Instant::now();
        kill(leader)?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let taken_over = Instant::now();
        ensure!(new.biha_value(NOW)? == "0", "commits wait for {}", new.biha_value(NOW)?);
        leader.start()?;
        wait_whole(cluster, 1)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        let pause = record.outage_between(fault, relaxed);
        figures.time("pause without the standby", pause);
        ensure!(pause < PAUSE_MAX || !judges_times(), "writes paused for {pause:?}");
        figures.time("pause without the leader", record.outage_between(second, taken_over));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// Two sites with two data nodes each, and a referee.
#[test]
fn writes_go_on_when_the_leaders_half_is_lost() {
    let builder = Cluster::builder().nodes(4).referee().sync_standbys(2).sync_standbys_min(1);
    run(test_name!(), builder, &expected(), |cluster, figures| {
        let leader = wait_whole(cluster, 2)?;
        // The follower dies first, because it could otherwise be elected between the two kills.
        let lost = [cluster.others(leader.id)[0], leader];
        let oracle = Oracle::start(cluster, Load { write_limit: LONG_ENOUGH, ..Load::default() })?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        lost.into_iter().try_for_each(kill)?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let relaxed = Instant::now();
        ensure!(new.biha_value(NOW)? == "1", "commits wait for {}", new.biha_value(NOW)?);

        lost.into_iter().try_for_each(Node::start)?;
        wait_whole(cluster, 2)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.time("pause without the leader's half", record.outage_between(fault, relaxed));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}
