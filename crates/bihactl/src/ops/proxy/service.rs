//! Starts the proxy's threads: one that listens to the nodes and accepts clients, and some that relay bytes.

use std::future::pending;
use std::num::NonZero;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use biha_io::ListenAddress;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{self, Handle};
use tokio::sync::{Semaphore, watch};

use super::clients::{self, Clients};
use super::cluster::{self, Source};
use super::endpoint::Endpoint;
use super::listen::listen;
use super::metrics::Metrics;
use super::resolver::Resolver;
use super::routes::{Port, Routes};
use super::status;
use crate::outcome::{Advice, failed};

/// How long a new connection waits for a node, unless an option says otherwise. A failover with much WAL to replay takes a fraction
/// of that.
pub const DEFAULT_WAIT_SECONDS: u64 = 60;
/// Largest number of client connections. Linux has about 28,000 local ports for the connections to one server.
const MAX_CONNECTIONS: u64 = 25_000;
/// Open files that are left to the rest of this process.
const RESERVED_FILES: u64 = 100;
/// Largest number of threads that relay bytes.
const MAX_THREADS: usize = 8;

/// How the proxy finds the cluster.
#[derive(Clone, Debug)]
pub enum Nodes {
    /// At these HTTP addresses.
    Listed { addresses: Vec<Endpoint>, https_only: bool },
    /// Through the server that this process runs, at the abstract Unix socket of this name.
    OwnServer { socket: String },
}

/// What the proxy is to do.
#[derive(Clone, Debug)]
pub struct Settings {
    pub nodes: Nodes,
    /// The host on which clients connect; `None` is all addresses.
    pub listen: Option<String>,
    pub leader_port: Option<u16>,
    pub follower_port: Option<u16>,
    /// Bytes of unreplayed WAL above which a follower gets no new connections.
    pub max_lag: u64,
    /// How long a new connection waits for a node.
    pub max_wait: Duration,
    /// The address of the proxy's own health checks and metrics.
    pub http_listen: Option<ListenAddress>,
    /// Tells the user how to choose other ports.
    pub port_hint: &'static str,
}

impl Settings {
    /// The ports that are not off.
    pub fn ports(&self) -> impl Iterator<Item = (Port, ListenAddress)> {
        [(Port::Leader, self.leader_port), (Port::Follower, self.follower_port)]
            .into_iter()
            .filter_map(|(kind, port)| Some((kind, ListenAddress { host: self.listen.clone(), port: port? })))
    }
}

/// Serves clients until the process ends. Returns how many connections can be open at a time.
pub fn start(settings: &Settings) -> Result<usize> {
    let capacity = usize::try_from(raise_file_limit())?;
    let control = start_thread("proxy")?;
    let _context = control.enter();
    let bind = |address: &ListenAddress, hint: &str| {
        listen(address)
            .map_err(|error| failed(format!("could not listen on {address}: {error}")).hint(hint.to_string()))
    };
    let ports = settings.ports().map(|(port, address)| Ok((port, bind(&address, settings.port_hint)?)));
    let ports = ports.collect::<Result<Vec<_>>>()?;
    let http = settings.http_listen.as_ref();
    let http = http.map(|address| bind(address, "--http-listen chooses another address.")).transpose()?;

    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
    let workers = (0..threads).map(|_| start_thread("relay")).collect::<Result<_>>()?;
    let (publisher, routes) = watch::channel(Routes::default());
    let (metrics, resolver) = (Arc::new(Metrics::new(capacity)), Arc::new(Resolver::default()));
    let (seeds, https_only) = match &settings.nodes {
        Nodes::Listed { addresses, https_only } => {
            (addresses.iter().cloned().map(Source::Http).collect(), *https_only)
        }
        Nodes::OwnServer { socket } => ([Source::OwnServer(socket.clone())].into(), false),
    };
    let access = cluster::Access::new(Arc::clone(&resolver), https_only, settings.max_lag)?;
    control.spawn(cluster::track(seeds, access, publisher, Arc::clone(&metrics)));
    for listener in http.into_iter().flatten() {
        control.spawn(status::serve(listener, routes.clone(), Arc::clone(&metrics)));
    }
    let clients = Arc::new(Clients {
        routes,
        resolver,
        metrics,
        workers,
        permits: Arc::new(Semaphore::new(capacity)),
        max_wait: settings.max_wait,
        host_name: std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default(),
    });
    for (port, listeners) in ports {
        for listener in listeners {
            control.spawn(clients::accept(listener, port, Arc::clone(&clients)));
        }
    }
    Ok(capacity)
}

/// Starts a thread with a runtime of its own. A connection stays on one thread, so relaying needs no hand-over between threads.
fn start_thread(name: &str) -> Result<Handle> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn(move || runtime.block_on(pending::<()>())).context("could not start a thread")?;
    Ok(handle)
}

/// Raises the soft limit of open files as far as is useful and allowed. Returns the number of connections that fit, with two files each.
fn raise_file_limit() -> u64 {
    let wanted = 2 * MAX_CONNECTIONS + RESERVED_FILES;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let (current, allowed) = (current.unwrap_or(wanted), maximum.unwrap_or(wanted).min(wanted));
    let is_raised =
        current < allowed && setrlimit(Resource::Nofile, Rlimit { current: Some(allowed), maximum }).is_ok();
    let files = if is_raised { allowed } else { current };
    (files.saturating_sub(RESERVED_FILES) / 2).clamp(1, MAX_CONNECTIONS)
}
