//! Verifies a server's certificate by libpq's rules.
//!
//! OpenSSL verifies the chain, because no other library accepts and rejects the same certificates as psql. libpq compares the host name
//! itself, and so does this module.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use openssl::ssl::{SslContext, SslFiletype, SslMethod};
use openssl::stack::Stack;
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::{X509VerifyFlags, X509VerifyParam};
use openssl::x509::{X509, X509PurposeId, X509StoreContext, X509StoreContextRef};
use ring::digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_parser::oid_registry as oid;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
use x509_parser::public_key::PublicKey;

/// The files against which a certificate is verified.
#[derive(Debug)]
pub struct Trust {
    /// `None` stands for the system's certificates.
    pub root_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
}

impl Trust {
    /// Sets OpenSSL up as `initialize_SSL` in fe-secure-openssl.c does.
    fn context(&self) -> Result<SslContext> {
        // The crate's functions panic for other paths.
        let path = |file: &PathBuf| {
            file.to_str()
                .map(str::to_owned)
                .with_context(|| format!("the name of \"{}\" is not in UTF-8", file.display()))
        };
        let mut context = SslContext::builder(SslMethod::tls_client())?;
        match self.root_file.as_ref().map(path).transpose()? {
            Some(file) => context
                .set_ca_file(&file)
                .map_err(|_| anyhow!("could not read \"{file}\" as certificates"))?,
            None => context.set_default_verify_paths()?,
        }
        // A handshake would pass on the purpose and the system's minimum strength of keys and signatures.
        let mut parameters = X509VerifyParam::new()?;
        parameters.set_purpose(X509PurposeId::SSL_SERVER)?;
        parameters.set_auth_level(
            SslContext::builder(SslMethod::tls_client())?.build().security_level().try_into()?,
        );
        let store = context.cert_store_mut();
        store.set_param(&parameters)?;
        if let Some(file) = self.crl_file.as_ref().map(path).transpose()? {
            let loaded = store.add_lookup(X509Lookup::file())?.load_crl_file(&file, SslFiletype::PEM);
            loaded.map_err(|_| anyhow!("could not read \"{file}\" as certificate revocation lists"))?;
            store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
        }
        Ok(context.build())
    }

    /// Checks that a chain of valid certificates leads from `leaf` to a root, and that `leaf` is for `host`, if one is given.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        host: Option<&str>,
    ) -> Result<()> {
        let mut chain = Stack::new()?;
        sent.iter().try_for_each(|der| chain.push(X509::from_der(der)?))?;
        let verify = |context: &mut X509StoreContextRef| Ok((context.verify_cert()?, context.error()));
        let (is_valid, reason) = X509StoreContext::new()?.init(
            self.context()?.cert_store(),
            &*X509::from_der(leaf)?,
            &chain,
            verify,
        )?;
        ensure!(is_valid, "{reason}");
        let Some(host) = host else { return Ok(()) };
        ensure!(
            is_for_host(&parse(leaf).context("it is malformed")?, host)?,
            "it does not match host name \"{host}\""
        );
        Ok(())
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// Compares the host with the alternative names, and with the first Common Name if no alternative name is of the host's type
/// (`pgtls_verify_peer_name_matches_certificate_guts` in fe-secure-openssl.c).
fn is_for_host(certificate: &X509Certificate<'_>, host: &str) -> Result<bool> {
    let address = host.parse().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let mut checks_common_name = true;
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
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = &self.trust {
            trust.verify(leaf, sent, self.host.as_deref()).map_err(|why| {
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
