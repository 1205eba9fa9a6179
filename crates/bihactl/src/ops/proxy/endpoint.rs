//! A host and port to connect to.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use biha_core::bare_host;

/// The port of a node's address that has none.
const DEFAULT_HTTP_PORT: u16 = 8008;

/// A host and port to connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// Name or address, IPv6 without brackets.
    pub host: String,
    pub port: u16,
}

impl Endpoint {
    pub fn new(host: &str, port: u16) -> Self {
        Endpoint { host: bare_host(host).to_owned(), port }
    }
}

/// A host name or an IP address, without brackets; `None` for any other text.
pub fn host(text: &str) -> Option<String> {
    let host = bare_host(text);
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    (is_name || host.parse::<Ipv6Addr>().is_ok()).then(|| host.to_owned())
}

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let with_port = || {
            let (name, port) = text.rsplit_once(':')?;
            Some(Endpoint { host: host(name)?, port: port.parse().ok().filter(|port| *port > 0)? })
        };
        // A number alone is a port whose host is missing.
        let alone = host(text).filter(|host| host.parse::<u32>().is_err());
        (alone.map(|host| Endpoint { host, port: DEFAULT_HTTP_PORT }).or_else(with_port)).ok_or(
            "expected a host and the port of its biha.http_listen, such as db1:8008 or [2001:db8::1]:8008",
        )
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_with_and_without_a_port() {
        for (text, expected) in [
            ("db1", "db1:8008"),
            (" pg-0.pg:80 ", "pg-0.pg:80"),
            ("192.0.2.1:1", "192.0.2.1:1"),
            ("2001:db8::1", "[2001:db8::1]:8008"),
            ("[2001:db8::1]:81", "[2001:db8::1]:81"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), expected);
        }
        for text in ["", "8008", ":8008", "*:8008", "db1:0", "db1:x", "db1 db2", "a\r\nb:1", "db1:8008/"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
