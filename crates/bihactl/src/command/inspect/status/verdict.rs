//! The verdict of `bihactl status`: are clients served, and if not, why?

use anyhow::{Error, Result};
use biha_core::{NodeState, ProbeFailure};

use super::QUERY_TIMEOUT;
use crate::command::connect::{self, Connect};
use crate::command::operate::off;
use crate::outcome::refused;
use crate::sql::verification::{LastVerification, RepairVerification};
use crate::sql::{
    Client, ClusterView, Connections, FailedProbe, Login, NoAnswer, NodeView, Obstacle, Refusal, Service,
    read_view,
};
use crate::{interrupt, render};

const NO_LEADER: &str = "the cluster has no leader that accepts writes";

#[derive(Debug, Default)]
pub struct Verdict {
    /// Why clients cannot write, or why their commits wait.
    pub problems: Vec<Obstacle>,
    /// Faults in spite of which clients are served.
    pub warnings: Vec<String>,
}

impl Verdict {
    /// Checks the leader. `view` is that of the member behind `client`. If that member has not yet heard from a new leader, the view is
    /// replaced by the leader's.
    pub fn read(
        client: &mut Client,
        login: &Login,
        args: &Connect,
        view: &mut ClusterView,
    ) -> Result<Verdict> {
        let own_id: i32 = client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0);
        let own = view.node(own_id).cloned();
        let doctor = format!("To find the cause: bihactl doctor{}", connect::typed(args));
        let mut verdict = Verdict::default();
        let claims_to_lead = |node: &&NodeView| node.is_in(NodeState::LeaderRw);
        let leader =
            view.leader().or_else(|| view.nodes.iter().find(claims_to_lead)).filter(claims_to_lead).cloned();
        if let Some(leader) = leader {
            let checked = if leader.id == own_id {
                verdict.check_leader(client, &leader, view)
            } else {
                let connected = login.at(&leader.host, leader.port).connect_within(QUERY_TIMEOUT);
                connected.and_then(|mut client| {
                    client.set_timeout(QUERY_TIMEOUT)?;
                    verdict.check_leader(&mut client, &leader, view)
                })
            };
            interrupt::check()?;
            if let Err(error) = checked {
                // Other machines may lack a route to the address by which the members know the leader.
                let has_route = args.pgdata.is_some() && own.as_ref().is_some_and(NodeView::receives_wal);
                verdict.note_unreachable(&leader, &error, has_route, &doctor);
            }
        }
        verdict.note_failed_probes(FailedProbe::read(client)?, view.leader, &doctor);
        if !view.writable() {
            verdict.problems = vec![no_leader(client, login, view, own.as_ref(), &doctor)];
        }
        if let Some(own) = view.nodes.iter_mut().find(|node| node.id == own_id) {
            own.repair_verification = RepairVerification::read(client).ok();
        }
        verdict.warnings.extend(LastVerification::warning(client));
        Ok(verdict)
    }

    /// Warns of the nodes whose repair is not verified. Only a node that was queried gives the reason.
    pub fn note_doubtful_repairs(&mut self, view: &ClusterView) {
        for node in &view.nodes {
            let doubtful = node.repair_verification.as_ref().filter(|state| state.is_doubtful());
            let reason = doubtful.map(|state| format!("node {}: {}", node.id, state.describe()));
            self.warnings.extend(reason.or_else(|| node.unverified_repair()));
        }
    }

    fn check_leader(&mut self, client: &mut Client, leader: &NodeView, view: &mut ClusterView) -> Result<()> {
        let (leaders_view, is_standby) = read_view(client)?;
        let is_writable = !is_standby && leaders_view.leader == Some(leader.id) && leaders_view.writable();
        if view.leader.is_none() && is_writable || view.leader.is_some() && !is_writable {
            // The leader knows its own state best.
            view.clone_from(&leaders_view);
        }
        if !is_writable {
            return Ok(());
        }
        let service = Service::read(client, &leaders_view)?;
        self.problems = service.obstacles(&leaders_view);
        let idle = service.idle_followers(&leaders_view);
        self.warnings.extend(idle.iter().map(|id| receives_no_wal(*id)));
        self.warnings
            .extend(service.databases.restrictions().into_iter().map(|restriction| restriction.text));
        self.warnings.extend(service.databases.unchecked);
        let shortage = Connections::read(client)?.shortage();
        self.warnings.extend(shortage.map(|text| format!("node {}: {text}", leader.id)));
        Ok(())
    }

    /// The probe sees what a single connection does not, such as commits that hang. Clients may still reach a leader whose port is closed
    /// to the other members.
    fn note_failed_probes(&mut self, failures: Vec<FailedProbe>, leader: Option<i32>, doctor: &str) {
        for FailedProbe { node, check, detail } in failures {
            if Some(node) == leader && check != ProbeFailure::Port.name() {
                self.problems.push(Obstacle { text: detail, advice: doctor.to_owned() });
            } else if check != ProbeFailure::Wal.name() || !self.warnings.contains(&receives_no_wal(node)) {
                self.warnings.push(detail);
            }
        }
    }

    fn note_unreachable(&mut self, leader: &NodeView, error: &Error, has_route: bool, doctor: &str) {
        let reason = format!("{error:#}");
        let reason = reason.lines().next().unwrap_or_default();
        let affects_clients = match NoAnswer::refusals(error).first() {
            Some(Refusal::NotAccepting | Refusal::ClosedStandby) => true,
            Some(Refusal::NoPassword | Refusal::NotAllowed | Refusal::TooManyConnections) => false,
            Some(Refusal::SessionFailed) | None => has_route,
        };
        if affects_clients {
            let text = format!("node {} leads, but does not serve new connections: {reason}", leader.id);
            self.problems.push(Obstacle { text, advice: doctor.to_owned() });
        } else {
            self.warnings.push(format!("node {}, the leader, was not checked: {reason}", leader.id));
        }
    }

    /// Fails with exit status 1 if there is a problem.
    pub fn into_result(self) -> Result<()> {
        let lines: Vec<String> = self
            .problems
            .iter()
            .map(|problem| format!("{}\nHINT:  {}", problem.text, problem.advice))
            .collect();
        if lines.is_empty() { Ok(()) } else { Err(refused(lines.join("\nbihactl: "))) }
    }
}

fn receives_no_wal(node: i32) -> String {
    format!("node {node} receives no WAL")
}

/// Explains why the member behind `client`, which is `own`, knows of no writable leader.
fn no_leader(
    client: &mut Client,
    login: &Login,
    view: &ClusterView,
    own: Option<&NodeView>,
    doctor: &str,
) -> Obstacle {
    if let Some(node) = off::plain_member(view, login) {
        return Obstacle {
            text: format!("{NO_LEADER}. Node {} accepts writes without biha", node.id),
            advice: render::way_back(node.id),
        };
    }
    if own.is_none_or(|node| node.is_in(NodeState::NodeError))
        && let Ok(row) = client.query_one("SELECT type, message, what_to_do FROM biha.error_details()", &[])
        && let (kind, Some(message), Some(advice)) =
            (row.get::<_, &str>(0), row.get::<_, Option<&str>>(1), row.get(2))
    {
        return Obstacle {
            text: format!("this node knows no leader because of its error {kind}: {message}"),
            advice,
        };
    }
    let voters = view.nodes.iter().filter(|node| node.online && node.can_vote && !node.joining).count();
    let reason = if usize::try_from(view.nquorum).is_ok_and(|nquorum| voters < nquorum) {
        format!(": {voters} of the {} required voters are online", view.nquorum)
    } else if let Some(leader) = view.leader().filter(|leader| leader.online) {
        format!(": node {} is in state {}", leader.id, leader.state.as_deref().unwrap_or("UNKNOWN"))
    } else if view.service_mode {
        ": service mode prevents an election".to_owned()
    } else {
        String::new()
    };
    Obstacle { text: format!("{NO_LEADER}{reason}"), advice: doctor.to_owned() }
}
