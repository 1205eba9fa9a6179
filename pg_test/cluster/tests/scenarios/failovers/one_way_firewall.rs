//! A leader that hears nobody, though its own messages arrive, gives way to another.

use anyhow::Context;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::netns::nft;
use biha_cluster_tests::network::{CLIENT, address};

use crate::failovers::partition_of_leader::partition;

/// What the leader sends on its own connections arrives, and so do the answers.
#[test]
fn a_firewall_keeps_the_others_from_the_leaders_ports() {
    require(Need::Network);
    partition(test_name!(), |cluster, leader| {
        let leader = cluster.node(leader);
        let namespace = leader.runner.namespace.as_deref().context("no namespace")?;
        let (port, control) = (leader.address.port, leader.control_port);
        let others = format!("ip saddr != {}", address(CLIENT));
        // The chain is emptied when the links are restored.
        nft(namespace, &format!("add rule ip biha losing {others} tcp dport {{ {port}, {control} }} drop\n"))
    });
}
