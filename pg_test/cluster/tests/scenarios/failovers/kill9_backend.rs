//! After kill -9 of a backend or of biha's controller on the leader, the postmaster restarts its children, and the
//! node comes back as a follower or as the leader that was elected again, but never beside another leader.

use std::time::Instant;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, judge_failover};

fn crash_restart(name: &str, kill: impl Fn(&Node) -> Result<()> + Sync) {
    run(name, Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let pid = old.postmaster();
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient, ..Load::default() })?;
        let mark = old.log_mark();
        let fault = Instant::now();
        kill(old)?;
        old.wait_log(mark, "all server processes terminated; reinitializing", LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let new = cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.postmaster() == pid, "the postmaster is another one");
        figures.note("leader before and after", format!("{} {}", old.id, new.id));
        judge_failover(cluster, oracle, fault, figures)
    });
}

#[test]
fn kill9_backend_crash_restart() {
    crash_restart(test_name!(), |leader| {
        let sql = "SELECT pid FROM pg_stat_activity
            WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND query LIKE 'INSERT%' LIMIT 1";
        signal(leader.value(sql)?.parse()?, Signal::KILL)
    });
}

#[test]
fn kill9_controller_crash_restart() {
    crash_restart(test_name!(), |leader| leader.kill_titled("biha controller"));
}

/// One node of three is away, and only the leader has its last WAL, so no other node can lead. The leader is elected
/// again as soon as it is back, and does not wait for the absent node, as a cluster would that starts.
#[test]
fn kill9_controller_while_a_node_is_away() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let away = cluster.others(leader.id)[0];
        away.kill_all()?;
        diverge(leader, 1000)?;
        let mark = leader.log_mark();
        let fault = Instant::now();
        leader.kill_titled("biha controller")?;
        // The postmaster ends the checkpointer after all WAL senders, so once it is gone none of them sends anything
        // more.
        wait_for("the checkpointer to quit", LONG_ENOUGH, || {
            leader.processes_titled("checkpointer").is_empty()
        })?;
        for sender in leader.processes_titled("walsender") {
            signal(sender.pid, Signal::CONT)?;
        }
        leader.wait_log(mark, "all server processes terminated; reinitializing", LONG_ENOUGH)?;
        let new = cluster.wait_leader(LONG_ENOUGH)?;
        figures.time("until it leads", fault.elapsed());
        ensure!(new.id == leader.id, "node {} leads, which has less", new.id);
        ensure!(leader.value("SELECT count(*) FROM only_here")? == "1000", "rows are lost");
        let back =
            "SELECT count(*) FROM biha.history() WHERE event = 'FAILOVER' AND cause = 'the leader is back'";
        leader.wait_biha_value("its election in its history", back, "1", LONG_ENOUGH)?;
        away.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        Ok(())
    });
}
