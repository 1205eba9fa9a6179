//! `bihactl rejoin`: takes a removed node, or one with the error MEMORY_OLDER, back into its cluster with the data that it has.

use std::time::{Duration, Instant};

use anyhow::Result;
use biha_core::NodeState;
use biha_io::certs::is_issued_by;
use biha_pgdata::paths;
use clap::Args;

use crate::connect::{self, Connect};
use crate::hint::{self, Placeholder, bihactl};
use crate::outcome::{Advice, refused};
use crate::sql::{
    Client, ClusterView, Login, NodeView, SqlError, describe, find_leader, read_view, require_leader,
};
use crate::{interrupt, report, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the node has to learn that it is a member again.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Return a removed node to its cluster, keeping its data.
///
/// Use it for a node that was removed, or evicted by "biha.force_quorum()". Start the server, then run this command on
/// its host. The node is rewound if necessary, which avoids a full copy. WAL that only this node had is saved.
///
/// A node with the error MEMORY_OLDER is removed first, unless another server is running as that node.
#[derive(Debug, Args)]
pub struct Rejoin {
    /// How to reach the node.
    #[command(flatten)]
    pub connect: Connect,
    /// If the node is a member and has no error, succeed and change nothing.
    #[arg(long)]
    pub if_removed: bool,
    /// Seconds to wait until the node follows the leader.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 300)]
    pub timeout: u64,
    /// Check whether the node can rejoin, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

/// A node that was removed.
struct Removed {
    id: i32,
    host: String,
    port: i32,
    biha_port: i32,
    mode: String,
    /// Why it is in NODE_ERROR.
    error: String,
}

/// The file says for which mode the data directory was made (`src/files/referee.rs`).
const REMOVED: &str = "\
SELECT current_setting('biha.id')::int, current_setting('biha.host'), current_setting('port')::int,
       current_setting('biha.port')::int,
       CASE convert_from(pg_read_binary_file('pg_biha/referee', 0, 100, true), 'SQL_ASCII')
            WHEN '' THEN 'referee' WHEN 'with WAL' THEN 'referee_with_wal' ELSE 'regular' END,
       type
FROM biha.error_details()";

pub fn run(args: &Rejoin) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let mut own = login.connect().map_err(|e| connect::explain(&args.connect, e))?;
    let node = removed(&mut own)?;
    let id = node.id;
    if args.if_removed && node.error == "NO_ERROR" {
        // A server that has just started may not have learned of its removal yet, so the leader is asked.
        let (mut leader, _) = require_leader(&login)?;
        if read_view(&mut leader)?.0.node(id).is_some() {
            ui::say(&format!("node {id} is a member of the cluster already"));
            return Ok(());
        }
    }
    let is_refused = node.error == "MEMORY_OLDER";
    if node.error != "NODE_REMOVED" && !is_refused {
        return Err(refused(format!("node {id} was not removed from its cluster"))
            .hint(format!("To check its state: {}", bihactl("doctor"))));
    }
    // It was told who the members are when it was told of its removal.
    let (known, _) = read_view(&mut own)?;
    let hosts =
        known.nodes.iter().filter(|other| other.id != id).map(|other| (other.host.clone(), other.port));
    let members = Login { hosts: hosts.collect(), ..login.clone() };
    let found = find_leader(&members)?.filter(|(_, view)| view.writable());
    let (mut leader, view) = found.ok_or_else(|| refused("the cluster has no leader that accepts writes"))?;
    check_certificate(&mut own, &mut leader, id)?;
    let must_remove = is_refused && view.node(id).is_some_and(|member| !member.joining);
    if must_remove {
        check_replacement(&mut leader, id)?;
    }
    let entered = !must_remove && is_entered(&view, &node)?;
    if args.dry_run {
        ui::result(&format!(
            "node {id} can rejoin the cluster: it would follow node {}",
            view.leader.unwrap_or(0)
        ));
        return Ok(());
    }
    if must_remove {
        ui::say(&format!("removing node {id}, so that no member relies on its earlier votes and WAL"));
        leader.change("SELECT biha.remove_node($1)", &[&id]).map_err(|e| refused(describe(&e)))?;
    }
    if is_refused && !entered {
        await_removal(&members, id)?;
    }
    if !entered {
        ui::say(&format!("adding node {id}, {}:{}, to the cluster's configuration", node.host, node.port));
        let Removed { host, port, biha_port, mode, .. } = &node;
        let query = "SELECT biha.add_node($1, $2, $3, $4, $5)";
        leader.change(query, &[&id, host, port, biha_port, mode]).map_err(|e| refused(describe(&e)))?;
    }
    if let Err(error) = end_removal(&mut own, id, is_refused) {
        // It would count as a member that is away.
        let undone = leader.change("SELECT biha.remove_node($1)", &[&id]);
        let remove = bihactl("remove --id").arg(id).elsewhere();
        let left =
            undone.err().map(|e| format!("Remove it again, on a member's host: {remove} ({})", describe(&e)));
        return Err(refused(format!("node {id} does not rejoin: {error:#}")).hint(left.unwrap_or_default()));
    }
    ui::say(&format!("waiting until node {id} follows; it is rewound or re-cloned if necessary"));
    wait_until_it_follows(&members, id, Duration::from_secs(args.timeout))?;
    ui::result(&format!("node {id} is a member of the cluster again"));
    Ok(())
}

fn removed(client: &mut Client) -> Result<Removed> {
    let row = client.query_one(REMOVED, &[]).map_err(|e| refused(describe(&e)))?;
    Ok(Removed {
        id: row.get(0),
        host: row.get(1),
        port: row.get(2),
        biha_port: row.get(3),
        mode: row.get(4),
        error: row.get(5),
    })
}

/// Fails if the cluster has rotated its certificate authority since the node was removed. The members would not accept the node.
fn check_certificate(own: &mut Client, leader: &mut Client, id: i32) -> Result<()> {
    let read = |client: &mut Client, file: &str| -> Result<Option<String>> {
        let query =
            "SELECT pg_read_binary_file($1, 0, 1000000, true) WHERE current_setting('biha.use_ssl') = 'on'";
        let content: Option<Vec<u8>> = client.query_opt(query, &[&file])?.and_then(|row| row.get(0));
        Ok(content.map(|pem| String::from_utf8_lossy(&pem).into_owned()))
    };
    let (Some(current), Some(known)) = (read(leader, paths::CA)?, read(own, paths::CA)?) else {
        return Ok(());
    };
    if current != known && read(own, paths::CERTIFICATE)?.is_some_and(|own| !is_issued_by(&own, &current)) {
        return Err(needs_recreation(
            format!("the certificate authority was replaced after node {id} was removed"),
            "Recreate the node with a new magic string.",
        ));
    }
    Ok(())
}

/// Refuses a node that must be created again. `advice` is the first sentence of the hint.
fn needs_recreation(reason: String, advice: &str) -> anyhow::Error {
    refused(reason)
        .hint(format!("{advice} Stop its server, and run: {}", bihactl("remove").local()))
        .hint(format!("Then, with an empty directory: {}", hint::add_node(Placeholder::Dir)))
}

/// Has an earlier run entered this node? Fails if another server has its number by now.
fn is_entered(view: &ClusterView, node: &Removed) -> Result<bool> {
    let Some(member) = view.node(node.id) else { return Ok(false) };
    if member.joining && (&member.host, i32::from(member.port)) == (&node.host, node.port) {
        return Ok(true);
    }
    Err(needs_recreation(
        format!("the cluster has another node {}, at {}:{}", node.id, member.host, member.port),
        "Recreate this node with an unused number.",
    ))
}

/// The leader's view, once it shows whether the member runs. A member that has just stopped is still online for an election timeout, so
/// this waits until the member is offline or is heard again.
fn view_after_next_heartbeat(leader: &mut Client, id: i32) -> Result<ClusterView> {
    let start = Instant::now();
    loop {
        let waited_ms = start.elapsed().as_secs_f64() * 1000.0;
        let (view, _) = read_view(leader)?;
        let silent_ms = view.node(id).filter(|member| member.online).and_then(|member| member.since_last_hb);
        if silent_ms.is_none_or(|silent_ms| silent_ms < waited_ms) {
            return Ok(view);
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// Fails unless this server can take the place of the member with its number. Every other member must see the removal, or it would
/// refuse the node again.
fn check_replacement(leader: &mut Client, id: i32) -> Result<()> {
    let view = view_after_next_heartbeat(leader, id)?;
    let is_running = |member: &&NodeView| member.online && !member.is_in(NodeState::NodeError);
    if let Some(member) = view.node(id).filter(is_running) {
        return Err(refused(format!(
            "node {id} is running at {}:{}, and this server is a copy of it",
            member.host, member.port
        ))
        .hint(format!(
            "To replace the node with it, stop the node \
             and repeat this command. To use the copy as a separate cluster, stop it and run: {}",
            bihactl("clone").option("--host", Placeholder::Host)
        )));
    }
    match view.nodes.iter().find(|other| other.id != id && !other.online) {
        None => Ok(()),
        Some(other) => {
            Err(refused(format!("node {} is not online, and would refuse node {id} later", other.id)).hint(
                format!(
                    "Start it, or remove it first, on a member's host: {}",
                    bihactl("remove --id").arg(other.id).elsewhere()
                ),
            ))
        }
    }
}

/// Waits until each member that answers has the configuration without this node.
fn await_removal(members: &Login, id: i32) -> Result<()> {
    let start = Instant::now();
    for (host, port) in &members.hosts {
        let Ok(mut member) = Login { hosts: vec![(host.clone(), *port)], ..members.clone() }.connect() else {
            continue;
        };
        while read_view(&mut member)?.0.node(id).is_some() && start.elapsed() < NOTIFICATION_TIMEOUT {
            interrupt::pause(POLL_INTERVAL)?;
        }
    }
    Ok(())
}

/// Has the node follow its cluster again as soon as it has learned that it is a member.
/// A node that was refused may not have learned of its removal, so it must learn that it is joining.
fn end_removal(own: &mut Client, id: i32, was_refused: bool) -> Result<()> {
    let start = Instant::now();
    while !read_view(own)?.0.node(id).is_some_and(|node| node.joining || !was_refused) {
        if start.elapsed() > NOTIFICATION_TIMEOUT {
            return Err(refused("it receives no heartbeats from the leader; its server log shows why"));
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    match own.change("SELECT biha.reset_node_error()", &[]) {
        Ok(_) => Ok(()),
        Err(SqlError::Interrupted) => Err(refused("interrupted")),
        Err(e) => Err(refused(describe(&e))),
    }
}

fn wait_until_it_follows(members: &Login, id: i32, timeout: Duration) -> Result<()> {
    let start = Instant::now();
    let follows =
        |node: &NodeView| !node.joining && node.online && (node.lag.is_some() || !node.receives_wal());
    while start.elapsed() < timeout {
        // The leader may change meanwhile.
        if let Ok(Some((_, view))) = find_leader(members)
            && view.node(id).is_some_and(follows)
        {
            return Ok(());
        }
        interrupt::pause(POLL_INTERVAL)?;
    }
    Err(refused(format!("node {id} does not follow after {} s", timeout.as_secs())).hint(format!(
        "The node keeps trying, and its server log shows \
         its progress. To show its state: {}",
        bihactl("status")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    #[test]
    fn a_number_that_another_server_has_is_refused() {
        let removed = |host: &str| Removed {
            id: 3,
            host: host.into(),
            port: 5432,
            biha_port: 5433,
            mode: "regular".into(),
            error: "NODE_REMOVED".into(),
        };
        let mut view =
            ClusterView { leader: Some(1), nodes: vec![node(1, "LEADER_RW")], ..ClusterView::default() };
        assert!(!is_entered(&view, &removed("db3")).expect("the number is free"));
        view.nodes.push(node(3, "NODE_ERROR"));
        (view.nodes[1].host, view.nodes[1].port, view.nodes[1].joining) = ("db3".into(), 5432, true);
        assert!(is_entered(&view, &removed("db3")).expect("an earlier run has entered it"));
        assert!(is_entered(&view, &removed("db9")).is_err(), "another server joins with this number");
        view.nodes[1].joining = false;
        assert!(is_entered(&view, &removed("db3")).is_err(), "a new server was made there");
    }
}
