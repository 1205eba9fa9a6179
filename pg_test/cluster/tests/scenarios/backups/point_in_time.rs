//! A restore reaches the state of its target, or is refused with a remedy that works, whatever has happened to the cluster before.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_core::wal::{history, timeline_of_file};
use biha_core::{Lsn, history_file_name};

use crate::backups::archive::Archive;
use crate::common::{LONG_ENOUGH, base_backup, fault_lines, recover};
use crate::documentation::manual;

pub fn archiving(archive: &Archive, builder: Builder) -> Builder {
    archive.that_takes_all(builder.small_segments().setting("restore_command", &archive.restore_command()))
}

/// Queries the server of `bihactl restore`, which does not listen on the network.
pub fn query_locally(cluster: &Cluster, node: &Node, sql: &str) -> Result<String> {
    let answer =
        run_program(&mut manual::shell(cluster, node, &format!("psql -XAt -U postgres -c '{sql}'")))?;
    Ok(answer.trim().to_owned())
}

pub fn back_up(cluster: &Cluster, node: &Node, name: &str) -> Result<PathBuf> {
    let directory = cluster.directory.join(name);
    run_program(&mut base_backup(node, &directory)).map(|_| directory)
}

pub fn archive_all(archive: &Archive, leader: &Node) -> Result<()> {
    leader.query("SELECT pg_current_xact_id()")?;
    archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?)
}

fn insert(leader: &Node, rows: u32) -> Result<String> {
    leader.query(&format!("INSERT INTO t SELECT generate_series(1, {rows})"))?;
    leader.value("SELECT clock_timestamp()")
}

/// Restores into a standalone server, and returns the number of its rows with the command's output.
pub fn rows_restored(
    cluster: &Cluster,
    look: &Node,
    backup: &Path,
    target: &[&str],
) -> Result<(String, String)> {
    let said = recover(cluster, look, backup, &[&["restore", "-U", "postgres"], target].concat(), 0)?;
    let rows = query_locally(cluster, look, "SELECT count(*) FROM t");
    look.stop(StopMode::Immediate)?;
    fs::remove_dir_all(&look.data)?;
    Ok((rows?, said))
}

pub fn expect_refusal(
    cluster: &Cluster,
    look: &Node,
    backup: &Path,
    target: &[&str],
    text: &str,
) -> Result<String> {
    let said = recover(cluster, look, backup, &[&["restore", "-U", "postgres"], target].concat(), 1)?;
    ensure!(said.contains(text), "not \"{text}\": {said}");
    Ok(said)
}

/// No transaction ends during the second backup, so PostgreSQL alone would accept that backup.
#[test]
fn a_backup_from_after_the_target_is_refused_before_the_replay() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(2)), &fault_lines(), |cluster, _| {
        let look = cluster.next_node()?;
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t (n int)")?;
        let older = back_up(cluster, leader, "older")?;
        let time = insert(leader, 1000)?;
        let lsn = leader.value("SELECT pg_current_wal_insert_lsn()")?;
        let xid = leader.value("WITH deleted AS (DELETE FROM t) SELECT pg_current_xact_id()")?;
        let of_leader = back_up(cluster, leader, "of_leader")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let of_follower = back_up(cluster, cluster.others(leader.id)[0], "of_follower")?;
        let later = leader.value("SELECT clock_timestamp()")?;
        insert(leader, 5)?;
        archive_all(&archive, leader)?;

        let targets = [["--target-time", &time], ["--target-lsn", &lsn], ["--target-xid", &xid]];
        for (backup, target) in [(&of_leader, 0), (&of_follower, 0), (&of_leader, 1), (&of_leader, 2)] {
            let said = expect_refusal(cluster, &look, backup, &targets[target], "Name an older backup")?;
            ensure!(!said.contains("recovering the server"), "the replay has begun: {said}");
        }
        for backup in [&of_leader, &of_follower] {
            let (rows, _) = rows_restored(cluster, &look, backup, &["--target-time", &later])?;
            ensure!(rows == "0", "{rows} rows directly after the backup");
        }

        // The backup's command gets the target as one word.
        let script = format!("test %t = '{time}' && cp -a {}/. %d", older.display());
        let mut restore = look.runner.command(&cluster.bihactl);
        restore.args(["restore", "-U", "postgres", "--from-backup", &script, "--target-time", &time]);
        run_program(restore.arg(format!("--port={}", look.address.port)).arg("-D").arg(&look.data))?;
        let rows = query_locally(cluster, &look, "SELECT count(*) FROM t");
        look.stop(StopMode::Immediate)?;
        ensure!(rows? == "1000", "the deleted rows are missing");
        Ok(())
    });
}

#[test]
fn the_hint_about_a_target_that_is_not_archived_leads_to_all_rows() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let look = cluster.next_node()?;
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        // No commit follows the target.
        let time = insert(leader, 1000)?;
        let said = expect_refusal(cluster, &look, &backup, &["--target-time", &time], "pg_switch_wal")?;
        let statement =
            said.lines().find_map(|line| line.split_once("is archived: ")).context("no statement")?.1;
        let current = leader.value("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")?;
        run_program(manual::shell(cluster, leader, statement).env("PGUSER", "postgres"))?;
        archive.wait_for(&current)?;
        let (rows, said) = rows_restored(cluster, &look, &backup, &["--target-time", &time])?;
        ensure!(rows == "1000" && said.contains("resuming with the copy"), "{rows} rows: {said}");
        Ok(())
    });
}

/// The timeline changes between the target and the restore, so the restore follows a timeline that it does not reach.
#[test]
fn the_restore_after_a_step_back_has_the_later_work() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let look = cluster.next_node()?;
        let node = cluster.settle()?;
        node.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, node, "backup")?;
        insert(node, 100)?;
        node.query("SELECT pg_create_restore_point('good')")?;
        node.query("DELETE FROM t; CREATE TABLE later_work AS SELECT generate_series(1, 200000)")?;
        let abandoned = back_up(cluster, node, "abandoned")?;
        node.restart(StopMode::Fast)?;
        archive_all(&archive, cluster.settle()?)?;
        let unreached = node.timeline()?;
        node.stop(StopMode::Fast)?;
        fs::remove_dir_all(&node.data)?;

        let mut init = provision::bihactl(cluster, "init", node);
        init.arg(format!("--from-backup=cp -a {}/. %d", backup.display()));
        let ended =
            output(init.args(["--target-name=good", "-U", "postgres", "--start", "--log"]).arg(&node.log))?;
        ensure!(ended.status.success(), "{}", both_streams(&ended));
        insert(cluster.settle()?, 900)?;
        archive_all(&archive, node)?;
        node.wait_biha_value(
            "the report",
            "SELECT string_agg(code, ' ') FROM biha.problems() WHERE code <> 'no_redundancy'",
            "backup_needed",
            LONG_ENOUGH,
        )?;

        let (rows, said) = rows_restored(cluster, &look, &backup, &[])?;
        ensure!(rows == "1000" && !said.contains("warning"), "{rows} rows: {said}");
        expect_refusal(cluster, &look, &abandoned, &["--yes"], "does not lie in the history of timeline")?;
        let (rows, _) =
            rows_restored(cluster, &look, &abandoned, &[&format!("--target-timeline={unreached}")])?;
        ensure!(rows == "0", "the abandoned history has {rows} rows");

        // The archive has the history files of the restore, but none of its WAL yet.
        let late = cluster.directory.join("late");
        fs::create_dir(&late)?;
        for entry in fs::read_dir(archive.path())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if timeline_of_file(&name) > Some(unreached) && !name.ends_with(".history") {
                fs::rename(archive.path().join(&name), late.join(name))?;
            }
        }
        let (rows, said) = rows_restored(cluster, &look, &backup, &[])?;
        ensure!(rows == "100", "the recovery has entered the abandoned history: {rows} rows: {said}");
        for entry in fs::read_dir(late)? {
            let entry = entry?;
            fs::rename(entry.path(), archive.path().join(entry.file_name()))?;
        }

        // A tool that asks only for a consistent state needs no history.
        let settings = abandoned.join("postgresql.auto.conf");
        fs::write(&settings, fs::read_to_string(&settings)? + "recovery_target = immediate\n")?;
        let (rows, _) = rows_restored(cluster, &look, &abandoned, &[])?;
        ensure!(rows == "0", "the abandoned backup has {rows} rows");

        write_histories_of_0_6_0(&archive, unreached, node.timeline()?)?;
        let (rows, said) = rows_restored(cluster, &look, &backup, &[])?;
        ensure!(rows == "1000" && said.contains("uses corrected files"), "{rows} rows: {said}");
        Ok(())
    });
}

/// That version left the unreached parent in the restore's file, and cut the restored timeline from the file of the first election.
fn write_histories_of_0_6_0(archive: &Archive, unreached: u32, elected: u32) -> Result<()> {
    const REASON: &str = "no recovery target specified";
    let path = |timeline| archive.path().join(history_file_name(timeline));
    let entries = history::parse(elected, &fs::read_to_string(path(elected))?).context("no history")?;
    let [.., parent, restored, own] = entries[..] else { anyhow::bail!("the history is {entries:?}") };
    let child = |of: u32, fork: Lsn| {
        history::text_of_child(&fs::read_to_string(path(of))?, of, fork, REASON).context("invalid history")
    };
    fs::write(path(restored.timeline), child(unreached, restored.fork)?)?;
    Ok(fs::write(path(elected), child(parent.timeline, own.fork)?)?)
}

#[test]
fn a_rehearsal_fails_only_while_archiving_fails() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        let rehearse = |code: i32| {
            let script = format!(
                "bihactl restore --verify -U postgres --from-backup 'cp -a {}/. %d' -D rehearsal --cluster /data/pg",
                backup.display()
            );
            let ended = output(&mut manual::shell(cluster, leader, &script))?;
            ensure!(ended.status.code() == Some(code), "{}", both_streams(&ended));
            Ok(both_streams(&ended))
        };
        biha_cluster_tests::run::make_directory(&cluster.directory.join("rehearsal"))?;
        archive.take_down()?;
        insert(leader, 1000)?;
        leader.query("SELECT pg_switch_wal()")?;
        leader.wait_value(
            "the failure",
            "SELECT failed_count > 0 FROM pg_stat_archiver",
            "t",
            LONG_ENOUGH,
        )?;
        let said = rehearse(1)?;
        ensure!(said.contains("failed: archiving fails with"), "{said}");
        archive.bring_up()?;
        archive_all(&archive, leader)?;
        rehearse(0).map(drop)
    });
}
