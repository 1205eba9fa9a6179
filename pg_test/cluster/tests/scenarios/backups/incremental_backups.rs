//! The WAL summarizer of PostgreSQL 17 and later delays no promotion, and an incremental backup is right or refused.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::Expected;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::{signal, stop};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::backups::archive::Archive;
use crate::backups::archives::finish_file;
use crate::backups::backup_chain::{Chain, REFUSED_BACKUP, is_faulty_release, prepare_backup};
use crate::common::{
    LONG_ENOUGH, expect_exit, failover_lines, make_leader, shell, wait_process, wait_received,
};
use crate::repairs::replaced_data::reclone;

const ROWS: &str = "SELECT count(*) || ' rows, sum ' || sum(i) FROM t";
const GUARDED: &str = "cannot merge the WAL summaries for this incremental backup safely";

fn summarizing() -> Builder {
    require(Need::Postgres(17));
    Cluster::builder().small_segments().setting("summarize_wal", "on")
}

fn lines() -> Vec<Expected> {
    [&failover_lines()[..], &REFUSED_BACKUP].concat()
}

fn create_table(leader: &Node) -> Result<()> {
    leader.query("CREATE TABLE t AS SELECT generate_series(1, 100000) i")?;
    leader.query("VACUUM FREEZE t").map(drop)
}

fn truncate_half(leader: &Node) -> Result<()> {
    let size = || anyhow::Ok(leader.value("SELECT pg_relation_size('t')")?.parse::<u64>()?);
    let before = size()?;
    // VACUUM skips the truncation if it cannot lock the table at once.
    wait_until("the truncation", LONG_ENOUGH, || {
        leader.query("VACUUM t")?;
        ensure!(size()? < before, "the table has its size");
        Ok(())
    })
}

/// Waits until this node has summarized the leader's WAL up to a new checkpoint.
fn wait_summarized(leader: &Node, node: &Node) -> Result<()> {
    let end = leader.value("SELECT pg_current_wal_insert_lsn()")?;
    leader.query("CHECKPOINT")?;
    let timeline = leader.timeline()?;
    let sql = format!(
        "SELECT count(*) > 0 FROM pg_available_wal_summaries() WHERE tli = {timeline} AND end_lsn >= '{end}'"
    );
    wait_until("the summary", LONG_ENOUGH, || {
        // The reload wakes the summarizer.
        node.query("SELECT pg_reload_conf()")?;
        ensure!(node.value(&sql)? == "t", "node {} has none up to {end}", node.id);
        Ok(())
    })
}

/// The summarizer is stopped before the last segment begins, so it has to open that segment after the promotion.
#[test]
fn no_promotion_waits_for_the_wal_summarizer() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archive.that_takes_all(summarizing()), &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        let followers = cluster.others(old.id);
        let summarizers =
            followers.iter().map(|node| Ok(wait_process(node, "walsummarizer", LONG_ENOUGH)?.pid));
        let summarizers: Vec<i32> = summarizers.collect::<Result<_>>()?;
        summarizers.iter().try_for_each(|pid| stop(*pid))?;
        finish_file(old)?;
        old.query("CREATE TABLE t AS SELECT 1 AS i")?;
        let (last, timeline) = (old.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?, old.timeline()?);
        cluster.wait_caught_up(LONG_ENOUGH)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        summarizers.iter().try_for_each(|pid| signal(*pid, Signal::CONT))?;
        archive.wait_for(&format!("{last}.partial"))?;
        ensure!(
            !archive.path().join(&last).exists(),
            "the incomplete segment of timeline {timeline} is archived"
        );
        followers.iter().try_for_each(|node| wait_summarized(new, node))
    });
}

/// Such a standby accepts no sessions, so it has no summarizer. Each restart also makes the summarizer read the earlier timelines again.
#[test]
fn a_node_without_a_summarizer_leads_again_after_a_crash() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archive.that_takes_all(summarizing().nodes(1)), &failover_lines(), |cluster, _| {
        let node = cluster.leader()?;
        node.query("CREATE TABLE t (i int)")?;
        for _ in 0..3 {
            let batch = Session::open(&node.address, "postgres", LONG_ENOUGH)?;
            batch.query(&format!("BEGIN; {}", "SAVEPOINT s; INSERT INTO t VALUES (1);".repeat(100)))?;
            node.query("CHECKPOINT")?;
            node.kill_all()?;
            node.start_unawaited()?;
            wait_summarized(cluster.wait_leader(LONG_ENOUGH)?, node)?;
            finish_file(node)?;
        }
        Ok(())
    });
}

/// Only the delayed node 3 receives the truncation, and summarizes it without replaying it.
#[test]
fn a_trim_discards_the_summaries_of_the_discarded_wal() {
    run(test_name!(), summarizing().asynchronous().nodes(3).referee(), &lines(), |cluster, _| {
        let [old, new, delayed] = [1, 2, 3].map(|id| cluster.node(id));
        create_table(make_leader(cluster, 1)?)?;
        old.biha("SELECT biha.set_can_be_leader(3, false)")?;
        old.biha("SELECT biha.set_can_vote(3, false)")?;
        let mut chain = Chain::begin(cluster, cluster.settle()?)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        delayed.wait_value("the setting", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)?;
        old.query("DELETE FROM t WHERE i > 50000")?;
        wait_received(new, old)?;
        new.stop(StopMode::Fast)?;
        let fork = old.value("SELECT pg_current_wal_insert_lsn()")?;
        truncate_half(old)?;
        wait_summarized(old, delayed)?;
        let timeline = old.timeline()?;
        let stale = format!(
            "SELECT count(*) FROM pg_available_wal_summaries() WHERE tli = {timeline} AND end_lsn > '{fork}'"
        );
        ensure!(delayed.value(&stale)? != "0", "the truncation is not summarized");
        delayed.stop(StopMode::Fast)?;
        old.kill_all()?;
        new.start()?;
        new.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        let mark = delayed.log_mark();
        delayed.start()?;
        delayed.wait_log(mark, "which had not been replayed", LONG_ENOUGH)?;
        wait_until("the end of the delay", LONG_ENOUGH, || delayed.set("recovery_min_apply_delay", "0"))?;
        ensure!(delayed.value(&stale)? == "0", "a summary of the discarded WAL is left");
        old.start()?;
        prepare_backup(cluster)?;
        match chain.extend(delayed)? {
            Ok(()) => ensure!(chain.restored(new, ROWS)? == new.value(ROWS)?, "the backup has wrong rows"),
            Err(refusal) => ensure!(is_faulty_release(new)? && refusal.contains(GUARDED), "{refusal}"),
        }
        Ok(())
    });
}

#[test]
fn an_incremental_backup_across_a_switchover_is_right_or_refused() {
    run(test_name!(), summarizing(), &lines(), |cluster, _| {
        let old = make_leader(cluster, 1)?;
        create_table(old)?;
        let (mut chain, is_faulty) = (Chain::begin(cluster, old)?, is_faulty_release(old)?);
        old.query("UPDATE t SET i = -i WHERE i = 1")?;
        prepare_backup(cluster)?;
        ensure!(chain.extend(cluster.node(2))? == Ok(()), "a backup within one timeline is refused");
        ensure!(chain.restored(old, ROWS)? == old.value(ROWS)?, "the first backup has wrong rows");
        old.query("DELETE FROM t WHERE i > 50000")?;
        truncate_half(old)?;
        let new = make_leader(cluster, 2)?;
        new.query("INSERT INTO t SELECT -generate_series(1, 50000)")?;
        match chain.extend(new)? {
            Ok(()) => ensure!(chain.restored(new, ROWS)? == new.value(ROWS)?, "the backup has wrong rows"),
            Err(refusal) => ensure!(is_faulty && refusal.contains("The timeline has changed"), "{refusal}"),
        }
        ensure!(!new.log_since(0)?.contains("DEBUG:"), "the guard has changed what is logged");
        let report = expect_exit(cluster, new, &["doctor"], 0)?;
        ensure!(report.contains("can restore wrong rows") == is_faulty, "{report}");

        let mut chain = Chain::begin(cluster, new)?;
        new.query("INSERT INTO t VALUES (0)")?;
        finish_file(new)?;
        // The copy begins at its source's last restartpoint.
        prepare_backup(cluster)?;
        cluster.node(3).query("CHECKPOINT")?;
        reclone(cluster, old)?;
        prepare_backup(cluster)?;
        let refusal =
            chain.extend(old)?.err().context("a re-cloned node has summaries from before its copy")?;
        ensure!(refusal.contains("no summaries of the WAL before it was added or re-cloned"), "{refusal}");
        Ok(())
    });
}

/// The order of a directory depends on the file system, so the summaries are linked again in both orders.
#[test]
fn an_incremental_backup_after_a_truncation_is_right_or_refused() {
    run(test_name!(), summarizing().nodes(2), &lines(), |cluster, figures| {
        let leader = cluster.settle()?;
        create_table(leader)?;
        leader.query("CHECKPOINT")?;
        for order in ["", "-r"] {
            let mut chain = Chain::begin(cluster, leader)?;
            leader.query("DELETE FROM t WHERE i NOT BETWEEN 1 AND 50000")?;
            truncate_half(leader)?;
            leader.query("CHECKPOINT")?;
            leader.query("INSERT INTO t SELECT -generate_series(1, 50000)")?;
            wait_summarized(leader, leader)?;
            shell(
                leader,
                &format!(
                    "cd pg_wal/summaries; for f in $(ls {order} *.summary); do mv $f moved; mv moved $f; done"
                ),
            )?;
            let result = chain.extend(leader)?;
            figures.note("refused", result.is_err());
            match result {
                Ok(()) => {
                    ensure!(chain.restored(leader, ROWS)? == leader.value(ROWS)?, "the backup has wrong rows")
                }
                Err(refusal) => {
                    ensure!(is_faulty_release(leader)? && refusal.contains("was truncated"), "{refusal}")
                }
            }
        }
        Ok(())
    });
}
