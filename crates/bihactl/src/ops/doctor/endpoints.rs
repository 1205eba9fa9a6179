//! Sends each member the health check that a load balancer would send.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;
use std::{io, thread};

use biha_io::{ListenAddress, unverified_tls};
use tokio::net::TcpStream;

use super::checks::{Endpoint, Silence};
use crate::http::{self, Connection};
use crate::sql::{Answer, ClusterView, NodeView, ServerFacts};
use crate::terminal::render;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The endpoint of each member that has answered; `None` if its HTTP is off.
pub fn try_all(
    view: &ClusterView,
    servers: &BTreeMap<i32, Result<ServerFacts, Silence>>,
) -> BTreeMap<i32, Answer<Option<Endpoint>>> {
    thread::scope(|scope| {
        let answering =
            view.nodes.iter().filter_map(|node| Some((node, servers.get(&node.id)?.as_ref().ok()?)));
        let attempts: Vec<_> =
            answering.map(|(node, facts)| (node.id, scope.spawn(|| try_one(node, facts)))).collect();
        attempts.into_iter().filter_map(|(id, attempt)| Some((id, attempt.join().ok()?))).collect()
    })
}

fn try_one(node: &NodeView, facts: &ServerFacts) -> Answer<Option<Endpoint>> {
    let settings = &facts.settings.as_ref()?.values;
    let Some(listen) = settings.get("biha.http_listen").filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let ListenAddress { host, port } = listen.parse().map_err(|why| format!("biha.http_listen {why}"))?;
    let host = host
        .filter(|host| !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()))
        .unwrap_or_else(|| node.host.clone());
    let is_loopback = (host.as_str(), port)
        .to_socket_addrs()
        .is_ok_and(|mut all| all.all(|address| address.ip().is_loopback()));
    // Only an address of this machine can be bound.
    if is_loopback && UdpSocket::bind((node.host.as_str(), 0)).is_err() {
        return Err("it answers HTTP only on its own machine".into());
    }
    let is_tls = settings.get("biha.http_ssl").is_some_and(|value| value == "on");
    let path = if facts.in_recovery == Ok(false) { "/primary" } else { "/liveness" };
    let url = format!("{}://{}{path}", if is_tls { "https" } else { "http" }, render::address(&host, port));
    Ok(Some(Endpoint {
        url,
        error: request(node, (&host, port), path, is_tls).err().map(|error| error.to_string()),
    }))
}

fn request(node: &NodeView, address: (&str, u16), path: &str, is_tls: bool) -> io::Result<()> {
    let tls = is_tls.then(unverified_tls::client_config).transpose().map_err(io::Error::other)?;
    let exchange = async {
        let mut connection = Connection::open(TcpStream::connect(address).await?, tls).await?;
        let response = connection.request("GET", &render::address(address.0, address.1), path).await?;
        let status = response.status().as_u16();
        let body: serde_json::Value =
            serde_json::from_slice(&http::body(response).await?).map_err(|_| http::not_a_node())?;
        match status {
            200 if body["patroni"]["name"] == node.node_id().server_name() => Ok(()),
            200 => Err(io::Error::other("another node or program answers")),
            status => Err(io::Error::other(format!("status {status}: {}", body["reason"]))),
        }
    };
    http::runtime()?.block_on(async {
        tokio::time::timeout(TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)?
    })
}
