//! Whose reports count: the members of one cluster. An address may also lead to a node of another cluster, to a removed node, or to a
//! node that a forced quorum has evicted, and each of those may have a higher term.

use std::collections::BTreeSet;

use biha_core::NodeId;
use biha_io::routing::{Member, RoutingReport, Version};

use super::watcher::Contact;

/// The cluster that the proxy serves, and its newest known member list.
#[derive(Debug, Default)]
pub struct Trust {
    cluster: Option<String>,
    /// Whether the cluster has been heard at more than half of the listed addresses at once.
    is_confirmed: bool,
    version: Option<Version>,
    members: Vec<Member>,
}

impl Trust {
    /// Takes in the current reports. `at_seeds` has the state of each listed address, which is `None` until it has been tried.
    pub fn update(&mut self, at_seeds: &[Option<&Contact>], reports: &[&RoutingReport]) {
        self.choose_cluster(at_seeds, reports);
        self.update_members(reports);
    }

    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn epoch(&self) -> u32 {
        self.version.map_or(0, |version| version.epoch)
    }

    pub fn is_member(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.id == node)
    }

    pub fn accepts(&self, report: &RoutingReport) -> bool {
        self.is_of_cluster(report) && self.is_member(report.node)
    }

    fn is_of_cluster(&self, report: &RoutingReport) -> bool {
        self.cluster() == Some(&report.cluster) && report.version.epoch >= self.epoch()
    }

    fn choose_cluster(&mut self, at_seeds: &[Option<&Contact>], reports: &[&RoutingReport]) {
        let named: Vec<&str> =
            at_seeds.iter().flatten().copied().flatten().map(|report| &*report.cluster).collect();
        let has_majority =
            |cluster: &&str| 2 * named.iter().filter(|other| *other == cluster).count() > at_seeds.len();
        let is_heard = reports.iter().any(|report| self.cluster() == Some(&report.cluster));
        match named.iter().copied().find(has_majority) {
            Some(cluster) if self.cluster() == Some(cluster) => self.is_confirmed = true,
            // A cluster that is restored from a backup has a new ID.
            Some(cluster) if !self.is_confirmed || !is_heard => {
                *self = Trust { cluster: Some(cluster.to_owned()), is_confirmed: true, ..Trust::default() };
            }
            // The first node to answer may be a stranger, so all addresses must have been tried.
            None if self.cluster.is_none() && at_seeds.iter().all(Option::is_some) => {
                let clusters: BTreeSet<&str> = named.into_iter().collect();
                self.cluster =
                    clusters.first().filter(|_| clusters.len() == 1).map(|cluster| (*cluster).to_owned());
            }
            _ => {}
        }
    }

    fn update_members(&mut self, reports: &[&RoutingReport]) {
        let hears_member = reports.iter().any(|report| self.accepts(report));
        // All members may have been replaced while the proxy heard none of them.
        let is_successor = |report: &RoutingReport| {
            !hears_member
                && self.is_of_cluster(report)
                && (self.members.is_empty() || Some(report.version) > self.version)
        };
        let newest = (reports.iter().filter(|report| self.accepts(report) || is_successor(report)))
            .max_by_key(|report| {
                (report.version, report.leader.map(|leader| (report.term, leader == report.node)))
            });
        // A node with a leader is up to date even with a lower version, which a deposed leader's last change may exceed.
        let is_current = |report: &&&RoutingReport| {
            self.members.is_empty() || Some(report.version) > self.version || report.leader.is_some()
        };
        if let Some(report) = newest.filter(is_current) {
            self.version = Some(report.version);
            self.members.clone_from(&report.members);
        }
    }
}
