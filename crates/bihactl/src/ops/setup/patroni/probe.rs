//! Sends requests to a member's HTTP port as a load balancer does, each on its own connection.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use biha_io::{ListenAddress, unverified_tls};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::certificate::Chain;
use crate::http::{self, Connection, Response};

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct Probe {
    /// The first address that accepts the connection is used.
    pub addresses: Vec<SocketAddr>,
    tls: Option<Arc<ClientConfig>>,
}

pub struct Reply {
    pub status: u16,
    pub from: SocketAddr,
    /// Empty without TLS.
    pub chain: Chain,
}

/// The addresses that a server tries for this setting, in their order.
pub fn resolve(listen: &ListenAddress) -> Vec<SocketAddr> {
    listen.candidates().into_iter().flat_map(|candidate| candidate.to_socket_addrs()).flatten().collect()
}

impl Probe {
    /// `identity` is the client's certificate.
    pub fn new(listen: &ListenAddress, is_tls: bool, identity: Option<CertifiedKey>) -> io::Result<Probe> {
        let mut tls = None;
        if is_tls {
            let mut config = Arc::unwrap_or_clone(unverified_tls::client_config().map_err(io::Error::other)?);
            // A resumed session would not show the server's certificate again.
            config.resumption = Resumption::disabled();
            if let Some(identity) = identity {
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
            }
            tls = Some(Arc::new(config));
        }
        let reachable = |address: SocketAddr| match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), address.port()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => SocketAddr::new(Ipv6Addr::LOCALHOST.into(), address.port()),
            _ => address,
        };
        Ok(Probe { addresses: resolve(listen).into_iter().map(reachable).collect(), tls })
    }

    pub fn ask(&self, method: &str, path: &str) -> io::Result<Reply> {
        with_timeout(self.send(method, path)).map(|(reply, _)| reply)
    }

    /// A document that Patroni writes as one line.
    pub fn json(&self, path: &str) -> io::Result<Value> {
        with_timeout(async {
            let (reply, response) = self.send("GET", path).await?;
            match reply.status {
                200 => Ok(serde_json::from_str(
                    &http::line(&mut http::stream(response)).await?.unwrap_or_default(),
                )?),
                status => Err(io::Error::other(format!("status {status}"))),
            }
        })
    }

    async fn send(&self, method: &str, path: &str) -> io::Result<(Reply, Response)> {
        let socket = TcpStream::connect(&self.addresses[..]).await?;
        socket.set_nodelay(true)?;
        let from = socket.peer_addr()?;
        let (chain, mut connection) = match &self.tls {
            Some(tls) => {
                let stream = TlsConnector::from(tls.clone()).connect(from.ip().into(), socket).await?;
                (
                    Chain::new(stream.get_ref().1.peer_certificates().unwrap_or_default()),
                    Connection::new(stream).await?,
                )
            }
            None => (Chain::default(), Connection::new(socket).await?),
        };
        let response = connection.request(method, &from.to_string(), path).await?;
        Ok((Reply { status: response.status().as_u16(), from, chain }, response))
    }
}

fn with_timeout<T>(exchange: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    http::runtime()?.block_on(async {
        tokio::time::timeout(TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)?
    })
}
