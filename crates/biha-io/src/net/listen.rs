//! Listening on the port of the control channel.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

/// By default the kernel lets only root listen on ports below this one.
const UNPRIVILEGED: u16 = 1024;

/// Listens on all addresses, by IPv6 and IPv4, or by IPv4 alone on a host without IPv6.
pub fn listen(port: u16) -> io::Result<TcpListener> {
    match listen_on(Ipv6Addr::UNSPECIFIED.into(), port) {
        Err(e) if e.kind() != io::ErrorKind::AddrInUse => listen_on(Ipv4Addr::UNSPECIFIED.into(), port),
        result => result,
    }
}

/// Listens on one address.
pub fn listen_on(address: IpAddr, port: u16) -> io::Result<TcpListener> {
    let address = SocketAddr::new(address, port);
    let bind = || -> io::Result<TcpListener> {
        let socket =
            Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
        // After a restart, the port can be used although the kernel still remembers old connections.
        socket.set_reuse_address(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.bind(&address.into())?;
        socket.listen(128)?;
        Ok(socket.into())
    };
    bind().map_err(|error| explain(port, error))
}

/// Adds the likely cause to "permission denied". The kernel reports two causes with this error, and they have
/// different remedies.
fn explain(port: u16, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error;
    }
    let cause = if port < UNPRIVILEGED {
        format!("only root may listen on ports below {UNPRIVILEGED}; set biha.port to a higher one")
    } else {
        format!("SELinux probably forbids it; to allow it, as root: {}", selinux_command(port))
    };
    io::Error::new(error.kind(), format!("{error} ({cause})"))
}

/// The command that permits PostgreSQL to listen on this port under SELinux. The default policy permits 5432
/// only.
pub fn selinux_command(port: u16) -> String {
    format!("semanage port -a -t postgresql_port_t -p tcp {port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forbidden_port_is_told_with_what_to_type() {
        let denied = |port| explain(port, io::Error::from_raw_os_error(13));
        let text = denied(5433).to_string();
        assert!(text.contains("os error 13") && text.contains("-p tcp 5433"), "{text}");
        assert_eq!(denied(5433).kind(), io::ErrorKind::PermissionDenied);
        let text = denied(80).to_string();
        assert!(text.contains("biha.port") && !text.contains("semanage"), "{text}");
        let taken = explain(5433, io::Error::from(io::ErrorKind::AddrInUse));
        assert!(!taken.to_string().contains("semanage"), "{taken}");
    }
}
