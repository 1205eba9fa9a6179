//! The cluster carries out a scheduled switchover or restart once, whoever leads, and never long after its time.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::chaos::timing::unix_micros;
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::bihactl;

/// A time that is about to come. The server evaluates it just before it checks it.
const SOON: &str = "clock_timestamp() + '2 s'";

/// The JSON of a command that must succeed.
fn answer(cluster: &Cluster, node: &Node, command: &str, options: &[&str]) -> Result<Value> {
    let (code, text) = bihactl(cluster, node, command, &[options, &["--json"]].concat())?;
    ensure!(code == Some(0), "{command} {options:?}: {text}");
    text.lines().find_map(|line| serde_json::from_str(line).ok()).with_context(|| text.clone())
}

/// Runs a command that must change something, and then again, which must not.
fn change(cluster: &Cluster, node: &Node, command: &str, options: &[&str]) -> Result<()> {
    for is_first in [true, false] {
        let answer = answer(cluster, node, command, options)?;
        ensure!(answer["changed"] == is_first, "{command} {options:?}: {answer}");
    }
    Ok(())
}

fn expect_said(cluster: &Cluster, node: &Node, command: &[&str], code: i32, part: &str) -> Result<()> {
    let (found, text) = bihactl(cluster, node, command[0], &command[1..])?;
    ensure!(found == Some(code) && text.contains(part), "{command:?}, exit status {found:?}: {text}");
    Ok(())
}

/// Waits until the history has this event, and nothing is scheduled any more.
fn wait_outcome(node: &Node, pattern: &str) -> Result<()> {
    let sql = format!(
        "SELECT EXISTS (SELECT FROM biha.history() WHERE cause LIKE 'the scheduled {pattern}')
                AND NOT EXISTS (SELECT FROM biha.scheduled_v)"
    );
    node.wait_biha_value(pattern, &sql, "t", LONG_ENOUGH)
}

fn wait_field(node: &Node, path: &str, field: &str, wanted: &Value) -> Result<()> {
    wait_until(&format!("{field} in {path}"), LONG_ENOUGH, || {
        let shown: Value = serde_json::from_str(&http::ask(http::address(node)?, "GET", path)?.body)?;
        ensure!(shown[field] == *wanted, "{shown}");
        Ok(())
    })
}

fn set_clock_ahead(cluster: &Cluster, node: &Node, seconds: i64) -> Result<()> {
    cluster.clock(node.id).context("the node has no clock")?.set(unix_micros(), seconds)
}

#[test]
fn a_scheduled_switchover_outlasts_its_leader_but_not_its_time() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  a switchover to node * is already scheduled", "another one is requested"));
    lines.push(expect("ERROR:  the scheduled time is in the past", "it is"));
    lines.push(expect("ERROR:  invalid input syntax for type timestamp", "it is no time"));
    run(test_name!(), with_http().clocks().setting("timezone", "Asia/Kolkata"), &lines, |cluster, _| {
        let first = cluster.leader()?;
        let (second, target) = (cluster.others(first.id)[0], cluster.others(first.id)[1]);
        let to = target.id.to_string();
        expect_said(cluster, second, &["switchover", "--at", "soon"], 2, "Give a date and a time")?;
        expect_said(cluster, second, &["switchover", "--at", "2001-01-01"], 1, "in the past")?;
        change(cluster, second, "switchover", &["--to", &to, "--at", "2999-01-01 12:00"])?;
        change(cluster, second, "restart", &["--id", &to, "--if-pending", "--at", "2999-02-01 03:00Z"])?;
        let other = second.biha("SELECT biha.schedule_switchover('2999-01-01 12:00')").err();
        ensure!(other.as_ref().and_then(sqlstate).as_deref() == Some("55000"), "{other:?}");
        let line = format!("a switchover to node {to} is scheduled for 2999-01-01 12:00:00+05:30");
        expect_said(cluster, first, &["status"], 0, &line)?;
        let shown = &answer(cluster, first, "status", &[])?["scheduled"];
        ensure!(shown[0]["at"] == "2999-01-01T12:00:00+05:30" && shown[1]["if_pending"] == true, "{shown}");
        let name = |node: &Node| format!("biha_node_{}", node.id);
        let switchover = json!({"at": "2999-01-01T06:30:00+00:00", "from": name(first), "to": name(target)});
        wait_field(second, "/cluster", "scheduled_switchover", &switchover)?;
        let restart = json!({"schedule": "2999-02-01T03:00:00+00:00", "restart_pending": true});
        wait_field(target, "/patroni", "scheduled_restart", &restart)?;
        wait_field(second, "/patroni", "scheduled_restart", &Value::Null)?;
        change(cluster, second, "switchover", &["--cancel"])?;
        for existed in ["t", "f"] {
            ensure!(
                second.biha_value("SELECT biha.cancel_scheduled('restart')")? == existed,
                "not {existed}"
            );
        }

        second.biha(&format!("SELECT biha.schedule_switchover({SOON}, {})", first.id))?;
        wait_outcome(first, "switchover was skipped: node _ is the leader already")?;
        first.biha(&format!("SELECT biha.service_mode(true), biha.schedule_switchover({SOON})"))?;
        wait_outcome(first, "switchover was skipped: service mode is on")?;
        first.biha("SELECT biha.service_mode(false)")?;

        // The switchover waits for its target, and another node takes over meanwhile.
        target.stop(StopMode::Fast)?;
        let is_seen = format!("SELECT state FROM biha.status_v WHERE id = {to}");
        first.wait_biha_value("the target to be missed", &is_seen, "UNKNOWN", LONG_ENOUGH)?;
        let mark = first.log_mark();
        first.biha(&format!("SELECT biha.schedule_switchover({SOON}, {to})"))?;
        first.wait_log(
            mark,
            &format!("switchover waits: node {to} does not follow the leader"),
            LONG_ENOUGH,
        )?;
        cluster.set_leader(second, second.id)?;
        target.start()?;
        wait_outcome(target, &format!("switchover is done: node {to} is the leader"))?;
        ensure!(cluster.settle()?.id == target.id, "another node leads");

        first.biha("SELECT biha.schedule_switchover(now() + '1 hour')")?;
        set_clock_ahead(cluster, target, 3 * 3600)?;
        wait_outcome(first, "switchover was skipped: it could not begin within 5 minutes %")?;
        let begun = target.biha_value("SELECT count(*) FROM biha.history() WHERE cause LIKE '% begins'")?;
        ensure!(begun == "1" && !target.in_recovery()?, "{begun} switchovers have begun");
        Ok(())
    });
}

fn start_times(nodes: &[&Node]) -> Result<Vec<String>> {
    nodes.iter().map(|node| node.value("SELECT pg_postmaster_start_time()")).collect()
}

/// Schedules a rolling restart in which this follower does not finish its shutdown. Returns the process that holds it up.
fn restart_that_hangs_at(leader: &Node, follower: &Node, if_pending: bool) -> Result<i32> {
    let checkpointer = follower.processes_titled("checkpointer").first().context("no checkpointer")?.pid;
    process::signal(checkpointer, Signal::STOP)?;
    leader.biha(&format!("SELECT biha.schedule_restart({SOON}, {if_pending})"))?;
    let sql = format!("SELECT EXISTS (SELECT FROM biha.scheduled_v WHERE current_node = {})", follower.id);
    leader.wait_biha_value("the follower's turn", &sql, "t", LONG_ENOUGH)?;
    wait_for("the follower's shutdown", LONG_ENOUGH, || follower.query("SELECT").is_err())?;
    Ok(checkpointer)
}

#[test]
fn a_scheduled_restart_is_continued_by_the_next_leader() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  writes would wait while node", "minnodes needs all nodes"));
    run(test_name!(), Cluster::builder().sync_standbys(1).clocks(), &lines, |cluster, _| {
        let first = cluster.leader()?;
        let (second, third) = (cluster.others(first.id)[0], cluster.others(first.id)[1]);
        let all = [first, second, third];
        let before = start_times(&all)?;
        first.biha("SELECT biha.set_minnodes(3)")?;
        expect_said(cluster, second, &["restart", "--rolling", "--at", "2999-01-01"], 1, "minnodes is 3")?;
        first.biha("SELECT biha.set_minnodes(0)")?;
        first.biha(&format!("SELECT biha.schedule_restart({SOON}, true)"))?;
        wait_outcome(first, "restart was skipped: no setting waits for a restart")?;
        let mistake = "shared_buffers = 'plenty'\n";
        third.append("postgresql.conf", mistake)?;
        first.biha(&format!("SELECT biha.schedule_restart({SOON})"))?;
        wait_outcome(first, &format!("restart was skipped: node {}: %shared_buffers%", third.id))?;
        third.edit("postgresql.conf", |text| text.replace(mistake, ""))?;
        ensure!(start_times(&all)? == before, "a server was restarted");

        // An operator's switchover comes while the second follower is down.
        all.iter().try_for_each(|node| node.set("max_connections", "120"))?;
        let oracle = Oracle::start(cluster, Load::default())?;
        let checkpointer = restart_that_hangs_at(first, third, true)?;
        let restarted = start_times(&[first, second])?;
        ensure!(restarted[0] == before[0] && restarted[1] != before[1], "another order");
        let progress = format!("is in progress on node {}", third.id);
        expect_said(cluster, first, &["restart", "--id", &second.id.to_string()], 1, &progress)?;
        cluster.set_leader(second, second.id)?;
        process::signal(checkpointer, Signal::CONT)?;
        wait_outcome(second, "restart is done: %")?;
        ensure!(start_times(&[second])? == restarted[1..], "a server was restarted twice");
        for node in all {
            ensure!(node.value("SHOW max_connections")? == "120", "node {} has the old value", node.id);
        }

        // The leader restarts by a switchover, and its successor records the end.
        cluster.settle()?;
        first.biha(&format!("SELECT biha.schedule_restart({SOON}, node => {})", second.id))?;
        let done = "SELECT count(*) FROM biha.history() WHERE cause LIKE 'the scheduled restart is done%'";
        second.wait_biha_value("the second restart", &format!("SELECT ({done}) >= 2"), "t", LONG_ENOUGH)?;
        let leader = cluster.settle()?;
        ensure!(leader.id != second.id, "the leader was not restarted");
        oracle.wait_acks(20, LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()?;

        // A node that does not come back ends the restart.
        let (stuck, spared) = (cluster.others(leader.id)[0], [leader, cluster.others(leader.id)[1]]);
        let before = start_times(&spared)?;
        let checkpointer = restart_that_hangs_at(leader, stuck, false)?;
        set_clock_ahead(cluster, leader, 600)?;
        wait_outcome(
            leader,
            &format!("restart has failed: it made no progress for 5 minutes: %node {}%", stuck.id),
        )?;
        process::signal(checkpointer, Signal::CONT)?;
        ensure!(start_times(&spared)? == before, "another server was restarted");
        Ok(())
    });
}
