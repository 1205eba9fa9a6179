//! A client gets no error for a transaction that commits, keeps its connection while followers lag, and does not wait on a replaced leader.

use anyhow::{Context, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::run;
use rustix::process::Signal;

use crate::commits::lossless::{Pending, thaw, waiting_pid};
use crate::common::{LONG_ENOUGH, fault_lines};

/// The logging of a slow statement checks for interrupts after the commit.
#[test]
fn a_cancel_during_the_wait_fails_no_commit() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &fault_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        let logs = "SET log_min_duration_statement = 0";
        for (first, last) in [
            (logs.to_owned(), "INSERT INTO t VALUES (1)"),
            (format!("{logs}; BEGIN; INSERT INTO t VALUES (2)"), "COMMIT"),
        ] {
            let senders = leader.freeze_walsenders()?;
            let pending = Pending::start(leader, &first, last)?;
            leader.value(&format!("SELECT pg_cancel_backend({})", waiting_pid(leader)?))?;
            pending.expect_unanswered()?;
            thaw(&senders)?;
            pending.answer().context(last)?;
        }
        Ok(())
    });
}

#[test]
fn a_timeout_during_the_last_wait_of_a_procedure_fails_no_commit() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &fault_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        let senders = leader.freeze_walsenders()?;
        let call = "DO 'BEGIN INSERT INTO t VALUES (1); COMMIT; END'";
        let pending = Pending::start(leader, "SET statement_timeout = '3s'", call)?;
        let overdue = format!(
            "SELECT now() - query_start > '3.5s' FROM pg_stat_activity WHERE pid = {}",
            waiting_pid(leader)?
        );
        leader.wait_value("the timeout", &overdue, "t", LONG_ENOUGH)?;
        thaw(&senders)?;
        pending.answer().map(drop)
    });
}

/// When the followers confirm the client's record, the leader has written more WAL, which they do not get.
#[test]
fn a_two_phase_commit_waits_only_for_its_own_record() {
    let builder = Cluster::builder().sync_standbys(1).setting("max_prepared_transactions", "2");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        for (first, last) in
            [("BEGIN; INSERT INTO t VALUES (1)", "PREPARE TRANSACTION 'x'"), ("", "COMMIT PREPARED 'x'")]
        {
            let senders = leader.freeze_walsenders()?;
            let pending = Pending::start(leader, first, last)?;
            let backend = waiting_pid(leader)?.parse()?;
            process::signal(backend, Signal::STOP)?;
            thaw(&senders)?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let senders = leader.freeze_walsenders()?;
            leader.query("SET LOCAL synchronous_commit = local; INSERT INTO t VALUES (0)")?;
            process::signal(backend, Signal::CONT)?;
            pending.answer().context(last)?;
            thaw(&senders)?;
        }
        Ok(())
    });
}

#[test]
fn a_client_does_not_wait_on_a_replaced_leader() {
    run(
        test_name!(),
        Cluster::builder().sync_standbys(1).network(Network::Namespaces),
        &fault_lines(),
        |cluster, _| {
            let old = cluster.leader()?;
            old.query("CREATE TABLE t (n int)")?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let senders = old.freeze_walsenders()?;
            let insert = "BEGIN; INSERT INTO t VALUES (1); NOTIFY t; COMMIT";
            let pending = Pending::start(old, "", insert)?;
            waiting_pid(old)?;
            let behind = Pending::start(old, "", insert)?;
            let locked = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
            old.wait_value("a commit that waits for the lock of NOTIFY", locked, "1", LONG_ENOUGH)?;
            cluster.partition(old.id)?;
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            let error = pending.answer().err().context("the commit was acknowledged")?;
            // An error would tell the client that the transaction has failed, which is not known.
            ensure!(sqlstate(&error).is_none() && format!("{error:#}").contains("closed"), "{error:#}");
            let error = behind.answer().err().context("the second commit was acknowledged")?;
            ensure!(sqlstate(&error).as_deref() == Some("57014"), "{error:#}");
            ensure!(old.value("SELECT count(*) FROM t")? == "0", "a row is visible that no standby has");
            thaw(&senders)?;
            cluster.heal()?;
            cluster.settle().map(drop)
        },
    );
}
