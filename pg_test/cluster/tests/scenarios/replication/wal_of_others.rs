//! WAL that a node lacks is fetched from another member or from the archive, and a follower that replays with a delay
//! still receives WAL from each new leader at once.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::run::{base_directory, make_directory, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{poll_servers, wait_until};
use rustix::process::Signal;

use crate::common::{
    LONG_ENOUGH, diverge, failover_lines, keeps_little_wal, left_behind, left_behind_lines, wait_received,
};

/// From now on only `fullest` receives the leader's WAL.
fn starve_all_but(leader: &Node, fullest: &Node) -> Result<()> {
    let sql = format!(
        "SELECT pid FROM pg_stat_replication WHERE application_name <> 'biha_node_{}' AND state = 'streaming'",
        fullest.id
    );
    let senders = leader.query(&sql)?;
    ensure!(!senders.is_empty(), "nobody else streams");
    for pid in senders.iter().flatten().flatten() {
        process::signal(pid.parse()?, Signal::STOP)?;
    }
    Ok(())
}

/// The last commits are only on a member that may not lead. In a synchronous cluster they are acknowledged, so the
/// next leader must fetch them.
#[test]
fn wal_of_a_member_that_may_not_lead_is_fetched() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let [next, fullest] = cluster.others(old.id)[..] else { unreachable!("three nodes") };
        old.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", fullest.id))?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        starve_all_but(old, fullest)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let fault = Instant::now();
        old.kill_all()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(leader.id == next.id, "node {} leads, which may not", leader.id);
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let told = leader.biha_value(
            "SELECT string_agg(h::text, ' ') FROM biha.history() h WHERE event = 'FAILOVER' AND cause <> 'the cluster started'",
        )?;
        ensure!(told.contains("fetch"), "the history does not tell of it: {told}");
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.time("outage", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// The member dies while a candidate fetches WAL from it. The other nodes are a quorum without it, so they must not
/// wait for it.
#[test]
fn a_member_that_dies_while_its_wal_is_fetched_is_not_waited_for() {
    let mut lines = failover_lines();
    lines.push(expect("could not fetch the WAL", "the fault"));
    lines.push(expect("WARNING:  this server cannot start new sessions", "its postmaster is stopped"));
    run(test_name!(), Cluster::builder().asynchronous().nodes(5), &lines, |cluster, figures| {
        let old = cluster.leader()?;
        let fullest = cluster.others(old.id)[3];
        old.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", fullest.id))?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        starve_all_but(old, fullest)?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        // The stopped postmaster accepts no new connections, so the node answers the others and sends no WAL.
        process::signal(fullest.postmaster().unwrap_or_default(), Signal::STOP)?;
        let fault = Instant::now();
        old.kill_all()?;
        let asked =
            cluster.others(old.id).into_iter().filter(|node| node.id != fullest.id).collect::<Vec<_>>();
        wait_until("somebody to fetch from it", LONG_ENOUGH, || {
            let fetches = |node: &&Node| !node.processes_titled("walreceiver").is_empty();
            ensure!(asked.iter().any(fetches), "nobody does");
            Ok(())
        })?;
        fullest.kill_all()?;
        wait_until("a leader", LONG_ENOUGH, || cluster.leader_among(&asked).map(|_| ()))?;
        figures.time("until a leader", fault.elapsed());
        oracle.wait_acks(100, LONG_ENOUGH)?;
        old.start()?;
        fullest.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_one_leader()
    });
}

/// PostgreSQL would ask the new leader for WAL only after the node has replayed what it has, which takes an hour
/// here.
#[test]
fn a_follower_that_replays_late_streams_from_each_new_leader() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let first = cluster.leader()?;
        let [second, late] = cluster.others(first.id)[..] else { unreachable!("three nodes") };
        first.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", late.id))?;
        late.set("recovery_min_apply_delay", "1h")?;
        // The postmaster passes the reload on to the startup process before it begins another session.
        late.wait_value("the delay to be in force", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)?;
        let pause = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'";
        wait_until("a commit that is held up", LONG_ENOUGH, || {
            first.query("CREATE TABLE IF NOT EXISTS held (n int)")?;
            first.query("INSERT INTO held VALUES (1)")?;
            ensure!(late.value(pause)? == "1", "none is");
            Ok(())
        })?;
        for (old, new) in [(first, second), (second, first)] {
            cluster.set_leader(old, new.id)?;
            wait_until("the new leader", LONG_ENOUGH, || cluster.leader_among(&[new]).map(|_| ()))?;
            let since = Instant::now();
            new.query("INSERT INTO held VALUES (2)")?;
            let end = new.value("SELECT pg_current_wal_flush_lsn()")?;
            let flushed = format!(
                "SELECT count(*) FROM pg_stat_replication
                 WHERE application_name = 'biha_node_{}' AND flush_lsn >= '{end}'",
                late.id
            );
            new.wait_value("the late follower to have the WAL", &flushed, "1", LONG_ENOUGH)?;
            figures.time("it has the new leader's WAL after", since.elapsed());
            cluster.wait_healthy(LONG_ENOUGH)?;
        }
        ensure!(
            late.value("SELECT count(*) FROM pg_class WHERE relname = 'held'")? == "0",
            "it did not wait"
        );
        late.set("recovery_min_apply_delay", "0")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(late.value("SELECT count(*) FROM held WHERE n = 2")? == "2", "rows are missing");
        cluster.wait_healthy(LONG_ENOUGH).map(|_| ())
    });
}

/// Somebody pauses the replay on a follower, which then gets more than one WAL file. After that the leader changes. Returns the first
/// leader, the next one, and the paused node.
fn change_leader_while_replay_is_paused(cluster: &Cluster) -> Result<[&Node; 3]> {
    let first = cluster.leader()?;
    let [second, paused] = cluster.others(first.id)[..] else { unreachable!("three nodes") };
    first.query("CREATE TABLE t (n int)")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    paused.query("SELECT pg_wal_replay_pause()")?;
    for _ in 0..5 {
        first.query("INSERT INTO t VALUES (1)")?;
        first.query("SELECT pg_switch_wal()")?;
    }
    // The paused node may take a second to vote. The former leader can be back by then, and lead again.
    wait_until("the other node to lead", LONG_ENOUGH, || {
        let leader = cluster.wait_leader(LONG_ENOUGH)?;
        if leader.id != second.id {
            cluster.set_leader(leader, second.id)?;
        }
        ensure!(cluster.wait_leader(LONG_ENOUGH)?.id == second.id, "the former leader leads again");
        Ok(())
    })?;
    wait_received(paused, second)?;
    Ok([first, second, paused])
}

#[test]
fn a_follower_whose_replay_was_paused_follows_the_next_leader() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let [_, _, paused] = change_leader_while_replay_is_paused(cluster)?;
        let mark = paused.log_mark();
        paused.query("SELECT pg_wal_replay_resume()")?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.query("INSERT INTO t VALUES (1)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(paused.value("SELECT count(*) FROM t")? == "6", "rows are missing");
        ensure!(!paused.log_since(mark)?.contains("PANIC"), "its server has crashed");
        Ok(())
    });
}

/// The only node that may lead still has two timelines to replay, and must fetch the last commit from a member that may not lead.
#[test]
fn a_paused_candidate_fetches_the_wal_of_a_new_timeline() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let [first, second, paused] = change_leader_while_replay_is_paused(cluster)?;
        first.wait_state(&["FOLLOWER"], LONG_ENOUGH)?;
        second.biha_value(&format!("SELECT biha.set_can_be_leader({}, false)", first.id))?;
        wait_received(first, second)?;
        starve_all_but(second, first)?;
        second.query("INSERT INTO t VALUES (1)")?;
        first.wait_value("the last row", "SELECT count(*) FROM t", "6", LONG_ENOUGH)?;
        let mark = paused.log_mark();
        second.kill_all()?;
        let leader = cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?;
        ensure!(leader.id == paused.id, "node {} leads, which may not", leader.id);
        paused.wait_log(mark, "fetched the WAL", LONG_ENOUGH)?;
        ensure!(leader.value("SELECT count(*) FROM t")? == "6", "a row is missing that a voter had");
        second.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        Ok(())
    });
}

/// The leader has changed while the node was away. No member has the WAL that it lacks, but the archive has it,
/// together with WAL that the former leader wrote after the new timeline had begun.
#[test]
fn a_complete_archive_is_used_across_a_change_of_leader() {
    let name = test_name!();
    let archive = base_directory().join(format!("biha-complete-archive-{}", std::process::id()));
    make_directory(&archive).expect("the archive's directory");
    let place = archive.display();
    let builder = keeps_little_wal()
        .nodes(5)
        .setting("archive_mode", "on")
        .setting(
            "archive_command",
            &format!(
                "while test -f {place}/slow; do sleep 0.1; done; test -f {place}/%f || cp %p {place}/%f"
            ),
        )
        .setting("restore_command", &format!("cp {place}/%f %p"));
    let mut lines = left_behind_lines();
    lines.push(expect("cp: cannot stat", "the archive does not have it"));
    run(name, builder, &lines, |cluster, figures| {
        let old = cluster.leader()?;
        let away = left_behind(cluster)?;
        old.biha_value("SELECT biha.set_no_wal_on_follower(60000)")?;
        let lacks = end_of(away, old)?;
        // This WAL is archived after the election. Before it the candidates would take it from the archive, and lose nothing.
        fs::write(archive.join("slow"), "")?;
        diverge(old, 1000)?;
        let dead = old.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        run_program(Command::new("cp").arg("-p").arg(old.data.join("pg_wal").join(&dead)).arg(&archive))?;
        fs::remove_file(archive.join("slow"))?;
        new.query("CREATE TABLE more AS SELECT n FROM generate_series(1, 1000) n")?;
        // A node that was added keeps as much WAL as bihactl sets, and not as little as this cluster needs.
        for (name, value) in [("max_slot_wal_keep_size", "16MB"), ("wal_keep_size", "0")] {
            new.query(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        }
        new.query("SELECT pg_reload_conf()")?;
        wait_until("the new leader to lack what the follower needs", LONG_ENOUGH, || {
            new.query("SELECT pg_logical_emit_message(true, 'filler', 'x')")?;
            new.query("SELECT pg_switch_wal()")?;
            new.query("CHECKPOINT")?;
            let oldest =
                new.value("SELECT min(substr(name, 9)) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'")?;
            ensure!(oldest > lacks, "it has {oldest}, and {lacks} is needed");
            Ok(())
        })?;
        let since = Instant::now();
        away.start()?;
        poll_servers("the follower to stream", LONG_ENOUGH, || {
            let sql = format!(
                "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
                away.id
            );
            ensure!(new.value(&sql)? == "1", "it is {:?}", away.own_status()?);
            Ok(())
        })?;
        figures.time("it streams after", since.elapsed());
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for table in ["much", "more"] {
            let rows = format!("SELECT count(*) FROM {table}");
            ensure!(away.value(&rows)? == new.value(&rows)?, "rows of {table} are missing");
        }
        ensure!(away.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it has the dead branch");
        Ok(())
    });
    fs::remove_dir_all(&archive).expect("the archive is there");
}

/// The segment, without its timeline, in which the WAL of a stopped follower ends.
fn end_of(away: &Node, leader: &Node) -> Result<String> {
    let output = away.program("pg_controldata").arg(&away.data).env("LC_ALL", "C").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let end = text.lines().find_map(|line| line.strip_prefix("Minimum recovery ending location:"));
    let end = end.context("pg_controldata does not say where it ends")?.trim();
    leader.value(&format!("SELECT substr(pg_walfile_name('{end}'), 9)"))
}
