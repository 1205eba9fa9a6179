//! A leader whose processes are all stopped (SIGSTOP) is replaced, and after it goes on it acknowledges no commit.

use std::time::{Duration, Instant};

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::judges_times;

use crate::common::{LONG_ENOUGH, failover_lines};

#[test]
fn freeze_of_leader_acknowledges_nothing_after_waking() {
    // 10 s are enough for the new leader's first checkpoint and for many commits. BIHA_LONG makes it longer.
    let frozen_for = Duration::from_secs(if judges_times() { 30 } else { 10 });
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        // With many connections some are frozen in the middle of a commit.
        let oracle = Oracle::start(cluster, Load { workers: 8, rate: None, patient, ..Load::default() })?;
        let fault = Instant::now();
        old.freeze()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        std::thread::sleep(frozen_for.saturating_sub(fault.elapsed()));
        old.thaw()?;
        let thawed = Instant::now();
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the woken leader led again");
        figures.time("back after waking", thawed.elapsed());
        let record = oracle.stop()?;
        figures.time("outage", record.outage_between(fault, thawed));
        figures.time("outage by the waking", record.outage(thawed));
        let verdict = judge(cluster, &record)?;
        figures.note("acknowledged", verdict.acknowledged);
        figures.note("lost", verdict.lost.len());
        verdict.expect_one_leader()
    });
}
