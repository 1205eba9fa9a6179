//! The cluster's certificate authority and the nodes' certificates for the control channel.

use std::fmt;

use biha_core::{ClusterId, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};

use crate::certificate_name;

/// A certificate with its private key, both in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate. That of an authority may be followed by other authorities that are trusted.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

/// Shows no key.
impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Validity is wide on purpose: the cluster must not stop on a forgotten date, nor on a wrong clock. Members
/// are removed by the configuration, not by expiry.
fn params(name: String) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(2000, 1, 1);
    params.not_after = date_time_ymd(2200, 1, 1);
    params
}

/// Handshakes are part of a failover's pause, and are several times slower with rcgen's default curve, P-384.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Makes a new authority for a cluster.
pub fn authority(cluster: ClusterId) -> Result<Certificate, rcgen::Error> {
    let key = new_key()?;
    let mut params = params(authority_name(cluster));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key)?;
    Ok(Certificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// The number in the certificate of a server that is no member. Such a certificate opens no connection to a member.
pub const NO_MEMBER: NodeId = NodeId(0);

/// Makes a node's certificate, signed by the cluster's authority.
pub fn node(authority: &Certificate, cluster: ClusterId, node: NodeId) -> Result<Certificate, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate, KeyPair::from_pem(&authority.key)?)?;
    let key = new_key()?;
    let name = certificate_name(cluster, node);
    let mut params = params(name.clone());
    params.subject_alt_names = vec![rcgen::SanType::DnsName(name.try_into()?)];
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    if node != NO_MEMBER {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(Certificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn authority_name(cluster: ClusterId) -> String {
    format!("biha cluster {cluster}")
}

fn parse(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()
}

/// Whether [`authority`] has made this certificate for this cluster.
fn is_made_for(certificate: &CertificateDer<'_>, cluster: ClusterId) -> bool {
    webpki::anchor_from_trusted_cert(certificate)
        .is_ok_and(|anchor| anchor.subject.ends_with(authority_name(cluster).as_bytes()))
}

/// Whether [`authority`] has made all these certificates for this cluster, and the key belongs to the first.
pub fn is_own_authority(authority: &Certificate, cluster: ClusterId) -> bool {
    let certificates = parse(&authority.certificate);
    let first = certificates.first().and_then(|first| webpki::anchor_from_trusted_cert(first).ok());
    let (Some(first), Ok(key)) = (first, KeyPair::from_pem(&authority.key)) else { return false };
    first.subject_public_key_info.ends_with(key.public_key_raw())
        && certificates.iter().all(|certificate| is_made_for(certificate, cluster))
}

/// Whether a node's certificate is valid now under one of these authorities.
pub fn is_issued_by(certificate: &str, authorities: &str) -> bool {
    let (chain, authorities) = (parse(certificate), parse(authorities));
    let anchors: Vec<_> = authorities.iter().flat_map(webpki::anchor_from_trusted_cert).collect();
    let algorithms = crate::crypto_provider().signature_verification_algorithms.all;
    let usage = webpki::KeyUsage::client_auth();
    chain.first().and_then(|own| webpki::EndEntityCert::try_from(own).ok()).is_some_and(|own| {
        own.verify_for_usage(algorithms, &anchors, &chain[1..], UnixTime::now(), usage, None, None).is_ok()
    })
}

/// Whether a node that has the authorities `known` would lack the one with which the cluster signs, or trust one that the cluster has
/// dropped. Authorities that an operator has supplied are not judged.
pub fn are_outdated(known: &str, current: &str, cluster: ClusterId) -> bool {
    let (known, current) = (parse(known), parse(current));
    current.iter().all(|authority| is_made_for(authority, cluster))
        && current.first().is_some_and(|signer| {
            !known.contains(signer) || known.iter().any(|authority| !current.contains(authority))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TlsConfig;

    #[test]
    fn a_node_certificate_is_made_from_the_authority_in_pem() {
        let cluster = ClusterId(0xabc);
        let ca = authority(cluster).expect("authority");
        let one = node(&ca, cluster, NodeId(1)).expect("node");
        assert!(one.certificate.starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(one.key.starts_with("-----BEGIN PRIVATE KEY-----"));
        assert_ne!(one.key, ca.key);
        let tls =
            TlsConfig::from_pem(ca.certificate.as_bytes(), one.certificate.as_bytes(), one.key.as_bytes());
        let tls = tls.expect("the control channel takes them");
        assert!(tls.check_name(cluster, NodeId(1)).is_ok());
        assert!(tls.check_name(cluster, NodeId(2)).is_err());
        assert!(tls.check_name(ClusterId(1), NodeId(1)).is_err());
    }

    #[test]
    fn all_keys_are_on_the_curve_p256() {
        let ca = authority(ClusterId(1)).expect("authority");
        let one = node(&ca, ClusterId(1), NodeId(1)).expect("node");
        for key in [ca.key, one.key] {
            assert_eq!(KeyPair::from_pem(&key).expect("key").algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }

    #[test]
    fn a_key_that_is_not_one_is_refused() {
        let mut ca = authority(ClusterId(1)).expect("authority");
        ca.key = "nonsense".to_owned();
        assert!(node(&ca, ClusterId(1), NodeId(1)).is_err());
    }
}
