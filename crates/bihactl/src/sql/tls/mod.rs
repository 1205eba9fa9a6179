//! Encrypted connections to servers, by the rules of libpq's `sslmode`.

mod options;
mod verify;

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use anyhow::Result;
use biha_core::Diagnostic;
use openssl::ssl::{ErrorCode, Ssl, SslContext, SslVerifyMode};
use openssl::x509::X509VerifyResult;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_openssl::SslStream;
use tokio_postgres::config::SslMode as Negotiation;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};

use self::options::Identity;
pub use self::options::{SslMode, TlsOptions};
pub use self::verify::supports_channel_binding;
use self::verify::{end_point_hash, is_for_host};
use super::scram_only::ScramOnly;
use crate::ui;

/// One attempt to connect, with or without TLS.
#[derive(Clone)]
pub struct Tls {
    /// Whether the server is asked for TLS, and whether it may decline.
    pub negotiation: Negotiation,
    /// `None` for an attempt without TLS.
    context: Option<SslContext>,
    /// The name for SNI.
    server_name: Option<String>,
    /// The host that the certificate must name.
    required_host: Option<String>,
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
            return Ok(vec![Tls::plain()]);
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
            SslMode::Allow => [Ok(Tls::plain()), encrypted(Negotiation::Require, identity)],
            _ => [encrypted(Negotiation::Prefer, identity), Ok(Tls::plain())],
        };
        // libpq, too, continues without TLS if it cannot set TLS up.
        attempts.into_iter().chain(anonymous).collect::<Result<_>>().or_else(|error| {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| ui::warn(&format!("TLS is not used: {error:#}"), ""));
            Ok(vec![Tls::plain()])
        })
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
    pub fn plain() -> Tls {
        Tls {
            negotiation: Negotiation::Disable,
            context: None,
            server_name: None,
            required_host: None,
            binds_channel: false,
            requires_scram: false,
            started: Arc::default(),
        }
    }

    fn new(
        negotiation: Negotiation,
        options: &TlsOptions,
        host: &str,
        identity: Option<Identity>,
    ) -> Result<Tls> {
        let sends_name = !options.omits_sni && host.parse::<IpAddr>().is_err();
        Ok(Tls {
            negotiation,
            context: Some(options.context(identity)?),
            server_name: sends_name.then(|| host.to_owned()),
            required_host: (options.mode == SslMode::VerifyFull).then(|| host.to_owned()),
            binds_channel: options.requires_channel_binding,
            ..Tls::plain()
        })
    }

    /// Makes the handshake, and returns the stream with the hash for channel binding.
    async fn handshake<S: Transport>(
        &self,
        context: &SslContext,
        stream: S,
    ) -> io::Result<(SslStream<S>, Option<Vec<u8>>)> {
        let rejected = |why: String| {
            io::Error::other(Diagnostic::new(format!("the server's certificate was rejected: {why}")))
        };
        let mut ssl = Ssl::new(context)?;
        if let Some(name) = &self.server_name {
            ssl.set_hostname(name)?;
        }
        let mut stream = SslStream::new(ssl, stream)?;
        if let Err(error) = Pin::new(&mut stream).connect().await {
            let verdict = stream.ssl().verify_result();
            if context.verify_mode() == SslVerifyMode::PEER && verdict != X509VerifyResult::OK {
                return Err(rejected(verdict.to_string()));
            }
            if error.io_error().is_none()
                && [ErrorCode::SYSCALL, ErrorCode::ZERO_RETURN].contains(&error.code())
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            return Err(error.into_io_error().unwrap_or_else(io::Error::other));
        }
        let certificate =
            stream.ssl().peer_certificate().ok_or_else(|| rejected("it is missing".to_owned()))?;
        if let Some(host) = &self.required_host
            && !is_for_host(&certificate, host)
        {
            return Err(rejected(format!("it does not match host name \"{host}\"")));
        }
        Ok((stream, end_point_hash(&certificate).filter(|_| self.binds_channel)))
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
        self.started.store(self.context.is_some(), Ordering::Relaxed);
        Box::pin(async move {
            let (stream, end_point): (Box<dyn Transport>, _) = match &self.context {
                None => (Box::new(stream), None),
                Some(context) => {
                    let (stream, end_point) = self.handshake(context, stream).await?;
                    (Box::new(stream), end_point)
                }
            };
            Ok(ScramOnly::new(stream, self.requires_scram, end_point))
        })
    }
}

/// Whether this cause of a failed connection is a failure of TLS, and not of the socket.
pub fn is_tls_error(cause: &(dyn std::error::Error + 'static)) -> bool {
    let inner = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    inner.is_some_and(|inner| inner.is::<openssl::ssl::Error>() || inner.is::<Diagnostic>())
}

/// A socket, with or without TLS.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for S {}

type Protected = ScramOnly<Box<dyn Transport>>;

#[cfg(test)]
mod tests;
