//! What an operator does while things go wrong: commands that may be refused and are repeated, and repairs.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::chaos::fault::damage::is_half_rewound;
use crate::chaos::fault::injected::{InjectedFault, ManualRepair, Remedy};
use crate::chaos::timing::{LONG_TIMEOUT, short_timeout};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::provision::write_magic;
use crate::run::run;
use crate::timer::Timer;
use crate::wait::wait_until;

/// How long an operator waits for the cluster to heal by itself before looking for nodes to repair.
const PATIENCE: Duration = Duration::from_secs(3);
/// The same with `biha.autoreclone`, where no repair may be needed: a node tries again after 10 s what was hindered, and
/// copying the leader takes some time, too.
const PATIENCE_WITH_AUTORECLONE: Duration = Duration::from_secs(30);
/// The hint of a removal that is refused because a quorum of the others could lack acknowledged commits.
const RAISE_SYNC_STANDBYS: &str = "Raise biha.set_sync_standbys by one first";
/// The error of a node whose rewind is incomplete, because the source failed before it had sent the WAL for the copied pages.
const NEVER_CONSISTENT: &str = "had not reached a consistent state after its previous repair";

/// Runs a command in biha_db of the leader until it answers true, and gives the number of tries. Under faults the command
/// may be refused, and its leader may be lost.
fn retry_until_true(cluster: &Cluster, what: &str, sql: &str) -> Result<usize> {
    let mut tries = 0;
    wait_until(what, LONG_TIMEOUT, || {
        tries += 1;
        // At a strict level, a new leader stays read-only while another fault keeps its only standby away.
        let is_read_only = |node: &&Node| node.own_status().is_ok_and(|own| own.state == "LEADER_RO");
        let leader =
            cluster.leader().or_else(|error| cluster.nodes().iter().find(is_read_only).ok_or(error))?;
        let answer = leader.biha_value(sql)?;
        ensure!(answer == "t", "it answered {answer}");
        Ok(())
    })?;
    Ok(tries)
}

/// Makes `node` the leader, or another node if it leads already. Together with another fault the switchover may be refused;
/// alone it must succeed.
pub fn switchover(cluster: &Cluster, node: &Node, leader: u32, spared: &[u32]) -> Result<InjectedFault> {
    let others = cluster.others(leader);
    let reachable = |other: &&&Node| !spared.contains(&other.id);
    // Beside a referee the only follower may have the other fault.
    let follower = others.iter().find(reachable).or(others.first()).context("no follower")?;
    let target = if node.id == leader { follower.id } else { node.id };
    // The command is given to a follower, because the leader's sessions end with the switchover.
    let at = others.iter().find(|other| other.id == target).context("no target")?;
    if !spared.is_empty() {
        let answer = match at.biha_value(&format!("SELECT biha.set_leader({target})")) {
            Ok(answer) => answer,
            Err(error) => format!("{:#}", error.root_cause()),
        };
        return Ok(InjectedFault::new(target, Remedy::None).described(answer));
    }
    let started = Instant::now();
    wait_until(&format!("the switchover to node {target}"), short_timeout(), || {
        cluster.set_leader(at, target)
    })?;
    let now = cluster.wait_leader(short_timeout())?.id;
    ensure!(now == target, "node {now} leads and not node {target}, which the switchover was to");
    let description = format!("after {} ms", started.elapsed().as_millis());
    Ok(InjectedFault::new(target, Remedy::None).described(description))
}

/// Changes a setting of the cluster. Once that was confirmed the new value must not get lost.
pub fn change_setting(cluster: &Cluster, node: &Node, chance: u64) -> Result<InjectedFault> {
    let heartbeats = 8 + chance % 3;
    let wait = 20_000 + chance % 1000;
    let (name, value) =
        if chance & 1024 == 0 { ("heartbeat_max_lost", heartbeats) } else { ("no_wal_on_follower", wait) };
    let sql = format!("SELECT biha.set_{name}({value})");
    let tries = retry_until_true(cluster, &sql, &sql)?;
    let description = format!("{name} {value}, {tries} tries");
    let mut injected = InjectedFault::new(node.id, Remedy::None).described(description);
    injected.promised = Some(format!("SELECT bool_and({name} = {value}) FROM biha.config()"));
    Ok(injected)
}

/// Adds a node and removes another: `node`, or a follower if that one leads. While another node is down the removal may be
/// refused where commits wait for standbys. Then it is put off until that node is back.
pub fn change_members(cluster: &mut Cluster, node: &Node, spared: &[u32]) -> Result<InjectedFault> {
    let mut tries = 1;
    let mut timer = Timer::start(LONG_TIMEOUT);
    while let Err(error) = add(cluster) {
        ensure!(!timer.has_expired(), "no node could be added: {error:#}");
        tries += 1;
        remove_half_added(cluster)?;
    }
    let added = cluster.nodes().last().context("no node was added")?.id;
    let leader = cluster.wait_leader(LONG_TIMEOUT)?.id;
    let leaving = choose_leaving(cluster, leader, node.id, &[&[added][..], spared].concat())?;
    let description = format!("node {added} added in {tries} tries, node {leaving}");
    if !spared.is_empty() && request_removal(cluster, leaving).is_err() {
        let description = format!("{description}'s removal refused, to be done later");
        return Ok(InjectedFault::new(leaving, Remedy::Remove(leaving)).described(description));
    }
    remove(cluster, leaving)?;
    let injected = InjectedFault::new(leaving, Remedy::None).described(format!("{description} removed"));
    Ok(InjectedFault { promised: Some(members_changed(added, leaving)), ..injected })
}

/// The follower to be removed: `wanted`, or if that one leads, any that is not among `kept`.
pub fn choose_leaving(cluster: &Cluster, leader: u32, wanted: u32, kept: &[u32]) -> Result<u32> {
    let followers = cluster.others(leader);
    let chosen = followers.iter().find(|node| node.id == wanted);
    let any = || followers.iter().find(|node| !kept.contains(&node.id));
    Ok(chosen.or_else(any).context("no node can leave")?.id)
}

/// A query in biha_db that gives true where the one node is a member and the other is not.
pub fn members_changed(added: u32, removed: u32) -> String {
    format!("SELECT bool_and(id <> {removed}) AND bool_or(id = {added}) FROM biha.config()")
}

fn add(cluster: &mut Cluster) -> Result<()> {
    write_magic(cluster)?;
    cluster.add_node().map(drop)
}

/// Removes members of which the harness has no server: their `bihactl add` failed after it had entered them.
fn remove_half_added(cluster: &mut Cluster) -> Result<()> {
    let members = cluster.wait_leader(LONG_TIMEOUT)?.biha("SELECT id FROM biha.config()")?;
    for row in members {
        let id: u32 = row[0].as_deref().context("a member without a number")?.parse()?;
        if cluster.nodes().iter().all(|node| node.id != id) {
            let sql = format!("SELECT biha.remove_node({id})");
            retry_until_true(cluster, &format!("the removal of node {id}, half added"), &sql)?;
            cluster.clear_away(id)?;
        }
    }
    Ok(())
}

fn request_removal(cluster: &Cluster, id: u32) -> Result<()> {
    let leader = cluster.leader()?;
    if leader.biha_value(&format!("SELECT bool_and(id <> {id}) FROM biha.config()"))? == "t" {
        // An earlier try has removed the node, and its answer was lost.
        return Ok(());
    }
    let mut command = leader.runner.command(&cluster.bihactl);
    command.args(["remove", "-D"]).arg(&leader.data);
    run(command.args(["--username", "postgres", "--id", &id.to_string()])).map(drop)
}

/// Removes a member, kills its server and deletes its files. If the node may hold a commit that no quorum of the others has,
/// the removal is refused, and the number of synchronous standbys is raised meanwhile, as the refusal's hint says.
pub fn remove(cluster: &mut Cluster, id: u32) -> Result<()> {
    let set_sync_standbys = |count: u32| -> Result<usize> {
        let sql = format!("SELECT biha.set_sync_standbys({count})");
        retry_until_true(cluster, &sql, &sql)
    };
    let standbys = cluster.builder.sync_standbys;
    let mut raised = None;
    wait_until(&format!("the removal of node {id}"), LONG_TIMEOUT, || {
        let answer = request_removal(cluster, id);
        let must_raise = answer.as_ref().is_err_and(|error| error.to_string().contains(RAISE_SYNC_STANDBYS));
        if let Some(standbys) = standbys.filter(|_| must_raise && raised.is_none()) {
            set_sync_standbys(standbys + 1)?;
            raised = Some(standbys);
        }
        answer
    })?;
    if let Some(standbys) = raised {
        set_sync_standbys(standbys)?;
    }
    cluster.forget(id)?;
    cluster.clear_away(id)
}

/// Removes a node and adds a new one, as the manual says under "Making a node anew". The new one has another number.
pub fn make_anew(cluster: &mut Cluster, id: u32) -> Result<()> {
    remove(cluster, id)?;
    add(cluster)
}

/// Waits until the cluster is healthy, and repairs nodes that do not come back by themselves: one whose rewind was cut short
/// is made anew, and the error of one whose rewind failed on a sick disk is reset. Any other error is left to fail the round.
/// Gives what was done.
pub fn repair_stuck_nodes(
    cluster: &mut Cluster,
    sick_disk: bool,
    autoreclone: bool,
) -> Result<Vec<ManualRepair>> {
    let mut timer = Timer::start(LONG_TIMEOUT);
    let mut repairs = Vec::new();
    let patience = if autoreclone { PATIENCE_WITH_AUTORECLONE } else { PATIENCE };
    while !timer.has_expired() && cluster.wait_healthy(patience).is_err() {
        let mut half_rewound = None;
        for node in cluster.nodes() {
            if is_half_rewound(node)? || !autoreclone && node.log_since(0)?.contains(NEVER_CONSISTENT) {
                half_rewound = Some(node.id);
            } else if sick_disk && node.own_status().is_ok_and(|own| own.state == "NODE_ERROR") {
                let error = format!("{:?}", node.biha("SELECT biha.error_details()::text")?);
                eprintln!("    node {}: {error}, reset", node.id);
                node.biha("SELECT biha.reset_node_error()")?;
                repairs.push(ManualRepair::ErrorReset(node.id, error));
            }
        }
        if let Some(id) = half_rewound {
            eprintln!("    the rewind of node {id} was cut short: it is made anew");
            make_anew(cluster, id)?;
            repairs.push(ManualRepair::HalfRewound(id));
        }
    }
    Ok(repairs)
}
