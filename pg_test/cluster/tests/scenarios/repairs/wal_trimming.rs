//! A crashed leader's diverged WAL is trimmed if none of it has reached the data files. Otherwise the node is rewound. Either way, the
//! node ends with the leader's data.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::pgbench;
use biha_cluster_tests::process::{has_pending, signal, stop};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader, wait_process};

const TRIMMED: &str = "which had not been replayed";
const REWOUND: &str = "rewinding before the restart in place";
pub const UPDATE: &str = "UPDATE t SET n = n + 1 WHERE id = 1";
/// Reads more pages than the server has buffers, often enough to displace pages that were used repeatedly.
pub const EVICT: &str = "SELECT pg_prewarm('filler') FROM generate_series(1, 12)";

/// Pages are written only when the scenario causes it. The long election timeout gives a starting node time to hear the leader.
pub fn builder() -> Builder {
    Cluster::builder()
        .asynchronous()
        .heartbeat(200, 50)
        .setting("shared_buffers", "4MB")
        .setting("bgwriter_lru_maxpages", "0")
}

pub fn create_tables(cluster: &Cluster) -> Result<()> {
    let sql = "CREATE EXTENSION amcheck; CREATE EXTENSION pg_prewarm;
        CREATE TABLE t (id serial PRIMARY KEY, n int); INSERT INTO t (n) SELECT 0 FROM generate_series(1, 1000);
        CREATE TABLE filler WITH (fillfactor = 10) AS SELECT repeat('x', 500) FROM generate_series(1, 700)";
    cluster.leader()?.query(sql).map(drop)
}

/// A session on the leader, whose pages have just been written by a checkpoint.
pub fn checkpointed_leader(cluster: &Cluster) -> Result<(&Node, Session)> {
    let leader = cluster.settle()?;
    let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
    // PostgreSQL sets no hint bit while an asynchronous commit in the same group of 32 transactions is not flushed, such as the probe's.
    session.query(&"BEGIN; SELECT pg_logical_emit_message(true, 'test', ''); COMMIT;".repeat(32))?;
    session.query("VACUUM")?;
    // Otherwise a login of the probe could set a hint bit in a catalog after the fork.
    leader.biha("VACUUM")?;
    session.query("CHECKPOINT")?;
    Ok((leader, session))
}

/// Replicates all WAL so far, and none that follows.
pub fn stop_replication(cluster: &Cluster, leader: &Node) -> Result<()> {
    leader.choose_asynchronous()?;
    // This commit also flushes the WAL of open transactions.
    leader.query("SELECT pg_logical_emit_message(true, 'test', '')")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    leader.freeze_walsenders().map(drop)
}

/// Kills the leader after statements that no follower receives.
pub fn crash_after<'a>(cluster: &'a Cluster, statements: &[&str]) -> Result<&'a Node> {
    let (old, session) = checkpointed_leader(cluster)?;
    stop_replication(cluster, old)?;
    statements.iter().try_for_each(|sql| session.query(sql).map(drop))?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    Ok(old)
}

/// Starts the crashed node, checks its data, and returns what it has logged.
pub fn rejoin(cluster: &Cluster, old: &Node) -> Result<String> {
    // The new leader gives the IDs of the lost transactions to others, with the opposite outcome.
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    new.query(&"BEGIN; INSERT INTO t (n) VALUES (-1); ROLLBACK;".repeat(5))?;
    new.query("INSERT INTO t (n) VALUES (7)")?;
    let mark = old.log_mark();
    old.start()?;
    expect_leaders_data(cluster, old)?;
    let log = old.log_since(mark)?;
    ensure!(!log.contains("re-cloning"), "the node was re-cloned");
    Ok(log)
}

/// Runs amcheck on the node, and compares each of its tables with the leader's, including the rows' positions.
pub fn expect_leaders_data(cluster: &Cluster, node: &Node) -> Result<()> {
    let leader = cluster.settle()?;
    let own = "relnamespace = 'public'::regnamespace";
    node.query(&format!("SELECT bt_index_check(oid, true) FROM pg_class WHERE relkind = 'i' AND {own}"))?;
    let corrupt = node.query("SELECT relname, msg FROM pg_class, verify_heapam(oid) WHERE relkind = 'r'")?;
    ensure!(corrupt.is_empty(), "amcheck reports {corrupt:?}");
    let contents = format!(
        "SELECT relname, query_to_xml(
             format('SELECT count(*), sum(hashtextextended(r.ctid::text || r::text, 0)) FROM %I r', relname), false, true, '')
         FROM pg_class WHERE relkind = 'r' AND {own} ORDER BY 1"
    );
    let (theirs, leaders) = (node.query(&contents)?, leader.query(&contents)?);
    ensure!(theirs == leaders, "node {} has {theirs:?}, and the leader has {leaders:?}", node.id);
    Ok(())
}

pub fn expect_trimmed(log: &str) -> Result<()> {
    ensure!(log.contains(TRIMMED) && !log.contains(REWOUND), "the WAL was not trimmed:\n{log}");
    Ok(())
}

pub fn expect_rewound(log: &str, reason: &str) -> Result<()> {
    ensure!(
        log.contains(reason) && log.contains(REWOUND) && !log.contains(TRIMMED),
        "no rewind with '{reason}':\n{log}"
    );
    Ok(())
}

/// The file of table t, relative to the data directory.
pub fn table_file(cluster: &Cluster) -> Result<PathBuf> {
    Ok(cluster.leader()?.value("SELECT pg_relation_filepath('t')")?.into())
}

#[test]
fn wal_is_trimmed_unless_a_page_was_written() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let nested = "BEGIN; SAVEPOINT s; INSERT INTO t (n) SELECT generate_series(1, 500); COMMIT";
        let slot = "SELECT pg_create_physical_replication_slot('only_here', true)";
        let old = crash_after(cluster, &[UPDATE, "BEGIN; DELETE FROM t; ROLLBACK", nested, slot])?;
        expect_trimmed(&rejoin(cluster, old)?)?;
        let lost: u32 = old.biha_value("SELECT count(*) FROM biha.lost_transactions()")?.parse()?;
        ensure!(lost >= 2, "only {lost} lost transactions are listed");
        // If the followers have copied the slot before the crash, the former leader gets a new copy.
        let has_slot = |node: &Node| {
            anyhow::Ok(
                !node.query("SELECT 1 FROM pg_replication_slots WHERE slot_name = 'only_here'")?.is_empty(),
            )
        };
        // The agent compares the slots with the leader's once a second, and only on the leader's timeline.
        wait_until("the removal of the slot", LONG_ENOUGH, || {
            ensure!(!has_slot(old)? || has_slot(cluster.leader()?)?, "a slot is left");
            Ok(())
        })?;

        let old = crash_after(cluster, &[UPDATE, EVICT])?;
        expect_rewound(&rejoin(cluster, old)?, "was written after the fork")
    });
}

#[test]
fn hint_bits_of_a_lost_commit_do_not_survive_trimming() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let (old, session) = checkpointed_leader(cluster)?;
        let file = old.data.join(table_file(cluster)?);
        session.query(&format!("BEGIN; INSERT INTO t (n) VALUES (99); {EVICT}"))?;
        stop_replication(cluster, old)?;
        let without_hints = fs::read(&file)?;
        session.query("COMMIT")?;
        session.query(&format!("SELECT sum(n) FROM t; {EVICT}"))?;
        ensure!(fs::read(&file)? != without_hints, "no hint bit was written");
        old.kill_all()?;
        // Nothing is written on the new leader, whose full-page image would hide a wrong hint bit.
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let mark = old.log_mark();
        old.start()?;
        expect_leaders_data(cluster, old)?;
        expect_trimmed(&old.log_since(mark)?)
    });
}

/// The files of an open transaction exist before its WAL is flushed. The next leader gives their numbers to other tables.
#[test]
fn files_of_a_lost_transaction_do_not_become_part_of_new_tables() {
    // A write of a page or a full WAL buffer would flush the WAL.
    let builder = builder().setting("shared_buffers", "64MB").setting("wal_buffers", "4MB");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        // The first OID after a promotion is reserved by a WAL record, which is lost too.
        make_leader(cluster, cluster.others(cluster.leader()?.id)[0].id)?;
        let (old, session) = checkpointed_leader(cluster)?;
        stop_replication(cluster, old)?;
        session.query(UPDATE)?;
        stop(wait_process(old, "walwriter", LONG_ENOUGH)?.pid)?;
        session.query("BEGIN; CREATE UNLOGGED TABLE a (n int); CREATE TABLE b (n int)")?;
        let files = "SELECT pg_relation_filepath('a'), pg_relation_filepath('b')";
        let orphans = session.query(files)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("CREATE TABLE a AS SELECT 1 AS n; CREATE UNLOGGED TABLE b (n int)")?;
        ensure!(new.query(files)? == orphans, "the file numbers were not reused");
        // The WAL is trimmed, unless a commit of the probe has flushed it just before the crash.
        old.start()?;
        cluster.settle()?;
        // The end of recovery resets every table that has an initialization fork.
        make_leader(cluster, old.id)?;
        ensure!(old.value("SELECT count(*) FROM a")? == "1", "the table was emptied");
        Ok(())
    });
}

/// A rollback removes the files before its record is flushed. Plain PostgreSQL fails at the end of recovery then, and needs a second start.
#[test]
fn a_node_leads_again_after_a_crash_has_lost_the_rollback_of_an_unlogged_table() {
    run(test_name!(), builder().nodes(1), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let (node, session) = checkpointed_leader(cluster)?;
        node.query("CREATE UNLOGGED TABLE kept (n int PRIMARY KEY)")?;
        session.query("BEGIN; CREATE UNLOGGED TABLE aborted (n int)")?;
        node.query(UPDATE)?;
        stop(wait_process(node, "walwriter", LONG_ENOUGH)?.pid)?;
        session.query("ROLLBACK")?;
        node.kill_all()?;
        node.start()?;
        cluster.settle()?.query("INSERT INTO kept VALUES (1)")?;
        ensure!(node.value("SELECT sum(n) FROM t")? == "1", "the update is lost");
        Ok(())
    });
}

#[test]
fn wal_that_may_have_changed_files_is_rewound() {
    let builder = builder().setting("max_prepared_transactions", "4");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let cases: [(&[&str], &str); 6] = [
            (&[UPDATE, "CHECKPOINT"], "the last checkpoint"),
            (&["DROP TABLE t"], "Transaction/COMMIT"),
            (&["TRUNCATE t"], "Storage/CREATE"),
            (&["DELETE FROM t WHERE id > 500", "VACUUM t"], "Storage/TRUNCATE"),
            (&["BEGIN", UPDATE, "PREPARE TRANSACTION 'p'"], "Transaction/PREPARE"),
            (&["BEGIN; SELECT FROM t WHERE id = 1 FOR SHARE; SAVEPOINT s", UPDATE, "COMMIT"], "MultiXact/"),
        ];
        for (statements, reason) in cases {
            expect_rewound(&rejoin(cluster, crash_after(cluster, statements)?)?, reason)?;
        }

        // So many transactions displace the page of pg_xact from its buffers. They write no data page.
        // A page has 32,768 entries. Before PostgreSQL 17, a server with so few shared buffers has 4 buffers for pg_xact.
        let many = "DO $$DECLARE buffers int := coalesce((SELECT setting FROM pg_settings WHERE name = 'transaction_buffers'), '4');
            BEGIN FOR i IN 1..(buffers + 1) * 32768 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END$$";
        expect_rewound(&rejoin(cluster, crash_after(cluster, &[many, UPDATE])?)?, "pg_xact has the outcome")?;

        // A power failure has left the header of a page as it was, and has changed its last sector.
        let old = crash_after(cluster, &[UPDATE])?;
        let file = File::options().write(true).open(old.data.join(table_file(cluster)?))?;
        file.write_all_at(&[1; 512], 8192 - 512)?;
        expect_rewound(&rejoin(cluster, old)?, "is corrupt")?;

        let old = crash_after(cluster, &[UPDATE])?;
        old.append("postgresql.conf", "biha.autowaltrim = off\n")?;
        expect_rewound(&rejoin(cluster, old)?, REWOUND)
    });
}

#[test]
fn without_checksums_a_page_that_may_be_torn_is_rewound() {
    let builder = builder().setting("wal_log_hints", "on");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        for node in cluster.nodes().iter().rev() {
            node.stop(StopMode::Fast)?;
            run_program(node.program("pg_checksums").arg("--disable").arg(&node.data))?;
        }
        cluster.nodes().iter().try_for_each(Node::start)?;
        expect_rewound(&rejoin(cluster, crash_after(cluster, &[UPDATE])?)?, "may be torn")
    });
}

#[test]
fn trimming_survives_a_kill_and_a_power_failure_at_each_step() {
    let name = test_name!();
    require(Need::Disk);
    run(name, builder().disks(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        for step in ["trim-slots", "trim-save", "trim-cut", "trim-result"] {
            for loses_power in [false, true] {
                let old = crash_after(cluster, &[UPDATE])?;
                let (mark, point) = (old.log_mark(), PausePoint::arm(old, step)?);
                old.start_unawaited()?;
                point.reached()?;
                old.kill_all()?;
                if loses_power {
                    cluster.disk(old.id)?.lose_power()?;
                    cluster.disk(old.id)?.mend()?;
                    // The power failure may have restored the file that arms the point.
                    run_program(old.runner.command("rm").arg("-f").args(
                        ["pause", "paused"].map(|prefix| old.data.join(format!("pg_biha/{prefix}.{step}"))),
                    ))?;
                }
                rejoin(cluster, old).with_context(|| format!("after {step}"))?;
                ensure!(old.log_since(mark)?.contains("saved the WAL"), "after {step} no WAL was saved");
            }
        }
        Ok(())
    });
}

#[test]
fn a_kill_between_two_segments_leaves_the_saved_wal_complete() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let (old, session) = checkpointed_leader(cluster)?;
        stop_replication(cluster, old)?;
        session.query(UPDATE)?;
        session.query(
            "SELECT pg_logical_emit_message(true, 'test', repeat('x', 1 << 20)) FROM generate_series(1, 33)",
        )?;
        let last = single(session.query(&format!("{UPDATE} RETURNING xmin"))?)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let point = PausePoint::arm(old, "trim-segment")?;
        old.start_unawaited()?;
        point.reached()?;
        old.kill_all()?;
        rejoin(cluster, old)?;
        let listed =
            old.biha(&format!("SELECT 1 FROM biha.lost_transactions() WHERE xid::text = '{last}'"))?;
        ensure!(listed.len() == 1, "the saved WAL lacks the last lost transaction");
        Ok(())
    });
}

/// The restart for trimming arrives just after recovery was released, which may already have changed the data files.
#[test]
fn a_rewind_is_postponed_if_its_restart_interrupts_crash_recovery() {
    // The probe would report the stopped postmaster.
    run(test_name!(), builder().setting("biha.watchdog_timeout", "0"), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let old = crash_after(cluster, &[UPDATE])?;
        let trimmable = PausePoint::arm(old, "recovery-trimmable")?;
        let released = PausePoint::arm(old, "recovery-released")?;
        let mark = old.log_mark();
        old.start_unawaited()?;
        let startup = trimmable.reached()?;
        let postmaster = old.postmaster().context("there is no postmaster")?;
        wait_for("the agent", LONG_ENOUGH, || !old.processes_titled("biha agent").is_empty())?;
        stop(postmaster)?;
        signal(startup, Signal::CONT)?;
        wait_for("the restart request", LONG_ENOUGH, || has_pending(postmaster, Signal::USR2))?;
        old.append("postgresql.conf", "biha.autowaltrim = off\n")?;
        signal(startup, Signal::HUP)?;
        released.reached()?;
        signal(postmaster, Signal::CONT)?;
        wait_for("the shutdown", LONG_ENOUGH, || has_pending(startup, Signal::TERM))?;
        signal(startup, Signal::CONT)?;
        expect_leaders_data(cluster, old)?;
        expect_rewound(&old.log_since(mark)?, "postponing the rewind until crash recovery has ended")
    });
}

#[test]
fn wal_is_trimmed_after_the_crash_of_one_backend() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let (old, session) = checkpointed_leader(cluster)?;
        let postmaster = old.postmaster().context("there is no postmaster")?;
        stop_replication(cluster, old)?;
        let backend = single(session.query(&format!("{UPDATE} RETURNING pg_backend_pid()"))?)?.parse()?;
        let mark = old.log_mark();
        signal(backend, Signal::KILL)?;
        wait_for("the controller's exit", LONG_ENOUGH, || {
            old.processes_titled("biha controller").is_empty()
        })?;
        // If the node returned before the election, it would win with its WAL.
        stop(postmaster)?;
        old.processes_titled("walsender").iter().try_for_each(|sender| signal(sender.pid, Signal::KILL))?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("INSERT INTO t (n) VALUES (7)")?;
        signal(postmaster, Signal::CONT)?;
        expect_leaders_data(cluster, old)?;
        old.expect_postmaster(postmaster)?;
        expect_trimmed(&old.log_since(mark)?)
    });
}

/// `CRASHES=200` gives the long run.
#[test]
fn crashes_under_load_leave_the_leaders_data() {
    let crashes: u32 = std::env::var("CRASHES").map_or(4, |text| text.parse().expect("CRASHES is a number"));
    // The buffers hold most of the data, so some crashes come after a write of a diverged page.
    let builder = Cluster::builder()
        .asynchronous()
        .setting("shared_buffers", "12MB")
        .setting("autovacuum_naptime", "1")
        .setting("wal_keep_size", "256MB");
    let mut lines = failover_lines();
    lines.push(expect("canceling autovacuum task", "the scenario truncates a table"));
    run(test_name!(), builder, &lines, |cluster, figures| {
        create_tables(cluster)?;
        pgbench::initialize(cluster, 1)?;
        let (mut trimmed, mut rewound) = (0, 0);
        for crash in 0..crashes {
            let old = cluster.settle()?;
            old.query("TRUNCATE pgbench_history")?;
            let load = pgbench::start(cluster, old, 4)?;
            let await_commits = |more: u32| {
                let goal = old.value(&format!("SELECT count(*) + {more} FROM pgbench_history"))?;
                old.wait_value(
                    "commits",
                    &format!("SELECT count(*) >= {goal} FROM pgbench_history"),
                    "t",
                    LONG_ENOUGH,
                )
            };
            await_commits(500)?;
            old.freeze_walsenders()?;
            await_commits([1, 10, 100, 1000][crash as usize % 4])?;
            old.kill_all()?;
            drop(load);
            let log = rejoin(cluster, old).with_context(|| format!("crash {crash}"))?;
            trimmed += u32::from(log.contains(TRIMMED));
            rewound += u32::from(log.contains(REWOUND));
        }
        figures.note("trimmed", trimmed);
        figures.note("rewound", rewound);
        ensure!(trimmed > 0, "no WAL was trimmed");
        Ok(())
    });
}
