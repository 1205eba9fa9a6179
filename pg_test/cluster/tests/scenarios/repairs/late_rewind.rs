//! A node whose rewind comes late shows no discarded rows meanwhile, and needs no WAL that the leader has removed.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use biha_cluster_tests::checkpointer::stop_before_promotion;
use biha_cluster_tests::client::{Session, server_message};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::{signal, stop};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_until};
use biha_cluster_tests::wal_craft::{PAGE, fill_to_boundary, padding};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, keeps_little_wal, left_behind_lines};
use crate::membership::sites::place;

/// The new leader makes no checkpoint, without which nobody can be rewound.
#[test]
fn a_node_of_a_site_refuses_readers_until_it_is_rewound() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  this node refuses clients", "what this is about"));
    let builder = http::with_http().setting("biha.rewind_max_rate", "8MB");
    run(test_name!(), builder, &expected, |cluster, figures| {
        place(cluster, &["a", "b", "c"])?;
        let old = cluster.leader()?;
        old.query("CREATE ROLE reader LOGIN")?;
        old.prepend("pg_hba.conf", "host all reader samenet trust\n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let mut checkpointers = Vec::new();
        for node in cluster.others(old.id) {
            checkpointers.push(stop_before_promotion(node)?);
        }
        diverge(old, 10)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        let read = || Session::open_as("reader", &old.address, "postgres", LONG_ENOUGH)?.query("SELECT 1");
        wait_until("readers to be refused", LONG_ENOUGH, || {
            let said = format!("{:?}", server_message(&read().err().context("they are let in")?));
            ensure!(said.contains("rows that the cluster has discarded"), "{said}");
            ensure!(http::status(old, "/replica")? == 503, "load balancers send readers");
            Ok(())
        })?;
        let begun = Instant::now();
        checkpointers.iter().try_for_each(|pid| signal(*pid, Signal::CONT))?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("rewound after", begun.elapsed());
        // It copies the segment of the fork on both timelines, 32 MB.
        ensure!(
            begun.elapsed() > Duration::from_millis(3500) || !judges_times(),
            "biha.rewind_max_rate has no effect"
        );
        read().map(drop)
    });
}

/// The last common checkpoint has begun some WAL files before the fork. The new leader keeps WAL only from the fork on.
#[test]
fn a_rewind_needs_no_wal_of_the_leader_from_before_the_fork() {
    let builder = Cluster::builder().setting("wal_keep_size", "0").setting("biha.autoreclone", "off");
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  aborting backup", "only its checkpoint is needed"));
    run(test_name!(), builder, &expected, |cluster, _| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE t AS SELECT generate_series(1, 100000) AS n")?;
        // A backup begins with a slow checkpoint, which ends at once when somebody shortens the time for it.
        let mark = old.log_mark();
        std::thread::scope(|scope| {
            let slow = || {
                Session::open(&old.address, "postgres", LONG_ENOUGH)?.query("SELECT pg_backup_start('slow')")
            };
            let backup = scope.spawn(slow);
            old.wait_log(mark, "checkpoint starting", LONG_ENOUGH)?;
            old.query("INSERT INTO t VALUES (0); SELECT pg_switch_wal()")?;
            old.set("checkpoint_completion_target", "0")?;
            backup.join().ok().context("the client has panicked")?
        })?;
        let needed = old.value("SELECT redo_wal_file FROM pg_control_checkpoint()")?;
        old.query("INSERT INTO t VALUES (0)")?;
        let end = old.value("SELECT pg_current_wal_flush_lsn()")?;
        let released = format!("SELECT min(restart_lsn) >= '{end}' FROM pg_replication_slots");
        for node in cluster.others(old.id) {
            node.wait_value("its slots to move on", &released, "t", LONG_ENOUGH)?;
        }
        diverge(old, 10)?;
        old.kill_all()?;
        let next = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        next.query("CHECKPOINT")?;
        ensure!(!next.data.join("pg_wal").join(&needed).exists(), "the leader still has {needed}");
        old.start_unawaited()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.value("SELECT count(*) FROM t")? == "100002", "rows are missing");
        Ok(())
    });
}

/// After a rewind it could never become consistent, and a `restore_command` changes nothing about that.
#[test]
fn a_node_is_copied_if_the_leader_has_no_wal_from_the_fork() {
    let mut expected = left_behind_lines();
    expected.push(expect("WARNING:  *no longer has the WAL from the point where", "what this is about"));
    run(
        test_name!(),
        keeps_little_wal().setting("restore_command", "test %f = %p"),
        &expected,
        |cluster, _| {
            let old = cluster.leader()?;
            diverge(old, 10)?;
            old.kill_all()?;
            let next = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            let of_fork = next.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
            let keeps_up =
                "SELECT count(*) FROM pg_stat_replication WHERE flush_lsn = pg_current_wal_flush_lsn()";
            wait_until("the leader to remove its first WAL file", LONG_ENOUGH, || {
                next.query("SELECT pg_switch_wal()")?;
                next.wait_value("the other node to keep up", keeps_up, "1", LONG_ENOUGH)?;
                next.query("CHECKPOINT")?;
                ensure!(!next.data.join("pg_wal").join(&of_fork).exists(), "it is there");
                Ok(())
            })?;
            old.start_unawaited()?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            ensure!(!old.log_since(0)?.contains("after a rewind the WAL ends"), "it was rewound in vain");
            ensure!(old.value("SELECT to_regclass('only_here') IS NULL")? == "t", "it has its own table");
            Ok(())
        },
    );
}

/// A rewind copies pages whose WAL the node receives only afterwards. Without that WAL, no second rewind can undo those pages.
#[test]
fn a_node_is_recloned_if_its_source_fails_before_consistency() {
    let mut expected = failover_lines();
    expected.push(expect("pg_hba.conf rejects replication connection", "the source must not send its WAL"));
    let builder = Cluster::builder().nodes(5).setting("biha.autoreclone", "off");
    run(test_name!(), builder, &expected, |cluster, _| {
        let old = cluster.leader()?;
        diverge(old, 10)?;
        old.kill_all()?;
        let source = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let (before_rewind, mark) = (PausePoint::arm(old, "rewind-run")?, old.log_mark());
        old.start_unawaited()?;
        let pg_rewind = before_rewind.reached()?;
        source.wait_value(
            "three streams",
            "SELECT count(flush_lsn) FROM pg_stat_replication",
            "3",
            LONG_ENOUGH,
        )?;
        source.prepend("pg_hba.conf", "host replication all all reject\n")?;
        source.query("SELECT pg_reload_conf()")?;
        diverge(source, 10)?;
        // The node needs WAL up to the source's insert position, and this record is in no file.
        let wal_writer = source.processes_titled("walwriter").first().context("no WAL writer runs")?.pid;
        stop(wal_writer)?;
        source.query("SELECT pg_logical_emit_message(false, 'test', 'not flushed')")?;
        signal(pg_rewind, Signal::CONT)?;
        old.wait_log(mark, "pg_hba.conf rejects replication connection", LONG_ENOUGH)?;
        source.kill_all()?;

        cluster.wait_leader_other_than(source.id, LONG_ENOUGH)?;
        old.wait_log(mark, "had not reached a consistent state after its previous repair", LONG_ENOUGH)?;
        ensure!(old.query("SELECT 1").is_err(), "the inconsistent node accepts connections");
        old.append("postgresql.conf", "biha.autoreclone = on\n")?;
        old.signal(Signal::HUP)?;
        source.edit("pg_hba.conf", |rules| rules.replace("host replication all all reject\n", ""))?;
        source.start_unawaited()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.value("SELECT to_regclass('only_here') IS NULL")? == "t", "a discarded table remains");
        Ok(())
    });
}

/// The background writer is stopped, because it would write one more record after the test's commits.
#[test]
fn a_node_is_rewound_from_an_idle_leader_whose_wal_ends_with_a_page() {
    run(test_name!(), Cluster::builder().small_segments(), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        diverge(old, 1000)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let before_rewind = PausePoint::arm(old, "rewind-run")?;
        old.start_unawaited()?;
        let rewind = before_rewind.reached()?;

        // Otherwise pg_rewind's session would write WAL for hint bits in the catalogs.
        new.biha("VACUUM")?;
        let writer = new.processes_titled("background writer").pop().context("no background writer")?;
        stop(writer.pid)?;
        let session = Session::open(&new.address, "postgres", LONG_ENOUGH)?;
        fill_to_boundary(&session, PAGE, |bytes| session.query(&padding(bytes)).map(drop))?;
        signal(rewind, Signal::CONT)?;
        old.wait_answers(LONG_ENOUGH)?;
        signal(writer.pid, Signal::CONT)?;
        cluster.settle().map(drop)
    });
}
