//! Makes the running server begin or cease to offer TLS as the cluster's setting says, and load a new node certificate.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use biha_core::Encryption;

use crate::files::{fallback_conf, paths};
use crate::pg::intercept::server_tls;
use crate::pg::xlog;

/// The agent's regular check of the server's TLS.
#[derive(Default)]
pub struct TlsUpkeep {
    /// The certificate and the key at the last reload that this process has requested; `None` if the server does not use them.
    loaded: Option<[Option<Vec<u8>>; 2]>,
}

impl TlsUpkeep {
    /// Requests a reload if anything has changed. PostgreSQL keeps its certificate while the two files do not match, and the
    /// replacement of the second file causes another reload.
    pub fn maintain(&mut self, encryption: Encryption) {
        let has_changed = server_tls::set_wanted(encryption.is_offered());
        let read = || paths::TLS_FILES.map(|file| fs::read(OsStr::from_bytes(file.to_bytes())).ok());
        let files = server_tls::uses_substitutes().then(read);
        if has_changed || files != self.loaded {
            self.loaded = files;
            fallback_conf::update(true);
            xlog::signal_postmaster(libc::SIGHUP);
        }
    }
}
