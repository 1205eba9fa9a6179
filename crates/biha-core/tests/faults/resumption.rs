//! Commits resume without an operator if most members run and one of them has every acknowledged commit. This is checked for every
//! shape of up to five members, every level, and every sequence of two faults and one operation. If the operation starts a member, a
//! third fault and another start follow. The forecast of each fault must be right.
//!
//! `CASE=text` runs only the sequences whose names begin so, and `SEED=1` prints their traces.

use biha_core::*;

use super::sim::{Cluster, member};
use super::two_sites::{add_referee, all_follow, layout, start, wait};

/// Commits that have not resumed after so many ms are taken to wait for good. A node that starts may wait five election timeouts for others.
const RESUME_TIMEOUT: Millis = 15_000;
/// After so many ms, the leader has adapted the configuration to a fault.
const ADAPTATION: Millis = 4000;
const NEW_NODE: NodeId = NodeId(9);
/// Clients commit once in so many ms.
const PACE: Millis = 250;

#[derive(Clone, Copy, Debug)]
enum Step {
    HostLost(NodeId),
    Stopped(NodeId),
    Operation(Operation),
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Start(NodeId),
    Remove(NodeId),
    Add,
    SwitchOver,
}

fn shape(nodes: u32, referee: Option<Mode>) -> ClusterConfig {
    let members = (1..=nodes).map(|id| (NodeId(id), member(Mode::Regular, -1))).collect();
    let mut config = ClusterConfig { members, ..ClusterConfig::default() };
    if let Some(mode) = referee {
        add_referee(&mut config, mode, "");
    }
    config
}

/// Lets clients commit until the cluster has adapted to the last event, and returns whether commits are acknowledged then.
fn commits_resume(cluster: &mut Cluster) -> bool {
    for round in 0..RESUME_TIMEOUT / PACE {
        let before = cluster.checks.commits();
        for id in cluster.ids() {
            let _ = cluster.commit(id);
        }
        cluster.run(PACE);
        if round * PACE >= ADAPTATION && cluster.checks.commits() > before {
            return true;
        }
    }
    false
}

fn leader(cluster: &Cluster) -> Option<&Node> {
    let mut nodes = cluster.hosts.values().filter_map(|host| host.controller.as_ref());
    nodes.find(|node| node.state().is_leader())
}

/// What the leader says about the loss of this member: whether writes would continue.
fn forecast(cluster: &Cluster, lost: NodeId) -> Option<Loss> {
    let leader = leader(cluster)?;
    let view = leader.view();
    let heard = |member: &MemberView| Heard {
        id: member.id,
        state: member.state,
        position: member.position,
        standing: Standing::Trusted,
        is_slow: false,
        confirms: member.state != NodeState::NodeError,
    };
    let heard: Vec<Heard> = view.members.iter().map(heard).collect();
    let impairment = view.relies_on_referees.then_some(Impairment::OnlyReferees);
    leader.config().losses(&heard, impairment).into_iter().find(|(id, _)| *id == lost).map(|(_, loss)| loss)
}

/// Whether the rule promises that commits resume. It is judged by the hosts and their WAL, and not by the votes of the moment.
fn must_resume(cluster: &Cluster) -> bool {
    let configs = cluster.hosts.values().map(|host| &host.disk.config);
    let config = configs.max_by_key(|config| config.version).unwrap();
    // A node that was added without a quorum has never voted.
    let members = config.members.iter().filter(|(id, member)| **id != NEW_NODE || !member.joining);
    let running: Vec<(&NodeId, &Member)> =
        members.clone().filter(|(id, _)| cluster.host(**id).controller.is_some()).collect();
    let with_wal: Vec<NodeId> =
        running.iter().filter(|(_, member)| member.mode != Mode::Referee).map(|(id, _)| **id).collect();
    let has_data_node = running.iter().any(|(_, member)| member.mode == Mode::Regular);
    let has_all_commits = with_wal.iter().any(|id| cluster.lost_commit(*id, |_| true).is_none());
    let is_strict = config.settings.when_unavailable() == WhenUnavailable::Wait;
    let has_standbys = !is_strict || with_wal.len() > config.settings.sync_standbys as usize;
    2 * running.len() > members.count() && has_data_node && has_all_commits && has_standbys
}

fn expect_rule(cluster: &mut Cluster, after: &str) -> Result<bool, String> {
    let is_promised = must_resume(cluster);
    let resumes = commits_resume(cluster);
    cluster.trace.drain(..).for_each(|line| println!("{line}"));
    match cluster.checks.violations.first() {
        Some(violation) => Err(violation.clone()),
        None if is_promised && must_resume(cluster) && !resumes => {
            Err(format!("commits do not resume after {after}"))
        }
        None => Ok(resumes),
    }
}

fn operate(cluster: &mut Cluster, operation: Operation) {
    let leader = leader(cluster).map(|node| node.hard().node);
    let command = match (operation, leader) {
        (Operation::Start(id), _) => return cluster.boot(id),
        (_, None) => return,
        (Operation::Remove(id), _) => Command::RemoveNode(id),
        (Operation::SwitchOver, Some(leader)) => {
            let follows = |id: &NodeId| cluster.host(*id).state() == Some(NodeState::Follower);
            Command::SetLeader(cluster.ids().into_iter().find(follows).unwrap_or(leader))
        }
        (Operation::Add, Some(_)) => Command::AddNode(NEW_NODE, member(Mode::Regular, -1)),
    };
    let Some(leader) = leader else { return };
    cluster.step(leader, Input::Command(1, command));
    cluster.run(PACE);
    let source = cluster.host(leader);
    if source.disk.config.members.contains_key(&NEW_NODE) {
        let (config, options) = (source.disk.config.clone(), source.options);
        cluster.add_host(NEW_NODE, config, options);
        cluster.renew(NEW_NODE, leader);
        cluster.boot(NEW_NODE);
    }
}

fn run(config: &ClusterConfig, steps: &[Step]) -> Result<(), String> {
    let mut cluster = start(1, config, 0);
    cluster.checks.lossless = true;
    wait(&mut cluster, "all to follow", all_follow)?;
    let mut writes = expect_rule(&mut cluster, "the start")?;
    for step in steps {
        let mut expected = None;
        match *step {
            Step::HostLost(id) => {
                expected = forecast(&cluster, id).filter(|_| writes);
                cluster.kill_host(id);
            }
            Step::Stopped(id) => {
                expected = forecast(&cluster, id).filter(|_| writes);
                cluster.stop(id);
            }
            Step::Operation(operation) => operate(&mut cluster, operation),
        }
        cluster.run(PACE);
        let must_write = writes && matches!(step, Step::Operation(_));
        writes = expect_rule(&mut cluster, &format!("{step:?}"))?;
        if must_write && !writes {
            return Err(format!("{step:?} has stopped commits"));
        }
        if let Some(forecast) = expected.filter(|forecast| forecast.writes != writes) {
            return Err(format!("the forecast of {step:?} is wrong: {}", forecast.text));
        }
    }
    Ok(())
}

/// The sequences in which these two members fail. `third` are the members that may fail after one of the two has returned.
fn sequences(first: NodeId, second: NodeId, third: &[NodeId]) -> Vec<Vec<Step>> {
    let start = |id| Step::Operation(Operation::Start(id));
    let mut all = Vec::new();
    for faults in
        [[Step::HostLost(first), Step::Stopped(second)], [Step::Stopped(first), Step::HostLost(second)]]
    {
        let others = [Operation::Remove(first), Operation::Add, Operation::SwitchOver].map(Step::Operation);
        for operation in others.into_iter().chain([start(first), start(second)]) {
            all.push([&faults[..], &[operation]].concat());
        }
        for third in third.iter().filter(|id| **id != first) {
            all.push([&faults[..], &[start(second), Step::HostLost(*third), start(first)]].concat());
        }
    }
    all
}

/// Runs all sequences, and reports all that fail. Followers beyond the second would only repeat the sequences of those.
fn enumerate(shapes: impl IntoIterator<Item = ClusterConfig>, level: Level) {
    let mut failures = Vec::new();
    for shape in shapes {
        let last = NodeId(shape.members.len() as u32);
        let ids: Vec<NodeId> = shape.members.keys().copied().filter(|id| id.0 <= 3 || *id == last).collect();
        let pairs = ids.iter().flat_map(|first| ids.iter().map(move |second| (*first, *second)));
        for (first, second) in pairs.filter(|(first, second)| first != second || ids.len() == 1) {
            for when in [WhenUnavailable::Continue, WhenUnavailable::Wait] {
                let mut config = shape.clone();
                config.settings.choose_durability(level, when);
                config.derive_standbys();
                let modes: Vec<Mode> = config.members.values().map(|member| member.mode).collect();
                for steps in sequences(first, second, &ids) {
                    let case = format!("{modes:?} {when:?} {steps:?}");
                    if std::env::var("CASE").is_ok_and(|wanted| !case.starts_with(&wanted)) {
                        continue;
                    }
                    failures.extend(run(&config, &steps).err().map(|why| format!("{case}: {why}")));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} sequences fail:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn commits_resume_without_a_referee() {
    enumerate((1..=5).map(|nodes| shape(nodes, None)), Level::Node);
}

#[test]
fn commits_resume_with_a_referee() {
    enumerate((2..=4).map(|nodes| shape(nodes, Some(Mode::Referee))), Level::Node);
}

#[test]
fn commits_resume_with_a_referee_with_wal() {
    enumerate((2..=4).map(|nodes| shape(nodes, Some(Mode::RefereeWithWal))), Level::Node);
}

#[test]
fn commits_resume_at_two_sites() {
    let with_referee = |nodes| {
        let mut config = layout(nodes, nodes, true);
        add_referee(&mut config, Mode::RefereeWithWal, "c");
        config
    };
    enumerate([1, 2].map(with_referee), Level::Site);
}

/// Loses the first `lost` followers, and lets the next `starved` ones answer without receiving WAL. A referee comes last.
fn starve(config: &ClusterConfig, lost: usize, starved: usize) -> Result<(), String> {
    let mut cluster = start(1, config, 0);
    cluster.checks.lossless = true;
    let leader = wait(&mut cluster, "all to follow", all_follow)?;
    expect_rule(&mut cluster, "the start")?;
    let followers: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let (lost, others) = followers.split_at(lost);
    lost.iter().for_each(|id| cluster.kill_host(*id));
    others[..starved].iter().for_each(|id| cluster.net.cut_wal(leader, *id));
    expect_rule(&mut cluster, "the faults")?;

    cluster.heal();
    lost.iter().for_each(|id| cluster.boot(*id));
    expect_rule(&mut cluster, "the end of the faults")?;
    cluster.kill_host(leader);
    expect_rule(&mut cluster, "the loss of the leader").map(drop)
}

#[test]
fn commits_resume_beside_followers_that_answer_and_receive_no_wal() {
    let mut failures = Vec::new();
    for referee in [None, Some(Mode::Referee), Some(Mode::RefereeWithWal)] {
        for nodes in 2..=5 - u32::from(referee.is_some()) {
            let mut config = shape(nodes, referee);
            config.settings.apply_default_level();
            config.derive_standbys();
            for lost in 0..=(config.members.len() - 1) / 2 {
                // Only the connection counts for a referee, whose agent replaces a receiver that writes nothing.
                for starved in 1..nodes as usize - lost {
                    let case = format!("{nodes} nodes, {referee:?}, {lost} lost, {starved} starved");
                    failures.extend(starve(&config, lost, starved).err().map(|why| format!("{case}: {why}")));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} cases fail:\n{}", failures.len(), failures.join("\n"));
}

/// Lets a node be elected from which no standby receives WAL. Returns whether it turns clients away before it accepts writes.
fn new_leader_turns_clients_away(when: WhenUnavailable) -> Result<bool, String> {
    let mut config = shape(3, None);
    config.settings.choose_durability(Level::Node, when);
    config.derive_standbys();
    let mut cluster = start(1, &config, 0);
    let old = wait(&mut cluster, "all to follow", all_follow)?;
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    cluster.net.cut_wal(others[0], others[1]);
    cluster.kill_host(old);
    let has_decided = |node: &Node| node.state() == NodeState::LeaderRw || !node.view().lease_renewable;
    cluster.run_until(cluster.now + RESUME_TIMEOUT, |cluster| leader(cluster).is_some_and(has_decided));
    let new = leader(&cluster).filter(|node| has_decided(node)).ok_or("clients wait without an end")?;
    Ok(!new.view().lease_renewable)
}

#[test]
fn clients_wait_for_a_new_leader_that_is_about_to_relax() {
    assert_eq!(new_leader_turns_clients_away(WhenUnavailable::Continue), Ok(false));
    assert_eq!(new_leader_turns_clients_away(WhenUnavailable::Wait), Ok(true));
}
