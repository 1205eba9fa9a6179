//! A node whose files are newer than its WAL replays the commits that precede the activation of commit timestamps.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, diverge, fault_lines};

/// A file of pg_commit_ts has the timestamps of 26,208 transactions.
const MANY_COMMITS: &str = "DO $$ BEGIN
    PERFORM set_config('synchronous_commit', 'off', false);
    FOR number IN 1..27000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";

#[test]
fn a_node_is_rewound_across_the_activation_of_commit_timestamps() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        diverge(old, 10)?;
        old.query("CHECKPOINT")?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query(MANY_COMMITS)?;
        for node in [old, new] {
            node.append("postgresql.auto.conf", "track_commit_timestamp = on\n")?;
        }
        new.restart(StopMode::Fast)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("CREATE TABLE t AS SELECT 1")?;
        let timestamp = "SELECT pg_xact_commit_timestamp(xmin) FROM t";
        let expected = new.value(timestamp)?;

        old.start_unawaited()?;
        cluster.settle()?;
        ensure!(!old.log_since(0)?.contains("re-cloning"), "the node was re-cloned");
        ensure!(old.value(timestamp)? == expected, "the rewound node has another timestamp");

        // The timestamp now precedes the restartpoint, so no replay could restore it.
        new.query("CHECKPOINT")?;
        cluster.settle()?;
        old.query("CHECKPOINT")?;
        old.kill_all()?;
        old.start()?;
        cluster.settle()?;
        ensure!(old.value(timestamp)? == expected, "the crash has removed the timestamp");
        Ok(())
    });
}
