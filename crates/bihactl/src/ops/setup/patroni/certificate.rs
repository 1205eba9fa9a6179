//! The certificate of Patroni's REST API, which biha serves from the same files.

use std::path;

use biha_io::https::Files;
use rustls::pki_types::CertificateDer;

use super::Patroni;
use super::config::text;
use crate::conf::BihaConf;
use crate::ui;

pub const CERTIFICATE_FILE: &str = "biha.http_ssl_cert_file";
pub const KEY_FILE: &str = "biha.http_ssl_key_file";

/// A server's certificate and its intermediate certificates. A root is omitted, because a client trusts only its own copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain(Vec<CertificateDer<'static>>);

impl Chain {
    pub fn new(certificates: &[CertificateDer<'static>]) -> Chain {
        let is_root = |certificate: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(certificate)
                .is_ok_and(|(_, parsed)| parsed.subject().as_raw() == parsed.issuer().as_raw())
        };
        let intermediates = certificates.iter().skip(1).filter(|certificate| !is_root(certificate));
        Chain(certificates.first().into_iter().chain(intermediates).cloned().collect())
    }

    /// Can every client that accepts `other` verify this chain?
    pub fn covers(&self, other: &Chain) -> bool {
        self.has_leaf_of(other) && other.0.iter().all(|certificate| self.0.contains(certificate))
    }

    pub fn has_leaf_of(&self, other: &Chain) -> bool {
        self.0.first() == other.0.first()
    }
}

impl Patroni {
    /// `certfile` and `keyfile` of the section `restapi` or `ctl`. Without a `keyfile`, the key is in the certificate's file.
    pub(super) fn certificate_files(&self, section: &str) -> Option<Files> {
        let path = |key: &str| {
            let named = text(&self.config.local[section][key]).filter(|name| !name.is_empty())?;
            // Links stay, because a renewal may point them to new files.
            match &self.daemon {
                Some(daemon) => Some(daemon.working_directory.join(named)),
                None => path::absolute(named).ok(),
            }
        };
        let certificate = path("certfile")?;
        Some(Files { key: path("keyfile").unwrap_or_else(|| certificate.clone()), certificate })
    }

    /// Replaces the settings for HTTPS, which a standby has inherited from the leader.
    pub(super) fn set_https(&self, conf: &mut BihaConf) {
        for name in ["biha.http_ssl", CERTIFICATE_FILE, KEY_FILE] {
            conf.unset(name);
        }
        let Some(files) = self.certificate_files("restapi") else { return };
        conf.set("biha.http_ssl", "on");
        // Otherwise the operator has accepted another certificate.
        if files.load().is_ok() {
            conf.set(CERTIFICATE_FILE, &files.certificate.to_string_lossy());
            if files.key != files.certificate {
                conf.set(KEY_FILE, &files.key.to_string_lossy());
            }
        }
    }
}

pub fn configured_files(conf: &BihaConf) -> Option<Files> {
    let certificate = conf.get(CERTIFICATE_FILE)?;
    Some(Files { certificate: certificate.into(), key: conf.get(KEY_FILE).unwrap_or(certificate).into() })
}

/// A node that is added later inherits the leader's paths. It would answer no health check if this host lacked the files.
pub fn forget_missing_certificate(conf: &mut BihaConf) {
    // A relative path leads into the data directory, which is copied.
    let files = configured_files(conf).filter(|files| files.certificate.is_absolute());
    if let Some(unusable) = files.and_then(|files| files.load().err()) {
        ui::warn(
            &format!(
                "HTTPS on this node will use the server's certificate, because \"{}\" cannot be used here: {}",
                unusable.path.display(),
                unusable.reason
            ),
            &format!(
                "If a load balancer verifies the certificate, set {CERTIFICATE_FILE} and {KEY_FILE} in postgresql.conf, and reload."
            ),
        );
        conf.unset(CERTIFICATE_FILE);
        conf.unset(KEY_FILE);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_added_node_keeps_the_paths_only_if_its_host_has_the_files() {
        let directory = tempfile::tempdir().unwrap();
        let (file, made) =
            (directory.path().join("api.pem"), rcgen::generate_simple_self_signed([]).unwrap());
        fs::write(&file, made.signing_key.serialize_pem() + &made.cert.pem()).unwrap();
        let mut conf = BihaConf::default();
        conf.set(CERTIFICATE_FILE, file.to_str().unwrap());
        forget_missing_certificate(&mut conf);
        assert_eq!(conf.get(CERTIFICATE_FILE), file.to_str());
        conf.set(KEY_FILE, directory.path().join("missing.key").to_str().unwrap());
        forget_missing_certificate(&mut conf);
        assert_eq!((conf.get(CERTIFICATE_FILE), conf.get(KEY_FILE)), (None, None));
    }
}
