//! What `bihactl status` reads: the members, and the leader's list of problems. bihactl adds only that it cannot reach a server.

use std::thread;
use std::time::Duration;

use anyhow::{Error, Result};
use biha_core::NodeState;
use biha_health::{Code, Problem, Severity, merge};

use super::QUERY_TIMEOUT;
use crate::connect::Connect;
use crate::hint::bihactl;
use crate::interrupt;
use crate::node_files::NodeFiles;
use crate::ops::plain_member;
use crate::sql::responsive::Dialer;
use crate::sql::{
    Client, ClusterView, Login, NoAnswer, NodeView, Refusal, Scheduled, ask_members, health, read_view,
};
use crate::terminal::render;

/// In how many databases the leader tries a session. Its periodic checks cover the other databases in turn.
const DATABASES: u16 = 8;
/// The timeout for a leader that is known to fail.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1500);

pub struct State {
    pub view: ClusterView,
    pub problems: Vec<Problem>,
}

impl State {
    /// The other members are asked themselves only if all of them know the login.
    pub fn read(args: &Connect, login: &Login) -> Result<State> {
        let mut dialer = Dialer::default();
        let mut client = connect(args, login, &mut dialer)?;
        let own: i32 = client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0);
        let (mut view, _) = read_view(&mut client)?;
        let mut problems = health::listed(&mut client)?;
        let scheduled = Scheduled::read(&mut client)?;

        // The queried member may not have heard from a new leader yet.
        let claims_to_lead = |node: &&NodeView| node.is_in(NodeState::LeaderRw);
        let leader =
            view.leader().or_else(|| view.nodes.iter().find(claims_to_lead)).filter(claims_to_lead).cloned();
        if let Some(leader) = leader {
            let hangs = may_hang(&problems);
            let session = match leader.id == own {
                true => Ok(client),
                false => dialer.connect(
                    &login.at(&leader.host, leader.port),
                    if hangs { SHORT_TIMEOUT } else { QUERY_TIMEOUT },
                ),
            };

            match session.and_then(|client| State::of_leader(client, hangs)) {
                Ok(leaders) => {
                    problems = leaders.problems;
                    // The leader knows its own state best.
                    match view.leader == leaders.view.leader && leaders.view.writable() {
                        true => view.add_from_leader(leaders.view),
                        false => view = leaders.view,
                    }
                }
                Err(error) => {
                    // Other machines may lack a route to the address by which the members know the leader.
                    let has_route =
                        args.pgdata.is_some() && view.node(own).is_some_and(NodeView::receives_wal);
                    problems.push(unreachable(&leader, &error, has_route));
                    dialer.hung.push((leader.host, leader.port));
                }
            }
        }
        interrupt::check()?;
        view.scheduled = scheduled;
        let candidates = ClusterView { nodes: silent_members(&view, &dialer), ..ClusterView::default() };
        let plain = thread::scope(|scope| {
            if args.pgdata.is_some() {
                scope.spawn(|| ask_members(&mut view, login, &dialer.hung));
            }
            plain_member::find(&candidates, login)
        });
        for (problem, node) in problems.iter_mut().filter(|problem| problem.is(Code::NoLeader)).zip(plain) {
            problem.detail = format!(
                "the cluster has no leader that accepts writes. Node {} accepts writes without biha",
                node.id
            );
            (problem.remedy, problem.command) = (render::way_back(node.id), None);
        }
        Ok(State { view, problems: merge(problems) })
    }

    fn of_leader(client: Client, hangs: bool) -> Result<State> {
        let mut client = if hangs { client.give_up_after(SHORT_TIMEOUT) } else { client };
        let (view, _) = read_view(&mut client)?;
        let problems = if hangs {
            health::listed(&mut client)?
        } else {
            health::checked(&mut client, DATABASES)?.problems
        };
        Ok(State { view, problems })
    }
}

/// If the server of a data directory hangs, the members that its files name are asked instead.
fn connect(args: &Connect, login: &Login, dialer: &mut Dialer) -> Result<Client> {
    dialer.connect(login, QUERY_TIMEOUT).or_else(|error| {
        let pgdata = args.pgdata.as_deref().filter(|_| args.host.is_none() && !dialer.hung.is_empty());
        let Some(files) = pgdata.and_then(NodeFiles::read) else { return Err(error) };
        dialer.hung.extend(files.config.members.get(&files.id).map(|own| (own.host.clone(), own.port)));
        let hosts = files.others().map(|others| others.hosts).unwrap_or_default();
        dialer.connect(&Login { hosts, ..login.clone() }, QUERY_TIMEOUT).map_err(|_| error)
    })
}

/// Whether the leader has a fault that could hold up its sessions.
fn may_hang(problems: &[Problem]) -> bool {
    let faults = [Code::ProbeFailing, Code::DiskFailing, Code::TablespaceFailing];
    problems.iter().any(|problem| problem.is_critical() && faults.iter().any(|code| problem.is(*code)))
}

/// The members that could be running without biha in a cluster without a leader.
fn silent_members(view: &ClusterView, dialer: &Dialer) -> Vec<NodeView> {
    let is_silent =
        |node: &&NodeView| !view.writable() && !dialer.hung.contains(&(node.host.clone(), node.port));
    view.nodes.iter().filter(is_silent).cloned().collect()
}

fn unreachable(leader: &NodeView, error: &Error, has_route: bool) -> Problem {
    let (id, reason) = (leader.node_id(), format!("{error:#}"));
    let reason = reason.lines().next().unwrap_or_default();
    let affects_clients = match NoAnswer::refusals(error).first() {
        Some(Refusal::NotAccepting | Refusal::ClosedStandby) => true,
        Some(
            Refusal::NoPassword | Refusal::WrongPassword | Refusal::NotAllowed | Refusal::TooManyConnections,
        ) => false,
        Some(Refusal::SessionFailed) | None => has_route,
    };
    let (code, severity, detail) = match affects_clients {
        true => (
            Code::LeaderUnreachable,
            Severity::Critical,
            format!("node {id} leads, but does not serve new connections: {reason}"),
        ),
        false => (
            Code::CheckIncomplete,
            Severity::Warning,
            format!("node {id}, the leader, was not checked: {reason}"),
        ),
    };
    let doctor = bihactl("doctor").without_target().to_string();
    Problem::new(code, severity, detail, "To find the cause").with_command(doctor).on(id)
}
