//! The certificate and the key for HTTPS. bihactl reads them as the server does, so that it knows beforehand what the server can use.
//!
//! PostgreSQL uses OpenSSL, which takes more kinds of certificates and keys than rustls with ring. What rustls does not understand of a
//! certificate is only for the client to judge, so it is shown as it is. Keys of other kinds than ring's cannot be used.

use std::fmt;
use std::path::{Path, PathBuf};

use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};

/// In each key with a passphrase, of the old format and of the new one.
const ENCRYPTED: &[u8] = b"ENCRYPTED";
const CORRECTION: &str = "Correct the file, or the setting that names it.";
const NO_PASSPHRASE: &str = "Store the key without a passphrase, readable for the server's user only (openssl pkey -in KEY -out NEW).";
const KINDS: &str = "The key must be RSA with 2048 to 4096 bits, on curve P-256 or P-384, or Ed25519. Create a new key and certificate.";
const RENEWED: &str = "If they are being renewed, wait until both files are there.";

/// Where certificate and key are. One file may contain both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificate, with those that lead to its authority.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// Why a file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unusable {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
    /// What to do.
    pub hint: &'static str,
}

impl Files {
    /// Reads the certificates with their key.
    pub fn load(&self) -> Result<CertifiedKey, Unusable> {
        let unusable = |path: &Path, reason: &dyn fmt::Display, hint| Unusable {
            path: path.to_owned(),
            reason: reason.to_string(),
            hint,
        };
        let read =
            |path: &Path| crate::read_user_file(path).map_err(|error| unusable(path, &error, CORRECTION));
        let chain = CertificateDer::pem_slice_iter(&read(&self.certificate)?)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| unusable(&self.certificate, &error, CORRECTION))?;
        let Some(own) = chain.first() else {
            return Err(unusable(&self.certificate, &"there is no certificate in it", CORRECTION));
        };
        let text = read(&self.key)?;
        if text.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
            return Err(unusable(&self.key, &"the key has a passphrase", NO_PASSPHRASE));
        }
        let key =
            PrivateKeyDer::from_pem_slice(&text).map_err(|error| unusable(&self.key, &error, CORRECTION))?;
        let key = any_supported_type(&key)
            .map_err(|_| unusable(&self.key, &"biha cannot use this kind of key", KINDS))?;
        if !belongs(key.as_ref(), own) {
            let reason =
                format!("the certificate in \"{}\" does not match the key", self.certificate.display());
            return Err(unusable(&self.key, &reason, RENEWED));
        }
        Ok(CertifiedKey::new(chain, key))
    }
}

/// Is the certificate of this key? rustls itself would look into the certificate for that, and understands version 3 only. The
/// commands in PostgreSQL's manual make version 1 with the OpenSSL of Debian 12.
fn belongs(key: &dyn SigningKey, certificate: &CertificateDer<'_>) -> bool {
    key.public_key()
        .is_none_or(|public| certificate.windows(public.len()).any(|part| part == public.as_ref()))
}
