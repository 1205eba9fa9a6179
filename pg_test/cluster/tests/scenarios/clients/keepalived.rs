//! Keepalived on each node, with the file of `bihactl generate keepalived` as it is, keeps an address at the leader.

use std::time::Instant;

use biha_cluster_tests::entry_points::{start_keepalived, virtual_addresses};
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::{self, Running};

use crate::clients::virtual_ip::Watch;
use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines};

#[test]
fn keepalived_follows_the_leader() {
    let name = test_name!();
    let keepalived = tools::program("keepalived");
    run(name, with_http(), &failover_lines(), |cluster, figures| {
        let watch = Watch::start(cluster)?;
        let mut services = start_keepalived(cluster, &keepalived)?;
        watch.wait_holder(cluster.leader()?)?;
        let load = Load { hosts: virtual_addresses(cluster), ..Load::default() };
        let oracle = Oracle::start(cluster, load)?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let mut faults = Vec::new();
        for fault in ["switchover", "crash", "silent loss"] {
            let old = cluster.wait_healthy(LONG_ENOUGH)?;
            watch.wait_holder(old)?;
            let since = Instant::now();
            match fault {
                "switchover" => cluster.set_leader(old, cluster.others(old.id)[0].id)?,
                "crash" => old.kill_postmaster()?,
                _ => cluster.silence(old.id)?,
            }
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            oracle.wait_acks(100, LONG_ENOUGH)?;
            watch.wait_holder(new)?;
            faults.push((fault, since, Instant::now()));
            match fault {
                "switchover" => {}
                "crash" => {
                    old.wait_gone(LONG_ENOUGH)?;
                    old.start()?;
                }
                _ => cluster.heal()?,
            }
        }
        let record = oracle.stop()?;
        for (fault, since, until) in faults {
            figures.time(fault, record.outage_between(since, until));
        }
        expect_no_loss(&judge(cluster, &record)?)?;
        services.iter_mut().try_for_each(Running::end)
    });
}
