//! `biha.set_max_loss()`: commits pass within the bound and wait beyond it, and a failover loses no more.

use std::thread;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::bench::max_loss::{Bound, lose_leader};
use biha_cluster_tests::client::{self, Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{metric, with_http};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{Figures, judge, run};
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::{place, wait_cascade};

/// Writes about 100 kB of WAL.
const LARGE: &str = "INSERT INTO t SELECT repeat('x', 1000) FROM generate_series(1, 100)";
const IN_FORCE: &str = "SELECT in_force FROM biha.max_loss()";

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("canceling statement due to user request", "a wait is canceled"));
    lines.push(expect("to come within max_loss", "the leader stops while a commit waits"));
    lines.push(expect("max_loss 64kB is not in force", "commits continue without the follower"));
    lines
}

fn bihactl(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Result<String> {
    let output = node.runner.command(&cluster.bihactl).args(arguments).arg("-D").arg(&node.data).output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Runs `sql`, and `release` as soon as its commit waits. The inner result is that of the statement.
fn while_waiting<T>(leader: &Node, sql: &str, release: impl FnOnce() -> Result<T>) -> Result<Result<()>> {
    let waits = leader.biha_value("SELECT waits FROM biha.max_loss()")?;
    thread::scope(|scope| {
        let writer = scope.spawn(|| client::query(&leader.address, "postgres", sql, LONG_ENOUGH).map(drop));
        leader.wait_biha_value(
            "the commit to wait",
            &format!("SELECT waits > {waits} FROM biha.max_loss()"),
            "t",
            LONG_ENOUGH,
        )?;
        ensure!(!writer.is_finished(), "a commit beyond the bound has ended");
        release()?;
        writer.join().ok().context("the writer panicked")
    })
}

#[test]
fn commits_wait_only_beyond_the_bound() {
    run(test_name!(), with_http().setting("max_prepared_transactions", "1"), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (filler text)")?;
        cluster.others(leader.id)[0].biha("SELECT biha.set_max_loss('64 kB')")?;
        leader.freeze_walsenders()?;
        leader.query("INSERT INTO t VALUES ('within the bound')")?;
        wait_for("the commit to be at risk", LONG_ENOUGH, || {
            metric(leader, "biha_at_risk_bytes").is_ok_and(|bytes| bytes > 0.0)
        })?;
        ensure!(
            metric(leader, "biha_max_loss_bytes")? == 65536.0
                && metric(leader, "biha_max_loss_in_force")? == 1.0
        );

        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE backend_xid IS NOT NULL";
        for sql in [
            format!("SET synchronous_commit = off; {LARGE}"),
            format!("BEGIN; {LARGE}; PREPARE TRANSACTION 'p'"),
        ] {
            let error = while_waiting(leader, &sql, || leader.query(cancel))?.err();
            ensure!(error.as_ref().and_then(sqlstate).as_deref() == Some("57014"), "{sql}: {error:?}");
        }
        while_waiting(leader, LARGE, || {
            ensure!(
                leader.value("SELECT count(*) FROM t")? == "1",
                "a canceled or waiting commit is visible"
            );
            leader.thaw()
        })??;
        let status = bihactl(cluster, cluster.others(leader.id)[0], &["status"])?;
        ensure!(
            status.contains("at most 64kB")
                && status.contains("at risk now")
                && !status.contains("commits wait"),
            "{status}"
        );

        // Only the commit record of this transaction is beyond the bound.
        leader.query("BEGIN; INSERT INTO t VALUES ('prepared'); PREPARE TRANSACTION 'p'")?;
        leader.freeze_walsenders()?;
        leader.query(&format!("BEGIN; {LARGE}; ROLLBACK"))?;
        while_waiting(leader, "COMMIT PREPARED 'p'", || leader.biha("SELECT biha.set_max_loss('off')"))??;
        leader.thaw()
    });
}

/// Kills the leader while its followers lag by the bound.
fn expect_bounded_loss(cluster: &Cluster, bound: Bound, figures: &mut Figures) -> Result<()> {
    let (loss, commits) = lose_leader(cluster, bound)?;
    figures.note("lost", format!("{loss:.0} of {} in {commits} commits", bound.limit));
    ensure!(
        commits > 0 && loss <= f64::from(bound.limit),
        "{loss} in {commits} commits lost under {bound:?}"
    );
    Ok(())
}

#[test]
fn a_failover_loses_no_more_than_the_bound() {
    run(test_name!(), Cluster::builder().network(Network::Namespaces), &expected(), |cluster, figures| {
        for bound in [Bound::kilobytes(256), Bound::milliseconds(500)] {
            expect_bounded_loss(cluster, bound, figures)?;
        }
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        let old = cluster.settle()?;
        cluster.set_leader(old, cluster.others(old.id)[0].id)?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        let new = cluster.settle()?;
        new.biha("SELECT biha.set_durability('node')")?;
        oracle.wait_acks(50, LONG_ENOUGH)?;
        ensure!(
            new.value("SHOW biha.max_loss")? == "off"
                && new.value("SHOW synchronous_standby_names")?.starts_with("ANY 1")
        );
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()
    });
}

/// The leader does not count a voter that receives its WAL through a relay, but that voter takes part in the election.
#[test]
fn the_bound_holds_with_a_relay_at_another_site() {
    let builder = Cluster::builder().nodes(5).network(Network::Namespaces);
    run(test_name!(), builder, &expected(), |cluster, figures| {
        place(cluster, &["north", "north", "south", "south", "south"])?;
        for bound in [Bound::kilobytes(256), Bound::milliseconds(500)] {
            let leader = cluster.settle()?;
            if leader.id > 2 {
                cluster.set_leader(leader, 1)?;
            }
            cluster.settle()?.biha(&format!("SELECT biha.set_max_loss('{}')", bound.text()))?;
            // Node 4 streams from the leader, which keeps one more standby than the bound needs.
            wait_cascade(cluster, 3, 5)?;
            expect_bounded_loss(cluster, bound, figures)?;
        }
        Ok(())
    });
}

#[test]
fn without_its_follower_a_leader_waits_or_continues() {
    let builder = Cluster::builder().nodes(2).referee().setting("biha.watchdog_timeout", "2");
    run(test_name!(), builder, &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE t (filler text)")?;
        leader.biha("SELECT biha.set_max_loss('64kB')")?;
        follower.stop(StopMode::Fast)?;
        while_waiting(leader, LARGE, || {
            let status = bihactl(cluster, leader, &["status"])?;
            ensure!(status.contains("commits wait at max_loss 64kB: 0 of the 1"), "{status}");
            let is_long =
                "SELECT now() - min(xact_start) > '5 s' FROM pg_stat_activity WHERE backend_xid IS NOT NULL";
            leader.wait_value("the wait to outlast the watchdog", is_long, "t", LONG_ENOUGH)?;
            let failures = leader.biha("SELECT * FROM biha.probe_failures()")?;
            ensure!(failures.is_empty(), "{failures:?}");
            leader.biha("SELECT biha.set_max_loss('64kB', 'continue')")
        })??;
        leader.wait_biha_value("the bound to be suspended", IN_FORCE, "f", LONG_ENOUGH)?;
        ensure!(leader.biha_value("SELECT id FROM biha.config() WHERE joining")? == follower.id.to_string());
        follower.start()?;
        leader.wait_biha_value("the bound to be in force", IN_FORCE, "t", LONG_ENOUGH)?;

        leader.biha("SELECT biha.set_max_loss('64kB')")?;
        follower.stop(StopMode::Fast)?;
        ensure!(
            while_waiting(leader, LARGE, || leader.stop(StopMode::Fast))?.is_err(),
            "a shutdown acknowledged the commit"
        );
        Ok(())
    });
}

#[test]
fn a_referee_with_wal_keeps_the_bound() {
    run(test_name!(), Cluster::builder().nodes(2).referee_with_wal(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE t (filler text)")?;
        leader.biha("SELECT biha.set_max_loss('1B')")?;
        follower.stop(StopMode::Fast)?;
        Session::open(&leader.address, "postgres", LONG_ENOUGH)?.query(LARGE)?;
        leader.kill_all()?;
        follower.start()?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        ensure!(new.value("SELECT count(*) FROM t")? == "100");
        Ok(())
    });
}
