//! What a copy of each commit at another site costs. Nodes 1 and 2 are at the site that votes, and the others at the second one.

use std::time::Instant;

use anyhow::{Context, Result};

use super::figure::{ms, spread};
use crate::client::Session;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::oracle::{Load, Oracle};
use crate::run::run;
use crate::wait::{LONG_ENOUGH, wait_until};

/// The round trip to the second site, in ms.
const LINE: u64 = 30;
const RELAY: u32 = 3;

/// Gives the nodes their sites, unless they have them, and waits for the cascade.
fn prepare(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        node.set("biha.site", if node.id < RELAY { "north" } else { "south" })?;
    }
    let placed = "SELECT bool_and(coalesce(site, '') <> '') FROM biha.status_v";
    cluster
        .nodes()
        .iter()
        .try_for_each(|node| node.wait_biha_value("all sites", placed, "t", LONG_ENOUGH))?;
    let settings = "SELECT biha.set_sync_sites(1), biha.set_voting_site('north')";
    wait_until("the votes to move", LONG_ENOUGH, || cluster.leader()?.biha(settings))?;
    let standbys = "SELECT count(*) FROM pg_stat_replication";
    cluster.node(RELAY).wait_value("a cascade", standbys, "1", LONG_ENOUGH)
}

/// How long a commit takes over the line, in ms: the median of a hundred.
pub fn commit(cluster: &Cluster) -> Result<f64> {
    prepare(cluster)?;
    cluster.network()?.put_far(RELAY, LINE)?;
    let session = Session::open(&cluster.leader()?.address, "postgres", LONG_ENOUGH)?;
    session.query("CREATE TABLE IF NOT EXISTS far (n int)")?;
    let insert = |_| {
        let begun = Instant::now();
        session.query("INSERT INTO far VALUES (1)").map(|_| ms(begun.elapsed()))
    };
    let times = (0..100).map(insert).collect::<Result<Vec<f64>>>()?;
    cluster.heal()?;
    Ok(spread(&times).context("no commit")?.median)
}

/// How long writes pause after a host or network failure of the relay.
pub fn silent_loss_of_relay(cluster: &Cluster) -> Result<f64> {
    prepare(cluster)?;
    let oracle = Oracle::start(cluster, Load::measured())?;
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let lost = Instant::now();
    cluster.silence(RELAY)?;
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let outage = oracle.stop()?.outage(lost);
    cluster.heal()?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    Ok(ms(outage))
}

/// Evicts the leader's site, which then writes in isolation. Measures from the link's recovery until both its nodes are rewound.
pub fn return_of_lost_site(cluster: &Cluster) -> Result<f64> {
    prepare(cluster)?;
    let (north, south): (Vec<&Node>, Vec<&Node>) = cluster.nodes().iter().partition(|node| node.id < RELAY);
    for (near, far) in north.iter().flat_map(|near| south.iter().map(move |far| (near, far))) {
        cluster.network()?.cut(near.id, far.id)?;
    }
    north.iter().try_for_each(|node| node.kill_all())?;
    south[0].wait_biha_value(
        "the loss",
        "SELECT count(*) FROM biha.status_v WHERE online",
        "2",
        LONG_ENOUGH,
    )?;
    let switch = |node: &Node, options: &[&str]| {
        run(node.runner.command(&cluster.bihactl).args(["switchover", "-D"]).arg(&node.data).args(options))
    };
    switch(south[0], &["--to-site", "south", "--force", "--reason", "benchmark"])?;
    north.iter().try_for_each(|node| node.start_unawaited())?;
    let rival = wait_until("a leader at the lost site", LONG_ENOUGH, || cluster.leader_among(&north))?;
    rival.biha("SELECT biha.set_sync_sites(0)")?;
    rival.query("CREATE TABLE only_north ()")?;
    let await_table = |count| {
        let tables = "SELECT count(*) FROM pg_class WHERE relname = 'only_north'";
        north.iter().try_for_each(|node| node.wait_value("the lost site's table", tables, count, LONG_ENOUGH))
    };
    await_table("1")?;
    let healed = Instant::now();
    cluster.heal()?;
    await_table("0")?;
    let time = healed.elapsed();
    // The next run begins with the votes at the same site.
    wait_until("the votes to move back", LONG_ENOUGH, || switch(south[0], &["--to-site", "north"]))?;
    Ok(ms(time))
}
