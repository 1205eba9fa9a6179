//! The clients' side of the proxy: accepts connections, and hands each to a thread.

mod protocol;
mod relay;
mod session;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::listen::next_client;
use super::metrics::Metrics;
use super::resolver::Resolver;
use super::routes::{Port, Routes};
use crate::ui;

/// Shortest interval between two warnings about the limit of connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// What all client connections share.
pub struct Clients {
    pub routes: watch::Receiver<Routes>,
    pub resolver: Arc<Resolver>,
    pub metrics: Arc<Metrics>,
    /// The threads that relay bytes.
    pub workers: Vec<Handle>,
    /// One permit for each connection that may be open.
    pub permits: Arc<Semaphore>,
    /// How long a new connection waits for a node.
    pub max_wait: Duration,
    /// The name of this machine.
    pub host_name: Vec<u8>,
}

/// Accepts connections until the process ends. Beyond the limit, clients wait in the kernel's queue.
pub async fn accept(listener: TcpListener, port: Port, clients: Arc<Clients>) {
    let mut warned: Option<Instant> = None;
    for worker in clients.workers.iter().cycle() {
        let client = next_client(&listener).await;
        if clients.permits.available_permits() == 0
            && warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            warned = Some(Instant::now());
            ui::warn(
                &format!("{} connections are open, so further clients wait", clients.metrics.capacity),
                "Each connection needs two open files. Raise their hard limit, or run more proxies.",
            );
        }
        let Ok(permit) = Arc::clone(&clients.permits).acquire_owned().await else { return };
        clients.metrics.of(port).accepted.increment();
        let (clients, client) = (Arc::clone(&clients), client.into_std());
        worker.spawn(async move {
            if let Ok(client) = client.and_then(TcpStream::from_std) {
                // An error concerns this client alone, who sees the end of the connection.
                let _ = session::serve(client, port, &clients).await;
            }
            drop(permit);
        });
    }
}
