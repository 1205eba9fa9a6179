//! `biha.set_max_loss()`: what failovers under full load lose.

use std::thread;

use anyhow::{Context, Result, anyhow};

use super::figure::{Figure, Target};
use crate::client::{Session, single};
use crate::cluster::Cluster;
use crate::network::Network;
use crate::wait::LONG_ENOUGH;

const KILLS_PER_TIME: usize = 10;
const CLIENTS: usize = 8;
/// The followers receive WAL at this rate in kbit/s. Without a limit they would never come near the bound.
const WAL_RATE: u64 = 2000;

/// A bound, and how the loss is measured in its unit.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// The bound in `unit`.
    pub limit: u32,
    unit: &'static str,
    /// An SQL expression for the present position or time in `unit`.
    gauge: &'static str,
}

impl Bound {
    /// A bound on the lost WAL.
    pub fn kilobytes(limit: u32) -> Bound {
        Bound { limit, unit: "kB", gauge: "(pg_current_wal_insert_lsn() - '0/0') / 1024" }
    }

    /// A bound on the period of lost commits.
    pub fn milliseconds(limit: u32) -> Bound {
        Bound { limit, unit: "ms", gauge: "extract(epoch FROM clock_timestamp()) * 1000" }
    }

    /// The argument of `biha.set_max_loss()`.
    pub fn text(self) -> String {
        format!("{}{}", self.limit, self.unit)
    }
}

/// Kills the leader ten times `times`. `wanted` chooses by the figure's name.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut add = |name, unit, target, series| figures.push(Figure { name, unit, target, series });
    for bound in [Bound::kilobytes(1024), Bound::milliseconds(500)] {
        let name = |what: &str| format!("max_loss {}: {what}", bound.text());
        let (lost, beyond) = (name("lost in a failover"), name("failovers beyond the bound"));
        if wanted(&lost) || wanted(&beyond) {
            let cluster = Cluster::builder().network(Network::Namespaces).start()?;
            let once = |kill| {
                let (loss, commits) = lose_leader(&cluster, bound).with_context(|| cluster.dump())?;
                eprintln!("{lost} {kill}: {loss:.0} {}, {commits} commits", bound.unit);
                Ok(loss)
            };
            let series = (1..=times * KILLS_PER_TIME).map(once).collect::<Result<Vec<f64>>>()?;
            let count = series.iter().filter(|loss| **loss > f64::from(bound.limit)).count();
            add(lost, bound.unit, Target::AtMost(bound.limit.into()), series);
            add(beyond, "", Target::AtMost(0.0), vec![count as f64]);
        }
    }
    Ok(figures)
}

/// Kills the leader while its clients write faster than the followers receive. Returns the distance from the first to the last lost
/// commit, which is exact to within one transaction at each end, and the number of lost commits.
pub fn lose_leader(cluster: &Cluster, bound: Bound) -> Result<(f64, usize)> {
    let old = cluster.settle()?;
    old.query("CREATE TABLE IF NOT EXISTS bounded (client int, filler text); TRUNCATE bounded")?;
    old.biha(&format!("SELECT biha.set_max_loss('{}')", bound.text()))?;
    cluster.settle()?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    for follower in cluster.others(old.id) {
        cluster.network()?.limit_wal(follower.id, &[old.address.port], WAL_RATE)?;
    }
    let waits = old.biha_value("SELECT waits FROM biha.max_loss()")?;
    let write = |client: usize| -> Result<Vec<f64>> {
        let session = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        session.query(&format!("SET synchronous_commit = {}", client.is_multiple_of(2)))?;
        let sql =
            format!("INSERT INTO bounded VALUES ({client}, repeat('x', 1000)) RETURNING {}", bound.gauge);
        std::iter::from_fn(|| session.query(&sql).ok()).map(|rows| Ok(single(rows)?.parse()?)).collect()
    };
    let acknowledged = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || write(client))).collect();
        let at_bound = format!("SELECT waits >= {waits} + {CLIENTS} FROM biha.max_loss()");
        // The partition keeps the kernel from delivering the queued WAL of the dead server.
        let cut = old
            .wait_biha_value("commits to wait", &at_bound, "t", LONG_ENOUGH)
            .and_then(|()| cluster.partition(old.id));
        old.kill_all().and(cut)?;
        clients
            .into_iter()
            .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
            .collect::<Result<Vec<_>>>()
    })?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    let (mut first, mut last, mut commits) = (f64::INFINITY, 0.0_f64, 0);
    for (client, readings) in acknowledged.iter().enumerate() {
        let kept: usize =
            new.value(&format!("SELECT count(*) FROM bounded WHERE client = {client}"))?.parse()?;
        commits += readings.len().saturating_sub(kept);
        // A reading precedes its commit, so that of the first lost transaction may precede the loss.
        for reading in readings.iter().skip(kept + 1) {
            (first, last) = (first.min(*reading), last.max(*reading));
        }
    }
    cluster.heal()?;
    old.start()?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    Ok(((last - first).max(0.0), commits))
}
