//! A repair leaves the leader's data, and the verification finds a repair that does not.
//!
//! Most faults are caused twice: with all safeguards, and with the safeguard disabled that would prevent the corruption.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::checkpointer::stop_before_promotion;
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::{has_pending, signal};
use biha_cluster_tests::run::give_to_server_user;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::commits::lost_acknowledged_wal::{WAL_LOST, marks};
use crate::common::{LONG_ENOUGH, failover_lines, freeze_other_walsenders, make_leader};
use crate::repairs::wal_trimming::{
    EVICT, UPDATE, checkpointed_leader, crash_after, create_tables, expect_leaders_data, expect_rewound,
    stop_replication, table_file,
};

const VERIFIED: &str = "verified this node's repair";
const FAILED: &str = "the verification of this node's repair failed";

/// A commit of the probe in the lost WAL would change which repair is chosen.
fn builder() -> Builder {
    crate::repairs::wal_trimming::builder().setting("biha.watchdog_timeout", "0")
}

fn lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([FAILED, "WARNING:  *pg_biha/evidence"].map(|line| expect(line, "a safeguard is disabled")));
    lines
}

/// Disables a safeguard until the returned file is removed.
pub fn inject(node: &Node, fault: &str) -> Result<PathBuf> {
    let file = node.data.join(format!("pg_biha/fault.{fault}"));
    fs::write(&file, "")?;
    give_to_server_user(&file)?;
    Ok(file)
}

/// Starts a diverged node, whose repair must pass. Returns what it has logged.
fn expect_verified(cluster: &Cluster, node: &Node) -> Result<String> {
    let mark = node.log_mark();
    node.start_unawaited()?;
    node.wait_log(mark, VERIFIED, LONG_ENOUGH)?;
    expect_leaders_data(cluster, node)?;
    let log = node.log_since(mark)?;
    ensure!(!log.contains("re-cloning"), "the node was re-cloned");
    Ok(log)
}

/// Starts a diverged node, in which the verification must find `defect`. A re-clone then restores the leader's data.
fn expect_caught(cluster: &Cluster, node: &Node, defect: &str) -> Result<()> {
    let mark = node.log_mark();
    node.start_unawaited()?;
    expect_recloned(cluster, node, mark, defect)
}

fn expect_recloned(cluster: &Cluster, node: &Node, mark: u64, defect: &str) -> Result<()> {
    node.wait_log(mark, FAILED, LONG_ENOUGH)?;
    node.wait_log(mark, "re-cloning this node", LONG_ENOUGH)?;
    expect_leaders_data(cluster, node)?;
    let evidence = fs::read_to_string(node.data.join("pg_biha/evidence/findings.json"))?;
    ensure!(evidence.contains(defect), "the evidence lacks '{defect}': {evidence}");
    node.wait_biha_value(
        "the end of the verification",
        "SELECT state FROM biha.repair_verification()",
        "not needed",
        LONG_ENOUGH,
    )
}

fn kill_leader<'a>(cluster: &Cluster, old: &'a Node) -> Result<&'a Node> {
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH).map(|_| old)
}

/// A new leader writes lost changes of old pages, and dies before its first checkpoint.
fn crash_before_first_checkpoint(cluster: &Cluster) -> Result<&Node> {
    let (first, _) = checkpointed_leader(cluster)?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    let second = cluster.others(first.id)[0];
    second.query("CHECKPOINT")?;
    stop_before_promotion(second)?;
    make_leader(cluster, second.id)?;
    stop_replication(cluster, second)?;
    second.query(&format!("BEGIN; UPDATE t SET n = n + 1; COMMIT; {EVICT}"))?;
    kill_leader(cluster, second)
}

#[test]
fn a_leader_that_dies_before_its_first_checkpoint_is_rewound_completely() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let old = crash_before_first_checkpoint(cluster)?;
        // The delay would stall replay before the fork if the data counted as consistent there.
        old.append("postgresql.conf", "recovery_min_apply_delay = '1h'\n")?;
        // The crash must be remembered across a clean shutdown before any replay.
        let (mark, point) = (old.log_mark(), PausePoint::arm(old, "recovery-released")?);
        old.start_unawaited()?;
        let startup = point.reached()?;
        signal(old.postmaster().context("there is no postmaster")?, Signal::INT)?;
        wait_for("the shutdown", LONG_ENOUGH, || has_pending(startup, Signal::TERM))?;
        signal(startup, Signal::CONT)?;
        old.wait_gone(LONG_ENOUGH)?;
        ensure!(
            !old.log_since(mark)?.contains("consistent recovery state"),
            "the data counted as consistent"
        );
        let point = PausePoint::arm(old, "rewind-run")?;
        old.start_unawaited()?;
        let pg_rewind = point.reached()?;
        old.append("postgresql.conf", "recovery_min_apply_delay = 0\n")?;
        signal(pg_rewind, Signal::CONT)?;
        old.wait_log(mark, VERIFIED, LONG_ENOUGH)?;
        expect_leaders_data(cluster, old)
    });
}

#[test]
fn the_verification_finds_a_repair_before_the_end_of_crash_recovery() {
    run(test_name!(), builder().heartbeat(200, 10), &lines(), |cluster, _| {
        create_tables(cluster)?;
        let old = crash_before_first_checkpoint(cluster)?;
        inject(old, "stale-recovery-point")?;
        old.append("postgresql.conf", "recovery_min_apply_delay = '1h'\nbiha.autowaltrim = off\n")?;
        let point = PausePoint::arm(old, "trim-result")?;
        old.start_unawaited()?;
        point.reached()?;
        old.kill_all()?;
        old.append("postgresql.conf", "recovery_min_apply_delay = 0\n")?;
        expect_caught(cluster, old, "public.t")
    });
}

/// Only the commit record of a DELETE is lost. Its hint bits are in pages for which the WAL has no image.
fn lose_a_commit_without_page_images(cluster: &Cluster) -> Result<&Node> {
    let (old, session) = checkpointed_leader(cluster)?;
    let before = old.value("SELECT pg_current_wal_insert_lsn()")?;
    old.set("full_page_writes", "off")?;
    old.wait_value(
        "the checkpointer's record",
        &format!("SELECT pg_current_wal_insert_lsn() > '{before}'"),
        "t",
        LONG_ENOUGH,
    )?;
    session.query("BEGIN; DELETE FROM roomy")?;
    stop_replication(cluster, old)?;
    session.query(&format!("COMMIT; SELECT count(*) FROM roomy; {EVICT}"))?;
    kill_leader(cluster, old)
}

#[test]
fn hint_bits_do_not_survive_when_full_page_writes_was_turned_off() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        create_tables(cluster)?;
        // A reader does not prune a page that has free space.
        cluster.leader()?.query("CREATE TABLE roomy AS SELECT generate_series(1, 10) n")?;
        let old = lose_a_commit_without_page_images(cluster)?;
        old.append("postgresql.auto.conf", "full_page_writes = on\n")?;
        expect_rewound(&expect_verified(cluster, old)?, "full_page_writes was off")?;

        let old = lose_a_commit_without_page_images(cluster)?;
        inject(old, "skip-cut-proof")?;
        expect_caught(cluster, old, "a hint bit contradicts")
    });
}

/// Only `ahead` replays a ROLLBACK PREPARED. It is frozen during the election, and its last restartpoint has nothing to write.
fn lose_a_replayed_rollback(cluster: &Cluster, ahead: &Node) -> Result<()> {
    let (old, session) = checkpointed_leader(cluster)?;
    session.query(&format!("BEGIN; {UPDATE}; PREPARE TRANSACTION 'p'"))?;
    for node in [old, ahead, old] {
        node.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
    }
    freeze_other_walsenders(old, ahead)?;
    session.query("ROLLBACK PREPARED 'p'")?;
    ahead.wait_value("the replay", "SELECT count(*) FROM pg_ls_dir('pg_twophase')", "0", LONG_ENOUGH)?;
    ahead.freeze()?;
    kill_leader(cluster, old)?;
    ahead.thaw()?;
    old.start_unawaited()
}

#[test]
fn a_replayed_rollback_of_a_prepared_transaction_is_undone() {
    run(
        test_name!(),
        builder().heartbeat(200, 10).nodes(4).setting("max_prepared_transactions", "2"),
        &lines(),
        |cluster, _| {
            create_tables(cluster)?;
            let ahead = cluster.node(4);
            cluster.leader()?.biha("SELECT biha.set_can_be_leader(4, false), biha.set_can_vote(4, false)")?;
            let mark = ahead.log_mark();
            lose_a_replayed_rollback(cluster, ahead)?;
            ahead.wait_log(mark, VERIFIED, LONG_ENOUGH)?;
            expect_rewound(&ahead.log_since(mark)?, VERIFIED)?;
            ensure!(
                ahead.value("SELECT count(*) FROM pg_ls_dir('pg_twophase')")? == "1",
                "the transaction is not prepared"
            );
            cluster.settle()?.query("COMMIT PREPARED 'p'")?;

            inject(ahead, "stale-replay-position")?;
            inject(ahead, "skip-cut-proof")?;
            let mark = ahead.log_mark();
            lose_a_replayed_rollback(cluster, ahead)?;
            expect_recloned(cluster, ahead, mark, "committed, prepared or neither")
        },
    );
}

/// A lost row lock clears an all-frozen bit. Only the map is written, because a cursor pins the table's page.
fn lose_a_lock_of_a_frozen_row(cluster: &Cluster) -> Result<&Node> {
    cluster.settle()?.query("VACUUM FREEZE t")?;
    let evict_others = format!("BEGIN; DECLARE c CURSOR FOR SELECT * FROM t; FETCH c; {EVICT}; COMMIT");
    crash_after(cluster, &["SELECT FROM t WHERE ctid = '(0,1)' FOR KEY SHARE", &evict_others])
}

#[test]
fn a_cleared_bit_of_the_visibility_map_does_not_survive() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        expect_rewound(&expect_verified(cluster, lose_a_lock_of_a_frozen_row(cluster)?)?, "_vm\"")
    });
}

#[test]
fn an_spgist_index_accepts_inserts_after_a_rewind() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        create_tables(cluster)?;
        let insert = "INSERT INTO words SELECT md5(random()::text) FROM generate_series(1, 3000)";
        cluster.leader()?.query(&format!("CREATE SCHEMA AUTHORIZATION postgres CREATE TABLE words (word text) CREATE INDEX ON words USING spgist (word); {insert}"))?;
        let old = crash_after(cluster, &[insert, "CHECKPOINT"])?;
        expect_verified(cluster, old)?;
        make_leader(cluster, old.id)?.query(insert).map(drop)
    });
}

/// Recovery and pg_rewind both take the corrupt record for the end of the WAL, so they overlook the written pages after it.
fn corrupt_the_lost_wal(cluster: &Cluster) -> Result<&Node> {
    create_tables(cluster)?;
    let (old, session) = checkpointed_leader(cluster)?;
    stop_replication(cluster, old)?;
    let (file, offset) = next_record(&session)?;
    session.query(&format!("BEGIN; UPDATE t SET n = n + 1; COMMIT; {EVICT}"))?;
    kill_leader(cluster, old)?;
    File::options()
        .write(true)
        .open(old.data.join("pg_wal").join(file))?
        .write_all_at(&[0xFF; 8], offset + 8)?;
    Ok(old)
}

#[test]
fn all_data_is_compared_if_the_lost_wal_is_corrupt() {
    let builder = builder().setting("biha.keep_replaced_data", "0");
    run(test_name!(), builder, &[lines(), vec![WAL_LOST]].concat(), |cluster, _| {
        expect_caught(cluster, corrupt_the_lost_wal(cluster)?, "public.t")
    });
}

#[test]
fn a_node_whose_lost_wal_is_corrupt_keeps_its_whole_database() {
    let refusal = expect("WARNING:  *it is unknown what a rewind would overwrite", "the node is re-cloned");
    run(test_name!(), builder(), &[lines(), vec![WAL_LOST, refusal]].concat(), |cluster, _| {
        let old = corrupt_the_lost_wal(cluster)?;
        let table = cluster.leader()?.value("SELECT pg_relation_filepath('t')")?;
        let mark = old.log_mark();
        old.start_unawaited()?;
        old.wait_log(mark, "re-cloning this node", LONG_ENOUGH)?;
        expect_leaders_data(cluster, old)?;
        let kept = old.data.join("pg_biha/pgsql_tmp/0001-reclone").join(table);
        ensure!(kept.exists(), "the first repair has not kept the database");
        Ok(())
    });
}

#[test]
fn all_data_is_compared_if_the_last_segment_is_missing() {
    run(test_name!(), builder(), &[lines(), vec![WAL_LOST]].concat(), |cluster, _| {
        create_tables(cluster)?;
        let (old, session) = checkpointed_leader(cluster)?;
        stop_replication(cluster, old)?;
        session.query("SELECT pg_switch_wal()")?;
        session.query(&format!("BEGIN; UPDATE t SET n = n + 1; COMMIT; {EVICT}"))?;
        let (file, _) = next_record(&session)?;
        wait_until("the leader to note its flush position", LONG_ENOUGH, || {
            session.query("SELECT pg_logical_emit_message(true, '', '')")?;
            let noted = marks(old)?.flushed.context("there is no mark")?.lsn;
            ensure!(old.value(&format!("SELECT pg_walfile_name('{noted}')"))? == file, "the mark is {noted}");
            Ok(())
        })?;
        kill_leader(cluster, old)?;
        fs::remove_file(old.data.join("pg_wal").join(file))?;
        expect_caught(cluster, old, "public.t")
    });
}

/// The segment and the offset at which the next record begins.
fn next_record(session: &Session) -> Result<(String, u64)> {
    let place = single(session.query(
        "SELECT file_name || ' ' || file_offset FROM pg_walfile_name_offset(pg_current_wal_insert_lsn())",
    )?)?;
    let (file, offset) = place.split_once(' ').context("a name and an offset")?;
    Ok((file.to_owned(), offset.parse()?))
}

#[test]
fn an_interrupted_verification_resumes_under_another_leader() {
    run(test_name!(), builder(), &lines(), |cluster, _| {
        create_tables(cluster)?;
        let old = crash_after(cluster, &[UPDATE, EVICT])?;
        inject(old, "skip-cut-proof")?;
        let hold = inject(old, "hold-verification")?;
        old.start_unawaited()?;
        let second = cluster.wait_healthy(LONG_ENOUGH)?;
        let third =
            cluster.others(old.id).into_iter().find(|node| node.id != second.id).context("a third node")?;
        cluster.set_leader(second, third.id)?;
        third.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        old.kill_all()?;
        fs::remove_file(hold)?;
        expect_caught(cluster, old, "public.t")
    });
}

#[test]
fn an_intact_node_is_not_recloned_from_a_leader_that_differs() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  the nodes hold different data", "the leader has lost a write"));
    run(test_name!(), builder(), &lines, |cluster, _| {
        create_tables(cluster)?;
        let file = table_file(cluster)?;
        let (first, session) = checkpointed_leader(cluster)?;
        let outdated = fs::read(first.data.join(&file))?;
        session.query("UPDATE t SET n = 5 WHERE id = 2")?;
        let old = crash_after(cluster, &[UPDATE])?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("CHECKPOINT")?;
        let (file, mark) = (new.data.join(file), old.log_mark());
        let current = fs::read(&file)?;
        fs::write(&file, outdated)?;
        inject(old, "skip-cut-proof")?;
        old.start_unawaited()?;
        old.wait_log(
            mark,
            &format!(
                "the nodes hold different data: node {}, database \"postgres\", relation public.t",
                new.id
            ),
            LONG_ENOUGH,
        )?;
        old.wait_log(mark, VERIFIED, LONG_ENOUGH)?;
        Ok(fs::write(&file, current)?)
    });
}
