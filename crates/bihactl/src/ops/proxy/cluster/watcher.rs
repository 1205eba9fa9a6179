//! Stays connected to one node, and passes on each of its reports, or why there is none.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use biha_core::Diagnostic;
use biha_io::routing::RoutingReport;
use rustix::process::geteuid;
use rustls::ClientConfig;
use tokio::io::{AsyncBufRead, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::http::{Client, SILENCE_TIMEOUT};
use crate::http::{self, not_a_node};
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::resolver::Resolver;
use crate::unverified_tls;

/// Shortest time between two connections to a node.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The same after [`QUICK_RETRIES`] failures in a row.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const QUICK_RETRIES: u32 = 50;

/// Where a node's reports come from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The abstract Unix socket of the server that this process runs.
    OwnServer(String),
    Http(Endpoint),
}

/// A node's current report, or why there is none.
pub type Contact = Result<RoutingReport, Diagnostic>;

/// What all watchers need.
#[derive(Clone)]
pub struct Access {
    resolver: Arc<Resolver>,
    tls: Arc<ClientConfig>,
    https_only: bool,
    pub max_lag: u64,
}

impl Access {
    pub fn new(resolver: Arc<Resolver>, https_only: bool, max_lag: u64) -> anyhow::Result<Self> {
        Ok(Access { resolver, tls: unverified_tls::client_config()?, https_only, max_lag })
    }
}

struct Watcher {
    source: Source,
    contacts: mpsc::Sender<(Source, Contact)>,
    /// Failures since the last report.
    failures: u32,
}

/// Watches a source until the task is aborted.
pub async fn watch(source: Source, access: Access, contacts: mpsc::Sender<(Source, Contact)>) {
    let mut watcher = Watcher { source: source.clone(), contacts, failures: 0 };
    match source {
        Source::OwnServer(name) => loop {
            let result = watcher.follow_socket(&name).await;
            watcher.conclude(result).await;
            sleep(RETRY_INTERVAL).await;
        },
        Source::Http(address) => {
            let mut client = Client::new(address, access.resolver, access.tls, access.https_only);
            loop {
                let began = Instant::now();
                let result = watcher.follow_http(&mut client).await;
                watcher.conclude(result).await;
                let pause =
                    if watcher.failures > QUICK_RETRIES { SLOW_RETRY_INTERVAL } else { RETRY_INTERVAL };
                sleep_until(began + pause).await;
            }
        }
    }
}

impl Watcher {
    async fn tell(&mut self, contact: Contact) {
        self.failures = if contact.is_ok() { 0 } else { self.failures.saturating_add(1) };
        // The receiver lives as long as the process.
        let _ = self.contacts.send((self.source.clone(), contact)).await;
    }

    async fn conclude(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.tell(Err(Diagnostic::of(error))).await;
        }
    }

    async fn follow_socket(&mut self, name: &str) -> io::Result<()> {
        let stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?.into()).await?;
        // Any user can take an abstract name while the server is down.
        if stream.peer_cred()?.uid() != geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.follow(BufReader::new(stream)).await
    }

    async fn follow_http(&mut self, client: &mut Client) -> io::Result<()> {
        let response = client.get("/routing").await?;
        match response.status().as_u16() {
            200 => self.follow(http::stream(response)).await,
            404 => Err(io::Error::other("it is no node of biha 0.7.0 or later, because it has no /routing")),
            status => Err(io::Error::other(format!("the response has HTTP status {status}"))),
        }
    }

    /// Reads server-sent events. A node ends a stream after an hour, or after one report if it has too many, so the last report stays
    /// valid until the next connection fails.
    async fn follow(&mut self, mut events: impl AsyncBufRead + Unpin) -> io::Result<()> {
        let mut has_reported = false;
        loop {
            let line = match timeout(SILENCE_TIMEOUT, http::line(&mut events)).await? {
                Ok(Some(line)) => line,
                Ok(None) if has_reported => return Ok(()),
                Ok(None) => return Err(not_a_node()),
                // TLS reports an end without a closing message as an error.
                Err(error) if has_reported && error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            };
            if let Some(data) = line.strip_prefix("data:") {
                let report: Option<RoutingReport> = serde_json::from_str(data).map_err(|_| not_a_node())?;
                self.tell(report.ok_or_else(|| Diagnostic::new("biha's controller is not running there")))
                    .await;
                has_reported = true;
            }
        }
    }
}
