//! Types the procedure for data checksums in docs/recover/corrupt-pages.md, also with a failover halfway.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, freeze_other_walsenders, make_leader};
use crate::documentation::manual;

const WARNING: &str = "data checksums are off";

/// Only node 2 has checksums. The leader is lost with WAL that needs a rewind, and `next` succeeds it.
fn fail_over(cluster: &Cluster, oracle: &Oracle, next: u32) -> Result<()> {
    let old = cluster.node(1);
    freeze_other_walsenders(old, cluster.node(next))?;
    oracle.wait_acks(50, LONG_ENOUGH)?;
    old.freeze_walsenders()?;
    old.query("BEGIN; CREATE TABLE only_here AS SELECT generate_series(1, 1000); CHECKPOINT; ROLLBACK")?;
    old.kill_all()?;
    ensure!(cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.id == next, "a node with less WAL leads");
    old.start()?;
    cluster.settle()?;
    make_leader(cluster, 1).and_then(|_| cluster.settle()).map(drop)
}

fn enable(name: &str, next: u32) {
    let builder = Cluster::builder().sync_standbys(1).setting("wal_log_hints", "on");
    run(name, builder, &fault_lines(), |cluster, _| {
        cluster.run_pg_checksums("--disable")?;
        let first = make_leader(cluster, 1)?;
        cluster.settle()?;
        ensure!(expect_exit(cluster, first, &["doctor"], 0)?.contains(WARNING), "doctor does not warn");
        let oracle = Oracle::start(cluster, Load::default())?;
        let mut said = String::new();
        let page = include_str!("../../../../../docs/recover/corrupt-pages.md");
        for (id, command) in manual::commands(page, "## Enabling data checksums") {
            let (node, converts) = (cluster.node(id), command.contains("pg_checksums"));
            if converts && id == 3 {
                fail_over(cluster, &oracle, next)?;
            }
            if !converts || node.value("SHOW data_checksums")? == "off" {
                said = run_program(&mut manual::shell(cluster, node, &command))?;
            }
        }
        ensure!(!said.contains(WARNING), "{said}");
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()?;
        cluster.run_pg_checksums("--check")
    });
}

#[test]
fn a_reclone_has_the_checksums_of_the_leader() {
    run(test_name!(), Cluster::builder().setting("wal_log_hints", "on"), &fault_lines(), |cluster, _| {
        let (leader, without, cloned) = (make_leader(cluster, 1)?, cluster.node(2), cluster.node(3));
        without.stop(StopMode::Fast)?;
        run_program(without.program("pg_checksums").arg("--disable").arg(&without.data))?;
        without.start()?;
        cluster.settle()?.query("CHECKPOINT")?;
        let mark = cloned.log_mark();
        expect_exit(cluster, leader, &["reclone", "--yes", "--id", "3"], 0)?;
        cloned.wait_log(mark, "the data directory was replaced", LONG_ENOUGH)?;
        cluster.settle()?;
        ensure!(cloned.value("SHOW data_checksums")? == "on", "the copy has no checksums");
        Ok(())
    });
}

#[test]
fn a_node_with_checksums_takes_over_halfway() {
    enable(test_name!(), 2);
}

#[test]
fn a_node_without_checksums_takes_over_halfway() {
    enable(test_name!(), 3);
}
