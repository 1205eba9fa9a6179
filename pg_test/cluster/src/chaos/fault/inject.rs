//! Chooses the node that a fault hits, and injects the fault.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::chaos::fault::injected::{InjectedFault, Remedy};
use crate::chaos::fault::{damage, divergence, hardware, interrupted, links, operator, planned, useless};
use crate::chaos::plan::{Fault, FaultKind, Target};
use crate::chaos::timing::{short_timeout, unix_micros};
use crate::cluster::Cluster;
use crate::node::{Node, StopMode};
use crate::process;
use crate::random::Random;
use crate::wait::wait_until;

/// The node that a fault hits. Never one of `spared`, which another fault of the same step has hit already.
fn target(cluster: &Cluster, leader: u32, fault: &Fault, spared: &[u32]) -> Result<Node> {
    let free: Vec<&Node> = cluster.nodes().iter().filter(|node| !spared.contains(&node.id)).collect();
    let followers: Vec<&Node> = free.iter().copied().filter(|node| node.id != leader).collect();
    let chosen = match fault.target {
        Target::Leader => free.iter().copied().find(|node| node.id == leader).or(followers.first().copied()),
        Target::Follower(number) => followers.get(number % followers.len().max(1)).copied(),
    };
    chosen.or(free.first().copied()).cloned().context("no node is left to hit")
}

/// Injects a fault. `leader` is the node that led when the step began.
pub fn inject(cluster: &mut Cluster, leader: u32, fault: &Fault, spared: &[u32]) -> Result<InjectedFault> {
    let node = target(cluster, leader, fault, spared)?;
    // The time is taken before the fault is injected: the node may take writes until then, not longer.
    let at = unix_micros();
    let id = node.id;
    let injected = match fault.kind {
        FaultKind::KillPostmaster => {
            node.kill_postmaster()?;
            InjectedFault::new(id, Remedy::Start(vec![id])).killed_at(at)
        }
        FaultKind::KillController => kill_worker(&node, "biha controller")?.killed_at(at),
        FaultKind::KillAgent => kill_worker(&node, "biha agent")?.killed_at(at),
        FaultKind::KillBackend => kill_backend(&node, fault.chance)?.killed_at(at),
        FaultKind::KillNode => {
            node.kill_all()?;
            InjectedFault::new(id, Remedy::Start(vec![id])).killed_at(at)
        }
        FaultKind::KillAll => kill_cluster(cluster, id)?,
        FaultKind::FreezeShort | FaultKind::FreezeLong => {
            // On a busy machine it takes a while until all processes stand still, and the controller, which renews the
            // lease, may be the first.
            node.freeze()?;
            InjectedFault::new(id, Remedy::Thaw(id)).interrupted_at(at)
        }
        FaultKind::CutOneWay
        | FaultKind::CutPair
        | FaultKind::Partition
        | FaultKind::Silence
        | FaultKind::LinkDown
        | FaultKind::Loss
        | FaultKind::Delay
        | FaultKind::SlowLink => links::disturb(cluster, &node, fault)?,
        FaultKind::Switchover => operator::switchover(cluster, &node, leader, spared)?,
        FaultKind::Settings => operator::change_setting(cluster, &node, fault.chance)?,
        FaultKind::Membership => operator::change_members(cluster, &node, spared)?,
        FaultKind::StopFast => stop(&node, StopMode::Fast)?.killed_at(at),
        FaultKind::StopImmediate => stop(&node, StopMode::Immediate)?.killed_at(at),
        FaultKind::RewindKilled => damage::kill_rewind(cluster, leader, fault)?,
        FaultKind::StateTruncated | FaultKind::StateFlipped | FaultKind::StateSwapped => {
            damage::damage_state_file(cluster, &node, fault)?.killed_at(at)
        }
        FaultKind::DiskFull | FaultKind::DiskRefuses | FaultKind::DiskHangs | FaultKind::DiskSlow => {
            hardware::make_disk_sick(cluster, &node, fault)?
        }
        FaultKind::PowerLoss | FaultKind::PowerLossAll => hardware::lose_power(cluster, &node, fault)?,
        FaultKind::CrashBeforeCheckpoint => divergence::crash_before_checkpoint(cluster, leader, fault)?,
        FaultKind::DoubleFailover => divergence::fail_over_twice(cluster, leader, fault)?,
        FaultKind::PowerLossInRepair => divergence::lose_power_twice(cluster, leader, fault)?,
        FaultKind::ClockStep => hardware::step_clock(cluster, &node, fault.chance)?,
        FaultKind::AddKilled => interrupted::kill_add(cluster, &node, fault)?,
        FaultKind::RestartStorm => interrupted::restart_storm(&node, fault.chance)?.killed_at(at),
        FaultKind::PostmasterHangs | FaultKind::StreamHangs | FaultKind::PortClosed | FaultKind::WrongMtu => {
            useless::make_useless(cluster, &node, leader, fault)?
        }
        FaultKind::LagSwitchover
        | FaultKind::LagStop
        | FaultKind::LagRestart
        | FaultKind::LagRolling
        | FaultKind::LagStopAll => planned::operate_under_lag(cluster, fault)?,
    };
    Ok(injected)
}

fn kill_worker(node: &Node, title: &str) -> Result<InjectedFault> {
    // After an earlier fault the worker may not have been started yet.
    wait_until(&format!("'{title}' of node {}", node.id), short_timeout(), || node.kill_titled(title))?;
    Ok(InjectedFault::new(node.id, Remedy::None))
}

/// kill -9 of any process of the server but the postmaster and biha's workers.
fn kill_backend(node: &Node, chance: u64) -> Result<InjectedFault> {
    let postmaster = node.postmaster();
    let mut children = node.processes();
    children.retain(|process| {
        Some(process.pid) != postmaster && process.command == "postgres" && !process.title.contains(": biha ")
    });
    ensure!(!children.is_empty(), "node {} has no processes but its postmaster", node.id);
    let victim = &children[Random::new(chance).index(children.len())];
    process::signal(victim.pid, Signal::KILL)?;
    // A standby whose startup process is killed shuts down; after other crashes the postmaster restarts its children.
    let shuts_down = victim.title.contains(": startup ");
    let remedy = if shuts_down { Remedy::Start(vec![node.id]) } else { Remedy::None };
    Ok(InjectedFault::new(node.id, remedy).described(victim.title.clone()))
}

fn kill_cluster(cluster: &Cluster, id: u32) -> Result<InjectedFault> {
    let at = unix_micros();
    let ids: Vec<u32> = cluster.nodes().iter().map(|node| node.id).collect();
    cluster.thaw_disks();
    cluster.nodes().iter().try_for_each(Node::kill_all)?;
    Ok(InjectedFault::new(id, Remedy::Start(ids.clone())).all_killed_at(&ids, at))
}

fn stop(node: &Node, mode: StopMode) -> Result<InjectedFault> {
    node.stop(mode)?;
    Ok(InjectedFault::new(node.id, Remedy::Start(vec![node.id])))
}
