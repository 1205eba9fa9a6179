//! The archive and the slots get their WAL whichever node leads, and every loss is a problem until it is acknowledged.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::provision::{add_command, write_magic};
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{wait_for, wait_until};
use biha_cluster_tests::wal_craft::{end_of_wal, fill_to_boundary, padding};
use biha_health::Code;
use rustix::process::Signal;

use crate::backups::archive::{Archive, REFUSED};
use crate::backups::archives::finish_file;
use crate::common::{LONG_ENOUGH, diverge, expect_exit, fault_lines, make_leader, shell, wait_process};
use crate::repairs::replaced_data::reclone;

/// Keeps a node from fetching the WAL that it lacks, as if it had had no time yet.
pub fn hold_fetch(node: &Node, holds: bool) -> Result<()> {
    shell(node, &format!("{} pg_biha/fault.hold-wal-fetch", if holds { "touch" } else { "rm" })).map(drop)
}

/// Waits until the problems of this code have these subjects.
pub fn wait_subjects(node: &Node, code: Code, subjects: &str) -> Result<()> {
    let sql = format!(
        "SELECT coalesce(string_agg(subject, ' ' ORDER BY subject), '') FROM biha.problems() WHERE code = '{}'",
        code.name()
    );
    node.wait_biha_value(code.name(), &sql, subjects, 2 * LONG_ENOUGH)
}

type Body = fn(&Cluster, &Archive, &[String]) -> Result<()>;

/// The steps of [`elect_node_without_wal`] that a scenario can replace.
struct Steps {
    /// Returns the files that the leader has completed.
    write: fn(&Node) -> Result<Vec<String>>,
    before_failover: fn(&Cluster, &[String]) -> Result<()>,
}

const USUAL_STEPS: Steps =
    Steps { write: |leader| (0..3).map(|_| finish_file(leader)).collect(), before_failover: |_, _| Ok(()) };

fn with_archive(name: &str, builder: Builder, body: Body) {
    with_steps(name, builder, &USUAL_STEPS, body);
}

fn with_steps(name: &str, builder: Builder, steps: &Steps, body: Body) {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(builder.small_segments().setting("wal_keep_size", "0"));
    run(name, builder, &[fault_lines(), REFUSED.to_vec()].concat(), |cluster, _| {
        body(cluster, &archive, &elect_node_without_wal(cluster, &archive, steps)?)
    });
}

/// Node 2 is re-cloned during an outage of the archive and of a backup server, and replaces the killed leader. Returns the owed files.
fn elect_node_without_wal(cluster: &Cluster, archive: &Archive, steps: &Steps) -> Result<Vec<String>> {
    let (old, new) = (cluster.settle()?, cluster.node(2));
    archive.wait_for(&finish_file(old)?)?;
    archive.take_down()?;
    old.query("CHECKPOINT; SELECT pg_create_physical_replication_slot('backup', true)")?;
    let files = (steps.write)(old)?;
    cluster.settle()?.query("CHECKPOINT")?;
    if cluster.nodes().len() > 2 {
        old.biha("SELECT biha.set_can_be_leader(3, false)")?;
    }
    hold_fetch(new, true)?;
    let mark = new.log_mark();
    cluster.settle()?;
    new.biha("SELECT biha.reclone_follower()")?;
    new.wait_log(mark, "was replaced by a copy", LONG_ENOUGH)?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    ensure!(!new.data.join("pg_wal").join(&files[0]).exists(), "the copy has the owed WAL");
    (steps.before_failover)(cluster, &files)?;
    old.kill_all()?;
    archive.bring_up()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("CHECKPOINT")?;
    hold_fetch(new, false).map(|()| files)
}

/// Receives the WAL from the position of the slot `backup` to the present end, and returns its directory.
fn receive_all(cluster: &Cluster, leader: &Node) -> Result<PathBuf> {
    let received = cluster.directory.join("received");
    let end = leader.value("SELECT pg_current_wal_lsn()")?;
    finish_file(leader)?;
    make_directory(&received)?;
    let source = format!("host={} port={} user=postgres", leader.address.host, leader.address.port);
    run_program(
        leader
            .program("pg_receivewal")
            .args(["-n", "-S", "backup", "-E", &end, "-d", &source, "-D"])
            .arg(&received),
    )?;
    Ok(received)
}

fn expect_no_gap(cluster: &Cluster, archive: &Archive, files: &[String]) -> Result<()> {
    let leader = cluster.node(2);
    files.iter().try_for_each(|file| archive.wait_for(file))?;
    leader.wait_biha_value("the slot", "SELECT ready FROM biha.kept_slots()", "t", LONG_ENOUGH)?;
    let received = receive_all(cluster, leader)?;
    for file in files {
        ensure!(fs::read(received.join(file))? == fs::read(archive.path().join(file))?, "{file} differs");
    }
    wait_subjects(leader, Code::ArchiveGap, "")?;
    wait_subjects(leader, Code::SlotDestroyed, "")
}

fn unbroken(node: &Node, end: &str) -> Result<i64> {
    let sql = format!("SELECT current_setting('biha.backup_state')::json ->> 'unbroken_{end}'");
    wait_until("the archive's period", LONG_ENOUGH, || anyhow::Ok(node.value(&sql)?.parse()?))
}

#[test]
fn a_leader_fetches_the_wal_that_it_owes() {
    with_archive(test_name!(), Cluster::builder(), |cluster, archive, files| {
        expect_no_gap(cluster, archive, files)?;
        let leader = cluster.node(2);
        let started: i64 =
            leader.value("SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1e6)::bigint")?.parse()?;
        ensure!(
            (unbroken(leader, "since")?..unbroken(leader, "until")?).contains(&started),
            "the period omits the failover"
        );
        let said = expect_exit(cluster, leader, &["status"], 0)?;
        ensure!(said.contains("the archive is unbroken from"), "{said}");
        Ok(())
    });
}

#[test]
fn a_consumer_that_is_timelines_behind_continues_on_a_recloned_node() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        cluster.settle()?.query("SELECT pg_create_physical_replication_slot('backup', true)")?;
        let first = finish_file(cluster.settle()?)?;
        for id in [2, 1] {
            finish_file(make_leader(cluster, id)?)?;
        }
        reclone(cluster, cluster.node(3))?;
        let ready = "SELECT ready FROM biha.kept_slots()";
        cluster.node(3).wait_biha_value("the slot", ready, "t", LONG_ENOUGH)?;
        let received = receive_all(cluster, make_leader(cluster, 3)?)?;
        ensure!(received.join(&first).exists(), "{first} is missing");
        Ok(())
    });
}

#[test]
fn a_file_that_a_follower_has_begun_to_fetch_is_archived_after_its_promotion() {
    let begin_fetch = |cluster: &Cluster, _: &[String]| {
        let node = cluster.node(2);
        shell(node, "touch pg_biha/fault.hold-wal-install")?;
        hold_fetch(node, false)?;
        wait_for("the download", LONG_ENOUGH, || node.data.join("pg_wal/xlogtemp.biha-owed").exists())?;
        hold_fetch(node, true)
    };
    let steps = Steps { before_failover: begin_fetch, ..USUAL_STEPS };
    with_steps(test_name!(), Cluster::builder(), &steps, |cluster, archive, files| {
        let leader = cluster.node(2);
        leader.wait_log(0, "FAILOVER", LONG_ENOUGH)?;
        shell(leader, "rm pg_biha/fault.hold-wal-install")?;
        expect_no_gap(cluster, archive, files)
    });
}

/// `spoil` changes node 3's copy of the second owed file, so the leader must wait for the former leader's copy.
fn expect_intact_file_in_archive(name: &str, spoil: fn(&Cluster, &[String]) -> Result<()>) {
    let steps = Steps { before_failover: spoil, ..USUAL_STEPS };
    with_steps(name, Cluster::builder(), &steps, |cluster, archive, files| {
        let (old, leader) = (cluster.node(1), cluster.node(2));
        let intact = fs::read(old.data.join("pg_wal").join(&files[1]))?;
        leader.wait_log(0, &format!("copy of \"{}\" is not valid WAL", files[1]), LONG_ENOUGH)?;
        old.start()?;
        expect_no_gap(cluster, archive, files)?;
        ensure!(fs::read(archive.path().join(&files[1]))? == intact, "the archive has the wrong file");
        Ok(())
    });
}

fn overwrite_on_node_3(cluster: &Cluster, file: &str, offset: u64, bytes: &[u8]) -> Result<()> {
    let file = fs::File::options().write(true).open(cluster.node(3).data.join("pg_wal").join(file))?;
    Ok(file.write_all_at(bytes, offset)?)
}

#[test]
fn a_damaged_copy_of_owed_wal_is_not_archived() {
    expect_intact_file_in_archive(test_name!(), |cluster, files| {
        // These bytes belong to the first record, so the page's header stays valid.
        overwrite_on_node_3(cluster, &files[1], 60, &[0xA5; 4])
    });
}

#[test]
fn a_recycled_file_is_not_archived_as_owed_wal() {
    expect_intact_file_in_archive(test_name!(), |cluster, files| {
        let earlier = fs::read(cluster.node(3).data.join("pg_wal").join(&files[0]))?;
        overwrite_on_node_3(cluster, &files[1], 0, &earlier)
    });
}

#[test]
fn a_preallocated_file_is_not_archived_as_owed_wal() {
    expect_intact_file_in_archive(test_name!(), |cluster, files| {
        let size = cluster.node(3).data.join("pg_wal").join(&files[1]).metadata()?.len();
        overwrite_on_node_3(cluster, &files[1], 0, &vec![0; usize::try_from(size)?])
    });
}

#[test]
fn a_segment_with_only_the_end_of_a_switch_record_is_fetched() {
    let write = |leader: &Node| {
        const SEGMENT: u64 = 1 << 20;
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        let mut files = vec![finish_file(leader)?];
        // A switch record has 24 bytes.
        let goal = (end_of_wal(&session)? + 1).next_multiple_of(SEGMENT) - 16;
        fill_to_boundary(&session, goal, |bytes| session.query(&padding(bytes)).map(drop))?;
        files.push(single(session.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")?)?);
        files.push(single(session.query("SELECT pg_walfile_name(pg_switch_wal())")?)?);
        ensure!(files[1] != files[2], "the switch record has not continued in the next segment");
        files.push(finish_file(leader)?);
        Ok(files)
    };
    with_steps(test_name!(), Cluster::builder(), &Steps { write, ..USUAL_STEPS }, expect_no_gap);
}

#[test]
fn a_gap_is_reported_until_the_only_node_with_the_files_returns() {
    with_archive(test_name!(), Cluster::builder().nodes(2).referee(), |cluster, archive, files| {
        let leader = cluster.node(2);
        wait_subjects(leader, Code::ArchiveGap, &files[0])?;
        leader.restart(StopMode::Fast)?;
        archive.wait_for(&finish_file(cluster.wait_leader_other_than(1, LONG_ENOUGH)?)?)?;
        wait_subjects(leader, Code::ArchiveGap, &files[0])?;
        cluster.node(1).start()?;
        expect_no_gap(cluster, archive, files)
    });
}

#[test]
fn a_file_that_a_former_leader_has_fetched_is_archived_when_it_leads_again() {
    with_archive(test_name!(), Cluster::builder().nodes(2).referee(), |cluster, archive, files| {
        let [old, leader] = [1, 2].map(|id| cluster.node(id));
        wait_subjects(leader, Code::ArchiveGap, &files[0])?;
        leader.stop(StopMode::Fast)?;
        // A standby installs an unreported file in this way, without a note.
        for file in files {
            shell(leader, &format!("cp {}/pg_wal/{file} pg_wal", old.data.display()))?;
        }
        leader.start()?;
        files.iter().try_for_each(|file| archive.wait_for(file))?;
        old.start()?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_final_gap_and_its_slot_are_reported_until_they_are_acknowledged() {
    with_archive(test_name!(), Cluster::builder().nodes(2).referee(), |cluster, archive, files| {
        let [old, leader] = [1, 2].map(|id| cluster.node(id));
        let since = unbroken(leader, "since")?;
        fs::remove_file(old.data.join("pg_wal").join(&files[1]))?;
        old.start()?;
        [0, 2].iter().try_for_each(|index| archive.wait_for(&files[*index]))?;
        wait_subjects(old, Code::ArchiveGap, &files[1])?;
        wait_subjects(old, Code::SlotDestroyed, "backup")?;
        ensure!(unbroken(leader, "since")? > since, "the unbroken period spans the gap");
        leader.query("SELECT pg_drop_replication_slot('backup')")?;
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'backup'";
        old.wait_value("the removal of the slot's copy", copies, "0", LONG_ENOUGH)?;
        cluster.settle()?.restart(StopMode::Fast)?;
        wait_subjects(cluster.settle()?, Code::ArchiveGap, &files[1])?;
        expect_exit(cluster, old, &["acknowledge"], 0)?;
        wait_subjects(leader, Code::ArchiveGap, "")?;
        wait_subjects(leader, Code::SlotDestroyed, "")
    });
}

#[test]
fn an_archive_that_lacks_a_history_file_is_not_complete() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().nodes(2).small_segments());
    run(test_name!(), builder, &[fault_lines(), REFUSED.to_vec()].concat(), |cluster, _| {
        let history = format!("{:08X}.history", cluster.leader()?.timeline()? + 1);
        archive.refuse(&history, true)?;
        archive.wait_for(&finish_file(cluster.leader()?)?)?;
        make_leader(cluster, 2)?;
        let leader = make_leader(cluster, 1)?;
        let (lsn, state) = (
            leader.value("SELECT pg_current_wal_lsn() - '0/0'")?,
            "current_setting('biha.backup_state')::json",
        );
        archive.wait_for(&finish_file(leader)?)?;
        let is_reported = format!("SELECT ({state} ->> 'archived')::numeric > {lsn}");
        leader.wait_value("the later segments", &is_reported, "t", LONG_ENOUGH)?;
        ensure!(leader.value("SHOW biha.archive_behind")? != "0", "the archive counts as complete");
        let has_no_end = format!("SELECT {state} ->> 'unbroken_until' IS NULL");
        ensure!(leader.value(&has_no_end)? == "t", "the unbroken period includes an unreachable timeline");
        archive.refuse(&history, false)?;
        finish_file(leader)?;
        leader.wait_value("a complete archive", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
        ensure!(archive.path().join(history).exists(), "the history file is missing");
        unbroken(leader, "until").map(drop)
    });
}

#[test]
fn a_leader_that_alone_does_not_archive_is_reported() {
    let builder = Cluster::builder()
        .nodes(2)
        .small_segments()
        .setting("archive_mode", "on")
        .setting("archive_command", "true");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let count =
            "SELECT count(*) FROM biha.problems() WHERE detail LIKE '%the leader reports no archiving'";
        cluster.node(2).set("archive_mode", "off")?;
        cluster.node(2).restart(StopMode::Fast)?;
        cluster.settle()?;
        make_leader(cluster, 2)?.wait_biha_value("the problem", count, "1", LONG_ENOUGH)?;
        make_leader(cluster, 1)?.wait_biha_value("its end", count, "0", LONG_ENOUGH)
    });
}

#[test]
fn own_slots_survive_repairs_or_are_reported() {
    let builder = Cluster::builder()
        .small_segments()
        .setting("wal_level", "logical")
        .setting("hot_standby_feedback", "off");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (first, owner) = (cluster.settle()?, cluster.node(2));
        let slots = "SELECT string_agg(slot_name || restart_lsn, ' ') FROM pg_replication_slots WHERE slot_name !~ '^biha'";
        first.query("CHECKPOINT")?;
        cluster.settle()?;
        owner.query("CHECKPOINT; SELECT pg_create_physical_replication_slot('kept', true)")?;
        let kept = owner.value(slots)?;
        reclone(cluster, owner)?;
        owner.query("SELECT pg_create_physical_replication_slot('ahead', true)")?;
        cluster.set_leader(first, owner.id)?;
        cluster.settle()?.query("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")?;
        diverge(owner, 1)?;
        signal(wait_process(owner, "biha agent", LONG_ENOUGH)?.pid, Signal::STOP)?;
        owner.query("SELECT pg_create_physical_replication_slot('unannounced', true)")?;
        owner.query("SELECT pg_replication_slot_advance('ahead', pg_current_wal_flush_lsn()); CHECKPOINT")?;
        owner.kill_all()?;
        let leader = cluster.wait_leader_other_than(owner.id, LONG_ENOUGH)?;
        owner.start_unawaited()?;
        wait_subjects(leader, Code::SlotDestroyed, "ahead feed unannounced")?;
        cluster.settle()?;
        ensure!(owner.value(slots)? == kept, "the node's own slot has not survived");
        ensure!(
            leader.biha_value("SELECT count(*) FROM biha.kept_slots()")? == "0",
            "a local slot was copied"
        );
        Ok(())
    });
}

#[test]
fn a_stalled_copy_is_reported_and_keeps_its_slot() {
    let builder = Cluster::builder()
        .nodes(2)
        .small_segments()
        .setting("max_slot_wal_keep_size", "16MB")
        .setting("wal_keep_size", "0");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        write_magic(cluster)?;
        let (new, leader, source) = (cluster.next_node()?, cluster.settle()?, cluster.node(2));
        let mut command = add_command(cluster, &new);
        let mut add = Running::start(
            command.args(["--from", "2", "-O", "--max-rate=3M"]),
            &cluster.directory.join("add.log"),
        )?;
        // The sender of the files stands for a disk that hangs. The WAL has another sender.
        let sending = "SELECT pid FROM pg_stat_progress_basebackup WHERE backup_streamed > 1e6";
        let sender = wait_until("the copy", LONG_ENOUGH, || source.value(sending))?.parse()?;
        signal(sender, Signal::STOP)?;
        let follows = "SELECT pg_current_wal_lsn() - restart_lsn < 3e6 FROM pg_replication_slots WHERE slot_name = 'biha_node_3'";
        for _ in 0..4 {
            (0..6).try_for_each(|_| finish_file(leader).map(drop))?;
            leader.query("CHECKPOINT")?;
            leader.wait_value("the slot to follow the copy", follows, "t", LONG_ENOUGH)?;
        }
        wait_subjects(leader, Code::CopyStalled, "biha_node_3")?;
        signal(sender, Signal::CONT)?;
        wait_for("the end of the copy", 2 * LONG_ENOUGH, || add.0.try_wait().is_ok_and(|end| end.is_some()))?;
        ensure!(
            add.0.wait()?.success() && !new.log_since(0)?.contains("re-cloning"),
            "one copy did not suffice"
        );
        cluster.adopt(new)?;
        wait_subjects(cluster.settle()?, Code::CopyStalled, "")
    });
}
