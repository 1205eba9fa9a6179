//! Encrypted connections to servers, by the rules of libpq's `sslmode`.

mod options;
mod verify;

use std::future::Future;
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use anyhow::{Context, Result};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::SslMode as Negotiation;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_rustls::TlsConnector;

pub use self::options::{SslMode, TlsOptions};
pub use self::verify::supports_channel_binding;
use self::verify::{Verifier, end_point_hash};
use super::scram_only::ScramOnly;
use crate::ui;
use crate::unverified_tls::AnyCertificate;

/// One attempt to connect, with or without TLS.
#[derive(Clone)]
pub struct Tls {
    /// Whether the server is asked for TLS, and whether it may decline.
    pub negotiation: Negotiation,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    binds_channel: bool,
    /// See [`ScramOnly`].
    pub requires_scram: bool,
    /// Set when the server has agreed to use TLS.
    started: Arc<AtomicBool>,
}

impl Tls {
    /// The attempts to connect to `host`, in order. Each is made only if the server has rejected the previous one.
    pub fn attempts(options: &TlsOptions, host: &str) -> Result<Vec<Tls>> {
        if host.starts_with('/') || options.mode == SslMode::Disable {
            return Ok(vec![Tls::plain(host)?]);
        }
        let encrypted = |negotiation, identity| Tls::new(negotiation, options, host, identity);
        if options.mode >= SslMode::Require {
            return Ok(vec![encrypted(Negotiation::Require, options.identity()?)?]);
        }
        // TLS is optional, and the certificate may be meant for other servers. So it must not prevent a login that needs none.
        let identity = options.identity().unwrap_or_else(|error| {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| ui::warn(&format!("the client certificate is not used: {error:#}"), ""));
            None
        });
        let anonymous = identity.is_some().then(|| encrypted(Negotiation::Require, None));
        let attempts = match options.mode {
            SslMode::Allow => [Tls::plain(host), encrypted(Negotiation::Require, identity)],
            _ => [encrypted(Negotiation::Prefer, identity), Tls::plain(host)],
        };
        attempts.into_iter().chain(anonymous).collect()
    }

    /// The same for the members' role, whose password is proven only by SCRAM, and with channel binding if the server can.
    pub fn attempts_of_member(options: &TlsOptions, host: &str) -> Result<Vec<Tls>> {
        let mut attempts = Tls::attempts(options, host)?;
        for attempt in &mut attempts {
            (attempt.requires_scram, attempt.binds_channel) = (true, true);
            // The library would continue on its own stream if the server declined. The next attempt is without TLS.
            if attempt.negotiation == Negotiation::Prefer {
                attempt.negotiation = Negotiation::Require;
            }
        }
        Ok(attempts)
    }

    /// An attempt without TLS.
    pub fn plain(host: &str) -> Result<Tls> {
        Tls::new(Negotiation::Disable, &TlsOptions::default(), host, None)
    }

    fn new(
        negotiation: Negotiation,
        options: &TlsOptions,
        host: &str,
        identity: Option<CertifiedKey>,
    ) -> Result<Tls> {
        let provider = biha_io::crypto_provider();
        let mut versions = rustls::ALL_VERSIONS.to_vec();
        versions.retain(|version| !options.excluded_versions.contains(version));
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .context("the range of protocol versions includes neither TLSv1.2 nor TLSv1.3")?
            .dangerous();
        let builder = match options.trust()? {
            None if !options.requires_channel_binding => {
                builder.with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
            }
            trust => builder.with_custom_certificate_verifier(Arc::new(Verifier {
                trust,
                host: (options.mode == SslMode::VerifyFull).then(|| host.to_owned()),
                algorithms: provider.signature_verification_algorithms,
            })),
        };
        let config = match identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        // This name serves only for SNI, which rustls omits for an address.
        let name = ServerName::try_from(host.to_owned()).ok().filter(|_| !options.omits_sni);
        Ok(Tls {
            negotiation,
            config: Arc::new(config),
            name: name.unwrap_or(ServerName::IpAddress(Ipv4Addr::LOCALHOST.into())),
            binds_channel: options.requires_channel_binding,
            requires_scram: false,
            started: Arc::default(),
        })
    }

    /// Has the server agreed to use TLS?
    pub fn has_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }
}

impl<S: Transport> MakeTlsConnect<S> for Tls {
    type Stream = Protected;
    type TlsConnect = Tls;
    type Error = io::Error;

    fn make_tls_connect(&mut self, _host: &str) -> io::Result<Tls> {
        Ok(self.clone())
    }
}

impl<S: Transport> TlsConnect<S> for Tls {
    type Stream = Protected;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Protected>> + Send>>;

    /// Without TLS this only applies [`ScramOnly`], because the library gives no other access to its sockets.
    fn connect(self, stream: S) -> Self::Future {
        let is_plain = self.negotiation == Negotiation::Disable;
        self.started.store(!is_plain, Ordering::Relaxed);
        Box::pin(async move {
            let (stream, end_point): (Box<dyn Transport>, _) = if is_plain {
                (Box::new(stream), None)
            } else {
                let stream = TlsConnector::from(self.config).connect(self.name, stream).await?;
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let end_point = certificate.filter(|_| self.binds_channel).and_then(end_point_hash);
                (Box::new(stream), end_point)
            };
            Ok(ScramOnly::new(stream, self.requires_scram, end_point))
        })
    }
}

/// A socket, with or without TLS.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for S {}

type Protected = ScramOnly<Box<dyn Transport>>;
