//! How long clients could not write, by the way in which they find the leader.

use std::time::Duration;

use anyhow::{Context, Result};

use super::faults;
use super::figure::{Figure, Target, repeat};
use crate::client::Address;
use crate::cluster::Cluster;
use crate::entry_points::{
    HAPROXY, PGBOUNCER, VIP_OPTIONS, local, start_haproxy, start_keepalived, start_pgbouncer, start_vip,
    virtual_addresses,
};
use crate::http::with_http;
use crate::oracle::Load;
use crate::proxy::Proxy;
use crate::tools::{self, Running};

/// The shortest `connect_timeout` that libpq knows. Clients of one address have no other host to try.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// The heartbeat period in ms and the number of lost heartbeats that docs/reference/configuration.md gives for a single data center.
pub const SINGLE_DATA_CENTER: (u32, u32) = (50, 10);

/// What happens to the leader, with the target in ms.
type Fault = (&'static str, f64, fn(&Cluster, Load) -> Result<f64>);
const FAULTS: [Fault; 5] = [
    ("switchover", 400.0, faults::switchover),
    ("crash", 400.0, faults::crash),
    ("all processes killed", 2600.0, faults::kill_all),
    ("silent loss", 2600.0, faults::silent_loss),
    ("partition", 2600.0, faults::partition),
];
/// What clients connect to, and how much longer than the target it may take, in ms: a client with a list may try the lost host
/// first, and Keepalived asks once a second.
const ENTRIES: [(&str, f64); 6] = [
    ("a host list", 1000.0),
    ("bihactl proxy", 0.0),
    ("HAProxy", 0.0),
    ("PgBouncer", 200.0),
    ("Keepalived", 1000.0),
    ("bihactl vip", 0.0),
];

fn name(entry: &str, fault: &str) -> String {
    format!("{fault}, clients of {entry}")
}

/// Measures each entry point `times` times with each fault. `wanted` chooses by the figure's name.
pub fn measure(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    let mut figures = with_default_timeout(times, &wanted)?;
    let (period, max_lost) = SINGLE_DATA_CENTER;
    let name = name("bihactl proxy", &format!("silent loss, {period} ms × {max_lost}"));
    if wanted(&name) {
        let cluster = with_http().heartbeat(period, max_lost).start()?;
        let proxy = Proxy::start(&cluster, cluster.nodes(), &[])?;
        let series = repeat(&name, times, &cluster, || {
            faults::silent_loss(&cluster, load(&cluster, &proxy, "bihactl proxy"))
        })?;
        figures.push(Figure { name, unit: "ms", target: Target::AtMost(1000.0), series });
    }
    Ok(figures)
}

fn with_default_timeout(times: usize, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    if !ENTRIES.iter().any(|(entry, _)| FAULTS.iter().any(|(fault, ..)| wanted(&name(entry, fault)))) {
        return Ok(Vec::new());
    }
    let find =
        |program| tools::find(program).with_context(|| format!("run \"scripts/test/tools {program}\""));
    let cluster = with_http().start()?;
    let _haproxy = start_haproxy(&cluster, &find("haproxy")?)?;
    let _pgbouncer = start_pgbouncer(&cluster, &find("pgbouncer")?)?;
    let proxy = Proxy::start(&cluster, cluster.nodes(), &[])?;
    let mut figures = Vec::new();
    for (entry, extra_ms) in ENTRIES {
        // Both keep the same address, so only one of them runs.
        let mut services = match entry {
            "Keepalived" => start_keepalived(&cluster, &find("keepalived")?)?,
            "bihactl vip" => {
                let nodes = cluster.nodes().iter();
                nodes.map(|node| start_vip(&cluster, node, &VIP_OPTIONS)).collect::<Result<_>>()?
            }
            _ => Vec::new(),
        };
        for (fault, target_ms, measure) in FAULTS {
            let name = name(entry, fault);
            if wanted(&name) {
                let series =
                    repeat(&name, times, &cluster, || measure(&cluster, load(&cluster, &proxy, entry)))?;
                figures.push(Figure {
                    name,
                    unit: "ms",
                    target: Target::AtMost(target_ms + extra_ms),
                    series,
                });
            }
        }
        services.iter_mut().try_for_each(Running::end)?;
    }
    Ok(figures)
}

/// Clients of this entry point.
fn load(cluster: &Cluster, proxy: &Proxy, entry: &str) -> Load {
    let one = |hosts: Vec<Address>| Load { hosts, connect_limit: CONNECT_LIMIT, ..Load::measured() };
    match entry {
        // libpq would take 2 s for each host that is silent, too.
        "a host list" => one(cluster.addresses()),
        "bihactl proxy" => one(vec![proxy.leader()]),
        "HAProxy" => one(vec![local(HAPROXY)]),
        "PgBouncer" => one(vec![local(PGBOUNCER)]),
        _ => Load { hosts: virtual_addresses(cluster), ..Load::measured() },
    }
}
