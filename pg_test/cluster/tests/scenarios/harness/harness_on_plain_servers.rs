//! The harness itself, tested on servers without biha: it finds outages, lost rows and two leaders where they are.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::LEADER_GONE;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::{Namespaces, Network, address};
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::oracle::{Load, Oracle, rows_of};
use biha_cluster_tests::scenario::{judge, run, run_without_cluster};
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Waits until nothing was acknowledged for so long. A client may read its last answer some time after a fault has begun.
fn wait_outage(oracle: &Oracle, length: Duration) -> Result<()> {
    let (mut count, mut since) = (oracle.acknowledged(), Instant::now());
    wait_for("an outage", LONG_ENOUGH, || {
        let quiet = since.elapsed();
        let now = oracle.acknowledged();
        if now != count {
            (count, since) = (now, Instant::now());
            return false;
        }
        quiet >= length
    })
}

#[test]
fn harness_measures_a_restart_and_a_cut_link() {
    let builder = Cluster::builder().nodes(2).network(Network::Namespaces).plain();
    run(test_name!(), builder, &LEADER_GONE, |cluster, figures| {
        let oracle = Oracle::start(cluster, Load::default())?;
        let primary = cluster.leader()?;
        let before = Instant::now();
        primary.restart(StopMode::Fast)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        let cut = Instant::now();
        cluster.silence(1)?;
        wait_outage(&oracle, Duration::from_millis(700))?;
        cluster.heal()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.time("restart", record.outage_between(before, cut));
        figures.time("cut", record.outage(cut));
        ensure!(record.outage(cut) >= Duration::from_millis(700), "the cut did not cut");
        let verdict = judge(cluster, &record)?;
        figures.note("rows", verdict.acknowledged);
        verdict.expect_nothing_lost()
    });
}

#[test]
fn harness_finds_two_leaders_and_lost_rows() {
    let builder = Cluster::builder().nodes(2).plain();
    run(test_name!(), builder, &failover_lines(), |cluster, figures| {
        let oracle = Oracle::start(cluster, Load { patient: vec![1, 2], ..Load::default() })?;
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        wait_for("rows that the standby has flushed", LONG_ENOUGH, || !oracle.replicated().is_empty())?;
        let frozen = Instant::now();
        primary.freeze()?;
        wait_outage(&oracle, Duration::from_millis(500))?;
        primary.thaw()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        primary.freeze_walsenders()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        standby.promote()?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        primary.kill_all()?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        let verdict = record.judge(&rows_of(standby)?);
        figures.time("freeze", record.outage(frozen));
        figures.note("lost", verdict.lost.len());
        figures.note("acknowledged by the old leader", verdict.stale.len());
        ensure!(record.outage(frozen) >= Duration::from_millis(500), "the freeze did not freeze");
        ensure!(verdict.lost.len() >= 20, "rows that were not replicated must count as lost");
        verdict.expect_replicated_kept()?;
        ensure!(
            record.judge(&[]).expect_replicated_kept().is_err(),
            "the loss of flushed rows must be found"
        );
        ensure!(verdict.expect_one_leader().is_err(), "two writable servers must be found");
        Ok(())
    });
}

#[test]
fn harness_delays_and_reorders() {
    require(Need::Network);
    require(Need::PacketQueue);
    run_without_cluster(test_name!(), |_| delays_and_reorders());
}

fn delays_and_reorders() -> Result<()> {
    let mut network = Namespaces::create()?;
    network.add_node(1)?;
    network.add_node(2)?;
    let receiver = network.inside(1, || Ok(UdpSocket::bind("0.0.0.0:7")?))?;
    receiver.set_read_timeout(Some(LONG_ENOUGH))?;
    let sender = network.inside(2, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    sender.connect((address(1).as_str(), 7))?;
    let in_order = |longest: Duration| -> Result<bool> {
        let sent = Instant::now();
        for number in 0..100_u8 {
            sender.send(&[number])?;
        }
        let mut numbers = [0; 100];
        for number in &mut numbers {
            receiver.recv(std::slice::from_mut(number))?;
        }
        ensure!(sent.elapsed() >= longest / 2, "all were there after {:?}", sent.elapsed());
        let ordered = numbers.is_sorted();
        numbers.sort_unstable();
        ensure!(numbers.iter().copied().eq(0..100), "some were lost: {numbers:?}");
        Ok(ordered)
    };
    ensure!(in_order(Duration::ZERO)?, "they changed places by themselves");
    network.delay(1, 50, 1)?;
    ensure!(!in_order(Duration::from_millis(50))?, "they are in order");
    network.heal()?;
    ensure!(in_order(Duration::ZERO)?, "they still change places");
    Ok(())
}
