//! Whether a server could listen where its settings say. Nothing listens for the answer, so that no client connects to a
//! server that is none.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use procfs::net::{self, TcpState};
use rustix::fs::{Access, access};

/// Why a server could not listen on `port` at any of these addresses (`listen_addresses`). One is enough for PostgreSQL.
/// `own_port` is that of the running server, which gives it up.
pub fn refused_addresses(addresses: &str, port: u16, own_port: u16) -> Option<String> {
    let taken = if port == own_port { Vec::new() } else { listeners() };
    let tried: Vec<io::Result<()>> = items(addresses)
        .map(|name| could_listen(name, port, own_port, &taken).map_err(|e| named(name, &e)))
        .collect();
    if tried.iter().any(Result::is_ok) {
        return None;
    }
    let reasons: Vec<String> = tried.into_iter().filter_map(Result::err).map(|e| e.to_string()).collect();
    (!reasons.is_empty()).then(|| {
        format!("the server could not listen on any of its listen_addresses: {}", reasons.join("; "))
    })
}

fn named(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("\"{name}\": {error}"))
}

fn could_listen(name: &str, port: u16, own_port: u16, taken: &[SocketAddr]) -> io::Result<()> {
    let found: Vec<SocketAddr> = match name {
        "*" => vec![(Ipv4Addr::UNSPECIFIED, port).into(), (Ipv6Addr::UNSPECIFIED, port).into()],
        name => (name, port).to_socket_addrs()?.collect(),
    };
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in found {
        result = if taken.iter().any(|other| overlap(*other, address)) {
            Err(io::Error::new(io::ErrorKind::AddrInUse, format!("another program is using port {port}")))
        } else {
            // A socket of this kind receives nothing that is meant for a server. Low ports may be forbidden for it, too.
            match UdpSocket::bind(address) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied && port != own_port => {
                    Err(error)
                }
                _ => UdpSocket::bind((address.ip(), 0)).map(drop),
            }
        };
        if result.is_ok() {
            break;
        }
    }
    result
}

/// PostgreSQL's sockets for IPv6 take no connections over IPv4.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let all = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && (a.ip() == b.ip() || (all && a.is_ipv4() == b.is_ipv4()))
}

/// Where programs listen. A kernel without IPv6 lacks the second table.
fn listeners() -> Vec<SocketAddr> {
    let sockets = [net::tcp(), net::tcp6()].into_iter().flatten().flatten();
    sockets.filter(|socket| socket.state == TcpState::Listen).map(|socket| socket.local_address).collect()
}

/// Why a server could not make its sockets in one of these directories (`unix_socket_directories`). PostgreSQL needs all
/// of them.
pub fn refused_directory(directories: &str) -> Option<String> {
    // Names that begin with @ are no files.
    let mut paths = items(directories).filter(|path| !path.starts_with('@'));
    paths.find_map(|path| {
        let error = access(Path::new(path), Access::WRITE_OK | Access::EXEC_OK).err()?;
        let error = io::Error::from(error);
        Some(format!("the server could not create a socket in \"{path}\" (unix_socket_directories): {error}"))
    })
}

/// The items of a setting that is a list.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(|item| item.trim().trim_matches('"')).filter(|item| !item.is_empty())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_of_another_program_is_taken() {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = other.local_addr().unwrap().port();
        let text = refused_addresses("127.0.0.1", port, 1).unwrap();
        assert!(text.ends_with(&format!("another program is using port {port}")), "{text}");
        assert_eq!(refused_addresses("127.0.0.1", port, port), None, "the running server has it");
        assert_eq!(refused_addresses("", port, 1), None);
    }

    #[test]
    fn one_address_is_enough() {
        // This address is for documents, and no machine has it.
        let text = refused_addresses("192.0.2.1", 1, 1).unwrap();
        assert!(text.contains("\"192.0.2.1\": "), "{text}");
        assert_eq!(refused_addresses("192.0.2.1, localhost", 1, 1), None);
        assert_eq!(refused_addresses("*", 1, 1), None);
    }

    #[test]
    fn a_directory_for_sockets_must_exist() {
        let directory = tempfile::tempdir().unwrap();
        let there = directory.path().display().to_string();
        assert_eq!(refused_directory(&format!("{there}, @abstract")), None);
        assert!(refused_directory(&format!("{there}, \"{there}/gone\"")).unwrap().contains("/gone\""));
    }
}
