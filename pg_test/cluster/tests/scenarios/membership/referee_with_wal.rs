//! A referee that receives WAL makes up for a data node: commits wait for it, and the next leader gets them from it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::disk::Disk;
use biha_cluster_tests::http;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::run::{give_to_server_user, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{poll_servers, wait_until};

use crate::commits::lost_acknowledged_wal::WAL_LOST;
use crate::common::{LONG_ENOUGH, wait_process, wait_received};
use crate::membership::referee::{Kind, follower, wait_receives_all};

/// It counts as a standby, and serves no client.
#[test]
fn a_referee_with_wal_is_shown_as_what_it_is() {
    let builder = Kind::WithWal.cluster().setting("biha.http_listen", http::LISTEN);
    let mut expected = Kind::WithWal.lines();
    expected.push(expect("ERROR:  node 3 cannot become leader", "it is asked to lead"));
    run(test_name!(), builder, &expected, |cluster, figures| {
        let (leader, referee) = (cluster.leader()?, cluster.referee());
        let own = referee.own_status()?;
        ensure!((own.state.as_str(), own.leader) == ("FOLLOWER", Some(leader.id)), "{own:?}");
        let lossless = leader.biha_value("SELECT bool_and(lossless) FROM biha.config()")?;
        ensure!(lossless == "t", "{}", leader.biha_value("SELECT max(lossless_why) FROM biha.config()")?);
        let standby = "SELECT sync_state FROM pg_stat_replication WHERE application_name = 'biha_node_3'";
        // The leader reads its new settings a moment after the referee has become a voter.
        poll_servers("the referee to count as a synchronous standby", LONG_ENOUGH, || {
            let state = leader.value(standby)?;
            ensure!(state == "quorum", "it is {state}");
            Ok(())
        })?;
        let replayed = "SELECT replay_lsn IS NULL AND replay_lag IS NULL FROM biha.monitoring() WHERE id = 3";
        ensure!(leader.biha_value(replayed)? == "t", "{:?}", leader.biha("SELECT * FROM biha.monitoring()")?);
        for (path, expected) in
            [("/primary", 503), ("/replica", 503), ("/read-only", 503), ("/readiness", 200)]
        {
            let status = http::status(referee, path)?;
            ensure!(status == expected, "{path} answers {status}");
        }
        let refused = format!(
            "{:#}",
            leader.biha_value("SELECT biha.set_leader(3)").err().context("it was not refused")?
        );
        ensure!(refused.contains("cannot become leader"), "{refused}");
        let bihactl = |action: &[&str]| {
            let mut command = referee.runner.command(&cluster.bihactl);
            run_program(command.args(action).arg("-D").arg(&leader.data))
        };
        let table = bihactl(&["status"])?;
        ensure!(table.contains("referee_with_wal") && !table.contains("two nodes"), "{table}");
        let haproxy = bihactl(&["config", "haproxy"])?;
        ensure!(haproxy.contains("biha_node_2") && !haproxy.contains("biha_node_3"), "{haproxy}");
        wait_until("the doctor to find nothing", LONG_ENOUGH, || bihactl(&["doctor"]))?;
        let memory: u64 = referee.processes().iter().map(|process| process.memory()).sum::<Result<u64>>()?;
        figures.note("memory", format!("{} MB", memory / 1024));
        ensure!(memory < 30 * 1024, "too large: {memory} kB of memory");
        Ok(())
    });
}

/// Kills the leader. Its follower lacks commits that only the referee has, gets them from there, and leads. The link between the
/// two data nodes must be cut: what the dead leader's kernel still has to send would reach the follower otherwise.
fn lose_the_leader(cluster: &Cluster, oracle: &Oracle, leader: &Node, follower: &Node) -> Result<()> {
    let mark = follower.log_mark();
    leader.kill_all()?;
    ensure!(cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?.id == follower.id, "another node leads");
    follower.wait_log(mark, "fetched the WAL", LONG_ENOUGH)?;
    oracle.wait_acks(200, LONG_ENOUGH)?;
    cluster.heal()?;
    leader.start()?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    wait_receives_all(cluster)
}

#[test]
fn the_next_leader_gets_the_last_commits_from_the_referee() {
    let builder = Kind::WithWal.cluster().network(Network::Namespaces);
    run(test_name!(), builder, &Kind::WithWal.lines(), |cluster, figures| {
        let (leader, follower) = (cluster.leader()?, follower(cluster)?);
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        // From now on only the referee confirms commits.
        cluster.network()?.cut(leader.id, follower.id)?;
        oracle.wait_acks(300, LONG_ENOUGH)?;
        let fault = Instant::now();
        lose_the_leader(cluster, &oracle, leader, follower)?;
        let record = oracle.stop()?;
        figures.time("outage", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// The referee's WAL goes over to a timeline that the next leader has never heard of.
#[test]
fn the_next_leader_gets_another_timeline_from_the_referee() {
    let builder = Kind::WithWal.cluster().network(Network::Namespaces);
    run(test_name!(), builder, &Kind::WithWal.lines(), |cluster, _| {
        let (leader, follower) = (cluster.leader()?, follower(cluster)?);
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let (network, referee) = (cluster.network()?, cluster.referee());
        cluster.partition(follower.id)?;
        let before = leader.timeline()?;
        leader.kill_postmaster()?;
        leader.wait_gone(LONG_ENOUGH)?;
        leader.start()?;
        leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        ensure!(leader.timeline()? > before, "it has opened no timeline");
        oracle.wait_acks(200, LONG_ENOUGH)?;
        network.mend(referee.id, follower.id)?;
        lose_the_leader(cluster, &oracle, leader, follower)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

/// The leader restarts three times while both other data nodes are down. The last node streams those timelines from the next leader.
#[test]
fn the_next_leader_gets_several_timelines_from_the_referee() {
    // Each start waits five election timeouts for the missing nodes.
    let builder = Cluster::builder().referee_with_wal().heartbeat(100, 10);
    run(test_name!(), builder, &Kind::WithWal.lines(), |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        let (next, last) = (followers[0], followers[1]);
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", last.id))?;
        old.biha(&format!("SELECT biha.set_can_vote({}, false)", last.id))?;
        old.query("CREATE TABLE t (n int)")?;
        cluster.settle()?;
        followers.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        for round in 0..3 {
            if round == 2 {
                // The election skips a number that has a history file, and the referee never receives that file.
                let skipped = old.data.join(format!("pg_wal/{:08X}.history", old.timeline()? + 2));
                fs::write(&skipped, "")?;
                give_to_server_user(&skipped)?;
            }
            old.kill_all()?;
            old.start()?;
            old.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
            old.query("INSERT INTO t VALUES (1)")?;
            wait_receives_all(cluster)?;
        }
        old.kill_all()?;
        next.start()?;
        next.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        next.query("INSERT INTO t VALUES (1)")?;
        last.start()?;
        last.wait_value("all rows", "SELECT count(*) FROM t", "4", LONG_ENOUGH)?;
        let reclones = last.biha_value("SELECT count(*) FROM biha.history() WHERE event = 'RECLONE'")?;
        ensure!(reclones == "0", "the last node was re-cloned");
        Ok(())
    });
}

/// An idle leader with `archive_timeout` leaves its WAL like this.
#[test]
fn the_referee_follows_a_timeline_that_begins_at_a_segment_boundary() {
    run(test_name!(), Kind::WithWal.cluster(), &Kind::WithWal.lines(), |cluster, _| {
        let old = cluster.settle()?;
        // The background writer would log the running transactions after the switch.
        process::stop(wait_process(old, "background writer", LONG_ENOUGH)?.pid)?;
        old.query("CREATE TABLE t (n int)")?;
        old.query("SELECT pg_switch_wal()")?;
        wait_received(follower(cluster)?, old)?;
        wait_receives_all(cluster)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("INSERT INTO t VALUES (1)")?;
        ensure!(!cluster.referee().log_since(0)?.contains("no WAL has arrived"), "the referee has stalled");
        Ok(())
    });
}

/// The referee's segment files, oldest first.
fn segments(referee: &Node) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(referee.data.join("pg_biha/wal"))?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.file_name().is_some_and(|name| name.len() >= 24));
    paths.sort();
    Ok(paths)
}

/// pg_receivewal was killed while it filled a new segment with zeros, and the older segments exceed the limit.
#[test]
fn a_referee_with_an_unfinished_segment_keeps_its_position_and_resumes() {
    const REMOVED: &str = "although a data node may still need it";
    let mut lines = Kind::WithWal.lines();
    lines.extend([expect(REMOVED, "the limit is lowered"), WAL_LOST]);
    run(test_name!(), Kind::WithWal.cluster(), &lines, |cluster, _| {
        let (leader, follower, referee) = (cluster.leader()?, follower(cluster)?, cluster.referee());
        follower.stop(StopMode::Fast)?;
        leader.query("CREATE TABLE t (n int); SELECT pg_switch_wal()")?;
        let confirmed = leader.value("SELECT pg_switch_wal()")?;
        leader.query("INSERT INTO t VALUES (1)")?;
        leader.kill_all()?;
        referee.stop(StopMode::Fast)?;
        fs::write(segments(referee)?.last().context("no segment")?, [0; 8192])?;
        referee.start_with_setting("max_slot_wal_keep_size=1")?;
        referee.wait_log(0, REMOVED, LONG_ENOUGH)?;
        referee.stop(StopMode::Fast)?;
        referee.start()?;
        let position = format!(
            "SELECT flush_lsn::pg_lsn >= '{confirmed}' FROM biha.monitoring() WHERE id = {}",
            referee.id
        );
        referee.wait_biha_value(
            "the position that the referee has confirmed",
            &position,
            "t",
            LONG_ENOUGH,
        )?;
        leader.start()?;
        follower.start()?;
        wait_receives_all(cluster)?;
        ensure!(!referee.log_since(0)?.contains("removed all received WAL"), "the referee has started over");
        Ok(())
    });
}

#[test]
fn a_referee_logs_a_full_disk_and_frees_space() {
    require(Need::Disk);
    let mut lines = Kind::WithWal.lines();
    lines.push(expect("No space left on device", "the disk is filled"));
    run(test_name!(), Kind::WithWal.cluster(), &lines, |cluster, _| {
        let (leader, follower, referee) = (cluster.leader()?, follower(cluster)?, cluster.referee());
        let disk = Disk::create(&cluster.directory.join("small"))?;
        let (wal, moved) = (referee.data.join("pg_biha/wal"), disk.mount.join("wal"));
        referee.stop(StopMode::Fast)?;
        run_program(Command::new("mv").args([&wal, &moved]))?;
        symlink(&moved, &wal)?;
        referee.start()?;
        wait_receives_all(cluster)?;
        follower.stop(StopMode::Fast)?;
        let switch = || leader.query("CREATE TABLE t (); DROP TABLE t; SELECT pg_switch_wal()").map(drop);
        (0..3).try_for_each(|_| switch())?;
        disk.fill(0)?;
        // The referee may still remove an old segment, whose space then suffices for one more.
        wait_until("a segment that does not fit", LONG_ENOUGH, || {
            leader.query("SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()")?;
            referee.wait_log(0, ".partial\": No space left on device", Duration::from_secs(5))
        })?;
        follower.start()?;
        switch()?;
        wait_receives_all(cluster)?;
        referee.stop(StopMode::Fast)?;
        disk.destroy()
    });
}

/// The referee keeps the WAL that a node lacks which is away, and not for longer.
#[test]
fn a_referee_keeps_what_a_missing_node_needs() {
    let name = test_name!();
    run(name, Kind::WithWal.cluster(), &Kind::WithWal.lines(), |cluster, figures| {
        let (leader, follower, referee) = (cluster.leader()?, follower(cluster)?, cluster.referee());
        let segments = || segments(referee).map(|paths| paths.len());
        follower.stop(StopMode::Fast)?;
        for _ in 0..4 {
            leader.query("CREATE TABLE more (); DROP TABLE more; SELECT pg_switch_wal()")?;
        }
        wait_receives_all(cluster)?;
        let kept = segments()?;
        ensure!(kept > 4, "{kept} segments are left");
        follower.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        wait_until("the referee to remove what all have", LONG_ENOUGH, || {
            let left = segments()?;
            ensure!(left < kept - 2, "{left} of {kept} segments are left");
            Ok(())
        })?;
        figures.note("segments", format!("{kept}, then {}", segments()?));
        Ok(())
    });
}

/// WAL that the next leader does not have is cut off, and the referee goes on from there.
#[test]
fn the_referees_wal_is_cut_where_it_parts_from_the_leaders() {
    let builder = Cluster::builder().asynchronous().referee_with_wal().network(Network::Namespaces);
    run(test_name!(), builder, &Kind::WithWal.lines(), |cluster, _| {
        let (old, referee) = (cluster.leader()?, cluster.referee());
        // Without its vote the two others are a quorum.
        old.biha_value(&format!("SELECT biha.set_can_vote({}, false)", referee.id))?;
        old.query("CREATE TABLE written (by int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let network = cluster.network()?;
        for other in cluster.others(old.id) {
            network.cut(old.id, other.id)?;
            network.cut(referee.id, other.id)?;
        }
        // The old leader may still write for a moment, and only the referee receives that.
        old.query("INSERT INTO written VALUES (1)")?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO written VALUES (2)")?;
        let mark = referee.log_mark();
        cluster.heal()?;
        referee.wait_log(mark, "removed received WAL that node", LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        wait_receives_all(cluster)?;
        let written = cluster.leader()?.value("SELECT string_agg(by::text, ' ') FROM written")?;
        ensure!(written == "2", "written: {written}");
        Ok(())
    });
}
