//! Changes of leader under light and heavy loads, each beside plain PostgreSQL under the same load.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_postgres::config::TargetSessionAttrs;

use super::figure::{Figure, Target, median, ms, repeat};
use crate::client::{self, Session};
use crate::cluster::{Builder, Cluster};
use crate::node::{Node, StopMode};
use crate::oracle::{Load, Oracle};
use crate::random::Random;
use crate::scenario::judge;
use crate::verdict::LoadRecord;
use crate::wait::{LONG_ENOUGH, poll_servers};
use crate::{pgbench, provision};

const SCALE: u32 = 50;
/// By how many ms a switchover and a failover may exceed a plain promotion, and a rejoin may exceed plain crash recovery.
const SWITCHOVER_MARGIN: f64 = 20.0;
const PAUSE_MARGIN: f64 = 100.0;
const REJOIN_MARGIN: f64 = 3000.0;
const VERIFICATION_TARGET: Target = Target::AtMost(2000.0);

/// What the leader serves besides the clients that measure the pause.
struct Workload {
    name: &'static str,
    /// pgbench's clients, which run at full speed.
    clients: u32,
    idle_connections: u32,
    shared_buffers: &'static str,
    /// The target of a switchover in ms, if it does not depend on the plain promotion.
    switchover_target: Option<f64>,
}

const WORKLOADS: [Workload; 3] = [
    Workload {
        name: "light",
        clients: 0,
        idle_connections: 0,
        shared_buffers: "64MB",
        switchover_target: None,
    },
    Workload {
        name: "busy",
        clients: 16,
        idle_connections: 200,
        shared_buffers: "2GB",
        switchover_target: None,
    },
    Workload {
        name: "2000 idle",
        clients: 0,
        idle_connections: 2000,
        shared_buffers: "64MB",
        switchover_target: Some(1000.0),
    },
];

/// Measures the wanted workloads. pgbench runs for `seconds` before each fault.
pub fn measure(times: usize, seconds: u32, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let mut figures = Vec::new();
    for workload in &WORKLOADS {
        let name = |what: &str| format!("load {}: {what}", workload.name);
        let [switchover, crash, verification] = ["switchover", "crash", "repair is verified"].map(name);
        let run = Run { workload, duration: Duration::from_secs(seconds.into()) };
        let mut add = |name, target, series| figures.push(Figure { name, unit: "ms", target, series });

        if workload.clients > 0 && wanted(&verification) {
            let cluster = run.cluster(Cluster::builder().encrypted())?;
            for (suffix, load_continues) in [("", false), (", load continues", true)] {
                let name = format!("{verification}{suffix}");
                let series = repeat(&name, times, &cluster, || run.verification(&cluster, load_continues))?;
                add(name, VERIFICATION_TARGET, series);
            }
        }
        let unchecked = name("old leader without checksums follows again");
        if workload.clients > 0 && wanted(&unchecked) {
            let cluster = run.cluster(Cluster::builder().encrypted().setting("wal_log_hints", "on"))?;
            cluster.run_pg_checksums("--disable")?;
            let [_, rejoin] = crashes(&unchecked, times, &cluster, || run.crash(&cluster))?;
            let rewound = format!("{unchecked}, not trimmed");
            add(unchecked, Target::Reference, rejoin);
            cluster.nodes().iter().try_for_each(|node| node.set("biha.autowaltrim", "off"))?;
            let [_, rejoin] = crashes(&rewound, times, &cluster, || run.crash(&cluster))?;
            add(rewound, Target::Reference, rejoin);
        }
        if !wanted(&switchover) && !wanted(&crash) {
            continue;
        }
        let cluster = run.cluster(Cluster::builder().plain())?;
        let [promotion, recovery] =
            crashes(&name("plain promotion"), times, &cluster, || run.plain_crash(&cluster))?;
        drop(cluster);
        let pause_target = median(&promotion)? + PAUSE_MARGIN;
        let switchover_target = workload.switchover_target.unwrap_or(median(&promotion)? + SWITCHOVER_MARGIN);
        let rejoin_target = median(&recovery)? + REJOIN_MARGIN;
        add(name("plain promotion"), Target::Reference, promotion);
        add(name("plain crash recovery"), Target::Reference, recovery);

        let cluster = run.cluster(Cluster::builder().encrypted())?;
        if wanted(&switchover) {
            let series = repeat(&switchover, times, &cluster, || run.switchover(&cluster))?;
            add(switchover, Target::AtMost(switchover_target), series);
            let set_shutdown =
                |mode| cluster.nodes().iter().try_for_each(|node| node.set("biha.switchover_shutdown", mode));
            let unsealed = name("switchover without a seal");
            set_shutdown("fast")?;
            let series = repeat(&unsealed, times, &cluster, || run.switchover(&cluster))?;
            set_shutdown("auto")?;
            add(unsealed, Target::Reference, series);
        }
        if wanted(&crash) {
            let [pause, rejoin] = crashes(&crash, times, &cluster, || run.crash(&cluster))?;
            add(crash, Target::AtMost(pause_target), pause);
            add(name("old leader follows again"), Target::AtMost(rejoin_target), rejoin);
        }
    }
    Ok(figures)
}

/// What a crash has cost.
struct Crash {
    pause: Duration,
    /// From the start of the crashed server until it is back.
    recovery: Duration,
}

/// The series of the pauses and of the recoveries.
fn crashes(
    name: &str,
    times: usize,
    cluster: &Cluster,
    crash: impl Fn() -> Result<Crash>,
) -> Result<[Vec<f64>; 2]> {
    let mut recoveries = Vec::new();
    let pauses = repeat(name, times, cluster, || {
        let Crash { pause, recovery } = crash()?;
        recoveries.push(ms(recovery));
        Ok(ms(pause))
    })?;
    Ok([pauses, recoveries])
}

struct Run<'a> {
    workload: &'a Workload,
    duration: Duration,
}

impl Run<'_> {
    fn cluster(&self, builder: Builder) -> Result<Cluster> {
        let cluster = builder
            .cpu_shares()
            .setting("shared_buffers", self.workload.shared_buffers)
            .setting("max_connections", &(self.workload.idle_connections + 100).to_string())
            .setting("max_wal_size", "4GB")
            .start()?;
        if self.workload.clients > 0 {
            pgbench::initialize(&cluster, SCALE)?;
        }
        Ok(cluster)
    }

    /// Loads the leader from a checkpoint on, causes the fault, and returns the pause once another node accepts writes.
    fn under_load(
        &self,
        cluster: &Cluster,
        old: &Node,
        fault: impl FnOnce() -> Result<()>,
    ) -> Result<(Duration, LoadRecord)> {
        let runtime = client::runtime()?;
        let connect = |_| {
            runtime.block_on(client::connect(&old.address, "postgres", TargetSessionAttrs::Any, LONG_ENOUGH))
        };
        let _idle = (0..self.workload.idle_connections).map(connect).collect::<Result<Vec<_>>>()?;
        old.query("CHECKPOINT")?;
        // All nodes share a disk, which the writeback of the preparations could stall for seconds.
        rustix::fs::sync();
        let oracle = Oracle::start(cluster, Load::measured())?;
        let clients = self.workload.clients;
        let load = (clients > 0).then(|| pgbench::start(cluster, old, clients)).transpose()?;
        if load.is_some() {
            // This time determines the number of dirty buffers, and the amount of WAL to recover. It varies by a tenth, so that a
            // periodic job of the machine cannot coincide with every fault of a series.
            let percent = Random::new(RandomState::new().hash_one(())).between(90, 110);
            sleep(self.duration.mul_f64(percent as f64 / 100.0));
        }
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(cluster.leader()?.id == old.id, "the leader changed before the fault");
        let from = Instant::now();
        fault()?;
        // Polling the servers during the pause would take CPU time from the promotion.
        oracle.wait_acks(50, LONG_ENOUGH)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        let record = oracle.stop()?;
        Ok((record.outage(from), record))
    }

    fn switchover(&self, cluster: &Cluster) -> Result<f64> {
        let old = cluster.settle()?;
        let (pause, record) =
            self.under_load(cluster, old, || cluster.set_leader(old, cluster.others(old.id)[0].id))?;
        let verdict = judge(cluster, &record)?;
        verdict.expect_one_leader()?;
        verdict.expect_nothing_lost()?;
        Ok(ms(pause))
    }

    fn crash(&self, cluster: &Cluster) -> Result<Crash> {
        let old = cluster.settle()?;
        let (pause, record) = self.under_load(cluster, old, || old.kill_postmaster())?;
        let recovery = restart(old, || cluster.wait_healthy(LONG_ENOUGH).map(drop))?;
        judge(cluster, &record)?.expect_one_leader()?;
        Ok(Crash { pause, recovery })
    }

    /// Kills a leader that has diverged. Measures from its first session after the repair until that repair is verified.
    fn verification(&self, cluster: &Cluster, load_continues: bool) -> Result<f64> {
        let old = cluster.settle()?;
        self.under_load(cluster, old, || {
            old.freeze_walsenders()?;
            old.query("UPDATE pgbench_accounts SET abalance = abalance WHERE aid = 1")?;
            old.kill_all()
        })?;
        let new = cluster.leader()?;
        let _load =
            load_continues.then(|| pgbench::start(cluster, new, self.workload.clients)).transpose()?;
        old.wait_gone(LONG_ENOUGH)?;
        old.start_unawaited()?;
        // The usual waits poll too seldom for this measurement.
        let started = Instant::now();
        let wait_for_state = |is_wanted: fn(&str) -> bool| {
            while !old
                .biha_value("SELECT state FROM biha.repair_verification()")
                .is_ok_and(|state| is_wanted(&state))
            {
                ensure!(started.elapsed() < LONG_ENOUGH, "the repair was not verified");
                sleep(Duration::from_millis(20));
            }
            Ok(Instant::now())
        };
        let from = client::reusing_sessions(|| wait_for_state(|state| state != "not needed"))?;
        client::reusing_sessions(|| wait_for_state(|state| state == "verified"))?;
        Ok(ms(from.elapsed()))
    }

    /// Kills the primary, and promotes a standby in the same instant: no time is spent on detection or on an election.
    fn plain_crash(&self, cluster: &Cluster) -> Result<Crash> {
        let (old, new) = (cluster.node(1), cluster.node(2));
        // The promoted standby of the previous run is rebuilt here, which saves the last copy.
        if new.postmaster().is_none() {
            fs::remove_dir_all(&new.data)?;
            old.query("SELECT pg_drop_replication_slot('standby_2')")?;
            provision::plain_standby(old, new)?;
        }
        cluster.settle()?;
        let session = Session::open(&new.address, "postgres", LONG_ENOUGH)?;
        // The clients of the load do not measure this pause, because sessions of the unfenced primary may still acknowledge commits.
        let mut pause = Duration::ZERO;
        self.under_load(cluster, old, || {
            let from = Instant::now();
            old.kill_postmaster()?;
            session.query("SELECT pg_promote(false)")?;
            // A statement that waited in the server would hold a snapshot, which can block replay for 30 s.
            while session.query("SELECT pg_is_in_recovery()").and_then(client::single)? == "t" {
                ensure!(from.elapsed() < LONG_ENOUGH, "the standby was not promoted");
                sleep(Duration::from_millis(1));
            }
            poll_servers("a write", LONG_ENOUGH, || new.query("INSERT INTO oracle VALUES (-1, 0)"))?;
            pause = from.elapsed();
            Ok(())
        })?;
        new.stop(StopMode::Immediate)?;
        Ok(Crash { pause, recovery: restart(old, || old.wait_answers(LONG_ENOUGH))? })
    }
}

/// Starts a killed server, and measures the time until `is_back` returns.
fn restart(node: &Node, is_back: impl FnOnce() -> Result<()>) -> Result<Duration> {
    node.wait_gone(LONG_ENOUGH)?;
    let from = Instant::now();
    node.start()?;
    is_back()?;
    Ok(from.elapsed())
}
