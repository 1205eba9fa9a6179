//! From PostgreSQL 17 on, an upgrade keeps logical slots and subscriptions, and each row is replicated exactly once.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::rows_of;
use biha_cluster_tests::provision::plain_primary;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use super::commands::{Commands, allow_earlier_release, change_nodes, expect_version, new_bindir};
use super::faults::expect_rollback;
use super::{start_clients, synchronous};
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader};

/// The logical slots that would survive a restart.
const SLOTS: &str = "SELECT coalesce(string_agg(concat_ws(' ', slot_name, plugin, two_phase, failover), ', ' ORDER BY slot_name), '')
    FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary AND invalidation_reason IS NULL";

fn expected_lines() -> Vec<Expected> {
    [fault_lines(), vec![expect("slotsync worker*ERROR:  *could not", "the leader is away")]].concat()
}

fn decoding(builder: Builder) -> Builder {
    require(Need::Postgres(17));
    require(Need::LaterPostgres);
    builder
        .setting("wal_level", "logical")
        .setting("hot_standby_feedback", "on")
        .setting("sync_replication_slots", "on")
        .setting("wal_retrieve_retry_interval", "200ms")
}

/// A connection string for the one of these servers that accepts writes.
fn address_of(nodes: &[Node]) -> String {
    let list = |part: fn(&Node) -> String| Vec::from_iter(nodes.iter().map(part)).join(",");
    format!(
        "host={} port={} user=postgres dbname=postgres connect_timeout=2 target_session_attrs=read-write",
        list(|node| node.address.host.clone()),
        list(|node| node.address.port.to_string())
    )
}

/// Starts pg_recvlogical, which appends to a file with the slot's name. It does not reconnect.
fn receive(cluster: &Cluster, slot: &str) -> Result<Running> {
    let leader = cluster.leader()?;
    let mut program = leader.program("pg_recvlogical");
    program.args([
        "--start",
        "-n",
        "-S",
        slot,
        "-s",
        "1",
        "-F",
        "1",
        "-d",
        &address_of(cluster.nodes()),
        "-f",
    ]);
    let consumer =
        Running::start(program.arg(cluster.directory.join(slot)), &cluster.directory.join("receive.log"))?;
    let active = format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{slot}'");
    leader.wait_value("the consumer", &active, "t", LONG_ENOUGH)?;
    Ok(consumer)
}

/// A standby finishes its copy once the leader's slot has passed a list of the running transactions.
fn wait_copies(cluster: &Cluster, slots: &str) -> Result<()> {
    let leader = cluster.leader()?;
    wait_until("the copies of the slots", LONG_ENOUGH, || {
        leader.query("SELECT pg_log_standby_snapshot()")?;
        for node in cluster.others(leader.id) {
            ensure!(node.value(SLOTS)? == slots, "node {} has none", node.id);
        }
        Ok(())
    })
}

/// Runs `work` while the publisher inserts rows into its tables `enabled` and `disabled`.
fn while_publishing<T>(publisher: &Node, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                publisher.query("INSERT INTO enabled DEFAULT VALUES; INSERT INTO disabled DEFAULT VALUES")?;
                thread::sleep(Duration::from_millis(200));
            }
            anyhow::Ok(())
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| anyhow!("the writer has panicked"))??;
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[test]
fn subscribers_and_subscriptions_get_every_row_once() {
    const ROWS: &str = "SELECT concat((SELECT array_agg(n ORDER BY n) FROM enabled), (SELECT array_agg(n ORDER BY n) FROM disabled))";
    const POSITION: &str = "SELECT remote_lsn FROM pg_subscription JOIN pg_replication_origin_status ON external_id = 'pg_' || oid
        WHERE subname = 'disabled' AND NOT subenabled AND remote_lsn > '0/0'";
    run(test_name!(), decoding(synchronous()), &expected_lines(), |cluster, figures| {
        let other = cluster.next_node()?;
        plain_primary(cluster, &other)?;
        other.set("synchronous_standby_names", "")?;
        let (oracle, first) = (start_clients(cluster)?, cluster.node(1));
        // No table has a key, so a row that arrives twice remains visible.
        for server in [first, &other] {
            server.query("CREATE TABLE enabled (n serial); CREATE TABLE disabled (n serial)")?;
        }
        other.query("CREATE TABLE oracle (client int, seq bigint)")?;
        let subscribe = |server: &Node, source: &Node, address: String, name: &str, options: &str| {
            source.query(&format!("CREATE PUBLICATION {name} FOR TABLE {name}"))?;
            server.query(&format!(
                "CREATE SUBSCRIPTION {name} CONNECTION '{address}' PUBLICATION {name} {options}"
            ))
        };
        subscribe(&other, first, address_of(cluster.nodes()), "oracle", "WITH (failover)")?;
        for name in ["enabled", "disabled"] {
            subscribe(first, &other, address_of(std::slice::from_ref(&other)), name, "")?;
        }
        let slots = "oracle pgoutput f t";

        while_publishing(&other, || {
            let first = cluster.node(1);
            for server in [first, &other] {
                let ready = "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel";
                server.wait_value("the initial copy", ready, "t", LONG_ENOUGH)?;
            }
            wait_copies(cluster, slots)?;
            let applied = "SELECT count(*) FROM pg_replication_origin_status WHERE remote_lsn > '0/0'";
            first.wait_value("rows of both subscriptions", applied, "2", LONG_ENOUGH)?;
            first.query("ALTER SUBSCRIPTION disabled DISABLE")?;
            first.wait_value(
                "its worker's end",
                "SELECT count(pid) FROM pg_stat_subscription",
                "1",
                LONG_ENOUGH,
            )?;
            let position = first.value(POSITION)?;

            let said = Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
            said[0].lines().filter(|line| line.ends_with(" s")).for_each(|line| figures.note("", line));
            for node in cluster.nodes() {
                ensure!(node.value(SLOTS)? == slots, "node {} lacks the slot", node.id);
                ensure!(node.value(POSITION)? == position, "node {} has another position", node.id);
            }
            change_nodes(cluster, |node| {
                node.bindir = new_bindir();
                Ok(())
            })?;
            let first = expect_version(cluster, true)?;
            first.kill_all()?;
            let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
            oracle.wait_acks(5, LONG_ENOUGH)?;
            second.query("ALTER SUBSCRIPTION disabled ENABLE")?;
            first.start()?;
            cluster.settle()?;
            // The former leader needs a new copy of the slot, and the third node still has the upgrade's.
            make_leader(cluster, 5 - second.id)?;
            oracle.wait_acks(5, LONG_ENOUGH)
        })?;

        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()?;
        let sorted = |node: &Node| {
            let mut rows = rows_of(node)?;
            rows.sort();
            anyhow::Ok(rows)
        };
        let (written, published) = (sorted(cluster.leader()?)?, other.value(ROWS)?);
        wait_until("the subscriber's rows", LONG_ENOUGH, || {
            let received = sorted(&other)?;
            ensure!(received == written, "it has {} of {} rows", received.len(), written.len());
            Ok(())
        })?;
        for node in cluster.nodes() {
            node.wait_value("the publisher's rows", ROWS, &published, LONG_ENOUGH)?;
        }
        other.stop(StopMode::Immediate)
    });
}

#[test]
fn a_consumer_that_is_absent_or_behind_loses_nothing() {
    let builder = decoding(Cluster::builder().nodes(1).small_segments());
    run(test_name!(), builder, &expected_lines(), |cluster, _| {
        let node = cluster.settle()?;
        let write = |n: u32| node.query(&format!("INSERT INTO t VALUES ({n})")).map(drop);
        let refused = |options: &[&str], cause: &str| {
            let said = Commands::everywhere(cluster, options)?.expect(1, cause)?.concat();
            ensure!(!said.contains("writes pause from now on"), "{said}");
            Ok(said)
        };
        node.query("CREATE TABLE t (n int)")?;
        node.query("SELECT pg_create_logical_replication_slot('stale', 'pgoutput')")?;
        node.set("max_slot_wal_keep_size", "1MB")?;
        node.set("wal_keep_size", "0")?;
        wait_until("the slot's invalidation", LONG_ENOUGH, || {
            node.query("SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal(); CHECKPOINT")?;
            ensure!(node.value(SLOTS)?.is_empty(), "it is valid");
            Ok(())
        })?;
        node.set("max_slot_wal_keep_size", "1GB")?;
        node.query("SELECT pg_create_logical_replication_slot('feed', 'test_decoding', twophase => true)")?;
        for n in 1..=11 {
            node.query(&format!("CREATE SUBSCRIPTION s{n} CONNECTION '' PUBLICATION p WITH (connect = false, slot_name = NONE)"))?;
        }
        // Only the old version has this plugin.
        let plugin = format!("decoding_{}", node.value("SELECT gen_random_uuid()")?);
        let libraries = PathBuf::from(node.value("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?);
        symlink("test_decoding.so", libraries.join(format!("{plugin}.so")))?;
        if node.value("SELECT current_setting('output_plugin_libraries', true) IS NOT NULL")? == "t" {
            node.query(&format!("ALTER SYSTEM SET output_plugin_libraries = test_decoding, '{plugin}'"))?;
        }
        node.set("wal_sender_timeout", "0")?;
        node.query(&format!("SELECT pg_create_logical_replication_slot('foreign', '{plugin}')"))?;
        write(1)?;
        let said = refused(&[], "slot \"feed\" has no connected consumer")?;
        for cause in ["slot \"stale\" is invalidated", "11 subscriptions", "cannot use output plugin"] {
            ensure!(said.contains(cause), "{cause} is missing in: {said}");
        }
        node.query("SELECT pg_drop_replication_slot('stale'), pg_drop_replication_slot('foreign')")?;
        (1..=11).try_for_each(|n| node.query(&format!("DROP SUBSCRIPTION s{n}")).map(drop))?;
        expect_exit(cluster, node, &["acknowledge"], 0)?;

        let consumer = receive(cluster, "feed")?;
        consumer.signal(Signal::STOP)?;
        write(2)?;
        refused(&["--timeout", "5"], "slot \"feed\" has not confirmed")?;
        consumer.signal(Signal::CONT)?;

        expect_rollback(cluster, 1, "surveyed", "invalid_logical_slots.txt", |_| {
            consumer.signal(Signal::KILL)?;
            write(3)
        })?;
        let _consumer = receive(cluster, "feed")?;
        write(4)?;
        Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
        ensure!(expect_version(cluster, true)?.value(SLOTS)? == "feed test_decoding t f");
        write(5)?;
        let _consumer = receive(cluster, "feed")?;
        wait_until("every row once", LONG_ENOUGH, || {
            let changes = fs::read_to_string(cluster.directory.join("feed"))?;
            let rows =
                changes.lines().filter_map(|line| line.strip_prefix("table public.t: INSERT: n[integer]:"));
            ensure!(rows.collect::<String>() == "12345", "{changes}");
            Ok(())
        })
    });
}

#[test]
fn a_held_back_node_returns_without_the_slots() {
    run(test_name!(), decoding(synchronous()), &expected_lines(), |cluster, _| {
        let (leader, survivor) = (make_leader(cluster, 1)?, cluster.node(3));
        leader
            .query("SELECT pg_create_logical_replication_slot('feed', 'test_decoding', failover => true)")?;
        let _consumer = receive(cluster, "feed")?;
        wait_copies(cluster, "feed test_decoding f t")?;
        allow_earlier_release(leader)?;

        thread::scope(|scope| {
            let created = scope
                .spawn(|| survivor.query("SELECT pg_create_logical_replication_slot('local', 'pgoutput')"));
            wait_until("a slot on the follower", LONG_ENOUGH, || {
                leader.query("SELECT pg_log_standby_snapshot()")?;
                ensure!(created.is_finished(), "it waits for the leader");
                Ok(())
            })
        })?;
        let bindir = new_bindir().display().to_string();
        let said = expect_exit(cluster, survivor, &["upgrade", "--dry-run", "--to-bindir", &bindir], 1)?;
        ensure!(said.contains("slot \"local\" would be lost") && !said.contains("\"feed\""), "{said}");
        survivor.query("SELECT pg_drop_replication_slot('local')")?;

        Commands::everywhere(cluster, &["--hold-back", "3"])?.expect(0, "changed")?;
        ensure!(cluster.node(2).value(SLOTS)? == "feed test_decoding f t");
        Commands::everywhere(cluster, &["--rollback", "--accept-loss"])?.expect(0, "changed")?;
        ensure!(survivor.value(SLOTS)?.is_empty(), "the consumer would skip the old version's next changes");
        Ok(())
    });
}
