//! Nodes that PostgreSQL lets nobody into, as a transaction has too many subtransactions, vote, lead and serve.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use rustix::process::Signal;

use crate::commits::lost_acknowledged_wal::WAL_LOST;
use crate::common::{LONG_ENOUGH, failover_lines};

/// A transaction with more subtransactions than PostgreSQL tells its standbys of.
const BATCH: &str = "DO $$ BEGIN
    FOR i IN 1..100 LOOP BEGIN INSERT INTO t VALUES (i); EXCEPTION WHEN unique_violation THEN NULL; END; END LOOP;
    PERFORM pg_sleep(600); END $$";
const SLEEPS: &str = "SELECT coalesce(min(pid), 0) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
/// What the log says of a node that lets nobody in.
const CLOSED: &str = "this node does not accept connections yet, although its data is consistent";

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  the database system is in recovery mode", "a client dials after a crash"));
    lines
}

/// A client that is in the middle of the batch. It ends with its server.
struct Batch {
    client: Child,
    /// The process that serves it.
    backend: i32,
}

impl Batch {
    /// Begins the batch, and a checkpoint after it: recovery that begins there hears of no subtransaction by itself.
    fn begin(leader: &Node) -> Result<Batch> {
        leader.query("CREATE TABLE IF NOT EXISTS t (i int PRIMARY KEY)")?;
        let address = format!(
            "host={} port={} user=postgres dbname=postgres",
            leader.address.host, leader.address.port
        );
        let mut psql = leader.program("psql");
        let client =
            psql.args([&address, "-Xqc", BATCH]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        leader.wait_value("the batch", &format!("SELECT ({SLEEPS}) > 0"), "t", LONG_ENOUGH)?;
        let backend = leader.value(SLEEPS)?.parse()?;
        leader.query("CHECKPOINT")?;
        Ok(Batch { client, backend })
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        // An error means that it has ended with its server.
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}

#[test]
fn followers_that_let_nobody_in_elect_a_leader() {
    run(test_name!(), Cluster::builder(), &expected(), |cluster, figures| {
        let leader = cluster.leader()?;
        let batch = Batch::begin(leader)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let followers = cluster.others(leader.id);
        for node in &followers {
            node.query("CHECKPOINT")?;
            let mark = node.log_mark();
            node.stop(StopMode::Fast)?;
            // pg_ctl waits for the server, and must not take the start for failed.
            node.start()?;
            node.wait_log(mark, CLOSED, LONG_ENOUGH)?;
            ensure!(node.query("SELECT 1").is_err(), "node {} lets sessions in", node.id);
        }
        // The doctor needs to know how far they have replayed, which comes with their first reply.
        let streams = "SELECT count(replay_lsn) FROM pg_stat_replication WHERE state = 'streaming'";
        leader.wait_value("both to stream", streams, "2", LONG_ENOUGH)?;
        for (node, command, parts) in [(leader, "doctor", 3), (followers[0], "status", 2)] {
            let said = output(node.runner.command(&cluster.bihactl).args([command, "-D"]).arg(&node.data))?;
            let text = both_streams(&said);
            ensure!(text.split("It runs, votes and can lead").count() == parts, "{text}");
        }
        let started = Instant::now();
        leader.kill_all()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        figures.time("outage", started.elapsed());
        drop(batch);
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Nobody is left who could tell such a node that the transaction has ended.
#[test]
fn a_single_node_leads_again_after_a_crash_during_a_batch() {
    run(test_name!(), Cluster::builder().nodes(1), &expected(), |cluster, figures| {
        let node = cluster.leader()?;
        let batch = Batch::begin(node)?;
        let mark = node.log_mark();
        signal(batch.backend, Signal::KILL)?;
        node.wait_log(mark, "all server processes terminated; reinitializing", LONG_ENOUGH)?;
        let started = Instant::now();
        cluster.wait_leader(LONG_ENOUGH)?;
        figures.time("after a crash of a process", started.elapsed());
        let _batch = Batch::begin(node)?;
        node.kill_all()?;
        let started = Instant::now();
        node.start_unawaited()?;
        cluster.wait_leader(LONG_ENOUGH)?;
        figures.time("after a crash of the server", started.elapsed());
        Ok(())
    });
}

/// Takes the WAL after `from` away from a node that is stopped. Its data pages need that WAL, as they do after a rewind.
fn cut_wal(node: &Node, from: &str, segment: &str) -> Result<()> {
    let (_, place) = from.split_once('/').context("no WAL position")?;
    let offset = u64::from_str_radix(place, 16)? % SEGMENT;
    let path = node.data.join("pg_wal").join(segment);
    let file = File::options().write(true).open(&path).with_context(|| path.display().to_string())?;
    file.write_all_at(&vec![0; usize::try_from(SEGMENT - offset)?], offset)?;
    Ok(())
}

/// Size of a WAL segment.
const SEGMENT: u64 = 16 << 20;

/// Its replay cannot come to where the data is consistent, and that is no reason to let it lead.
#[test]
fn a_node_whose_data_lacks_wal_does_not_lead() {
    let expected = [expected(), vec![WAL_LOST]].concat();
    run(test_name!(), Cluster::builder().nodes(2).referee(), &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        leader.query("SELECT pg_switch_wal()")?;
        leader.query("CREATE TABLE before AS SELECT 1 AS n")?;
        let end = leader.value("SELECT pg_current_wal_insert_lsn()")?;
        let segment = leader.value(&format!("SELECT pg_walfile_name('{end}')"))?;
        leader.query("CREATE TABLE after AS SELECT generate_series(1, 1000) AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        node.stop(StopMode::Fast)?;
        leader.kill_all()?;
        cut_wal(node, &end, &segment)?;
        let mark = node.log_mark();
        node.start_unawaited()?;
        node.wait_log(mark, "the data of this node is not consistent yet: it lacks WAL", LONG_ENOUGH)?;
        ensure!(node.query("SELECT 1").is_err(), "node {} lets sessions in", node.id);
        // The referee would have voted for it.
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let rows = node.value("SELECT count(*) FROM after")?;
        ensure!(rows == "1000", "node {} has {rows} rows", node.id);
        Ok(())
    });
}
