//! Enumerates the standings and situations of two and three nodes with data, and follows the remedy that the nodes print. Where the remedy
//! asks for a decision, each answer is tried. No step may be refused, and every path must end in a healthy cluster.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};

use biha_core::*;

use crate::doubts::{await_leader, leader, start};
use crate::sim::Cluster;

const STANDINGS: [Standing; 4] =
    [Standing::Trusted, Standing::Corrupt, Standing::Disputed, Standing::Differs];
/// No state needs more steps, so a longer path is a circle.
const MAX_STEPS: usize = 12;
/// The time in which the cluster finishes what a step has begun, in ms.
const STEP_TIME: Millis = 2500;
const DIFFERENCE: &str = "block 7 differs";

/// What a node other than the leader does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Situation {
    Follows,
    NotElectable,
    Offline,
    /// The verification of its repair has not finished, or has found the difference that its standing stands for.
    Repaired,
    /// It has led before, and has WAL that the leader lacks.
    Diverged,
}

const SITUATIONS: [Situation; 5] = [
    Situation::Follows,
    Situation::NotElectable,
    Situation::Offline,
    Situation::Repaired,
    Situation::Diverged,
];

#[derive(Clone, Debug)]
struct State {
    leader: Standing,
    followers: Vec<(Standing, Situation)>,
}

impl State {
    fn count(&self, wanted: Situation) -> usize {
        self.followers.iter().filter(|(_, situation)| *situation == wanted).count()
    }

    /// A leader needs a second vote, and only one node can have led before it.
    fn is_possible(&self) -> bool {
        let has_doubt = self.leader.is_in_doubt() || self.followers.iter().any(|(own, _)| own.is_in_doubt());
        let successors = self.followers.len() - self.count(Situation::Offline);
        has_doubt && self.count(Situation::Diverged) <= 1 && (successors > 0 || self.followers.len() == 1)
    }
}

fn all_states() -> Vec<State> {
    let followers: Vec<_> =
        STANDINGS.iter().flat_map(|own| SITUATIONS.map(|situation| (*own, situation))).collect();
    let mut states = Vec::new();
    for leader in STANDINGS {
        for (index, first) in followers.iter().enumerate() {
            states.push(State { leader, followers: vec![*first] });
            for second in &followers[index..] {
                states.push(State { leader, followers: vec![*first, *second] });
            }
        }
    }
    states.retain(State::is_possible);
    states
}

struct Operator {
    cluster: Cluster,
    /// The nodes with data: the first leader, and then the followers in the order of the state.
    nodes: Vec<NodeId>,
    /// The node whose data the operator finds to be the best.
    preferred: NodeId,
    has_decided: bool,
    requests: RequestId,
}

impl Operator {
    fn new(state: &State, preferred: usize) -> Result<Operator, String> {
        let count = state.followers.len() + 1;
        let mut cluster = start(count as u32);
        let first = leader(&cluster).unwrap();
        let diverged = state.followers.iter().position(|(_, situation)| *situation == Situation::Diverged);
        if diverged.is_some() {
            cluster.ids().into_iter().for_each(|to| cluster.net.cut_wal(first, to));
            cluster.commit(first).unwrap();
            cluster.kill_host(first);
            cluster.heal();
            await_leader(&mut cluster).unwrap();
            cluster.run(1000);
        }
        let leads = leader(&cluster).unwrap();
        let mut followers: Vec<NodeId> = (1..=count as u32).map(NodeId).filter(|id| *id != leads).collect();
        if let Some(index) = diverged {
            followers.retain(|id| *id != first);
            followers.insert(index, first);
        }
        let nodes = [vec![leads], followers].concat();
        let mut operator =
            Operator { cluster, preferred: nodes[preferred], nodes, has_decided: false, requests: 0 };
        operator.arrange(state)?;
        Ok(operator)
    }

    fn arrange(&mut self, state: &State) -> Result<(), String> {
        let leads = self.nodes[0];
        let followers: Vec<_> = self.nodes[1..].iter().copied().zip(state.followers.clone()).collect();
        let standings =
            followers.iter().map(|(id, (standing, _))| (*id, *standing)).chain([(leads, state.leader)]);
        let suspects: Vec<_> = standings.filter(|(_, standing)| standing.is_in_doubt()).collect();
        self.cluster.compared(leads, &suspects, &[]);
        // The former leader returns first, because the changes need its vote.
        for (id, _) in followers.iter().filter(|(_, (_, situation))| *situation == Situation::Diverged) {
            self.cluster.boot(*id);
            self.cluster.run(STEP_TIME);
        }
        for (id, (standing, situation)) in followers {
            match situation {
                Situation::Follows | Situation::Diverged => {}
                Situation::NotElectable => {
                    self.command(leads, Command::SetMember(id, MemberSetting::CanBeLeader(false)))?
                }
                Situation::Offline => self.cluster.kill_host(id),
                Situation::Repaired => {
                    let check = match standing {
                        Standing::Differs => RepairCheck::Failed(DIFFERENCE.to_owned()),
                        Standing::Disputed => RepairCheck::Undecided(DIFFERENCE.to_owned()),
                        _ => RepairCheck::Pending,
                    };
                    self.cluster.set_repair_check(id, check);
                }
            }
        }
        self.cluster.run(STEP_TIME);
        Ok(())
    }

    fn node(&self, id: NodeId) -> Option<&Node> {
        self.cluster.host(id).controller.as_ref()
    }

    fn leader(&mut self) -> Result<NodeId, String> {
        await_leader(&mut self.cluster).ok_or_else(|| "no node leads".to_owned())
    }

    fn command(&mut self, at: NodeId, command: Command) -> Result<(), String> {
        self.requests += 1;
        let request = self.requests;
        let reply =
            |cluster: &Cluster| cluster.host(at).replies.iter().find(|(id, _)| *id == request).cloned();
        self.cluster.step(at, Input::Command(request, command.clone()));
        self.cluster.run_until(self.cluster.now + STEP_TIME, |cluster| reply(cluster).is_some());
        match reply(&self.cluster) {
            Some((_, Err(error))) => Err(format!("node {at} has refused {command:?}: {error}")),
            // A leader that hands over restarts before it can answer.
            _ => Ok(()),
        }
    }

    fn declare_intact(&mut self, id: NodeId) -> Result<(), String> {
        let at = self.leader()?;
        self.cluster.step(at, Input::Doubts(DoubtChange::DeclareIntact(id)));
        Ok(())
    }

    /// `biha.reclone_follower()` also refuses if the leader needs the node's vote.
    fn reclone(&mut self, target: NodeId) -> Result<(), String> {
        let members = self.cluster.ids();
        let remaining = members.iter().filter(|id| **id != target && self.node(**id).is_some()).count();
        if 2 * remaining <= members.len() {
            return Err(format!("writes would stop during the re-clone of node {target}"));
        }
        self.command(target, Command::RecloneFollower)
    }

    fn reset_error(&mut self, id: NodeId) -> Result<(), String> {
        self.command(id, Command::ResetNodeError)?;
        self.cluster.host_mut(id).repair_check = RepairCheck::accepted_by_operator();
        Ok(())
    }

    fn pass_verification(&mut self, id: NodeId) {
        self.cluster.set_repair_check(id, RepairCheck::Passed("all".to_owned()));
    }

    /// A comparison in which the trusted nodes and the intact node are equal, and every other node has its own difference.
    fn compare(&mut self, intact: NodeId) -> Result<(), String> {
        let is_current = |id: &NodeId| {
            matches!(self.cluster.host(*id).state(), Some(NodeState::Follower | NodeState::LeaderRw))
        };
        let standing = |id: NodeId| self.cluster.doubts.standing(id);
        let compared: Vec<NodeId> = self.nodes.iter().copied().filter(is_current).collect();
        let (mut equal, others): (Vec<NodeId>, Vec<NodeId>) =
            compared.into_iter().partition(|id| *id == intact || !standing(*id).is_in_doubt());
        let (corrupt, mut different): (Vec<NodeId>, Vec<NodeId>) =
            others.into_iter().partition(|id| standing(*id) == Standing::Corrupt);
        let mut verdict = Standing::Differs;
        if equal.len() <= different.len() {
            different.append(&mut equal);
            verdict = Standing::Disputed;
        }
        let mut suspects: Vec<_> = corrupt.into_iter().map(|id| (id, Standing::Corrupt)).collect();
        suspects.extend(different.into_iter().map(|id| (id, verdict)));
        let at = self.leader()?;
        self.cluster.compared(at, &suspects, &equal);
        Ok(())
    }

    /// The answer to a question that offers these nodes.
    fn decide(&mut self, offered: &[NodeId]) -> NodeId {
        self.has_decided = true;
        if !offered.contains(&self.preferred) {
            self.preferred = offered[0];
        }
        self.preferred
    }

    fn follow(&mut self, remedy: &DoubtRemedy) -> Result<(), String> {
        let leads = self.leader()?;
        match *remedy {
            DoubtRemedy::RestoreLeader => {
                return Err("the remedy asks for a leader, although one leads".to_owned());
            }
            DoubtRemedy::Start(id) => self.cluster.boot(id),
            DoubtRemedy::AwaitVerification(id) => self.pass_verification(id),
            DoubtRemedy::Compare => {
                self.has_decided = true;
                self.compare(self.preferred)?;
            }
            DoubtRemedy::RepairPages { node, has_witness: true } => self.compare(node)?,
            DoubtRemedy::RepairPages { node, has_witness: false } => self.declare_intact(node)?,
            DoubtRemedy::Reclone(id) => self.reclone(id)?,
            DoubtRemedy::SwitchOver(id) => self.command(leads, Command::SetLeader(id))?,
            DoubtRemedy::MakeElectable(id) => {
                self.command(leads, Command::SetMember(id, MemberSetting::CanBeLeader(true)))?
            }
            DoubtRemedy::ResetError { intact, .. } => self.reset_error(intact)?,
            DoubtRemedy::DecideDispute(ref offered) | DoubtRemedy::ChooseCopy(ref offered) => {
                let intact = self.decide(offered);
                self.declare_intact(intact)?;
            }
            DoubtRemedy::KeepOrReclone(id) => match self.decide(&[leads, id]) == id {
                true => self.declare_intact(id)?,
                false => self.reclone(id)?,
            },
            DoubtRemedy::ChooseHistory { leader, .. } => {
                self.preferred = leader;
                self.declare_intact(leader)?;
            }
        }
        Ok(())
    }

    /// The remedy, which all running members must agree on.
    fn remedy(&self) -> Result<Option<DoubtRemedy>, String> {
        let running = self.cluster.ids().into_iter().filter_map(|id| self.node(id));
        let mut remedies: Vec<_> = running.map(Node::doubt_remedy).collect();
        remedies.dedup();
        match remedies.len() {
            1 => Ok(remedies.remove(0)),
            _ => Err(format!("the nodes print different remedies: {remedies:?}")),
        }
    }

    /// Solves the problems that are no doubts, as their own remedies say.
    fn finish(&mut self) -> Result<(), String> {
        for id in self.nodes.clone() {
            match self.cluster.host(id).state() {
                None => self.cluster.boot(id),
                Some(NodeState::NodeError) => self.reset_error(id)?,
                Some(_) => {}
            }
        }
        let is_healthy = |cluster: &Cluster| {
            let mut states = self.nodes.iter().map(|id| cluster.host(*id).state());
            states.all(|state| matches!(state, Some(NodeState::Follower | NodeState::LeaderRw)))
        };
        if !self.cluster.run_until(self.cluster.now + 30_000, is_healthy) {
            return Err("no node is in doubt, but a node does not follow".to_owned());
        }
        self.cluster.checks.violations.first().cloned().map_or(Ok(()), Err)
    }

    /// Follows the remedies, and adds each to `path`.
    fn run(&mut self, path: &mut Vec<DoubtRemedy>) -> Result<(), String> {
        while let Some(remedy) = self.remedy()? {
            path.push(remedy.clone());
            if path.len() > MAX_STEPS {
                return Err("the remedies form a circle".to_owned());
            }
            self.follow(&remedy)?;
            self.cluster.run(STEP_TIME);
        }
        self.finish()
    }
}

#[test]
fn from_every_state_of_doubt_the_remedies_lead_to_a_healthy_cluster() {
    let mut failures = Vec::new();
    let mut used: HashSet<Discriminant<DoubtRemedy>> = HashSet::new();
    for state in all_states() {
        for preferred in 0..=state.followers.len() {
            let mut operator =
                Operator::new(&state, preferred).unwrap_or_else(|error| panic!("{state:?}: {error}"));
            let mut path = Vec::new();
            if let Err(error) = operator.run(&mut path) {
                failures.push(format!(
                    "{state:?}, nodes {:?}, best {preferred}: {error}, after {path:?}",
                    operator.nodes
                ));
            }
            used.extend(path.iter().map(discriminant));
            if !operator.has_decided {
                break;
            }
        }
    }
    assert!(
        failures.is_empty(),
        "{} paths fail, such as:\n{}",
        failures.len(),
        failures[..failures.len().min(12)].join("\n")
    );
    assert_eq!(used.len(), 12, "every remedy except the one for a cluster without a leader must be tried");
}
