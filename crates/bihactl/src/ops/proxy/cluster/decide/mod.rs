//! Turns the nodes' reports into routes. This has no I/O and no clock: a node that has gone silent simply has no report.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::{NodeId, Term};
use biha_io::routing::{Member, MemberState, Role, RoutingReport};

use super::trust::Trust;
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::routes::{Leader, Routes};

/// The accepted report of each node that is heard.
type Heard<'a> = BTreeMap<NodeId, &'a RoutingReport>;

/// What is remembered between two decisions.
#[derive(Debug, Default)]
pub struct Decider {
    max_lag: u64,
    /// The cluster and the epoch to which the other fields refer.
    scope: (Option<String>, u32),
    /// The highest term that has had a leader, with that leader.
    highest: Option<(Term, NodeId)>,
    /// The nodes that have reported to this proxy.
    ever_heard: BTreeSet<NodeId>,
}

impl Decider {
    pub fn new(max_lag: u64) -> Self {
        Decider { max_lag, ..Decider::default() }
    }

    /// If a node is heard at several addresses, the first of its reports counts.
    pub fn decide(&mut self, trust: &Trust, reports: &[&RoutingReport]) -> Routes {
        let scope = (trust.cluster().map(str::to_owned), trust.epoch());
        if scope != self.scope {
            *self = Decider { scope, ..Decider::new(self.max_lag) };
        }
        let accepted = reports.iter().rev().filter(|report| trust.accepts(report));
        let heard: Heard = accepted.map(|report| (report.node, *report)).collect();
        self.ever_heard.extend(heard.keys());
        self.update_highest(trust, &heard);
        let with_data = || trust.members().iter().filter(|member| !member.referee);
        let ids = || with_data().map(|member| member.id);
        Routes {
            cluster: self.scope.0.clone(),
            servers: with_data()
                .map(|member| (member.id, Endpoint::new(&member.host, member.port)))
                .collect(),
            leader: self.highest.map(|(term, node)| leader(term, node, &heard)),
            followers: ids().filter(|node| self.is_ready_follower(*node, &heard)).collect(),
            silent: ids().filter(|node| self.is_silent(*node, &heard)).collect(),
            own: None,
        }
    }

    fn update_highest(&mut self, trust: &Trust, heard: &Heard) {
        // A node's term falls only if the whole cluster is set back to a snapshot.
        let is_void = |(term, node): &mut (Term, NodeId)| {
            !trust.is_member(*node)
                || heard.get(node).is_some_and(|report| report.term < *term && report.leader.is_some())
        };
        self.highest.take_if(is_void);
        let claims = heard.values().filter_map(|report| Some((report.term, report.leader?)));
        let claims: BTreeSet<_> = claims.filter(|(_, node)| trust.is_member(*node)).collect();
        let Some(&(term, node)) = claims.last() else { return };
        // One term has two leaders only if nquorum is no majority. The proxy then stays with the first for as long as it leads.
        if self.highest.is_none_or(|old| term > old.0 || term == old.0 && !claims.contains(&old)) {
            self.highest = Some((term, node));
        }
    }

    fn is_ready_follower(&self, node: NodeId, heard: &Heard) -> bool {
        let is_in_term = |report: &RoutingReport| self.highest.is_some_and(|(term, _)| report.term >= term);
        let is_within_limit = |lag: Option<u64>| lag.is_some_and(|lag| lag <= self.max_lag);
        match heard.get(&node) {
            Some(own) => {
                own.role == Role::Standby && own.serves_reads && is_in_term(own) && is_within_limit(own.lag)
            }
            // Only a follower itself knows how far it has replayed. In a cluster without HTTP it cannot be asked, so the WAL that it has
            // received must do.
            None => heard.values().filter(|report| report.http_port.is_none() && is_in_term(report)).any(
                |report| {
                    member(report, node).is_some_and(|seen| {
                        seen.state == MemberState::Following && is_within_limit(seen.receive_lag)
                    })
                },
            ),
        }
    }

    /// Whether nobody hears the node any more. A single node that has lost it may itself be the one that is cut off, so that counts only
    /// if the node hears a majority, or if the proxy has lost the node too.
    fn is_silent(&self, node: NodeId, heard: &Heard) -> bool {
        let state =
            |report: &RoutingReport| member(report, node).map_or(MemberState::Unknown, |seen| seen.state);
        let hears_majority = |report: &RoutingReport| {
            2 * report.members.iter().filter(|member| member.state.is_online()).count() > report.members.len()
        };
        let is_witness = |report: &&RoutingReport| {
            state(report) == MemberState::Lost && (self.ever_heard.contains(&node) || hears_majority(report))
        };
        !heard.contains_key(&node)
            && !heard.values().any(|report| state(report).is_online())
            && heard.values().any(is_witness)
    }
}

/// The leader's own report counts. Without one, those of its followers do.
fn leader(term: Term, node: NodeId, heard: &Heard) -> Leader {
    let supporters = || heard.values().filter(|report| report.term == term && report.leader == Some(node));
    let is_seen_leading =
        |report: &&RoutingReport| member(report, node).is_some_and(|seen| seen.state == MemberState::Leading);
    let own = heard.get(&node);
    let claims_lead = own.is_some_and(|own| own.term == term && own.leader == Some(node));
    let accepts_writes = match own {
        Some(own) => claims_lead && own.role == Role::Primary,
        None => supporters().any(is_seen_leading),
    };
    Leader {
        term,
        node,
        is_current: supporters().next().is_some(),
        accepts_writes,
        accepts_reads: accepts_writes
            || claims_lead && own.is_some_and(|own| own.role == Role::Fenced && own.serves_reads),
        is_demoted: !claims_lead && own.is_some_and(|own| own.role == Role::Standby && own.term >= term),
    }
}

fn member(report: &RoutingReport, node: NodeId) -> Option<&Member> {
    report.members.iter().find(|member| member.id == node)
}

#[cfg(test)]
mod tests;
