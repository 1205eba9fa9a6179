//! A site is given up and comes back, its power before the line or after it. Whatever both sides have done meanwhile, in the end the
//! operator's side leads, and the old site follows it without votes and without a new copy.

use biha_core::*;

use super::sim::{Cluster, Rng, Rule};
use super::two_sites::*;

/// Restarts and switchovers, within each of these sides, while clients write wherever they can.
fn unrest(cluster: &mut Cluster, rng: &mut Rng, sides: &[&[NodeId]], pause: Millis) {
    for _ in 0..rng.below(6) {
        let side = rng.pick(sides);
        let (id, target) = (rng.pick(side), rng.pick(side));
        match rng.below(3) {
            0 => cluster.kill_controller(id),
            1 => {
                cluster.kill_host(id);
                cluster.run(rng.below(pause));
                cluster.boot(id);
            }
            _ => cluster.step(id, Input::Command(cluster.now, Command::SetLeader(target))),
        }
        cluster.run(rng.below(pause));
        write(cluster, 20);
    }
}

fn comes_back(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let b_votes = rng.one_in(2);
    let mut config = layout(3, 1 + rng.below(3), b_votes);
    let sync_sites = rng.below(2) as u32;
    (config.settings.sync_sites, config.settings.sync_sites_now) = (sync_sites, sync_sites);
    if !b_votes && rng.one_in(2) {
        config.settings.voting_site = "a".to_owned();
    }
    let (a, b) = (nodes_at(&config, "a"), nodes_at(&config, "b"));
    let mut cluster = start(seed, &config, rng.below(50));
    // Both sides may take writes and change their configurations. But no term and no timeline has two leaders.
    cluster.checks.expected = vec![Rule::S2, Rule::S6, Rule::LastLeader];
    let first = wait(&mut cluster, "all to follow", all_follow)?;
    cluster.step(first, Input::Command(1, Command::SetLeader(rng.pick(&cluster.ids()))));
    cluster.run(3000);
    b.iter().filter(|_| rng.one_in(2)).for_each(|id| cluster.net.cut_wal(b[0], *id));
    write(&mut cluster, 300);

    cut(&mut cluster, &a, &b);
    write(&mut cluster, rng.below(100));
    a.iter().for_each(|id| cluster.kill_host(*id));
    cluster.run(5000);
    cluster.heal();
    cut(&mut cluster, &a, &b);
    let force = Command::ForceQuorum(b.iter().copied().collect(), "fire".to_owned());
    cluster.step(rng.pick(&b), Input::Command(2, force));
    let chosen = wait(&mut cluster, "the operator's side to lead", |_, _| true)?;
    if let Some(lost) = cluster.lost_commit(chosen, |_| sync_sites > 0) {
        return Err(format!("node {chosen} lacks the acknowledged commit {lost}"));
    }

    if rng.one_in(3) {
        cluster.heal();
        unrest(&mut cluster, &mut rng, &[&b], 6000);
    } else {
        power_on(&mut cluster);
        cluster.run(rng.below(15_000));
        unrest(&mut cluster, &mut rng, &[&a, &b], 6000);
        cluster.heal();
        cut_somehow(&mut cluster, &mut rng, &a, &b);
        cluster.run(rng.below(6000));
    }
    mend(&mut cluster);
    unrest(&mut cluster, &mut rng, &[&a, &b], 300);
    wait(&mut cluster, "the old site to follow", |cluster, leader| {
        let config = &cluster.host(leader).disk.config;
        let has_joined =
            |id| config.members.get(id).is_some_and(|member| !member.joining && !member.can_vote);
        b.contains(&leader)
            && a.iter().all(has_joined)
            && config.given_up.is_empty()
            && config.settings.sync_sites_now == sync_sites
            && all_follow(cluster, leader)
    })
    .map(drop)
}

#[test]
fn the_old_site_becomes_the_standby_site() {
    run_all(150, comes_back);
}
