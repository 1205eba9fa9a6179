//! HTTPS, with the certificate that the server shows its clients (`ssl_cert_file`, `ssl_key_file`).
//!
//! PostgreSQL uses OpenSSL, which takes more kinds of certificates and keys than rustls with ring. What rustls does not understand of a
//! certificate is only for the client to judge, so it is shown as it is. Keys of other kinds than ring's cannot be used.

use std::cell::RefCell;
use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::ring::{self, sign::any_supported_type};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsAcceptor;

use super::address::Complaint;

/// Where certificate and key are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificate, with those that lead to its authority.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// What changes with a file: its path, its number, and the time of its last change, be it only of a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stamp(PathBuf, Option<(u64, i64, i64)>);

impl Files {
    fn stamps(&self) -> [Stamp; 2] {
        [&self.certificate, &self.key].map(|path| {
            let found = fs::metadata(path).ok();
            Stamp(path.clone(), found.map(|file| (file.ino(), file.ctime(), file.ctime_nsec())))
        })
    }
}

/// The TLS configuration for new connections.
#[derive(Default)]
pub struct ReloadingAcceptor(RefCell<Option<TlsAcceptor>>);

impl ReloadingAcceptor {
    /// The present configuration; `None` as long as there is no usable certificate.
    pub fn acceptor(&self) -> Option<TlsAcceptor> {
        self.0.borrow().clone()
    }

    /// Reads the files now, and again if they have changed when the server has read its configuration. If that fails, the former
    /// certificate stays in use.
    pub async fn keep(&self, mut files: watch::Receiver<Files>, tell: impl Fn(Result<(), Complaint>)) {
        let mut last = None;
        loop {
            let now = files.borrow_and_update().clone();
            let before = last.clone();
            // The disk may hang, and this thread must keep answering.
            let read = spawn_blocking(move || {
                let found = now.stamps();
                // biha itself has the server read its configuration at each change of leader. That is no reason to complain again.
                (before.as_ref() != Some(&found)).then(|| (load(&now), found))
            });
            if let Ok(Some((loaded, found))) = read.await {
                last = Some(found);
                tell(loaded.map(|config| *self.0.borrow_mut() = Some(Arc::new(config).into())));
            }
            if files.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Reads a certificate with its key.
fn load(files: &Files) -> Result<ServerConfig, Complaint> {
    let complain = |path: &Path, why: &dyn fmt::Display, hint: &str| Complaint {
        text: format!("could not use \"{}\" for HTTPS (biha.http_ssl): {why}", path.display()),
        hint: hint.to_owned(),
    };
    let read = |path: &Path| fs::read(path).map_err(|error| complain(path, &error, CORRECTION_HINT));
    let chain = CertificateDer::pem_slice_iter(&read(&files.certificate)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| complain(&files.certificate, &error, CORRECTION_HINT))?;
    let Some(own) = chain.first() else {
        return Err(complain(&files.certificate, &"there is no certificate in it", CORRECTION_HINT));
    };
    let text = read(&files.key)?;
    if text.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
        return Err(complain(&files.key, &"the key has a passphrase", NO_PASSPHRASE));
    }
    let key = PrivateKeyDer::from_pem_slice(&text)
        .map_err(|error| complain(&files.key, &error, CORRECTION_HINT))?;
    let key = any_supported_type(&key)
        .map_err(|_| complain(&files.key, &"biha cannot use this kind of key", KINDS))?;
    if !belongs(key.as_ref(), own) {
        let why = format!("the certificate in \"{}\" does not match the key", files.certificate.display());
        return Err(complain(&files.key, &why, RENEWED));
    }
    let resolver = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map(|builder| builder.with_no_client_auth().with_cert_resolver(Arc::new(resolver)))
        .map_err(|error| complain(&files.certificate, &error, CORRECTION_HINT))
}

/// In each key with a passphrase, of the old format and of the new one.
const ENCRYPTED: &[u8] = b"ENCRYPTED";
const CORRECTION_HINT: &str =
    "These are the files of ssl_cert_file and ssl_key_file. Fix them and reload the configuration.";
const NO_PASSPHRASE: &str = "ssl_passphrase_command applies only to PostgreSQL. Store the key without a passphrase, readable \
     for the server's user only (openssl pkey -in KEY -out NEW), and reload the configuration.";
const KINDS: &str = "The key must be RSA with 2048 to 4096 bits, on curve P-256 or P-384, or Ed25519, although PostgreSQL \
     accepts other kinds. Create a new key and certificate, and reload the configuration.";
const RENEWED: &str = "If they are being renewed, reload the configuration when both files are there.";

/// Is the certificate of this key? rustls itself would look into the certificate for that, and understands version 3 only. The
/// commands in PostgreSQL's manual make version 1 with the OpenSSL of Debian 12.
fn belongs(key: &dyn SigningKey, certificate: &CertificateDer<'_>) -> bool {
    key.public_key()
        .is_none_or(|public| certificate.windows(public.len()).any(|part| part == public.as_ref()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::cell::Cell;
    use std::process::Command;
    use std::rc::Rc;

    use tokio::task::{spawn_local, yield_now};

    use super::*;
    use crate::web::server::block_on;

    #[test]
    fn the_same_files_are_complained_of_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("server.crt");
        fs::write(&path, "no certificate").unwrap();
        let (sender, complaints) = (
            watch::Sender::new(Files { certificate: path.clone(), key: path.clone() }),
            Rc::new(Cell::new(0)),
        );
        let (files, count) = (sender.subscribe(), Rc::clone(&complaints));
        block_on(async move {
            let keeper = spawn_local(async move {
                ReloadingAcceptor::default().keep(files, |_| count.set(count.get() + 1)).await;
            });
            while complaints.get() < 1 {
                yield_now().await;
            }
            sender.send_modify(|_| {});
            drop(sender);
            keeper.await.unwrap();
            assert_eq!(complaints.get(), 1);
        });
    }

    /// Makes a key and a certificate with OpenSSL, as users do, and loads them.
    fn made_by(script: &str) -> Result<ServerConfig, Complaint> {
        let directory = tempfile::tempdir().unwrap();
        let made = Command::new("sh").args(["-ec", script]).current_dir(&directory).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let path = |name| directory.path().join(name);
        load(&Files { certificate: path("server.crt"), key: path("server.key") })
    }

    const REQUEST: &str = "openssl req -new -nodes -subj /CN=db1 -keyout server.key -out server.csr";

    #[test]
    fn what_postgresql_takes_is_taken() {
        let version_1 = "openssl x509 -req -in server.csr -days 9 -signkey server.key -out server.crt";
        let signed = "openssl req -new -x509 -nodes -subj /CN=root -days 9 -keyout ca.key -out ca.crt
            openssl x509 -req -in server.csr -days 9 -CA ca.crt -CAkey ca.key -CAcreateserial -out own.crt
            cat own.crt ca.crt >server.crt";
        let curve = "openssl ecparam -name secp384r1 -genkey -out server.key
            openssl req -x509 -key server.key -subj /CN=db1 -days 9 -out server.crt";
        let edwards = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=db1 -days 9 -keyout server.key -out server.crt";
        for script in [&format!("{REQUEST}\n{version_1}"), &format!("{REQUEST}\n{signed}"), curve, edwards] {
            if let Err(complaint) = made_by(script) {
                panic!("{script}: {complaint:?}");
            }
        }
    }

    #[test]
    fn what_cannot_be_used_is_explained() {
        let certificate =
            "openssl req -x509 -newkey rsa:2048 -subj /CN=db1 -days 9 -keyout server.key -out server.crt";
        let curve = "openssl ecparam -name secp521r1 -genkey -out server.key
            openssl req -x509 -key server.key -subj /CN=db1 -days 9 -out server.crt";
        for (script, expected) in [
            (format!("{certificate} -passout pass:secret"), "the key has a passphrase"),
            (
                format!(
                    "{certificate} -passout pass:secret\nopenssl rsa -in server.key -passin pass:secret -aes128 \
                -passout pass:secret -traditional -out old.key && mv old.key server.key"
                ),
                "the key has a passphrase",
            ),
            (curve.to_owned(), "cannot use this kind of key"),
            (format!("{certificate} -nodes\nopenssl genrsa -out server.key 2048"), "does not match the key"),
            (format!("{certificate} -nodes\n: >server.crt"), "there is no certificate in it"),
            (format!("{certificate} -nodes\nrm server.key"), "No such file"),
        ] {
            let complaint = made_by(&script).unwrap_err();
            assert!(complaint.text.contains(expected), "{script}: {complaint:?}");
        }
    }
}
