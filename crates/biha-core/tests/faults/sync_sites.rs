//! With a copy of each commit at another site, no acknowledged commit is lost with the leader, or with its whole site.

use biha_core::*;

use super::sim::{Cluster, Mutation, Rng};
use super::two_sites::*;

/// Without one of the rules, so many seeds are enough to see the harm.
const WITHIN: u64 = 40;

/// Waits until all follow and commits wait for all that was set. Then clients write, and the last commits reach only some nodes.
fn write_unevenly(cluster: &mut Cluster, rng: &mut Rng) -> Result<NodeId, String> {
    let leader = wait(cluster, "full redundancy", |cluster, leader| {
        let ClusterConfig { settings, members, .. } = &cluster.host(leader).disk.config;
        let is_full = settings.sync_sites_now == 1 && !settings.is_relaxed();
        is_full && members.values().all(|member| !member.joining) && all_follow(cluster, leader)
    })?;
    write(cluster, 800);
    for id in cluster.ids() {
        if let Some(source) = cluster.host(id).server.receiver.filter(|_| rng.one_in(2)) {
            cluster.net.cut_wal(source, id);
        }
    }
    write(cluster, rng.below(200));
    Ok(leader)
}

/// Waits until another node than these leads, and has acknowledged a commit.
fn await_successor(cluster: &mut Cluster, lost: &[NodeId]) -> Result<(), String> {
    wait(cluster, "the next leader", |_, leader| !lost.contains(&leader))?;
    let before = cluster.checks.commits();
    for _ in 0..100 {
        write(cluster, 5);
        cluster.run(100);
        if cluster.checks.commits() > before {
            return Ok(());
        }
    }
    Err("the next leader acknowledges nothing".to_owned())
}

fn start_synchronous(seed: u64, config: &mut ClusterConfig, mutations: &[Mutation]) -> Cluster {
    (config.settings.sync_sites, config.settings.sync_sites_now) = (1, 1);
    let mut cluster = start(seed, config, seed % 50);
    cluster.checks.lossless = true;
    cluster.mutations = mutations.to_vec();
    cluster
}

/// Two sites and a referee in a third place. The site that leads is lost and comes back, and then the other one.
fn sites_are_lost_in_turn(seed: u64, mutations: &[Mutation]) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let nodes = 1 + rng.below(3);
    let mut config = layout(nodes, nodes, true);
    config.settings.sync_standbys = rng.below(nodes + 1) as u32;
    if rng.one_in(2) {
        add_referee(&mut config, Mode::RefereeWithWal, "c");
    } else {
        add_referee(&mut config, Mode::Referee, "");
        config.settings.sync_standbys_min = 0;
    }
    let mut cluster = start_synchronous(seed, &mut config, mutations);
    for _ in 0..2 {
        let leader = write_unevenly(&mut cluster, &mut rng)?;
        let (lost, left): (Vec<NodeId>, Vec<NodeId>) =
            config.members.keys().partition(|id| config.site_of(**id) == config.site_of(leader));
        cluster.heal();
        match rng.one_in(3) {
            true => lost.iter().for_each(|id| cluster.kill_host(*id)),
            false => cut_somehow(&mut cluster, &mut rng, &lost, &left),
        }
        write(&mut cluster, 100);
        await_successor(&mut cluster, &lost)?;
        mend(&mut cluster);
    }
    write_unevenly(&mut cluster, &mut rng).map(drop)
}

/// The leader alone is lost, and only the site without votes may have its last commits.
fn the_leader_is_lost(seed: u64, mutations: &[Mutation]) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut cluster = start_synchronous(seed, &mut layout(3, 1 + rng.below(3), false), mutations);
    let leader = write_unevenly(&mut cluster, &mut rng)?;
    match rng.one_in(2) {
        true => cluster.kill_host(leader),
        false => cluster.kill_postmaster(leader),
    }
    cluster.heal();
    await_successor(&mut cluster, &[leader])
}

/// Node 1 leads a cluster whose last node is alone at the other site. Only that one receives the last commits, and node 1 is lost.
fn lose_leader_ahead_of_its_site(seed: u64, config: &mut ClusterConfig) -> Result<(Cluster, NodeId), String> {
    let (first, far) = (NodeId(1), NodeId(config.members.len() as u32));
    let mut cluster = start_synchronous(seed, config, &[]);
    wait(&mut cluster, "all to follow node 1", |cluster, leader| {
        leader == first && all_follow(cluster, leader)
    })?;
    write(&mut cluster, 500);
    (2..far.0).for_each(|near| cluster.net.cut_wal(first, NodeId(near)));
    write(&mut cluster, 100);
    cluster.kill_postmaster(first);
    Ok((cluster, far))
}

#[test]
fn an_election_waits_for_a_fetch_that_takes_long() {
    run_all(20, |seed| {
        let (mut cluster, far) = lose_leader_ahead_of_its_site(seed, &mut layout(3, 1, false))?;
        for near in [NodeId(2), NodeId(3)] {
            cluster.order_delay.insert((near, "Fetch"), 20_000);
            cluster.net.cut_wal(far, near);
        }
        cluster.run(10_000);
        cluster.heal();
        await_successor(&mut cluster, &[NodeId(1)])
    });
}

#[test]
fn an_election_fetches_from_a_node_that_could_lead_but_does_not_stand() {
    run_all(20, |seed| {
        let (mut cluster, far) = lose_leader_ahead_of_its_site(seed, &mut layout(4, 1, true))?;
        // Its receiver does not stop, so it gets no further than the pre-vote.
        cluster.order_delay.insert((far, "StopReceiving"), 8000);
        await_successor(&mut cluster, &[NodeId(1)])
    });
}

#[test]
fn a_quorum_that_was_lost_for_a_while_waits_for_the_other_site_again() {
    run_all(20, |seed| {
        let (mut cluster, far) = lose_leader_ahead_of_its_site(seed, &mut layout(3, 1, false))?;
        cut(&mut cluster, &[far], &[NodeId(2), NodeId(3)]);
        cluster.run(1000);
        cut(&mut cluster, &[NodeId(2)], &[NodeId(3)]);
        cluster.run(10_000);
        cluster.heal();
        await_successor(&mut cluster, &[NodeId(1)])
    });
}

#[test]
fn an_election_does_not_wait_for_ever_for_wal_that_does_not_come() {
    run_all(20, |seed| {
        let (mut cluster, far) = lose_leader_ahead_of_its_site(seed, &mut layout(3, 1, false))?;
        cluster.checks.lossless = false;
        [NodeId(2), NodeId(3)].into_iter().for_each(|near| cluster.net.cut_wal(far, near));
        cluster.tracing = true;
        cluster.run(10_000);
        let is_said = cluster.trace.iter().any(|line| line.contains("WAL of node 4 could not be fetched"));
        cluster.trace.clear();
        wait(&mut cluster, "the next leader", |_, leader| leader != NodeId(1))?;
        is_said.then_some(()).ok_or_else(|| "the history does not tell of the loss".to_owned())
    });
}

/// The other site is behind when commits begin to wait for it. The leader may change meanwhile.
#[test]
fn no_loss_is_forecast_only_when_the_other_site_has_the_earlier_commits() {
    run_all(20, |seed| {
        let (mut rng, far) = (Rng::new(seed), NodeId(4));
        let mut cluster = start(seed, &layout(3, 1, false), seed % 50);
        let first = wait(&mut cluster, "all to follow", all_follow)?;
        (1..far.0).for_each(|near| cluster.net.cut_wal(NodeId(near), far));
        write(&mut cluster, 100);
        cluster.step(first, Input::Command(1, Command::Set(vec![Setting::SyncSites(1)])));
        cluster.run(rng.below(1000));
        if rng.one_in(2) {
            cluster.kill_controller(first);
        }
        let promises = |cluster: &Cluster| {
            let Some(node) = &cluster.host(far).controller else { return false };
            let heard = |member: &MemberView| Heard {
                confirms: true,
                id: member.id,
                state: member.state,
                position: member.position,
                standing: Standing::Trusted,
                is_slow: false,
            };
            let heard: Vec<Heard> = node.view().members.iter().map(heard).collect();
            node.config().site_losses(&heard, None)[0]
                .1
                .text
                .contains("another site has every acknowledged commit")
        };
        if cluster.run_until(cluster.now + 10_000, promises) {
            return Err("it is forecast while the other site gets no WAL".to_owned());
        }
        cluster.heal();
        wait(&mut cluster, "the forecast", |cluster, _| promises(cluster))?;
        cluster
            .lost_commit(far, |_| true)
            .map_or(Ok(()), |lost| Err(format!("the other site lacks commit {lost}")))
    });
}

/// The leader misses the other site while its lease still lasts, because it has heard the referee a little longer. No quorum learns that
/// it wants to go on alone, and the other site elects a leader.
#[test]
fn a_leader_goes_on_without_the_other_site_only_when_a_quorum_knows() {
    run_all(30, |seed| {
        let (mut rng, mut config) = (Rng::new(seed), layout(2, 2, true));
        add_referee(&mut config, Mode::Referee, "");
        config.settings.sync_standbys_min = 0;
        let mut cluster = start_synchronous(seed, &mut config, &[]);
        let leader = wait(&mut cluster, "all to follow", all_follow)?;
        let lost = nodes_at(&config, config.site_of(leader));
        let left = nodes_at(&config, if config.site_of(leader) == "a" { "b" } else { "a" });
        write(&mut cluster, 500);
        cut(&mut cluster, &lost, &left);
        write(&mut cluster, rng.below(1600));
        cut(&mut cluster, &lost, &[NodeId(5)]);
        write(&mut cluster, 2500);
        await_successor(&mut cluster, &lost)
    });
}

#[test]
fn a_referee_lets_either_site_go_on_without_loss() {
    run_all(60, |seed| sites_are_lost_in_turn(seed, &[]));
}

#[test]
fn an_election_fetches_what_only_the_other_site_has() {
    run_all(60, |seed| the_leader_is_lost(seed, &[]));
}

#[test]
fn commits_are_lost_without_either_rule() {
    let loses = |result: Result<(), String>| result.is_err_and(|text| text.starts_with("S3"));
    assert!((0..WITHIN).any(|seed| loses(sites_are_lost_in_turn(seed, &[Mutation::SitesNotAwaited]))));
    assert!((0..WITHIN).any(|seed| loses(the_leader_is_lost(seed, &[Mutation::CopiesUnheard]))));
}
