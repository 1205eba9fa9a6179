//! `biha.set_max_replay_lag()` slows writers without ever stopping them, and elects a follower that is within the bound.

use anyhow::{Result, ensure};
use biha_cluster_tests::bench::replay_lag::{TABLES, with_bulk_load, with_slow_replay};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{metric, with_http};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{wait_for, wait_until};

use crate::common::{LONG_ENOUGH, expect_exit, failover_lines, freeze_other_walsenders, make_leader};

fn await_estimate(leader: &Node, condition: &str) -> Result<()> {
    leader.wait_biha_value(
        condition,
        &format!("SELECT {condition} FROM biha.failover_estimate()"),
        "t",
        LONG_ENOUGH,
    )
}

#[test]
fn writers_are_slowed_only_while_that_helps() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let followers = cluster.others(leader.id);
        leader.query(TABLES)?;
        followers[0].biha("SELECT biha.set_max_replay_lag('2 s')")?;
        let is_limited = || {
            wait_for("sessions to wait", LONG_ENOUGH, || waited(leader).is_ok_and(|time| time > 10.0))?;
            await_estimate(leader, "write_limit > 0 AND replay_ms <= 2000")?;
            wait_until("status to show the limit", LONG_ENOUGH, || {
                let status = expect_exit(cluster, followers[0], &["status"], 0)?;
                ensure!(status.contains("max_replay_lag limits writers to"), "{status}");
                ensure!(status.contains("a failover would take about"), "{status}");
                let replay = metric(leader, "biha_failover_replay_seconds")?;
                let total = metric(leader, "biha_failover_estimate_seconds")?;
                ensure!(0.0 < replay && replay < total, "the metrics estimate {replay} s and {total} s");
                Ok(())
            })?;
            // The full wait for this WAL would exceed the timeout.
            let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
            session.query("SET statement_timeout = '10s'")?;
            session.query("BEGIN; INSERT INTO bulk SELECT n, 'filler' FROM generate_series(1, 300000) n; INSERT INTO small VALUES (1); ROLLBACK").map(drop)
        };
        with_slow_replay(&followers, 50, || with_bulk_load(leader, is_limited))?;

        followers.iter().try_for_each(|node| node.query("SELECT pg_wal_replay_pause()").map(drop))?;
        leader.query(
            "SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal() FROM generate_series(1, 4)",
        )?;
        await_estimate(leader, "write_limit IS NULL AND replay_ms > 250")?;
        followers.iter().try_for_each(|node| node.query("SELECT pg_wal_replay_resume()").map(drop))?;
        let next = make_leader(cluster, followers[0].id)?;
        ensure!(next.value("SHOW biha.max_replay_lag")? == "2s", "the next leader has no bound");
        Ok(())
    });
}

/// The total of all sessions' waits, in seconds.
fn waited(leader: &Node) -> Result<f64> {
    metric(leader, "biha_throttled_seconds_total")
}

/// Runs `work` with a leader whose writers stay limited, and a session on that leader.
fn while_limited(name: &str, work: fn(&Node, &Session) -> Result<()>) {
    run(name, with_http(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query(TABLES)?;
        leader.biha("SELECT biha.set_max_replay_lag('1s')")?;
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        session.query("BEGIN; INSERT INTO bulk SELECT generate_series(1, 200000); ROLLBACK")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        with_slow_replay(&cluster.others(leader.id), 200, || {
            // This transaction does not wait, and its replay outlasts the test.
            leader.query("CREATE TABLE backlog AS SELECT generate_series(1, 2000000)")?;
            await_estimate(leader, "write_limit > 0")?;
            let before = waited(leader)?;
            session.query("DELETE FROM small WHERE false")?;
            ensure!(waited(leader)? - before < 0.5, "the session has waited for WAL that was replayed");
            work(leader, &session)
        })
    });
}

#[test]
fn only_a_lock_on_a_shared_table_exempts_a_transaction() {
    while_limited(test_name!(), |leader, session| {
        let waits_after = |statement| {
            // Half a second of WAL passes without a wait, and the limit depends on the machine. Each row takes 64 bytes of WAL.
            let rows = leader.biha_value("SELECT 2 * write_limit / 64 FROM biha.failover_estimate()")?;
            session.query(&format!("BEGIN; {statement}"))?;
            let before = waited(leader)?;
            session.query(&format!("INSERT INTO bulk SELECT generate_series(1, {rows}); COMMIT"))?;
            anyhow::Ok(waited(leader)? > before)
        };
        ensure!(
            waits_after("CREATE TEMP TABLE own (id serial PRIMARY KEY, t text) ON COMMIT DROP")?,
            "a temporary table exempts"
        );
        ensure!(!waits_after("LOCK small")?, "a transaction waits while it blocks readers");
        Ok(())
    });
}

#[test]
fn a_commit_does_not_wait_for_an_earlier_transaction() {
    while_limited(test_name!(), |leader, session| {
        session.query("CREATE TABLE earlier AS SELECT generate_series(1, 500000)")?;
        session.query("SET statement_timeout = '6s'")?;
        let before = waited(leader)?;
        session.query("INSERT INTO small VALUES (1)")?;
        let seconds = waited(leader)? - before;
        ensure!(seconds > 0.0 && seconds < 6.0, "the session has waited for {seconds} s");
        Ok(())
    });
}

#[test]
fn an_impossible_failover_has_no_estimate() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let running = [make_leader(cluster, 1)?, cluster.node(2)];
        running.iter().try_for_each(|node| await_estimate(node, "count(*) = 1"))?;
        cluster.node(3).stop(StopMode::Fast)?;
        running.iter().try_for_each(|node| await_estimate(node, "count(*) = 0"))
    });
}

#[test]
fn the_fast_follower_leads_with_the_commits_of_the_slow_follower() {
    // The slow follower waits for the other follower's answer for one heartbeat.
    let builder = Cluster::builder().sync_standbys(1).heartbeat(1000, 4);
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let (old, slow, fast) = (make_leader(cluster, 1)?, cluster.node(2), cluster.node(3));
        old.biha("SELECT biha.set_max_replay_lag('1s')")?;
        let oracle = Oracle::start(cluster, Load::default())?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        slow.query("SELECT pg_wal_replay_pause()")?;
        old.query(
            "SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal() FROM generate_series(1, 16)",
        )?;
        for node in [slow, fast] {
            let why = "SELECT why FROM biha.explain_failover() WHERE id = 2";
            node.wait_biha_value("the forecast", why, "its replay would exceed max_replay_lag", LONG_ENOUGH)?;
        }
        freeze_other_walsenders(old, slow)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        old.kill_all()?;
        ensure!(
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.id == fast.id,
            "the slow follower leads"
        );
        slow.query("SELECT pg_wal_replay_resume()")?;
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}
