//! A restore has exactly the state of its target, whatever the backup's configuration, this host and the archive's activity are.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use biha_cluster_tests::{process, provision};
use biha_core::history_file_name;
use biha_health::Code;
use rustix::process::Signal;

use crate::backups::archive::Archive;
use crate::backups::point_in_time::{
    archive_all, archiving, back_up, expect_refusal, query_locally, rows_restored,
};
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, listed_severity, recover, wait_severity};
use crate::documentation::manual;

/// Restores into a standalone server, and returns the value of a query there.
fn restored_value(
    cluster: &Cluster,
    look: &Node,
    backup: &Path,
    target: &[&str],
    sql: &str,
) -> Result<String> {
    recover(cluster, look, backup, &[&["restore", "-U", "postgres"], target].concat(), 0)?;
    let value = query_locally(cluster, look, sql);
    look.stop(StopMode::Immediate)?;
    fs::remove_dir_all(&look.data)?;
    value
}

/// Fills a segment with commits, so that the search for the target has something to skip.
fn fill_segment(leader: &Node) -> Result<()> {
    leader.query("INSERT INTO t VALUES (1)")?;
    leader.query("SELECT pg_switch_wal()").map(drop)
}

#[test]
fn nothing_that_is_logged_before_a_later_commit_takes_effect() {
    const STATE: &str = "SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM pg_database WHERE datconnlimit = -2), \
                         (SELECT last_value > 100 FROM ids)";
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        leader.query("CREATE TABLE t (n int); CREATE SEQUENCE ids START 1000; SELECT nextval('ids')")?;
        leader.query("CREATE DATABASE shop")?;
        let backup = back_up(cluster, leader, "backup")?;
        (0..5).try_for_each(|_| fill_segment(leader))?;
        leader.restart(StopMode::Fast)?;
        (0..6).try_for_each(|_| fill_segment(cluster.settle()?))?;
        let before_drop = leader.value("SELECT clock_timestamp()")?;
        leader.query("DROP DATABASE shop")?;
        let reset = leader.value("SELECT pg_current_xact_id() FROM setval('ids', 1)")?;
        (0..3).try_for_each(|_| fill_segment(leader))?;
        archive_all(&archive, leader)?;

        for target in [&["--target-time", &before_drop][..], &["--target-xid", &reset, "--target-exclusive"]]
        {
            let state = restored_value(cluster, &look, &backup, target, STATE)?;
            ensure!(state == "11|0|t", "{target:?} gives {state}");
        }
        Ok(())
    });
}

/// Another transaction commits between the beginning of DROP DATABASE and the target, so no position has both its row and the database.
#[test]
fn a_target_within_drop_database_is_refused() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        leader.query("CREATE TABLE t (n int)")?;
        leader.query("CREATE DATABASE shop")?;
        let backup = back_up(cluster, leader, "backup")?;
        let checkpointer = leader.processes_titled("checkpointer").pop().context("no checkpointer")?.pid;
        let signal = |signal| process::signal(checkpointer, signal);
        let time = std::thread::scope(|scope| {
            signal(Signal::STOP)?;
            let drop = scope.spawn(|| leader.query("DROP DATABASE shop"));
            let invalid = "SELECT count(*) FROM pg_database WHERE datconnlimit = -2";
            let time = leader
                .wait_value("the invalid database", invalid, "1", LONG_ENOUGH)
                .and_then(|()| leader.query("INSERT INTO t VALUES (1)"))
                .and_then(|_| leader.value("SELECT clock_timestamp()"));
            signal(Signal::CONT)?;
            drop.join().expect("the statement does not panic")?;
            time
        })?;
        archive_all(&archive, leader)?;

        expect_refusal(cluster, &look, &backup, &["--target-time", &time], "database \"shop\" is unusable")?;
        let (rows, _) = rows_restored(cluster, &look, &backup, &["--target-time", &time, "--yes"])?;
        ensure!(rows == "1", "{rows} rows");
        let from_backup = format!("cp -a {}/. %d", backup.display());
        let in_place =
            ["restore", "--in-place", "--yes", "--from-backup", &from_backup, "--target-time", &time];
        let said = expect_exit(cluster, leader, &in_place, 1)?;
        ensure!(said.contains("--accept database:shop"), "{said}");
        Ok(())
    });
}

#[test]
fn a_time_has_the_clusters_zone_or_is_refused() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        // It is about noon in this zone, so "today" does not change during the scenario.
        let zone =
            leader.value("SELECT format('UTC%s', extract(hour FROM now() AT TIME ZONE 'UTC') - 12)")?;
        leader.set("timezone", &zone)?;
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        leader.query("INSERT INTO t VALUES (1)")?;
        let today =
            leader.value(&format!("SELECT 'today ' || (clock_timestamp() AT TIME ZONE '{zone}')::time"))?;
        leader.query("INSERT INTO t VALUES (2)")?;
        archive_all(&archive, leader)?;
        let (rows, _) = rows_restored(cluster, &look, &backup, &["--target-time", &today])?;
        ensure!(rows == "1", "{rows} rows at {today}");

        let copy = Node { data: backup.clone(), ..look.clone() };
        copy.append("postgresql.auto.conf", "timezone = 'Europe/Berlin'\n")?;
        for repeated_or_skipped in
            ["2030-10-27 02:30", "2030-03-31 02:30", "2030-11-03 01:30 America/New_York"]
        {
            expect_refusal(
                cluster,
                &look,
                &backup,
                &["--target-time", repeated_or_skipped, "--yes"],
                "is ambiguous",
            )?;
        }
        // Debian keeps the configuration outside of the data directory.
        for file in ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"] {
            fs::remove_file(backup.join(file))?;
        }
        expect_refusal(cluster, &look, &backup, &["--target-time", &today, "--yes"], "is ambiguous")?;
        let from_backup = format!("cp -a {}/. %d", backup.display());
        let in_place =
            ["restore", "--in-place", "--yes", "--from-backup", &from_backup, "--target-time", &today];
        expect_exit(cluster, leader, &in_place, 0)?;
        let rows = cluster.settle()?.value("SELECT count(*) FROM t")?;
        ensure!(rows == "1", "the cluster has {rows} rows");
        Ok(())
    });
}

#[test]
fn a_backup_is_restored_without_its_hosts_certificate_memory_and_later_limits() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        let others = "ssl = on\nssl_cert_file = '/nowhere/server.crt'\nshared_buffers = 4TB\nhuge_pages = on\nmax_prepared_transactions = 0\n";
        Node { data: backup.clone(), ..look.clone() }.append("postgresql.conf", others)?;
        leader.append("postgresql.conf", "max_prepared_transactions = 7\nmax_replication_slots = 40\n")?;
        if leader.value("SHOW server_version_num")?.parse::<u32>()? >= 180_000 {
            leader.append("postgresql.conf", "max_active_replication_origins = 40\n")?;
        }
        leader.restart(StopMode::Fast)?;
        cluster.settle()?.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'open'")?;
        leader.query("SELECT pg_replication_origin_create('o' || n), pg_replication_origin_advance('o' || n, '0/1') FROM generate_series(1, 35) n")?;
        archive_all(&archive, leader)?;

        let state = "SELECT (SELECT count(*) FROM pg_prepared_xacts), (SELECT count(*) FROM pg_replication_origin_status)";
        let found = restored_value(cluster, &look, &backup, &[], state)?;
        ensure!(found == "1|35", "{found}");

        leader.stop(StopMode::Fast)?;
        fs::remove_dir_all(&leader.data)?;
        let mut init = provision::bihactl(cluster, "init", leader);
        init.arg(format!("--from-backup=cp -a {}/. %d", backup.display()));
        let ended = output(init.args(["-U", "postgres", "--start", "--log"]).arg(&leader.log))?;
        let said = both_streams(&ended);
        ensure!(ended.status.success() && said.contains("ALTER SYSTEM RESET ssl"), "{said}");
        cluster.settle()?.query("COMMIT PREPARED 'open'")?;
        Ok(())
    });
}

/// The command hides the last files during the recovery, as if they were archived afterwards.
#[test]
fn wal_that_arrives_after_the_recovery_is_no_gap() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        fill_segment(leader)?;
        leader.query("INSERT INTO t VALUES (2)")?;
        let late = leader.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        archive_all(&archive, leader)?;

        let hiding = format!(
            "--restore-command=[ -e recovery.signal -a %f = {late} ] && exit 1; {}",
            archive.restore_command()
        );
        let (rows, said) = rows_restored(cluster, &look, &backup, &[&hiding])?;
        ensure!(rows == "1" && !said.contains("warning"), "{rows} rows: {said}");
        fs::remove_file(archive.path().join(&late))?;
        expect_refusal(cluster, &look, &backup, &[], "WAL is missing in the archive").map(drop)
    });
}

#[test]
fn a_foreign_timeline_in_the_archive_is_a_problem() {
    let archive = Archive::make().expect("the archive's directory");
    let mut expected = fault_lines();
    expected.push(expect("another server archives into the same place", "the leader notices it"));
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &expected, |cluster, _| {
        let leader = cluster.settle()?;
        ensure!(
            listed_severity(leader, Code::ForeignTimeline)?.is_empty(),
            "the cluster's own timelines are reported"
        );
        let own = leader.timeline()?;
        fs::write(
            archive.path().join(history_file_name(own + 1)),
            format!("{own}\t0/1000000\tno recovery target specified\n"),
        )?;
        // The archive is asked once a minute.
        leader.wait_log(0, "another server archives into the same place", 2 * LONG_ENOUGH)?;
        wait_until("the problem", LONG_ENOUGH, || {
            let status = output(&mut manual::shell(cluster, leader, "bihactl status -D /data/pg"))?;
            ensure!(both_streams(&status).contains("WARNING foreign_timeline"), "it is not listed");
            Ok(())
        })?;
        run_program(&mut manual::shell(cluster, leader, "bihactl acknowledge -D /data/pg"))?;
        wait_severity(leader, Code::ForeignTimeline, "", || Ok(()))
    });
}

/// Like pgBackRest, this backup's command refuses a directory that is in use.
#[test]
fn a_relocated_tablespace_is_deleted_with_its_copy() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        let typed = |node, command: &str| output(&mut manual::shell(cluster, node, command));
        typed(leader, "mkdir space")?;
        leader.query(&format!("CREATE TABLESPACE space LOCATION '{}/space'", cluster.directory.display()))?;
        leader.query("CREATE TABLE t TABLESPACE space AS SELECT 1 AS n")?;
        let early = leader.value("SELECT clock_timestamp()")?;
        fill_segment(leader)?;
        typed(leader, "pg_basebackup -U postgres -c fast -D backup -T $PWD/space=$PWD/backup.space")?;
        archive_all(&archive, leader)?;
        let restore = format!(
            "bihactl restore -D /data/pg -U postgres -p {} --from-backup \
             'cp -a backup/. %d && mkdir %d.space && cp -a backup.space/. %d.space && ln -sfn %d.space %d/pg_tblspc/*'",
            look.address.port
        );
        let said = both_streams(&typed(&look, &format!("{restore} --target-time '{early}'"))?);
        ensure!(said.contains("Name an older backup"), "{said}");
        let said = both_streams(&typed(&look, &restore)?);
        let (_, removal) =
            said.lines().find_map(|line| line.split_once("to remove it: ")).context(said.clone())?;
        run_program(&mut manual::shell(cluster, &look, removal))?;
        ensure!(!look.data.with_extension("space").exists(), "the tablespace remains");
        Ok(())
    });
}

/// The archive has that WAL only in the file of the next timeline.
#[test]
fn a_transaction_that_was_prepared_just_before_a_crash_is_restored() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archiving(&archive, Cluster::builder().nodes(1).setting("max_prepared_transactions", "1"));
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (look, leader) = (cluster.next_node()?, cluster.settle()?);
        leader.query("CREATE TABLE t (n int)")?;
        let backup = back_up(cluster, leader, "backup")?;
        leader.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'pending'")?;
        let time = leader.value("SELECT clock_timestamp()")?;
        leader.query("COMMIT PREPARED 'pending'")?;
        leader.kill_all()?;
        leader.start()?;
        archive_all(&archive, cluster.settle()?)?;
        let sql = "SELECT gid FROM pg_prepared_xacts";
        let prepared = restored_value(cluster, &look, &backup, &["--target-time", &time], sql)?;
        ensure!(prepared == "pending", "the prepared transactions are \"{prepared}\"");
        Ok(())
    });
}
