//! A stop or restart by an operator, with pg_ctl or a signal, does what was asked on every node and at any moment,
//! also in the middle of a demotion, a promotion or a rewind.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::{judge, run};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, expect_no_loss, expect_stays_down, failover_lines};
use crate::repairs::rewind_interrupted::start_rewound;

/// How long a node must stay down before it counts as stopped.
const DOWN: Duration = Duration::from_secs(3);

#[test]
fn stop_of_leader_fails_over_and_loses_nothing() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let oracle = Oracle::start(cluster, Load::default())?;
        for asked in [Some(Signal::INT), Some(Signal::TERM), None] {
            let leader = cluster.leader()?;
            let from = std::time::Instant::now();
            match asked {
                Some(signal) => leader.signal(signal)?,
                None => leader.stop(StopMode::Fast)?,
            }
            if asked == Some(Signal::TERM) {
                // A smart shutdown waits for the clients, as it does without biha, so a fast one follows.
                leader.signal(Signal::INT)?;
            }
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            figures.time("another leader after", from.elapsed());
            expect_stays_down(leader, DOWN)?;
            leader.start()?;
            cluster.wait_healthy(LONG_ENOUGH)?;
        }
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

#[test]
fn restart_of_any_node_is_a_restart() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let oracle = Oracle::start(cluster, Load::default())?;
        for node in cluster.nodes() {
            for mode in [StopMode::Fast, StopMode::Immediate] {
                let pid = node.postmaster().context("the node does not run")?;
                node.restart(mode)?;
                cluster.wait_healthy(LONG_ENOUGH)?;
                ensure!(node.postmaster().is_some_and(|now| now != pid), "no restart of node {}", node.id);
            }
        }
        expect_no_loss(&judge(cluster, &oracle.stop()?)?)
    });
}

#[test]
fn stop_of_follower_stays() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        for asked in [Signal::TERM, Signal::INT, Signal::QUIT] {
            follower.signal(asked)?;
            expect_stays_down(follower, DOWN)?;
            follower.start()?;
            ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "the leader changed");
        }
        Ok(())
    });
}

/// During a demotion PostgreSQL itself ignores a second shutdown request. The operator's request must still hold.
#[test]
fn stop_in_the_middle_of_a_demotion() {
    let mut expected = failover_lines();
    expected.push(expect("set_leader", "the switchover that failed"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        for asked in [Signal::INT, Signal::TERM] {
            let leader = cluster.leader()?;
            let target = cluster.others(leader.id)[0].id;
            // The server may be restarting in place when the signal is sent, and has no lock file then.
            let pid = leader.postmaster().context("the leader does not run")?;
            let mark = leader.log_mark();
            thread::scope(|scope| -> Result<()> {
                // The switchover may fail, because its session can end with the leader. It only has to begin.
                let switchover = scope.spawn(|| cluster.set_leader(leader, target));
                let began = leader.wait_log(mark, "received fast shutdown request", LONG_ENOUGH);
                let stopped = signal(pid, asked);
                let answer = switchover.join();
                began.with_context(|| format!("set_leader answered {answer:?}")).and(stopped)
            })?;
            expect_stays_down(leader, DOWN)?;
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.start()?;
            cluster.wait_healthy(LONG_ENOUGH)?;
        }
        Ok(())
    });
}

#[test]
fn stop_in_the_middle_of_a_promotion() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let others = cluster.others(old.id);
        let marks: Vec<u64> = others.iter().map(|node| node.log_mark()).collect();
        old.kill_all()?;
        let winner = biha_cluster_tests::wait::wait_until("a promotion", LONG_ENOUGH, || {
            let promoted = others.iter().zip(&marks).find(|(node, mark)| {
                node.wait_log(**mark, "received promote request", Duration::ZERO).is_ok()
            });
            promoted.map(|(node, _)| *node).ok_or("none yet")
        })?;
        winner.signal(Signal::INT)?;
        expect_stays_down(winner, DOWN)?;
        old.start()?;
        winner.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// The node stays down, and when it is started later it follows the new leader by itself.
#[test]
fn stop_in_the_middle_of_a_rewind() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        diverge(old, 100_000)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let rewind = start_rewound(old)?;
        let asked = old.signal(Signal::INT);
        signal(rewind, Signal::CONT)?;
        asked?;
        expect_stays_down(old, DOWN)?;
        let started = std::time::Instant::now();
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("rejoin", started.elapsed());
        Ok(())
    });
}
