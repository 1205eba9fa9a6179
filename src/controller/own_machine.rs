//! The addresses of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use biha_core::bare_host;

use crate::pg::settings;

/// The loopback address to which this node is confined, if there is one. No other machine can be in a cluster with such a node, so its
/// control channel need not be reachable from the network.
pub fn only_loopback_address() -> Option<IpAddr> {
    confining_address(&settings::get(c"biha.host")?, &settings::get(c"listen_addresses")?)
}

fn confining_address(host: &str, listen_addresses: &str) -> Option<IpAddr> {
    let address: IpAddr = bare_host(host).parse().ok()?;
    (address.is_loopback() && listen_addresses.trim().parse() == Ok(address)).then_some(address)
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
    fn only_a_node_with_a_single_loopback_address_is_confined() {
        assert_eq!(confining_address("127.0.0.2", "127.0.0.2"), "127.0.0.2".parse().ok());
        assert_eq!(confining_address("[::1]", "::1"), "::1".parse().ok());
        for (host, listen_addresses) in [
            // A forwarded port may lead to such a node.
            ("127.0.0.1", "*"),
            ("127.0.0.1", "127.0.0.1, 192.0.2.1"),
            ("db1", "127.0.0.1"),
            ("192.0.2.1", "192.0.2.1"),
        ] {
            assert_eq!(confining_address(host, listen_addresses), None, "{host}, {listen_addresses}");
        }
    }

    #[test]
    fn a_loopback_address_is_here_and_a_reserved_one_is_not() {
        assert_eq!(
            ["localhost", "127.0.0.1", "[::1]", "192.0.2.1", "db2"].map(has),
            [true, true, true, false, false]
        );
    }
}
