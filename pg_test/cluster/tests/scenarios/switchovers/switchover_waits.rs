//! A switchover that must wait, for replay or a slow checkpoint, keeps the cluster taking writes, and what was refused does not happen later.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::client::{Session, server_message, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

/// How long the replay of the target stands still.
const HELD_UP: Duration = Duration::from_secs(2);

fn wait_for_order(at: &Node) -> Result<()> {
    let asked = "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'SELECT biha.set_leader%'";
    at.wait_value("the switchover to be ordered", asked, "1", LONG_ENOUGH)
}

/// The target has 40 MB to replay, and its replay is paused: the leader takes writes until it goes on.
#[test]
fn a_target_that_replays_is_waited_for() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let target = cluster.others(old.id)[1];
        old.query("CREATE TABLE written (n int)")?;
        target.query("SELECT pg_wal_replay_pause()")?;
        old.query(
            "SELECT pg_logical_emit_message(false, 'a', repeat('x', 1000000)) FROM generate_series(1, 40)",
        )?;
        thread::scope(|scope| {
            let asked = scope.spawn(|| cluster.set_leader(old, target.id));
            wait_for_order(old)?;
            let (start, mut rows) = (Instant::now(), 0);
            while start.elapsed() < HELD_UP {
                old.query("INSERT INTO written VALUES (1)")?;
                rows += 1;
            }
            figures.note("rows written meanwhile", rows);
            target.query("SELECT pg_wal_replay_resume()")?;
            asked.join().map_err(|_| anyhow::anyhow!("the thread panicked"))?
        })?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == target.id, "another node leads than asked for");
        Ok(())
    });
}

/// Orders a switchover whose checkpoint does not end, ends the statement, and gives what the user is told.
fn give_up(at: &Node, leader: &Node, target: u32) -> Result<String> {
    thread::scope(|scope| {
        let asked = scope.spawn(|| {
            let session = Session::open(&at.address, "biha_db", LONG_ENOUGH)?;
            session.query(&format!("SELECT biha.set_leader({target})"))
        });
        wait_for_order(at)?;
        // This changes nothing, and is refused as soon as the leader prepares to hand over.
        let changes = format!("SELECT biha.set_can_vote({}, true)", leader.id);
        wait_for("the checkpoint to begin", LONG_ENOUGH, || {
            leader.biha(&changes).err().and_then(|error| sqlstate(&error)).as_deref() == Some("55006")
        })?;
        at.query(
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
             WHERE query LIKE 'SELECT biha.set_leader%' AND state = 'active'",
        )?;
        match asked.join().map_err(|_| anyhow::anyhow!("the thread panicked"))? {
            Ok(rows) => bail!("the switchover was done: {rows:?}"),
            Err(error) => {
                let (_, message, detail) = server_message(&error).unwrap_or_default();
                Ok(format!("{message}: {detail}"))
            }
        }
    })
}

/// Whoever ends `set_leader` before it is done, on the leader or on another node, has called the switchover off.
#[test]
fn a_switchover_that_is_cancelled_does_not_happen_later() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  canceling statement due to user request", "cancelled by the test"));
    expected.push(expect(
        "ERROR:  another change is in progress",
        "the test sees by it that a hand-over is prepared",
    ));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let old = cluster.leader()?;
        let [target, third] = cluster.others(old.id)[..] else { bail!("there are not three nodes") };
        for at in [old, third] {
            let checkpointer = old.processes_titled("checkpointer");
            ensure!(checkpointer.len() == 1, "there are {} checkpointers", checkpointer.len());
            signal(checkpointer[0].pid, Signal::STOP)?;
            let told = give_up(at, old, target.id);
            signal(checkpointer[0].pid, Signal::CONT)?;
            let told = told?;
            ensure!(told.contains("The switchover was canceled"), "the user is told: {told}");
            // The checkpoint for which the hand-over would have waited ends before this one.
            old.query("CHECKPOINT")?;
            old.query("CREATE TABLE IF NOT EXISTS still_writable ()")?;
        }
        wait_until("the leader to take another order", LONG_ENOUGH, || cluster.set_leader(old, target.id))?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == target.id, "another node leads than asked for");
        Ok(())
    });
}

/// The old leader's WAL sender for a follower that is cut off would wait for its answers for a minute, and nobody would lead.
#[test]
fn a_follower_that_is_cut_off_holds_up_no_switchover() {
    let builder = Cluster::builder().network(Network::Namespaces);
    run(test_name!(), builder, &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let [cut_off, target] = cluster.others(old.id)[..] else { bail!("not three nodes") };
        cluster.partition(cut_off.id)?;
        let missed = format!("SELECT online FROM biha.status_v WHERE id = {}", cut_off.id);
        old.wait_biha_value("the follower to be missed", &missed, "f", LONG_ENOUGH)?;
        let sender = format!(
            "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
            cut_off.id
        );
        ensure!(old.value(&sender)? == "1", "its WAL sender has ended already");
        // More than the kernel takes for a client that does not answer.
        old.query(
            "SELECT pg_logical_emit_message(false, 'a', repeat('x', 1000000)) FROM generate_series(1, 20)",
        )?;
        let start = Instant::now();
        cluster.set_leader(target, target.id)?;
        target.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        figures.time("until the target leads", start.elapsed());
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
