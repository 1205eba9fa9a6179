//! What libpq checks of a server's certificate itself, after OpenSSL has verified the chain.

use std::net::IpAddr;

use openssl::asn1::Asn1Object;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::x509::X509;
use x509_parser::signature_algorithm::RsaSsaPssParams;

/// Compares the host with the alternative names, and with the first Common Name if no alternative name is of the host's type
/// (`pgtls_verify_peer_name_matches_certificate_guts` in fe-secure-openssl.c).
pub fn is_for_host(certificate: &X509, host: &str) -> bool {
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let mut checks_common_name = true;
    for name in certificate.subject_alt_names().into_iter().flatten() {
        match (name.dnsname(), name.ipaddress()) {
            (Some(name), _) if matches_name(name, host) => return true,
            (_, Some(bytes)) if address.as_deref() == Some(bytes) => return true,
            (Some(_), _) => checks_common_name &= address.is_some(),
            (_, Some(_)) => checks_common_name &= address.is_none(),
            (None, None) => {}
        }
    }
    let common_name = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next();
    let common_name = common_name.and_then(|name| str::from_utf8(name.data().as_slice()).ok());
    checks_common_name && common_name.is_some_and(|name| matches_name(name, host))
}

/// A leading asterisk stands for exactly one label.
fn matches_name(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !domain.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

/// The certificate's hash for SCRAM's channel binding `tls-server-end-point` (RFC 5929), if its signature algorithm defines one.
pub fn end_point_hash(certificate: &X509) -> Option<Vec<u8>> {
    let digest = match signature_digest(certificate)? {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        other => MessageDigest::from_nid(other)?,
    };
    Some(certificate.digest(digest).ok()?.to_vec())
}

/// What OpenSSL's `X509_get_signature_info` returns, for which the crate has no function. RSA-PSS names its digest in a parameter.
fn signature_digest(certificate: &X509) -> Option<Nid> {
    let algorithm = certificate.signature_algorithm().object().nid();
    if algorithm != Nid::RSASSAPSS {
        return Some(algorithm.signature_algorithms()?.digest);
    }
    let der = certificate.to_der().ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
    let parameters = RsaSsaPssParams::try_from(parsed.signature_algorithm.parameters.as_ref()?).ok()?;
    Some(Asn1Object::from_str(&parameters.hash_algorithm_oid().to_id_string()).ok()?.nid())
}

/// Can bihactl verify a server with this certificate by channel binding? libpq then can, too.
pub fn supports_channel_binding(der: &[u8]) -> bool {
    X509::from_der(der).is_ok_and(|certificate| end_point_hash(&certificate).is_some())
}
