//! Finds the HTTP addresses of members that the user has not listed. The cluster's configuration has each member's host, but only the
//! member itself knows its `biha.http_listen`.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::NodeId;
use biha_io::routing::{Member, RoutingReport};

use super::trust::Trust;
use super::watcher::Source;
use crate::ops::proxy::endpoint::{self, Endpoint};

/// Where members have been heard.
#[derive(Debug, Default)]
pub struct Directory {
    /// The member that was last heard at each listed address.
    listed: BTreeMap<Source, NodeId>,
    /// The HTTP port that each member has last reported.
    ports: BTreeMap<NodeId, u16>,
}

impl Directory {
    /// The addresses to watch besides the seeds.
    pub fn discover(
        &mut self,
        seeds: &BTreeSet<Source>,
        trust: &Trust,
        heard: &[(&Source, &RoutingReport)],
    ) -> BTreeSet<Endpoint> {
        for (source, report) in heard {
            self.listed.remove(source);
            if trust.accepts(report) {
                self.ports.extend(report.http_port.map(|port| (report.node, port)));
                self.listed.extend(seeds.get(source).map(|seed| (seed.clone(), report.node)));
            }
        }
        self.ports.retain(|node, _| trust.is_member(*node));
        let is_listed = |member: &Member| self.listed.values().any(|node| *node == member.id);
        let unlisted = trust.members().iter().filter(|member| !member.referee && !is_listed(member));
        let addresses = unlisted
            .filter_map(|member| Some((endpoint::host(&member.host)?, self.likely_ports(member, trust))));
        addresses
            .flat_map(|(host, ports)| ports.into_iter().map(move |port| Endpoint::new(&host, port)))
            .collect()
    }

    /// Members on different hosts usually have the same HTTP port. Members on one host cannot, and usually have it at the same distance
    /// from their PostgreSQL port.
    fn likely_ports(&self, member: &Member, trust: &Trust) -> BTreeSet<u16> {
        if let Some(port) = self.ports.get(&member.id) {
            return [*port].into();
        }
        let known = || trust.members().iter().filter_map(|other| Some((other, *self.ports.get(&other.id)?)));
        match known().find(|(other, _)| other.host == member.host) {
            Some((other, port)) => {
                u16::try_from(i32::from(member.port) + i32::from(port) - i32::from(other.port))
                    .into_iter()
                    .collect()
            }
            None => known().map(|(_, port)| port).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::report;
    use super::*;

    #[test]
    fn unlisted_members_are_sought_where_the_others_answer() {
        let mut first = report(1, 1, 5);
        (first.members[2].host, first.members[2].port) = ("db1".to_owned(), 5442);
        let seed = Source::Http(Endpoint::new("alias", 80));
        let (mut trust, mut directory) = (Trust::default(), Directory::default());
        trust.update(&[Some(&Ok(first.clone()))], &[&first]);
        for heard in [&[(&seed, &first)][..], &[]] {
            let found = directory.discover(&[seed.clone()].into(), &trust, heard);
            assert_eq!(found.iter().map(Endpoint::to_string).collect::<Vec<_>>(), ["db1:8018", "db2:8008"]);
        }
    }
}
