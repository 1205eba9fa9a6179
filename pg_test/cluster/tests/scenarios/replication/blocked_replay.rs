//! A follower that cannot replay does not cost the leader its writes, and returns without a manual repair.

use std::fs::{self, File};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{
    IN_PLACE, LONG_ENOUGH, failover_lines, fault_lines, make_leader, move_tablespace, shell, wait_received,
};

#[test]
fn a_paused_follower_is_the_only_standby_of_the_next_leader() {
    run(
        test_name!(),
        Cluster::builder().small_segments().sync_standbys(1),
        &failover_lines(),
        |cluster, _| {
            let old = cluster.leader()?;
            let (next, paused) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
            old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", paused.id))?;
            old.query("CREATE TABLE t (n int)")?;
            cluster.settle()?;
            paused.query("SELECT pg_wal_replay_pause()")?;
            let write_segments = |node| (0..3).try_for_each(|_| insert_and_switch(node));
            write_segments(old)?;
            [next, paused].into_iter().try_for_each(|node| wait_received(node, old))?;
            old.kill_all()?;
            write_segments(cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?)?;
            ensure!(paused.value("SELECT count(*) FROM t")? == "0", "the pause has ended");
            paused.query("SELECT pg_wal_replay_resume()")?;
            write_segments(next)?;
            paused.wait_value("all rows", "SELECT count(*) FROM t", "9", LONG_ENOUGH)
        },
    );
}

fn insert_and_switch(node: &Node) -> Result<()> {
    node.query("INSERT INTO t VALUES (1); SELECT pg_switch_wal()").map(drop)
}

#[test]
fn a_follower_with_a_full_disk_lets_the_leader_drop_the_table() {
    require(Need::Disk);
    let builder = Cluster::builder().nodes(2).sync_standbys(1).setting("allow_in_place_tablespaces", "on");
    run(
        test_name!(),
        builder,
        &[IN_PLACE, expect("WARNING:  replay waits: the file system", "the fault")],
        |cluster, _| {
            let leader = cluster.leader()?;
            let follower = cluster.others(leader.id)[0];
            leader.query("CREATE TABLESPACE slow LOCATION ''")?;
            cluster.settle()?;
            let disk = move_tablespace(cluster, follower)?;
            let total: u64 = follower
                .biha_value(
                    "SELECT total_bytes FROM biha.disk_usage() WHERE directory !~ '/n.$' AND NOT low",
                )?
                .parse()?;
            disk.fill(total / 11)?;
            follower.wait_log(0, "disk space is low", LONG_ENOUGH)?;
            let (_, report) = crate::membership::sites::bihactl(cluster, leader, "doctor", &[])?;
            ensure!(report.contains("Enlarge that disk"), "no early warning: {report}");
            disk.empty()?;
            disk.fill(3 << 20)?;
            leader.query(
                "CREATE TABLE big TABLESPACE slow AS SELECT repeat('x', 1000) FROM generate_series(1, 6000)",
            )?;
            follower.wait_value(
                "the wait",
                "SELECT current_setting('biha.replay_waits_for') ~ 'is full'",
                "t",
                LONG_ENOUGH,
            )?;
            let (_, status) = crate::membership::sites::bihactl(cluster, leader, "status", &[])?;
            ensure!(status.contains("replay waits: the file system"), "{status}");
            leader.query("DROP TABLE big; CREATE TABLE kept TABLESPACE slow AS SELECT 1")?;
            disk.empty()?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            ensure!(follower.value("TABLE kept")? == "1", "the new table is wrong");
            follower.stop(StopMode::Fast)?;
            disk.destroy()
        },
    );
}

#[test]
fn the_leader_stays_if_all_disks_are_nearly_full() {
    require(Need::Disk);
    const FULL: &str = "WARNING:  a disk is not writable: No space left on device";
    run(test_name!(), Cluster::builder().disks(), &[expect(FULL, "the fault")], |cluster, _| {
        let leader = cluster.settle()?;
        let term = leader.own_status()?.term;
        for node in cluster.others(leader.id).into_iter().chain([leader]) {
            node.set("biha.watchdog_timeout", if node.id == leader.id { "3" } else { "2" })?;
            cluster.disk(node.id)?.fill(24 << 20)?;
            node.wait_log(0, FULL, LONG_ENOUGH)?;
        }
        // The transaction outlasts the watchdog's timeout and an election timeout.
        leader.query("CREATE TABLE t (); SELECT pg_sleep(7)")?;
        ensure!(cluster.leader()?.own_status()?.term == term, "the leader has changed");
        Ok(())
    });
}

#[test]
fn a_follower_whose_replay_panics_twice_is_recloned() {
    let own = [
        "XX000 PANIC:  WAL contains references to invalid pages",
        "WARNING:  page * of relation",
        "was terminated by signal 6",
    ];
    let lines = [failover_lines(), own.map(|line| expect(line, "a file was truncated")).to_vec()].concat();
    // Another follower would refuse a base backup because of full_page_writes.
    run(test_name!(), Cluster::builder().nodes(2).referee(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 10000) n")?;
        leader.query("VACUUM FREEZE t")?;
        leader.set("full_page_writes", "off")?;
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        node.stop(StopMode::Fast)?;
        File::options()
            .write(true)
            .open(node.data.join(leader.value("SELECT pg_relation_filepath('t')")?))?
            .set_len(8192)?;
        leader.query("DELETE FROM t WHERE n = 5000")?;
        leader.set("full_page_writes", "on")?;
        for autoreclone in ["on", "off"] {
            node.append("postgresql.auto.conf", &format!("biha.autoreclone = {autoreclone}\n"))?;
            let mark = node.log_mark();
            node.start_unawaited()?;
            node.wait_log(mark, "replay has failed at", LONG_ENOUGH)?;
            wait_for("the server's exit", LONG_ENOUGH, || node.is_gone())?;
        }
        node.append("postgresql.auto.conf", "biha.autoreclone = on\n")?;
        node.start_unawaited()?;
        node.wait_value("the leader's rows", "SELECT count(*) FROM t", "9999", LONG_ENOUGH)?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_follower_without_a_free_byte_still_votes() {
    require(Need::Disk);
    let lines = [
        failover_lines(),
        vec![expect("No space left on device", "the fault"), expect("WARNING:  replay waits", "the fault")],
    ]
    .concat();
    run(test_name!(), Cluster::builder().disks(), &lines, |cluster, _| {
        let old = cluster.settle()?;
        let (next, full) = (cluster.others(old.id)[0], cluster.others(old.id)[1]);
        wait_for("the reserve", LONG_ENOUGH, || {
            full.data.join("pg_biha/reserve").metadata().is_ok_and(|file| file.len() > 0)
        })?;
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", full.id))?;
        cluster.disk(full.id)?.fill(0)?;
        old.kill_all()?;
        next.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        next.query("CREATE TABLE t AS SELECT 1")?;
        ensure!(!full.log_since(0)?.contains("PANIC"), "the follower has crashed");
        cluster.disk(full.id)?.empty()?;
        full.wait_value(
            "the new table",
            "SELECT count(*) FROM pg_tables WHERE tablename = 't'",
            "1",
            LONG_ENOUGH,
        )
    });
}

#[test]
fn replay_waits_for_free_inodes() {
    require(Need::Disk);
    const WAITS: &str = "has too few free inodes";
    let builder = Cluster::builder().nodes(2).setting("allow_in_place_tablespaces", "on");
    run(test_name!(), builder, &[IN_PLACE, expect(WAITS, "the fault")], |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE TABLESPACE slow LOCATION ''")?;
        cluster.settle()?;
        let disk = move_tablespace(cluster, follower)?;
        leader.query("CREATE TABLE first () TABLESPACE slow")?;
        cluster.settle()?;
        let ballast = follower
            .data
            .join(leader.value("SELECT pg_relation_filepath('first')")?)
            .with_file_name("ballast");
        fs::create_dir(&ballast)?;
        for number in 0..rustix::fs::statvfs(&ballast)?.f_ffree {
            File::create(ballast.join(number.to_string()))?;
        }
        leader.query("CREATE TABLE second TABLESPACE slow AS SELECT 1")?;
        follower.wait_log(0, WAITS, LONG_ENOUGH)?;
        fs::remove_dir_all(ballast)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(follower.value("TABLE second")? == "1", "the new table is wrong");
        follower.stop(StopMode::Fast)?;
        disk.destroy()
    });
}

#[test]
fn a_follower_starts_although_its_history_file_was_deleted() {
    let lines = [failover_lines(), vec![expect("WARNING:  restored file", "the fault")]].concat();
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let old = cluster.leader()?;
        let timeline = make_leader(cluster, cluster.others(old.id)[0].id)?.timeline()?;
        let is_current = |copy: String| copy.starts_with(&format!("# timeline {timeline}\n"));
        wait_for("the copy", LONG_ENOUGH, || {
            fs::read_to_string(old.data.join("pg_biha/timeline")).is_ok_and(is_current)
        })?;
        old.stop(StopMode::Fast)?;
        fs::remove_file(old.data.join(format!("pg_wal/{timeline:08X}.history")))?;
        old.start()?;
        old.wait_log(0, "restored file", LONG_ENOUGH)?;
        cluster.settle().map(drop)
    });
}

#[test]
fn replay_waits_for_a_volume_that_is_not_mounted() {
    let builder = Cluster::builder().setting("allow_in_place_tablespaces", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        leader.query("CREATE TABLESPACE volume LOCATION ''")?;
        leader
            .query("CREATE TABLE t TABLESPACE volume AS SELECT generate_series(1, 5000) AS n; CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        follower.stop(StopMode::Fast)?;
        shell(
            follower,
            "set -e; link=$(echo pg_tblspc/*); mv $link ../volume; mkdir -m 700 ../mount; ln -s $PWD/../mount $link",
        )?;
        follower.start()?;
        leader.query("INSERT INTO t VALUES (0)")?;
        let waits = "SELECT current_setting('biha.replay_waits_for') LIKE '%mount%'";
        follower.wait_value("replay to wait", waits, "t", LONG_ENOUGH)?;
        shell(follower, "mv -T ../volume ../mount")?;
        follower.wait_value("all rows", "SELECT count(*) FROM t", "5001", LONG_ENOUGH)
    });
}
