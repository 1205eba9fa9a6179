//! The pause of writes at the default level, beside that of an asynchronous cluster. It must depend neither on the amount of WAL in the
//! current segment, nor on the link, nor on archiving.

use anyhow::Result;

use super::faults;
use super::figure::{Figure, Target, median, repeat};
use crate::cluster::{Builder, Cluster};
use crate::network::Network;
use crate::oracle::Load;
use crate::run::make_directory;
use crate::wait::LONG_ENOUGH;

/// The pause may be so many times as long as the asynchronous one.
const FACTOR: f64 = 1.2;
/// The links between the nodes, with their rates in kbit/s.
const LINKS: [(&str, Option<u64>); 2] = [("loopback", None), ("100 Mbit/s", Some(100_000))];
/// The bytes of WAL in the current segment.
const FILLS: [(&str, u64); 2] = [("empty", 0), ("full", 14_000_000)];

type Fault = fn(&Cluster, Load) -> Result<f64>;
const FAULTS: [(&str, Fault); 2] = [("switchover", faults::switchover), ("crash", faults::crash)];

/// Measures the combinations whose names are wanted.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (link, rate) in LINKS {
        for (archive, archives) in [("no archive", false), ("archive", true)] {
            let mut cases = Vec::new();
            for (fill, bytes) in FILLS {
                for (kind, fault) in FAULTS {
                    cases.push((format!("pause: {link}, {archive}, {fill} segment, {kind}"), bytes, fault));
                }
            }
            cases.retain(|(name, ..)| wanted(name));
            if cases.is_empty() {
                continue;
            }
            let measure_all = |builder: Builder| -> Result<Vec<Vec<f64>>> {
                let cluster = start(builder.encrypted(), rate, archives)?;
                let series = cases.iter().map(|(name, bytes, fault)| {
                    repeat(name, times, &cluster, || {
                        fill_segment(&cluster, *bytes)?;
                        fault(&cluster, Load::measured())
                    })
                });
                series.collect()
            };
            let references = measure_all(Cluster::builder().asynchronous())?;
            let defaults = measure_all(Cluster::builder())?;
            for (((name, ..), reference), series) in cases.into_iter().zip(references).zip(defaults) {
                let target = Target::AtMost(FACTOR * median(&reference)?);
                let asynchronous = format!("{name}, asynchronous");
                figures.push(Figure {
                    name: asynchronous,
                    unit: "ms",
                    target: Target::Reference,
                    series: reference,
                });
                figures.push(Figure { name, unit: "ms", target, series });
            }
        }
    }
    Ok(figures)
}

fn start(builder: Builder, rate: Option<u64>, archives: bool) -> Result<Cluster> {
    let network = if rate.is_some() { Network::Namespaces } else { Network::Loopback };
    let cluster =
        builder.network(network).setting("archive_mode", if archives { "on" } else { "off" }).start()?;
    let archive = cluster.directory.join("archive");
    make_directory(&archive)?;
    for node in cluster.nodes() {
        node.set("archive_command", &format!("cp %p {}/%f", archive.display()))?;
        if let Some(rate) = rate {
            cluster.network()?.slow_down(node.id, rate)?;
        }
    }
    Ok(cluster)
}

fn fill_segment(cluster: &Cluster, bytes: u64) -> Result<()> {
    let leader = cluster.settle()?;
    leader.query("SELECT pg_switch_wal()")?;
    leader.query(&format!("SELECT pg_logical_emit_message(true, '', repeat('x', {bytes}))"))?;
    cluster.wait_caught_up(LONG_ENOUGH)
}
