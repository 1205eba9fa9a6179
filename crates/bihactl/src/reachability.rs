//! Checks whether this machine and the members reach each other. Otherwise a firewall, a wrong name or SELinux would
//! show only after hours of copying, or at the first failover.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use biha_core::{ClusterId, Diagnostic, Incarnation, NodeId, failure};
use biha_io::{Limits, NetEvent, Network, NetworkConfig, ThreadResolver, TlsConfig};

use crate::certs::{self, Certificate};
use crate::interrupt;

/// Timeout for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to all addresses at the same time, with the lookups of their names.
const TOTAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the listening network is polled.
const LISTENER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Host and port.
pub type Address = (String, u16);

/// The addresses that cannot be reached from here, each with the reason. All are tried at the same time.
pub fn unreachable(addresses: &BTreeSet<Address>) -> Result<BTreeMap<Address, String>> {
    let (answers, answered) = mpsc::channel();
    for address in addresses.iter().cloned() {
        let answers = answers.clone();
        // A lookup cannot be cancelled, so a thread that hangs in one ends only with bihactl.
        thread::Builder::new().spawn(move || {
            let outcome = dial(&address);
            let _ = answers.send((address, outcome));
        })?;
    }
    let mut missing = addresses.clone();
    let mut failures = BTreeMap::new();
    let start = Instant::now();
    while !missing.is_empty() && start.elapsed() < TOTAL_CONNECT_TIMEOUT {
        interrupt::check()?;
        match answered.recv_timeout(POLL_INTERVAL) {
            Ok((address, outcome)) => {
                missing.remove(&address);
                failures.extend(outcome.err().map(|why| (address, String::from(why))));
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
        }
    }
    failures.extend(missing.into_iter().map(|address| (address, "no answer".to_owned())));
    Ok(failures)
}

fn dial((host, port): &Address) -> Result<(), Diagnostic> {
    let found = (host.as_str(), *port).to_socket_addrs();
    let addresses: Vec<SocketAddr> =
        found.map_err(|e| failure!("the name is not known here: {e}"))?.collect();
    let mut why = "the name has no address here".to_owned();
    for address in &addresses {
        match TcpStream::connect_timeout(address, CONNECT_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(e) => why = format!("{}: {}", address.ip(), reason(&e)),
        }
    }
    Err(why.into())
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "no answer".to_owned(),
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        _ => error.to_string(),
    }
}

/// The identity of a new node, with which the members' controllers accept it.
pub struct NewNode<'a> {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The cluster's certificate authority; `None` where the control channel uses no TLS.
    pub authority: Option<&'a Certificate>,
}

impl NewNode<'_> {
    /// Answers on `port` as the new node's controller would.
    pub fn listen(&self, port: u16) -> Result<Listener> {
        let tls = match self.authority {
            Some(authority) => {
                let own = certs::node(authority, self.cluster, self.node)?;
                let pem = [&authority.certificate, &own.certificate, &own.key].map(|pem| pem.as_bytes());
                Some(TlsConfig::from_pem(pem[0], pem[1], pem[2])?)
            }
            None => None,
        };
        let spawn = |job| thread::Builder::new().spawn(job).map(drop);
        let network = Network::bind(NetworkConfig {
            cluster: self.cluster,
            node: self.node,
            // The default incarnation stands for no life of a node. So the members do not take the node's first real
            // life for a second one.
            incarnation: Incarnation::default(),
            tag: 0,
            addresses: Vec::new(),
            port,
            tls,
            resolver: Box::new(ThreadResolver::new(spawn)),
            limits: Limits::default(),
        });
        let network = network.with_context(|| format!("could not listen on port {port}"))?;
        Ok(Listener { network, start: Instant::now(), refused: BTreeSet::new() })
    }
}

/// Waits for the members to dial the new node, as they do with each member.
pub struct Listener {
    network: Network,
    start: Instant,
    /// Connections that were refused, because they did not come from a member or could not prove it.
    pub refused: BTreeSet<String>,
}

impl Listener {
    /// Waits until all of `expected` have connected, or `timeout` is over. Gives those that have not.
    pub fn missing(&mut self, expected: &BTreeSet<NodeId>, timeout: Duration) -> Result<BTreeSet<NodeId>> {
        let mut missing = expected.clone();
        let end = Instant::now() + timeout;
        let mut events = Vec::new();
        while !missing.is_empty() && Instant::now() < end {
            self.network.poll(u64::try_from(self.start.elapsed().as_millis())?, &mut events)?;
            for event in events.drain(..) {
                match event {
                    NetEvent::Message(envelope) => {
                        missing.remove(&envelope.from);
                    }
                    NetEvent::Rejected { addr, why, .. } => {
                        self.refused.insert(format!("{}: {why}", addr.ip()));
                    }
                    _ => {}
                }
            }
            interrupt::pause(LISTENER_POLL_INTERVAL)?;
        }
        Ok(missing)
    }
}
