//! The addresses of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use biha_core::bare_host;
use biha_io::own_address;

use crate::pg::settings;

/// The addresses of the control channel, which opens none besides those of the server; empty for all addresses.
pub fn control_addresses() -> Vec<IpAddr> {
    let exposed =
        || own_address::exposed(&settings::get(c"listen_addresses")?, &settings::get(c"biha.host")?);
    exposed().into_iter().flatten().collect()
}

/// Whether a member's host is this machine. If so, no firewall or proxy can refuse connections for a member that lives.
pub fn has(host: &str) -> bool {
    let host = bare_host(host);
    host == "localhost" || host.parse().is_ok_and(is_own_address)
}

/// Whether this machine has the address. If so, the kernel chooses that same address as the source of a packet that is
/// sent to it. Asking for the source sends no packet.
fn is_own_address(address: IpAddr) -> bool {
    let any: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect((address, 1))?;
        socket.local_addr()
    });
    address.is_loopback() || source.is_ok_and(|source| source.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_here_and_a_reserved_one_is_not() {
        assert_eq!(
            ["localhost", "127.0.0.1", "[::1]", "192.0.2.1", "db2"].map(has),
            [true, true, true, false, false]
        );
    }
}
