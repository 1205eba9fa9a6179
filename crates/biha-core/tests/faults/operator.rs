//! The simulated operator, who changes settings and members and replaces nodes while faults happen.

use std::collections::BTreeSet;

use biha_core::*;

use super::run::Run;
use super::sim::{self, Host, ServerMode, say};

/// How long the operator waits before another attempt, in ms.
const RETRY_INTERVAL: Millis = 300;
/// After so many attempts a task may be impossible, such as removing the only node that can lead.
const MAX_ATTEMPTS: u32 = 30;

/// The operator's current task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    /// Remove the node from the cluster, and with `again` make it anew.
    Remove { id: NodeId, again: bool },
    /// Add the node as a new member.
    Add { id: NodeId },
}

/// One task at a time; a request is repeated until it is done.
#[derive(Debug, Default)]
pub struct Operator {
    task: Option<Task>,
    /// The node at which the request was made, the start of its controller, and the request number.
    asked: Option<(NodeId, u64, RequestId)>,
    not_before: Millis,
    attempts: u32,
    /// Another setting that must be changed first, according to the refusal.
    first: Option<Setting>,
    /// Nodes that were removed for good.
    retired: Vec<NodeId>,
    /// Nodes whose priority was set by command, so that it need not be what their files say.
    pub has_set_priority: BTreeSet<NodeId>,
}

impl Operator {
    pub fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    pub fn will_renew(&mut self, id: NodeId) {
        self.retired.retain(|retired| *retired != id);
        self.task = Some(Task::Remove { id, again: true });
        self.asked = None;
    }

    /// Does the operator keep this node stopped?
    pub fn keeps_down(&self, id: NodeId) -> bool {
        self.retired.contains(&id) || matches!(self.task, Some(Task::Add { id: adds }) if adds == id)
    }

    pub fn retired(&self, id: NodeId) -> bool {
        self.retired.contains(&id)
    }
}

impl Run {
    pub fn user(&mut self, at: NodeId, command: Command) {
        if let Command::SetMember(id, MemberSetting::Priority(_)) = command {
            self.operator.has_set_priority.insert(id);
        }
        self.requests += 1;
        self.cluster.step(at, Input::Command(self.requests, command));
    }

    pub fn change_parameter(&mut self, at: NodeId, target: NodeId) {
        let command = self.some_change(at, target);
        self.user(at, command.clone());
        if self.rng.one_in(3) {
            // Some users do not wait for the answer, and ask again.
            self.user(at, command);
        }
    }

    fn some_change(&mut self, at: NodeId, target: NodeId) -> Command {
        let voters = self.cluster.host(at).disk.config.voters().count() as u32;
        let majority = voters / 2 + 1;
        let least = if self.minorities && self.rng.one_in(3) { 1 } else { majority };
        let some = least + self.rng.below(u64::from(voters - least + 1)) as u32;
        let votes = self.rng.one_in(2);
        let k = self.rng.below(u64::from(majority)) as u32;
        let setting = match self.rng.below(12) {
            0 | 1 => Setting::HeartbeatSendPeriod(self.rng.pick(&[50, 100, 200])),
            2 => Setting::HeartbeatMaxLost(self.rng.pick(&[4, 6, 10])),
            3..=5 if self.voters_change => Setting::Nquorum(Some(some)),
            6 if self.voters_change => Setting::Nquorum(None),
            7 => Setting::Minnodes(self.rng.one_in(2).then_some(majority)),
            8 if self.voters_change => Setting::SyncStandbys(k),
            9 if self.voters_change => return Command::SetMember(target, MemberSetting::CanVote(votes)),
            10 if self.voters_change => return Command::SetMember(target, MemberSetting::CanBeLeader(votes)),
            _ => {
                let priority = self.rng.below(300) as i32 - 1;
                return Command::SetMember(target, MemberSetting::Priority(priority));
            }
        };
        Command::Set(vec![setting])
    }

    /// Removes a member or adds a new one. Returns false if the operator has another task.
    pub fn change_members(&mut self, id: NodeId) -> bool {
        if self.operator.is_busy() || !self.voters_change || self.leader().is_none() {
            return false;
        }
        let host = self.cluster.host(id);
        if self.operator.retired(id) {
            self.operator.retired.retain(|retired| *retired != id);
            self.operator.task = Some(Task::Add { id });
            return true;
        }
        let members = host.disk.config.members.len();
        if members > 2 && self.rng.one_in(2) {
            let again = self.rng.one_in(2);
            self.operator.task = Some(Task::Remove { id, again });
            return true;
        }
        let new = NodeId(self.cluster.hosts.len() as u32 + 1);
        if new.0 > self.most_nodes {
            return false;
        }
        let (config, options) = (host.disk.config.clone(), host.options);
        self.cluster.add_host(new, config, options);
        self.set_clock(new);
        self.cluster.host_mut(new).stopped = true;
        self.operator.task = Some(Task::Add { id: new });
        true
    }

    /// Writes another priority into the configuration files of a node, and has them read.
    pub fn edit_files(&mut self, id: NodeId) {
        let priority = self.rng.below(300) as i32 - 1;
        self.cluster.host_mut(id).files = vec![MemberSetting::Priority(priority)];
        self.cluster.read_files(id);
    }

    /// Moves a node to another address. Some of the others are misled by their DNS for a while.
    pub fn move_node(&mut self, id: NodeId) -> bool {
        if self.cannot_move(id) {
            return false;
        }
        self.moves += 1;
        self.cluster.kill_host(id);
        self.cluster.move_to(id, 10_000 + 2 * self.moves);
        for other in self.cluster.ids() {
            if self.rng.one_in(3) {
                let until = self.cluster.now + self.rng.below(3 * self.timeout);
                self.cluster.net.misled.insert((other, id), until);
            }
        }
        self.cluster.boot(id);
        true
    }

    /// Writes an address into a node's files that is not its own.
    pub fn mistype_address(&mut self, id: NodeId) -> bool {
        if self.cannot_move(id) {
            return false;
        }
        self.moves += 1;
        self.cluster.kill_host(id);
        self.cluster.host_mut(id).place.by_files = 10_000 + 2 * self.moves;
        self.cluster.boot(id);
        true
    }

    /// Puts right what is mistyped in the files of the nodes, which takes a restart.
    pub fn correct_addresses(&mut self) {
        for id in self.cluster.ids() {
            let place = &mut self.cluster.host_mut(id).place;
            if place.by_files != place.port {
                place.by_files = place.port;
                self.cluster.kill_host(id);
            }
        }
    }

    fn cannot_move(&self, id: NodeId) -> bool {
        let host = self.cluster.host(id);
        host.disk.lost || host.controller.is_none() || self.operator.keeps_down(id)
    }

    /// Tells nodes that hear no leader where the others are. When many have moved, none of them finds another.
    pub fn tell_where_all_are(&mut self) {
        for id in self.cluster.ids() {
            self.tell_where_others_are(id);
        }
    }

    /// Tells a node where the others are if it has moved and has missed the moves of all others, so that no connection is possible.
    pub fn help_stranded_nodes(&mut self) {
        for id in self.cluster.ids() {
            let connects = |other| self.cluster.finds(id, other) || self.cluster.finds(other, id);
            if !self.cluster.ids().into_iter().any(connects) {
                self.tell_where_others_are(id);
            }
        }
    }

    fn tell_where_others_are(&mut self, id: NodeId) {
        for other in self.cluster.ids() {
            let known = self.cluster.host(id).disk.config.members.get(&other).cloned();
            if let Some(known) = known.filter(|_| other != id && !self.cluster.finds(id, other)) {
                self.user(id, Command::AddNode(other, self.cluster.at_its_place(other, known)));
            }
        }
    }

    /// What the operator does next.
    pub fn operate(&mut self) {
        let Some(task) = self.operator.task else {
            self.operator.attempts = 0;
            return;
        };
        let now = self.cluster.now;
        if let Some((at, life, request)) = self.operator.asked {
            let host = self.cluster.host(at);
            let Some((_, result)) = host.replies.iter().rev().find(|(number, _)| *number == request) else {
                // A controller that has ended will not answer.
                if host.life != life || host.controller.is_none() {
                    self.operator.asked = None;
                }
                return;
            };
            let result = result.clone();
            self.operator.asked = None;
            self.operator.not_before = now + RETRY_INTERVAL;
            self.answered(task, &result);
            return;
        }
        let may = |id: &NodeId| now >= self.operator.not_before && self.cluster.host(*id).watched();
        let Some(leader) = self.leader().filter(may) else { return };
        self.operator.attempts += 1;
        if self.operator.attempts > MAX_ATTEMPTS && !self.is_lost(task) {
            self.operator.task = None;
            return;
        }
        let command = match task {
            _ if self.operator.first.is_some() => {
                Command::Set(self.operator.first.clone().into_iter().collect())
            }
            Task::Remove { id, .. } if id == leader => Command::SetLeader(self.some_node()),
            Task::Remove { id, .. } => Command::RemoveNode(id),
            Task::Add { id } => {
                Command::AddNode(id, self.cluster.at_its_place(id, sim::member(Mode::Regular, -1)))
            }
        };
        // Commands are also given at other nodes than the leader.
        let other = self.some_node();
        let at = if self.rng.one_in(4) && self.cluster.host(other).watched() { other } else { leader };
        let handover = matches!(command, Command::SetLeader(_));
        self.user(at, command);
        self.operator.not_before = now + RETRY_INTERVAL;
        if !handover {
            self.operator.asked = Some((at, self.cluster.host(at).life, self.requests));
        }
    }

    fn answered(&mut self, task: Task, result: &CommandResult) {
        let preparation = self.operator.first.take().is_some();
        let done = match result {
            Ok(()) => !preparation,
            Err(CommandError::Invalid { text, .. }) => {
                // As in bihactl, a node that is not a member need not be removed.
                matches!(task, Task::Remove { .. }) && text.contains("not a member")
            }
            Err(_) => false,
        };
        if !done {
            self.operator.first = self.preparation(result).filter(|_| self.is_lost(task));
            if matches!(result, Err(CommandError::Invalid { .. })) && !self.is_lost(task) {
                self.operator.task = None;
            }
            return;
        }
        self.operator.attempts = 0;
        match task {
            Task::Remove { id, again } => {
                say!(self.cluster, id, "OPERATOR has removed it");
                if again || self.cluster.host(id).disk.lost {
                    self.cluster.kill_host(id);
                    self.operator.task = Some(Task::Add { id });
                } else {
                    self.operator.task = None;
                    self.operator.retired.push(id);
                    if self.rng.one_in(2) {
                        self.cluster.kill_host(id);
                    }
                }
            }
            Task::Add { id } => {
                if self.rng.one_in(2) {
                    // A base backup takes some time.
                    self.operator.not_before += self.rng.below(3 * self.timeout);
                    return;
                }
                let Some(leader) = self.leader() else { return };
                if self.cluster.host(id).controller.is_some()
                    || self.cluster.host(id).server.mode != ServerMode::Down
                {
                    self.cluster.kill_host(id);
                }
                self.cluster.renew(id, leader);
                self.operator.task = None;
                self.cluster.boot(id);
            }
        }
    }

    /// The setting that must be changed first, according to the hint of a refusal.
    fn preparation(&self, result: &CommandResult) -> Option<Setting> {
        let Err(CommandError::Invalid { text, .. }) = result else { return None };
        let settings = self.newest_config().settings;
        let k = settings.sync_standbys;
        if settings.is_relaxed() && text.starts_with("sync_standbys") && text.contains("does not fit") {
            return Some(Setting::SyncStandbys(k));
        }
        if text.contains("could lack a commit") || text.contains("commits could be lost") {
            return Some(Setting::SyncStandbys(k + 1));
        }
        text.contains("not a majority").then_some(Setting::Nquorum(None))
    }

    /// Must this node be made anew because it has lost its state file?
    fn is_lost(&self, task: Task) -> bool {
        let (Task::Remove { id, .. } | Task::Add { id }) = task;
        self.cluster.host(id).disk.lost
    }

    /// Can the others elect, and write, without this node?
    pub fn can_spare(&self, id: NodeId) -> bool {
        if self.operator.is_busy() && !self.mutated {
            return false;
        }
        let newest = self.newest_config();
        let others = newest.members.iter().filter(|(other, m)| **other != id && !m.joining);
        let without: Vec<_> = others.filter(|(other, _)| !self.is_away(**other)).collect();
        let voters = without.iter().filter(|(_, m)| m.is_voter()).count();
        let wal = without.iter().filter(|(_, m)| m.is_wal_voter()).count();
        newest.members.contains_key(&id)
            && voters >= newest.nquorum()
            && without.len() >= newest.minnodes()
            && wal > newest.settings.sync_standbys as usize + 1
            && without.iter().any(|(_, m)| m.is_electable())
    }

    /// Is this node down, and would it not help to start it?
    pub fn is_away(&self, id: NodeId) -> bool {
        self.cluster.hosts.get(&id).is_none_or(|h| h.disk.lost || h.disk.hard.error.is_some())
            || self.operator.keeps_down(id)
    }

    /// The operator begins or ends service mode, or chooses a leader, on any node and whether there is a leader or not.
    pub fn serve(&mut self) {
        let (at, target) = (self.some_node(), self.some_node());
        let command = match self.rng.below(4) {
            0 => Command::Set(vec![Setting::ServiceMode(self.rng.one_in(3))]),
            1 => Command::Set(vec![Setting::ServiceMode(true)]),
            _ => Command::SetLeader(target),
        };
        self.user(at, command);
    }

    /// The operator ends service mode. If nobody leads, the node with the most WAL is chosen first. A leader may need this to
    /// take writes: with synchronous replication it waits for standbys, and they may have to be rewound.
    pub fn end_service_mode(&mut self) {
        let config = self.newest_config();
        if !config.settings.service_mode || self.cluster.now < self.operator.not_before {
            return;
        }
        self.operator.not_before = self.cluster.now + RETRY_INTERVAL;
        let leads = |host: &&Host| host.state().is_some_and(NodeState::is_leader);
        let leader = self.cluster.hosts.values().find(leads).map(|host| host.id);
        if let Some(leader) = leader {
            self.user(leader, Command::Set(vec![Setting::ServiceMode(false)]));
            return;
        }
        let able = config.members.iter().filter(|(id, member)| member.is_electable() && !self.is_away(**id));
        let best = able.map(|(id, _)| *id).max_by_key(|id| self.cluster.host(*id).server.log.end());
        if let Some(best) = best {
            self.user(best, Command::SetLeader(best));
        }
    }

    pub fn newest_config(&self) -> ClusterConfig {
        let configs = self.cluster.hosts.values().map(|h| &h.disk.config);
        configs.max_by_key(|config| config.version).cloned().unwrap_or_default()
    }
}
