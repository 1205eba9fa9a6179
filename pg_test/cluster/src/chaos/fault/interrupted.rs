//! Programs that are killed before they are done, and a server that is restarted again and again.

use std::fs::{self, File};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::chaos::fault::damage::is_half_rewound;
use crate::chaos::fault::injected::{InjectedFault, Remedy};
use crate::chaos::fault::operator::{choose_leaving, members_changed, remove};
use crate::chaos::plan::Fault;
use crate::chaos::timing::{LONG_TIMEOUT, short_timeout, sleep_ms};
use crate::cluster::Cluster;
use crate::node::{Node, StopMode};
use crate::process;
use crate::provision::{add_command, write_magic};
use crate::random::Random;
use crate::timer::Timer;
use crate::wait::wait_until;

/// What `bihactl add` says of a data directory that a killed `bihactl add` has left.
const LEFT_BEHIND: [&str; 2] = ["is not empty", "is a biha node already"];

/// Kills a `bihactl add` while it copies the leader, repeats it until the node is added, and removes another node. The
/// leader must stay the same meanwhile.
pub fn kill_add(cluster: &mut Cluster, node: &Node, fault: &Fault) -> Result<InjectedFault> {
    let mut random = Random::new(fault.chance);
    let leader = cluster.wait_leader(short_timeout())?;
    let before = (leader.id, leader.own_status()?.term);
    write_magic(cluster)?;
    let added = cluster.next_node()?;
    let mut command = add_command(cluster, &added);
    let log = cluster.directory.join(format!("add{}.log", added.id));
    command.stdout(Stdio::null()).stderr(File::create(&log)?);
    let mut bihactl = command.spawn().context("could not run bihactl")?;
    let killed = kill_while_copying(&mut bihactl, &mut random)
        .with_context(|| format!("bihactl has printed: {}", fs::read_to_string(&log).unwrap_or_default()))?;
    let tries = retry_add(cluster, &added)?;
    let leader = cluster.wait_leader(short_timeout())?;
    let after = (leader.id, leader.own_status()?.term);
    ensure!(before == after, "leader and term were {before:?}, and after an addition {after:?}");
    let leaving = choose_leaving(cluster, after.0, node.id, &[added.id])?;
    remove(cluster, leaving)?;
    let description =
        format!("{killed}; node {} added in {tries} tries more, node {leaving} removed", added.id);
    let mut injected = InjectedFault::new(leaving, Remedy::None).described(description);
    injected.promised = Some(members_changed(added.id, leaving));
    Ok(injected)
}

/// Kills bihactl with all that it started, bihactl alone, or pg_basebackup alone, up to 300 ms after the base backup has
/// begun.
fn kill_while_copying(bihactl: &mut Child, random: &mut Random) -> Result<String> {
    let pid = i32::try_from(bihactl.id())?;
    let copying = || {
        let mut found = process::descendants(pid);
        found.retain(|process| process.command == "pg_basebackup");
        found
    };
    let ended = wait_until("pg_basebackup", short_timeout(), || {
        let ended = bihactl.try_wait()?;
        ensure!(ended.is_some() || !copying().is_empty(), "it is not there yet");
        Ok(ended)
    })?;
    ensure!(ended.is_none(), "bihactl has ended before the copy: {ended:?}");
    sleep_ms(random.between(0, 300));
    let first = copying().first().map(|process| process.pid);
    let killed = match (random.below(3), first) {
        (0, _) | (_, None) => {
            process::signal(pid, Signal::KILL)?;
            "bihactl"
        }
        (1, Some(first)) => {
            // pg_basebackup has a child that receives WAL. Ending that one is bihactl's task, so it is not killed here.
            process::signal(first, Signal::KILL)?;
            "pg_basebackup"
        }
        (_, Some(first)) => {
            process::signal(pid, Signal::KILL)?;
            // The whole group in one call: killed one by one, a process that is just being forked would survive.
            process::signal_group(first, Signal::KILL)?;
            "bihactl and all below it"
        }
    };
    let status = bihactl.wait()?;
    Ok(format!("{killed} killed, bihactl: {status}"))
}

/// Repeats `bihactl add` until it succeeds, and gives the number of tries. A pg_basebackup that the killed bihactl has left
/// running holds the replication slot, and has to end first. What bihactl asks to be removed is removed.
fn retry_add(cluster: &mut Cluster, added: &Node) -> Result<usize> {
    let mut timer = Timer::start(LONG_TIMEOUT);
    let mut tries = 1;
    loop {
        let Err(error) = cluster.join(added.clone()).map(drop) else { return Ok(tries) };
        let text = format!("{error:#}");
        ensure!(!timer.has_expired(), "node {} could not be added: {text}", added.id);
        ensure!(!text.contains("is already a member, and online"), "it was not killed: {text}");
        if LEFT_BEHIND.iter().any(|left| text.contains(left)) {
            process::kill_all(&added.data)?;
            // A pg_basebackup that still runs may write to the directory, or remove it, at the same time. Whatever is left
            // then is removed at the next try.
            fs::remove_dir_all(&added.data).ok();
        }
        tries += 1;
        sleep_ms(100);
    }
}

/// Stops, kills and starts a node's server several times in quick succession, and leaves it down.
pub fn restart_storm(node: &Node, chance: u64) -> Result<InjectedFault> {
    let mut random = Random::new(chance);
    let times = random.between(4, 10);
    for time in 1..=times {
        match random.below(4) {
            0 => node.kill_all()?,
            1 => node.kill_postmaster()?,
            // pg_ctl fails on a server that has only just been started.
            2 => node.stop(StopMode::Immediate).or_else(|_| node.kill_all())?,
            _ => node.stop(StopMode::Fast).or_else(|_| node.kill_all())?,
        }
        node.wait_gone(short_timeout())?;
        if is_half_rewound(node)? {
            // The server refuses to start from now on.
            break;
        }
        if time < times {
            node.start_unawaited()?;
            // Without its lock file the next stop would not find the postmaster.
            wait_until("a lock file", short_timeout(), || node.postmaster().context("there is none"))?;
            sleep_ms(random.between(0, 400));
        }
    }
    Ok(InjectedFault::new(node.id, Remedy::Start(vec![node.id])).described(format!("{times} times")))
}
