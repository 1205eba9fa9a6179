//! One client connection, from its first bytes until it is connected to a server.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use biha_core::NodeId;
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Clients;
use super::protocol::{self, Opening};
use super::relay::{self, End};
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::routes::{Port, Route, Routes};

/// How long a client may take to send its first message; PostgreSQL's default `authentication_timeout`.
const OPENING_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes that are read from a client before it has a server. A startup message has at most 10,000.
const MAX_UNSENT: usize = 16 * 1024;
/// Pause before another attempt at a server that refuses.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the servers may take to process a cancel request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalives end a connection whose peer has vanished after 30 s: the idle time, the interval and the number of probes.
const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(10), Duration::from_secs(5), 4);

/// Carries one connection to its end.
pub async fn serve(mut client: TcpStream, port: Port, clients: &Clients) -> io::Result<()> {
    configure(&client)?;
    // Boxed, so that an established connection does not keep the memory of this phase.
    let Some((route, server, unsent)) = Box::pin(establish(&mut client, port, clients)).await? else {
        return Ok(());
    };
    let (metrics, mut routes) = (clients.metrics.of(port), clients.routes.clone());
    let _forwarded = metrics.forwarded.hold();
    let must_end = async { drop(routes.wait_for(|routes| routes.ends(&route)).await) };
    if relay::run(&mut client, server, unsent, must_end).await == End::Terminated {
        metrics.terminated.increment();
    }
    relay::close(client).await
}

/// Returns the server for a client, and what the client has sent so far; `None` if the connection needs no server any more.
async fn establish(
    client: &mut TcpStream,
    port: Port,
    clients: &Clients,
) -> io::Result<Option<(Route, TcpStream, Vec<u8>)>> {
    let metrics = clients.metrics.of(port);
    // The client speaks first, so a load balancer's bare TCP check never reaches a server.
    let mut unsent = Vec::with_capacity(512);
    if timeout(OPENING_TIMEOUT, read_opening(client, &mut unsent)).await?? == Opening::Cancel {
        metrics.cancel_requests.increment();
        cancel(unsent, port, client.local_addr()?.ip(), clients).await;
        return Ok(None);
    }
    let waiting = metrics.waiting.hold();
    let connected = timeout(clients.max_wait, connect(client, &mut unsent, port, clients)).await;
    drop(waiting);
    let Ok(connected) = connected else {
        metrics.timed_out.increment();
        let wanted = if port == Port::Leader { "leader" } else { "readable node" };
        let message =
            format!("bihactl proxy could not reach a {wanted} within {} s", clients.max_wait.as_secs());
        let hint = "See the log of the proxy, and \"bihactl status\".";
        client.write_all(&protocol::cannot_connect_now(&message, hint)).await?;
        return Ok(None);
    };
    let (route, server) = connected?;
    configure(&server)?;
    Ok(Some((route, server, unsent)))
}

async fn read_opening(client: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<Opening> {
    loop {
        match protocol::classify(bytes) {
            Opening::Incomplete => read_more(client, bytes).await?,
            known => return Ok(known),
        }
    }
}

/// Fails if the client has left.
async fn read_more(client: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<()> {
    if bytes.len() >= MAX_UNSENT {
        return pending().await;
    }
    match client.read_buf(bytes).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Connects to a suitable server as soon as there is one. Fails only if the client leaves.
async fn connect(
    client: &mut TcpStream,
    unsent: &mut Vec<u8>,
    port: Port,
    clients: &Clients,
) -> io::Result<(Route, TcpStream)> {
    let here = client.local_addr()?.ip();
    let identity = match client.peer_addr()?.ip().to_canonical() {
        // Otherwise the applications of all machines that have a proxy of their own would share one follower.
        address if address.is_loopback() => clients.host_name.clone(),
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let mut routes = clients.routes.clone();
    loop {
        let chosen = {
            let routes = routes.borrow_and_update();
            let route = routes.choose(port, &identity);
            route.map(|route| (address(&routes, route.node, &route.server, here), route))
        };
        let can_retry = chosen.is_some();
        if let Some((address, route)) = chosen {
            let is_outdated = |routes: &Routes| routes.choose(port, &identity).as_ref() != Some(&route);
            let connected = tokio::select! {
                biased;
                _ = routes.wait_for(is_outdated) => continue,
                connected = clients.resolver.connect(&address) => connected,
            };
            if let Ok(server) = connected {
                return Ok((route, server));
            }
        }
        tokio::select! {
            changed = routes.changed() => changed.map_err(io::Error::other)?,
            () = sleep(RETRY_INTERVAL), if can_retry => {}
            read = read_more(client, unsent) => read?,
        }
    }
}

/// The address of a node's server. The server of `bihactl run` is reached where the client has reached this machine: over the loopback
/// interface, pg_hba.conf would take a remote client for a local one, whom it may trust.
fn address(routes: &Routes, node: NodeId, server: &Endpoint, here: IpAddr) -> Endpoint {
    match routes.own == Some(node) {
        true => Endpoint { host: here.to_canonical().to_string(), port: server.port },
        false => server.clone(),
    }
}

/// Sends a cancel request to every server that may have its session, which another proxy may have opened. The other servers ignore
/// it. This returns when the servers have closed their connections, by which the client knows that its next statement is safe.
async fn cancel(request: Vec<u8>, port: Port, here: IpAddr, clients: &Clients) {
    let routes = clients.routes.borrow().clone();
    let mut sent = JoinSet::new();
    for (node, server) in routes.candidates(port) {
        let address = address(&routes, node, server, here);
        let (resolver, request) = (Arc::clone(&clients.resolver), request.clone());
        sent.spawn(timeout(CANCEL_TIMEOUT, async move {
            let mut server = resolver.connect(&address).await?;
            server.write_all(&request).await?;
            copy(&mut server, &mut sink()).await
        }));
    }
    while sent.join_next().await.is_some() {}
}

/// `TCP_USER_TIMEOUT` is deliberately not set: it also ends a connection whose peer is alive and merely does not read.
fn configure(socket: &TcpStream) -> io::Result<()> {
    let (idle, interval, probes) = KEEPALIVE;
    socket.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(socket, idle)?;
    sockopt::set_tcp_keepintvl(socket, interval)?;
    sockopt::set_tcp_keepcnt(socket, probes)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}
