//! The certificates of the control channel.

use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};

use biha_core::Diagnostic;
use biha_io::TlsConfig;
use biha_io::secrets::STAGED_FILE;
use pgrx::GucSetting;

use crate::files::paths;
use crate::settings::guc;

/// Where the certificates are. Any thread may load them.
pub struct CertificateFiles {
    authority: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl CertificateFiles {
    /// The files that the settings name.
    pub fn configured() -> CertificateFiles {
        let path = |setting: &'static GucSetting<Option<CString>>| {
            setting.get().map(|path| path.to_string_lossy().into_owned()).unwrap_or_default().into()
        };
        CertificateFiles {
            authority: path(&guc::SSL_CA),
            certificate: path(&guc::SSL_CERTIFICATE),
            // The setting may still have its default value of version 0.7.0.
            key: Some(path(&guc::SSL_PRIVATE_KEY))
                .filter(|key: &PathBuf| *key != paths::former_place(paths::KEY))
                .unwrap_or_else(|| paths::KEY.into()),
        }
    }

    /// Whether these are the files that a rotation replaces.
    pub fn are_default(&self) -> bool {
        self.authority == Path::new(paths::CA)
            && [&self.certificate, &self.key].map(|path| path.as_os_str().as_encoded_bytes())
                == paths::TLS_FILES.map(CStr::to_bytes)
    }

    /// At a start there is no other certificate to keep, and the clock may not be set yet, so this ignores the validity period.
    pub fn load(&self) -> Result<TlsConfig, Diagnostic> {
        // A trial start of this release moves no file, and the running server may be of version 0.7.0.
        let key =
            if self.are_default() { paths::find_secret(Path::new(""), paths::KEY) } else { self.key.clone() };
        let load = || TlsConfig::load(&self.authority, &self.certificate, &key);
        let staged = Path::new(paths::DIR).join(STAGED_FILE);
        // While a rotation replaces them, the certificate and the key do not match. Both are in the staged file until they do.
        let loaded = match load() {
            Err(_) if self.are_default() => {
                TlsConfig::load(&self.authority, &staged, &staged).or_else(|_| load())
            }
            loaded => loaded,
        };
        loaded.map_err(Diagnostic::of)
    }

    /// As [`CertificateFiles::load`], but fails if the node's certificate is not valid at this time.
    pub fn load_valid(&self) -> Result<TlsConfig, Diagnostic> {
        let tls = self.load()?;
        tls.check_period().map_err(Diagnostic::of)?;
        Ok(tls)
    }
}
