//! An archive that fails for a while does not hold up a change of leader, and has no gap afterwards.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{give_to_server_user, make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::{Archive, REFUSED, base_backup, restore};
use crate::common::{LONG_ENOUGH, failover_lines, fault_lines, make_leader};
use crate::repairs::replaced_data::reclone;
use crate::replication::timeline_gap::make_gap;

/// The file in which a node keeps the leader's report on the archive.
const REPORT: &str = "pg_biha/archive.progress";

/// PostgreSQL's shutdown waits for the archiver, which waits for its command. The former leader ends both, and may
/// not mark the segment as archived.
#[test]
fn an_archive_that_hangs_keeps_no_former_leader_away() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  archive command was terminated by signal", "what this is about"));
    expected
        .push(expect("WARNING:  the archive may have a gap", "a file from before the other nodes were made"));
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
    // The archive may come back during an attempt whose file is set aside, and then refuses the retry.
    let builder = builder.setting("restore_command", &archive.restore_command());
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
        third.wait_value("the files that were set aside", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
        figures.time("whole after", begun.elapsed());
        for node in cluster.others(third.id) {
            wait_until("the former leaders know that all is archived", LONG_ENOUGH, || nothing_waits(node))?;
        }
        let (rows, _) = restore(third, &backup, archive.path())?;
        ensure!(rows == "9", "{rows} of 9 rows were restored");
        Ok(())
    });
}

/// Writes a record, and finishes the WAL file. Returns its name.
pub fn finish_file(leader: &Node) -> Result<String> {
    leader.query("SELECT pg_logical_emit_message(true, 'test', 'row')")?;
    leader.value("SELECT pg_walfile_name(pg_switch_wal())")
}

/// Has a file archived, and waits until every node has stored the leader's report of that.
fn archive_all(cluster: &Cluster, archive: &Archive) -> Result<()> {
    let last = finish_file(cluster.leader()?)?;
    archive.wait_for(&last)?;
    wait_until("the report on every node", LONG_ENOUGH, || {
        for node in cluster.nodes() {
            let report = fs::read_to_string(node.data.join(REPORT))?;
            ensure!(report.trim_end().ends_with(&last[8..]), "node {} has {report}", node.id);
        }
        Ok(())
    })
}

/// The followers have an outdated report of the lost leader, and have removed the files that were archived after that report.
#[test]
fn a_gap_is_reported_only_if_the_archive_lacks_the_file() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    expected.push(expect("WARNING:  the archive may have a gap", "a file was removed from the archive"));
    let builder = archive.of(Cluster::builder().setting("wal_keep_size", "0"));
    let builder = builder.setting("restore_command", &archive.restore_command());
    run(test_name!(), builder, &expected, |cluster, _| {
        let old = cluster.leader()?;
        let followers = cluster.others(old.id);
        archive_all(cluster, &archive)?;
        let outdated = fs::read(followers[0].data.join(REPORT))?;
        let (kept, removed) = (finish_file(old)?, finish_file(old)?);
        wait_until("the followers to remove both files", LONG_ENOUGH, || {
            archive_all(cluster, &archive)?;
            old.query("CHECKPOINT")?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            followers.iter().try_for_each(|node| node.query("CHECKPOINT").map(drop))?;
            ensure!(followers.iter().all(|node| !node.data.join("pg_wal").join(&removed).exists()));
            Ok(())
        })?;
        cluster.kill_servers()?;
        fs::remove_file(archive.path().join(&removed))?;
        for node in &followers {
            fs::write(node.data.join(REPORT), &outdated)?;
            node.start()?;
        }
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        leader.wait_log(
            0,
            &format!("the archive has \"{kept}\", which this node has removed"),
            LONG_ENOUGH,
        )?;
        leader.wait_log(0, &format!("may have a gap: the WAL files \"{removed}\" to"), LONG_ENOUGH)
    });
}

fn is_marked_archived(node: &Node, file: &str) -> bool {
    node.data.join(format!("pg_wal/archive_status/{file}.done")).exists()
}

/// All nodes crash, and the leader stays away. The archive refuses two of its files: it has the first already, and has no
/// space for the second.
#[test]
fn a_refused_file_is_archived_only_when_the_archive_has_it() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    run(test_name!(), archive.of(Cluster::builder()), &expected, |cluster, _| {
        let old = cluster.leader()?;
        archive_all(cluster, &archive)?;
        archive.take_down()?;
        let (duplicate, large) = (finish_file(old)?, finish_file(old)?);
        old.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        cluster.kill_servers()?;
        let copy = archive.path().join(&duplicate);
        fs::copy(old.data.join("pg_wal").join(&duplicate), &copy)?;
        give_to_server_user(&copy)?;
        archive.refuse(&large, true)?;
        archive.bring_up()?;
        cluster.others(old.id).into_iter().try_for_each(Node::start)?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        leader.wait_log(0, &format!("\"pg_wal/archive_status/{large}.done\""), LONG_ENOUGH)?;
        ensure!(!is_marked_archived(leader, &duplicate), "nothing shows that the archive has {duplicate}");

        leader.prepend("postgresql.conf", &format!("restore_command = '{}'\n", archive.restore_command()))?;
        archive.wait_for(&finish_file(leader)?)?;
        leader.wait_log(0, &format!("\"{duplicate}\", and restore_command shows"), LONG_ENOUGH)?;
        leader.wait_log(0, "restore_command could not fetch the file", LONG_ENOUGH)?;
        ensure!(is_marked_archived(leader, &duplicate), "{duplicate} is not marked as archived");
        ensure!(!is_marked_archived(leader, &large), "{large} is marked as archived");
        ensure!(leader.value("SHOW biha.archive_behind")? != "0", "the archive counts as complete");

        archive.refuse(&large, false)?;
        finish_file(leader)?;
        archive.wait_for(&large)?;
        leader.wait_value("a complete archive", "SHOW biha.archive_behind", "0", LONG_ENOUGH)
    });
}

/// The leader is shut down while the archive fails, and stays away. Its successor is replaced while it still waits for the
/// former leader's report.
#[test]
fn files_of_a_stopped_leader_are_passed_on_at_a_switchover() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = failover_lines();
    expected.extend(REFUSED);
    run(test_name!(), archive.of(Cluster::builder()), &expected, |cluster, _| {
        let first = cluster.leader()?;
        archive_all(cluster, &archive)?;
        archive.take_down()?;
        let left = finish_file(first)?;
        first.stop(StopMode::Fast)?;
        archive.bring_up()?;
        let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        let third = cluster.others(first.id).into_iter().find(|node| node.id != second.id);
        let third = third.context("a third node")?;
        archive.wait_for(&finish_file(second)?)?;
        wait_until("the switchover", LONG_ENOUGH, || cluster.set_leader(second, third.id))?;
        archive.wait_for(&left)
    });
}

/// A copy has only the history file of its own timeline. The archive lacks the files of two earlier timelines, of which one is no
/// ancestor, when the copy becomes the leader.
#[test]
fn a_copied_node_archives_history_files_that_it_has_never_had() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = fault_lines();
    expected.extend(REFUSED);
    run(test_name!(), archive.that_takes_all(Cluster::builder()), &expected, |cluster, _| {
        let first = cluster.leader()?;
        first.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let backup = base_backup(cluster, first)?;
        archive_all(cluster, &archive)?;
        let others = cluster.others(first.id);
        let (second, third) = (others[0], others[1]);
        let name = |timeline: u32| format!("{timeline:08X}.history");
        let skipped = name(first.timeline()? + 1);
        archive.refuse(&skipped, true)?;
        archive.take_down()?;
        let (_, timeline) = make_gap(cluster, first, [second, third])?;
        let ancestor = name(timeline);
        archive.refuse(&ancestor, true)?;
        archive.bring_up()?;
        first.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        make_leader(cluster, third.id)?;
        reclone(cluster, first)?;
        for file in [&skipped, &ancestor] {
            ensure!(!first.data.join("pg_wal").join(file).exists(), "the copy has {file}");
        }
        // The report shows that the copy has heard of the missing files.
        wait_until("the leader's report", LONG_ENOUGH, || {
            let report = fs::read_to_string(first.data.join(REPORT))?;
            let leadership = format!("{:08X} {:08X} ", third.id, third.timeline()?);
            ensure!(report.starts_with(&leadership), "the report is {report}");
            Ok(())
        })?;
        make_leader(cluster, first.id)?;
        archive.refuse(&skipped, false)?;
        archive.refuse(&ancestor, false)?;
        first.query("INSERT INTO t VALUES (2)")?;
        let last = finish_file(first)?;
        archive.wait_for(&last)?;
        first.wait_value("a complete archive", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
        let (rows, _) = restore(first, &backup, archive.path())?;
        ensure!(rows == "2", "{rows} of 2 rows were restored");
        let original = fs::read(second.data.join("pg_wal").join(&ancestor))?;
        ensure!(fs::read(archive.path().join(&ancestor))? == original, "the archive has another {ancestor}");
        Ok(())
    });
}

/// With archiving on, the second promotion renames the segment from which the end of the first timeline is sent.
#[test]
fn a_backup_server_streams_across_two_promotions_in_one_segment() {
    let builder = Cluster::builder().setting("archive_mode", "on").setting("archive_command", "true");
    run(test_name!(), builder.setting("wal_keep_size", "256MB"), &failover_lines(), |cluster, _| {
        let mut leader = cluster.leader()?;
        // pg_receivewal continues after the last file in its directory.
        let received = cluster.directory.join("received");
        make_directory(&received)?;
        let last = finish_file(leader)?;
        fs::copy(leader.data.join("pg_wal").join(&last), received.join(&last))?;
        leader.query("CREATE TABLE t (n int)")?;
        for _ in 0..2 {
            cluster.wait_caught_up(LONG_ENOUGH)?;
            leader.kill_all()?;
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.start()?;
            leader = cluster.wait_healthy(LONG_ENOUGH)?;
        }
        let end = leader.value("SELECT pg_current_wal_lsn()")?;
        let file = finish_file(leader)?;
        let mut receive = leader.program("pg_receivewal");
        receive.args(["-h", &leader.address.host, "-p", &leader.address.port.to_string()]);
        run_program(receive.args(["-U", "postgres", "-n", "-E", &end, "-D"]).arg(&received))?;
        let has = |name: &str| received.join(name).exists();
        ensure!(has(&file) || has(&format!("{file}.partial")), "{file} was not received");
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
