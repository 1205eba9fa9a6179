//! `max_replay_lag` counts only followers that could lead, elects a fast follower, and loses no commit by that preference.

use biha_core::*;

use super::fault::Fault;
use super::run::{Plan, relaxed};
use super::sim::{Cluster, Rng};
use super::two_sites::*;

pub const BOUND: Millis = 2000;
const RATE: u64 = 10 << 20;

pub fn report(cluster: &mut Cluster, id: NodeId, seconds: u64) {
    cluster.step(
        id,
        Input::Replay(ReplayReport { backlog: seconds * RATE, rate: WalRate::new(RATE), is_held: false }),
    );
}

fn write_rate(cluster: &Cluster, leader: NodeId) -> Option<u64> {
    let node = cluster.host(leader).controller.as_ref()?;
    node.replay_outlook().write_rate(&node.config().settings).map(u64::from)
}

#[test]
fn safety_of_elections_that_prefer_fast_followers() {
    for plan in [Plan::default(), Plan { lossless: true, ..Plan::default() }, relaxed()] {
        super::many(40, &Plan { more: Some(Fault::ReplayLag), ..plan });
    }
}

#[test]
fn the_follower_within_the_bound_is_elected_at_every_level() {
    run_all(90, |seed| {
        let mut rng = Rng::new(seed);
        let level = [Level::Async, Level::Node, Level::Site][seed as usize % 3];
        let mut config = layout(3, 2, rng.one_in(2));
        config.settings.max_replay_lag = Some(BOUND);
        config.settings.choose_durability(level, WhenUnavailable::Wait);
        config.derive_standbys();
        let mut cluster = start(seed, &config, seed % 30);
        cluster.checks.lossless = level != Level::Async;
        let old = wait(&mut cluster, "all to follow", all_follow)?;
        let (electable, others): (Vec<_>, Vec<_>) = cluster
            .ids()
            .into_iter()
            .filter(|id| *id != old)
            .partition(|id| config.members[id].is_electable());
        let fast = rng.pick(&electable);
        others.iter().for_each(|id| report(&mut cluster, *id, 0));
        electable.iter().for_each(|id| report(&mut cluster, *id, if *id == fast { 1 } else { 60 }));
        write(&mut cluster, 3000);
        assert_eq!(write_rate(&cluster, old), Some(RATE), "SEED={seed}");

        // The slow followers get commits that the fast follower lacks.
        let source = cluster.host(fast).server.receiver.ok_or("no stream")?;
        cluster.net.cut_wal(source, fast);
        write(&mut cluster, 50);
        if rng.one_in(2) {
            cluster.kill_host(old)
        } else {
            cluster.kill_postmaster(old)
        }
        cluster.heal();
        let new = wait(&mut cluster, "the next leader", |_, leader| leader != old)?;
        if new == fast { Ok(()) } else { Err(format!("node {new} leads instead of node {fast}")) }
    });
}

#[test]
fn an_absent_follower_does_not_slow_writers() {
    run_all(5, |seed| {
        let mut config = layout(3, 0, false);
        config.settings.max_replay_lag = Some(BOUND);
        let mut cluster = start(seed, &config, 0);
        let leader = wait(&mut cluster, "all to follow", all_follow)?;
        let slow = NodeId(leader.0 % 3 + 1);
        report(&mut cluster, slow, 60);
        wait(&mut cluster, "the limit", |cluster, leader| write_rate(cluster, leader) == Some(RATE / 4))?;
        cluster.kill_host(slow);
        wait(&mut cluster, "its end", |cluster, leader| write_rate(cluster, leader).is_none()).map(drop)
    });
}
