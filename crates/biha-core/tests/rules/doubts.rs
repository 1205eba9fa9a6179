//! Enumerates clusters of two to five nodes with data that are intact, damaged or absent. After a comparison, each leader in turn fails with
//! WAL that only it has, and each follower fails its verification. The simulation reports any copy that is overwritten on a doubt.

use crate::sim::Cluster;
use biha_core::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Copy {
    Intact,
    Damaged,
    Absent,
}

pub fn leader(cluster: &Cluster) -> Option<NodeId> {
    cluster.hosts.values().find(|host| host.state() == Some(NodeState::LeaderRw)).map(|host| host.id)
}

pub fn await_leader(cluster: &mut Cluster) -> Option<NodeId> {
    cluster.run_until(cluster.now + 30_000, |cluster| leader(cluster).is_some());
    leader(cluster)
}

/// Two nodes with data get a referee.
pub fn start(count: u32) -> Cluster {
    let member = |id| {
        let mode = if id > count { Mode::Referee } else { Mode::Regular };
        (NodeId(id), crate::sim::member(mode, -1))
    };
    let config =
        ClusterConfig { members: (1..=count.max(3)).map(member).collect(), ..ClusterConfig::default() };
    let mut cluster = Cluster::new(1);
    for id in config.members.keys() {
        cluster.add_host(
            *id,
            config.clone(),
            Options { autorewind: true, autoreclone: true, trust_refused: false },
        );
    }
    cluster.ids().into_iter().for_each(|id| cluster.boot(id));
    await_leader(&mut cluster).unwrap();
    cluster.run(1000);
    cluster
}

/// What a comparison finds if all damaged copies have the same damage, which is the worst case.
fn suspects(copies: &[(NodeId, Copy)]) -> Vec<(NodeId, Standing)> {
    let those = |wanted| Vec::from_iter(copies.iter().filter(|(_, copy)| *copy == wanted).map(|(id, _)| *id));
    let mut sides = [those(Copy::Intact), those(Copy::Damaged)];
    sides.sort_by_key(Vec::len);
    match sides[0].len() == sides[1].len() {
        true => sides.concat().into_iter().map(|id| (id, Standing::Disputed)).collect(),
        false => sides[0].iter().map(|id| (*id, Standing::Differs)).collect(),
    }
}

/// Returns how many rewinds were postponed, and how many repairs were made.
fn run(copies: &[(NodeId, Copy)]) -> [usize; 2] {
    let mut cluster = start(copies.len() as u32);
    let absent = Vec::from_iter(copies.iter().filter(|(_, copy)| *copy == Copy::Absent).map(|(id, _)| *id));
    absent.iter().for_each(|id| cluster.kill_host(*id));
    cluster.run(5000);
    // Without a quorum there is no comparison.
    let Some(first) = leader(&cluster) else { return [0, 0] };
    cluster.compared(first, &suspects(copies), &[]);
    absent.iter().for_each(|id| cluster.boot(*id));
    cluster.run(5000);

    for round in 0..2 {
        let old = await_leader(&mut cluster).unwrap_or_else(|| panic!("{copies:?}: no leader"));
        let is_follower = |id: &NodeId| cluster.host(*id).state() == Some(NodeState::Follower);
        let best = cluster.ids().into_iter().filter(is_follower).map(|id| cluster.doubts.standing(id)).min();
        cluster.ids().into_iter().for_each(|to| cluster.net.cut_wal(old, to));
        cluster.commit(old).unwrap();
        cluster.kill_host(old);
        cluster.heal();
        let new = await_leader(&mut cluster);
        assert_eq!(
            new.map(|id| cluster.doubts.standing(id)),
            best,
            "{copies:?}: round {round}: a better node could lead"
        );
        cluster.boot(old);
        cluster.run(15_000);
    }
    let last = await_leader(&mut cluster).unwrap_or_else(|| panic!("{copies:?}: no leader"));
    for (id, _) in copies.iter().filter(|(id, _)| *id != last) {
        cluster.set_repair_check(*id, RepairCheck::Failed("block 7 differs".to_owned()));
        cluster.run(5000);
    }
    assert_eq!(cluster.checks.violations, Vec::<String>::new(), "{copies:?}");
    ["it is not rewound, because", "copied from"]
        .map(|words| cluster.trace.iter().filter(|line| line.contains(words)).count())
}

#[test]
fn no_copy_is_overwritten_on_a_doubt_and_the_best_node_leads() {
    let mut totals = [0, 0];
    for count in 2..=5 {
        for number in 0..3_usize.pow(count) {
            let copy = |at| [Copy::Intact, Copy::Damaged, Copy::Absent][number / 3_usize.pow(at) % 3];
            let counts = run(&Vec::from_iter((0..count).map(|at| (NodeId(at + 1), copy(at)))));
            totals = [totals[0] + counts[0], totals[1] + counts[1]];
        }
    }
    assert!(totals[0] > 10 && totals[1] > 100, "too few repairs were postponed or made: {totals:?}");
}
