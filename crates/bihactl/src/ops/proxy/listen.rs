//! Listening sockets.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use biha_io::ListenAddress;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::sleep;

/// All clients of a former leader connect again at the same moment. The kernel limits this to `net.core.somaxconn`.
const BACKLOG: u32 = 32_768;
/// Pause after a connection could not be accepted, since there may be no file descriptors left.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Listens on each address of the host that this machine has. Must be called within a runtime.
pub fn listen(address: &ListenAddress) -> io::Result<Vec<TcpListener>> {
    let Some(host) = &address.host else {
        // The IPv6 socket also accepts IPv4 connections, but a machine may lack IPv6.
        let all = bind((Ipv6Addr::UNSPECIFIED, address.port).into());
        return Ok(vec![all.or_else(|_| bind((Ipv4Addr::UNSPECIFIED, address.port).into()))?]);
    };
    let (mut listeners, mut failure) = (Vec::new(), ErrorKind::AddrNotAvailable.into());
    for address in (host.as_str(), address.port).to_socket_addrs()?.collect::<BTreeSet<_>>() {
        match bind(address) {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
            Err(error) => failure = error,
        }
    }
    if listeners.is_empty() { Err(failure) } else { Ok(listeners) }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Waits for the next connection.
pub async fn next_client(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((client, _)) => return client,
            Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}
