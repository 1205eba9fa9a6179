//! The CPU time of servers, by kind of process.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::node::Node;
use crate::process;

/// A kind of server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Sessions,
    Senders,
    Receivers,
    Replay,
    Writers,
    Controller,
    Agent,
    /// Mainly the postmaster and the processes that have ended, such as the probe's sessions.
    Other,
}

impl Kind {
    fn of(title: &str) -> Kind {
        let kinds = [
            (": postgres postgres ", Kind::Sessions),
            (": walsender", Kind::Senders),
            (": walreceiver", Kind::Receivers),
            (": startup", Kind::Replay),
            (": walwriter", Kind::Writers),
            (": background writer", Kind::Writers),
            (": checkpointer", Kind::Writers),
            (": biha controller", Kind::Controller),
            (": biha agent", Kind::Agent),
        ];
        kinds.into_iter().find(|(part, _)| title.contains(part)).map_or(Kind::Other, |(_, kind)| kind)
    }

    /// Whether timers cause its work, rather than transactions.
    pub fn is_periodic(self) -> bool {
        matches!(self, Kind::Controller | Kind::Agent | Kind::Other)
    }
}

/// The CPU time that some servers have used since their start.
pub struct CpuUsage(BTreeMap<Kind, Duration>);

impl CpuUsage {
    /// The kernel reports nanoseconds for living threads, but only clock ticks for the sum of the processes that have ended.
    pub fn read(nodes: &[Node]) -> Result<CpuUsage> {
        let mut times = BTreeMap::new();
        for node in nodes {
            let postmaster = node
                .postmaster()
                .and_then(process::read)
                .with_context(|| format!("node {} does not run", node.id))?;
            ensure!(
                !run_time(postmaster.pid).is_zero(),
                "the kernel reports no CPU time in /proc/PID/schedstat"
            );
            for process in process::descendants(postmaster.pid).into_iter().chain([postmaster]) {
                *times.entry(Kind::of(&process.title)).or_default() += run_time(process.pid);
                *times.entry(Kind::Other).or_default() += process::cpu_time(process.ended_ticks);
            }
        }
        Ok(CpuUsage(times))
    }

    /// What each kind has used since an earlier reading.
    pub fn seconds_since(&self, before: &CpuUsage) -> impl Iterator<Item = (Kind, f64)> {
        self.0.iter().map(|(kind, time)| {
            (*kind, time.as_secs_f64() - before.0.get(kind).map_or(0.0, Duration::as_secs_f64))
        })
    }
}

/// The sum over the threads of a process; zero if it has ended.
fn run_time(pid: i32) -> Duration {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let nanoseconds = threads.filter_map(|thread| {
        fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanoseconds.sum())
}
