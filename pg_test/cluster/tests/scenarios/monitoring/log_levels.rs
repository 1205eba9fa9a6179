//! Each part of biha logs as much as its setting says, and what tells of a danger in any case.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};

#[test]
fn each_part_logs_as_much_as_its_setting_says() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let [talks, is_quiet] = cluster.others(leader.id)[..] else {
            anyhow::bail!("there are not three nodes")
        };
        for part in ["controller", "agent", "channel"] {
            talks.set(&format!("biha.{part}_log_level"), "debug1")?;
            is_quiet.set(&format!("biha.{part}_log_level"), "warning")?;
        }
        // It makes every process read its settings once more.
        cluster.set_leader(leader, talks.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let marks = [talks.log_mark(), is_quiet.log_mark()];
        talks.kill_postmaster()?;
        let next = cluster.wait_leader_other_than(talks.id, LONG_ENOUGH)?.id;
        talks.wait_gone(LONG_ENOUGH)?;
        talks.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        // PostgreSQL's own settings are the usual ones, and would not show a DEBUG1.
        ensure!(talks.value("SHOW log_min_messages")? == "warning", "log_min_messages was changed");
        for detail in ["LOG:  biha: connected to node ", "LOG:  biha: from node ", "LOG:  order "] {
            talks.wait_log(marks[0], detail, LONG_ENOUGH)?;
        }
        let said = is_quiet.log_since(marks[1])?;
        ensure!(
            said.contains("LOG:  biha: term ") && said.contains(": LEADER_LOST: "),
            "the danger is missing:\n{said}"
        );
        for everyday in
            [": FOLLOW: ", "LOG:  stopped receiving WAL", "LOG:  following node", "LOG:  opened timeline"]
        {
            ensure!(!said.contains(everyday), "{everyday} is there:\n{said}");
        }
        // The same happens at a node with the default settings, which says so.
        let usual = cluster.node(leader.id).log_since(0)?;
        ensure!(
            usual.contains("LOG:  stopped receiving WAL"),
            "node {next} leads, and nothing was said:\n{usual}"
        );
        Ok(())
    });
}
