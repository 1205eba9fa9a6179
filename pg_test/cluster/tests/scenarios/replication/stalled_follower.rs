//! A follower that receives no WAL is shown as failing and repairs itself, whatever the cause.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::give_to_server_user;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{LONG_ENOUGH, wait_until};
use rustix::process::Signal;

use crate::common::{
    expect_exit, failover_lines, freeze_other_walsenders, make_leader, wait_process, wait_received,
};

const FAILURES: &str = "SELECT coalesce(string_agg(probe_failure, ', '), '') FROM biha.status_v";

fn lines(more: &[Expected]) -> Vec<Expected> {
    [&failover_lines(), more].concat()
}

/// Shortens the steps of the repair to 5 s. Returns the leader and a follower.
fn prepare(cluster: &Cluster) -> Result<(&Node, &Node)> {
    let leader = cluster.leader()?;
    leader.biha("SELECT biha.set_no_wal_on_follower(5000)")?;
    leader.query("CREATE TABLE t (n int)")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    Ok((leader, cluster.others(leader.id)[0]))
}

/// Writes a row, and waits until the follower has all rows.
fn expect_current(leader: &Node, follower: &Node) -> Result<()> {
    let count = "SELECT count(*) FROM t";
    leader.query("INSERT INTO t VALUES (1)")?;
    follower.wait_value("all rows", count, &leader.value(count)?, 2 * LONG_ENOUGH)
}

fn await_failure(leader: &Node, follower: &Node) -> Result<()> {
    let failure = format!("node {} receives no WAL from the leader", follower.id);
    leader.wait_biha_value("the failure to be shown", FAILURES, &failure, LONG_ENOUGH)
}

/// The WAL sender keeps the follower's slot, so that reconnecting is not enough.
#[test]
fn a_wal_sender_that_hangs_is_terminated() {
    let expected = lines(&[expect("replication slot * is active for PID", "the WAL sender hangs")]);
    run(test_name!(), with_http(), &expected, |cluster, figures| {
        let (leader, follower) = prepare(cluster)?;
        let sender = format!(
            "SELECT pid FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
            follower.id
        );
        signal(leader.value(&sender)?.parse()?, Signal::STOP)?;
        let fault = Instant::now();
        leader.query("INSERT INTO t VALUES (1)")?;
        await_failure(leader, follower)?;
        for (path, status) in [("/replica", 503), ("/readiness", 503), ("/health", 200)] {
            ensure!(http::status(follower, path)? == status, "{path} does not answer {status}");
        }
        ensure!(http::metric(follower, "biha_probe_failing{check=\"wal\"}")? == 1.0);
        leader.wait_log(0, &format!("terminating the WAL sender of node {}", follower.id), LONG_ENOUGH)?;
        expect_current(leader, follower)?;
        leader.wait_biha_value("the failure to end", FAILURES, "", LONG_ENOUGH)?;
        figures.time("repaired after", fault.elapsed());
        Ok(())
    });
}

#[test]
fn a_wal_receiver_that_hangs_is_replaced_by_a_restart() {
    let expected = lines(&[expect(
        "background worker \"biha agent\" * exited with exit code 2",
        "it forces the restart",
    )]);
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let (leader, follower) = prepare(cluster)?;
        let postmaster = follower.postmaster().context("the follower does not run")?;
        signal(wait_process(follower, "walreceiver", LONG_ENOUGH)?.pid, Signal::STOP)?;
        let fault = Instant::now();
        expect_current(leader, follower)?;
        figures.time("repaired after", fault.elapsed());
        follower.expect_postmaster(postmaster)?;
        let steps = "SELECT count(*) FROM biha.history() WHERE cause ~ '^(reconnects to the leader: no WAL|restarts in place: the WAL receiver)'";
        follower.wait_biha_value("both steps in the history", steps, "2", LONG_ENOUGH)
    });
}

/// The leader dies meanwhile, so the election needs that follower's vote. The other follower's replay sleeps on purpose.
#[test]
fn a_startup_process_that_hangs_is_replaced_by_a_restart() {
    let expected = lines(&[
        expect("WARNING:  the startup process has not responded", "the fault"),
        expect("background worker \"biha agent\" * exited with exit code 2", "it forces the restart"),
    ]);
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let (leader, follower) = prepare(cluster)?;
        let delayed = cluster.others(leader.id)[1];
        let started = delayed.value("SELECT pg_postmaster_start_time()")?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        delayed.set("biha.watchdog_timeout", "1")?;
        leader.query("INSERT INTO t VALUES (1)")?;
        let sleeps = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
        delayed.wait_value("the delay", sleeps, "RecoveryApplyDelay", LONG_ENOUGH)?;
        signal(wait_process(follower, "startup", LONG_ENOUGH)?.pid, Signal::STOP)?;
        let fault = Instant::now();
        leader.kill_all()?;
        follower.wait_log(0, "restarts in place: the startup process", LONG_ENOUGH)?;
        delayed.set("recovery_min_apply_delay", "0")?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        figures.time("a leader again after", fault.elapsed());
        expect_current(new, follower)?;
        ensure!(
            delayed.value("SELECT pg_postmaster_start_time()")? == started,
            "the delayed follower has restarted"
        );
        let step =
            "SELECT count(*) FROM biha.history() WHERE cause ~ '^restarts in place: the startup process'";
        follower.wait_biha_value("the step in the history", step, "1", LONG_ENOUGH)
    });
}

#[test]
fn a_follower_that_cannot_reach_the_leaders_server_streams_from_another_follower() {
    run(test_name!(), with_http(), &lines(&[]), |cluster, figures| {
        let (leader, follower) = prepare(cluster)?;
        let postmaster_start = follower.value("SELECT pg_postmaster_start_time()")?;
        cluster.network()?.drop_matching(follower.id, &format!("tcp sport {}", leader.address.port))?;
        let fault = Instant::now();
        expect_current(leader, follower)?;
        figures.time("current again after", fault.elapsed());
        await_failure(leader, follower)?;
        expect_current(leader, follower)?;
        ensure!(http::status(follower, "/replica")? == 200, "a current follower takes no readers");
        // The follower streams and is current, but a switchover to it would be refused.
        wait_until("the reason why the cluster has not settled", LONG_ENOUGH, || {
            let said = expect_exit(cluster, leader, &["status", "--wait=0"], 1)?;
            ensure!(said.contains(&format!("DETAIL:  node {} receives no WAL", follower.id)), "{said}");
            Ok(())
        })?;

        cluster.heal()?;
        let said = expect_exit(cluster, leader, &["status", "--wait=120"], 0)?;
        ensure!(!said.contains("not_streaming"), "{said}");
        follower.wait_log(0, "FOLLOW: receives WAL from the leader again", LONG_ENOUGH)?;
        cluster.settle()?;
        ensure!(follower.value("SELECT pg_postmaster_start_time()")? == postmaster_start, "it was restarted");
        Ok(())
    });
}

/// The follower misses an election, and has a history file of that number from elsewhere.
#[test]
fn a_wrong_history_file_is_replaced() {
    let expected = lines(&[
        expect("ERROR:  requested starting point", "the wrong file"),
        expect("FATAL:  could not start WAL streaming", "the wrong file"),
    ]);
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let (old, follower) = prepare(cluster)?;
        let other = cluster.others(old.id)[1];
        follower.stop(StopMode::Fast)?;
        cluster.set_leader(old, other.id)?;
        other.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let name = format!("pg_wal/{:08X}.history", other.timeline()?);
        fs::write(follower.data.join(&name), "1\t0/1000000\tof another cluster\n")?;
        give_to_server_user(&follower.data.join(&name))?;
        let fault = Instant::now();
        follower.start()?;
        expect_current(other, follower)?;
        figures.time("repaired after", fault.elapsed());
        ensure!(fs::read(follower.data.join(&name))? == fs::read(other.data.join(&name))?, "{name} differs");
        let repairs =
            format!("SELECT count(*) FROM biha.history() WHERE event = 'REPAIR' AND cause LIKE '%{name}%'");
        follower.wait_biha_value("the repair in the history", &repairs, "1", LONG_ENOUGH)
    });
}

/// The follower has received the history file of a leader that was lost before any of its WAL arrived.
#[test]
fn a_follower_leaves_an_abandoned_target_timeline_without_stalling() {
    run(test_name!(), Cluster::builder(), &lines(&[]), |cluster, figures| {
        let (old, follower) = prepare(cluster)?;
        old.biha("SELECT biha.set_no_wal_on_follower(600000)")?;
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", follower.id))?;
        let timeline = old.timeline()?;
        let history = |number: u32| follower.data.join(format!("pg_wal/{number:08X}.history"));
        let parents = if timeline > 1 { fs::read_to_string(history(timeline))? } else { String::new() };
        fs::write(history(timeline + 1), format!("{parents}{timeline}\t1/0\tof a lost leader\n"))?;
        give_to_server_user(&history(timeline + 1))?;
        follower.restart(StopMode::Fast)?;
        expect_current(old, follower)?;
        let fault = Instant::now();
        old.kill_all()?;
        expect_current(cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?, follower)?;
        figures.time("follows after", fault.elapsed());
        Ok(())
    });
}

/// The followers fall back on `restore_command`, which fails as ssh does on one of them, and hangs on the other. Then the leader is lost.
#[test]
fn a_restore_command_that_fails_or_hangs_prevents_no_election() {
    let expected = lines(&[expect("pg_hba.conf rejects replication connection", "the fault")]);
    // In relaxed mode the leader would continue alone, and no follower could succeed it.
    run(test_name!(), Cluster::builder().sync_standbys(1), &expected, |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        for (node, ending) in followers.iter().zip(["exit 255", "sleep 600"]) {
            node.prepend(
                "postgresql.conf",
                &format!("restore_command = 'touch restore_was_run; {ending}'\n"),
            )?;
        }
        old.prepend("pg_hba.conf", "host replication all all reject\n")?;
        old.query("SELECT pg_reload_conf()")?;
        wait_until("both commands to run", LONG_ENOUGH, || {
            old.query("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
            ensure!(followers.iter().all(|node| node.data.join("restore_was_run").exists()), "not yet");
            Ok(())
        })?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH).map(drop)
    });
}

#[test]
fn a_follower_whose_pg_wal_was_emptied_is_recloned() {
    let builder = Cluster::builder().setting("biha.autoreclone", "on");
    let restored = expect("WARNING:  restored file *.history", "the history files are deleted too");
    run(test_name!(), builder, &lines(&[restored]), |cluster, figures| {
        let (leader, follower) = prepare(cluster)?;
        follower.kill_all()?;
        for entry in fs::read_dir(follower.data.join("pg_wal"))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::remove_file(entry.path())?;
            }
        }
        let fault = Instant::now();
        follower.start_unawaited()?;
        expect_current(leader, follower)?;
        figures.time("repaired after", fault.elapsed());
        follower.wait_log(0, "the WAL with the last checkpoint is missing", LONG_ENOUGH)?;
        make_leader(cluster, follower.id).map(drop)
    });
}

/// Only the delayed follower receives the last commit of a leader that is then lost.
#[test]
fn a_delayed_follower_discards_unreplayed_wal_and_keeps_its_delay() {
    run(test_name!(), Cluster::builder().asynchronous().nodes(4), &lines(&[]), |cluster, figures| {
        let (old, delayed) = prepare(cluster)?;
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", delayed.id))?;
        old.biha(&format!("SELECT biha.set_can_vote({}, false)", delayed.id))?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        old.query("INSERT INTO t VALUES (1)")?;
        let voters: Vec<&Node> =
            cluster.others(old.id).into_iter().filter(|node| node.id != delayed.id).collect();
        voters.iter().try_for_each(|node| wait_received(node, old))?;
        freeze_other_walsenders(old, delayed)?;
        old.query("INSERT INTO t SELECT 2 FROM generate_series(1, 1000)")?;
        wait_received(delayed, old)?;
        // An election fetches the WAL of every reachable member.
        delayed.stop(StopMode::Fast)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let (fault, mark) = (Instant::now(), delayed.log_mark());
        delayed.start()?;
        delayed.wait_log(mark, "which had not been replayed", LONG_ENOUGH)?;
        new.query("INSERT INTO t VALUES (3)")?;
        wait_received(delayed, new)?;
        figures.time("streams after", fault.elapsed());
        let rows = "SELECT coalesce(string_agg(n::text, ',' ORDER BY n), '') FROM t";
        ensure!(delayed.value(rows)?.is_empty(), "the delay was lost");
        ensure!(delayed.biha_value("SELECT count(*) FROM biha.lost_transactions()")? == "1");
        // On a busy cluster, WAL arrives before the agent notices that replay has reached the end of the old timeline.
        let agent = wait_process(delayed, "biha agent", LONG_ENOUGH)?.pid;
        signal(agent, Signal::STOP)?;
        delayed.set("recovery_min_apply_delay", "0")?;
        wait_until("replay to pass the fork", LONG_ENOUGH, || {
            new.query("SELECT pg_logical_emit_message(true, 'test', '')")?;
            ensure!(delayed.value(rows)? == "1,3", "rows are missing");
            Ok(())
        })?;
        signal(agent, Signal::CONT)
    });
}
