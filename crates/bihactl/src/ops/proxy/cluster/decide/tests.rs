//! Sequences of reports, and the routes that follow from them.

use biha_io::routing::Version;

use super::*;
use crate::ops::proxy::cluster::fixtures::report;
use crate::ops::proxy::cluster::watcher::Contact;
use crate::ops::proxy::routes::{Port, Route};

const MAX_LAG: u64 = 1000;

/// A proxy with three listed addresses.
struct Proxy {
    trust: Trust,
    decider: Decider,
    routes: Routes,
}

impl Proxy {
    fn new() -> Proxy {
        Proxy { trust: Trust::default(), decider: Decider::new(MAX_LAG), routes: Routes::default() }
    }

    /// A proxy that hears all nodes, of which node 1 leads in term 5, and a connection to each port.
    fn connected() -> (Proxy, Route, Route) {
        let mut proxy = Proxy::new();
        proxy.hears(&[report(1, 1, 5), report(2, 1, 5), report(3, 1, 5)]);
        let [writer, reader] =
            [Port::Leader, Port::Follower].map(|port| proxy.routes.choose(port, b"").unwrap());
        (proxy, writer, reader)
    }

    /// The addresses without a report have failed.
    fn hears(&mut self, reports: &[RoutingReport]) -> &mut Self {
        let contacts: Vec<Contact> =
            (0..3).map(|at| reports.get(at).cloned().ok_or_else(|| "no answer".into())).collect();
        let reports: Vec<_> = reports.iter().collect();
        self.trust.update(&contacts.iter().map(Some).collect::<Vec<_>>(), &reports);
        self.routes = self.decider.decide(&self.trust, &reports);
        self
    }

    fn target(&self, port: Port) -> Option<u32> {
        self.routes.choose(port, b"").map(|route| route.node.0)
    }

    fn writer(&self) -> Option<u32> {
        self.target(Port::Leader)
    }

    fn followers(&self) -> Vec<u32> {
        self.routes.followers.iter().map(|node| node.0).collect()
    }

    fn ends(&self, route: &Route) -> bool {
        self.routes.ends(route)
    }
}

/// The report of a standby without a leader, which sees these members in this state.
fn leaderless(node: u32, members: &[u32], state: MemberState) -> RoutingReport {
    let mut report =
        RoutingReport { leader: None, role: Role::Standby, serves_reads: false, ..report(node, 0, 5) };
    report
        .members
        .iter_mut()
        .filter(|member| members.contains(&member.id.0))
        .for_each(|member| member.state = state);
    report
}

/// The report with a newer member list, which lacks a node.
fn without(node: u32, epoch: u32, mut report: RoutingReport) -> RoutingReport {
    report.members.retain(|member| member.id.0 != node);
    RoutingReport { version: Version { epoch, term: Term(5), seq: 2 }, ..report }
}

fn foreign(node: u32) -> RoutingReport {
    RoutingReport { cluster: "theirs".to_owned(), ..report(node, node, 99) }
}

#[test]
fn the_highest_term_wins_and_ends_only_the_old_leaders_connections() {
    let (mut proxy, writer, reader) = Proxy::connected();
    assert_eq!((writer.node.0, proxy.followers()), (1, vec![2, 3]));
    let elected = RoutingReport { role: Role::Standby, serves_reads: false, ..report(2, 2, 6) };
    proxy.hears(&[report(1, 1, 5), elected, report(3, 1, 5)]);
    assert_eq!((proxy.writer(), proxy.target(Port::Follower)), (None, None), "the promotion is awaited");
    assert!(proxy.ends(&writer) && !proxy.ends(&reader));
    proxy.hears(&[report(1, 1, 5), report(2, 2, 6), report(3, 2, 6)]);
    assert_eq!((proxy.writer(), proxy.followers()), (Some(2), vec![3]));
    assert!(!proxy.ends(&reader));
    assert_eq!(proxy.hears(&[report(1, 1, 5)]).writer(), None, "a lower term never returns");
    assert_eq!(proxy.hears(&[report(1, 1, 3), report(2, 1, 3)]).writer(), Some(1), "restored snapshots");
}

#[test]
fn a_lost_quorum_holds_new_writers_and_ends_nothing() {
    let (mut proxy, writer, _) = Proxy::connected();
    let candidate = RoutingReport { term: Term(7), ..leaderless(2, &[1, 3], MemberState::Lost) };
    proxy.hears(&[RoutingReport { role: Role::Fenced, ..report(1, 1, 5) }, candidate]);
    assert_eq!((proxy.writer(), proxy.target(Port::Follower)), (None, Some(1)));
    assert!(!proxy.ends(&writer));
    assert!(proxy.hears(&[leaderless(1, &[], MemberState::Online)]).ends(&writer), "it is a standby now");
}

#[test]
fn a_leader_is_silent_only_if_nobody_hears_it() {
    let (mut proxy, writer, reader) = Proxy::connected();
    assert_eq!(proxy.hears(&[report(2, 1, 5)]).writer(), Some(1), "only its HTTP port is silent");
    assert!(!proxy.ends(&writer));
    assert_eq!(proxy.hears(&[]).writer(), None);
    assert!(!proxy.ends(&writer) && !proxy.ends(&reader));
    assert!(
        !proxy.hears(&[leaderless(2, &[1], MemberState::Unknown)]).ends(&writer),
        "node 2 has just started"
    );
    assert!(!proxy.hears(&[leaderless(2, &[1], MemberState::Lost), report(3, 1, 5)]).ends(&writer));
    assert!(proxy.hears(&[leaderless(2, &[1, 3], MemberState::Lost)]).ends(&writer));
}

#[test]
fn an_isolated_node_does_not_declare_nodes_silent_that_the_proxy_never_heard() {
    let mut proxy = Proxy::new();
    let writer = proxy.hears(&[report(2, 1, 5)]).routes.choose(Port::Leader, b"").unwrap();
    assert!(!proxy.hears(&[leaderless(2, &[1, 3], MemberState::Lost)]).ends(&writer));
    assert!(proxy.hears(&[leaderless(2, &[1], MemberState::Lost)]).ends(&writer));
}

#[test]
fn readers_get_ready_followers_within_the_limit_or_else_the_leader() {
    let (mut proxy, _, reader) = Proxy::connected();
    let lagging = |lag| RoutingReport { lag: Some(lag), ..report(2, 1, 5) };
    let unready = RoutingReport { serves_reads: false, ..report(3, 1, 5) };
    assert_eq!(proxy.hears(&[report(1, 1, 5), lagging(MAX_LAG), unready.clone()]).followers(), [2]);
    assert_eq!(
        proxy.hears(&[report(1, 1, 5), lagging(MAX_LAG + 1), unready]).target(Port::Follower),
        Some(1)
    );
    assert!(!proxy.ends(&reader));
    assert_eq!(proxy.hears(&[report(1, 1, 5)]).followers(), [0; 0], "their replay is unknown");
    let mut without_http = RoutingReport { http_port: None, ..report(1, 1, 5) };
    without_http.members[1].receive_lag = Some(MAX_LAG + 1);
    assert_eq!(proxy.hears(&[without_http.clone()]).followers(), [3]);
    without_http.members[2].referee = true;
    assert_eq!(proxy.hears(&[without_http]).followers(), [0; 0]);
}

#[test]
fn another_cluster_wins_only_when_it_has_replaced_this_one() {
    let (mut proxy, writer, _) = Proxy::connected();
    assert_eq!(proxy.hears(&[foreign(3), report(1, 1, 5)]).writer(), Some(1));
    assert_eq!(proxy.hears(&[foreign(3), foreign(2), report(1, 1, 5)]).writer(), Some(1));
    assert_eq!(proxy.hears(&[foreign(3)]).writer(), None);
    assert!(!proxy.ends(&writer));
    assert!(proxy.hears(&[foreign(1), foreign(1)]).ends(&writer));

    let mut starting = Proxy::new();
    starting.trust.update(&[Some(&Ok(foreign(3))), None, None], &[&foreign(3)]);
    assert_eq!(starting.trust.cluster(), None, "the others have not been tried");
    assert_eq!(starting.hears(&[foreign(3), report(1, 1, 5)]).writer(), None);
    assert_eq!(starting.hears(&[foreign(3), report(1, 1, 5), report(2, 1, 5)]).writer(), Some(1));
}

#[test]
fn a_removed_or_evicted_node_does_not_win_with_a_higher_term() {
    for epoch in [0, 1] {
        let mut proxy = Proxy::new();
        let stale = proxy.hears(&[report(3, 3, 9)]).routes.choose(Port::Leader, b"").unwrap();
        assert_eq!(proxy.hears(&[report(3, 3, 9), without(3, epoch, report(1, 1, 5))]).writer(), Some(1));
        assert!(proxy.ends(&stale));
        assert_eq!(proxy.hears(&[report(3, 3, 10)]).writer(), None);
    }
}
