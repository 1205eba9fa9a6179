//! Unlogged tables and sequences survive a clean stop if the same node leads again, and are emptied otherwise, as in PostgreSQL.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;

use crate::common::{IN_PLACE, LONG_ENOUGH, expect_exit, failover_lines, make_leader};

const SCHEMA: &str = "CREATE EXTENSION amcheck;
    CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY, place point, body text) TABLESPACE space;
    CREATE INDEX ON cache USING gist (place)";
const FILL: &str = "INSERT INTO cache (place, body)
    SELECT point(n, n), (SELECT string_agg(md5(i::text || n), '') FROM generate_series(1, n % 100) i) FROM generate_series(1, 1000) n";

fn create(leader: &Node) -> Result<()> {
    leader.query("CREATE TABLESPACE space LOCATION ''")?;
    leader.query(SCHEMA)?;
    leader.query(FILL).map(drop)
}

/// Requires this many rows, in the table and through each index. The next value of the sequence must follow them.
fn expect_rows(leader: &Node, rows: u32) -> Result<()> {
    leader.query("SELECT bt_index_check('cache_pkey', true), sum(length(body)) FROM cache")?;
    let found = leader.value(
        "SET enable_seqscan = off;
         SELECT concat_ws(' ', (SELECT count(*) FROM cache WHERE place <@ box '0, 0, 9999, 9999'), (SELECT count(id) FROM cache),
                          (SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM cache_id_seq));
         RESET enable_seqscan",
    )?;
    ensure!(found == format!("{rows} {rows} {rows}"), "expected {rows} rows, found {found}");
    Ok(())
}

fn scenario(name: &str, nodes: u32, body: impl FnOnce(&mut Cluster) -> Result<()> + Send) {
    let builder = Cluster::builder().nodes(nodes).setting("allow_in_place_tablespaces", "on");
    run(name, builder, &[failover_lines(), vec![IN_PLACE]].concat(), |cluster, _| body(cluster));
}

#[test]
fn a_single_node_keeps_them_after_a_clean_stop_only() {
    scenario(test_name!(), 1, |cluster| {
        let node = cluster.leader()?;
        create(node)?;
        for rows in [1000, 2000] {
            node.restart(StopMode::Fast)?;
            expect_rows(cluster.wait_leader(LONG_ENOUGH)?, rows)?;
            node.query(FILL)?;
        }
        node.restart(StopMode::Immediate)?;
        expect_rows(cluster.wait_leader(LONG_ENOUGH)?, 0)
    });
}

#[test]
fn a_start_that_cannot_keep_them_is_refused() {
    const REFUSAL: &str = "FATAL:  could not keep the content of unlogged tables";
    let builder = Cluster::builder().nodes(1).setting("allow_in_place_tablespaces", "on");
    let lines = [failover_lines(), vec![IN_PLACE, expect(REFUSAL, "the directory is read-only")]].concat();
    run(test_name!(), builder, &lines, |cluster, _| {
        let node = cluster.leader()?;
        create(node)?;
        let file = node.data.join(node.value("SELECT pg_relation_filepath('cache')")?);
        let directory = file.parent().context("the table's directory")?;
        node.stop(StopMode::Fast)?;
        fs::set_permissions(directory, Permissions::from_mode(0o500))?;
        let mark = node.log_mark();
        ensure!(node.start().is_err(), "the server has started");
        node.wait_log(mark, REFUSAL, LONG_ENOUGH)?;
        node.wait_gone(LONG_ENOUGH)?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))?;
        node.start()?;
        expect_rows(cluster.wait_leader(LONG_ENOUGH)?, 1000)
    });
}

#[test]
fn a_cluster_keeps_them_unless_another_node_has_led() {
    scenario(test_name!(), 2, |cluster| {
        let (first, second) = (make_leader(cluster, 1)?, cluster.node(2));
        create(first)?;
        cluster.settle()?;
        second.stop(StopMode::Fast)?;
        first.stop(StopMode::Fast)?;
        first.start()?;
        second.start()?;
        ensure!(cluster.settle()?.id == first.id, "the node with the most WAL was not elected");
        expect_rows(first, 1000)?;

        let report = expect_exit(cluster, first, &["switchover", "--to", "2", "--dry-run"], 0)?;
        ensure!(report.contains("unlogged"), "{report}");
        expect_rows(make_leader(cluster, 2)?, 0)?;
        // The rows would be outdated now.
        expect_rows(make_leader(cluster, 1)?, 0)
    });
}
