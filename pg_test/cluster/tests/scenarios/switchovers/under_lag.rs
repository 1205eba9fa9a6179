//! Planned operations lose no acknowledged commit while the followers need several election timeouts to receive the leader's WAL.

use std::thread;

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::{bihactl, place, wait_votes};

/// At this rate in kbit/s the rows of one load take four election timeouts to arrive.
pub const RATE: u64 = 8000;
const ROWS: u32 = 4000;

fn builder() -> Builder {
    Cluster::builder().asynchronous().network(Network::Namespaces).heartbeat(100, 10)
}

/// Limits the bandwidth for WAL to these nodes, in kbit/s.
fn limit(cluster: &Cluster, lagging: &[&Node], rate: u64) -> Result<()> {
    let ports: Vec<u16> = cluster.servers().map(|node| node.address.port).collect();
    lagging.iter().try_for_each(|node| cluster.network()?.limit_wal(node.id, &ports, rate))
}

/// Limits the bandwidth to these nodes, and commits a bulk load on the leader.
pub fn load(cluster: &Cluster, leader: &Node, lagging: &[&Node], rate: u64) -> Result<()> {
    cluster.heal()?;
    leader.query("CREATE TABLE IF NOT EXISTS loaded (payload text)")?;
    limit(cluster, lagging, rate)?;
    leader
        .query(&format!("INSERT INTO loaded SELECT repeat('x', 1000) FROM generate_series(1, {ROWS})"))
        .map(drop)
}

pub fn expect_loads(leader: &Node, loads: u32) -> Result<()> {
    let rows = leader.value("SELECT count(*) FROM loaded")?;
    ensure!(
        rows == (loads * ROWS).to_string(),
        "node {} leads with {rows} rows after {loads} loads",
        leader.id
    );
    Ok(())
}

#[test]
fn a_switchover_and_a_stop_wait_for_wal_in_transit() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        let (first, second) = (cluster.node(1), cluster.node(2));
        load(cluster, first, &cluster.others(first.id), RATE)?;
        let (status, output) = bihactl(cluster, first, "switchover", &["--to", "2", "--timeout", "120"])?;
        ensure!(status == Some(0), "{output}");
        expect_loads(second, 1)?;

        cluster.heal()?;
        cluster.settle()?;
        load(cluster, second, &cluster.others(second.id), RATE)?;
        second.signal(Signal::INT)?;
        let waits =
            "SELECT count(*) FROM biha.missing_wal() WHERE state = 'waiting' AND node_id = 2 AND bytes > 0";
        first.wait_biha_value("the missing WAL to be shown", waits, "1", LONG_ENOUGH)?;
        expect_loads(cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?, 2)
    });
}

/// Stops the followers while they lag, and then the leader. Starts the followers, and waits until one reports the blocked election.
fn restart_without_leader<'a>(cluster: &'a Cluster, leader: &Node) -> Result<&'a Node> {
    let followers = cluster.others(leader.id);
    load(cluster, leader, &followers, RATE / 20)?;
    followers.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
    cluster.heal()?;
    leader.stop(StopMode::Fast)?;
    followers.iter().try_for_each(|node| node.start())?;
    let recorded = "SELECT count(*) > 0 FROM biha.history() \
                    WHERE cause LIKE 'the election waits%' AND term = (SELECT max(term) FROM biha.status_v)";
    wait_for("an election to wait", LONG_ENOUGH, || {
        followers.iter().any(|node| node.biha_value(recorded).is_ok_and(|found| found == "t"))
    })?;
    let state = followers[0].biha_value("SELECT state || ' ' || node_id FROM biha.missing_wal()")?;
    ensure!(state == format!("blocked {}", leader.id), "missing_wal() returns {state}");
    Ok(followers[0])
}

#[test]
fn a_stopped_cluster_waits_for_its_last_leader_until_the_loss_is_accepted() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  node * was not elected", "a switchover without --force is refused"));
    run(test_name!(), builder(), &expected, |cluster, _| {
        let last = cluster.leader()?;
        let follower = restart_without_leader(cluster, last)?;
        let (status, output) = bihactl(cluster, follower, "status", &[])?;
        ensure!(status == Some(1) && output.contains("Start node 1, and nothing is lost"), "{output}");
        last.start()?;
        let last = cluster.settle()?;
        expect_loads(last, 1)?;

        let follower = restart_without_leader(cluster, last)?;
        let (status, output) = bihactl(cluster, follower, "switchover", &["--to", &follower.id.to_string()])?;
        ensure!(status == Some(1), "a node was elected without --force: {output}");
        let (status, output) = bihactl(cluster, follower, "switchover", &["--force", "--reason", "a test"])?;
        ensure!(status == Some(3), "the exit status {status:?} does not report the loss: {output}");
        let leader = cluster.wait_leader_other_than(last.id, LONG_ENOUGH)?;
        expect_loads(leader, 1)?;
        ensure!(leader.biha_value("SELECT state FROM biha.missing_wal()")? == "discarded");
        last.start()?;
        cluster.settle()?;
        ensure!(
            last.biha_value("SELECT count(*) > 0 FROM biha.lost_transactions()")? == "t",
            "the commit was not saved"
        );
        Ok(())
    });
}

#[test]
fn a_raised_level_is_in_force_only_when_the_earlier_commits_have_a_copy() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        load(cluster, leader, &cluster.others(leader.id), RATE / 20)?;
        thread::scope(|scope| {
            let raised = scope.spawn(|| leader.biha("SELECT biha.set_durability('node')"));
            leader.wait_value("the new level", "SHOW biha.durability", "node", LONG_ENOUGH)?;
            let claims = "SELECT (SELECT in_force FROM biha.durability()) || ' ' || (SELECT bool_or(lossless) FROM biha.config()) \
                          || ' ' || (SELECT max(may_lose_bytes) > 0 FROM biha.resilience())";
            let claims = leader.biha_value(claims)?;
            cluster.heal()?;
            ensure!(claims == "async false true", "the verdicts are: {claims}");
            raised.join().map_err(|_| anyhow!("the thread panicked"))?
        })?;
        leader.wait_biha_value("the level", "SELECT in_force FROM biha.durability()", "node", LONG_ENOUGH)
    });
}

/// The only node with the last commit has no vote, and its replay has not reached the leader's timeline.
#[test]
fn an_election_fetches_wal_from_a_delayed_standby() {
    run(test_name!(), builder().nodes(4), &failover_lines(), |cluster, _| {
        place(cluster, &["north", "north", "north", "south"])?;
        let (first, leader, delayed) = (cluster.node(1), cluster.node(2), cluster.node(4));
        first.biha("SELECT biha.set_voting_site('north')")?;
        wait_votes(cluster, "1 2 3")?;
        first.biha("SELECT biha.set_sync_sites(1)")?;
        cluster.settle()?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        first.query("CREATE TABLE not_replayed ()")?;
        cluster.set_leader(first, leader.id)?;
        let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        leader.wait_value("all followers to stream", streaming, "3", LONG_ENOUGH)?;

        // The fetch begins with the start of the segment, and receives these rows again for several election timeouts.
        load(cluster, leader, &[], RATE)?;
        let received = "SELECT bool_and(flush_lsn = pg_current_wal_flush_lsn()) FROM pg_stat_replication";
        leader.wait_value("all followers to have the rows", received, "t", LONG_ENOUGH)?;
        load(cluster, leader, &[first, cluster.node(3)], RATE)?;
        leader.kill_all()?;
        expect_loads(cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?, 2)
    });
}

/// With `archive_mode` on, the shutdown pads the last segment. At this rate the padding takes many election timeouts.
#[test]
fn segment_padding_costs_neither_a_commit_nor_a_rewind() {
    let builder = builder().setting("archive_mode", "on").setting("archive_command", "true");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let (first, second) = (cluster.node(1), cluster.node(2));
        first.query("SELECT pg_switch_wal()")?;
        load(cluster, first, &cluster.others(first.id), 4 * RATE)?;
        let segment = first.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        let (status, output) = bihactl(cluster, first, "switchover", &["--to", "2", "--timeout", "120"])?;
        ensure!(status == Some(0), "{output}");
        cluster.heal()?;
        cluster.settle()?;
        let rewinds = second.biha_value("SELECT count(*) FROM biha.history() WHERE event = 'REWIND'")?;
        ensure!(rewinds == "0", "the former leader was rewound");
        // Padding has no page headers.
        let header = second.value(&format!("SELECT pg_read_binary_file('pg_wal/{segment}', 15 << 20, 2)"))?;
        ensure!(header != r"\x0000", "the padding was sent while nobody could write");

        // The commit follows the padding of a segment switch, which replay passes at once.
        second.query("SELECT pg_switch_wal(); CREATE TABLE before_padding ()")?;
        cluster.settle()?;
        limit(cluster, &cluster.others(second.id), 2 * RATE)?;
        second.query("SELECT pg_switch_wal(); CREATE TABLE after_padding ()")?;
        second.signal(Signal::INT)?;
        cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?.query("TABLE after_padding").map(drop)
    });
}
