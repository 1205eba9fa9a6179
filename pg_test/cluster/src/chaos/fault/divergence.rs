//! Leaders that die with WAL that no other node has, at moments that make their repair difficult.

use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;

use crate::chaos::fault::injected::{InjectedFault, Remedy};
use crate::chaos::plan::Fault;
use crate::chaos::timing::{LONG_TIMEOUT, SHORT_TIMEOUT, sleep_ms, unix_micros};
use crate::chaos::varied::BULK_UPDATE;
use crate::client::query;
use crate::cluster::Cluster;
use crate::comparison::repairs_since;
use crate::node::Node;
use crate::process;
use crate::random::Random;
use crate::wait::wait_for;

/// Makes a follower the leader, and kills it before its first checkpoint has ended. Its control file then still has the minimum
/// recovery point of the promotion.
pub fn crash_before_checkpoint(cluster: &Cluster, leader: u32, fault: &Fault) -> Result<InjectedFault> {
    let followers = cluster.others(leader);
    let next = followers[Random::new(fault.chance).index(followers.len())];
    stop_titled(next, "checkpointer")?;
    // The switchover fails if the checkpointer was stopped while it held a lock.
    let switchover = format!("SELECT biha.set_leader({})", next.id);
    let leads = query(&cluster.node(leader).address, "biha_db", &switchover, SHORT_TIMEOUT).is_ok()
        && cluster.wait_healthy(SHORT_TIMEOUT).is_ok_and(|leader| leader.id == next.id);
    let injected = diverge_and_kill(next, true)?;
    // An election would fetch the diverged WAL if the node were back in time.
    cluster.wait_leader_other_than(next.id, LONG_TIMEOUT)?;
    Ok(InjectedFault { missed: !leads, ..injected })
}

/// Kills the leader, and then its successor while the former leader is being repaired or verified.
pub fn fail_over_twice(cluster: &Cluster, leader: u32, fault: &Fault) -> Result<InjectedFault> {
    let (old, mut random) = (cluster.node(leader), Random::new(fault.chance));
    let first = diverge_and_kill(old, random.below(2) == 0)?;
    let successor = cluster.wait_leader_other_than(leader, LONG_TIMEOUT)?;
    let missed = !start_until_repair(old, &mut random)?;
    let mut second = diverge_and_kill(successor, false)?;
    second.interruptions.extend(first.interruptions);
    Ok(InjectedFault { missed, ..second })
}

/// The leader loses its power, and loses it again while it is being repaired or verified.
pub fn lose_power_twice(cluster: &Cluster, leader: u32, fault: &Fault) -> Result<InjectedFault> {
    let (old, disk, mut random) = (cluster.node(leader), cluster.disk(leader)?, Random::new(fault.chance));
    let injected = diverge_and_kill(old, random.below(2) == 0)?;
    disk.lose_power()?;
    cluster.wait_leader_other_than(leader, LONG_TIMEOUT)?;
    disk.mend()?;
    let missed = !start_until_repair(old, &mut random)?;
    old.kill_all()?;
    disk.lose_power()?;
    Ok(InjectedFault { missed, remedy: Remedy::CheckDisks(vec![leader]), ..injected })
}

fn stop_titled(node: &Node, title: &str) -> Result<()> {
    node.processes_titled(title).iter().try_for_each(|found| process::signal(found.pid, Signal::STOP))
}

/// Kills a leader whose last WAL was not sent. With `writes_pages`, changes of that WAL are in its data files, which rules out a trim.
fn diverge_and_kill(leader: &Node, writes_pages: bool) -> Result<InjectedFault> {
    stop_titled(leader, "walsender")?;
    if writes_pages {
        // A synchronous commit gets no answer.
        query(&leader.address, "postgres", BULK_UPDATE, Duration::from_secs(1)).ok();
    }
    sleep_ms(100);
    let at = unix_micros();
    leader.kill_all()?;
    Ok(InjectedFault::new(leader.id, Remedy::Start(vec![leader.id])).killed_at(at))
}

/// Starts a node, and returns up to a second after its repair has begun. Returns false if none has begun.
fn start_until_repair(node: &Node, random: &mut Random) -> Result<bool> {
    let mark = node.log_mark();
    node.start_unawaited()?;
    let began =
        wait_for("a repair", SHORT_TIMEOUT, || repairs_since(node, mark).is_ok_and(|count| count > 0));
    sleep_ms(random.below(1000));
    Ok(began.is_ok())
}
