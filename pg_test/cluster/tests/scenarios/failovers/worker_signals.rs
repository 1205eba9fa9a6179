//! biha's workers are started again after SIGTERM and SIGKILL, on a leader and on a follower, without a second
//! leader, and the cluster heals by itself.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::{Process, signal};
use biha_cluster_tests::scenario::{Figures, judge, run};
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};

const CONTROLLER: &str = "biha controller";
const AGENT: &str = "biha agent";

fn worker(node: &Node, title: &str) -> Result<Process> {
    let mut found = node.processes_titled(title);
    ensure!(found.len() == 1, "node {}: {found:?} for '{title}'", node.id);
    found.pop().context("none")
}

/// Signals a worker, and waits for its successor and for a healthy cluster. Gives the leader.
fn end_worker(cluster: &Cluster, node: &Node, title: &str, with: Signal) -> Result<u32> {
    let old = worker(node, title)?;
    signal(old.pid, with)?;
    wait_until(&format!("another {title} on node {}", node.id), LONG_ENOUGH, || {
        let new = worker(node, title)?;
        ensure!(new.pid != old.pid, "it is the old one");
        anyhow::Ok(())
    })?;
    Ok(cluster.wait_healthy(LONG_ENOUGH)?.id)
}

/// Runs `body` under a load of ordinary clients, and of one patient client for each node.
fn under_load(name: &str, body: impl FnOnce(&Cluster, &Oracle, &mut Figures) -> Result<()> + Send) {
    run(name, Cluster::builder(), &failover_lines(), |cluster, figures| {
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient, ..Load::default() })?;
        let from = Instant::now();
        body(cluster, &oracle, figures)?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.time("longest outage", record.outage(from));
        let verdict = judge(cluster, &record)?;
        figures.note("lost", verdict.lost.len());
        expect_no_loss(&verdict)
    });
}

/// A new controller does not know the lease of the old one, so the leader gives up its leadership by a restart in
/// place.
#[test]
fn sigterm_to_a_leaders_controller() {
    under_load(test_name!(), |cluster, _, figures| {
        let leader = cluster.leader()?;
        let (before, pid) = (leader.own_status()?, leader.postmaster());
        let mark = leader.log_mark();
        let new = end_worker(cluster, leader, CONTROLLER, Signal::TERM)?;
        leader.wait_log(mark, "LOG:  restarting in place", LONG_ENOUGH)?;
        let after = cluster.node(new).own_status()?;
        ensure!(after.term > before.term, "term {} after term {}: no election", after.term, before.term);
        ensure!(leader.postmaster() == pid, "the postmaster is another one");
        figures.note("leader before and after", format!("{} {new}", leader.id));
        Ok(())
    });
}

/// A leader goes on leading without its agent.
#[test]
fn sigterm_to_a_leaders_agent() {
    under_load(test_name!(), |cluster, _, _| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        end_worker(cluster, leader, AGENT, Signal::TERM)?;
        ensure!(leader.own_status()? == before, "the leader or its term changed");
        // The new agent does its work: the switchover needs it.
        let target = cluster.others(leader.id)[0].id;
        cluster.set_leader(leader, target)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == target, "another node leads than asked for");
        Ok(())
    });
}

#[test]
fn sigterm_to_a_followers_workers() {
    under_load(test_name!(), |cluster, _, _| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        let follower = cluster.others(leader.id)[0];
        for title in [CONTROLLER, AGENT] {
            end_worker(cluster, follower, title, Signal::TERM)?;
            ensure!(leader.own_status()? == before, "{title}: the leader or its term changed");
        }
        // Both new workers do their work: the follower can be elected.
        cluster.set_leader(leader, follower.id)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == follower.id, "another node leads than asked for");
        Ok(())
    });
}

/// PostgreSQL takes this for a crash and restarts all children, so a leader comes back as a standby.
#[test]
fn kill9_agent_crash_restart() {
    under_load(test_name!(), |cluster, oracle, figures| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        for node in [follower, leader] {
            let (mark, pid) = (node.log_mark(), node.postmaster());
            let before = leader.own_status()?;
            let new = end_worker(cluster, node, AGENT, Signal::KILL)?;
            node.wait_log(mark, "all server processes terminated; reinitializing", LONG_ENOUGH)?;
            node.wait_log(mark, "entering standby mode", LONG_ENOUGH)?;
            ensure!(node.postmaster() == pid, "the postmaster is another one");
            let term = cluster.node(new).own_status()?.term;
            ensure!((term > before.term) == (node.id == leader.id), "term {term} after {before:?}");
            figures.note("leader after", new);
            oracle.wait_acks(100, LONG_ENOUGH)?;
        }
        Ok(())
    });
}

/// A worker that was just forked does not handle signals yet, and must still learn of a change of the configuration
/// files.
#[test]
fn sighup_to_a_controller_that_starts() {
    under_load(test_name!(), |cluster, _, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let reload = |sql: &str| -> Result<()> {
            follower.query(sql)?;
            follower.query("SELECT pg_reload_conf()").map(drop)
        };
        let prefix = follower.value("SHOW log_line_prefix")?;
        // Every new process waits for so many seconds before it does anything else.
        reload("ALTER SYSTEM SET post_auth_delay = 2")?;
        let old = worker(follower, CONTROLLER)?;
        let session = Session::open(&follower.address, "postgres", LONG_ENOUGH)?;
        let mark = follower.log_mark();
        signal(old.pid, Signal::TERM)?;
        wait_until("a new controller", LONG_ENOUGH, || {
            ensure!(worker(follower, CONTROLLER)?.pid != old.pid, "it is the old one");
            anyhow::Ok(())
        })?;
        session.query(&format!("ALTER SYSTEM SET log_line_prefix = '{prefix}reloaded '"))?;
        session.query("SELECT pg_reload_conf()")?;
        // The first message of the new controller is checked, because any later reload would bring it up to date.
        let said = format!("LOG:  biha: term {}: STARTED: ", follower.own_status()?.term);
        follower.wait_log(mark, &said, LONG_ENOUGH)?;
        follower.wait_log(mark, &format!("reloaded {said}"), LONG_ENOUGH)?;
        for setting in ["post_auth_delay", "log_line_prefix"] {
            session.query(&format!("ALTER SYSTEM RESET {setting}"))?;
        }
        session.query("SELECT pg_reload_conf()")?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
