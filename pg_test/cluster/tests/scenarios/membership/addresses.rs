//! A node whose address or port has changed is found again by the others, and a node listens only where it must.

use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::poll_servers;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Gives a stopped node other ports from its next start on, in the way that docs/reference/configuration.md describes.
fn move_ports(node: &mut Node) -> Result<()> {
    node.address.port += 4;
    node.control_port += 4;
    let lines = format!("port = {}\nbiha.port = {}\n", node.address.port, node.control_port);
    node.append("postgresql.biha.conf", &lines)
}

/// Waits until one of these leads, and all the others stream from it.
fn wait_healthy<'a>(cluster: &Cluster, nodes: &[&'a Node]) -> Result<&'a Node> {
    poll_servers("one leader and all others streaming", LONG_ENOUGH, || {
        let leader = cluster.leader_among(nodes)?;
        let streaming: usize =
            leader.value("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'")?.parse()?;
        ensure!(streaming + 1 == nodes.len(), "{streaming} stream from node {}", leader.id);
        Ok(leader)
    })
}

#[test]
fn a_node_with_other_ports_is_found_again_and_can_lead() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?.id;
        let mut moved = cluster.forget(cluster.others(leader)[0].id)?;
        moved.stop(StopMode::Fast)?;
        move_ports(&mut moved)?;
        moved.start()?;
        let mut all = cluster.nodes().iter().collect::<Vec<_>>();
        all.push(&moved);
        wait_healthy(cluster, &all)?;
        // To follow the moved node as a leader, the others need the new port of its server.
        cluster.set_leader(cluster.node(leader), moved.id)?;
        ensure!(wait_healthy(cluster, &all)?.id == moved.id, "another node leads than asked for");
        Ok(())
    });
}

/// Stops all nodes, gives the first `moved` of them other ports, and starts all again. While two of three nodes
/// cannot be reached nobody is elected, and without a leader nobody can change the configuration.
fn move_all_at_once(all: &mut [Node], moved: usize) -> Result<()> {
    all.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
    all.iter_mut().take(moved).try_for_each(move_ports)?;
    all.iter().try_for_each(Node::start)
}

#[test]
fn a_cluster_that_has_moved_finds_itself() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  the cluster expects this node at", "while it is not told"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let ids: Vec<u32> = cluster.nodes().iter().map(|node| node.id).collect();
        let mut all = ids.into_iter().map(|id| cluster.forget(id)).collect::<Result<Vec<_>>>()?;
        for moved in [2, 3] {
            let started = Instant::now();
            move_all_at_once(&mut all, moved)?;
            if moved == all.len() {
                // If all nodes have moved, none can find another by itself, so one of them is told the new addresses.
                for node in &all[1..] {
                    let (host, port) = (&node.address.host, node.address.port);
                    let add =
                        format!("SELECT biha.add_node({}, '{host}', {port}, {})", node.id, node.control_port);
                    ensure!(all[0].biha_value(&add)? == "t", "it was refused");
                }
            }
            wait_healthy(cluster, &all.iter().collect::<Vec<_>>())?;
            figures.time(&format!("{moved} found"), started.elapsed());
        }
        Ok(())
    });
}

/// A node whose settings name a wrong address is still reached at the old one, so the mistake must not cut it off.
#[test]
fn an_address_at_which_nobody_answers_is_not_taken_over() {
    require(Need::Network);
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  the cluster expects this node at", "what this is about"));
    expected.push(expect("WARNING:  this node's settings give it the address of node", "what this is about"));
    run(test_name!(), Cluster::builder().nodes(2), &expected, |cluster, _| {
        let leader = cluster.leader()?;
        let other = cluster.others(leader.id)[0];
        let (host, port) = (&leader.address.host, leader.address.port);
        let known = format!("SELECT host, port, biha_port FROM biha.config() WHERE id = {}", other.id);
        let before = leader.biha(&known)?;
        let wrong = [
            ("biha.host = 'nobody.invalid'\n".to_owned(), "the cluster expects this node at"),
            (format!("biha.host = '{host}'\nbiha.port = {port}\n"), "give it the address of node"),
        ];
        for (lines, warning) in wrong {
            let mark = other.log_mark();
            other.append("postgresql.biha.conf", &lines)?;
            other.restart(StopMode::Fast)?;
            other.wait_log(mark, warning, LONG_ENOUGH)?;
            ensure!(leader.biha(&known)? == before, "the configuration was changed");
            if lines.contains("nobody") {
                // Nor is it when that node leads itself.
                cluster.set_leader(leader, other.id)?;
                cluster.wait_healthy(LONG_ENOUGH)?;
                ensure!(other.biha(&known)? == before, "the leader believes its own files");
                cluster.set_leader(other, leader.id)?;
                cluster.wait_healthy(LONG_ENOUGH)?;
            }
        }
        let mark = other.log_mark();
        let right = format!("biha.host = '{}'\nbiha.port = {}\n", other.address.host, other.control_port);
        other.append("postgresql.biha.conf", &right)?;
        other.restart(StopMode::Fast)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(!other.log_since(mark)?.contains("WARNING:  the cluster looks"), "it still complains");
        Ok(())
    });
}

/// This is the cluster of `make demo`. Every address of 127.0.0.0/8 reaches a socket that listens on all addresses.
#[test]
fn a_cluster_on_a_loopback_address_listens_nowhere_else() {
    run(test_name!(), Cluster::builder().nodes(2).loopback_only(), &failover_lines(), |cluster, _| {
        let ports = |node: &Node| [node.address.port, node.control_port];
        for port in cluster.nodes().iter().flat_map(ports) {
            TcpStream::connect(("127.0.0.1", port))?;
            ensure!(
                TcpStream::connect(("127.0.0.2", port)).is_err(),
                "port {port} is open on other addresses"
            );
        }
        let follower = cluster.node(2);
        follower.stop(StopMode::Fast)?;
        follower.start_with_setting("listen_addresses=*")?;
        cluster.settle()?;
        for port in ports(follower) {
            TcpStream::connect(("127.0.0.2", port))?;
        }
        Ok(())
    });
}
