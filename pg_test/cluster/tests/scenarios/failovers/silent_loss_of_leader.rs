//! If a leader's link is cut without any connection being closed, another node takes over, and the old leader follows
//! it by itself when the link is back.

use std::time::Instant;

use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, judge_failover};

fn silent_loss(name: &str, builder: Builder) {
    run(name, builder.network(Network::Namespaces), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        let fault = Instant::now();
        cluster.silence(old.id)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        cluster.heal()?;
        let healed = Instant::now();
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("back after healing", healed.elapsed());
        judge_failover(cluster, oracle, fault, figures)
    });
}

#[test]
fn silent_loss_of_leader() {
    silent_loss(test_name!(), Cluster::builder());
}

#[test]
fn silent_loss_of_leader_with_short_heartbeats() {
    silent_loss(test_name!(), Cluster::builder().heartbeat(50, 8));
}
