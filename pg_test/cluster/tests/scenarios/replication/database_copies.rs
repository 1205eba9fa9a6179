//! A database that replay creates by copying a directory is right, whatever has happened to the source directory since.

use std::path::PathBuf;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, query, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::{signal, stop};
use biha_cluster_tests::provision::{add_command, write_magic};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::backups::archive::Archive;
use crate::backups::archives::finish_file;
use crate::common::{IN_PLACE, LONG_ENOUGH, diverge, expect_exit, fault_lines, recover, shell, wait_process};
use crate::repairs::replaced_data::reclone;

const COPY: &str = "CREATE DATABASE copy TEMPLATE shop STRATEGY file_copy";
const DAMAGE: &str = "may have wrong data";

fn damage_lines() -> Vec<Expected> {
    [fault_lines(), vec![expect(DAMAGE, "what this is about")]].concat()
}

/// A restored server accepts only local connections, so psql runs on the node's host.
fn in_database(node: &Node, database: &str, sql: &str) -> Result<String> {
    let login = format!("host=localhost port={} user=postgres dbname={database}", node.address.port);
    Ok(run_program(node.program("psql").args(["-XAt", "-c", sql, &login]))?.trim().to_owned())
}

/// The table is frozen, because the page images that a reader logs would hide a wrong copy.
fn create_shop(leader: &Node) -> Result<()> {
    leader.query("CREATE DATABASE shop")?;
    for sql in ["CREATE TABLE t AS SELECT generate_series(1, 1000)", "VACUUM FREEZE t", "CHECKPOINT"] {
        query(&leader.address, "shop", sql, LONG_ENOUGH)?;
    }
    Ok(())
}

fn change_shop(leader: &Node) -> Result<()> {
    query(&leader.address, "shop", "TRUNCATE t", LONG_ENOUGH).map(drop)
}

/// The node then behaves as if the restartpoint that follows a copy were slow.
pub fn delay_restartpoints(node: &Node) -> Result<()> {
    shell(node, "touch pg_biha/fault.late-restartpoint").map(drop)
}

/// A recovery from an earlier point would also rebuild the source of the copy.
fn make_restartpoint(cluster: &Cluster, follower: &Node) -> Result<()> {
    cluster.settle()?.query("CHECKPOINT")?;
    cluster.settle()?;
    follower.query("CHECKPOINT").map(drop)
}

fn expect_all_rows(node: &Node, database: &str) -> Result<()> {
    let rows = in_database(node, database, "SELECT count(*) FROM t")?;
    ensure!(rows == "1000", "node {} has {rows} rows in {database}", node.id);
    Ok(())
}

/// The next leader copies the database while the former leader is down. Returns whether that node was re-cloned.
fn rewind_across_copy(cluster: &Cluster, after_the_copy: fn(&Node) -> Result<()>) -> Result<bool> {
    let old = cluster.settle()?;
    create_shop(old)?;
    cluster.settle()?;
    diverge(old, 10)?;
    old.query("CHECKPOINT")?;
    old.kill_all()?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    new.query(COPY)?;
    after_the_copy(new)?;
    let mark = old.log_mark();
    old.start_unawaited()?;
    old.wait_log(mark, "rewinding before the restart in place", LONG_ENOUGH)?;
    cluster.settle()?;
    expect_all_rows(old, "copy")?;
    Ok(old.log_since(mark)?.contains("was replaced by a copy"))
}

#[test]
fn a_node_is_recloned_if_its_rewind_has_copied_a_newer_template() {
    run(test_name!(), Cluster::builder().small_segments(), &damage_lines(), |cluster, _| {
        ensure!(rewind_across_copy(cluster, change_shop)?, "the node was not re-cloned");
        Ok(())
    });
}

#[test]
fn the_copy_of_an_unchanged_template_needs_no_reclone() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let read = |leader: &Node| in_database(leader, "shop", "SELECT count(*) FROM pg_class").map(drop);
        ensure!(!rewind_across_copy(cluster, read)?, "the node was re-cloned");
        Ok(())
    });
}

#[test]
fn a_copy_that_was_dropped_before_its_template_changed_needs_no_reclone() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let use_another_template = |leader: &Node| {
            leader.query("CREATE DATABASE temporary TEMPLATE template1 STRATEGY file_copy")?;
            leader.query("DROP DATABASE temporary")?;
            query(&leader.address, "template1", "CREATE TABLE added ()", LONG_ENOUGH).map(drop)
        };
        ensure!(!rewind_across_copy(cluster, use_another_template)?, "the node was re-cloned");
        Ok(())
    });
}

#[test]
fn a_follower_that_must_repeat_a_copy_from_a_changed_template_is_recloned() {
    run(test_name!(), Cluster::builder().small_segments(), &damage_lines(), |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        create_shop(leader)?;
        make_restartpoint(cluster, follower)?;
        // PostgreSQL accepts no restartpoint while the WAL refers to pages that later records remove.
        shell(follower, "touch pg_biha/fault.no-restartpoint")?;
        leader.query(COPY)?;
        change_shop(leader)?;
        cluster.settle()?;
        expect_all_rows(follower, "copy")?;
        follower.kill_all()?;
        follower.start_unawaited()?;
        follower.wait_log(0, "was replaced by a copy", LONG_ENOUGH)?;
        cluster.settle()?;
        expect_all_rows(follower, "copy")
    });
}

#[test]
fn a_reclone_is_repeated_if_a_database_was_moved_meanwhile() {
    let builder = Cluster::builder().nodes(2).referee().setting("allow_in_place_tablespaces", "on");
    let lines = [damage_lines(), vec![IN_PLACE]].concat();
    run(test_name!(), builder.setting("biha.reclone_max_rate", "8MB"), &lines, |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        create_shop(leader)?;
        leader.query("CREATE TABLESPACE fast LOCATION ''")?;
        cluster.settle()?;
        let mark = follower.log_mark();
        follower.biha("SELECT biha.reclone_follower()")?;
        // pg_basebackup has a second connection for WAL, whose login would block the move if the client stopped in the middle of it.
        let copying = "SELECT pid FROM pg_stat_progress_basebackup JOIN pg_stat_replication files USING (pid)
            WHERE phase = 'streaming database files' AND EXISTS (SELECT FROM pg_stat_replication
                WHERE application_name = files.application_name AND pid <> files.pid AND state IN ('catchup', 'streaming'))";
        let sender = wait_until("the copy", LONG_ENOUGH, || leader.value(copying))?;
        // A stopped WAL sender would block the move, so the client is stopped, whose socket then fills.
        let client = wait_process(follower, "pg_basebackup", LONG_ENOUGH)?;
        stop(client.pid)?;
        ensure!(leader.value(copying)? == sender, "the copy has ended");
        leader.query("ALTER DATABASE shop SET TABLESPACE fast")?;
        signal(client.pid, Signal::CONT)?;
        follower.wait_log(mark, DAMAGE, LONG_ENOUGH)?;
        cluster.settle()?;
        ensure!(follower.log_since(mark)?.matches("was replaced by a copy").count() == 2);
        expect_all_rows(follower, "shop")
    });
}

#[test]
fn a_crashed_follower_keeps_a_copied_and_a_moved_database() {
    let builder = Cluster::builder().setting("allow_in_place_tablespaces", "on");
    run(test_name!(), builder, &[fault_lines(), vec![IN_PLACE]].concat(), |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        let crash = || {
            cluster.settle()?;
            follower.kill_all()?;
            follower.start()?;
            cluster.settle()?;
            expect_all_rows(follower, "copy")
        };
        delay_restartpoints(follower)?;
        create_shop(leader)?;
        make_restartpoint(cluster, follower)?;
        leader.query(COPY)?;
        change_shop(leader)?;
        crash()?;
        leader.query("CREATE TABLESPACE fast LOCATION ''")?;
        make_restartpoint(cluster, follower)?;
        leader.query("ALTER DATABASE copy SET TABLESPACE fast")?;
        crash()?;
        ensure!(!follower.log_since(0)?.contains("re-cloning"), "the follower was re-cloned");
        Ok(())
    });
}

#[test]
fn no_node_is_promoted_before_its_restartpoint_has_passed_a_copy() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let (old, new) = (cluster.settle()?, cluster.node(2));
        delay_restartpoints(new)?;
        create_shop(old)?;
        make_restartpoint(cluster, new)?;
        old.query(COPY)?;
        cluster.settle()?;
        let mark = new.log_mark();
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let log = new.log_since(mark)?;
        let (before_promotion, _) = log.split_once("selected new timeline ID").context("no promotion")?;
        ensure!(before_promotion.contains("restartpoint starting"), "{log}");
        change_shop(new)?;
        new.kill_all()?;
        new.start()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        expect_all_rows(new, "copy")
    });
}

/// Takes a base backup whose files are read after `work`.
fn backup_across(cluster: &Cluster, name: &str, work: impl FnOnce(&Node) -> Result<()>) -> Result<PathBuf> {
    let (leader, backup) = (cluster.settle()?, cluster.directory.join(name));
    let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
    session.query("SELECT pg_backup_start('', true)")?;
    work(leader)?;
    // tar exits with 1 if a file changes while it is read, which a base backup allows.
    let omitted =
        "--exclude=postmaster.pid --exclude='pg_wal/0*' --exclude='pg_replslot/*' --exclude='*.ready'";
    let path = backup.display();
    shell(leader, &format!("mkdir -m 700 {path}; (tar -c {omitted} . || [ $? = 1 ]) | tar -x -C {path}"))?;
    let label = single(session.query("SELECT labelfile FROM pg_backup_stop()")?)?;
    fs::write(backup.join("backup_label"), label)?;
    Ok(backup)
}

#[test]
fn a_restore_reports_a_database_that_was_copied_during_the_backup() {
    let archive = Archive::make().expect("the archive's directory");
    let builder =
        Cluster::builder().nodes(1).small_segments().setting("restore_command", &archive.restore_command());
    run(test_name!(), archive.that_takes_all(builder), &fault_lines(), |cluster, _| {
        let node = cluster.next_node()?;
        let leader = cluster.settle()?;
        create_shop(leader)?;
        let right = backup_across(cluster, "right", |leader| leader.query(COPY).map(drop))?;
        let wrong = backup_across(cluster, "wrong", |leader| {
            leader.query("CREATE DATABASE second TEMPLATE shop STRATEGY file_copy")?;
            change_shop(leader)
        })?;
        archive.wait_for(&finish_file(leader)?)?;
        let second = leader.value("SELECT oid FROM pg_database WHERE datname = 'second'")?;
        let damage = format!("OID {second} {DAMAGE}");

        let said = recover(cluster, &node, &right, &["restore", "-U", "postgres"], 0)?;
        let checked = expect_all_rows(&node, "copy").and_then(|()| expect_all_rows(&node, "second"));
        node.stop(StopMode::Fast)?;
        checked?;
        ensure!(!said.contains(DAMAGE), "{said}");
        fs::remove_dir_all(&node.data)?;

        // The second run finds the copy recovered already.
        for _ in 0..2 {
            let said = recover(cluster, &node, &wrong, &["restore", "-U", "postgres"], 1)?;
            ensure!(said.contains(&damage), "{said}");
        }
        let said = recover(cluster, &node, &wrong, &["restore", "-U", "postgres", "--yes"], 0)?;
        let checked = expect_all_rows(&node, "copy");
        node.stop(StopMode::Fast)?;
        checked?;
        ensure!(said.contains(&damage), "{said}");
        fs::remove_dir_all(&node.data)?;

        let (backup, copy, wal) = (wrong.display(), node.data.display(), archive.path().display());
        shell(leader, &format!("cp -a {backup} {copy}; cp {wal}/0* {copy}/pg_wal"))?;
        let (port, bindir) = (node.address.port.to_string(), node.bindir.to_string_lossy());
        let clone =
            ["clone", "--host", &node.address.host, "-p", &port, "--bindir", &bindir, "-U", "postgres"];
        let said = expect_exit(cluster, &node, &clone, 2)?;
        ensure!(said.contains(&damage), "{said}");
        fs::remove_dir_all(&node.data)?;

        write_magic(cluster)?;
        let from_backup = format!("--from-backup=cp -a {}/. %d", wrong.display());
        let added = output(add_command(cluster, &node).args([&from_backup, "--no-network-check"]))?;
        let said = both_streams(&added);
        ensure!(added.status.code() == Some(1) && said.contains(&damage), "{said}");
        Ok(())
    });
}

#[test]
fn a_restore_reports_a_copy_whose_template_was_being_dropped_at_the_end_of_the_backup() {
    let builder = Cluster::builder().nodes(1).small_segments().setting("wal_keep_size", "100MB");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.next_node()?;
        let leader = cluster.settle()?;
        create_shop(leader)?;
        let checkpointer = wait_process(leader, "checkpointer", LONG_ENOUGH)?.pid;
        let backup = thread::scope(|scope| {
            let backup = backup_across(cluster, "backup", |_| {
                leader.query(COPY)?;
                // The statement waits for the checkpointer before it removes the files.
                stop(checkpointer)?;
                scope.spawn(move || query(&leader.address, "postgres", "DROP DATABASE shop", LONG_ENOUGH));
                let is_invalid = "SELECT datconnlimit FROM pg_database WHERE datname = 'shop'";
                leader.wait_value("the removal", is_invalid, "-2", LONG_ENOUGH)
            });
            signal(checkpointer, Signal::CONT).and(backup)
        })?;
        shell(leader, &format!("cp pg_wal/0* {}/pg_wal", backup.display()))?;
        let said = recover(cluster, &node, &backup, &["restore", "-U", "postgres", "--yes"], 0)?;
        node.stop(StopMode::Fast)?;
        ensure!(said.contains(DAMAGE), "{said}");
        Ok(())
    });
}

#[test]
fn a_missing_file_is_no_vote_against_the_only_other_copy() {
    let mut lines = fault_lines();
    lines.push(expect("the nodes hold different data", "a file is removed"));
    run(test_name!(), Cluster::builder().nodes(2).referee(), &lines, |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 1000)")?;
        leader.query("CHECKPOINT")?;
        cluster.settle()?;
        follower.query("CHECKPOINT")?;
        fs::remove_file(follower.data.join(leader.value("SELECT pg_relation_filepath('t')")?))?;
        let said = expect_exit(cluster, leader, &["verify", "--table", "t"], 1)?;
        ensure!(
            said.contains("the file is missing") && !said.contains("No node is known to be right"),
            "{said}"
        );
        reclone(cluster, follower)?;
        expect_all_rows(follower, "postgres")
    });
}
