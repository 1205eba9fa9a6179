//! A running `bihactl proxy`. Its ports are fixed, so the cluster must have network namespaces.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::client::Address;
use crate::cluster::Cluster;
use crate::entry_points::local;
use crate::http::{self, Answer};
use crate::node::Node;
use crate::run::find_bihactl;
use crate::tools::Running;
use crate::wait::{LONG_ENOUGH, wait_until};

/// The first of a proxy's three ports. HAProxy may run beside it on the default ports.
const FIRST_PORT: u16 = 5100;

/// A proxy that runs until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    /// Its process.
    pub running: Running,
    /// Its leader port, which the follower port and the HTTP port follow.
    port: u16,
    log: PathBuf,
}

impl Proxy {
    /// Starts a proxy that is told of these nodes, and waits until it knows the leader.
    pub fn start(cluster: &Cluster, nodes: &[Node], options: &[&str]) -> Result<Proxy> {
        let addresses = nodes.iter().map(http::address).collect::<Result<Vec<_>>>()?;
        let proxy = Proxy::start_at(cluster, FIRST_PORT, &addresses, options)?;
        proxy.wait_metric("leader", cluster.leader()?.id.into())?;
        Ok(proxy)
    }

    /// Starts a proxy on `port` and the next two ports, and waits until it listens.
    pub fn start_at(cluster: &Cluster, port: u16, nodes: &[SocketAddr], options: &[&str]) -> Result<Proxy> {
        let nodes: Vec<_> = nodes.iter().map(SocketAddr::to_string).collect();
        // The cluster's own bihactl may be that of an older release.
        let mut command = Command::new(find_bihactl()?);
        command.args(["proxy", "--nodes", &nodes.join(",")]).args(options);
        command.args([format!("--leader-port={port}"), format!("--follower-port={}", port + 1)]);
        command.arg(format!("--http-listen=127.0.0.1:{}", port + 2));
        let log = cluster.directory.join(format!("proxy-{port}.log"));
        let proxy = Proxy { running: Running::start(&mut command, &log)?, port, log };
        wait_until("the proxy's start", LONG_ENOUGH, || proxy.get("/liveness").with_context(|| proxy.log()))?;
        Ok(proxy)
    }

    /// The port that forwards to the leader.
    pub fn leader(&self) -> Address {
        local(self.port)
    }

    /// The port that forwards to the followers.
    pub fn follower(&self) -> Address {
        local(self.port + 1)
    }

    /// What it has logged.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Asks its HTTP port.
    pub fn get(&self, path: &str) -> Result<Answer> {
        http::ask((Ipv4Addr::LOCALHOST, self.port + 2).into(), "GET", path)
    }

    /// The value of a metric, named with its labels and without the prefix `biha_proxy_`.
    pub fn metric(&self, name: &str) -> Result<u64> {
        let (text, prefix) = (self.get("/metrics")?.body, format!("biha_proxy_{name} "));
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        Ok(value.with_context(|| format!("there is no {name} in\n{text}"))?.parse()?)
    }

    /// Waits until a metric has this value.
    pub fn wait_metric(&self, name: &str, wanted: u64) -> Result<()> {
        wait_until(&format!("the proxy's {name} to be {wanted}"), LONG_ENOUGH, || {
            let value = self.metric(name)?;
            ensure!(value == wanted, "it is {value}\n{}", self.log());
            Ok(())
        })
    }
}
