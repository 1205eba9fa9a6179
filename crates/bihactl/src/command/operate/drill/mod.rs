//! `bihactl drill`.

mod load;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::{Value, json};

use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::ops::{settle, switchover};
use crate::outcome::{Advice, refused};
use crate::sql::{Client, ClusterView, Login, NodeView, describe, require_leader};
use crate::terminal::{prompt, render};
use crate::{report, ui};

/// Rehearse a switchover to every node that can lead, and back.
///
/// During each switchover the command commits small transactions of its own, which change no table. It reports how long
/// writes paused, and whether the new leader has every acknowledged commit. The cluster must settle before the next
/// switchover, and the drill stops at the first failure. Each switchover ends the sessions on the old leader.
#[derive(Debug, Args)]
pub struct Drill {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connect: Connect,
    /// Seconds to wait for each switchover, and for the cluster to settle.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60)]
    pub timeout: u32,
    /// Show the planned switchovers, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short = 'y', long)]
    pub yes: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
}

pub fn run(args: &Drill) -> Result<()> {
    let login = connect::login(&args.connect)?;
    let timeout = Duration::from_secs(args.timeout.into());
    let (_, view) = settled(&login, timeout).map_err(|e| connect::explain(&args.connect, e))?;
    let route = route(&view)?;
    for node in &route {
        // A login that works with only some members would end the drill half-way.
        login.at(&node.host, node.port).connect()?;
    }
    let ids: Vec<String> = route[1..].iter().map(|node| node.id.to_string()).collect();
    ui::say(&format!(
        "the drill switches over to node {}; each switchover ends the old leader's sessions",
        ids.join(", then to node ")
    ));
    switchover::warn_of_unlogged_tables(&mut login.connect()?, &view)?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        prompt::confirm("nothing was changed")?;
    }
    // The login's own hosts restart during the drill, so the other members are tried as well.
    let members = route.iter().map(|node| (node.host.clone(), node.port));
    let login = Login { hosts: login.hosts.iter().cloned().chain(members).collect(), ..login.clone() };
    let mut results = Vec::new();
    for (old, new) in route.iter().zip(&route[1..]) {
        rehearse(&login, old, new, timeout, &mut results).with_context(|| {
            format!("the drill stopped at the switchover from node {} to node {}", old.id, new.id)
        })?;
    }
    ui::result(&format!("the drill has passed, and node {} is the leader again", route[0].id));
    Ok(())
}

/// The successive leaders: the present one, every other node that can lead, and the present one again.
fn route(view: &ClusterView) -> Result<Vec<&NodeView>> {
    if view.service_mode {
        return Err(refused("service mode is on")
            .hint(format!("When the maintenance is over: {}", bihactl("service-mode off"))));
    }
    let leader = view.leader().context("the cluster has no leader now")?;
    let can_lead = |node: &NodeView| !node.is_referee() && node.can_be_leader && node.can_vote;
    if !can_lead(leader) {
        return Err(refused(format!("node {} leads, but could not become the leader again", leader.id)));
    }
    let others: Vec<_> = view.nodes.iter().filter(|node| node.id != leader.id && can_lead(node)).collect();
    if others.is_empty() {
        return Err(refused("there is no follower that could lead")
            .hint(format!("To list the nodes: {}", bihactl("status"))));
    }
    Ok([vec![leader], others, vec![leader]].concat())
}

/// Waits until the cluster has settled, and connects to its leader.
fn settled(login: &Login, timeout: Duration) -> Result<(Client, ClusterView)> {
    let unmet = settle::wait(login, timeout)?;
    if !unmet.is_empty() {
        return Err(refused(format!("the cluster has not settled within {} s", timeout.as_secs()))
            .detail(unmet.join("\n         ").to_string())
            .hint(format!("To find the cause: {}", bihactl("doctor"))));
    }
    require_leader(login)
}

/// Like [`settled`], but fails if another node than `leader` leads.
fn settled_under(login: &Login, leader: &NodeView, timeout: Duration) -> Result<(Client, ClusterView)> {
    let (client, view) = settled(login, timeout)?;
    match view.leader {
        Some(id) if id != leader.id => Err(refused(format!("node {id} leads instead of node {}", leader.id))),
        _ => Ok((client, view)),
    }
}

/// Performs one switchover under load, and adds its figures to `results`.
fn rehearse(
    login: &Login,
    old: &NodeView,
    new: &NodeView,
    timeout: Duration,
    results: &mut Vec<Value>,
) -> Result<()> {
    let (mut client, view) = settled_under(login, old, timeout)?;
    ui::say(&format!("switching over from node {} to node {}", old.id, new.id));
    let commits = load::during(login, old, new, timeout, || {
        switchover::switch_over(login, &mut client, &view, new, Default::default(), timeout)
    })?;
    let mut leader = login.at(&new.host, new.port).connect()?;
    let lost = load::count_lost(&mut leader, &commits).map_err(|e| refused(describe(&e)))?;
    let pause = load::longest_pause(&commits);
    ui::result(&format!(
        "node {} to node {}: writes paused for {}; {} commits acknowledged, {lost} lost",
        old.id,
        new.id,
        render::time(pause.as_secs_f64() * 1000.0),
        commits.len()
    ));
    let pause_ms = u64::try_from(pause.as_millis())?;
    results.push(json!({ "from": old.id, "to": new.id, "pause_ms": pause_ms, "acknowledged": commits.len(), "lost": lost }));
    report::set("switchovers", results.clone());
    if lost > 0 {
        return Err(refused(format!("node {} lacks acknowledged commits", new.id)));
    }
    settled_under(login, new, timeout).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::render::tests::node;

    #[test]
    fn the_route_visits_the_nodes_that_can_lead_and_returns() {
        let nodes = (1..=4).map(|id| node(id, if id == 2 { "LEADER_RW" } else { "FOLLOWER" })).collect();
        let mut view = ClusterView { leader: Some(2), nodes, ..ClusterView::default() };
        let ids =
            |view: &ClusterView| route(view).ok().map(|route| route.iter().map(|node| node.id).collect());
        assert_eq!(ids(&view), Some(vec![2, 1, 3, 4, 2]));
        assert_eq!(ids(&ClusterView { service_mode: true, ..view.clone() }), None);
        view.nodes[0].can_be_leader = false;
        view.nodes[3].mode = "referee".to_owned();
        assert_eq!(ids(&view), Some(vec![2, 3, 2]));
        view.nodes[2].can_vote = false;
        assert_eq!(ids(&view), None);
    }
}
