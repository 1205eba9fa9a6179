//! A login waits briefly for a promotion, so that one attempt of a client finds the new leader.

use std::thread;

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Starts a switchover. Returns its target, and the target's agent, which is stopped before the promotion.
fn pause_promotion(cluster: &Cluster) -> Result<(&Node, i32)> {
    let old = cluster.settle()?;
    let target = cluster.others(old.id)[0];
    let point = PausePoint::arm(target, "promotion")?;
    cluster.set_leader(old, target.id)?;
    Ok((target, point.reached()?))
}

#[test]
fn a_login_waits_for_a_short_promotion_only() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let (target, agent) = pause_promotion(cluster)?;
        ensure!(target.value("SHOW in_hot_standby")? == "on", "the promotion was not paused");
        signal(agent, Signal::CONT)?;

        // On a busy machine a promotion can outlast the wait.
        wait_until("a write through a login that began before the promotion", LONG_ENOUGH, || {
            let (target, agent) = pause_promotion(cluster)?;
            thread::scope(|scope| {
                let write = scope.spawn(|| target.query("CREATE TABLE written ()"));
                // Logins to biha's database do not wait. During three of them, the other client would receive its error.
                let overtaken = (0..3).try_for_each(|_| target.biha("SELECT 1").map(drop));
                signal(agent, Signal::CONT)?;
                overtaken.and(write.join().map_err(|_| anyhow!("the client panicked"))?)
            })
        })
        .map(drop)
    });
}
