//! A follower loads the leader's hot pages, and that hinders neither a switchover nor replay.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::thread;

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::client::{Rows, Session, query, single, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Enough pages for the leader to request a load.
const PAGES: u32 = 4200;
const WORKER: &str = "biha prewarm";

/// A cluster in which the load, and replay's wait for it, would outlast every wait of a scenario.
fn slow() -> Builder {
    let builder = Cluster::builder().setting("biha.prewarm_max_rate", "128kB");
    builder.setting("biha.prewarm_timeout", "240s").setting("max_standby_streaming_delay", "-1")
}

fn lines(more: &[Expected]) -> Vec<Expected> {
    [&failover_lines(), more].concat()
}

fn sql(node: &Node, database: &str, text: &str) -> Result<Rows> {
    query(&node.address, database, text, LONG_ENOUGH)
}

/// Creates a table with one row in each page.
fn create(leader: &Node, database: &str, table: &str, pages: u32) -> Result<()> {
    let text = format!(
        "CREATE TABLE {table} (n int, filler text) WITH (fillfactor = 10);
         INSERT INTO {table} SELECT n, repeat('x', 450) FROM generate_series(1, {pages}) n"
    );
    sql(leader, database, &text).map(drop)
}

/// Raises the usage count of a table's first pages to the maximum. A sequential scan of a large table would not.
fn heat(leader: &Node, database: &str, table: &str, pages: u32) -> Result<()> {
    let text = format!(
        "SET enable_seqscan = off; SET jit = off;
         SELECT count((SELECT n FROM {table} WHERE ctid = format('(%s,1)', i % {pages})::tid)) FROM generate_series(1, 5 * {pages}) i"
    );
    sql(leader, database, &text).map(drop)
}

/// Empties a follower's shared buffers.
fn make_cold(cluster: &Cluster, follower: &Node) -> Result<()> {
    cluster.leader()?.query("CREATE EXTENSION IF NOT EXISTS pg_buffercache; CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    follower.restart(StopMode::Fast)?;
    cluster.settle().map(drop)
}

/// Returns the leader, which has the table `hot` in its buffers, and a follower that has none of it.
fn hot_and_cold(cluster: &Cluster) -> Result<(&Node, &Node)> {
    let leader = cluster.leader()?;
    let follower = cluster.others(leader.id)[0];
    create(leader, "postgres", "hot", PAGES)?;
    heat(leader, "postgres", "hot", PAGES)?;
    make_cold(cluster, follower)?;
    ensure!(cached(follower, "postgres", "hot")? == 0, "the follower is not cold");
    Ok((leader, follower))
}

fn filenode(node: &Node, database: &str, table: &str) -> Result<String> {
    single(sql(node, database, &format!("SELECT pg_relation_filenode('{table}')"))?)
}

fn buffers(node: &Node, filenode: &str) -> Result<u32> {
    let text =
        format!("SELECT count(*) FROM pg_buffercache WHERE relfilenode = {filenode} AND relforknumber = 0");
    Ok(node.value(&text)?.parse()?)
}

fn cached(node: &Node, database: &str, table: &str) -> Result<u32> {
    buffers(node, &filenode(node, database, table)?)
}

/// Runs a statement in biha_db, and `action` as soon as the follower loads pages. Returns the statement's result.
fn during_load(
    at: &Node,
    statement: &str,
    follower: &Node,
    action: impl FnOnce() -> Result<()>,
) -> Result<Result<Rows>> {
    thread::scope(|scope| {
        let asked = scope.spawn(|| at.biha(statement));
        wait_for("the worker", LONG_ENOUGH, || !follower.processes_titled(WORKER).is_empty())?;
        action()?;
        let result = asked.join().map_err(|_| anyhow!("the thread panicked"))?;
        wait_for("the worker's exit", LONG_ENOUGH, || follower.processes_titled(WORKER).is_empty())?;
        Ok(result)
    })
}

fn expect_state(result: Result<Rows>, state: &str) -> Result<()> {
    ensure!(result.as_ref().err().and_then(sqlstate).as_deref() == Some(state), "not {state}: {result:?}");
    Ok(())
}

fn expect_leader(cluster: &Cluster, node: &Node) -> Result<()> {
    ensure!(cluster.settle()?.id == node.id, "node {} is not the leader", node.id);
    Ok(())
}

#[test]
fn the_new_leader_has_the_hot_pages_of_all_databases() {
    run(
        test_name!(),
        Cluster::builder().setting("biha.prewarm_timeout", "100s"),
        &lines(&[]),
        |cluster, _| {
            create(cluster.leader()?, "template1", "other", 50)?;
            let (old, new) = hot_and_cold(cluster)?;
            cluster.set_leader(old, new.id)?;
            expect_leader(cluster, new)?;
            let found = (cached(new, "postgres", "hot")?, cached(new, "template1", "other")?);
            ensure!(found == (PAGES, 50), "the new leader has {found:?} pages");
            Ok(())
        },
    );
}

#[test]
fn replay_truncates_and_drops_what_is_being_loaded() {
    let expected = lines(&[
        expect(
            "FATAL:  terminating connection due to conflict with recovery",
            "the worker's database is dropped",
        ),
        expect(
            "FATAL:  cannot connect to invalid database",
            "the next worker starts before the drop has committed",
        ),
        expect("FATAL:  database * does not exist", "the next worker's database is gone"),
    ]);
    run(test_name!(), slow().nodes(2).setting("biha.prewarm_max_rate", "512kB"), &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE DATABASE doomed STRATEGY file_copy")?;
        let changes: [(&str, &str, &[&str]); 4] = [
            ("a", "doomed", &["TRUNCATE a"]),
            ("b", "doomed", &["DROP TABLE b"]),
            ("c", "doomed", &["DELETE FROM c", "VACUUM c"]),
            ("d", "postgres", &["DROP DATABASE doomed"]),
        ];
        let mut files = Vec::new();
        for (table, ..) in changes {
            create(leader, "doomed", table, 1000)?;
            heat(leader, "doomed", table, 1000)?;
            files.push(filenode(leader, "doomed", table)?);
        }
        make_cold(cluster, follower)?;
        during_load(follower, "CALL biha.prewarm()", follower, || {
            for ((table, database, statements), file) in changes.iter().zip(&files) {
                wait_for(&format!("a part of {table}"), LONG_ENOUGH, || {
                    buffers(follower, file).is_ok_and(|count| (1..1000).contains(&count))
                })?;
                let snapshots = "SELECT count(backend_xmin) FROM pg_stat_activity WHERE query LIKE 'CALL%'";
                ensure!(follower.value(snapshots)? == "0", "the session holds a snapshot");
                if *table == "d" {
                    for file in &files[..3] {
                        ensure!(buffers(follower, file)? == 0, "file {file} has stale buffers");
                    }
                    // The workers for the remaining databases need not be slow.
                    follower.set("biha.prewarm_max_rate", "0")?;
                }
                statements.iter().try_for_each(|text| sql(leader, database, text).map(drop))?;
                leader.query("SELECT txid_current()")?;
                cluster.wait_caught_up(LONG_ENOUGH)?;
            }
            Ok(())
        })??;
        ensure!(buffers(follower, &files[3])? == 0, "the dropped database has stale buffers");
        follower.wait_log(0, "conflict with recovery", LONG_ENOUGH)
    });
}

/// A read that is not protected from the truncation would log an error, or leave a buffer that hides the next rows.
#[test]
fn loads_at_full_speed_race_with_truncations() {
    run(
        test_name!(),
        slow().nodes(2).setting("biha.prewarm_max_rate", "0"),
        &lines(&[]),
        |cluster, figures| {
            let leader = cluster.leader()?;
            let follower = cluster.others(leader.id)[0];
            create(leader, "postgres", "hot", 500)?;
            leader.query("CREATE INDEX ON hot (n)")?;
            let churn = || {
                let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
                for empty in ["TRUNCATE hot", "DELETE FROM hot", "DELETE FROM hot"].repeat(100) {
                    session.query(empty)?;
                    session.query("VACUUM hot")?;
                    session
                        .query("INSERT INTO hot SELECT n, repeat('x', 450) FROM generate_series(1, 500) n")?;
                }
                anyhow::Ok(())
            };
            thread::scope(|scope| {
                let (churning, mut loads) = (scope.spawn(churn), 0);
                while !churning.is_finished() {
                    follower.biha("CALL biha.prewarm()")?;
                    loads += 1;
                }
                figures.note("loads", loads);
                churning.join().map_err(|_| anyhow!("the thread panicked"))?
            })?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let rows = "SELECT ctid, xmin, n FROM hot ORDER BY 1";
            ensure!(follower.query(rows)? == leader.query(rows)?, "the follower has other rows");
            Ok(())
        },
    );
}

#[test]
fn a_slow_load_yields_to_a_cancel_and_to_timeouts() {
    let expected =
        lines(&[expect("ERROR:  canceling statement due to user request", "canceled by the test")]);
    run(test_name!(), slow(), &expected, |cluster, _| {
        let (old, new) = hot_and_cold(cluster)?;
        let request = format!("SELECT biha.set_leader({})", new.id);
        let canceled = during_load(old, &request, new, || {
            old.query("INSERT INTO hot VALUES (0)")?;
            old.query(&format!(
                "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query = '{request}'"
            ))
            .map(drop)
        })?;
        expect_state(canceled, "57014")?;
        expect_leader(cluster, old)?;
        // The first request is made on the leader, and the second is forwarded.
        for (from, to) in [(old, new), (new, old)] {
            heat(from, "postgres", "hot", PAGES)?;
            let (session, mark) = (Session::open(&old.address, "biha_db", LONG_ENOUGH)?, to.log_mark());
            session.query("SET statement_timeout = '12s'")?;
            session.query(&format!("SELECT biha.set_leader({})", to.id))?;
            expect_leader(cluster, to)?;
            to.wait_log(mark, " read): the ", LONG_ENOUGH)?;
        }
        heat(old, "postgres", "hot", PAGES)?;
        let mark = new.log_mark();
        old.biha(&format!("SELECT biha.switchover({}, '0')", new.id))?;
        expect_leader(cluster, new)?;
        ensure!(!new.log_since(mark)?.contains("prewarmed"), "a switchover without a drain has prewarmed");
        Ok(())
    });
}

/// Release 0.3.0 neither prewarms nor drains, so its users may have such a timeout.
#[test]
fn a_short_statement_timeout_on_a_follower_suffices() {
    let expected =
        lines(&[expect("ERROR:  canceling statement due to statement timeout", "a slow promotion")]);
    run(test_name!(), slow(), &expected, |cluster, _| {
        let (old, new) = hot_and_cold(cluster)?;
        let idle = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        idle.query("BEGIN; INSERT INTO hot VALUES (0)")?;
        let session = Session::open(&new.address, "biha_db", LONG_ENOUGH)?;
        session.query("SET statement_timeout = '2s'")?;
        let result = session.query(&format!("SELECT biha.set_leader({})", new.id));
        // On a busy machine the timeout may expire during the promotion.
        if result.is_err() {
            expect_state(result, "08007")?;
        }
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        expect_leader(cluster, new)?;
        ensure!(!new.log_since(0)?.contains("prewarmed"), "the switchover has waited for a load");
        Ok(())
    });
}

#[test]
fn a_slow_load_delays_neither_the_watchdog_nor_a_shutdown() {
    let expected = lines(&[
        expect("cannot start new sessions", "the postmaster hangs"),
        expect("ERROR:  *switchover", "the server stops during the request"),
        expect("ERROR:  *outcome", "the server stops during the request"),
    ]);
    run(test_name!(), slow(), &expected, |cluster, figures| {
        let (old, new) = hot_and_cold(cluster)?;
        during_load(old, &format!("SELECT biha.set_leader({})", new.id), new, || {
            old.signal(Signal::STOP)?;
            let began = std::time::Instant::now();
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            figures.time("hung postmaster replaced after", began.elapsed());
            old.signal(Signal::CONT)
        })?
        .ok();
        let leader = cluster.settle()?;
        heat(leader, "postgres", "hot", PAGES)?;
        make_cold(cluster, old)?;
        during_load(leader, &format!("SELECT biha.set_leader({})", old.id), old, || {
            let began = std::time::Instant::now();
            leader.stop(StopMode::Fast)?;
            figures.time("stopped after", began.elapsed());
            Ok(())
        })?
        .ok();
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH).map(drop)
    });
}

#[test]
fn an_interval_prepares_for_a_crash_and_omits_the_referee() {
    let expected = lines(&[
        expect("ERROR:  node * cannot be prewarmed", "the test asks the leader and the referee"),
        expect("ERROR:  biha.prewarm() cannot run inside", "the test tries that"),
    ]);
    run(test_name!(), Cluster::builder().nodes(2).referee(), &expected, |cluster, _| {
        let (old, new) = hot_and_cold(cluster)?;
        expect_state(old.biha("CALL biha.prewarm()"), "55000")?;
        expect_state(cluster.referee().biha("CALL biha.prewarm()"), "55000")?;
        expect_state(new.biha("BEGIN; CALL biha.prewarm()"), "25001")?;
        new.set("biha.flw_ro", "off")?;
        old.set("biha.prewarm_interval", "3s")?;
        new.wait_log(0, " read)\n", LONG_ENOUGH)?;
        old.kill_postmaster()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(cached(new, "postgres", "hot")? == PAGES, "the new leader is cold");
        ensure!(
            cluster.referee().log_since(0)?.matches("cannot be prewarmed").count() == 1,
            "the referee was asked"
        );
        Ok(())
    });
}

#[test]
fn a_small_follower_takes_the_hottest_pages_but_no_corrupt_one() {
    let expected = lines(&[
        expect("ERROR:  invalid page in block 40 ", "corrupted by the test"),
        expect("page verification failed", "corrupted by the test"),
    ]);
    run(test_name!(), Cluster::builder().setting("zero_damaged_pages", "on"), &expected, |cluster, _| {
        let (first, leader) = (cluster.leader()?, cluster.others(cluster.leader()?.id)[0]);
        create(first, "postgres", "rare", 2000)?;
        create(first, "postgres", "hot", 320)?;
        first.query("VACUUM FREEZE rare, hot")?;
        first.query("ALTER SYSTEM SET shared_buffers = '8MB'")?;
        make_cold(cluster, leader)?;
        first.biha(&format!("SELECT biha.switchover({}, '0')", leader.id))?;
        expect_leader(cluster, leader)?;
        leader.query("SELECT count(*) FROM rare")?;
        heat(leader, "postgres", "hot", 320)?;
        let file = first.data.join(first.value("SELECT pg_relation_filepath('hot')")?);
        OpenOptions::new().write(true).open(file)?.write_all_at(&[0xff; 24], 40 * 8192)?;
        first.biha("CALL biha.prewarm()")?;
        first.wait_log(0, " of 921 hot pages", LONG_ENOUGH)?;
        // The rest of the corrupt page's batch, up to block 63, is skipped.
        let hot = cached(first, "postgres", "hot")?;
        ensure!(hot == 320 - 24, "the follower has {hot} of the hottest pages");
        Ok(())
    });
}

#[test]
fn a_load_waits_for_replay_and_ends_without_a_free_worker() {
    run(test_name!(), slow(), &lines(&[]), |cluster, _| {
        let (old, new) = hot_and_cold(cluster)?;
        new.query("SELECT pg_wal_replay_pause()")?;
        old.query(
            "SELECT pg_logical_emit_message(true, 'a', repeat('x', 1000000)) FROM generate_series(1, 8)",
        )?;
        let lags = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() > 5e6";
        new.wait_value("replay lag", lags, "t", LONG_ENOUGH)?;
        new.biha("CALL biha.prewarm('2 s')")?;
        new.wait_log(0, "(0 read): the timeout has expired", LONG_ENOUGH)?;
        new.query("SELECT pg_wal_replay_resume()")?;
        let slots: u32 = new.value("SHOW max_worker_processes")?.parse()?;
        thread::scope(|scope| {
            for _ in 0..slots {
                scope.spawn(|| new.biha("CALL biha.prewarm()"));
            }
            let calls = "SELECT count(*) FILTER (WHERE query LIKE 'CALL%') = count(*) FILTER (WHERE backend_type = 'biha prewarm')
                FROM pg_stat_activity";
            new.wait_log(0, "no free background worker", LONG_ENOUGH)?;
            new.wait_value("the calls without a worker to end", calls, "t", LONG_ENOUGH)?;
            let mark = new.log_mark();
            cluster.set_leader(old, new.id)?;
            new.wait_log(mark, "no free background worker", LONG_ENOUGH)?;
            new.wait_log(mark, "that node is no longer the leader", LONG_ENOUGH)
        })?;
        expect_leader(cluster, new)
    });
}

#[test]
fn no_worker_starts_for_a_database_with_nothing_to_load() {
    run(test_name!(), Cluster::builder().nodes(2), &lines(&[]), |cluster, _| {
        cluster.leader()?.query("CREATE DATABASE unused")?;
        let (leader, follower) = hot_and_cold(cluster)?;
        sql(leader, "unused", "SELECT count(*) FROM pg_depend")?;
        follower.biha("CALL biha.prewarm()")?;
        ensure!(cached(follower, "postgres", "hot")? == PAGES, "the table is not loaded");
        let of_unused = "SELECT count(*) FROM pg_buffercache JOIN pg_database d ON d.oid = reldatabase
                         WHERE datname = 'unused' AND relfilenode = pg_relation_filenode('pg_depend')";
        ensure!(follower.value(of_unused)? == "0", "a catalog of the unused database is loaded");
        Ok(())
    });
}
