//! The problems that follow from a member's view of the cluster. They need neither a disk nor a session.

use std::collections::BTreeMap;
use std::fmt;

use biha_core::{
    Advice, DoubtRemedy, Impairment, Level, MissingStandbys, NodeId, NodeState, ProbeFailure, Standing,
    WhenUnavailable, commits_wait_for, commits_wait_for_sites,
};

use crate::Severity::{Critical, Error, Notice, Warning};
use crate::text::numbers;
use crate::{Code, Problem, Severity};

/// One member, as the observing node sees it.
#[derive(Clone, Debug, Default)]
pub struct Member {
    pub id: NodeId,
    /// The name of its [`NodeState`].
    pub state: String,
    pub site: String,
    pub is_online: bool,
    pub is_joining: bool,
    pub can_vote: bool,
    pub can_lead: bool,
    pub has_data: bool,
    pub receives_wal: bool,
    /// It receives WAL from a member other than the leader.
    pub is_relayed: bool,
    pub standing: Standing,
    /// The first difference that has put its data in doubt, if that is known.
    pub difference: Option<String>,
    /// The failed check of its probe, and the failure as a sentence.
    pub probe_failure: Option<(ProbeFailure, String)>,
}

impl Member {
    pub fn is_in(&self, state: NodeState) -> bool {
        self.state == state.name()
    }

    pub fn is_voter(&self) -> bool {
        self.can_vote && !self.is_joining
    }
}

/// How many standbys or sites a commit waits for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Awaited {
    pub now: u32,
    /// While none is missing.
    pub configured: u32,
}

/// Why the observing node is in NODE_ERROR.
#[derive(Clone, Debug)]
pub struct OwnError {
    pub kind: String,
    pub message: String,
    pub remedy: String,
}

/// WAL that an election waits for.
#[derive(Clone, Debug)]
pub struct AwaitedWal {
    pub node: NodeId,
    pub detail: String,
    pub needs_operator: bool,
}

/// An unfinished rotation of secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub secret: String,
    pub stage: String,
    /// The members that have not completed the stage.
    pub waiting_for: Vec<i32>,
}

impl Rotation {
    /// What to do if the rotation makes no progress.
    pub fn advice(&self) -> String {
        match self.waiting_for.is_empty() {
            true => format!("If the rotation does not continue, \"bihactl rotate {}\" gives the reason.", self.secret),
            false => "The rotation continues when these nodes are running and have caught up, or are removed. Their server logs name \
                      any error."
                .to_owned(),
        }
    }
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.waiting_for.iter().map(i32::to_string).collect();
        let awaited = match nodes.as_slice() {
            [] => "the leader".to_owned(),
            [node] => format!("node {node}"),
            _ => format!("nodes {}", nodes.join(", ")),
        };
        write!(f, "rotation \"{}\" is in stage {}, waiting for {awaited}", self.secret, self.stage)
    }
}

/// The cluster, as one member sees it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub own: NodeId,
    pub leader: Option<NodeId>,
    pub members: Vec<Member>,
    pub evicted: Vec<NodeId>,
    pub nquorum: usize,
    pub service_mode: bool,
    pub standbys: Awaited,
    /// `sync_standbys_min`; `None` without relaxed mode.
    pub least_standbys: Option<u32>,
    /// See [`biha_core::ClusterConfig::missing_standbys`].
    pub missing_standbys: Option<MissingStandbys>,
    pub sites: Awaited,
    /// The bound on asynchronous loss with its unit, and whether that bound is in force.
    pub max_loss: Option<(String, bool)>,
    pub durability: Option<biha_core::DurabilityVerdict>,
    pub error: Option<OwnError>,
    pub awaited_wal: Option<AwaitedWal>,
    pub rotation: Option<Rotation>,
    /// The next step if a member's data is in doubt, and if the observing node can tell.
    pub doubt_remedy: Option<DoubtRemedy>,
    /// On the leader: the members whose failure would stop writes, each with the reason.
    pub indispensable: Vec<(NodeId, String)>,
}

impl Cluster {
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Whether the observing node is the leader.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.own)
    }

    pub fn is_writable(&self) -> bool {
        self.leader.and_then(|id| self.member(id)).is_some_and(|leader| leader.is_in(NodeState::LeaderRw))
    }

    /// The members that should receive the leader's WAL.
    pub fn followers(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.receives_wal && self.leader != Some(member.id))
    }

    fn offline(&self) -> Vec<NodeId> {
        self.members.iter().filter(|member| !member.is_online).map(|member| member.id).collect()
    }

    /// The problems that every node observes for itself. A node that is cut off reaches other conclusions than the majority.
    pub fn observed_problems(&self) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.no_leader().into_iter().chain(self.service_mode()).collect();
        for member in &self.members {
            problems
                .extend(self.of_member(member).into_iter().flatten().map(|problem| problem.on(member.id)));
        }
        problems.extend(self.evicted.iter().map(|id| {
            let detail = format!("node {id} was evicted, and joins again when it is back");
            Problem::new(Code::NodeEvicted, Warning, detail, "Start the node. If it is permanently lost")
                .with_command(format!("bihactl remove --id {id}"))
                .on(*id)
        }));
        problems
    }

    /// The problems that only this node can judge, and that it reports to the other nodes.
    pub fn own_problems(&self) -> Vec<Problem> {
        let error = self.error.as_ref().map(|OwnError { kind, message, remedy }| {
            let remedy = format!("The node follows no leader. {remedy}");
            Problem::new(Code::NodeError, Error, format!("NODE_ERROR, {kind}: {message}"), remedy)
                .on(self.own)
        });
        let probe = self.member(self.own).and_then(|own| self.probe(own)).map(|problem| problem.on(self.own));
        // This report also reaches a node that could not read its record of doubts.
        let doubt = self.member(self.own).and_then(|own| self.doubt(own)).map(|problem| problem.on(self.own));
        let mut problems: Vec<Problem> = error.into_iter().chain(probe).chain(doubt).collect();
        if self.leads() && self.is_writable() {
            problems.extend(self.redundancy());
            problems.extend(self.durability().into_iter().flatten());
            problems.extend(self.rotation.as_ref().map(|rotation| {
                let remedy = format!("The old secrets may still be valid. {}", rotation.advice());
                Problem::new(Code::RotationPending, Warning, rotation.to_string(), remedy)
            }));
        }
        problems
    }

    /// Steps that can lose commits are mentioned only where nothing else can help, and with their precondition.
    fn no_leader(&self) -> Option<Problem> {
        if self.is_writable() {
            return None;
        }
        if let Some(OwnError { kind, message, remedy }) = &self.error {
            let detail = format!("this node knows no leader because of its error {kind}: {message}");
            return Some(Problem::new(Code::NoLeader, Critical, detail, remedy));
        }
        let problem = |reason: &str, remedy: String| {
            Problem::new(
                Code::NoLeader,
                Critical,
                format!("the cluster has no leader that accepts writes{reason}"),
                remedy,
            )
        };
        let offline = self.offline();
        let start = match offline.is_empty() {
            true => "All nodes are online.".to_owned(),
            false => format!(
                "Applications can only read older data. Start {}, or restore the network connection. If \"bihactl off\" was run there, run \
                 \"bihactl on\".",
                numbers(&offline, "and")
            ),
        };
        let voters = self.members.iter().filter(|member| member.is_online && member.is_voter()).count();
        let leader = self.leader.and_then(|id| self.member(id)).filter(|leader| leader.is_online);
        // Without a quorum, accepting the loss of that WAL would not lead to an election.
        let awaited_wal = self.awaited_wal.as_ref().filter(|_| voters >= self.nquorum);
        Some(if let Some(AwaitedWal { node, detail, needs_operator }) = awaited_wal {
            let reason = format!(": the election waits: {detail}");
            match needs_operator {
                true => problem(
                    &reason,
                    format!("Start node {node}, and nothing is lost. To elect a leader without that WAL"),
                )
                .with_command("bihactl switchover --force --reason 'WHY'"),
                false => problem(&reason, "The election continues automatically.".to_owned()),
            }
        } else if let Some(MissingStandbys { working, needed, is_below_minimum }) = self.missing_standbys {
            let reason = format!(": {working} of the {needed} required synchronous standbys work");
            let remedy = format!("{start} You can also add a follower.");
            match is_below_minimum {
                true => problem(&reason, format!("{remedy} To continue with fewer copies meanwhile"))
                    .with_command(format!("bihactl settings set biha.sync_standbys_min={working}")),
                false => problem(&reason, remedy),
            }
        } else if voters < self.nquorum {
            let mut reason = format!(": {voters} of the {} required voters are online", self.nquorum);
            if let Some(member) = self.members.iter().find(|member| member.is_online && member.is_joining) {
                let why = if member.has_data { ", because it may lack commits" } else { "" };
                reason.push_str(&format!(", and node {} has no vote{why}", member.id));
            }
            problem(
                &reason,
                format!("{start} For machines that are destroyed, see docs/recover/disaster-recovery.md."),
            )
        } else if self.service_mode && leader.is_none() {
            let choice = match offline.is_empty() {
                true => "Choose a leader",
                false => "Only if you have verified that the last leader's server is down and will stay down",
            };
            problem(": service mode prevents an election", format!("{start} {choice}"))
                .with_command("bihactl switchover --to N")
        } else {
            let reason = leader.map(|leader| format!(": node {} is in state {}", leader.id, leader.state));
            problem(&reason.unwrap_or_default(), format!("{start} To find the cause"))
                .with_command("bihactl doctor")
        })
    }

    fn service_mode(&self) -> Option<Problem> {
        let problem = |effect, remedy| {
            Problem::new(Code::ServiceMode, Warning, format!("service mode is on: {effect}"), remedy)
        };
        self.service_mode.then(|| match self.is_writable() {
            true => problem("if the leader fails, no other node takes over", "When your work is done")
                .with_command("bihactl service-mode off"),
            false => problem(
                "no leader is elected automatically",
                "Leave it on until the cluster has a leader again: the last leader may accept writes without biha.",
            ),
        })
    }

    fn of_member(&self, member: &Member) -> [Option<Problem>; 4] {
        let id = member.id;
        let offline = (!member.is_online).then(|| {
            let remedy = "Start its server, or restore the network connection. If the server does not start, run \"bihactl doctor\" \
                          on its machine. During a rewind or a re-clone, wait instead.";
            Problem::new(Code::MemberOffline, Error, format!("node {id} is offline"), remedy)
        });
        let error = (member.is_in(NodeState::NodeError) && id != self.own).then(|| {
            Problem::new(
                Code::NodeError,
                Error,
                format!("node {id} is in NODE_ERROR"),
                "To see the cause and its remedy",
            )
            .with_command("bihactl doctor")
        });
        let unverified = (member.standing == Standing::Pending).then(|| {
            let remedy = "Meanwhile the node gets no readers, and leads only if no verified node can. To wait for the result";
            Problem::new(Code::RepairUnverified, Warning, member.standing.describe(id), remedy).with_command("bihactl status --wait")
        });
        [offline, error, unverified.or_else(|| self.doubt(member)), self.probe(member)]
    }

    fn doubt(&self, member: &Member) -> Option<Problem> {
        let (id, leads) = (member.id, self.leader == Some(member.id));
        let mut detail = member.standing.describe(id);
        detail.extend(member.difference.iter().flat_map(|difference| [": ", difference]));
        let (severity, consequence) = match member.standing {
            Standing::Trusted | Standing::Pending => return None,
            Standing::Corrupt => {
                (Severity::of_fault(leads), "No node is rewound or re-cloned from this node.")
            }
            Standing::Disputed => {
                (Critical, "Either copy may be the only intact one, so none is rewound or re-cloned.")
            }
            Standing::Differs if leads => (
                Critical,
                "Clients may read wrong rows, and no node is rewound or re-cloned from this leader.",
            ),
            Standing::Differs => (Error, "The node gets no readers, and leads only if no other node can."),
        };
        let Advice { text, command } = match &self.doubt_remedy {
            Some(remedy) => remedy.advice(),
            None => {
                Advice { text: "For the remedy, see docs/operate/verification.md.".to_owned(), command: None }
            }
        };
        let problem = Problem::new(Code::DataDiffers, severity, &detail, format!("{consequence} {text}"));
        Some(match command {
            Some(command) => problem.with_command(command),
            None => problem,
        })
    }

    fn probe(&self, member: &Member) -> Option<Problem> {
        let (check, detail) = member.probe_failure.as_ref()?;
        let (severity, remedy) = match check {
            ProbeFailure::Wal => return Some(not_streaming(member.id)),
            // Clients may still reach a port that is closed to the other members.
            ProbeFailure::Port => {
                (Error, "Open the node's PostgreSQL port for the other members, and check listen_addresses.")
            }
            ProbeFailure::Sessions | ProbeFailure::Commits => (
                Severity::of_fault(self.leader == Some(member.id)),
                "Correct the cause that the node's log names, or restart its server. See docs/internals/probe.md.",
            ),
        };
        Some(Problem::new(Code::ProbeFailing, severity, detail, remedy).about(check.name()))
    }

    fn redundancy(&self) -> Option<Problem> {
        let mut by_reason: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        self.indispensable.iter().for_each(|(id, reason)| by_reason.entry(reason).or_default().push(*id));
        let details =
            by_reason.iter().map(|(reason, ids)| format!("without {} {reason}", numbers(ids, "or")));
        let detail = details.reduce(|first, next| format!("{first}; {next}"))?;
        let problem = |severity, remedy: &str| Problem::new(Code::NoRedundancy, severity, &detail, remedy);
        let severity_of_one_copy = if self.members.len() == 2 { Notice } else { Error };
        Some(match (self.offline().as_slice(), self.members.len()) {
            ([], _) if self.service_mode => {
                problem(Notice, "This is expected while service mode is on. To end it").with_command("bihactl service-mode off")
            }
            ([], 1) => problem(Notice, "A single node survives no failure: add two more with \"bihactl add\"."),
            ([], 2..) if self.members.iter().filter(|member| member.has_data).count() == 1 => {
                problem(severity_of_one_copy, "Only one node has the data, and a referee cannot lead: add a data node with \"bihactl add\".")
            }
            ([], 2) => problem(
                Notice,
                "With two nodes, writes stop if either fails. Add a referee, which votes and stores WAL but no databases, on another \
                 machine: bihactl add --mode referee_with_wal",
            ),
            ([], _) => problem(
                Error,
                "Solve the other problems first. Then check which of nquorum, minnodes, sync_standbys, sync_sites, voting_site and \
                 can_be_leader is too strict",
            )
            .with_command("bihactl settings show --all"),
            (offline, _) => problem(Error, &format!("Bring {} back before another node fails.", numbers(offline, "and"))),
        })
    }

    fn durability(&self) -> [Option<Problem>; 3] {
        let problem = |subject, detail: &str, remedy: &str| {
            Problem::new(Code::DurabilityDegraded, Warning, detail, remedy).about(subject)
        };
        let (standbys, sites) = (self.standbys, self.sites);
        // Relaxed mode is the normal state of a single node, and the check of the redundancy reports that node.
        let is_single = standbys.now < standbys.configured && !self.followers().any(|member| member.can_vote);
        let relaxed = (standbys.now < standbys.configured && !is_single).then(|| {
            let effect = match standbys.now {
                0 => "Only the leader has the latest commits, so no node can take over",
                _ => "The cluster tolerates fewer failures meanwhile",
            };
            let remedy = format!("{effect}. Bring the missing standbys back; commits wait for them again as soon as they have caught up.");
            problem("sync_standbys", &commits_wait_for(standbys.now, standbys.configured), &remedy)
        });
        let level = self.durability.as_ref().and_then(|verdict| match self.max_loss {
            Some((_, false)) if relaxed.is_none() => Some(problem(
                "max_loss",
                &verdict.text,
                "Add or start followers with a vote, and keep nquorum a majority.",
            )),
            _ if verdict.impairment == Some(Impairment::LoweredDefault) => Some(
                problem(
                    "level",
                    &verdict.text,
                    "Set synchronous_commit to on, also for databases and roles. To overrule it instead",
                )
                .with_command("bihactl settings set biha.lossless=require"),
            ),
            _ if is_single && verdict.level == Level::Node => None,
            _ => (verdict.in_force < verdict.level).then(|| {
                problem("level", &verdict.text, &durability_remedy(verdict.level, verdict.when_unavailable))
            }),
        });
        let sites = (sites.now < sites.configured).then(|| {
            let remedy =
                "Bring the missing site back; commits wait for it again as soon as it has caught up.";
            problem("sync_sites", &commits_wait_for_sites(sites.now, sites.configured), remedy)
        });
        [level, relaxed, sites]
    }
}

/// What the operator can do while this level of durability is not in force.
pub fn durability_remedy(level: Level, when_unavailable: WhenUnavailable) -> String {
    let level = level.name();
    match when_unavailable {
        WhenUnavailable::Wait => format!(
            "Add or start the missing nodes. SELECT biha.set_durability('{level}') ends overrides, and \
             SELECT biha.set_durability('{level}', 'continue') lets commits that wait continue."
        ),
        WhenUnavailable::Continue => {
            "Add or start the missing nodes. The level applies again as soon as they have caught up."
                .to_owned()
        }
    }
}

/// A re-clone is not advised: it discards the node's data, and the usual causes are the network, the login or the configuration.
pub(crate) fn not_streaming(id: NodeId) -> Problem {
    let remedy = "The leader's new commits do not reach this node. Solve its other problems first, and the errors that \"bihactl \
                  doctor\" shows under logins; otherwise the end of its log shows why.";
    Problem::new(Code::NotStreaming, Error, format!("node {id} receives no WAL"), remedy).on(id)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Three healthy nodes, as the leader sees them.
    pub fn three() -> Cluster {
        let member = |(id, state): (u32, NodeState)| Member {
            id: NodeId(id),
            state: state.name().to_owned(),
            is_online: true,
            can_vote: true,
            has_data: true,
            receives_wal: true,
            ..Member::default()
        };
        let members =
            (1..).zip([NodeState::LeaderRw, NodeState::Follower, NodeState::Follower]).map(member).collect();
        Cluster { own: NodeId(1), leader: Some(NodeId(1)), members, nquorum: 2, ..Cluster::default() }
    }

    #[test]
    fn missing_redundancy_is_an_error_unless_it_was_chosen() {
        let mut cluster = three();
        assert_eq!([cluster.own_problems(), cluster.observed_problems()].concat(), []);
        cluster.indispensable = [1, 2].map(|id| (NodeId(id), "writes stop".to_owned())).to_vec();
        let found =
            |cluster: &Cluster| cluster.redundancy().map(|problem| (problem.severity, problem.detail));
        assert_eq!(found(&cluster), Some((Error, "without node 1 or 2 writes stop".to_owned())));
        cluster.members.pop();
        assert!(matches!(found(&cluster), Some((Notice, _))));
        let remedy = |cluster: &Cluster| cluster.redundancy().expect("a problem").remedy;
        assert!(remedy(&cluster).ends_with("--mode referee_with_wal"));
        cluster.members[1].has_data = false;
        assert!(remedy(&cluster).contains("add a data node"));
    }

    #[test]
    fn an_election_is_advised_only_where_no_leader_can_be_left() {
        let mut cluster = Cluster { leader: None, service_mode: true, ..three() };
        let remedy = |cluster: &Cluster| cluster.no_leader().expect("a problem").remedy;
        assert!(remedy(&cluster).ends_with("Choose a leader: bihactl switchover --to N"));
        cluster.members[1].is_online = false;
        assert!(remedy(&cluster).contains("Only if you have verified"));
        cluster.members[2].is_online = false;
        assert!(!remedy(&cluster).contains("switchover"));
        cluster.awaited_wal =
            Some(AwaitedWal { node: NodeId(2), detail: String::new(), needs_operator: true });
        assert!(!remedy(&cluster).contains("switchover"));
    }
}
