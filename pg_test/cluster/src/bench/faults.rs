//! How long the client could not write: switchover, crash, silent loss; and how long a node needs to be back.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::figure::ms;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::oracle::{Load, Oracle};
use crate::scenario::judge;

const SHORT_TIMEOUT: Duration = Duration::from_secs(20);
const LONG_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a fault under load and gives the outage in ms. `undo` makes the cluster whole again.
fn outage(
    cluster: &Cluster,
    load: Load,
    fault: impl Fn(&Cluster, &Node) -> Result<()>,
    undo: impl Fn(&Cluster, &Node) -> Result<()>,
) -> Result<f64> {
    let old = cluster.wait_healthy(LONG_TIMEOUT)?;
    let oracle = Oracle::start(cluster, load)?;
    oracle.wait_acks(200, SHORT_TIMEOUT)?;
    let from = Instant::now();
    fault(cluster, old)?;
    cluster.wait_leader_other_than(old.id, LONG_TIMEOUT)?;
    oracle.wait_acks(200, SHORT_TIMEOUT)?;
    let record = oracle.stop()?;
    undo(cluster, old)?;
    let verdict = judge(cluster, &record)?;
    verdict.expect_one_leader()?;
    if cluster.builder.is_synchronous() {
        verdict.expect_nothing_lost()?;
    }
    Ok(ms(record.outage(from)))
}

/// A planned switchover; nothing may be lost.
pub fn switchover(cluster: &Cluster, load: Load) -> Result<f64> {
    let fault =
        |cluster: &Cluster, leader: &Node| cluster.set_leader(leader, cluster.others(leader.id)[0].id);
    outage(cluster, load, fault, |_, _| Ok(()))
}

/// kill -9 of the leader's postmaster.
pub fn crash(cluster: &Cluster, load: Load) -> Result<f64> {
    outage(
        cluster,
        load,
        |_, leader| leader.kill_postmaster(),
        |_, old| {
            old.wait_gone(SHORT_TIMEOUT)?;
            old.start()
        },
    )
}

/// kill -9 of all processes of the leader at once, as when its container is killed. They are stopped first, because the controller
/// could otherwise announce the postmaster's death.
pub fn kill_all(cluster: &Cluster, load: Load) -> Result<f64> {
    outage(cluster, load, |_, leader| leader.freeze().and_then(|()| leader.kill_all()), |_, old| old.start())
}

/// kill -9 of the leader's postmaster when both followers have received 1 GB of WAL and replayed nothing of it, as after a
/// query that has held up their replay.
pub fn crash_with_replay(cluster: &Cluster) -> Result<f64> {
    const TO_REPLAY: u64 = 1 << 30;
    let fault = |cluster: &Cluster, leader: &Node| {
        let followers = cluster.others(leader.id);
        for follower in &followers {
            follower.query("SELECT pg_wal_replay_pause()")?;
        }
        leader.query(
            "DROP TABLE IF EXISTS to_replay; CREATE TABLE to_replay (n int PRIMARY KEY, filler text)",
        )?;
        write_wal(leader, TO_REPLAY, |from, to| {
            format!("INSERT INTO to_replay SELECT n, md5(n::text) FROM generate_series({from}, {to}) n")
        })?;
        let end = leader.value("SELECT pg_current_wal_insert_lsn()")?;
        let received = format!("SELECT count(*) FROM pg_stat_replication WHERE flush_lsn >= '{end}'");
        leader.wait_value(
            "the followers to receive it",
            &received,
            &followers.len().to_string(),
            LONG_TIMEOUT,
        )?;
        leader.kill_postmaster()
    };
    outage(cluster, Load::measured(), fault, |cluster, old| {
        old.wait_gone(SHORT_TIMEOUT)?;
        old.start()?;
        // A promotion ends the pause at one of them. The verdict needs the rows of the other one, too.
        for follower in cluster.others(old.id) {
            if follower.in_recovery()? {
                follower.query("SELECT pg_wal_replay_resume()")?;
            }
        }
        cluster.wait_caught_up(LONG_TIMEOUT)
    })
}

/// Runs the statement for one range of numbers after the other, until the server has written so many bytes of WAL.
fn write_wal(node: &Node, bytes: u64, insert: impl Fn(u64, u64) -> String) -> Result<()> {
    const ROWS: u64 = 20_000;
    let position =
        || -> Result<u64> { Ok(node.value("SELECT pg_current_wal_insert_lsn() - '0/0'")?.parse()?) };
    let (start, mut from) = (position()?, 1);
    while position()? - start < bytes {
        node.query(&insert(from, from + ROWS - 1))?;
        from += ROWS;
    }
    Ok(())
}

/// The leader is cut off, without any connection being closed.
pub fn silent_loss(cluster: &Cluster, load: Load) -> Result<f64> {
    outage(cluster, load, |cluster, leader| cluster.silence(leader.id), |cluster, _| cluster.heal())
}

/// The leader is cut off from the other nodes, and clients still reach it.
pub fn partition(cluster: &Cluster, load: Load) -> Result<f64> {
    outage(cluster, load, |cluster, leader| cluster.partition(leader.id), |cluster, _| cluster.heal())
}

/// From the start of a crashed leader with 64 MB of WAL of its own until it streams again, in ms.
pub fn rejoin_diverged(cluster: &Cluster) -> Result<f64> {
    const DIVERGED: u64 = 64 << 20;
    let old = cluster.wait_healthy(LONG_TIMEOUT)?;
    old.freeze_walsenders()?;
    old.query("CREATE TABLE only_here (n int, filler text)")?;
    write_wal(old, DIVERGED, |from, to| {
        format!("INSERT INTO only_here SELECT n, repeat('x', 200) FROM generate_series({from}, {to}) n")
    })?;
    old.kill_all()?;
    let new = cluster.wait_leader_other_than(old.id, SHORT_TIMEOUT)?;
    ensure!(new.value("SELECT to_regclass('only_here') IS NULL")? == "t", "the WAL has not diverged");
    let from = Instant::now();
    old.start()?;
    cluster.wait_healthy(LONG_TIMEOUT)?;
    Ok(ms(from.elapsed()))
}
