//! In service mode biha changes neither roles nor data directories by itself. An operator chooses the leader, also where
//! nobody leads.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{server_message, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, ask, with_http};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, diverge, expect_no_loss, failover_lines};

/// With the default settings the others stand for election after 2 s.
const SEVERAL_ELECTION_TIMEOUTS: Duration = Duration::from_secs(7);
const ON: &str = "SELECT biha.service_mode(true)";
const OFF: &str = "SELECT biha.service_mode(false)";
const SHOWN: &str =
    "SELECT string_agg(DISTINCT concat(service_mode, current_setting('biha.service_mode')), ' ')
    FROM biha.config()";

fn lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  ", "what is refused"));
    lines
}

/// Begins or ends service mode, and waits until every node shows it.
fn switch(cluster: &Cluster, at: &Node, sql: &str) -> Result<()> {
    at.biha_value(sql)?;
    wait_shown(cluster, if sql == ON { "ton" } else { "foff" })
}

/// Waits until every node that runs shows this. A change is answered as soon as a quorum has it.
fn wait_shown(cluster: &Cluster, shown: &str) -> Result<()> {
    cluster
        .nodes()
        .iter()
        .filter(|node| node.postmaster().is_some())
        .try_for_each(|node| node.wait_biha_value("service mode to be shown", SHOWN, shown, LONG_ENOUGH))
}

/// Fails if any of these nodes leads, or says that there is a leader, within several election timeouts.
fn expect_no_leader(nodes: &[&Node]) -> Result<()> {
    let end = Instant::now() + SEVERAL_ELECTION_TIMEOUTS;
    while Instant::now() < end {
        for node in nodes {
            ensure!(node.in_recovery()?, "node {} took over in service mode", node.id);
        }
        sleep(Duration::from_millis(200));
    }
    for node in nodes {
        let seen = "SELECT count(leader_id) || ' ' || count(*) FILTER (WHERE online) FROM biha.status_v";
        node.wait_biha_value("the others to be heard, and no leader", seen, "0 2", LONG_ENOUGH)?;
    }
    Ok(())
}

/// The command is refused with this SQLSTATE, and these words in its message, detail or hint.
fn expect_refused(node: &Node, sql: &str, state: &str, words: &str) -> Result<()> {
    let Err(error) = node.biha(sql) else { bail!("{sql} was done on node {}", node.id) };
    let (text, detail, hint) = server_message(&error).with_context(|| format!("{error:#}"))?;
    let said = format!("{text} {detail} {hint}");
    let found = sqlstate(&error).unwrap_or_default();
    ensure!(found == state && said.contains(words), "{sql} on node {}: {found}: {said}", node.id);
    Ok(())
}

fn bihactl(cluster: &Cluster, node: &Node, action: &[&str]) -> Result<String> {
    let mut command = node.runner.command(&cluster.bihactl);
    run_program(command.args(action).arg("-D").arg(&node.data))
}

#[test]
fn in_service_mode_an_operator_chooses_the_leader() {
    run(test_name!(), Cluster::builder(), &lines(), |cluster, figures| {
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        let [second, third] = cluster.others(old.id)[..] else { bail!("three nodes") };
        let mark = third.log_mark();
        switch(cluster, second, ON)?;
        third.wait_log(mark, "service mode is on", LONG_ENOUGH)?;
        let said = bihactl(cluster, third, &["status"])?;
        ensure!(said.contains("service mode is on") && said.contains("bihactl service-mode off"), "{said}");

        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        old.kill_all()?;
        expect_no_leader(&[second, third])?;
        // The leader may have sent its last WAL to one of them only, and the other one cannot be elected then.
        let received = third.value("SELECT pg_last_wal_receive_lsn()")?;
        let is_behind = second.value(&format!("SELECT pg_last_wal_receive_lsn() < '{received}'"))? == "t";
        let (second, third) = if is_behind { (third, second) } else { (second, third) };

        // Everything that needs a leader says what to do first.
        expect_refused(third, OFF, "57P03", "SELECT biha.set_leader(")?;
        let dry = "SELECT bool_and(fulfilled) FROM biha.set_leader($, dry_run => true)";
        ensure!(third.biha_value(&dry.replace('$', &second.id.to_string()))? == "t", "it can be elected");
        ensure!(third.biha_value(&dry.replace('$', &old.id.to_string()))? == "f", "it is down");

        let chosen = Instant::now();
        let command = format!("SELECT biha.set_leader({})", second.id);
        ensure!(third.biha_value(&command)? == "t", "it was not done");
        ensure!(!second.in_recovery()?, "the answer came before node {} led", second.id);
        figures.time("from the command to the new leader", chosen.elapsed());
        oracle.wait_acks(50, LONG_ENOUGH)?;

        // The old leader comes back, and with service mode off everything is automatic again.
        old.start()?;
        switch(cluster, third, OFF)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        second.kill_all()?;
        cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        second.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let record = oracle.stop()?;
        expect_no_loss(&judge(cluster, &record)?)
    });
}

/// `bihactl` says and does the same.
#[test]
fn bihactl_elects_where_nobody_leads() {
    run(test_name!(), with_http(), &lines(), |cluster, _| {
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        let [second, third] = cluster.others(old.id)[..] else { bail!("three nodes") };
        let said = bihactl(cluster, old, &["service-mode", "on"])?;
        ensure!(said.contains("service mode is on") && said.contains("service-mode off -D "), "{said}");
        wait_shown(cluster, "ton")?;
        let said = bihactl(cluster, third, &["doctor"])?;
        ensure!(said.contains("service mode is on") && !said.contains("ERROR"), "{said}");
        // Programs that know Patroni look for "pause".
        for path in ["/patroni", "/cluster"] {
            let answer = ask(http::address(second)?, "GET", path)?;
            ensure!(answer.body.contains("\"pause\":true"), "{path}: {}", answer.body);
        }
        let metrics = ask(http::address(second)?, "GET", "/metrics")?.body;
        ensure!(metrics.contains("\nbiha_service_mode 1\n"), "{metrics}");
        old.stop(StopMode::Fast)?;
        expect_no_leader(&[second, third])?;
        let to = second.id.to_string();
        let said = bihactl(cluster, third, &["switchover", "--to", &to, "--dry-run"])?;
        ensure!(said.contains("2 of 3 voters answer"), "{said}");
        ensure!(second.in_recovery()?, "a dry run made it the leader");
        let said = bihactl(cluster, third, &["switchover", "--to", &to])?;
        ensure!(said.contains("is the leader and accepts writes") && !second.in_recovery()?, "{said}");
        old.start()?;
        bihactl(cluster, third, &["service-mode", "off"])?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == second.id, "another node leads");

        // With a leader, too, a dry run lists what is needed. The leader learns of a state with the next heartbeat.
        let state = format!("SELECT state FROM biha.status_v WHERE id = {}", old.id);
        second.wait_biha_value("the old leader to be seen as a follower", &state, "FOLLOWER", LONG_ENOUGH)?;
        let dry_run = |to: &Node| {
            let mut command = third.runner.command(&cluster.bihactl);
            let to = to.id.to_string();
            output(command.args(["switchover", "--dry-run", "--to", &to, "-D"]).arg(&third.data))
        };
        let said = dry_run(old)?;
        let text = both_streams(&said);
        ensure!(said.status.success() && text.contains("yes  the target receives WAL"), "{text}");
        second.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", old.id))?;
        let said = dry_run(old)?;
        let text = both_streams(&said);
        ensure!(said.status.code() == Some(1) && text.contains("can_be_leader is off"), "{text}");
        ensure!(cluster.leader()?.id == second.id, "a dry run changed the leader");
        Ok(())
    });
}

/// What maintenance is about: servers restart, the leader's and all of them, and each node has its role again.
#[test]
fn in_service_mode_restarts_change_no_roles() {
    run(test_name!(), Cluster::builder(), &lines(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let others = cluster.others(leader.id);
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        switch(cluster, leader, ON)?;
        leader.stop(StopMode::Fast)?;
        expect_no_leader(&others)?;
        leader.start()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another node leads");
        // A crash of one process restarts the server, too.
        leader.kill_titled("checkpointer")?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another node leads after a crash");
        oracle.wait_acks(50, LONG_ENOUGH)?;
        let record = oracle.stop()?;

        cluster.nodes().iter().try_for_each(Node::kill_all)?;
        others.iter().try_for_each(|node| node.start())?;
        expect_no_leader(&others)?;
        leader.start()?;
        ensure!(
            cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id,
            "another node leads after a restart of all"
        );
        ensure!(leader.biha_value(SHOWN)? == "ton", "service mode was forgotten");
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// A node whose WAL has diverged keeps it until service mode ends. A node on which can_be_leader is off says so.
#[test]
fn in_service_mode_nothing_is_rewound() {
    run(test_name!(), Cluster::builder(), &lines(), |cluster, _| {
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        let [second, third] = cluster.others(old.id)[..] else { bail!("three nodes") };
        old.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", third.id))?;
        switch(cluster, old, ON)?;
        diverge(old, 10_000)?;
        old.kill_all()?;
        expect_no_leader(&[second, third])?;
        let command = format!("SELECT biha.set_leader({})", third.id);
        expect_refused(second, &command, "22023", "its can_be_leader is off")?;
        second.biha_value(&format!("SELECT biha.set_leader({})", second.id))?;
        old.start()?;
        let put_off = format!(
            "SELECT count(*) FROM biha.history()
             WHERE event = 'REWIND' AND node_id = {} AND cause LIKE '%in service mode it is not rewound'",
            old.id
        );
        second.wait_biha_value("the rewind to be put off", &put_off, "1", LONG_ENOUGH)?;
        ensure!(old.value("SELECT count(*) FROM only_here")? == "10000", "its data was changed");
        switch(cluster, second, OFF)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it was not rewound");
        Ok(())
    });
}
