//! Rows that arrive by subscription are as durable as any commit.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::plain_primary;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, freeze_other_walsenders};
use crate::membership::sites::{give_up_north, place};

/// Each table has its own subscription of the same name, so that one worker's wait does not hide another worker's confirmation.
const TABLES: [&str; 3] = ["plain", "prepared", "restarted"];

fn subscribe(leader: &Node, publisher: &Node, table: &str, options: &str) -> Result<()> {
    let create = format!("CREATE TABLE {table} (i int PRIMARY KEY)");
    publisher.query(&format!(
        "{create}; INSERT INTO {table} VALUES (1); CREATE PUBLICATION {table} FOR TABLE {table}"
    ))?;
    leader.query(&create)?;
    let (host, port) = (&publisher.address.host, publisher.address.port);
    leader.query(&format!(
        "CREATE SUBSCRIPTION {table} CONNECTION 'host={host} port={port} user=postgres dbname=postgres' PUBLICATION {table} \
         WITH ({options})"
    ))?;
    let ready = "SELECT bool_and(srsubstate = 'r' AND subtwophasestate <> 'p') FROM pg_subscription JOIN pg_subscription_rel ON srsubid = oid";
    leader.wait_value("the initial copy", ready, "t", LONG_ENOUGH)
}

/// Waits until the worker is held up by the standbys: in PostgreSQL's wait at a commit, or in biha's before a confirmation.
fn wait_blocked(leader: &Node, subscription: &str) -> Result<()> {
    let sql = format!(
        "SELECT bool_or(wait_event IN ('SyncRep', 'Extension')) FROM pg_stat_activity \
         JOIN pg_stat_subscription USING (pid) WHERE subname = '{subscription}'"
    );
    leader.wait_value(&format!("the wait of subscription {subscription}"), &sql, "t", LONG_ENOUGH)
}

fn wait_rows(node: &Node, table: &str, rows: &str) -> Result<()> {
    node.wait_value(
        &format!("the rows of {table}"),
        &format!("SELECT count(*) FROM {table}"),
        rows,
        LONG_ENOUGH,
    )
}

/// Runs `body` with a cluster of this durability level, its leader, and a publisher outside the cluster.
fn with_publisher(name: &str, level: &str, body: fn(&Cluster, &Node, &Node) -> Result<()>) {
    let mut lines = failover_lines();
    lines.extend([
        expect("FATAL:  terminating logical replication worker", "a worker is restarted"),
        expect(
            "ERROR:  *logical replication parallel apply worker",
            "the leader's processes are killed one by one",
        ),
        expect(
            "ERROR:  replication origin * is already active",
            "PostgreSQL restarts a worker before the last one has exited",
        ),
        expect("WARNING:  commits that only node * had are lost", "a site is evicted"),
        expect("WARNING:  durability site is not in force", "a site is evicted"),
        expect(
            "WARNING:  terminating connection while its commit waits for another site",
            "the leader is killed",
        ),
        expect(
            "ERROR:  could not start WAL streaming*is active for PID",
            "the publisher has not noticed the last worker's end yet",
        ),
    ]);
    let builder = Cluster::builder()
        .setting("max_prepared_transactions", "5")
        .setting("max_worker_processes", "16")
        .setting("wal_retrieve_retry_interval", "200ms");
    run(name, builder, &lines, |cluster, _| {
        let publisher = cluster.next_node()?;
        plain_primary(cluster, &publisher)?;
        publisher.append("postgresql.conf", "wal_level = logical\nlogical_decoding_work_mem = 64kB\n")?;
        publisher.restart(StopMode::Fast)?;
        if level == "site" {
            place(cluster, &["north", "north", "south"])?;
        }
        cluster.leader()?.biha(&format!("SELECT biha.set_durability('{level}')"))?;
        body(cluster, cluster.settle()?, &publisher)?;
        let leader = cluster.wait_leader(LONG_ENOUGH)?;
        for table in TABLES {
            leader.query(&format!("DROP SUBSCRIPTION IF EXISTS {table}"))?;
        }
        publisher.stop(StopMode::Fast)
    });
}

#[test]
fn subscribed_rows_survive_the_loss_of_the_leader() {
    with_publisher(test_name!(), "node", |cluster, old, publisher| {
        for table in TABLES {
            subscribe(old, publisher, table, &format!("two_phase = {}", table != "plain"))?;
        }
        publisher.query("BEGIN; INSERT INTO prepared VALUES (2); INSERT INTO restarted VALUES (2); PREPARE TRANSACTION 'both'")?;
        publisher.query("INSERT INTO plain VALUES (2)")?;
        let end = publisher.value("SELECT pg_current_wal_lsn()")?;
        let confirmed = format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots");
        publisher.wait_value("the confirmations", &confirmed, "t", LONG_ENOUGH)?;
        ensure!(
            old.biha_value("SELECT bool_and(lossless) FROM biha.config()")? == "t",
            "a worker has not waited for the standbys"
        );

        old.freeze_walsenders()?;
        publisher.query("INSERT INTO plain VALUES (3)")?;
        publisher.query("COMMIT PREPARED 'both'")?;
        wait_blocked(old, "restarted")?;
        old.query(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_subscription WHERE subname = 'restarted'",
        )?;
        for table in TABLES {
            wait_blocked(old, table)?;
        }
        ensure!(old.value("SELECT count(*) FROM plain")? == "2", "a row is visible that only the leader has");
        old.kill_all()?;

        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        for (table, rows) in TABLES.into_iter().zip(["3", "2", "2"]) {
            wait_rows(new, table, rows)?;
        }
        Ok(())
    });
}

#[test]
fn subscribed_rows_survive_the_loss_of_the_site() {
    with_publisher(test_name!(), "site", |cluster, old, publisher| {
        subscribe(old, publisher, "plain", "two_phase = false")?;
        freeze_other_walsenders(old, cluster.node(2))?;
        publisher.query("INSERT INTO plain VALUES (2)")?;
        wait_blocked(old, "plain")?;
        // The other node of the site must not pass the row on.
        cluster.node(2).freeze()?;
        let south = give_up_north(cluster)?;
        south.biha("SELECT biha.set_durability('async')")?;
        wait_rows(south, "plain", "2")
    });
}

#[test]
fn rows_of_a_parallel_apply_worker_survive_the_loss_of_the_leader() {
    require(Need::Postgres(16));
    with_publisher(test_name!(), "node", |cluster, old, publisher| {
        subscribe(old, publisher, "plain", "streaming = parallel")?;
        // The apply worker starts no parallel worker until its next transaction has shown it that the initial copy is complete.
        publisher.query("INSERT INTO plain VALUES (0)")?;
        wait_rows(old, "plain", "2")?;
        // A confirmation of the initial copy could otherwise block the apply worker before the transaction arrives.
        let writer = Session::open(&publisher.address, "postgres", LONG_ENOUGH)?;
        writer.query("BEGIN; INSERT INTO plain SELECT generate_series(2, 4999)")?;
        let parallel = "SELECT count(*) FROM pg_stat_subscription WHERE leader_pid IS NOT NULL";
        old.wait_value("the parallel worker", parallel, "1", LONG_ENOUGH)?;
        old.freeze_walsenders()?;
        writer.query("COMMIT")?;
        wait_blocked(old, "plain")?;
        ensure!(old.value("SELECT count(*) FROM plain")? == "2", "rows are visible that only the leader has");
        old.kill_all()?;
        wait_rows(cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?, "plain", "5000")
    });
}
