//! What the tests of clusters at two sites have in common. The sites are "a" and "b".

use std::ops::Range;

use biha_core::*;

use super::sim::{Cluster, Rng, ServerMode, member};

/// So long may it take until all is well again after the last fault, in ms.
const LIMIT: Millis = 30_000;

/// The seeds to run: so many, unless the environment says otherwise.
fn seeds(usual: u64) -> Range<u64> {
    super::number("SEED").map_or(0..super::number("SEEDS").unwrap_or(usual), |seed| seed..seed + 1)
}

/// So many nodes at each site. Those at "a" have the lower numbers, and votes.
pub fn layout(a: u64, b: u64, b_votes: bool) -> ClusterConfig {
    let node = |id: u64| {
        let site = if id <= a { "a" } else { "b" }.to_owned();
        (NodeId(id as u32), Member { site, can_vote: id <= a || b_votes, ..member(Mode::Regular, -1) })
    };
    ClusterConfig { members: (1..=a + b).map(node).collect(), ..ClusterConfig::default() }
}

pub fn add_referee(config: &mut ClusterConfig, mode: Mode, site: &str) {
    let id = NodeId(config.members.len() as u32 + 1);
    config.members.insert(id, Member { site: site.to_owned(), ..member(mode, -1) });
}

pub fn nodes_at(config: &ClusterConfig, site: &str) -> Vec<NodeId> {
    config.members.keys().copied().filter(|id| config.site_of(*id) == site).collect()
}

/// Starts all nodes. Everything takes `line` ms longer between "b" and the others.
pub fn start(seed: u64, config: &ClusterConfig, line: Millis) -> Cluster {
    let mut cluster = Cluster::new(seed);
    cluster.tracing = super::number("SEED").is_some();
    cluster.trace_messages = super::traced_messages();
    cluster.net.line = (nodes_at(config, "b").into_iter().collect(), line);
    let options = Options { autorewind: true, autoreclone: false, trust_refused: false };
    for id in config.members.keys() {
        cluster.add_host(*id, config.clone(), options);
        cluster.boot(*id);
    }
    cluster
}

pub fn leader(cluster: &Cluster) -> Option<NodeId> {
    cluster.hosts.values().find(|host| host.gate_open(cluster.now)).map(|host| host.id)
}

/// Do all others stream that receive WAL, and have they all that this leader has?
pub fn all_follow(cluster: &Cluster, leader: NodeId) -> bool {
    let leader = cluster.host(leader);
    let is_referee = |id| leader.disk.config.members.get(&id).is_some_and(|m| m.mode == Mode::Referee);
    let mut others = cluster.hosts.values().filter(|host| host.id != leader.id && !is_referee(host.id));
    others.all(|host| host.server.streaming && host.server.log.end() == leader.server.log.end())
}

/// Runs until a node takes writes of which this is true, and returns it. Fails also if a rule was broken.
pub fn wait(
    cluster: &mut Cluster,
    what: &str,
    holds: impl Fn(&Cluster, NodeId) -> bool,
) -> Result<NodeId, String> {
    let found = |cluster: &Cluster| {
        let open = cluster.hosts.values().filter(|host| host.gate_open(cluster.now));
        open.map(|host| host.id).find(|id| holds(cluster, *id))
    };
    cluster.run_until(cluster.now + LIMIT, |cluster| found(cluster).is_some());
    cluster.trace.drain(..).for_each(|line| println!("{line}"));
    match cluster.checks.violations.first() {
        Some(violation) => Err(violation.clone()),
        None => found(cluster).ok_or_else(|| format!("waited in vain for {what}")),
    }
}

/// For so many ms, clients commit at every node that lets them.
pub fn write(cluster: &mut Cluster, ms: Millis) {
    for _ in 0..ms / 5 {
        for id in cluster.ids() {
            let _ = cluster.commit(id);
        }
        cluster.run(5);
    }
}

/// Nothing passes from these nodes to those.
pub fn cut_one_way(cluster: &mut Cluster, from: &[NodeId], to: &[NodeId]) {
    from.iter().for_each(|one| to.iter().for_each(|other| cluster.net.cut(*one, *other)));
}

pub fn cut(cluster: &mut Cluster, one: &[NodeId], other: &[NodeId]) {
    cut_one_way(cluster, one, other);
    cut_one_way(cluster, other, one);
}

/// Cuts the line in one direction, in the other one, or in both.
pub fn cut_somehow(cluster: &mut Cluster, rng: &mut Rng, one: &[NodeId], other: &[NodeId]) {
    match rng.below(3) {
        0 => cut_one_way(cluster, one, other),
        1 => cut_one_way(cluster, other, one),
        _ => cut(cluster, one, other),
    }
}

/// Kills a node's host, its postmaster or its controller.
pub fn crash(cluster: &mut Cluster, rng: &mut Rng, id: NodeId) {
    match rng.below(3) {
        0 => cluster.kill_host(id),
        1 => cluster.kill_postmaster(id),
        _ => cluster.kill_controller(id),
    }
}

/// Starts the hosts that are down.
pub fn power_on(cluster: &mut Cluster) {
    for id in cluster.ids() {
        let host = cluster.host(id);
        if host.stopped && host.server.mode == ServerMode::Down {
            cluster.boot(id);
        }
    }
}

/// Mends all links, and starts the hosts that are down.
pub fn mend(cluster: &mut Cluster) {
    cluster.heal();
    power_on(cluster);
}

/// Runs these seeds, and panics at the first one that fails.
pub fn run_all(usual: u64, run: impl Fn(u64) -> Result<(), String>) {
    let survey = super::number("SURVEY").is_some();
    for seed in seeds(usual) {
        match run(seed) {
            Err(text) if survey => println!("SEED={seed}: {text}"),
            result => result.unwrap_or_else(|text| panic!("SEED={seed}: {text}")),
        }
    }
}
