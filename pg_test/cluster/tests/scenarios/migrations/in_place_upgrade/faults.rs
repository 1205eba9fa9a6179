//! Faults during an upgrade: each ends with one version on all nodes, and without a lost row.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use super::commands::{Commands, UPGRADE_TIMEOUT, expect_version, prove_upgraded};
use super::{start_clients, synchronous, typed};
use crate::common::{LONG_ENOUGH, fault_lines};

const COMMON_STEPS: [&str; 11] = [
    "checked",
    "joined",
    "locked",
    "linked",
    "committed",
    "clearing",
    "cleared",
    "filling",
    "installed",
    "started",
    "done",
];
const LEADERS_STEPS: [&str; 4] = ["frozen", "stopped", "bundled", "accepted"];

fn arm(node: &Node, step: &str) -> Result<PausePoint> {
    PausePoint::arm(node, &format!("upgrade_{step}"))
}

/// The checks before a step may take longer than [`PausePoint::reached`] waits.
fn reach(point: PausePoint, commands: &mut Commands) -> Result<i32> {
    wait_until("a step of the upgrade", UPGRADE_TIMEOUT, || {
        (point.is_reached() || commands.have_ended()).then_some(()).ok_or("not yet")
    })?;
    point.reached()
}

#[test]
fn a_command_that_is_killed_at_every_step_resumes() {
    require(Need::LaterPostgres);
    run(
        test_name!(),
        synchronous().nodes(2).referee_with_wal().setting("wal_log_hints", "on"),
        &fault_lines(),
        |cluster, figures| {
            for node in cluster.nodes() {
                node.stop(StopMode::Fast)?;
                typed(cluster, node, "pg_checksums --disable --no-sync /data/pg")?;
                node.start()?;
                cluster.settle()?;
            }
            let oracle = start_clients(cluster)?;
            let mut points = Vec::new();
            for node in cluster.servers() {
                let own: &[&str] = if node.id == 1 { &LEADERS_STEPS } else { &["prepared"] };
                for step in COMMON_STEPS.iter().chain(own) {
                    points.push((node, *step, arm(node, step)?));
                }
            }
            figures.note("kills", points.len() + 1);
            let options = ["--timeout", "300"];
            let (mut commands, mut has_hit_pg_upgrade) = (Commands::everywhere(cluster, &options)?, false);
            let leader = cluster.node(1);
            while !points.is_empty() {
                let next = wait_until("the next step", UPGRADE_TIMEOUT, || {
                    let index = points.iter().position(|(.., point)| point.is_reached());
                    let is_dumping = !leader.data.join("standby.signal").exists()
                        && leader.data.join("postmaster.pid").exists();
                    ensure!(
                        index.is_some() || is_dumping && !has_hit_pg_upgrade || commands.have_ended(),
                        "not yet"
                    );
                    Ok(index)
                })?;
                if commands.have_ended() {
                    break;
                }
                let (node, step) = next
                    .map(|index| points.remove(index))
                    .map_or((leader, "pg_upgrade"), |(node, step, _)| (node, step));
                has_hit_pg_upgrade |= next.is_none();
                commands.kill(node.id)?;
                if ["locked", "stopped", "prepared", "committed"].contains(&step) {
                    ensure!(node.start().is_err(), "node {} has started at step {step}", node.id);
                }
                commands.start(cluster, node, &options)?;
            }
            commands.expect(0, "no upgrade is in progress")?;
            ensure!(points.is_empty() && has_hit_pg_upgrade, "steps were not reached");
            drop(points);
            prove_upgraded(cluster, oracle)
        },
    );
}

/// Causes a fault while a node's command is stopped at a step. All commands must roll back and name the cause.
pub(super) fn expect_rollback(
    cluster: &Cluster,
    id: u32,
    step: &str,
    cause: &str,
    fault: impl FnOnce(i32) -> Result<()>,
) -> Result<()> {
    let point = arm(cluster.node(id), step)?;
    let mut commands = Commands::everywhere(cluster, &[])?;
    let pid = reach(point, &mut commands)?;
    fault(pid)?;
    process::signal(pid, Signal::CONT)?;
    commands.expect(1, cause)?;
    expect_version(cluster, false).map(drop)
}

#[test]
fn a_follower_that_has_stopped_too_early_is_not_linked() {
    require(Need::LaterPostgres);
    run(test_name!(), synchronous(), &fault_lines(), |cluster, _| {
        cluster.leader()?.query("CREATE TABLE t AS SELECT generate_series(1, 100) AS n")?;
        let oracle = start_clients(cluster)?;
        expect_rollback(cluster, 1, "frozen", "the leader's last checkpoint is", |_| {
            cluster.node(3).stop(StopMode::Fast)?;
            // The files of the table keep their sizes.
            cluster.node(1).query("DELETE FROM t").map(drop)
        })?;
        ensure!(cluster.node(3).value("SELECT count(*) FROM t")? == "0");
        oracle.wait_acks(5, LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn failures_before_the_commit_point_roll_back() {
    require(Need::LaterPostgres);
    run(test_name!(), synchronous().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let (oracle, leader) = (start_clients(cluster)?, cluster.node(1));
        expect_rollback(cluster, 1, "frozen", "pg_upgrade has failed", |_| {
            leader.query("CREATE TABLE odd (f regproc)").map(drop)
        })?;
        leader.query("DROP TABLE odd")?;
        // Only pg_restore notices this, and it prints the long statement after the error.
        expect_rollback(cluster, 1, "frozen", "unrecognized parameter \"odd\"", |_| {
            let columns: Vec<String> = (0..30).map(|number| format!("c{number} int")).collect();
            leader.query(&format!("CREATE TABLE odd ({})", columns.join(", ")))?;
            leader.query("UPDATE pg_class SET reloptions = '{odd=1}' WHERE relname = 'odd'").map(drop)
        })?;
        leader.query("DROP TABLE odd")?;
        let logs = leader.data.join("pg_biha/upgrade_logs");
        ensure!(fs::read_dir(&logs)?.count() == 1, "the logs of the last failure are not kept");
        expect_rollback(cluster, 2, "locked", "wrong checksum", |_| {
            Ok(fs::write(leader.data.join("pg_biha/pgsql_tmp.upgrade/bundle.tar.gz"), "damaged")?)
        })?;
        expect_rollback(cluster, 1, "stopped", "interrupted", |pid| process::signal(pid, Signal::HUP))?;
        Commands::everywhere(cluster, &["--confirm"])?.expect(1, "has not confirmed")?;
        expect_version(cluster, false)?;
        Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
        expect_version(cluster, true)?;
        ensure!(!logs.exists(), "the logs have outlived the upgrade");
        oracle.wait_acks(5, LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn the_followers_roll_back_without_a_leader_that_has_voted() {
    require(Need::LaterPostgres);
    run(test_name!(), synchronous(), &fault_lines(), |cluster, _| {
        let (oracle, leader) = (start_clients(cluster)?, cluster.node(1));
        let point = arm(leader, "accepted")?;
        let mut commands = Commands::default();
        commands.start(cluster, leader, &[])?;
        cluster
            .others(1)
            .into_iter()
            .try_for_each(|node| commands.start(cluster, node, &["--timeout", "20"]))?;
        reach(point, &mut commands)?;
        commands.kill(1)?;
        commands.expect(1, "has not answered")?;
        oracle.wait_acks(5, LONG_ENOUGH)?;
        ensure!(leader.start().is_err(), "the undecided node has started");
        let mut commands = Commands::default();
        commands.start(cluster, leader, &[])?;
        commands.expect(1, "is rolled back")?;
        expect_version(cluster, false)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}
