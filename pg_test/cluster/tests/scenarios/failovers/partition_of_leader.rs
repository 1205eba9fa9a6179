//! A leader that is cut off from the other nodes, and not from its clients, stops confirming commits before a new
//! leader begins, and follows that one when the partition is over.

use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{IN_PLACE, LONG_ENOUGH, expect_lost_within_lease, failover_lines, slow_tablespace};

/// Breaks the leader's links with `cut`, until another node leads, and restores them.
pub fn partition(name: &str, cut: impl Fn(&Cluster, u32) -> Result<()> + Sync) {
    let builder = Cluster::builder().asynchronous().network(Network::Namespaces);
    run(name, builder, &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient, ..Load::default() })?;
        let fault = Instant::now();
        cut(cluster, old.id)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(1000, LONG_ENOUGH)?;
        ensure!(old.own_status()?.state != "LEADER_RW", "the cut-off leader still thinks it may write");
        old.wait_value(
            "the cut-off leader to look read-only to libpq",
            "SHOW transaction_read_only",
            "on",
            LONG_ENOUGH,
        )?;
        cluster.heal()?;
        let healed = Instant::now();
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the healed leader led again");
        figures.time("back after healing", healed.elapsed());
        let record = oracle.stop()?;
        figures.time("outage", record.outage_between(fault, healed));
        figures.time("outage by the healing", record.outage(healed));
        let verdict = judge(cluster, &record)?;
        figures.note("lost", verdict.lost.len());
        expect_lost_within_lease(&verdict)
    });
}

#[test]
fn partition_of_leader_heals() {
    partition(test_name!(), |cluster, leader| cluster.partition(leader));
}

/// The other nodes do not hear the leader, but it hears them.
#[test]
fn one_way_partition_of_leader_heals() {
    partition(test_name!(), |cluster, leader| {
        cluster.others(leader).iter().try_for_each(|other| cluster.network()?.cut_one_way(leader, other.id))
    });
}

/// A follower that is cut off from the leader alone must not take over while the third node hears the leader.
#[test]
fn follower_cut_off_from_leader_does_not_disturb() {
    let builder = Cluster::builder().network(Network::Namespaces);
    let mut expected = failover_lines();
    expected
        .push(expect("replication slot * is active for PID", "the cut connection's walsender still waits"));
    run(test_name!(), builder, &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        let cut_off = cluster.others(leader.id)[0];
        let oracle = Oracle::start(cluster, Load::default())?;
        let fault = Instant::now();
        cluster.network()?.cut(leader.id, cut_off.id)?;
        oracle.wait_acks(1000, LONG_ENOUGH)?;
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(leader.own_status()? == before, "the leader or its term changed");
        let record = oracle.stop()?;
        figures.time("longest pause", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// PostgreSQL deletes the files of dropped tables after the commit and before its answer. That may take longer than
/// the lease, and then the commit must not be confirmed.
#[test]
fn a_leader_that_was_cut_off_while_it_deletes_files_confirms_nothing() {
    let name = test_name!();
    require(Need::Disk);
    let builder = Cluster::builder().network(Network::Namespaces).setting("allow_in_place_tablespaces", "on");
    let mut lines = failover_lines();
    lines.push(IN_PLACE);
    run(name, builder, &lines, |cluster, _| {
        let old = cluster.leader()?;
        let disk = slow_tablespace(cluster, old)?;
        old.query("CREATE TABLE t TABLESPACE slow AS SELECT generate_series(1, 1000)")?;
        let [session, other] = [(); 2].map(|()| Session::open(&old.address, "postgres", LONG_ENOUGH));
        let (session, other) = (session?, other?);
        other.query("CREATE TEMP TABLE own TABLESPACE slow AS SELECT generate_series(1, 1000)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        disk.hang()?;
        let answers = thread::scope(|scope| {
            let dropped = scope.spawn(move || session.query("DROP TABLE t"));
            let with_temporary =
                scope.spawn(move || other.query("BEGIN; CREATE TABLE u (); DROP TABLE own; COMMIT"));
            old.wait_value(
                "both to be committed",
                "SELECT string_agg(relname, '') FROM pg_class WHERE relname IN ('t', 'u')",
                "u",
                LONG_ENOUGH,
            )?;
            cluster.partition(old.id)?;
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            let ends = [dropped, with_temporary];
            ensure!(!ends.iter().any(|end| end.is_finished()), "files are deleted already");
            disk.thaw();
            Ok(ends.map(|end| end.join()))
        })?;
        for answer in answers {
            ensure!(
                answer.ok().context("the client panicked")?.is_err(),
                "a leader that is none confirmed a commit"
            );
        }
        old.kill_all()
    });
}
