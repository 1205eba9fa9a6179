//! Damage that a node has to notice at its next start: a rewind that was cut short, and a state file that is not its own.

use std::fs;
use std::thread::yield_now;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::chaos::fault::injected::{InjectedFault, ManualRepair, Remedy};
use crate::chaos::plan::{Fault, FaultKind};
use crate::chaos::timing::{LONG_TIMEOUT, short_timeout, unix_micros};
use crate::client::query;
use crate::cluster::Cluster;
use crate::node::{CHANGES, Node, REWIND};
use crate::process;
use crate::random::Random;
use crate::timer::Timer;
use crate::wait::wait_until;

/// Rows of the table that a leader changes before it is rewound: some 5 MB.
pub const SHARED_ROWS: u32 = 20_000;
/// What the server's log says after a rewind was killed, and a short form of it for the output.
const OUTCOMES: [(&str, &str); 2] = [
    ("the data directory was replaced by a copy", "broke off, and it copied the leader"),
    ("the rewind failed temporarily and will be retried", "had changed nothing, and was done again"),
];
/// What the log of a node says that refuses to take part because of its state file.
const REFUSAL: &str = "biha cannot take part in the cluster";

/// Kills pg_rewind while it rewinds a former leader, either as soon as it is seen or once it changes files.
///
/// For that the leader changes a table that all nodes have, without sending the change to anybody, and is killed. When it
/// comes back its WAL has diverged from the new leader's.
pub fn kill_rewind(cluster: &Cluster, leader: u32, fault: &Fault) -> Result<InjectedFault> {
    let old = cluster.node(leader);
    old.query(&format!(
        "CREATE TABLE IF NOT EXISTS shared AS
         SELECT n, repeat('x', 200) AS text FROM generate_series(1, {SHARED_ROWS}) n"
    ))?;
    cluster.wait_caught_up(short_timeout())?;
    old.freeze_walsenders()?;
    // A new table rules out WAL trimming, which would make pg_rewind unnecessary.
    // Where commits wait for synchronous standbys this gets no answer, so its error does not matter.
    query(
        &old.address,
        "postgres",
        "CREATE TABLE only_here (); UPDATE shared SET n = -n",
        Duration::from_secs(1),
    )
    .ok();
    let at = unix_micros();
    old.kill_all()?;
    let (hit, hit_at) = (unix_micros(), Some(Instant::now()));
    cluster.wait_leader_other_than(leader, short_timeout())?;
    let mark = old.log_mark();
    old.start_unawaited()?;
    let while_copying = kills_rewind_while_copying(fault);
    let rewind = find_rewind(old, if while_copying { REWIND } else { "pg_rewind" })?;
    let (missed, what) = match rewind {
        None => (true, "no pg_rewind was seen"),
        Some(pid) if while_copying && !stop_when_changing(pid)? => (true, "pg_rewind had ended"),
        Some(pid) => {
            process::signal(pid, Signal::KILL)?;
            (false, if while_copying { "pg_rewind killed while copying" } else { "pg_rewind killed at once" })
        }
    };
    let remedy = wait_until(&format!("what becomes of node {leader}"), LONG_TIMEOUT, || after_rewind(old))?;
    let outcome = if remedy == Remedy::None {
        let log = old.log_since(mark)?;
        OUTCOMES.iter().find(|(words, _)| log.contains(words)).map_or("was done already", |(_, short)| *short)
    } else {
        "broke off"
    };
    let injected =
        InjectedFault::new(leader, remedy).killed_between(at, hit).described(format!("{what}: {outcome}"));
    Ok(InjectedFault { hit_at, missed, ..injected })
}

/// Is pg_rewind killed only once it has begun to change files, rather than at once?
pub fn kills_rewind_while_copying(fault: &Fault) -> bool {
    !fault.chance.is_multiple_of(4)
}

/// Leaves pg_rewind stopped once it has begun to change files. False if it ended before that was seen.
fn stop_when_changing(pid: i32) -> Result<bool> {
    process::step_until(pid, LONG_TIMEOUT, || process::said(pid).contains(CHANGES))
}

/// Waits for pg_rewind, which may be there for milliseconds only. `None` if the node streams without having been rewound.
fn find_rewind(node: &Node, title: &str) -> Result<Option<i32>> {
    let mut timer = Timer::start(LONG_TIMEOUT);
    let mut queried_at = Instant::now();
    while !timer.has_expired() {
        // Listing all processes of a busy machine can take longer than pg_rewind runs.
        let mut children = node.postmaster().into_iter().flat_map(process::descendants);
        if let Some(process) = children.find(|process| process.title.contains(title)) {
            return Ok(Some(process.pid));
        }
        if queried_at.elapsed().as_secs() >= 1 {
            if node.value("SELECT count(*) FROM pg_stat_wal_receiver").is_ok_and(|n| n == "1") {
                return Ok(None);
            }
            queried_at = Instant::now();
        }
        yield_now();
    }
    bail!("node {} neither streams nor was it rewound", node.id)
}

/// The node must either follow again by itself, or refuse to start on what the rewind has left.
fn after_rewind(node: &Node) -> Result<Remedy> {
    if is_half_rewound(node)? {
        let refused = node.start().is_err();
        ensure!(refused, "node {} was started on a half-rewound directory", node.id);
        return Ok(Remedy::MakeAnew(ManualRepair::HalfRewound(node.id)));
    }
    let state = node.own_status()?.state;
    ensure!(state == "FOLLOWER", "it is {state}");
    Ok(Remedy::None)
}

/// Was the node's rewind cut short after it had changed files, so that the node waits for an operator? With
/// `biha.autoreclone` it does not: its next start copies the leader.
pub fn is_half_rewound(node: &Node) -> Result<bool> {
    let down = node.data.join("pg_biha/data.rewinding").exists() && node.processes().is_empty();
    let settings = fs::read_to_string(node.data.join("postgresql.conf"))?;
    Ok(down && settings.contains("biha.autoreclone = 'off'"))
}

/// Damages the node's state file while it is down. When it is started again it must refuse to take part, and nobody may
/// count it as a member that is online.
pub fn damage_state_file(cluster: &Cluster, node: &Node, fault: &Fault) -> Result<InjectedFault> {
    node.kill_all()?;
    let path = node.data.join("pg_biha/biha.state");
    let mut bytes = fs::read(&path).with_context(|| format!("could not read {}", path.display()))?;
    let mut random = Random::new(fault.chance);
    let description = match fault.kind {
        FaultKind::StateTruncated => {
            bytes.truncate(random.index(bytes.len()));
            format!("to {} bytes", bytes.len())
        }
        FaultKind::StateFlipped => {
            let (byte, bit) = (random.index(bytes.len()), random.below(8));
            bytes[byte] ^= 1 << bit;
            format!("bit {bit} of byte {byte}")
        }
        _ => {
            let others = cluster.others(node.id);
            let other = others[random.index(others.len())];
            bytes = fs::read(other.data.join("pg_biha/biha.state"))?;
            format!("with node {}'s", other.id)
        }
    };
    fs::write(&path, bytes)?;
    let mark = node.log_mark();
    node.start_unawaited()?;
    node.wait_log(mark, REFUSAL, short_timeout())?;
    let leader = cluster.wait_leader_other_than(node.id, LONG_TIMEOUT)?;
    wait_until("the leader to take the node for offline", short_timeout(), || {
        let online = leader.status()?.into_iter().any(|status| status.id == node.id && status.online);
        ensure!(!online, "node {} hears node {}", leader.id, node.id);
        Ok(())
    })?;
    let remedy = Remedy::MakeAnew(ManualRepair::DamagedState(node.id));
    Ok(InjectedFault::new(node.id, remedy).described(description))
}
