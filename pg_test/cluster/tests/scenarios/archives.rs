//! An archive that fails for a while does not hold up a change of leader, and has no gap afterwards.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::archive::{Archive, REFUSED, base_backup, restore};
use crate::common::{LONG_ENOUGH, failover_lines, make_leader};

/// PostgreSQL's shutdown waits for the archiver, which waits for its command. The former leader ends both, and may
/// not mark the segment as archived.
#[test]
fn an_archive_that_hangs_keeps_no_former_leader_away() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  archive command was terminated by signal 15", "what this is about"));
    expected.push(expect("WARNING:  the archive has a gap", "a file from before the other nodes were made"));
    let builder = Cluster::builder().setting("archive_mode", "on").setting("archive_command", "sleep 600");
    run(test_name!(), builder, &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let other = cluster.others(leader.id)[0];
        let segment = leader.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        leader.query("SELECT pg_switch_wal()")?;
        let (asked, mark) = (Instant::now(), leader.log_mark());
        cluster.set_leader(leader, other.id)?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == other.id, "another node leads than asked for");
        figures.time("back", asked.elapsed());
        let status = leader.data.join("pg_wal/archive_status");
        ensure!(!status.join(format!("{segment}.done")).exists(), "{segment} is marked as archived");
        let by_other = format!("was not archived while this node led: node {} archives it", other.id);
        leader.wait_log(mark, &by_other, LONG_ENOUGH)
    });
}

/// Writes a row into each of three WAL files. No node keeps more of them than it must. Returns the last file.
fn write(cluster: &Cluster, leader: &Node) -> Result<String> {
    let mut last = String::new();
    for _ in 0..3 {
        leader.query("INSERT INTO t VALUES (1)")?;
        last = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
    }
    leader.query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    for node in cluster.others(leader.id) {
        node.query("CHECKPOINT")?;
    }
    Ok(last)
}

/// The archive is down while two leaders are lost, one after the other. Then the first leads again, and archives what both have left.
#[test]
fn what_lost_leaders_had_not_archived_the_next_one_archives() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    let builder = archive.of(Cluster::builder().setting("wal_keep_size", "0"));
    run(test_name!(), builder, &expected, |cluster, figures| {
        let first = cluster.leader()?;
        first.query("CREATE TABLE t (n int)")?;
        let backup = base_backup(cluster, first)?;
        // pg_basebackup does not wait for the archiver.
        wait_until("the backup's WAL to be archived", LONG_ENOUGH, || nothing_waits(first))?;
        archive.take_down()?;
        let begun = first.value("SELECT pg_current_wal_lsn()")?;
        write(cluster, first)?;
        for node in cluster.others(first.id) {
            // Three files: this node knows that all before them are archived.
            node.wait_value("the leader's word", "SHOW biha.archive_behind", "3", LONG_ENOUGH)?;
        }
        first.kill_all()?;
        let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        first.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let keeps = format!("SELECT min(restart_lsn) <= '{begun}' FROM pg_replication_slots");
        first.wait_value("the former leader to keep what it had not archived", &keeps, "t", LONG_ENOUGH)?;
        write(cluster, second)?;
        let other = cluster.others(first.id).into_iter().find(|node| node.id != second.id);
        let other = other.context("a third node")?.id;
        second.biha_value(&format!("SELECT biha.set_can_be_leader({other}, false)"))?;
        second.kill_all()?;
        let third = cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?;
        ensure!(third.id == first.id, "node {} leads", third.id);
        second.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        archive.bring_up()?;
        let begun = Instant::now();
        let last = write(cluster, third)?;
        archive.wait_for(&last)?;
        figures.time("whole after", begun.elapsed());
        for node in cluster.others(third.id) {
            wait_until("the former leaders know that all is archived", LONG_ENOUGH, || nothing_waits(node))?;
        }
        let (rows, _) = restore(third, &backup, archive.path())?;
        ensure!(rows == "9", "{rows} of 9 rows were restored");
        Ok(())
    });
}

/// A WAL file that has come with a copy or a rewind may lack its note. PostgreSQL archives it once more before it removes it.
#[test]
fn an_old_file_without_a_note_does_not_stop_the_archive() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    run(test_name!(), archive.of(Cluster::builder().nodes(2)), &expected, |cluster, _| {
        let first = cluster.leader()?;
        let second = cluster.others(first.id)[0];
        first.query("CREATE TABLE t (n int)")?;
        let old = write(cluster, first)?;
        archive.wait_for(&old)?;
        second.wait_value("the leader's word", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
        make_leader(cluster, second.id)?;
        fs::remove_file(second.data.join(format!("pg_wal/archive_status/{old}.done")))?;
        second.set("wal_keep_size", "0")?;
        wait_until("PostgreSQL to archive it again", LONG_ENOUGH, || {
            second.query("CHECKPOINT")?;
            ensure!(
                second.value("SELECT failed_count > 0 FROM pg_stat_archiver")? == "t",
                "it has not tried"
            );
            Ok(())
        })?;
        archive.wait_for(&write(cluster, second)?)
    });
}

/// No segment is marked for the archiver. If this node led again, it would archive it a second time.
fn nothing_waits(node: &Node) -> Result<()> {
    for entry in fs::read_dir(node.data.join("pg_wal/archive_status"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_segment = name.len() == "000000010000000000000001.ready".len();
        ensure!(!(is_segment && name.ends_with(".ready")), "{name} on node {}", node.id);
    }
    Ok(())
}
