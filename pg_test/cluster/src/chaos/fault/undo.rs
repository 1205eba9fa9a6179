//! Undoes faults.

use anyhow::{Context, Result};

use crate::chaos::fault::hardware::wait_until_usable;
use crate::chaos::fault::injected::{InjectedFault, Remedy};
use crate::chaos::leadership::{Interruption, NEVER};
use crate::chaos::timing::{short_timeout, unix_micros};
use crate::cluster::Cluster;

/// Undoes what does not end by itself: first links, disks, clocks and frozen processes, then the nodes that are down are
/// started. Removing nodes and making them anew is left to [`repair`](crate::chaos::round).
pub fn undo(cluster: &Cluster, faults: &mut [InjectedFault]) -> Result<()> {
    if faults.iter().any(|fault| fault.remedy == Remedy::RestoreLinks) {
        cluster.heal()?;
    }
    let (mut down, mut had_sick_disk): (Vec<u32>, Vec<u32>) = (Vec::new(), Vec::new());
    for fault in faults.iter_mut() {
        // Finding the frozen processes can take a second, in which the node does not run yet.
        if let Remedy::Thaw(id) = fault.remedy {
            cluster.node(id).thaw()?;
        }
        note_interruptions(cluster, fault);
        match &fault.remedy {
            Remedy::FreeDisk(id) => {
                cluster.disk(*id)?.empty()?;
                had_sick_disk.push(*id);
            }
            Remedy::ThawDisk(id) => {
                cluster.disk(*id)?.thaw();
                had_sick_disk.push(*id);
            }
            Remedy::CheckDisks(ids) => {
                for id in ids {
                    cluster.node(*id).kill_all()?;
                    cluster.disk(*id)?.mend()?;
                }
                down.extend(ids);
            }
            Remedy::ResetClock(id) => {
                cluster.clock(*id).context("a node without a clock")?.set(unix_micros(), 0)?;
            }
            Remedy::Start(ids) => down.extend(ids),
            Remedy::None
            | Remedy::Thaw(_)
            | Remedy::RestoreLinks
            | Remedy::Remove(_)
            | Remedy::MakeAnew(_) => {}
        }
    }
    down.sort_unstable();
    down.dedup();
    for id in down {
        let node = cluster.node(id);
        // The children of a killed postmaster notice its end by themselves. Until they are gone no new one starts.
        node.wait_gone(short_timeout())?;
        node.start_unawaited()?;
    }
    had_sick_disk.into_iter().try_for_each(|id| wait_until_usable(cluster.node(id)))
}

/// Completes the times in which the fault kept nodes from writing, when the fault is undone.
fn note_interruptions(cluster: &Cluster, fault: &mut InjectedFault) {
    if let Some(watch) = fault.exit_watch.take() {
        let node = fault.node;
        let exits = watch.exits().into_iter();
        fault.interruptions.extend(exits.map(|at| Interruption { node, at, hit: at, resumed: None }));
    }
    for interruption in fault.interruptions.iter_mut().filter(|interruption| interruption.resumed.is_some()) {
        // A server whose disk is sick may have ended, and one whose disk is going to be checked is killed: neither goes on.
        let runs =
            cluster.nodes().iter().any(|node| node.id == interruption.node && node.postmaster().is_some());
        let goes_on = runs && !matches!(fault.remedy, Remedy::CheckDisks(_));
        interruption.resumed = Some(if goes_on { unix_micros() } else { NEVER });
    }
}
