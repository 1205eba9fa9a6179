//! After kill -9 of the leader's postmaster another node takes over. The old one follows it when it is started again,
//! also if its WAL has diverged.

use std::fs;
use std::thread;
use std::time::Instant;

use anyhow::ensure;
use biha_cluster_tests::client::{self, Session};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, diverge, failover_lines, judge_failover};

/// WAL segments that both nodes have before theirs part.
const OLD_SEGMENTS: u64 = 12;

#[test]
fn kill9_postmaster_fails_over_and_rejoins() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        // These sessions delay their exit, but must exit although their clients stay.
        let open = |_| Session::open(&old.address, "postgres", LONG_ENOUGH);
        let _idle = (0..30).map(open).collect::<anyhow::Result<Vec<_>>>()?;
        let fault = Instant::now();
        old.kill_postmaster()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(new.timeline()? == new.own_status()?.term, "the timeline's number is not the term");
        // The children have to notice by themselves that the postmaster is dead.
        old.wait_gone(LONG_ENOUGH)?;
        let started = Instant::now();
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("rejoin", started.elapsed());
        judge_failover(cluster, oracle, fault, figures)
    });
}

#[test]
fn a_statement_that_outlives_the_postmaster_is_terminated() {
    // The loop never waits, so PostgreSQL does not notice the postmaster's death.
    const SPIN: &str = "DO $$ DECLARE detail text; hint text; BEGIN
        BEGIN LOOP DELETE FROM empty; END LOOP;
        EXCEPTION WHEN read_only_sql_transaction THEN
            GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL, hint = PG_EXCEPTION_HINT;
            RAISE LOG 'refused: % %', detail, hint;
        END;
        LOOP END LOOP; END $$";
    let mut expected = failover_lines();
    expected.push(expect(
        "FATAL:  postmaster exited during a parallel transaction",
        "the session notices the death",
    ));
    expected.push(expect(
        "FATAL:  terminating background worker \"parallel worker\"",
        "the controller terminates it",
    ));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE empty ()")?;
        let address = old.address.clone();
        let spinning = thread::spawn(move || client::query(&address, "postgres", SPIN, LONG_ENOUGH));
        let locks = "SELECT count(*) FROM pg_locks WHERE relation = 'empty'::regclass";
        old.wait_value("the statement", locks, "1", LONG_ENOUGH)?;
        // This session waits for its parallel worker, and exits without terminating it.
        old.query("CREATE FUNCTION spin() RETURNS int PARALLEL SAFE LANGUAGE plpgsql AS 'BEGIN RAISE LOG ''spinning''; LOOP END LOOP; END'")?;
        let force = "SELECT set_config(name, 'on', false) FROM pg_settings WHERE name IN ('force_parallel_mode', 'debug_parallel_query')";
        let address = old.address.clone();
        let parallel = thread::spawn(move || {
            client::query(&address, "postgres", &format!("{force}; SELECT spin()"), LONG_ENOUGH)
        });
        old.wait_log(0, "parallel worker 00000 LOG:  spinning", LONG_ENOUGH)?;
        old.kill_postmaster()?;
        old.wait_gone(LONG_ENOUGH)?;
        ensure!(
            parallel.join().expect("the client does not panic").is_err(),
            "the parallel query has returned"
        );
        let error = spinning.join().expect("the client does not panic").err();
        ensure!(error.as_ref().and_then(client::sqlstate).as_deref() == Some("57P01"), "{error:?}");
        old.wait_log(
            0,
            "refused: The postmaster of this node has exited. Connect to another node, or try again later.",
            LONG_ENOUGH,
        )?;
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

#[test]
fn diverged_leader_is_rewound() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        for _ in 0..OLD_SEGMENTS {
            old.value("SELECT pg_logical_emit_message(false, '', '')::text || pg_switch_wal()")?;
        }
        old.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        // This is more than the node replays before it hears at which point its WAL leaves the new leader's.
        diverge(old, 400_000)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let started = Instant::now();
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("rejoin", started.elapsed());
        let pid = old.postmaster();
        let rewinds = old.biha_value(&format!(
            "SELECT count(*) FROM biha.history() h WHERE h::text LIKE '%REWIND%' AND h::text LIKE '%{}%'",
            old.id
        ))?;
        ensure!(rewinds != "0", "no rewind is in the history");
        ensure!(
            old.value("SELECT to_regclass('only_here') IS NULL")? == "t",
            "the old branch is still there"
        );
        let log = fs::read_to_string(old.data.join("pg_biha/rewind.log"))?;
        let copied =
            log.split_once("need to copy ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
        figures.note("copied, MB", copied.unwrap_or_default());
        ensure!(copied.is_some_and(|mb| mb < OLD_SEGMENTS * 16), "it copies WAL that the node has: {log}");
        let segments = "SELECT count(*) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";
        ensure!(old.value(segments)?.parse::<u64>()? > OLD_SEGMENTS, "the node has lost its older WAL");
        ensure!(old.value("SHOW biha.id")? == old.id.to_string(), "the rewind took the node's own settings");
        let verdict = judge(cluster, &oracle.stop()?)?;
        figures.note("lost", verdict.lost.len());
        verdict.expect_one_leader()?;
        // The files that the rewind has put back must work for the next start as well.
        old.restart(biha_cluster_tests::node::StopMode::Fast)?;
        ensure!(old.postmaster() != pid, "the restart did not happen");
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "a follower's restart changed the leader");
        // The nodes have now led, followed and been repaired, so they have most of the files that biha writes.
        for node in cluster.nodes() {
            let unknown = biha_pgdata::unknown_entries(&node.data)?;
            ensure!(unknown.is_empty(), "crates/biha-pgdata/src/table.rs has no row for {unknown:?}");
        }
        Ok(())
    });
}
