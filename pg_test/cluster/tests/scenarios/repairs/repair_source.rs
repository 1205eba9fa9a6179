//! No repair replaces intact data with damage of its source that no comparison has found yet.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::lost_writes::{ROWS, damage, is_intact, lose, lose_changes};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, expect_exit, fault_lines, shell};
use crate::verification::data_in_doubt::wait_standings;

pub fn builder() -> Builder {
    Cluster::builder()
        .asynchronous()
        .nodes(2)
        .referee()
        .small_segments()
        .setting("max_prepared_transactions", "4")
}

fn lines() -> Vec<Expected> {
    [fault_lines(), vec![expect("the nodes hold different data", "node 2 is damaged")]].concat()
}

pub fn create_invoices(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    leader.query(&format!(
        "CREATE TABLE invoice AS SELECT generate_series(1, {ROWS}) AS id, true AS is_paid"
    ))?;
    leader.query("VACUUM FREEZE invoice")?;
    leader.query("CHECKPOINT")?;
    cluster.settle()?;
    cluster.node(2).query("CHECKPOINT").map(drop)
}

/// Runs a script on the files of node 2, in which `$table` is the file of the invoices.
pub fn damage_files(cluster: &Cluster, script: &str) -> Result<()> {
    create_invoices(cluster)?;
    let node = cluster.node(2);
    let table = node.value("SELECT pg_relation_filepath('invoice')")?;
    node.stop(StopMode::Fast)?;
    shell(node, &format!("table={table}; {script}"))?;
    node.start()
}

/// Changes a value in the first row on node 2, and keeps the page's LSN and a valid checksum.
pub fn change_a_value(cluster: &Cluster) -> Result<()> {
    // The first row ends with its boolean column, and three bytes of padding.
    let change = "printf '\\0' | dd of=$table bs=1 seek=8188 conv=notrunc";
    let checksums = cluster.node(2).bindir.join("pg_checksums");
    damage_files(cluster, &format!("{change}; {0} -d -N . && {0} -e -N .", checksums.display()))
}

/// Kills the leader after a statement that no other node receives, and returns the next leader.
pub fn fail_over<'a>(cluster: &'a Cluster, lost: &str) -> Result<&'a Node> {
    let old = cluster.settle()?;
    diverge(old, 1)?;
    old.query(lost)?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)
}

pub fn lose_a_table(cluster: &Cluster) -> Result<&Node> {
    fail_over(cluster, "SELECT")
}

pub fn lose_changes_of_all_pages(cluster: &Cluster) -> Result<&Node> {
    fail_over(cluster, "SELECT FROM invoice FOR UPDATE")
}

/// Lets the leader remove the WAL that node 1 needs.
fn remove_wal(leader: &Node) -> Result<&Node> {
    leader.biha("SELECT biha.set_no_wal_on_follower(1000)")?;
    leader.set("max_slot_wal_keep_size", "1MB")?;
    leader.set("wal_keep_size", "0")?;
    let segment = leader.value("SELECT right(pg_walfile_name(pg_current_wal_insert_lsn()), 16)")?;
    wait_until("the removal of the WAL", LONG_ENOUGH, || {
        leader.query("SELECT pg_switch_wal(); CHECKPOINT")?;
        let left = leader
            .value(&format!("SELECT count(*) FROM pg_ls_waldir() WHERE right(name, 16) = '{segment}'"))?;
        ensure!(left == "0", "the segment still exists");
        Ok(())
    })?;
    leader.set("max_slot_wal_keep_size", "1GB").map(|()| leader)
}

pub fn stay_away(cluster: &Cluster) -> Result<&Node> {
    cluster.settle()?.stop(StopMode::Fast)?;
    remove_wal(cluster.wait_leader_other_than(1, LONG_ENOUGH)?)
}

/// `replace_leader` takes node 1 down, and returns node 2. `conclude` runs while node 1 waits for a decision.
fn expect_dispute(
    name: &str,
    prepare: fn(&Cluster) -> Result<()>,
    replace_leader: fn(&Cluster) -> Result<&Node>,
    reason: &str,
    conclude: fn(&Cluster) -> Result<()>,
) {
    run(name, builder().not_compared("node 2 is damaged"), &lines(), |cluster, _| {
        prepare(cluster)?;
        let (intact, damaged) = (cluster.node(1), replace_leader(cluster)?);
        intact.start_unawaited()?;
        wait_standings(&[damaged, intact], r#"{"1":"disputed","2":"disputed"}"#)?;
        ensure!(
            wait_until("the rows", LONG_ENOUGH, || is_intact(intact))?,
            "the intact copy was overwritten"
        );
        let said = expect_exit(cluster, damaged, &["status"], 1)?;
        ensure!(said.contains("CRITICAL data_differs") && said.contains(reason), "{said}");
        conclude(cluster)
    });
}

#[test]
fn outdated_pages_are_not_copied_and_the_operator_can_keep_the_intact_node() {
    let prepare = |cluster: &Cluster| damage(cluster, cluster.node(2));
    expect_dispute(
        test_name!(),
        prepare,
        lose_changes_of_all_pages,
        "public.invoice: block 0 lacks the changes",
        |cluster| {
            let [intact, damaged] = [1, 2].map(|id| cluster.node(id));
            intact.biha("SELECT biha.declare_intact(1)")?;
            wait_standings(&[intact, damaged], r#"{"2":"differs"}"#)?;
            damaged.stop(StopMode::Fast)?;
            expect_exit(
                cluster,
                intact,
                &["switchover", "--to", "1", "--force", "--reason", "it is intact"],
                3,
            )?;
            damaged.start()?;
            ensure!(is_intact(cluster.settle()?)?, "the acknowledged updates are lost");
            Ok(())
        },
    );
}

#[test]
fn a_table_is_not_truncated_unless_the_operator_prefers_the_leader() {
    let prepare = |cluster: &Cluster| damage_files(cluster, "truncate -s 8192 $table");
    expect_dispute(test_name!(), prepare, lose_a_table, "public.invoice: block 4 is missing", |cluster| {
        cluster.node(2).biha("SELECT biha.declare_intact(2)")?;
        cluster.settle()?;
        ensure!(!is_intact(cluster.node(1))?, "the node was not rewound");
        Ok(())
    });
}

#[test]
fn a_page_that_lacks_the_rows_of_an_older_transaction_is_not_copied() {
    let prepare = |cluster: &Cluster| {
        let leader = cluster.settle()?;
        let older = Session::open_as("postgres", &leader.address, "postgres", LONG_ENOUGH)?;
        older.query("BEGIN; SELECT pg_current_xact_id()")?;
        leader.query(&format!(
            "CREATE TABLE invoice AS SELECT generate_series(2, {ROWS}) AS id, true AS is_paid"
        ))?;
        lose_changes(cluster, cluster.node(2), "invoice", |_| {
            older.query("INSERT INTO invoice VALUES (1, true); COMMIT").map(drop)
        })
    };
    let reason = "public.invoice: block 4 lacks insertions or deletions";
    expect_dispute(test_name!(), prepare, lose_changes_of_all_pages, reason, |_| Ok(()));
}

#[test]
fn a_corrupt_page_is_not_copied() {
    let prepare =
        |cluster: &Cluster| damage_files(cluster, "echo garbage | dd of=$table bs=1 seek=8000 conv=notrunc");
    expect_dispute(
        test_name!(),
        prepare,
        lose_changes_of_all_pages,
        "public.invoice: block 0 is corrupt",
        |_| Ok(()),
    );
}

#[test]
fn a_corrupt_relation_map_is_not_copied() {
    let prepare = |cluster: &Cluster| damage_files(cluster, "truncate -s 100 base/4/pg_filenode.map");
    expect_dispute(test_name!(), prepare, lose_a_table, "pg_filenode.map is missing or corrupt", |_| Ok(()));
}

#[test]
fn a_prepared_transaction_is_not_removed() {
    let prepare = |cluster: &Cluster| {
        cluster.settle()?.query("BEGIN; CREATE TABLE promised (); PREPARE TRANSACTION 'promised'")?;
        damage_files(cluster, "rm pg_twophase/*")
    };
    expect_dispute(test_name!(), prepare, lose_a_table, "the prepared transaction", |_| Ok(()));
}

#[test]
fn a_page_repair_waits_for_the_node_that_may_have_the_current_page() {
    let lines = [fault_lines(), vec![expect(" XX001 ", "a page is corrupt")]].concat();
    run(test_name!(), Cluster::builder().small_segments(), &lines, |cluster, _| {
        let [leader, outdated, intact] = [1, 2, 3].map(|id| cluster.node(id));
        damage(cluster, outdated)?;
        leader.biha("SELECT biha.set_can_be_leader(2, false)")?;
        let file = cluster.settle()?.value("SELECT pg_relation_filepath('invoice')")?;
        [intact, leader].iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        shell(leader, &format!("echo garbage | dd of={file} bs=1 seek=8000 conv=notrunc"))?;
        leader.start()?;
        let repair = || {
            leader
                .biha(&format!("SELECT biha.repair_block('{file}', 0)"))
                .map_err(|error| format!("{error:#}"))
        };
        wait_for("the refusal", LONG_ENOUGH, || {
            repair().is_err_and(|error| error.contains("a later change"))
        })?;
        intact.start()?;
        wait_until("the repair", LONG_ENOUGH, repair)?;
        ensure!(is_intact(cluster.settle()?)? && is_intact(intact)?, "the outdated page was used");
        leader.query("CREATE EXTENSION pageinspect")?;
        let kept = shell(leader, "echo pg_biha/pgsql_tmp/0001-pages/*.block0.node2.*")?;
        let rows =
            format!("SELECT count(*) > 0 FROM heap_page_items(pg_read_binary_file('{}'))", kept.trim());
        ensure!(leader.value(&rows)? == "t", "the replaced page was not kept");
        Ok(())
    });
}

#[test]
fn a_page_repair_decides_no_tie() {
    let builder = Cluster::builder().small_segments().not_compared("node 2 is damaged");
    let lines = [fault_lines(), vec![expect(" XX001 ", "a page is corrupt")]].concat();
    run(test_name!(), builder, &lines, |cluster, _| {
        let [leader, changed, intact] = [1, 2, 3].map(|id| cluster.node(id));
        change_a_value(cluster)?;
        for id in [2, 3] {
            cluster.settle()?.biha(&format!("SELECT biha.set_can_be_leader({id}, false)"))?;
        }
        let file = cluster.settle()?.value("SELECT pg_relation_filepath('invoice')")?;
        leader.stop(StopMode::Immediate)?;
        shell(leader, &format!("echo garbage | dd of={file} bs=1 seek=8000 conv=notrunc"))?;
        leader.start()?;
        let refusal = cluster.settle()?.biha(&format!("SELECT biha.repair_block('{file}', 0)")).err();
        ensure!(refusal.as_ref().is_some_and(|why| format!("{why:#}").contains("other rows")), "{refusal:?}");
        ensure!(is_intact(intact)? && !is_intact(changed)?, "a page was overwritten");
        wait_standings(&[leader, intact], r#"{"2":"disputed","3":"disputed"}"#)
    });
}

#[test]
fn the_table_of_a_prepared_transaction_is_compared() {
    run(test_name!(), builder().not_compared("node 2 is damaged"), &lines(), |cluster, _| {
        let (leader, damaged) = (cluster.settle()?, cluster.node(2));
        let file = leader.value(
            "BEGIN; CREATE TABLE promised AS SELECT 1 AS n; SELECT pg_relation_filepath('promised'); PREPARE TRANSACTION 'p'",
        )?;
        leader.query("CHECKPOINT")?;
        expect_exit(cluster, cluster.settle()?, &["verify", "--database", "postgres"], 0)?;
        damaged.stop(StopMode::Fast)?;
        shell(damaged, &format!("truncate -s 0 {file}"))?;
        damaged.start()?;
        let said = expect_exit(cluster, cluster.settle()?, &["verify", "--database", "postgres"], 1)?;
        ensure!(said.contains("public.promised"), "{said}");
        Ok(())
    });
}

#[test]
fn an_outdated_pg_xact_is_not_copied() {
    let prepare = |cluster: &Cluster| {
        let leader = cluster.settle()?;
        leader.query("CHECKPOINT")?;
        shell(leader, "cp pg_xact/0000 ../outdated")?;
        damage_files(cluster, "cp ../outdated pg_xact/0000")
    };
    expect_dispute(test_name!(), prepare, lose_a_table, "pg_xact lacks commits", |_| Ok(()));
}

#[test]
fn a_node_that_cannot_be_rewound_is_not_recloned_from_outdated_pages() {
    let prepare = |cluster: &Cluster| damage(cluster, cluster.node(2));
    expect_dispute(
        test_name!(),
        prepare,
        |cluster| remove_wal(lose_a_table(cluster)?),
        "public.invoice: block 0 lacks the changes",
        |_| Ok(()),
    );
}

#[test]
fn a_node_without_wal_is_not_recloned_without_its_table_unless_the_operator_asks() {
    expect_dispute(
        test_name!(),
        |cluster| damage_files(cluster, "rm $table"),
        stay_away,
        "public.invoice: the file is missing",
        |cluster| {
            wait_until("the request", LONG_ENOUGH, || cluster.node(1).biha("SELECT biha.reclone()"))?;
            cluster.node(1).wait_log(0, "was replaced by a copy", LONG_ENOUGH)?;
            wait_standings(&[cluster.settle()?], "{}")
        },
    );
}

#[test]
fn a_node_is_not_recloned_from_zeroed_pages() {
    let prepare = |cluster: &Cluster| damage_files(cluster, "dd if=/dev/zero of=$table bs=8192 count=5");
    expect_dispute(test_name!(), prepare, stay_away, "public.invoice: block 0 lacks the changes", |_| Ok(()));
}

#[test]
fn deleted_rows_do_not_return_and_an_intact_third_node_ends_the_dispute() {
    run(test_name!(), Cluster::builder().small_segments(), &lines(), |cluster, _| {
        let [waiting, damaged, third] = [1, 2, 3].map(|id| cluster.node(id));
        waiting.query(&format!(
            "CREATE TABLE invoice AS SELECT generate_series(1, 2 * {ROWS}) AS id, true AS is_paid"
        ))?;
        lose(cluster, damaged, "invoice", "DELETE FROM invoice WHERE id % 2 = 0")?;
        cluster.settle()?.biha("SELECT biha.set_can_be_leader(3, false)")?;
        lose_changes_of_all_pages(cluster)?.biha("SELECT biha.set_can_be_leader(3, true)")?;
        waiting.start_unawaited()?;
        wait_standings(&[damaged, waiting], r#"{"1":"disputed","2":"disputed"}"#)?;

        ensure!(damaged.biha_value("SELECT biha.declare_intact(1)")? == "t");
        wait_until("the switchover", LONG_ENOUGH, || cluster.set_leader(damaged, third.id))?;
        waiting.wait_log(0, "verified this node's repair", LONG_ENOUGH)?;
        expect_exit(cluster, cluster.settle()?, &["reclone", "--id", "2", "--yes"], 0)?;
        damaged.wait_log(0, "was replaced by a copy", LONG_ENOUGH)?;
        expect_exit(cluster, cluster.settle()?, &["verify"], 0)?;
        ensure!(is_intact(waiting)? && is_intact(damaged)?, "the deleted rows are back");
        wait_standings(&[third], "{}")
    });
}

#[test]
fn a_doubt_that_arises_while_a_rewind_is_prepared_prevents_the_rewind() {
    let builder = Cluster::builder().small_segments().not_compared("node 2 is damaged");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let [waiting, damaged] = [1, 2].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        cluster.settle()?.biha("SELECT biha.set_can_be_leader(3, false)")?;
        fail_over(cluster, "CHECKPOINT")?;
        let point = PausePoint::arm(waiting, "rewind-prepared")?;
        waiting.start_unawaited()?;
        let postmaster = point.reached()?;
        expect_exit(cluster, damaged, &["verify"], 1)?;
        signal(postmaster, Signal::CONT)?;
        wait_until("the node's own table", LONG_ENOUGH, || waiting.query("TABLE only_here"))?;
        wait_standings(&[waiting], r#"{"2":"disputed","3":"disputed"}"#)
    });
}

#[test]
fn what_either_history_has_removed_prevents_no_rewind() {
    expect_repair(test_name!(), |leader| Ok(leader), "verified this node's repair");
}

#[test]
fn what_either_history_has_removed_prevents_no_reclone() {
    expect_repair(test_name!(), remove_wal, "was replaced by a copy");
}

fn expect_repair(name: &str, before_return: fn(&Node) -> Result<&Node>, logged: &str) {
    run(name, builder(), &fault_lines(), |cluster, _| {
        let tables = ["vacuumed", "emptied", "dropped", "rewritten", "pruned", "unlogged", "clustered"];
        let old = cluster.settle()?;
        old.query(
            &tables
                .map(|name| format!("CREATE TABLE {name} AS SELECT generate_series(1, 1000) AS id;"))
                .concat(),
        )?;
        old.query("ALTER TABLE unlogged SET UNLOGGED; CREATE INDEX ordered ON clustered (id)")?;
        for name in ["committed", "aborted"] {
            old.query(&format!("BEGIN; CREATE TABLE {name} (); PREPARE TRANSACTION '{name}'"))?;
        }
        old.query("CREATE DATABASE gone STRATEGY file_copy")?;
        let lost = tables.map(|name| format!("SELECT FROM {name} FOR UPDATE;")).concat();
        let new = fail_over(cluster, &(lost + "CLUSTER clustered USING ordered"))?;
        for statement in [
            "COMMIT PREPARED 'committed'",
            "ROLLBACK PREPARED 'aborted'",
            "DELETE FROM vacuumed WHERE id > 10; DELETE FROM pruned WHERE id < 990; TRUNCATE emptied; DROP TABLE dropped",
            "VACUUM FULL rewritten, pg_class, pg_authid",
            "DROP DATABASE gone",
        ] {
            new.query(statement)?;
        }
        wait_until("the truncation", LONG_ENOUGH, || {
            new.query("VACUUM vacuumed, pruned")?;
            ensure!(new.value("SELECT pg_relation_size('vacuumed')")? == "8192", "the table is still longer");
            Ok(())
        })?;
        before_return(new)?;
        old.start_unawaited()?;
        old.wait_log(0, logged, LONG_ENOUGH)?;
        cluster.settle().map(drop)
    });
}
