//! Connects to hosts by name. Lookups are shared for a moment, so that a burst of clients causes only one, and the last result stays
//! in use while the name server fails.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

use super::endpoint::Endpoint;

/// How long the result of a lookup is used. A container that is recreated gets another address.
const MAX_AGE: Duration = Duration::from_secs(1);
/// How long a lookup is awaited if there is an earlier result.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a host may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The lookups, by host name.
#[derive(Debug, Default)]
pub struct Resolver(Mutex<BTreeMap<String, watch::Sender<Lookup>>>);

#[derive(Debug, Default)]
struct Lookup {
    /// The result of the last lookup that succeeded.
    addresses: Arc<[IpAddr]>,
    /// Why the last lookup failed.
    failure: String,
    running_since: Option<Instant>,
    finished: Option<Instant>,
}

impl Resolver {
    /// Connects to the first of the host's addresses that accepts.
    pub async fn connect(&self, endpoint: &Endpoint) -> io::Result<TcpStream> {
        let mut failure = ErrorKind::AddrNotAvailable.into();
        for address in self.resolve(&endpoint.host).await?.iter() {
            match timeout(CONNECT_TIMEOUT, TcpStream::connect((*address, endpoint.port))).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = ErrorKind::TimedOut.into(),
            }
        }
        Err(failure)
    }

    async fn resolve(&self, host: &str) -> io::Result<Arc<[IpAddr]>> {
        if let Ok(address) = host.parse() {
            return Ok(Arc::new([address]));
        }
        let mut lookup = self.refresh(host);
        let deadline = {
            let lookup = lookup.borrow();
            lookup.running_since.filter(|_| !lookup.addresses.is_empty()).map(|since| since + REFRESH_TIMEOUT)
        };
        let limit = deadline.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()));
        let _ = timeout(limit, lookup.wait_for(|lookup| lookup.running_since.is_none())).await;
        let lookup = lookup.borrow();
        match lookup.addresses.is_empty() {
            true => Err(io::Error::other(lookup.failure.clone())),
            false => Ok(Arc::clone(&lookup.addresses)),
        }
    }

    /// Starts a lookup, unless one is running or has just finished.
    fn refresh(&self, host: &str) -> watch::Receiver<Lookup> {
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lookup = hosts.entry(host.to_owned()).or_default();
        let is_due = lookup.send_if_modified(|lookup| {
            let is_due =
                lookup.running_since.is_none() && lookup.finished.is_none_or(|at| at.elapsed() >= MAX_AGE);
            if is_due {
                lookup.running_since = Some(Instant::now());
            }
            is_due
        });
        if is_due {
            let (lookup, host) = (lookup.clone(), host.to_owned());
            tokio::spawn(async move {
                let found = lookup_host((host, 0)).await;
                lookup.send_modify(|lookup| {
                    match found {
                        Ok(found) => lookup.addresses = found.map(|address| address.ip()).collect(),
                        Err(error) => lookup.failure = error.to_string(),
                    }
                    (lookup.running_since, lookup.finished) = (None, Some(Instant::now()));
                });
            });
        }
        lookup.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_name_is_looked_up_once_for_several_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (resolver, port) = (Resolver::default(), listener.local_addr().unwrap().port());
        let (first, second) = tokio::join!(resolver.resolve("localhost"), resolver.resolve("localhost"));
        assert!(Arc::ptr_eq(&first.unwrap(), &second.unwrap()));
        let stream = resolver.connect(&Endpoint::new("localhost", port)).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap().port(), port);
    }
}
