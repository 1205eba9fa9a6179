//! A difference that plain replication also has is no damage, and a difference in data that can be rebuilt stops no repair.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{IN_PLACE, LONG_ENOUGH, expect_exit, fault_lines, make_leader, shell};
use crate::repairs::repair_source::{builder, fail_over};

const PAGE_SIZE: usize = 8192;
const VERIFIED: &str = "verified this node's repair";

fn lines() -> Vec<Expected> {
    [fault_lines(), vec![expect("the nodes hold different data", "a file is outdated")]].concat()
}

/// Freezes the first page of a table. A snapshot of the probe or of a check can keep one VACUUM from doing so.
fn freeze(leader: &Node, database: &str, table: &str) -> Result<()> {
    let ask = |sql: String| client::query(&leader.address, database, &sql, LONG_ENOUGH);
    wait_until("the frozen page", LONG_ENOUGH, || {
        ask(format!("VACUUM FREEZE {table}"))?;
        let is_frozen =
            client::single(ask(format!("SELECT all_frozen FROM pg_visibility_map('{table}', 0)"))?)?;
        ensure!(is_frozen == "t", "the page is not frozen");
        Ok(())
    })
}

/// Starts a diverged node, which must be rewound and follow without any node in doubt.
fn expect_repair(cluster: &Cluster, node: &Node) -> Result<()> {
    let mark = node.log_mark();
    node.start_unawaited()?;
    node.wait_log(mark, VERIFIED, LONG_ENOUGH)?;
    ensure!(!node.log_since(mark)?.contains("re-cloning"), "the node was re-cloned");
    cluster.settle()?.wait_value("no standings", "SHOW biha.data_standings", "{}", LONG_ENOUGH)
}

/// Creates the database `shop` as earlier releases did, which gives the standbys empty maps.
fn copy_as_plain_postgresql(leader: &Node, template: &str) -> Result<()> {
    shell(leader, "touch pg_biha/fault.empty-maps")?;
    leader.query(&format!("CREATE DATABASE shop TEMPLATE {template}")).map(drop)
}

#[test]
fn a_row_lock_in_a_copied_database_raises_no_doubt_after_a_switchover() {
    run(test_name!(), builder(), &fault_lines(), |cluster, _| {
        let first = cluster.settle()?;
        let ask = |node: &Node, database, sql| client::query(&node.address, database, sql, LONG_ENOUGH);
        first.query("CREATE DATABASE model")?;
        ask(
            first,
            "model",
            "CREATE EXTENSION pg_visibility; CREATE TABLE country AS SELECT generate_series(1, 200) AS id",
        )?;
        freeze(first, "model", "country")?;
        copy_as_plain_postgresql(first, "model")?;
        let second = make_leader(cluster, 2)?;
        let lock = "SELECT FROM country WHERE id = 1 FOR KEY SHARE";
        ask(second, "shop", lock)?;
        second.query("CHECKPOINT")?;
        cluster.settle()?;
        let is_frozen = |node| {
            client::single(ask(node, "shop", "SELECT all_frozen FROM pg_visibility_map('country', 0)")?)
        };
        // A release of PostgreSQL that corrects its maps fails this check, and would allow a stricter comparison.
        ensure!(is_frozen(first)? == "t" && is_frozen(second)? == "f", "the maps are equal");
        expect_exit(cluster, second, &["verify"], 0)?;

        second.stop_replicating()?;
        ask(second, "shop", lock)?;
        second.query("CHECKPOINT")?;
        second.kill_all()?;
        cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?;
        expect_repair(cluster, second)
    });
}

const BRIN_INDEX: &str = "CREATE TABLE t AS SELECT generate_series(1, 2000) AS n;
    CREATE INDEX ranges ON t USING brin (n) WITH (pages_per_range = 1)";

#[test]
fn the_standbys_get_the_maps_of_a_copied_database() {
    let builder = builder().setting("allow_in_place_tablespaces", "on");
    run(test_name!(), builder, &[fault_lines(), vec![IN_PLACE]].concat(), |cluster, _| {
        let first = cluster.settle()?;
        let ask = |node: &Node, database, sql: &str| client::query(&node.address, database, sql, LONG_ENOUGH);
        first.query("CREATE TABLESPACE other LOCATION ''")?;
        first.query("CREATE DATABASE model")?;
        // The range map of this table has two pages.
        let tables = "CREATE EXTENSION pg_visibility;
            CREATE TABLE t (n int, filler char(900) DEFAULT '') WITH (fillfactor = 10);
            INSERT INTO t SELECT generate_series(1, 1500);
            CREATE INDEX ranges ON t USING brin (n) WITH (pages_per_range = 1) TABLESPACE other;
            CREATE UNLOGGED TABLE cache AS SELECT generate_series(1, 2000) AS n;
            CREATE INDEX ON cache USING brin (n)";
        ask(first, "model", tables)?;
        ask(first, "model", "VACUUM cache")?;
        freeze(first, "model", "t")?;
        first.query("CREATE DATABASE shop TEMPLATE model")?;
        let unlogged = client::single(ask(first, "shop", "SELECT pg_relation_filepath('cache')")?)?;
        cluster.settle()?;
        let map = "SELECT * FROM pg_visibility_map('t')";
        ensure!(ask(first, "shop", map)? == ask(cluster.node(2), "shop", map)?, "the visibility maps differ");
        ensure!(!cluster.node(2).data.join(unlogged + "_vm").exists(), "an unlogged map was logged");

        let second = make_leader(cluster, 2)?;
        ask(second, "shop", "UPDATE t SET n = -n WHERE n IN (1, 1500)")?;
        cluster.settle()?;
        let found = ask(first, "shop", "SET enable_seqscan = off; SELECT n FROM t WHERE n < 0")?;
        ensure!(found.len() == 2, "the former leader's index finds {found:?}");
        expect_exit(cluster, second, &["verify"], 0).map(drop)
    });
}

#[test]
fn a_copied_brin_index_is_reported_only_when_a_node_without_its_map_leads() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        let first = cluster.settle()?;
        let ask = |node: &Node, sql: &str| client::query(&node.address, "shop", sql, LONG_ENOUGH);
        client::query(
            &first.address,
            "template1",
            &format!("CREATE EXTENSION pageinspect; {BRIN_INDEX}"),
            LONG_ENOUGH,
        )?;
        copy_as_plain_postgresql(first, "template1")?;
        cluster.settle()?;
        let entries = "SELECT FROM brin_revmap_data(get_raw_page('ranges', 1)) WHERE pages <> '(0,0)'";
        // A release of PostgreSQL that logs these entries fails this check, and would allow a plain comparison.
        ensure!(
            !ask(first, entries)?.is_empty() && ask(cluster.node(2), entries)?.is_empty(),
            "the maps are equal"
        );
        expect_exit(cluster, first, &["verify"], 0)?;

        let second = make_leader(cluster, 2)?;
        ask(second, "INSERT INTO t VALUES (999999)")?;
        cluster.settle()?;
        let search = "SET enable_seqscan = off; SELECT n FROM t WHERE n = 999999";
        ensure!(ask(first, search)?.is_empty(), "the former leader's index is harmless");
        let said = expect_exit(cluster, second, &["verify"], 1)?;
        ensure!(said.contains("\"REINDEX INDEX public.ranges\"") && !said.contains("reclone"), "{said}");
        ensure!(second.value("SHOW biha.data_standings")? == "{}", "a node is in doubt");
        ask(second, "REINDEX INDEX public.ranges")?;
        cluster.settle()?;
        ensure!(ask(first, search)?.len() == 1, "the index still misses the row");
        expect_exit(cluster, second, &["verify"], 0).map(drop)
    });
}

#[test]
fn a_wrong_entry_in_the_map_of_a_brin_index_is_found() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        cluster.settle()?.query(BRIN_INDEX)?;
        // Only the map is outdated, so no other page shows the loss.
        lose_change_of_block(cluster, "ranges", 1, "SELECT brin_desummarize_range('ranges', 3)")?;
        make_leader(cluster, 2)?;
        follow_the_hint(cluster, &["REINDEX INDEX public.ranges"])
    });
}

/// Gives node 2 one block of a relation as it was before `change`.
fn lose_change_of_block(cluster: &Cluster, relation: &str, block: usize, change: &str) -> Result<()> {
    let bytes = block * PAGE_SIZE..(block + 1) * PAGE_SIZE;
    lose_change(cluster, &format!("pg_relation_filepath('{relation}')"), change, |outdated, mut current| {
        current[bytes.clone()].copy_from_slice(&outdated[bytes]);
        current
    })
}

/// Gives node 2 a file as it was before `change`. `path` is an SQL expression.
fn lose_change_of_file(cluster: &Cluster, path: &str, change: &str) -> Result<()> {
    lose_change(cluster, path, change, |outdated, _| outdated)
}

/// `combine` makes the file's new content from its contents before and after the change.
fn lose_change(
    cluster: &Cluster,
    path: &str,
    change: &str,
    combine: impl FnOnce(Vec<u8>, Vec<u8>) -> Vec<u8>,
) -> Result<()> {
    let (leader, node) = (cluster.settle()?, cluster.node(2));
    let write_pages = || {
        leader.query("CHECKPOINT")?;
        cluster.settle()?;
        node.query("CHECKPOINT")
    };
    let file = node.data.join(leader.value(&format!("SELECT {path}"))?);
    write_pages()?;
    let outdated = fs::read(&file)?;
    leader.query(change)?;
    write_pages()?;
    node.stop(StopMode::Fast)?;
    fs::write(&file, combine(outdated, fs::read(&file)?))?;
    node.start()?;
    cluster.settle().map(drop)
}

/// The comparison must name these statements and put no node in doubt, and the statements must end the difference.
fn follow_the_hint(cluster: &Cluster, statements: &[&str]) -> Result<()> {
    let leader = cluster.settle()?;
    let said = expect_exit(cluster, leader, &["verify"], 1)?;
    ensure!(!said.contains("reclone"), "{said}");
    ensure!(leader.value("SHOW biha.data_standings")? == "{}", "a node is in doubt");
    for statement in statements {
        ensure!(said.contains(&format!("\"{statement}\"")), "{said}");
        ensure!(said.contains("duplicate rows") == statement.starts_with("REINDEX"), "{said}");
        leader.query(statement)?;
    }
    expect_exit(cluster, leader, &["verify"], 0).map(drop)
}

#[test]
fn a_leader_with_an_outdated_index_rewinds_others_and_is_told_to_reindex() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        cluster.settle()?.query("CREATE TABLE t (n int); CREATE INDEX ON t (n); INSERT INTO t VALUES (1)")?;
        lose_change_of_file(cluster, "pg_relation_filepath('t_n_idx')", "INSERT INTO t VALUES (2)")?;
        expect_exit(cluster, cluster.node(1), &["verify"], 1)?;
        fail_over(cluster, "SELECT")?;
        expect_repair(cluster, cluster.node(1))?;
        follow_the_hint(cluster, &["REINDEX INDEX public.t_n_idx"])
    });
}

#[test]
fn a_wrong_visibility_map_that_a_rewind_copies_is_reported_with_its_remedy() {
    run(test_name!(), builder().setting("biha.autowaltrim", "off"), &lines(), |cluster, _| {
        let first = cluster.settle()?;
        first
            .query("CREATE EXTENSION pg_visibility; CREATE TABLE t AS SELECT generate_series(1, 10) AS n")?;
        freeze(first, "postgres", "t")?;
        lose_change_of_file(cluster, "pg_relation_filepath('t') || '_vm'", "DELETE FROM t WHERE n = 1")?;
        let leader = fail_over(cluster, "SELECT FROM t WHERE n = 2 FOR UPDATE")?;
        expect_repair(cluster, first)?;
        wait_until("the problem", LONG_ENOUGH, || {
            let detail =
                leader.biha_value("SELECT detail FROM biha.problems() WHERE code = 'data_differs'")?;
            ensure!(detail.contains("the visibility map wrongly marks"), "{detail}");
            Ok(())
        })?;
        follow_the_hint(cluster, &["SELECT pg_truncate_visibility_map('public.t')", "VACUUM public.t"])
    });
}
