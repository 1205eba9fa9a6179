//! What biha costs while no fault happens, beside plain streaming replication with the same settings.
//!
//! A machine's speed changes by ten percent from one second to the next, and concurrent commits share their replication work by chance.
//! So all clusters run at the same time on one processor, and one client sends each transaction to all of them in turn. A second plain
//! cluster is the control, which shows the remaining error.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use super::cpu_usage::CpuUsage;
use super::figure::{Figure, Target, spread};
use crate::client::Session;
use crate::cluster::Cluster;
use crate::network::Network;
use crate::pgbench;
use crate::random::Random;
use crate::wait::LONG_ENOUGH;

/// The tables fit into shared buffers, so that no I/O dilutes the overhead.
const SCALE: u32 = 1;
/// Only so many accounts are used, so that a short warm-up reaches all their pages.
const ACCOUNTS: u64 = 5000;
/// Unmeasured transactions. The first update of a page causes page faults and a full-page image.
const WARM_UP: u32 = 300;
/// Measured transactions for each second of `bench -t`.
const TRANSACTIONS_PER_SECOND: u32 = 500;
/// The share of the fixed cost depends on the load, so the total is given for so many transactions per second.
const RATE: f64 = 1000.0;

/// The configuration of a cluster of three nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Setup {
    Plain,
    Control,
    PlainWithoutTls,
    PlainSynchronous,
    Biha,
    BihaSynchronous,
    BihaMaxLoss(&'static str),
    BihaMaxReplayLag,
}

/// The name of each comparison, its subject and its baseline.
const COMPARISONS: [(&str, Setup, Setup); 7] = [
    ("overhead, control", Setup::Control, Setup::Plain),
    ("overhead, async", Setup::Biha, Setup::Plain),
    ("overhead, sync", Setup::BihaSynchronous, Setup::PlainSynchronous),
    ("overhead, max_loss 1MB", Setup::BihaMaxLoss("1MB"), Setup::Biha),
    ("overhead, max_loss 500ms", Setup::BihaMaxLoss("500ms"), Setup::Biha),
    ("overhead, max_replay_lag", Setup::BihaMaxReplayLag, Setup::Biha),
    ("overhead, TLS alone", Setup::Plain, Setup::PlainWithoutTls),
];

impl Setup {
    fn has_biha(self) -> bool {
        matches!(self, Setup::Biha | Setup::BihaSynchronous | Setup::BihaMaxLoss(_) | Setup::BihaMaxReplayLag)
    }

    fn name(self) -> &'static str {
        match self {
            Setup::Control => "second plain",
            Setup::Plain | Setup::PlainSynchronous => "plain",
            Setup::PlainWithoutTls => "plain without TLS",
            Setup::Biha | Setup::BihaSynchronous => "biha",
            Setup::BihaMaxLoss(_) | Setup::BihaMaxReplayLag => "biha with the bound",
        }
    }

    fn start(self) -> Result<Cluster> {
        // This thread can be in only one cluster's network namespace. A vacuum or a checkpoint would hit only some of the clusters.
        let mut builder = Cluster::builder()
            .network(Network::Loopback)
            .setting("autovacuum", "off")
            .setting("checkpoint_timeout", "1d");
        builder.sync_standbys = match self {
            Setup::BihaSynchronous => None,
            Setup::PlainSynchronous => Some(1),
            _ => Some(0),
        };
        builder.encrypted = self != Setup::PlainWithoutTls;
        builder.separate_inodes = true;
        let cluster = if self.has_biha() { builder } else { builder.plain() }.start()?;
        pgbench::initialize(&cluster, SCALE)?;
        if let Setup::BihaMaxLoss(bound) = self {
            cluster.leader()?.biha(&format!("SELECT biha.set_max_loss('{bound}')"))?;
        }
        if self == Setup::BihaMaxReplayLag {
            cluster.leader()?.biha("SELECT biha.set_max_replay_lag('2s')")?;
        }
        let streams = cluster.settle()?.value(&format!(
            "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl = {} AND (sync_state = 'quorum') = {}",
            cluster.builder.encrypted,
            cluster.builder.is_synchronous()
        ))?;
        ensure!(streams == "2", "{streams} standbys of {self:?} have the intended encryption and durability");
        Ok(cluster)
    }
}

/// The statements of `pgbench --builtin simple-update`.
fn transaction(random: &mut Random) -> [String; 5] {
    let (account, delta) = (random.between(1, ACCOUNTS), random.below(5000));
    [
        "BEGIN".to_owned(),
        format!("UPDATE pgbench_accounts SET abalance = abalance + {delta} WHERE aid = {account}"),
        format!("SELECT abalance FROM pgbench_accounts WHERE aid = {account}"),
        format!(
            "INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (1, 1, {account}, {delta}, CURRENT_TIMESTAMP)"
        ),
        "END".to_owned(),
    ]
}

/// A cluster with the client's session.
struct Contender {
    setup: Setup,
    session: Session,
    cluster: Cluster,
}

impl Contender {
    fn start(setup: Setup) -> Result<Contender> {
        let cluster = setup.start()?;
        let session = Session::open(&cluster.leader()?.address, "postgres", LONG_ENOUGH)?;
        Ok(Contender { setup, session, cluster })
    }

    /// Returns the latency in µs.
    fn execute(&self, statements: &[String]) -> Result<f64> {
        let begun = Instant::now();
        for statement in statements {
            self.session.query(statement).with_context(|| self.cluster.dump())?;
        }
        Ok(begun.elapsed().as_secs_f64() * 1e6)
    }

    fn cpu_usage(&self) -> Result<CpuUsage> {
        CpuUsage::read(self.cluster.nodes())
    }

    /// The cost of the transactions since `before`. Also shows the part of each kind of process.
    fn cost(&self, before: &CpuUsage, elapsed: Duration, latencies: &[f64]) -> Result<Cost> {
        let latency = spread(latencies).context("no transaction was measured")?.median;
        let mut cost = Cost { latency, per_transaction: 0.0, fixed: 0.0 };
        let mut parts = Vec::new();
        for (kind, seconds) in self.cpu_usage()?.seconds_since(before) {
            let (sum, part, unit) = match kind.is_periodic() {
                true => (&mut cost.fixed, seconds * 1e3 / elapsed.as_secs_f64(), "ms/s"),
                false => (&mut cost.per_transaction, seconds * 1e6 / latencies.len() as f64, "µs"),
            };
            *sum += part;
            parts.push(format!("{kind:?} {part:.1} {unit}"));
        }
        eprintln!("overhead, {:?}: {:.1} µs ({})", self.setup, cost.per_transaction, parts.join(", "));
        Ok(cost)
    }
}

/// The result of one run for one cluster. CPU times are sums over its nodes.
struct Cost {
    /// Median duration of a transaction in µs.
    latency: f64,
    /// CPU time of the processes that execute and replicate transactions, in µs per transaction.
    per_transaction: f64,
    /// CPU time of the other processes, in ms per second.
    fixed: f64,
}

impl Cost {
    /// CPU time of all processes in µs per transaction, at [`RATE`] transactions per second.
    fn total(&self) -> f64 {
        self.per_transaction + self.fixed * 1e3 / RATE
    }
}

/// Executes `count` transactions on each cluster, and returns each cluster's latencies. The order is random, because a transaction
/// overlaps with the replication of the previous one.
fn load(contenders: &[Contender], count: u32, random: &mut Random) -> Result<Vec<Vec<f64>>> {
    let mut order: Vec<usize> = (0..contenders.len()).collect();
    let mut latencies = vec![Vec::new(); contenders.len()];
    for _ in 0..count {
        let statements = transaction(random);
        random.shuffle(&mut order);
        for &index in &order {
            latencies[index].push(contenders[index].execute(&statements)?);
        }
    }
    Ok(latencies)
}

/// Each run has new clusters, because a cluster can be a percent or two slower than an identical one for as long as it exists.
fn run(setups: &mut [Setup], count: u32, random: &mut Random) -> Result<BTreeMap<Setup, Cost>> {
    random.shuffle(setups);
    let contenders = setups.iter().map(|setup| Contender::start(*setup)).collect::<Result<Vec<_>>>()?;
    load(&contenders, WARM_UP, random)?;
    let before = contenders.iter().map(Contender::cpu_usage).collect::<Result<Vec<_>>>()?;
    let begun = Instant::now();
    let latencies = load(&contenders, count, random)?;
    let measured = contenders.iter().zip(before).zip(latencies);
    measured
        .map(|((contender, before), latencies)| {
            Ok((contender.setup, contender.cost(&before, begun.elapsed(), &latencies)?))
        })
        .collect()
}

/// Confines `job` and the processes that it starts to one processor. Waking a process costs more on another processor, and the
/// scheduler keeps a placement for a long time.
fn on_one_processor<T: Send>(job: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let confined = || {
        let mut processors = CpuSet::new();
        processors.set(sched_getcpu());
        sched_setaffinity(None, &processors).context("could not set the CPU affinity")?;
        job()
    };
    thread::scope(|scope| scope.spawn(confined).join()).map_err(|_| anyhow!("the measurement panicked"))?
}

/// Makes `times` runs that load each cluster for roughly `seconds`. `wanted` chooses by the comparison's name.
pub fn measure(times: usize, seconds: u32, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let comparisons: Vec<_> = COMPARISONS.into_iter().filter(|(name, ..)| wanted(name)).collect();
    let mut setups: Vec<Setup> =
        comparisons.iter().flat_map(|(_, subject, baseline)| [*subject, *baseline]).collect();
    setups.sort();
    setups.dedup();
    let (count, mut random) = (seconds * TRANSACTIONS_PER_SECOND, Random::new(std::process::id().into()));
    let runs = (0..times)
        .map(|_| on_one_processor(|| run(&mut setups, count, &mut random)))
        .collect::<Result<Vec<_>>>()?;

    let mut figures = Vec::new();
    for (name, subject, baseline) in comparisons {
        let mut add = |what: &str, unit, target, series| {
            let target = if subject.has_biha() { target } else { Target::Reference };
            figures.push(Figure { name: format!("{name}: {what}"), unit, target, series });
        };
        for setup in [baseline, subject] {
            let (variable, fixed) =
                runs.iter().map(|run| (run[&setup].per_transaction, run[&setup].fixed)).unzip();
            add(setup.name(), "µs of CPU per transaction", Target::Reference, variable);
            add(&format!("{}, fixed", setup.name()), "ms of CPU per second", Target::Reference, fixed);
        }
        let increase = |value: &dyn Fn(&Cost) -> f64| -> Vec<f64> {
            runs.iter().map(|run| (value(&run[&subject]) / value(&run[&baseline]) - 1.0) * 100.0).collect()
        };
        add("CPU without fixed", "% more", Target::AtMost(1.0), increase(&|cost| cost.per_transaction));
        add(&format!("all CPU at {RATE} tps"), "% more", Target::AtMost(1.0), increase(&Cost::total));
        add("median latency", "% more", Target::Reference, increase(&|cost| cost.latency));
    }
    Ok(figures)
}
