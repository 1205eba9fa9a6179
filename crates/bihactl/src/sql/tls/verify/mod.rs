//! Verifies a server's certificate by libpq's rules.
//!
//! rustls's own verifier rejects what PostgreSQL's manual tells people to create: certificates of version 1, self-signed
//! certificates that serve as their own root, and host names in the Common Name.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use ring::digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use webpki::{
    CertRevocationList, EndEntityCert, ExpirationPolicy, KeyUsage, OwnedCertRevocationList,
    RawPublicKeyEntity, RevocationOptionsBuilder,
};
use x509_parser::oid_registry as oid;
use x509_parser::prelude::{
    ASN1Time, FromDer, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Version,
};
use x509_parser::public_key::PublicKey;

/// The most intermediate authorities between a certificate of version 1 and its root.
const MAX_INTERMEDIATES: u32 = 6;
const UNKNOWN_ISSUER: &str = "it is not signed by a valid authority of the root certificate file";

/// The contents of the root certificate file and of the certificate revocation list file.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    crls: Vec<CertRevocationList<'static>>,
}

impl Trust {
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        crls: &[CertificateRevocationListDer<'_>],
    ) -> Result<Trust> {
        let crls = crls.iter().map(|crl| OwnedCertRevocationList::from_der(crl).map(Into::into));
        let crls = crls.collect::<Result<_, _>>().map_err(|error| {
            anyhow!("the certificate revocation list is invalid, or not of version 2: {error}")
        })?;
        Ok(Trust { certificates, crls })
    }

    /// Checks that a chain of valid certificates leads from `leaf` to a root, and that `leaf` is for `host`, if one is given.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        host: Option<&str>,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<()> {
        let time = ASN1Time::from_timestamp(i64::try_from(now.as_secs())?)?;
        let certificate = parse(leaf).context("it is malformed")?;
        ensure!(certificate.validity().is_valid_at(time), "it has expired, or is not yet valid");
        let current = |der| parse(der).filter(|parsed| parsed.validity().is_valid_at(time));
        // As in OpenSSL, a chain ends only at a self-signed certificate of the file.
        let (roots, mut intermediates): (Vec<_>, Vec<_>) =
            self.certificates.iter().filter_map(current).partition(|c| c.subject() == c.issuer());
        intermediates.extend(sent.iter().filter_map(current));
        let is_root = roots.iter().any(|root| root.as_raw() == certificate.as_raw());
        if is_root || certificate.version() == X509Version::V1 {
            ensure!(
                self.crls.is_empty(),
                "bihactl cannot apply a revocation list to a certificate that is self-signed or of version 1"
            );
            ensure!(is_root || leads_to_root(&certificate, &intermediates, &roots), UNKNOWN_ISSUER);
        } else {
            self.verify_version_3(leaf, &intermediates, &roots, now, algorithms)?;
        }
        let Some(host) = host else { return Ok(()) };
        // webpki applies an authority's name constraints to the alternative names only.
        let is_constrained = |c: &X509Certificate<'_>| !matches!(c.name_constraints(), Ok(None));
        let mut issuers = roots.iter().filter(|root| is_related(root, &certificate, &intermediates));
        let trusts_common_name = !issuers.any(is_constrained) && !intermediates.iter().any(is_constrained);
        ensure!(
            is_for_host(&certificate, host, trusts_common_name)?,
            "it does not match host name \"{host}\""
        );
        Ok(())
    }

    fn verify_version_3(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[X509Certificate<'_>],
        roots: &[X509Certificate<'_>],
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<()> {
        let roots: Vec<CertificateDer<'_>> =
            roots.iter().filter(|root| is_root_authority(root)).map(|root| root.as_raw().into()).collect();
        let anchors: Vec<_> =
            roots.iter().filter_map(|root| webpki::anchor_from_trusted_cert(root).ok()).collect();
        let intermediates: Vec<CertificateDer<'_>> =
            intermediates.iter().map(|c| c.as_raw().into()).collect();
        let crls: Vec<_> = self.crls.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&crls).ok();
        let revocation = revocation.map(|b| b.with_expiration_policy(ExpirationPolicy::Enforce).build());
        let verified = EndEntityCert::try_from(leaf).and_then(|leaf| {
            let usage = KeyUsage::server_auth();
            leaf.verify_for_usage(algorithms.all, &anchors, &intermediates, now, usage, revocation, None)
                .map(drop)
        });
        match verified {
            Ok(()) => Ok(()),
            Err(webpki::Error::UnknownIssuer | webpki::Error::CaUsedAsEndEntity) => bail!(UNKNOWN_ISSUER),
            Err(webpki::Error::CertRevoked) => bail!("it is revoked"),
            Err(error) => bail!("{error}"),
        }
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// Could `root` be part of the chain of `leaf`?
fn is_related(
    root: &X509Certificate<'_>,
    leaf: &X509Certificate<'_>,
    intermediates: &[X509Certificate<'_>],
) -> bool {
    intermediates.iter().chain([leaf]).any(|signed| signed.issuer().as_raw() == root.subject().as_raw())
}

/// A root of version 1 has no extension that could mark it as an authority.
fn is_root_authority(root: &X509Certificate<'_>) -> bool {
    root.is_ca() || root.version() == X509Version::V1
}

/// Follows the signatures from a certificate of version 1, which webpki cannot read, to a root.
fn leads_to_root<'a>(
    leaf: &X509Certificate<'a>,
    intermediates: &[X509Certificate<'a>],
    roots: &[X509Certificate<'a>],
) -> bool {
    let mut signed = leaf;
    for depth in 0..=MAX_INTERMEDIATES {
        let has_signed = |issuer: &X509Certificate<'_>| {
            issuer.subject().as_raw() == signed.issuer().as_raw()
                && issuer.extensions().iter().all(|extension| permits_signing(extension, depth))
                && !is_signed_with_sha1(signed)
                && signed.verify_signature(Some(issuer.public_key())).is_ok()
        };
        if roots.iter().any(|root| is_root_authority(root) && has_signed(root)) {
            return true;
        }
        match intermediates.iter().find(|issuer| issuer.is_ca() && has_signed(issuer)) {
            Some(issuer) => signed = issuer,
            None => return false,
        }
    }
    false
}

/// Does this extension let its authority vouch for a server, through `depth` intermediate authorities? A restriction that is not
/// evaluated here forbids it.
fn permits_signing(extension: &X509Extension<'_>, depth: u32) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(basic) => {
            basic.path_len_constraint.is_none_or(|most| depth <= most)
        }
        ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
        ParsedExtension::ExtendedKeyUsage(usage) => usage.server_auth,
        ParsedExtension::NameConstraints(_) | ParsedExtension::ParseError { .. } => false,
        _ => !extension.critical,
    }
}

fn is_signed_with_sha1(certificate: &X509Certificate<'_>) -> bool {
    [oid::OID_PKCS1_SHA1WITHRSA, oid::OID_SHA1_WITH_RSA].contains(&certificate.signature_algorithm.algorithm)
}

/// Compares the host with the alternative names, and with the first Common Name if no alternative name is of the host's type
/// (`pgtls_verify_peer_name_matches_certificate_guts` in fe-secure-openssl.c).
fn is_for_host(certificate: &X509Certificate<'_>, host: &str, trusts_common_name: bool) -> Result<bool> {
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let mut checks_common_name = trusts_common_name;
    for name in certificate.subject_alternative_name()?.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::DNSName(name) if matches_name(name, host) => return Ok(true),
            GeneralName::IPAddress(bytes) if address.as_deref() == Some(bytes) => return Ok(true),
            GeneralName::DNSName(_) => checks_common_name &= address.is_some(),
            GeneralName::IPAddress(_) => checks_common_name &= address.is_none(),
            _ => {}
        }
    }
    let common_name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    Ok(checks_common_name && common_name.is_some_and(|name| matches_name(name, host)))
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
pub fn end_point_hash(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let certificate = parse(der)?;
    let hashes = [
        (oid::OID_PKCS1_SHA1WITHRSA, &digest::SHA256),
        (oid::OID_PKCS1_SHA256WITHRSA, &digest::SHA256),
        (oid::OID_SIG_ECDSA_WITH_SHA256, &digest::SHA256),
        (oid::OID_PKCS1_SHA384WITHRSA, &digest::SHA384),
        (oid::OID_SIG_ECDSA_WITH_SHA384, &digest::SHA384),
        (oid::OID_PKCS1_SHA512WITHRSA, &digest::SHA512),
        (oid::OID_SIG_ECDSA_WITH_SHA512, &digest::SHA512),
    ];
    let (_, hash) = hashes.iter().find(|(id, _)| *id == certificate.signature_algorithm.algorithm)?;
    Some(digest::digest(hash, der).as_ref().to_vec())
}

/// Can bihactl verify a server with this certificate by channel binding? libpq then can, too.
pub fn supports_channel_binding(der: &CertificateDer<'_>) -> bool {
    let has_supported_key = parse(der).is_some_and(|certificate| match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => (2048..=8192).contains(&key.key_size()),
        Ok(PublicKey::EC(_)) => {
            let curve =
                certificate.public_key().algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
            curve.is_some_and(|curve| [oid::OID_EC_P256, oid::OID_NIST_EC_P384].contains(&curve))
        }
        _ => false,
    });
    has_supported_key && end_point_hash(der).is_some()
}

/// Checks that the server has the key of its certificate, and verifies the certificate if there is a [`Trust`].
#[derive(Debug)]
pub struct Verifier {
    pub trust: Option<Trust>,
    /// The host that the certificate must name.
    pub host: Option<String>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = &self.trust {
            trust.verify(leaf, sent, self.host.as_deref(), now, &self.algorithms).map_err(|why| {
                let why: Box<dyn std::error::Error + Send + Sync> =
                    format!("the server's certificate was rejected: {why:#}").into();
                Error::Other(OtherError(Arc::from(why)))
            })?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2 a scheme does not name the curve, so it stands for several algorithms.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        match algorithms
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok())
        {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn public_key(der: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    Ok(parse(der).ok_or(CertificateError::BadEncoding)?.public_key().raw.to_vec().into())
}

#[cfg(test)]
mod tests;
