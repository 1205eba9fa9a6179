//! At the other site one member receives WAL from the leader, and the others from it, whoever leads and whatever fails.

use biha_core::*;

use super::sim::{Cluster, Rng};
use super::two_sites::*;

/// The members of the other site that receive from the leader.
fn over_the_line(cluster: &Cluster, leader: NodeId) -> Vec<NodeId> {
    let is_far = |id: &NodeId| cluster.net.line.0.contains(id) != cluster.net.line.0.contains(&leader);
    let far = cluster.ids().into_iter().filter(is_far);
    far.filter(|id| cluster.host(*id).server.receiver == Some(leader)).collect()
}

/// Waits until all follow and the line carries WAL once. Returns the leader and the relay.
fn await_cascade(cluster: &mut Cluster) -> Result<(NodeId, NodeId), String> {
    let is_there = |cluster: &Cluster, id| all_follow(cluster, id) && over_the_line(cluster, id).len() == 1;
    wait(cluster, "a cascade", is_there).map(|leader| (leader, over_the_line(cluster, leader)[0]))
}

fn cluster_with_faults(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let b_votes = rng.one_in(2);
    let mut config = layout(3, if b_votes { 3 } else { 2 + rng.below(3) }, b_votes);
    if rng.one_in(2) {
        config.settings.sync_standbys = (config.voters().count() - config.nquorum()) as u32;
    }
    let mut cluster = start(seed, &config, rng.below(30));
    cluster.checks.lossless = config.lossless().0;
    for _ in 0..4 {
        let (leader, relay) = await_cascade(&mut cluster)?;
        // What the leader has written last may reach one site only, before it is lost.
        if rng.one_in(2) {
            cut_one_way(&mut cluster, &[leader], &nodes_at(&config, config.site_of(leader)));
        }
        write(&mut cluster, rng.below(100));
        for _ in 0..1 + rng.below(2) {
            let any = rng.pick(&cluster.ids());
            let hit = rng.pick(&[leader, relay, any]);
            crash(&mut cluster, &mut rng, hit);
        }
        cluster.run(rng.below(5000));
        mend(&mut cluster);
    }
    await_cascade(&mut cluster).map(drop)
}

#[test]
fn the_line_carries_wal_once_whatever_fails() {
    run_all(150, cluster_with_faults);
}

/// The relay is gone without a word, or it answers and gets no WAL.
#[test]
fn a_lost_source_is_replaced_within_an_election_timeout() {
    for answers in [false, true] {
        let config = layout(3, 3, false);
        let mut cluster = start(1, &config, 20);
        let (leader, relay) = await_cascade(&mut cluster).unwrap();
        match answers {
            true => cluster.net.cut_wal(leader, relay),
            false => cluster.kill_host(relay),
        }
        let end = cluster.now + config.settings.election_timeout();
        let commit = cluster.commit(leader).unwrap();
        let all_have_it = |cluster: &Cluster| {
            cluster.hosts.values().all(|host| host.id == relay || host.server.log.has_commit(commit))
        };
        cluster.run(100);
        assert!(!all_have_it(&cluster), "they had another source");
        assert!(cluster.run_until(end, all_have_it), "they have no other source");
    }
}

/// The near standbys answer but get no WAL. Then commits need the voter below the relay.
#[test]
fn commits_do_not_wait_for_ever_beside_a_voter_below_the_relay() {
    let mut config = layout(3, 2, true);
    config.settings.sync_standbys = 2;
    let mut cluster = start(1, &config, 20);
    let (leader, _) = await_cascade(&mut cluster).unwrap();
    nodes_at(&config, "a").into_iter().for_each(|id| cluster.net.cut_wal(leader, id));
    write(&mut cluster, 100);
    assert_eq!(cluster.checks.commits(), 0);
    write(&mut cluster, config.settings.election_timeout());
    assert!(cluster.checks.commits() > 0);
}

#[test]
fn where_two_leaders_are_possible_all_receive_from_their_own() {
    let mut config = layout(2, 2, false);
    config.settings.nquorum = Some(1);
    let mut cluster = start(1, &config, 20);
    cluster.checks.two_leaders = true;
    let leader = wait(&mut cluster, "all to follow", all_follow).unwrap();
    cluster.run(5000);
    assert_eq!(over_the_line(&cluster, leader), nodes_at(&config, "b"));
}
