//! The others look for a member at `biha.host`. If the configuration files have its server listen elsewhere only, nobody could follow it once
//! it leads.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use biha_core::bare_host;

/// `listen_addresses` with this host, if the list leaves it out. `None` if the list has it, or if this machine does not have that address
/// itself: then something in between leads here.
pub fn completed(listen_addresses: &str, host: &str) -> Option<String> {
    let host = bare_host(host);
    let items = || {
        listen_addresses.split(',').map(|item| item.trim().trim_matches('"')).filter(|item| !item.is_empty())
    };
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

/// The addresses of a name on this machine; none if the lookup fails.
pub fn resolve(name: &str) -> Vec<IpAddr> {
    (name, 0).to_socket_addrs().map_or(Vec::new(), |found| found.map(|address| address.ip()).collect())
}

fn is_of_this_machine(ip: &IpAddr) -> bool {
    UdpSocket::bind((*ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::completed;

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
