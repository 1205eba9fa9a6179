//! A logical replication slot that a former leader still has cannot be read from any more, and does no harm. One that the followers have
//! copies of goes on at the next leader, and its consumer never has a change that this leader lacks.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle, rows_of};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{output, pg_major};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::verdict::Key;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

const DROPPED: &str = "dropped logical replication slot \"cdc\"";

/// The number of changes that a consumer would read next.
fn changes(node: &Node) -> Result<String> {
    node.value("SELECT count(*) FROM pg_logical_slot_get_changes('cdc', NULL, NULL) WHERE data LIKE 'table%'")
}

/// The followers do not copy this slot. If the same node leads again after a restart, the consumer continues. If another node has led in between, the slot
/// is dropped before anybody can read from it. From 16 on PostgreSQL itself invalidates it, here because the other leader's
/// `wal_level` is too low.
#[test]
fn a_logical_slot_ends_with_the_next_leader() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  dropped logical replication slot", "what this is about"));
    expected.push(expect("ERROR:  replication slot \"cdc\" does not exist", "what this is about"));
    expected.push(expect("ERROR:  ca*replication slot \"cdc\"", "PostgreSQL has invalidated it"));
    let drops = pg_major().expect("PostgreSQL is installed") < 16;
    let builder =
        Cluster::builder().nodes(1).setting("wal_level", "logical").setting("biha.keep_slots", "other");
    run(test_name!(), builder, &expected, |cluster, _| {
        let first = cluster.leader()?;
        first.query("CREATE TABLE t (n int)")?;
        first.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        first.query("INSERT INTO t VALUES (1)")?;
        first.restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?.query("INSERT INTO t VALUES (2)")?;
        ensure!(changes(cluster.leader()?)? == "2", "the consumer cannot go on after a restart");

        cluster.add_node()?;
        let (first, second) = (cluster.node(1), cluster.node(2));
        second.set("wal_level", "replica")?;
        second.restart(StopMode::Fast)?;
        cluster.settle()?;
        let mark = first.log_mark();
        cluster.set_leader(first, second.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        if drops {
            first.wait_log(mark, DROPPED, LONG_ENOUGH)?;
        }
        second.query("INSERT INTO t VALUES (3)")?;
        cluster.set_leader(first, first.id)?;
        let read = changes(cluster.wait_healthy(LONG_ENOUGH)?);
        let refused = read.as_ref().err().and_then(sqlstate);
        let gone = if drops { "42704" } else { "55000" };
        ensure!(refused.as_deref() == Some(gone), "the consumer was given {read:?}");
        Ok(())
    });
}

/// PostgreSQL does not start with logical slots and a lower `wal_level`, so after a switchover the old leader would
/// stay down.
#[test]
fn a_switchover_that_a_logical_slot_would_end_badly_is_refused() {
    if decodes_on_demand() {
        return eprintln!(
            "{}: NOT APPLICABLE, every wal_level of a member permits logical slots",
            test_name!()
        );
    }
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  the switchover was aborted: * wal_level", "what this is about"));
    expected.push(expect("WARNING:  dropped logical replication slot", "once it may be done"));
    let builder = Cluster::builder().nodes(2).setting("wal_level", "logical");
    run(test_name!(), builder, &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let other = cluster.others(leader.id)[0];
        leader.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        leader.append("postgresql.conf", "wal_level = replica\n")?;
        let refusal = format!("{:#}", cluster.set_leader(leader, other.id).err().context("not refused")?);
        ensure!(refusal.contains("wal_level") && refusal.contains("\"cdc\""), "refused with: {refusal}");
        ensure!(cluster.wait_leader(LONG_ENOUGH)?.id == leader.id, "the leader is another one");
        leader.append("postgresql.conf", "wal_level = logical\n")?;
        cluster.set_leader(leader, other.id)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// The followers have no time to learn of either change, so they wait for the leader.
#[test]
fn a_restart_respects_slots_that_were_just_created_or_dropped() {
    let dropped = expect("WARNING:  dropped logical replication slot", "a follower still had its copy");
    let lines = [failover_lines(), vec![dropped]].concat();
    run(test_name!(), Cluster::builder().setting("wal_level", "logical"), &lines, |cluster, _| {
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t (n int)")?;
        leader.query("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        leader.query("INSERT INTO t VALUES (1)")?;
        leader.restart(StopMode::Fast)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(changes(leader)? == "1", "the consumer has missed the change");

        wait_ready(cluster)?;
        leader.query("SELECT pg_drop_replication_slot('cdc')")?;
        leader.restart(StopMode::Fast)?;
        let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.value(slots)? == "0", "the dropped slot is back");
        Ok(())
    });
}

#[test]
fn a_switchover_respects_slots_that_were_just_created_or_dropped() {
    let builder = Cluster::builder().nodes(1).heartbeat(500, 10);
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        cluster.node(1).query("ALTER SYSTEM SET wal_level = logical")?;
        cluster.node(1).restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?;
        cluster.add_node()?;
        let (old, target) = (cluster.settle()?, cluster.node(2));
        ensure!(target.value("SHOW wal_level")? == "logical", "the added node cannot decode");
        let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots WHERE slot_name !~ '^biha'";
        old.query("SELECT pg_create_physical_replication_slot('dropped', true)")?;
        target.wait_value("the copy", slots, "dropped", LONG_ENOUGH)?;
        old.query("SELECT pg_create_logical_replication_slot('created', 'test_decoding')")?;
        old.query("SELECT pg_drop_replication_slot('dropped')")?;
        target.biha("SELECT * FROM biha.switchover(2, '10 s')")?;
        let found = cluster.settle()?.value(slots)?;
        ensure!(found == "created", "the new leader has these slots: {found}");
        Ok(())
    });
}

fn decodes_on_demand() -> bool {
    pg_major().expect("PostgreSQL is installed") >= 19
}

/// Lets the only node decode, and adds two more.
pub fn make_logical(cluster: &mut Cluster) -> Result<()> {
    let first = cluster.leader()?;
    if !decodes_on_demand() {
        // Further nodes get the value in this file, too.
        first.append("postgresql.biha.conf", "wal_level = logical\n")?;
        first.restart(StopMode::Fast)?;
    }
    cluster.wait_leader(LONG_ENOUGH)?;
    cluster.add_node()?;
    cluster.add_node()?;
    cluster.wait_healthy(LONG_ENOUGH).map(drop)
}

#[test]
fn a_failover_slot_goes_on_at_the_next_leader() {
    let name = test_name!();
    require(Need::Postgres(17));
    let builder = Cluster::builder()
        .nodes(1)
        .setting("hot_standby_feedback", "on")
        .setting("sync_replication_slots", "on");
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  canceling statement due to statement timeout", "it waits for a standby"));
    expected
        .push(expect("WARNING:  replication slot \"biha_node_", "it waits for a standby that is not there"));
    expected.push(expect("slotsync worker*ERROR:  *could not", "the leader is away"));
    run(name, builder, &expected, |cluster, figures| {
        make_logical(cluster)?;
        let old = cluster.leader()?;
        old.query("CREATE TABLE t (n int)")?;
        old.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding', failover => true)")?;
        let copied =
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' AND synced AND NOT temporary";
        for node in cluster.others(old.id) {
            wait_until("the slot to be copied", LONG_ENOUGH, || {
                // A standby keeps its copy once the slot has moved beyond what the standby can decode.
                old.query("INSERT INTO t VALUES (0)")?;
                old.query("SELECT pg_log_standby_snapshot()")?;
                changes(old)?;
                ensure!(node.value(copied)? == "1", "node {} has none", node.id);
                Ok(())
            })?;
        }

        wait_ready(cluster)?;

        let [next, away] = cluster.others(old.id)[..] else { unreachable!("three nodes") };
        away.stop(StopMode::Fast)?;
        old.query("INSERT INTO t VALUES (1)")?;
        let since = Instant::now();
        ensure!(changes(old)? == "1", "the consumer did not get the row");
        figures.time("without a follower read after", since.elapsed());

        old.stop_replicating()?;
        old.query("INSERT INTO t VALUES (2)")?;
        let read = old.query(
            "SET statement_timeout = '2s'; SELECT pg_logical_slot_get_changes('cdc', NULL, NULL); RESET statement_timeout",
        );
        let refused = read.as_ref().err().and_then(sqlstate);
        ensure!(refused.as_deref() == Some("57014"), "the consumer knows what no other node has: {read:?}");
        old.kill_all()?;

        away.start()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(leader.id == next.id, "node {} leads, which lacks what the consumer has", leader.id);
        leader.query("INSERT INTO t VALUES (3)")?;
        // It may get once more what the copy of its slot did not know to be confirmed.
        let read = leader.value(
            "SELECT count(*) FROM pg_logical_slot_get_changes('cdc', NULL, NULL) WHERE data LIKE 'table%:3'",
        )?;
        ensure!(read == "1", "the consumer does not go on");
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        // A consumer that streams is also subject to biha's own rule.
        let _consumer = receive(cluster)?;
        leader.query("INSERT INTO t VALUES (4)")?;
        wait_until("the row to be streamed", LONG_ENOUGH, || {
            let changes = fs::read_to_string(cluster.directory.join("changes"))?;
            ensure!(changes.contains("n[integer]:4"), "the consumer has received: {changes}");
            Ok(())
        })
    });
}

#[test]
fn sql_functions_decode_no_commit_that_a_failover_can_discard() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  canceling statement due to statement timeout", "it waits for a follower"));
    run(test_name!(), Cluster::builder().asynchronous().nodes(1), &expected, |cluster, _| {
        make_logical(cluster)?;
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t (n int)")?;
        leader.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        let senders = leader.stop_replicating()?;
        leader.query("INSERT INTO t VALUES (1)")?;
        for function in ["get_changes", "peek_changes", "get_binary_changes"] {
            let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
            session.query("SET statement_timeout = '500ms'")?;
            let read = session.query(&format!("SELECT pg_logical_slot_{function}('cdc', NULL, NULL)"));
            let state = read.as_ref().err().and_then(sqlstate);
            ensure!(state.as_deref() == Some("57014"), "{function} has returned {read:?}");
        }
        let (host, port) = (&leader.address.host, leader.address.port);
        let conninfo = format!("host={host} port={port} user=postgres dbname=postgres replication=database");
        let (limit, read) =
            ("SET statement_timeout = '500ms'", "SELECT pg_logical_slot_get_changes('cdc', NULL, NULL)");
        let ended = output(leader.program("psql").args(["-XAtq", &conninfo, "-c", limit, "-c", read]))?;
        ensure!(
            String::from_utf8_lossy(&ended.stderr).contains("timeout"),
            "a replication connection: {ended:?}"
        );
        senders.into_iter().try_for_each(|sender| signal(sender, Signal::CONT))?;
        ensure!(changes(leader)? == "1", "the row is missing");
        Ok(())
    });
}

/// The followers protect the catalog rows that their copies need, and no other rows.
#[test]
fn a_slot_survives_a_vacuum_of_the_catalog_without_feedback() {
    run(test_name!(), Cluster::builder().nodes(1), &failover_lines(), |cluster, _| {
        make_logical(cluster)?;
        let old = cluster.settle()?;
        old.query("CREATE TABLE t (n int)")?;
        old.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        wait_ready(cluster)?;
        old.query("INSERT INTO t VALUES (1); ALTER TABLE t ADD m int; INSERT INTO t VALUES (2)")?;
        let feedback = "SELECT bool_and(xmin IS NULL AND catalog_xmin IS NOT NULL) FROM pg_replication_slots WHERE slot_name ~ '^biha'";
        old.wait_value("feedback for the catalog only", feedback, "t", LONG_ENOUGH)?;
        old.query("VACUUM")?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO t VALUES (3)")?;
        ensure!(changes(new)? == "3", "the consumer cannot continue");
        Ok(())
    });
}

/// A cutover waits until the consumer has confirmed the publisher's last position, and no further WAL wakes the WAL sender then.
#[test]
fn an_idle_consumer_learns_a_position_that_was_withheld() {
    // The timers for statistics and authentication would wake the WAL sender even after they were canceled.
    let builder = Cluster::builder()
        .nodes(1)
        .setting("autovacuum", "off")
        .setting("track_counts", "off")
        .setting("authentication_timeout", "10min");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        make_logical(cluster)?;
        let leader = cluster.settle()?;
        leader.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        // The background writer periodically logs the running transactions.
        let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'";
        let writer = leader.value(writer)?.parse()?;
        signal(writer, Signal::STOP)?;
        let senders = leader.stop_replicating()?;
        // This WAL has no changes to decode, so only a keepalive reports its position.
        leader.query("CHECKPOINT")?;
        let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;

        let conninfo = format!(
            "host={} port={} user=postgres dbname=postgres options=-cwal_sender_timeout=1h",
            leader.address.host, leader.address.port
        );
        let mut program = leader.program("pg_recvlogical");
        program.args(["--start", "--no-loop", "-S", "cdc", "-E", &end, "-d", &conninfo, "-f", "-"]);
        // Periodic feedback would wake the WAL sender too.
        program.args(["--status-interval=0", "--fsync-interval=0"]);
        let mut consumer = Running::start(&mut program, &cluster.directory.join("receive.log"))?;
        let waiting = format!(
            "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_activity USING (pid)
             WHERE sent_lsn >= '{end}' AND wait_event ILIKE 'WalSenderWaitForWal'"
        );
        leader.wait_value("the WAL to be decoded", &waiting, "1", LONG_ENOUGH)?;
        ensure!(consumer.0.try_wait()?.is_none(), "the consumer knows a position that no follower has");

        senders.into_iter().try_for_each(|sender| signal(sender, Signal::CONT))?;
        let status = wait_until("the consumer to reach the position", LONG_ENOUGH, || {
            consumer.0.try_wait()?.context("pg_recvlogical is still running")
        })?;
        ensure!(status.success(), "pg_recvlogical has failed: {status}");
        signal(writer, Signal::CONT)
    });
}

/// pg_recvlogical through the slot "cdc" of whoever leads.
fn receive(cluster: &Cluster) -> Result<Running> {
    let addresses = cluster.addresses();
    let hosts: Vec<_> = addresses.iter().map(|address| address.host.clone()).collect();
    let ports: Vec<_> = addresses.iter().map(|address| address.port.to_string()).collect();
    let leader = format!(
        "host={} port={} user=postgres dbname=postgres connect_timeout=2 target_session_attrs=read-write",
        hosts.join(","),
        ports.join(",")
    );
    let mut program = cluster.node(1).program("pg_recvlogical");
    program.args(["--start", "-S", "cdc", "-s", "1", "-F", "1", "-d", &leader, "-f"]);
    Running::start(program.arg(cluster.directory.join("changes")), &cluster.directory.join("receive.log"))
}

/// Ends the consumer at the end of a line.
fn stop(mut consumer: Running) -> Result<()> {
    consumer.signal(Signal::INT)?;
    consumer.0.wait().map(drop).context("could not wait for its end")
}

/// The rows of which the consumer has heard, and how often it has.
fn heard(cluster: &Cluster) -> Result<BTreeMap<Key, usize>> {
    let mut heard = BTreeMap::new();
    for line in fs::read_to_string(cluster.directory.join("changes"))?.lines() {
        let Some(row) = line.strip_prefix("table public.oracle: INSERT: client[integer]:") else { continue };
        let (client, seq) = row.split_once(" seq[bigint]:").context("half a line")?;
        *heard.entry(Key { client: client.parse()?, seq: seq.parse()? }).or_default() += 1;
    }
    Ok(heard)
}

/// Waits until the consumer could go on at every node.
fn wait_ready(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let ready = "SELECT coalesce(bool_and(ready), false) FROM biha.kept_slots() WHERE name = 'cdc'";
        node.wait_biha_value("the slot to be copied", ready, "t", LONG_ENOUGH)?;
    }
    Ok(())
}

/// A consumer continues at each leader: it misses nothing, and never hears of a row that the next leader lacks. No setting is needed.
#[test]
fn a_consumer_misses_nothing_over_changes_of_leader() {
    let builder = Cluster::builder().asynchronous().nodes(1);
    run(test_name!(), builder, &failover_lines(), |cluster, figures| {
        make_logical(cluster)?;
        let first = cluster.leader()?;
        first.query("CREATE TABLE long (n int)")?;
        first.value("SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")?;
        let load = Oracle::start(cluster, Load::default())?;
        let consumer = receive(cluster)?;
        wait_ready(cluster)?;

        // Decoding begins while a transaction runs. Without its saved state it would not find its way before the next one has ended, too,
        // and leave out what was committed meanwhile. A checkpoint logs which transactions run.
        let begin = || -> Result<Session> {
            let session = Session::open(&first.address, "postgres", LONG_ENOUGH)?;
            session.query("BEGIN; INSERT INTO long VALUES (1)")?;
            Ok(session)
        };
        let one = begin()?;
        let from = first.value("SELECT pg_current_wal_insert_lsn()")?;
        first.query("CHECKPOINT")?;
        load.wait_acks(20, LONG_ENOUGH)?;
        let _next = begin()?;
        one.query("COMMIT")?;
        let begins_later = |node: &Node| {
            let sql =
                format!("SELECT restart_lsn >= '{from}' FROM pg_replication_slots WHERE slot_name = 'cdc'");
            ensure!(node.value(&sql)? == "t", "node {} has an older one", node.id);
            Ok(())
        };
        wait_until("decoding to begin later", LONG_ENOUGH, || {
            first.query("CHECKPOINT")?;
            cluster.nodes().iter().try_for_each(begins_later)
        })?;
        wait_ready(cluster)?;
        stop(consumer)?;
        load.wait_acks(100, LONG_ENOUGH)?;
        first.kill_all()?;
        let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        let consumer = receive(cluster)?;
        load.wait_acks(20, LONG_ENOUGH)?;

        // The former leader's slot becomes a copy.
        first.start()?;
        first.wait_state(&["FOLLOWER"], LONG_ENOUGH)?;
        wait_ready(cluster)?;
        cluster.set_leader(second, first.id)?;
        first.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        stop(consumer)?;
        // The former leader's slot may be ahead of the new leader's. It becomes ready although no consumer moves the latter.
        let since = Instant::now();
        wait_ready(cluster)?;
        figures.time("ready after a switchover", since.elapsed());
        let consumer = receive(cluster)?;

        // What is written from now on no other node gets.
        for row in first.query("SELECT pid FROM pg_stat_replication WHERE application_name LIKE 'biha%'")? {
            signal(row[0].as_deref().context("no process")?.parse()?, Signal::STOP)?;
        }
        load.wait_acks(100, LONG_ENOUGH)?;
        first.kill_all()?;
        let last = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        stop(consumer)?;
        let _consumer = receive(cluster)?;
        load.wait_acks(20, LONG_ENOUGH)?;
        load.stop()?;
        let rows = rows_of(last)?;
        wait_until("the consumer to have all rows", LONG_ENOUGH, || {
            let heard = heard(cluster)?;
            let missed = rows.iter().filter(|row| !heard.contains_key(row)).count();
            ensure!(missed == 0, "it lacks {missed} of {}", rows.len());
            Ok(())
        })?;
        let heard = heard(cluster)?;
        let unknown: Vec<_> = heard.keys().filter(|row| !rows.contains(row)).collect();
        ensure!(unknown.is_empty(), "the consumer knows rows that are lost: {unknown:?}");
        figures.note("changes", rows.len());
        figures.note("sent again", heard.values().sum::<usize>() - heard.len());

        // A copy keeps no follower from starting that cannot decode any more.
        let follower =
            cluster.others(first.id).into_iter().find(|node| node.id != last.id).context("no follower")?;
        follower.append("postgresql.biha.conf", "wal_level = replica\n")?;
        follower.restart(StopMode::Fast)?;
        let left = "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'";
        follower.wait_value("its copy to be gone", left, "0", LONG_ENOUGH)
    });
}
