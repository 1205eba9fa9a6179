//! If a repair copies damage that no check can find, the intact data can still be restored.

use anyhow::{Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::lost_writes::{ROWS, damage, is_intact};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, base_backup, expect_exit, fault_lines, make_leader, shell};
use crate::documentation::manual::{self, commands};
use crate::repairs::repair_source::{
    builder, change_a_value, create_invoices, damage_files, fail_over, lose_a_table,
    lose_changes_of_all_pages, stay_away,
};
use crate::repairs::wal_trimming;
use crate::verification::data_in_doubt::wait_standings;

const VERIFICATION: &str = include_str!("../../../../../docs/operate/verification.md");
const PAID: &str = "SELECT count(*) FROM invoice WHERE is_paid";

pub fn has_set(node: &Node, set: &str) -> bool {
    node.data.join("pg_biha/pgsql_tmp").join(set).exists()
}

/// Restores a set of node 1 as the manual says, and returns the result of a query there.
fn query_set(cluster: &mut Cluster, set: &str, sql: &str) -> Result<String> {
    query_database(cluster, set, "postgres", sql)
}

fn query_database(cluster: &mut Cluster, set: &str, database: &str, sql: &str) -> Result<String> {
    let look = cluster.next_node()?;
    let node = cluster.node(1);
    let (_, command) = commands(VERIFICATION, "## Replaced data").remove(0);
    let command = (command.replace("5999", &look.address.port.to_string()).replace("0003-reclone", set))
        .replace("/data/look", &format!("{} -U postgres", look.data.display()));
    let (socket, port) = (format!("$(sed -n 5p {}/postmaster.pid)", look.data.display()), look.address.port);
    let script = format!(
        "{command} >&2 || [ $? = 4 ] && psql -XAtq -U postgres -d {database} -h {socket} -p {port} -c \"{sql}\" -c CHECKPOINT"
    );
    let found = run_program(&mut manual::shell(cluster, node, &script));
    look.quit();
    Ok(found?.lines().next().unwrap_or_default().to_owned())
}

fn expect_all_paid(cluster: &mut Cluster, set: &str) -> Result<()> {
    ensure!(
        !is_intact(cluster.settle()?)? && !is_intact(cluster.node(1))?,
        "the repair has copied no damage"
    );
    let paid = query_set(cluster, set, PAID)?;
    ensure!(paid == ROWS, "the replaced data has {paid} paid invoices");
    Ok(())
}

fn expect_invoices_listed(cluster: &mut Cluster) -> Result<()> {
    let listed = "SELECT pg_relation_filepath('invoice') IN (SELECT string_to_table(pg_read_file('changed_since_rewind.txt'), chr(10)))";
    ensure!(query_set(cluster, "0001-rewind", listed)? == "t", "the source's page passes for the node's own");
    Ok(())
}

fn rewind(cluster: &Cluster) -> Result<()> {
    let mark = cluster.node(1).log_mark();
    cluster.node(1).start_unawaited()?;
    cluster.node(1).wait_log(mark, "verified this node's repair", LONG_ENOUGH)
}

#[test]
fn a_page_that_a_rewind_has_replaced_is_restored_after_later_writes_and_a_reclone() {
    run(test_name!(), builder(), &fault_lines(), |cluster, _| {
        change_a_value(cluster)?;
        let leader = lose_changes_of_all_pages(cluster)?;
        rewind(cluster)?;
        leader.query(
            "SELECT pg_switch_wal(); CREATE TABLE later (); DELETE FROM invoice WHERE id % 2 = 0; CHECKPOINT",
        )?;
        leader.query("VACUUM (FULL, ANALYZE) pg_class")?;
        leader.query("CHECKPOINT")?;
        reclone(cluster, cluster.node(1))?;
        expect_all_paid(cluster, "0001-rewind")
    });
}

#[test]
fn commits_that_an_asynchronous_failover_has_lost_are_restored_after_a_trim() {
    run(test_name!(), wal_trimming::builder(), &fault_lines(), |cluster, _| {
        make_leader(cluster, 1)?;
        wal_trimming::create_tables(cluster)?;
        let old = wal_trimming::crash_after(
            cluster,
            &["INSERT INTO t (n) SELECT 42 FROM generate_series(1, 100)"],
        )?;
        wal_trimming::expect_trimmed(&wal_trimming::rejoin(cluster, old)?)?;
        let found = query_set(cluster, "0001-rewind", "SELECT count(*) FROM t WHERE n = 42")?;
        ensure!(found == "100", "the replaced data has {found} of the lost rows");
        Ok(())
    });
}

#[test]
fn the_files_that_a_rewind_has_replaced_truncated_or_removed_are_restored() {
    run(test_name!(), builder().setting("biha.autowaltrim", "off"), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        leader.query(
            "CREATE TABLE rolled_back (id int); CREATE TABLE dropped AS SELECT generate_series(1, 1000)",
        )?;
        let xid: u32 = leader
            .value("BEGIN; INSERT INTO rolled_back VALUES (1); SELECT pg_current_xact_id(); ROLLBACK")?
            .parse()?;
        // Each pair of bits marks a transaction as committed.
        damage_files(cluster, &format!("printf U | dd of=pg_xact/0000 bs=1 seek={} conv=notrunc", xid / 4))?;
        let leader = lose_a_table(cluster)?;
        leader.query("DROP TABLE dropped")?;
        leader.query("CHECKPOINT")?;
        leader.query("TRUNCATE invoice")?;
        rewind(cluster)?;
        let maps = shell(cluster.node(1), "find pg_biha -name '*_vm' -o -name '*_fsm'")?;
        ensure!(maps.trim().is_empty(), "the set grows with the number of tables: {maps}");
        ensure!(cluster.node(1).value("TABLE rolled_back")? == "1", "the rewind has copied no damage");
        let counts = ["rolled_back", "dropped", "invoice", "only_here"]
            .map(|table| format!("(SELECT count(*) FROM {table})"));
        let found = query_set(cluster, "0001-rewind", &format!("SELECT {}", counts.join(", ")))?;
        ensure!(found == format!("0|1000|{ROWS}|1"), "the replaced data has these rows: {found}");
        Ok(())
    });
}

#[test]
fn the_database_that_an_interrupted_reclone_has_replaced_is_restored_and_is_in_no_backup() {
    run(test_name!(), builder(), &fault_lines(), |cluster, _| {
        change_a_value(cluster)?;
        stay_away(cluster)?;
        let node = cluster.node(1);
        let point = PausePoint::arm(node, "reclone-keep-old-data")?;
        node.start_unawaited()?;
        point.reached()?;
        node.kill_all()?;
        node.start()?;
        cluster.settle()?;
        let backup = cluster.directory.join("backup");
        run_program(&mut base_backup(node, &backup))?;
        ensure!(backup.join("pg_biha").exists() && !backup.join("pg_biha/pgsql_tmp").exists());
        expect_all_paid(cluster, "0001-reclone")
    });
}

#[test]
fn the_data_survives_a_rewind_that_ends_in_a_reclone() {
    run(test_name!(), builder(), &fault_lines(), |cluster, _| {
        change_a_value(cluster)?;
        lose_changes_of_all_pages(cluster)?;
        let node = cluster.node(1);
        let point = PausePoint::arm(node, "rewind-run")?;
        node.start_unawaited()?;
        point.reached()?;
        node.kill_all()?;
        node.start()?;
        ensure!(has_set(node, "0002-partly-rewound"));
        expect_all_paid(cluster, "0001-rewind")
    });
}

#[test]
fn an_earlier_set_names_the_files_that_a_later_rewind_has_replaced() {
    run(test_name!(), builder().setting("biha.autowaltrim", "off"), &fault_lines(), |cluster, _| {
        change_a_value(cluster)?;
        lose_a_table(cluster)?;
        rewind(cluster)?;
        make_leader(cluster, 1)?;
        lose_changes_of_all_pages(cluster)?;
        rewind(cluster)?;
        expect_invoices_listed(cluster)
    });
}

#[test]
fn a_copied_database_is_restored_although_its_template_has_changed() {
    run(test_name!(), builder().setting("biha.autowaltrim", "off"), &fault_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query("CREATE DATABASE original STRATEGY file_copy")?;
        client::query(
            &old.address,
            "original",
            "CREATE TABLE kept AS SELECT generate_series(1, 1000)",
            LONG_ENOUGH,
        )?;
        create_invoices(cluster)?;
        let leader = fail_over(cluster, "CREATE DATABASE copied TEMPLATE original STRATEGY file_copy")?;
        rewind(cluster)?;
        leader.query("DROP DATABASE original")?;
        let templates = "SELECT count(*) FROM pg_database WHERE datname = 'original'";
        cluster.node(1).wait_value("the removal of the template", templates, "0", LONG_ENOUGH)?;
        let rows = query_database(cluster, "0001-rewind", "copied", "SELECT count(*) FROM kept")?;
        ensure!(rows == "1000", "the copied database has {rows} rows");
        Ok(())
    });
}

#[test]
fn a_set_names_all_shared_files_if_the_set_of_a_later_repair_is_missing() {
    run(test_name!(), builder().setting("biha.autowaltrim", "off"), &fault_lines(), |cluster, _| {
        change_a_value(cluster)?;
        lose_a_table(cluster)?;
        rewind(cluster)?;
        reclone(cluster, cluster.node(1))?;
        shell(cluster.node(1), "rm -r pg_biha/pgsql_tmp/0002-reclone")?;
        expect_invoices_listed(cluster)
    });
}

#[test]
fn an_absent_node_keeps_the_page_that_a_repair_replaces() {
    let lines = [fault_lines(), vec![expect(" XX001 ", "a page is corrupt")]].concat();
    run(test_name!(), Cluster::builder().small_segments(), &lines, |cluster, _| {
        change_a_value(cluster)?;
        let (leader, corrupt, absent) = (make_leader(cluster, 2)?, cluster.node(1), cluster.node(3));
        let file = leader.value("SELECT pg_relation_filepath('invoice')")?;
        corrupt.stop(StopMode::Fast)?;
        shell(corrupt, &format!("echo garbage | dd of={file} bs=1 seek=8000 conv=notrunc"))?;
        corrupt.start()?;
        cluster.settle()?.query("CREATE EXTENSION pageinspect")?;
        absent.stop(StopMode::Fast)?;
        leader.biha(&format!("SELECT biha.repair_block('{file}', 0)"))?;
        absent.start()?;
        cluster.settle()?;
        ensure!(!is_intact(absent)?, "the repair has copied no damage");
        let kept = shell(absent, "echo pg_biha/pgsql_tmp/0001-pages/*.block0.node3.*")?;
        let is_paid = format!(
            "SELECT get_byte(t_data, 4) FROM heap_page_items(pg_read_binary_file('{}')) WHERE lp = 1",
            kept.trim()
        );
        ensure!(absent.value(&is_paid)? == "1", "the intact page is gone");
        Ok(())
    });
}

pub fn reclone(cluster: &Cluster, node: &Node) -> Result<()> {
    let mark = node.log_mark();
    expect_exit(cluster, cluster.settle()?, &["reclone", "--id", &node.id.to_string(), "--yes"], 0)?;
    node.wait_log(mark, "was replaced by a copy", LONG_ENOUGH)?;
    cluster.settle().map(drop)
}

#[test]
fn replaced_data_expires_only_while_no_node_is_in_doubt() {
    let lines = [fault_lines(), vec![expect("the nodes hold different data", "node 2 is damaged")]].concat();
    run(test_name!(), Cluster::builder().small_segments(), &lines, |cluster, _| {
        let [damaged, other] = [2, 3].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        expect_exit(cluster, cluster.settle()?, &["verify"], 1)?;
        wait_standings(&[other], r#"{"2":"differs"}"#)?;
        other.set("biha.keep_replaced_data", "1s")?;
        reclone(cluster, other)?;
        // A comparison with a difference outlasts the retention and the next search for expired sets.
        expect_exit(cluster, cluster.settle()?, &["verify"], 1)?;
        ensure!(has_set(other, "0001-reclone"), "the data has expired in spite of a doubt");
        reclone(cluster, damaged)?;
        other.wait_log(0, "because it is older than biha.keep_replaced_data", LONG_ENOUGH)?;
        ensure!(!has_set(other, "0001-reclone") && has_set(damaged, "0001-reclone"));
        Ok(())
    });
}

#[test]
fn replaced_data_on_another_disk_is_restored_and_yields_when_that_disk_fills() {
    let lines = [fault_lines(), vec![expect("disk space is low", "the disk is filled")]].concat();
    run(test_name!(), builder().disks(), &lines, |cluster, _| {
        create_invoices(cluster)?;
        let (node, wal) = (cluster.node(1), cluster.disk(2)?.mount.join("wal"));
        node.stop(StopMode::Fast)?;
        cluster.wait_leader_other_than(1, LONG_ENOUGH)?;
        shell(node, &format!("mv pg_wal {0} && ln -s {0} pg_wal", wal.display()))?;
        node.start()?;
        cluster.settle()?.query("CREATE TABLE filler AS SELECT generate_series(1, 200000)")?;
        reclone(cluster, node)?;
        let has_wal = || std::fs::read_dir(wal.join("pgsql_tmp")).is_ok_and(|mut sets| sets.next().is_some());
        ensure!(has_wal() && query_set(cluster, "0001-reclone", PAID)? == ROWS);
        cluster.disk(2)?.fill(48 << 20)?;
        wait_for("the removal", LONG_ENOUGH, || !has_wal() && !has_set(cluster.node(1), "0001-reclone"))?;
        cluster.disk(2)?.empty()
    });
}
