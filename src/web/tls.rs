//! HTTPS, with a certificate that is read again when its files have changed.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use biha_io::https::{Files, Unusable};
use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsAcceptor;

use super::address::Complaint;

/// What changes with a file: its path, its number, and the time of its last change, be it only of a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stamp(PathBuf, Option<(u64, i64, i64)>);

fn stamps(files: &Files) -> [Stamp; 2] {
    [&files.certificate, &files.key].map(|path| {
        let found = fs::metadata(path).ok();
        Stamp(path.clone(), found.map(|file| (file.ino(), file.ctime(), file.ctime_nsec())))
    })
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
                let found = stamps(&now);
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
    let complain = |Unusable { path, reason, hint }| Complaint {
        text: format!("could not use \"{}\" for HTTPS (biha.http_ssl): {reason}", path.display()),
        hint: format!("{hint} Then reload the configuration."),
    };
    let resolver = SingleCertAndKey::from(files.load().map_err(complain)?);
    ServerConfig::builder_with_provider(biha_io::crypto_provider())
        .with_safe_default_protocol_versions()
        .map(|builder| builder.with_no_client_auth().with_cert_resolver(Arc::new(resolver)))
        .map_err(|error| Complaint {
            text: format!("could not set up HTTPS (biha.http_ssl): {error}"),
            hint: String::new(),
        })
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
        let combined = format!("{edwards}\ncat server.crt >>server.key\ncp server.key server.crt");
        for script in
            [&format!("{REQUEST}\n{version_1}"), &format!("{REQUEST}\n{signed}"), curve, edwards, &combined]
        {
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
