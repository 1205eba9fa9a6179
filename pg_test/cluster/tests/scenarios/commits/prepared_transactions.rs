//! A transaction that was prepared at one leader is committed at the next, also where that one was rewound meanwhile.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, diverge, failover_lines};

/// The rewind brings the leader's file of the transaction, and the recovery that follows begins before it was prepared.
#[test]
fn a_rewound_node_knows_what_was_prepared_meanwhile() {
    let builder = Cluster::builder().setting("max_prepared_transactions", "4");
    let mut expected = failover_lines();
    expected.push(expect(
        "WARNING:  removing future two-phase state file",
        "15 and 16 do by themselves what biha does for them later",
    ));
    run(test_name!(), builder, &expected, |cluster, _| {
        let old = cluster.leader()?;
        old.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        diverge(old, 1000)?;
        old.kill_all()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        leader.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'one'")?;
        leader.query("CHECKPOINT")?;
        let mark = old.log_mark();
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        old.wait_log(mark, "rewinding before the restart in place", LONG_ENOUGH)?;

        cluster.set_leader(leader, old.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(cluster.leader()?.id == old.id, "the node that was rewound does not lead");
        old.query("COMMIT PREPARED 'one'")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            let rows = node.value("SELECT count(*) FROM t")?;
            ensure!(rows == "1", "node {} has {rows} rows", node.id);
        }
        Ok(())
    });
}
