//! Would this cluster survive its next failover? The servers judge their own problems ([`listed`]). The checks here compare
//! the servers with each other, and review their configuration. They query nothing themselves.

mod differences;
mod election_timeout;
mod listed;
mod members;
mod overruled;
mod parameters;
mod report;
mod resources;
mod server;
mod settings;
mod wal;

use std::collections::BTreeMap;

pub use differences::between;
pub use report::{json, text};
pub use server::missing_identity;

use biha_core::{NodeState, WallTime};
use biha_health::{Code, Problem, Severity};

use crate::sql::{Answer, ClusterView, NodeView, Refusal, ServerFacts};
use crate::terminal::render::numbers;

/// What a check has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DoctorVerdict {
    Ok,
    /// The server did not give what is needed for this check.
    NotChecked,
    /// It may do harm, or an administrator wants to know it.
    Warning,
    /// The next failover fails, or does harm.
    Error,
}

impl From<Severity> for DoctorVerdict {
    fn from(severity: Severity) -> Self {
        if severity >= Severity::Error { DoctorVerdict::Error } else { DoctorVerdict::Warning }
    }
}

/// The result of one check of one node, or one of several problems that it has found.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    pub check: &'static str,
    /// Number of the node; `None` if it is about the whole cluster.
    pub node: Option<i32>,
    pub verdict: DoctorVerdict,
    /// What was seen; `None` if it was not checked.
    pub value: Option<String>,
    /// Why it matters and what to type next, or why it was not checked; `None` if all is well.
    pub advice: Option<String>,
    /// The name of the problem's [`Code`]; `None` if there is no problem.
    pub code: Option<String>,
    /// When a server first observed the problem; `None` if only bihactl can see it.
    pub since: Option<WallTime>,
}

/// Why a server cannot run as a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub text: String,
    pub advice: String,
}

/// The result of an HTTP request to a member.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub url: String,
    pub error: Option<String>,
}

/// Why a member could not be asked.
#[derive(Clone, Debug, PartialEq)]
pub struct Silence {
    pub text: String,
    /// Why its server rejected the user, if it runs.
    pub refusal: Option<Refusal>,
}

/// The members and their answers.
#[derive(Clone, Debug)]
pub struct Answers {
    /// The members as the one sees them that was asked first.
    pub view: ClusterView,
    /// The answers of each member, or why it gave none.
    pub servers: BTreeMap<i32, Result<ServerFacts, Silence>>,
    /// `None` for a member whose HTTP is off.
    pub endpoints: BTreeMap<i32, Answer<Option<Endpoint>>>,
    /// The member on this machine, if its files keep it from running as a member.
    pub local_fault: Option<(i32, Obstacle)>,
    /// The user as whom they were asked.
    pub user: String,
}

impl Answers {
    fn facts(&self, id: i32) -> Answer<&ServerFacts> {
        match self.servers.get(&id) {
            Some(Ok(facts)) => Ok(facts),
            _ => Err("it could not be queried".into()),
        }
    }

    /// The members that have answered.
    fn answering(&self) -> impl Iterator<Item = (&NodeView, &ServerFacts)> {
        self.view.nodes.iter().filter_map(|node| Some((node, self.facts(node.id).ok()?)))
    }

    /// Those of them that have the cluster's data.
    fn with_data(&self) -> impl Iterator<Item = (&NodeView, &ServerFacts)> {
        self.answering().filter(|(node, _)| !node.is_referee())
    }

    /// The member that accepts writes without biha. While there is one, advice that leads to an election is harmful.
    fn plain_primary(&self) -> Option<&NodeView> {
        self.with_data().find(|(_, facts)| facts.is_plain_primary()).map(|(node, _)| node)
    }

    /// Does any member that answers receive the heartbeats of this one?
    fn is_heard(&self, id: i32) -> bool {
        self.answering().any(|(_, facts)| {
            facts.view.as_ref().is_ok_and(|view| view.node(id).is_some_and(|node| node.online))
        })
    }

    /// The member that reports that it accepts writes. Other members may not know that yet.
    fn leader(&self) -> Answer<(&NodeView, &ServerFacts)> {
        let leads = |(node, facts): &(&NodeView, &ServerFacts)| {
            own_state(node, facts) == Some(NodeState::LeaderRw.name())
        };
        self.with_data().find(leads).ok_or_else(|| "no node that answers accepts writes".into())
    }
}

/// The state that a member reports for itself.
fn own_state<'a>(node: &NodeView, facts: &'a ServerFacts) -> Option<&'a str> {
    facts.view.as_ref().ok()?.node(node.id)?.state.as_deref()
}

/// The node that a check is about.
struct Subject<'a> {
    cluster: &'a Answers,
    node: &'a NodeView,
    facts: &'a ServerFacts,
}

/// A problem that only a review finds. It is not sent between nodes, so its texts have no limit.
fn problem(code: Code, severity: Severity, detail: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem { detail: detail.into(), remedy: remedy.into(), ..Problem::new(code, severity, "", "") }
}

fn warning(code: Code, detail: impl Into<String>, remedy: impl Into<String>) -> Problem {
    problem(code, Severity::Warning, detail, remedy)
}

/// What a check has found.
#[derive(Clone, Debug, Default, PartialEq)]
struct Judged {
    /// What was seen if there is no problem.
    seen: String,
    problems: Vec<Problem>,
}

impl Judged {
    fn seen(text: impl Into<String>) -> Judged {
        Judged { seen: text.into(), problems: Vec::new() }
    }

    fn warn(&mut self, code: Code, value: impl Into<String>, advice: impl Into<String>) {
        self.problems.push(warning(code, value, advice));
    }

    fn fail(&mut self, code: Code, value: impl Into<String>, advice: impl Into<String>) {
        self.problems.push(problem(code, Severity::Error, value, advice));
    }
}

/// Which members a check is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Of {
    All,
    /// All but referees.
    WithData,
    /// Those with data that do not lead.
    Followers,
    Leader,
}

/// Runs a check. An `Err` is the reason why the check was skipped.
enum Judge {
    /// Once for the whole cluster.
    Cluster(fn(&Answers) -> Answer<Judged>),
    /// For each member, whether its server answers or not.
    Member(fn(&Answers, &NodeView) -> Answer<Judged>),
    /// For each of these members, from its server's answers.
    Server(Of, fn(&Subject<'_>) -> Answer<Judged>),
    /// Each of these members has run the check itself.
    ByServer(Of),
    /// The leader has run the check for the whole cluster.
    ByLeader,
    /// The check has passed, with this result, unless the leader lists a problem.
    Listed(&'static str),
}

/// All checks, in the order in which they are shown. The names are those of `--json`, so they stay.
const CHECKS: [(&str, Judge); 50] = [
    ("leader", Judge::Cluster(members::leader)),
    ("writes", Judge::ByLeader),
    ("service_mode", Judge::Cluster(|_| Ok(Judged::seen("off")))),
    ("rotation", Judge::Listed("none in progress")),
    ("loss_of_a_node", Judge::Listed("writes continue if any single node fails")),
    ("synchronous_commits", Judge::Cluster(members::synchronous_commits)),
    ("lost_commits", Judge::Listed("none that are not acknowledged")),
    ("sites", Judge::Cluster(members::sites)),
    ("encryption", Judge::Cluster(members::encryption)),
    ("election_timeout", Judge::Cluster(election_timeout::check)),
    ("verification", Judge::ByLeader),
    ("backups", Judge::Cluster(wal::backups)),
    ("rehearsal", Judge::ByLeader),
    ("upgrade_tasks", Judge::ByLeader),
    ("server", Judge::Member(members::server)),
    ("control_channel", Judge::Member(members::control_channel)),
    ("state", Judge::Server(Of::All, members::state)),
    ("replication", Judge::Server(Of::Followers, members::replication)),
    ("logins", Judge::Server(Of::WithData, members::logins)),
    ("http", Judge::Server(Of::All, members::http)),
    ("configuration_files", Judge::Server(Of::All, server::configuration_files)),
    ("waiting_settings", Judge::Server(Of::All, settings::waiting)),
    ("settings", Judge::Server(Of::Followers, settings::same)),
    ("client_rules", Judge::Server(Of::Followers, differences::client_rules)),
    ("overruled_settings", Judge::Server(Of::WithData, overruled::check)),
    ("cluster_parameters", Judge::Server(Of::WithData, parameters::check)),
    ("crash_safety", Judge::Server(Of::WithData, settings::crash_safety)),
    ("biha_version", Judge::Server(Of::All, server::biha_version)),
    ("postgresql_version", Judge::Server(Of::WithData, server::postgresql_version)),
    ("collations", Judge::Server(Of::WithData, server::collations)),
    ("extensions", Judge::Server(Of::Followers, server::extensions)),
    ("disk_space", Judge::ByServer(Of::All)),
    ("connections", Judge::ByServer(Of::WithData)),
    ("worker_processes", Judge::Server(Of::WithData, resources::worker_processes)),
    ("vacuum", Judge::ByServer(Of::Leader)),
    ("wraparound", Judge::ByServer(Of::Leader)),
    ("databases", Judge::ByServer(Of::WithData)),
    ("corrupt_pages", Judge::ByServer(Of::WithData)),
    ("repair_verification", Judge::ByServer(Of::WithData)),
    ("unreadable_files", Judge::Server(Of::WithData, server::unreadable_files)),
    ("certificate", Judge::ByServer(Of::All)),
    ("clock", Judge::Server(Of::All, server::clock)),
    ("slots", Judge::ByServer(Of::WithData)),
    ("logical_slots", Judge::Server(Of::Leader, wal::logical_slots)),
    ("archiver", Judge::ByServer(Of::WithData)),
    ("archive_command", Judge::Server(Of::Leader, wal::archive_command)),
    ("timelines", Judge::Server(Of::Leader, wal::timelines)),
    ("wal_files", Judge::Server(Of::WithData, wal::wal_files)),
    ("prepared_transactions", Judge::ByServer(Of::Leader)),
    ("rewind_rights", Judge::Server(Of::Leader, wal::rewind_rights)),
];

pub fn examine(cluster: &Answers) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (check, judge) in &CHECKS {
        match judge {
            Judge::Cluster(judge) => findings.extend(results(check, None, judge(cluster))),
            Judge::ByLeader => findings.extend(results(
                check,
                None,
                cluster.leader().and_then(|(_, facts)| listed::outcome(facts, check)),
            )),
            Judge::Listed(seen) => {
                findings.extend(results(check, None, listed::has_list(cluster).map(|()| Judged::seen(*seen))))
            }
            Judge::ByServer(of) => {
                for node in cluster.view.nodes.iter().filter(|node| is_of(cluster, node, *of)) {
                    findings.extend(results(
                        check,
                        Some(node.id),
                        cluster.facts(node.id).and_then(|facts| listed::outcome(facts, check)),
                    ));
                }
            }
            Judge::Member(judge) => {
                for node in &cluster.view.nodes {
                    findings.extend(results(check, Some(node.id), judge(cluster, node)));
                }
            }
            Judge::Server(of, judge) => {
                for node in cluster.view.nodes.iter().filter(|node| is_of(cluster, node, *of)) {
                    let judged =
                        cluster.facts(node.id).and_then(|facts| judge(&Subject { cluster, node, facts }));
                    findings.extend(results(check, Some(node.id), judged));
                }
            }
        }
    }
    listed::add(cluster, &mut findings);
    findings
}

fn is_of(cluster: &Answers, node: &NodeView, of: Of) -> bool {
    let leads = cluster.leader().is_ok_and(|(leader, _)| leader.id == node.id);
    match of {
        Of::All => true,
        Of::WithData => !node.is_referee(),
        Of::Followers => !node.is_referee() && !leads,
        Of::Leader => leads,
    }
}

fn results(check: &'static str, node: Option<i32>, judged: Answer<Judged>) -> Vec<Finding> {
    let finding =
        |verdict, value, advice| Finding { check, node, verdict, value, advice, code: None, since: None };
    match judged {
        Err(why) => vec![finding(DoctorVerdict::NotChecked, None, Some(why.to_string()))],
        Ok(judged) if judged.problems.is_empty() => vec![finding(DoctorVerdict::Ok, Some(judged.seen), None)],
        Ok(judged) => judged
            .problems
            .into_iter()
            .map(|problem| Finding {
                code: Some(problem.code),
                ..finding(problem.severity.into(), Some(problem.detail), Some(problem.remedy))
            })
            .collect(),
    }
}
