//! The others look for a member at `biha.host`. If the configuration files have its server listen elsewhere only, nobody could follow it once
//! it leads.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use biha_core::bare_host;

/// `listen_addresses` with this host, if the list leaves it out. `None` if the list has it, or if this machine does not have that address
/// itself: then something in between leads here.
pub fn completed(listen_addresses: &str, host: &str) -> Option<String> {
    let host = bare_host(host);
    let items = || items(listen_addresses);
    if items().any(|item| item == "*" || item.eq_ignore_ascii_case(host)) {
        return None;
    }
    let own: Vec<IpAddr> = resolve(host).into_iter().filter(is_of_this_machine).collect();
    let listens: Vec<IpAddr> = items().flat_map(resolve).collect();
    let is_reached = |ip: &IpAddr| {
        listens.iter().any(|at| at == ip || at.is_unspecified() && at.is_ipv4() == ip.is_ipv4())
    };
    let is_left_out = !own.is_empty() && !own.iter().any(is_reached);
    is_left_out.then(|| items().chain([host]).collect::<Vec<_>>().join(", "))
}

/// The addresses of this machine that `listen_addresses` and the node's host name; `None` stands for all addresses. A node must stay
/// reachable, so that is also the result if a lookup fails, or if something in between leads from the host to this machine.
pub fn exposed(listen_addresses: &str, host: &str) -> Option<BTreeSet<IpAddr>> {
    if items(listen_addresses).any(|item| item == "*") {
        return None;
    }
    let mut addresses = BTreeSet::new();
    for name in items(listen_addresses).chain([bare_host(host)]) {
        let own: Vec<IpAddr> = resolve(name).into_iter().filter(is_of_this_machine).collect();
        if own.is_empty() || own.iter().any(IpAddr::is_unspecified) {
            return None;
        }
        addresses.extend(own);
    }
    Some(addresses)
}

/// The names and addresses in a value of `listen_addresses`.
pub fn items(listen_addresses: &str) -> impl Iterator<Item = &str> {
    listen_addresses.split(',').map(|item| item.trim().trim_matches('"')).filter(|item| !item.is_empty())
}

/// The addresses of a name on this machine; none if the lookup fails.
pub fn resolve(name: &str) -> Vec<IpAddr> {
    (name, 0).to_socket_addrs().map_or(Vec::new(), |found| found.map(|address| address.ip()).collect())
}

fn is_of_this_machine(ip: &IpAddr) -> bool {
    UdpSocket::bind((*ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_addresses_and_the_host_are_exposed() {
        let both = ["127.0.0.2", "127.0.0.3"].iter().filter_map(|address| address.parse().ok()).collect();
        assert_eq!(exposed("\"127.0.0.3\", 127.0.0.2", "127.0.0.2"), Some(both));
        for (listed, host) in [("*", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "192.0.2.1")] {
            assert_eq!(exposed(listed, host), None, "{listed}, {host}");
        }
    }

    #[test]
    fn the_own_address_is_added_where_it_is_left_out() {
        assert_eq!(completed("localhost", "127.0.0.2").as_deref(), Some("localhost, 127.0.0.2"));
        assert_eq!(completed("", "127.0.0.1").as_deref(), Some("127.0.0.1"));
        for (listed, host) in [
            ("*", "127.0.0.2"),
            ("0.0.0.0", "127.0.0.2"),
            ("localhost, \"127.0.0.2\"", "127.0.0.2"),
            ("127.0.0.1", "localhost"),
            // Another machine has this address, or none.
            ("localhost", "192.0.2.1"),
        ] {
            assert_eq!(completed(listed, host), None, "{listed}, {host}");
        }
    }
}
