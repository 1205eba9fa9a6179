//! TLS 1.3. Both sides verify each other's certificate with the cluster's own certificate authority.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use biha_core::{ClusterId, NodeId};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use webpki::KeyUsage;

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read.
    #[error("could not read file \"{}\": {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// A text is not valid PEM, or contains something else.
    #[error("{what}: {why}")]
    Pem {
        /// Which of the three texts it is.
        what: &'static str,
        /// The reason.
        why: String,
    },
    /// The certificates and the key do not belong together.
    #[error("certificate cannot be used: {0}")]
    Tls(#[from] rustls::Error),
    /// The certificate of the authority cannot be used.
    #[error("certificate of the authority cannot be used: {0}")]
    Authority(String),
    /// The certificate belongs to another node.
    #[error("certificate is not valid for \"{0}\"")]
    Name(String),
    /// The other nodes would refuse the certificate at this time.
    #[error("certificate has expired, or is not valid yet")]
    Period,
}

/// Certificates that are ready for use. Cloning it is cheap.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    own: CertificateDer<'static>,
}

/// When the first certificate of a PEM text expires, in seconds since 1970.
pub fn certificate_end(pem: &[u8]) -> Result<Option<u64>, TlsError> {
    Ok(end_of(&certificates("certificate", pem)?[0]))
}

/// The library tells this only in its error for an expired certificate, so the certificate is verified for a time thousands
/// of years from now.
fn end_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    match first_error(certificate, UnixTime::since_unix_epoch(Duration::from_secs(1 << 40)))? {
        webpki::Error::CertExpired { not_after, .. } => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Verifies the certificate without any authority. The library checks the validity period before it looks for one.
fn first_error(certificate: &CertificateDer<'_>, time: UnixTime) -> Option<webpki::Error> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.verify_for_usage(&[], &[], &[], time, KeyUsage::client_auth(), None, None).err()
}

/// The DNS name that a node's certificate must have as subject alternative name.
pub fn certificate_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{node}.{cluster}.biha")
}

/// Does this certificate belong to that node? The TLS handshake has verified its chain already.
pub(super) fn is_certificate_of(certificate: &CertificateDer<'_>, cluster: ClusterId, node: NodeId) -> bool {
    let Ok(name) = ServerName::try_from(certificate_name(cluster, node)) else { return false };
    webpki::EndEntityCert::try_from(certificate)
        .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

impl TlsConfig {
    /// Reads PEM texts: the certificate of the cluster's authority, the node's certificate (if necessary with
    /// its chain up to the authority), and its private key.
    pub fn from_pem(authority: &[u8], certificate: &[u8], key: &[u8]) -> Result<TlsConfig, TlsError> {
        let mut roots = RootCertStore::empty();
        for root in certificates("certificate of the authority", authority)? {
            roots.add(root).map_err(|e| TlsError::Authority(e.to_string()))?;
        }
        let roots = Arc::new(roots);
        let chain = certificates("certificate", certificate)?;
        let own = chain[0].clone();
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|e| TlsError::Pem { what: "private key", why: e.to_string() })?;
        let provider = crate::crypto_provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(|e| TlsError::Authority(e.to_string()))?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        // Without resumption every connection proves its certificate, so a reloaded certificate counts at once.
        // Also, the accepting side would send session tickets that the other side does not expect.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        client.resumption = Resumption::disabled();
        Ok(TlsConfig { server: Arc::new(server), client: Arc::new(client), own })
    }

    /// Reads the files with the texts for [`TlsConfig::from_pem`].
    pub fn load(authority: &Path, certificate: &Path, key: &Path) -> Result<TlsConfig, TlsError> {
        let read = |path: &Path| {
            crate::read_user_file(path).map_err(|error| TlsError::Read { path: path.to_owned(), error })
        };
        TlsConfig::from_pem(&read(authority)?, &read(certificate)?, &read(key)?)
    }

    /// Checks that the certificate belongs to this node.
    pub fn check_name(&self, cluster: ClusterId, node: NodeId) -> Result<(), TlsError> {
        match is_certificate_of(&self.own, cluster, node) {
            true => Ok(()),
            false => Err(TlsError::Name(certificate_name(cluster, node))),
        }
    }

    /// Checks that the node's certificate is within its validity period now.
    pub fn check_period(&self) -> Result<(), TlsError> {
        match first_error(&self.own, UnixTime::now()) {
            Some(webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. }) => {
                Err(TlsError::Period)
            }
            _ => Ok(()),
        }
    }

    /// When the node's certificate expires, in seconds since 1970.
    pub fn ends(&self) -> Option<u64> {
        end_of(&self.own)
    }

    /// Begins a connection that admits any member.
    pub fn accept(&self) -> Result<rustls::Connection, rustls::Error> {
        Ok(ServerConnection::new(Arc::clone(&self.server))?.into())
    }

    /// Begins a connection to this member.
    pub fn connect(&self, cluster: ClusterId, node: NodeId) -> Result<rustls::Connection, rustls::Error> {
        let name = ServerName::try_from(certificate_name(cluster, node))
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        Ok(ClientConnection::new(Arc::clone(&self.client), name)?.into())
    }
}

/// Reads at least one certificate.
fn certificates(what: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let wrong = |why: String| TlsError::Pem { what, why };
    let list: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|e| wrong(e.to_string()))?;
    match list.is_empty() {
        true => Err(wrong("no certificate in it".to_owned())),
        false => Ok(list),
    }
}
