//! Where new connections go, and which open connections must end.

use std::collections::{BTreeMap, BTreeSet};

use biha_core::{NodeId, Term};

use super::endpoint::Endpoint;

/// The port at which a client has connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Leader,
    Follower,
}

impl Port {
    pub fn name(self) -> &'static str {
        match self {
            Port::Leader => "leader",
            Port::Follower => "follower",
        }
    }
}

/// The leader of the highest term that is known to have one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    pub term: Term,
    pub node: NodeId,
    /// Whether a node that is heard still names it as its leader.
    pub is_current: bool,
    pub accepts_writes: bool,
    /// A leader without a quorum still accepts readers.
    pub accepts_reads: bool,
    /// Whether it has reported that it is a standby again.
    pub is_demoted: bool,
}

/// The proxy's conclusions from the nodes' reports. They contain no lag, so that connections are woken only by real changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routes {
    /// The cluster ID.
    pub cluster: Option<String>,
    /// The servers of the members that have data.
    pub servers: BTreeMap<NodeId, Endpoint>,
    pub leader: Option<Leader>,
    /// The followers that get new connections.
    pub followers: BTreeSet<NodeId>,
    /// The members that neither the proxy nor the other members hear any more.
    pub silent: BTreeSet<NodeId>,
    /// The node whose server this process runs.
    pub own: Option<NodeId>,
}

/// The server to which a connection goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    cluster: String,
    pub node: NodeId,
    pub server: Endpoint,
    /// Whether the node was chosen because it leads.
    as_leader: bool,
}

impl Routes {
    /// The route of a new connection; `None` if it must wait.
    ///
    /// Equal values of `client` get the same follower from every proxy, so that a cancel request within TLS finds its session. With
    /// rendezvous hashing, a follower that comes or goes moves only its own clients.
    pub fn choose(&self, port: Port, client: &[u8]) -> Option<Route> {
        let leader =
            |accepts: fn(&Leader) -> bool| self.leader.filter(accepts).map(|leader| (leader.node, true));
        let (node, as_leader) = match port {
            Port::Leader => leader(|leader| leader.accepts_writes),
            Port::Follower => match self.followers.iter().max_by_key(|node| weight(client, **node)) {
                Some(follower) => Some((*follower, false)),
                None => leader(|leader| leader.accepts_reads),
            },
        }?;
        Some(Route {
            cluster: self.cluster.clone()?,
            node,
            server: self.servers.get(&node)?.clone(),
            as_leader,
        })
    }

    /// Whether an open connection must end. Lag, a lost quorum and a lack of reports are no reasons.
    pub fn ends(&self, route: &Route) -> bool {
        let is_deposed = self.leader.is_some_and(|leader| leader.node != route.node || leader.is_demoted);
        self.cluster.as_ref() != Some(&route.cluster)
            || !self.servers.contains_key(&route.node)
            || self.silent.contains(&route.node)
            || route.as_leader && is_deposed
    }

    /// The servers that may have the session of a cancel request.
    pub fn candidates(&self, port: Port) -> impl Iterator<Item = (NodeId, &Endpoint)> {
        let leads = |node| self.leader.is_some_and(|leader| leader.node == node);
        let servers = self.servers.iter().map(|(node, server)| (*node, server));
        servers
            .filter(move |(node, _)| !self.silent.contains(node) && (port == Port::Follower || leads(*node)))
    }
}

/// FNV-1a with the finalizer of SplitMix64. The standard library's hash may differ between builds, and so between proxies.
fn weight(client: &[u8], node: NodeId) -> u64 {
    let bytes = client.iter().copied().chain(node.0.to_be_bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_spread_and_keep_their_follower_when_another_one_leaves() {
        let chosen = |followers: &[u32]| -> Vec<u32> {
            let routes = Routes {
                cluster: Some("a".to_owned()),
                servers: (1..=4).map(|id| (NodeId(id), Endpoint::new("db", 5432))).collect(),
                followers: followers.iter().copied().map(NodeId).collect(),
                ..Routes::default()
            };
            (0..=255).map(|host| routes.choose(Port::Follower, &[192, 0, 2, host]).unwrap().node.0).collect()
        };
        let (before, after) = (chosen(&[2, 3, 4]), chosen(&[2, 3]));
        for follower in [2, 3, 4] {
            assert!(before.iter().filter(|node| **node == follower).count() > 60, "{before:?}");
        }
        assert!(before.iter().zip(after).all(|(before, after)| *before == 4 || *before == after));
    }
}
