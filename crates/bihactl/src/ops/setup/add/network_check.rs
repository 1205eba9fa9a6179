//! Checks that this machine and the members reach each other, in both directions, before anything is copied or
//! stopped.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use biha_core::NodeId;

use crate::checks::Findings;
use crate::plan::NodeSpec;
use crate::reachability::{Address, NewNode, unreachable};
use crate::sql::{ClusterView, NodeView};
use crate::steps::Leader;
use crate::ui;
use crate::undo::Undo;

/// How long to wait until the members connect to the new node. They begin at once, and try again each second.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(10);

/// SELinux is a cause that does not show in the rules of a firewall.
fn selinux(port: u16) -> String {
    format!(
        "Where SELinux is on, every node must allow the port: semanage port -a -t postgresql_port_t -p tcp {port}"
    )
}

/// Checks that this machine reaches the server port and the control port of each member.
pub fn check_members_reachable(findings: &mut Findings, view: &ClusterView) -> Result<()> {
    let online = || view.nodes.iter().filter(|node| node.online);
    let addresses = |node: &NodeView| [(node.host.clone(), node.port), (node.host.clone(), node.biha_port)];
    let all: BTreeSet<Address> = online().flat_map(addresses).collect();
    let failures = unreachable(&all)?;
    for node in online() {
        for (address, what) in addresses(node).iter().zip(["server's", "control"]) {
            let Some(why) = failures.get(address) else { continue };
            let (host, port) = address;
            findings.error(
                format!(
                    "this machine does not reach node {} at \"{host}\", {what} port {port}: {why}",
                    node.id
                ),
                format!(
                    "Here, \"getent hosts {host}\" must return that node's address, and no firewall \
                     may block port {port} for this machine. {}",
                    selinux(*port)
                ),
            );
        }
    }
    Ok(())
}

/// The state in which a member's connection stays while the member cannot resolve the name.
const RESOLVING: &str = "INIT";

/// Whether the members that do not reach this machine can at least resolve its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Name {
    Resolved,
    Unresolved,
}

/// The reason why a member does not reach this machine, and what to do. `state` is how the member describes its
/// connection.
fn remedy(state: Option<&str>, member: u32, host: &str, port: u16) -> (&'static str, String) {
    let name = format!(
        "on node {member}, \"getent hosts {host}\" must return this machine's address, and not \
         127.0.1.1"
    );
    match state {
        Some(RESOLVING) => (
            "it cannot resolve that name",
            format!("Make \"{host}\" resolvable there, in DNS or /etc/hosts, or give --host an address."),
        ),
        Some("SSLCONNECT" | "ACTIVE") => {
            ("something else answers it there", format!("Another machine has that name: {name}."))
        }
        Some("IDLE") => (
            "its connections fail",
            format!(
                "A firewall rejects port {port}, or the name is another machine's ({name}). {}",
                selinux(port)
            ),
        ),
        _ => (
            "it gets no answer",
            format!(
                "A firewall here or on the way drops port {port}, or the name is another machine's ({name})."
            ),
        ),
    }
}

/// Lets the members connect to this machine. Each member dials the control port of every node in the configuration.
/// So the node is added to the configuration for a moment, with the port to be checked as its control port, while
/// bihactl answers there.
pub struct Listening<'a> {
    pub new_node: NewNode<'a>,
    pub node: &'a NodeSpec,
    pub leader: &'a Leader,
    /// The members as they were when the node's turn came.
    pub view: &'a ClusterView,
}

impl Listening<'_> {
    /// Checks the control port, and the server's port unless a server uses it already.
    pub fn run(&self, findings: &mut Findings, server_runs: bool) -> Result<()> {
        let swapped = NodeSpec { port: self.node.biha_port, biha_port: self.node.port, ..self.node.clone() };
        // A member that does not know the name of this machine does not reach the other port either.
        if !server_runs && self.port(findings, "server's", &swapped)? == Name::Unresolved {
            return Ok(());
        }
        self.port(findings, "control", self.node).map(drop)
    }

    fn port(&self, findings: &mut Findings, what: &str, entry: &NodeSpec) -> Result<Name> {
        let NodeSpec { id, host, biha_port: port, .. } = entry;
        ui::say(&format!(
            "checking whether the members reach this machine at \"{host}\", {what} port {port}"
        ));
        let mut listener = self.new_node.listen(*port)?;
        let online = self.view.nodes.iter().filter(|node| node.online);
        let expected = online.map(NodeView::node_id).collect();
        let (mut undo, leader, number) = (Undo::default(), self.leader.clone(), *id);
        undo.push(format!("remove node {id} from the cluster"), move || leader.remove_node(number));
        self.leader.add_node(entry)?;
        let missing = listener.missing(&expected, INCOMING_TIMEOUT)?;
        let states: Vec<_> = missing.iter().map(|member| (member, self.connection(*member))).collect();
        self.leader.remove_node_and_wait(*id)?;
        undo.disarm();
        let is_unresolved = states.iter().any(|(_, state)| state.as_deref() == Some(RESOLVING));
        for (member, state) in states {
            let (why, hint) = remedy(state.as_deref(), member.0, host, *port);
            findings.error(
                format!("node {member} does not reach this machine at \"{host}\", {what} port {port}: {why}"),
                hint,
            );
        }
        for refused in &listener.refused {
            findings.warn(format!("port {port} of this machine refused {refused}"), "");
        }
        Ok(if is_unresolved { Name::Unresolved } else { Name::Resolved })
    }

    /// How a member sees its connection to the new node.
    fn connection(&self, member: NodeId) -> Option<String> {
        let id = i32::try_from(self.node.id.0).ok()?;
        let at = self.view.member(member)?;
        let mut client = self.leader.login.at(&at.host, at.port).connect().ok()?;
        client.query_opt("SELECT state::text FROM biha.nodes_v WHERE id = $1", &[&id]).ok()??.get(0)
    }
}
