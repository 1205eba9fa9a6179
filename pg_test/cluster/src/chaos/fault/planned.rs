//! Planned operations while the followers lag: links of limited bandwidth, a bulk load, and then the operation. None of
//! them may lose an acknowledged row, even in an asynchronous cluster.

use std::thread;

use anyhow::{Result, bail};
use rustix::process::Signal;

use crate::chaos::fault::injected::{InjectedFault, Remedy};
use crate::chaos::plan::{Fault, FaultKind};
use crate::chaos::timing::{LONG_TIMEOUT, sleep_ms, unix_micros};
use crate::client::Session;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::random::Random;
use crate::run::{both_streams, output};
use crate::timer::Timer;
use crate::wait::{LONG_ENOUGH, wait_until};

/// The bandwidth of the slowest link, in kbit/s. Both limits are far above what the other clients write.
const RATE: (u64, u64) = (4_000, 16_000);
/// How long the bulk load takes to cross that link, in ms: up to more than two default election timeouts.
const LAG: (u64, u64) = (500, 5_000);
/// The size of a row of the bulk load, in bytes.
const ROW_SIZE: u64 = 1_000;
/// The longest time for which a server stays down, or a start follows another, in ms.
const DOWNTIME_MAX: u64 = 3_000;
/// The time between two attempts of a command that was refused, in ms.
const RETRY_INTERVAL: u64 = 200;
/// A smaller lag, in bytes, is normal under load.
const LAG_MIN: u64 = 64 << 10;
/// The most WAL that a standby of the leader has not flushed.
const LARGEST_LAG: &str =
    "SELECT greatest(max(pg_current_wal_insert_lsn() - flush_lsn), 0) FROM pg_stat_replication
    WHERE starts_with(application_name, 'biha_node_')";

/// Makes the followers lag, performs the operation, and waits for a leader. The links stay limited until the fault is undone.
pub fn operate_under_lag(cluster: &Cluster, fault: &Fault) -> Result<InjectedFault> {
    let mut random = Random::new(fault.chance);
    let rate = random.between(RATE.0, RATE.1);
    limit_links(cluster, rate, &mut random)?;
    let rows = rate * random.between(LAG.0, LAG.1) / 8 / ROW_SIZE;
    let load = fault.chance >> 1;
    let (leader, session) =
        wait_until("the bulk load", LONG_TIMEOUT, || begin_bulk_load(cluster, load, rows))?;
    let (operated, acknowledged) = thread::scope(|scope| {
        // A synchronous commit would return only after the lag has ended.
        let commit = scope.spawn(move || session.query("COMMIT").is_ok());
        // The other clients commit behind the bulk load meanwhile.
        sleep_ms(random.between(50, 300));
        let operated = leader.value(LARGEST_LAG).and_then(|lag| {
            let lag: u64 = lag.parse()?;
            Ok((lag, operate(cluster, leader, fault.kind, &mut random)?))
        });
        (operated, commit.join().unwrap_or(false))
    });
    let (lag, mut injected) = operated?;
    let count = format!("SELECT count(*) FROM bulk WHERE load = {load}");
    let found = wait_until("a leader", LONG_ENOUGH, || cluster.leader()?.value(&count))?;
    if acknowledged && found != rows.to_string() {
        injected.violation =
            Some(format!("{fault}: {found} of {rows} rows of an acknowledged bulk load are left"));
    }
    injected.missed = lag < LAG_MIN;
    injected.description = format!("{} kB behind at {rate} kbit/s{}", lag >> 10, injected.description);
    Ok(injected)
}

/// Limits the WAL that each server receives. In half of all cases the links differ, so that some nodes are ahead.
fn limit_links(cluster: &Cluster, rate: u64, random: &mut Random) -> Result<()> {
    let ports: Vec<u16> = cluster.servers().map(|node| node.address.port).collect();
    let largest_factor = if random.below(2) == 0 { 1 } else { 3 };
    for node in cluster.servers() {
        cluster.network()?.limit_wal(node.id, &ports, rate * random.between(1, largest_factor))?;
    }
    Ok(())
}

/// Replaces the rows of the table `bulk`. Returns the leader, and the session with the open transaction.
fn begin_bulk_load(cluster: &Cluster, load: u64, rows: u64) -> Result<(&Node, Session)> {
    let leader = cluster.leader()?;
    let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
    session.query(&format!(
        "BEGIN; TRUNCATE bulk;
         INSERT INTO bulk SELECT {load}, n, repeat('x', {ROW_SIZE}) FROM generate_series(1, {rows}) n"
    ))?;
    Ok((leader, session))
}

fn operate(cluster: &Cluster, leader: &Node, kind: FaultKind, random: &mut Random) -> Result<InjectedFault> {
    let injected = InjectedFault::new(leader.id, Remedy::RestoreLinks);
    let followers = cluster.others(leader.id);
    let follower = followers[random.index(followers.len())];
    let at = unix_micros();
    match kind {
        FaultKind::LagSwitchover => {
            let outcome =
                repeat_bihactl(cluster, follower, &["switchover", "--to", &follower.id.to_string()])?;
            Ok(injected.described(format!(", to node {}, {outcome}", follower.id)))
        }
        FaultKind::LagRolling => {
            let outcome = repeat_bihactl(cluster, follower, &["restart", "--rolling", "--allow-pause"])?;
            Ok(injected.described(format!(", {outcome}")))
        }
        FaultKind::LagStop | FaultKind::LagRestart => {
            stop(leader)?;
            let injected = injected.killed_at(at);
            if kind == FaultKind::LagStop {
                sleep_ms(random.between(DOWNTIME_MAX / 3, DOWNTIME_MAX));
            }
            leader.start_unawaited()?;
            Ok(injected)
        }
        FaultKind::LagStopAll => {
            let mut servers: Vec<&Node> = cluster.servers().collect();
            let ids = |servers: &[&Node]| servers.iter().map(|node| node.id).collect::<Vec<_>>();
            random.shuffle(&mut servers);
            servers.iter().try_for_each(|node| stop(node))?;
            let stopped = ids(&servers);
            let injected = injected.all_killed_at(&stopped, at);
            random.shuffle(&mut servers);
            for node in &servers {
                sleep_ms(random.between(0, DOWNTIME_MAX));
                node.start_unawaited()?;
            }
            Ok(injected.described(format!(", stopped {stopped:?}, started {:?}", ids(&servers))))
        }
        _ => bail!("{kind:?} is not a planned operation"),
    }
}

/// A fast shutdown. Unlike pg_ctl, the signal also reaches a server that is restarting in place.
fn stop(node: &Node) -> Result<()> {
    node.signal(Signal::INT)?;
    node.wait_gone(LONG_ENOUGH)
}

/// Runs bihactl on a node, and describes the outcome. The lag is a valid reason to refuse, so a refusal is repeated. A
/// command that has changed the term is not repeated, even if another node than the target leads: the rows decide.
fn repeat_bihactl(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Result<String> {
    let term = || anyhow::Ok(cluster.wait_leader(LONG_ENOUGH)?.own_status()?.term);
    let first_term = term()?;
    let mut timer = Timer::start(LONG_ENOUGH);
    let mut refusals = 0;
    loop {
        let mut command = node.runner.command(&cluster.bihactl);
        let done = output(command.args(arguments).arg("-D").arg(&node.data))?;
        let text = both_streams(&done).trim().replace('\n', " | ");
        match done.status.code() {
            Some(0) => return Ok(format!("{refusals} refusals")),
            Some(1) if term()? != first_term => return Ok(format!("NOT COMPLETED: {text}")),
            Some(1) if !timer.has_expired() => refusals += 1,
            _ => bail!("bihactl {} has failed: {text}", arguments.join(" ")),
        }
        sleep_ms(RETRY_INTERVAL);
    }
}
