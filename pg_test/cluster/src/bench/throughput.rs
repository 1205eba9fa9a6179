//! pgbench's throughput with each choice of encryption, relative to plain synchronous replication without TLS.

use anyhow::{Context, Result};

use super::figure::{Figure, Target};
use crate::cluster::Cluster;
use crate::network::Network;
use crate::pgbench;
use crate::random::Random;
use crate::run::run;

const SCALE: u32 = 10;

struct Case {
    name: &'static str,
    has_biha: bool,
    is_encrypted: bool,
    is_synchronous: bool,
    /// The clients' `sslmode`.
    sslmode: &'static str,
    target: Target,
}

const BASELINE: Case = Case {
    name: "plain again",
    has_biha: false,
    is_encrypted: false,
    is_synchronous: true,
    sslmode: "prefer",
    target: Target::Reference,
};
const CASES: [Case; 8] = [
    BASELINE,
    Case { name: "biha, defaults", has_biha: true, is_encrypted: true, ..BASELINE },
    Case { name: "biha, async", has_biha: true, is_encrypted: true, is_synchronous: false, ..BASELINE },
    Case { name: "plain with TLS", is_encrypted: true, ..BASELINE },
    Case {
        name: "biha, clients without TLS",
        has_biha: true,
        is_encrypted: true,
        is_synchronous: true,
        sslmode: "disable",
        target: Target::AtLeast(0.95),
    },
    Case { name: "plain with TLS, clients without", is_encrypted: true, sslmode: "disable", ..BASELINE },
    Case { name: "biha, --no-encryption", has_biha: true, ..BASELINE },
    BASELINE,
];

impl Case {
    fn start(&self) -> Result<Cluster> {
        let mut builder = Cluster::builder()
            .network(Network::Loopback)
            .setting("shared_buffers", "256MB")
            .setting("autovacuum", "off");
        builder.encrypted = self.is_encrypted;
        let builder = match (self.has_biha, self.is_synchronous) {
            (true, true) => builder,
            (true, false) => builder.asynchronous(),
            (false, is_synchronous) => builder.plain().sync_standbys(is_synchronous.into()),
        };
        let cluster = builder.start()?;
        pgbench::initialize(&cluster, SCALE)?;
        Ok(cluster)
    }

    /// Transactions per second.
    fn run(&self, cluster: &Cluster, seconds: u32) -> Result<f64> {
        let options = ["-n", "-c", "8", "-T", &seconds.to_string(), "postgres"];
        let said = run(pgbench::command(cluster.settle()?).env("PGSSLMODE", self.sslmode).args(options))?;
        said.lines()
            .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok())
            .with_context(|| format!("no result: {said}"))
    }
}

/// Makes `times` rounds, in each of which the cases run in random order. The machine's speed varies, so each result is relative to
/// the baseline of its round, and a second baseline shows the remaining error.
pub fn measure(times: usize, seconds: u32, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    if !wanted("relative throughput") {
        return Ok(Vec::new());
    }
    let clusters = CASES.iter().map(Case::start).collect::<Result<Vec<_>>>()?;
    let (mut random, mut rounds) =
        (Random::new(std::process::id().into()), vec![[0.0; CASES.len()]; times + 1]);
    for round in &mut rounds {
        let mut order = Vec::from_iter(0..CASES.len());
        random.shuffle(&mut order);
        for index in order {
            round[index] = CASES[index].run(&clusters[index], seconds)?;
        }
    }
    // The first round warms the caches.
    let figures = CASES.iter().enumerate().skip(1).map(|(index, case)| Figure {
        name: format!("relative throughput: {}", case.name),
        unit: "×",
        target: case.target,
        series: rounds.iter().skip(1).map(|round| round[index] / round[0]).collect(),
    });
    Ok(figures.collect())
}
