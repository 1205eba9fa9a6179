//! libpq's connection strings of keywords and values.

use crate::{Member, bare_host};

/// Encrypts a connection and verifies the server. With channel binding, the server proves that it has the password's verifier and is
/// the other end of this TLS session, so its certificate needs no authority. libpq then refuses every other authentication request,
/// and a login without one (`check_expected_areq` in fe-auth.c).
pub const ENCRYPTED_CONNINFO: &str = "sslmode=require channel_binding=require";

/// Quotes a value, so that it may have blanks, quotes and backslashes.
pub fn quote_conninfo_value(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// `host` and `port` of these members' servers. libpq tries them in this order.
pub fn conninfo_of_servers<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let (hosts, mut ports): (Vec<_>, Vec<_>) =
        members.into_iter().map(|member| (bare_host(&member.host), member.port.to_string())).unzip();
    // A single port counts for all hosts.
    if ports.iter().all(|port| *port == ports[0]) {
        ports.truncate(1);
    }
    let (hosts, ports) = (quote_conninfo_value(&hosts.join(",")), quote_conninfo_value(&ports.join(",")));
    format!("host={hosts} port={ports}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mode;

    fn member(host: &str, port: u16) -> Member {
        Member::new(host, port, port + 1, Mode::Regular)
    }

    #[test]
    fn servers_are_named_in_their_order() {
        let (a, b) = (member("a", 5432), member("[fd00::2]", 5432));
        assert_eq!(conninfo_of_servers([&b]), "host='fd00::2' port='5432'");
        assert_eq!(conninfo_of_servers([&b, &a]), "host='fd00::2,a' port='5432'");
        assert_eq!(conninfo_of_servers([&a, &member("c", 1)]), "host='a,c' port='5432,1'");
    }

    #[test]
    fn values_of_a_connection_string_are_quoted() {
        assert_eq!(quote_conninfo_value(r"a 'b' \c"), r"'a \'b\' \\c'");
    }
}
