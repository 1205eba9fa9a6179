//! If the target of a switchover dies half-way, the cluster has a leader again without an operator.

use std::thread;
use std::time::Instant;

use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, judge_failover};

#[test]
fn switchover_target_dies() {
    let mut expected = failover_lines();
    expected.push(expect("set_leader", "the switchover that failed"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let old = cluster.leader()?;
        let target = cluster.others(old.id)[0];
        let oracle = Oracle::start(cluster, Load::default())?;
        let mark = old.log_mark();
        let fault = Instant::now();
        thread::scope(|scope| {
            // The answer does not matter, because the session may end with the old leader.
            let asked = scope.spawn(|| cluster.set_leader(old, target.id).ok());
            let began = old.wait_log(mark, "received fast shutdown request", LONG_ENOUGH);
            let killed = target.kill_all();
            drop(asked.join());
            began.and(killed)
        })?;
        cluster.wait_leader_other_than(target.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        target.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        judge_failover(cluster, oracle, fault, figures)
    });
}
