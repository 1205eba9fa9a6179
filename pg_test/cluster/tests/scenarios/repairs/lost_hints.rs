//! A follower that has replayed the end of a transaction keeps no hint bit of that end if a rewind discards it.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines, fault_lines, freeze_other_walsenders};

const TABLES: [&str; 3] = ["committed", "prepared_committed", "prepared_aborted"];
const FULL_SCAN: &str = "reading all tables";
/// biha cannot know the format of this table's pages.
const FOREIGN_TABLE: &str = "CREATE ACCESS METHOD columns TYPE TABLE HANDLER heap_tableam_handler; CREATE TABLE facts USING columns AS SELECT 1";

/// Only a restartpoint writes pages, so that they are still dirty when a reader sets hint bits.
fn builder() -> Builder {
    let builder = Cluster::builder().asynchronous().nodes(4).heartbeat(200, 10).small_segments();
    builder.setting("max_prepared_transactions", "2").setting("bgwriter_lru_maxpages", "0")
}

/// A transaction deletes and inserts rows, and so does its subtransaction.
fn changes(table: &str) -> String {
    format!(
        "DELETE FROM {table} WHERE n % 4 = 0; INSERT INTO {table} VALUES (-1);
         SAVEPOINT s; DELETE FROM {table} WHERE n % 4 = 1; INSERT INTO {table} VALUES (-2); RELEASE s"
    )
}

/// Only node 4 replays the ends of three transactions that began before the last checkpoint. Returns what that node has logged
/// during its repair, which ends with the message `repair`.
fn lose_outcomes(
    cluster: &Cluster,
    repair: &str,
    after_their_beginning: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let (old, ahead) = (cluster.settle()?, cluster.node(4));
    old.biha("SELECT biha.set_can_be_leader(4, false), biha.set_can_vote(4, false)")?;
    for table in TABLES.iter().chain(&["dropped"]) {
        old.query(&format!("CREATE TABLE {table} AS SELECT generate_series(1, 2000) n"))?;
    }
    old.query("VACUUM FREEZE")?;
    old.query("CHECKPOINT")?;
    let open = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
    open.query("BEGIN; INSERT INTO committed VALUES (0)")?;
    after_their_beginning()?;
    open.query(&changes(TABLES[0]))?;
    for table in &TABLES[1..] {
        old.query(&format!("BEGIN; {}; PREPARE TRANSACTION '{table}'", changes(table)))?;
    }
    old.query("CHECKPOINT")?;
    cluster.settle()?;
    freeze_other_walsenders(old, ahead)?;
    open.query("COMMIT")?;
    old.query("COMMIT PREPARED 'prepared_committed'")?;
    old.query("ROLLBACK PREPARED 'prepared_aborted'")?;
    // This advances the minimum recovery point, before which a standby sets no hint of a commit.
    old.query("DROP TABLE dropped")?;
    ahead.wait_value("the replay", "SELECT to_regclass('dropped') IS NULL", "t", LONG_ENOUGH)?;
    let contents = TABLES.map(|table| format!("SELECT count(*), sum(n) FROM {table}")).join(" UNION ALL ");
    let (discarded, mark) = (ahead.query(&contents)?, ahead.log_mark());

    ahead.freeze()?;
    old.kill_all()?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    ahead.thaw()?;
    old.start_unawaited()?;
    ahead.wait_log(mark, repair, LONG_ENOUGH)?;
    new.query("ROLLBACK PREPARED 'prepared_committed'")?;
    new.query("COMMIT PREPARED 'prepared_aborted'")?;
    cluster.settle()?;
    // The leader is read last, because its own hint bits send new images of the pages.
    let (rewound, former) = (ahead.query(&contents)?, old.query(&contents)?);
    let leaders = new.query(&contents)?;
    ensure!(leaders.iter().zip(&discarded).all(|(now, before)| now != before), "an outcome was not lost");
    ensure!(rewound == leaders && former == leaders, "{rewound:?} and {former:?} instead of {leaders:?}");
    ahead.log_since(mark)
}

/// As [`lose_outcomes`], where a rewind must suffice.
fn clear_hints(cluster: &Cluster, after_their_beginning: impl FnOnce() -> Result<()>) -> Result<String> {
    let log = lose_outcomes(cluster, "verified this node's repair", after_their_beginning)?;
    let (old, ahead) = (cluster.node(1), cluster.node(4));
    ensure!(!log.contains("re-cloning") && !old.log_since(0)?.contains("re-cloning"), "a node was re-cloned");
    ensure!(log.contains("cleared the hint bits"), "the reader has left no hint");
    let table = ahead.value("SELECT pg_relation_filepath('committed')")?;
    let original = ahead.data.join("pg_biha/pgsql_tmp/0001-rewind/original_pages").join(table);
    ensure!(original.metadata()?.len() > 0, "the changed pages were not kept");
    Ok(log)
}

fn remove_wal(cluster: &Cluster) -> Result<()> {
    let (leader, ahead) = (cluster.node(1), cluster.node(4));
    let first = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
    wait_until("the removal of the WAL", LONG_ENOUGH, || {
        leader.query("SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()")?;
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ahead.query("CHECKPOINT")?;
        ensure!(!ahead.data.join("pg_wal").join(&first).exists(), "{first} still exists");
        Ok(())
    })
}

#[test]
fn a_rewound_follower_keeps_no_hint_of_a_discarded_outcome() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        // The WAL shows that the transactions have not changed this table.
        cluster.settle()?.query(FOREIGN_TABLE)?;
        ensure!(!clear_hints(cluster, || Ok(()))?.contains(FULL_SCAN), "the WAL was not used");
        Ok(())
    });
}

#[test]
fn the_hints_are_found_without_the_wal_of_their_transaction() {
    run(test_name!(), builder().setting("wal_keep_size", "0"), &failover_lines(), |cluster, _| {
        // An extension's index has no hints of transactions.
        cluster
            .settle()?
            .query("CREATE EXTENSION bloom; CREATE TABLE b (n int); CREATE INDEX ON b USING bloom (n)")?;
        ensure!(clear_hints(cluster, || remove_wal(cluster))?.contains(FULL_SCAN), "the WAL was still there");
        Ok(())
    });
}

#[test]
fn a_node_is_recloned_if_an_extensions_table_may_have_such_hints() {
    run(test_name!(), builder().setting("wal_keep_size", "0"), &fault_lines(), |cluster, _| {
        cluster.settle()?.query(FOREIGN_TABLE)?;
        let log = lose_outcomes(cluster, "was replaced by a copy", || remove_wal(cluster))?;
        ensure!(
            log.contains("may have changed public.facts") && !log.contains("cleared the hint bits"),
            "{log}"
        );
        Ok(())
    });
}
