//! The proxy's counters, and their text for Prometheus.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::sync::watch;

use super::routes::{Port, Routes};

/// A counter or a gauge.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

/// Is counted in a gauge until it is dropped.
pub struct Counted<'a>(&'a Count);

impl Count {
    pub fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub fn hold(&self) -> Counted<'_> {
        self.increment();
        Counted(self)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// What is counted for each port.
#[derive(Debug, Default)]
pub struct PortMetrics {
    pub accepted: Count,
    pub waiting: Count,
    pub forwarded: Count,
    pub timed_out: Count,
    pub terminated: Count,
    pub cancel_requests: Count,
}

#[derive(Debug)]
pub struct Metrics {
    leader: PortMetrics,
    follower: PortMetrics,
    /// Largest number of connections.
    pub capacity: usize,
    /// For each HTTP address, whether a member reports there.
    pub nodes: watch::Sender<BTreeMap<String, bool>>,
}

/// Name, type, help text and value of a metric that each port has.
type PortMetric = (&'static str, &'static str, &'static str, fn(&PortMetrics) -> &Count);

const PORT_METRICS: [PortMetric; 6] = [
    ("connections", "gauge", "Connections that are being forwarded.", |port| &port.forwarded),
    ("waiting_connections", "gauge", "Connections that wait for a node.", |port| &port.waiting),
    ("accepted_connections_total", "counter", "Connections that were accepted.", |port| &port.accepted),
    ("wait_timeouts_total", "counter", "Connections that found no node in time.", |port| &port.timed_out),
    ("terminated_connections_total", "counter", "Connections that the proxy has ended.", |port| {
        &port.terminated
    }),
    ("cancel_requests_total", "counter", "Cancel requests that were recognized.", |port| {
        &port.cancel_requests
    }),
];

impl Metrics {
    pub fn new(capacity: usize) -> Self {
        let (leader, follower, nodes) = Default::default();
        Metrics { leader, follower, capacity, nodes }
    }

    pub fn of(&self, port: Port) -> &PortMetrics {
        match port {
            Port::Leader => &self.leader,
            Port::Follower => &self.follower,
        }
    }

    /// All metrics in Prometheus' text format.
    pub fn text(&self, routes: &Routes) -> String {
        let mut text = String::new();
        let mut add = |name: &str, kind: &str, help: &str, samples: &[(String, u64)]| {
            text += &format!("# HELP biha_proxy_{name} {help}\n# TYPE biha_proxy_{name} {kind}\n");
            text.extend(samples.iter().map(|(labels, value)| format!("biha_proxy_{name}{labels} {value}\n")));
        };
        for (name, kind, help, count) in PORT_METRICS {
            let sample =
                |port: Port| (format!("{{port=\"{}\"}}", port.name()), count(self.of(port)).0.load(Relaxed));
            add(name, kind, help, &[Port::Leader, Port::Follower].map(sample));
        }
        let writable = routes.leader.filter(|leader| leader.accepts_writes);
        for (name, help, value) in [
            ("max_connections", "Largest number of connections.", self.capacity as u64),
            (
                "leader",
                "ID of the node that accepts writes, or 0.",
                writable.map_or(0, |leader| leader.node.0.into()),
            ),
            (
                "term",
                "Highest term with a known leader.",
                routes.leader.map_or(0, |leader| leader.term.0.into()),
            ),
            ("ready_followers", "Followers that get new connections.", routes.followers.len() as u64),
        ] {
            add(name, "gauge", help, &[(String::new(), value)]);
        }
        let nodes = self.nodes.borrow();
        let nodes =
            nodes.iter().map(|(address, is_up)| (format!("{{address=\"{address}\"}}"), u64::from(*is_up)));
        add("node_up", "gauge", "Whether a member reports at this HTTP address.", &nodes.collect::<Vec<_>>());
        text
    }
}
