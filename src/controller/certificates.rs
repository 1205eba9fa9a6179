//! Reads the control channel's certificates again when the server reads its configuration files.

use biha_core::Diagnostic;
use biha_io::TlsConfig;
use pgrx::warning;

use super::Controller;
use crate::board::counts;
use crate::files::certificates::CertificateFiles;
use crate::pg::processes::worker::ThreadJob;
use crate::settings::guc;
use crate::settings::log_level::CHANNEL;

/// The certificates that are being read. A thread reads them: this node's disk may hang, and then the controller must
/// still be able to hand over.
#[derive(Default)]
pub struct Certificates {
    reading: Option<ThreadJob<Result<TlsConfig, Diagnostic>>>,
    /// Another reload has come during that read, so the files may have changed since.
    is_outdated: bool,
    /// When the certificate in use expires, in seconds since 1970.
    ends: Option<u64>,
    /// The last failure. The configuration files are read again at each change of leader, and it is told only once.
    failure: Option<String>,
}

impl Certificates {
    /// Those with which the controller has started.
    pub fn in_use(tls: Option<&TlsConfig>) -> Self {
        Certificates { ends: tls.and_then(TlsConfig::ends), ..Certificates::default() }
    }
}

impl Controller {
    /// Begins to read the certificates again. New connections use them once they are read.
    pub(super) fn reread_certificates(&mut self) {
        self.certificates.is_outdated = self.certificates.reading.is_some();
        if !guc::USE_SSL.get() || self.certificates.is_outdated {
            return;
        }
        let files = CertificateFiles::configured();
        match ThreadJob::start("biha certificates", move || files.load_valid()) {
            Ok(job) => self.certificates.reading = Some(job),
            Err(error) => warning!("could not read biha's certificates again: {error}"),
        }
    }

    /// Uses the certificates if they have been read.
    pub(super) fn take_certificates(&mut self) {
        let Some(read) = self.certificates.reading.as_mut().and_then(ThreadJob::take_result) else {
            return;
        };
        self.use_certificates(read);
        if self.certificates.is_outdated {
            self.reread_certificates();
        }
    }

    /// Uses these certificates for new connections, and returns whether that was possible. Older ones that are being read are discarded.
    pub(super) fn use_certificates(&mut self, read: Result<TlsConfig, Diagnostic>) -> bool {
        self.certificates.reading = None;
        let taken = read.and_then(|tls| {
            let ends = tls.ends();
            self.network.reload_tls(Some(tls)).map_err(Diagnostic::of)?;
            Ok(ends)
        });
        match taken {
            Ok(ends) => {
                if self.certificates.ends != ends {
                    CHANNEL.log("biha: new connections use the new certificate");
                }
                counts::note_certificate(ends.unwrap_or(0));
                self.certificates.ends = ends;
                self.certificates.failure = None;
            }
            Err(why) => {
                if self.certificates.failure.as_ref() != Some(&why.message) {
                    warning!(
                        "biha's certificates cannot be used, and the previous certificates stay in use: {why}"
                    );
                }
                self.certificates.failure = Some(why.to_string());
            }
        }
        self.certificates.failure.is_none()
    }
}
