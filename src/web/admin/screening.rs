//! The checks that precede a login: the transport, the origin, and the form of the credentials.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};

use super::reply::Reply;
use crate::web::connection::Peer;

/// Header fields that a browser adds to a page's requests, and that the page cannot remove.
const BROWSER_FIELDS: [&str; 3] = ["origin", "sec-fetch-site", "referer"];
/// PostgreSQL would truncate a longer name.
const MAX_ROLE_LENGTH: usize = 63;

/// This has no `Debug`, so that the password cannot get into a message.
pub struct Credentials {
    pub role: String,
    pub password: Vec<u8>,
}

/// Returns the credentials of a request that may proceed to the login.
pub fn admit(headers: &HeaderMap, peer: &Peer) -> Result<Credentials, Reply> {
    let forbidden = |why| Err(Reply::text(StatusCode::FORBIDDEN, why));
    if !peer.is_tls && !peer.address.is_loopback() {
        return forbidden("administration requires HTTPS (biha.http_ssl) or a loopback connection");
    }
    // A browser adds cached credentials to any site's form. The server's own origin is refused as well: the status page changes
    // nothing, and DNS rebinding makes a foreign page look like one of this server.
    if BROWSER_FIELDS.iter().any(|name| headers.contains_key(*name)) {
        return forbidden("administrative requests from web pages are refused");
    }
    let field = headers.get(AUTHORIZATION).ok_or_else(|| Reply::unauthorized("no auth header received"))?;
    field.to_str().ok().and_then(parse_basic).ok_or_else(|| Reply::unauthorized("not authenticated"))
}

/// Parses the value of an `Authorization` field (RFC 7617).
fn parse_basic(field: &str) -> Option<Credentials> {
    let (_, token) = field.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = STANDARD.decode(token.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let (role, password) = (str::from_utf8(&decoded[..colon]).ok()?, &decoded[colon + 1..]);
    let is_valid =
        (1..=MAX_ROLE_LENGTH).contains(&role.len()) && !password.is_empty() && !decoded.contains(&0);
    is_valid.then(|| Credentials { role: role.to_owned(), password: password.to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(credentials: &[u8]) -> Option<(String, Vec<u8>)> {
        parse_basic(&format!("bAsIc {}", STANDARD.encode(credentials)))
            .map(|found| (found.role, found.password))
    }

    #[test]
    fn a_password_may_contain_any_byte_but_nul() {
        assert_eq!(parse(b"b\xc3\xb6ss:a:b \xff"), Some(("böss".to_owned(), b"a:b \xff".to_vec())));
        let long = [&[b'x'; 64][..], b":secret"].concat();
        for wrong in [&b"boss"[..], b"boss:", b":secret", b"boss\0database\0x:secret", b"\xff:secret", &long]
        {
            assert_eq!(parse(wrong), None, "{wrong:?}");
        }
        assert!(parse_basic("Bearer Ym9zczp4").is_none() && parse_basic("Basic !").is_none());
    }
}
