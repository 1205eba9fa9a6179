//! GET requests to a node. They use HTTP/1.0, so a body is never chunked and ends with its connection.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use biha_io::routing::PERIOD_MS;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::command::integrate::proxy::endpoint::Endpoint;
use crate::command::integrate::proxy::resolver::Resolver;

/// A node that sends nothing for this long is not heard any more. That is shorter than the default election timeout.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(3 * PERIOD_MS);
/// Longest line, in bytes. The largest cluster needs half of that.
const MAX_LINE: u64 = 64 * 1024;
/// Largest number of header fields.
const MAX_FIELDS: usize = 100;
/// The first byte of a TLS alert, with which a node that requires HTTPS answers a plain request.
const TLS_ALERT: u8 = 0x15;

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Reads lines that are limited in length and time.
pub struct Lines(BufReader<Box<dyn Stream>>);

impl Lines {
    pub fn new(stream: Box<dyn Stream>) -> Self {
        Lines(BufReader::new(stream))
    }

    /// The next line without its ending; `None` at the end of the stream.
    pub async fn next(&mut self) -> io::Result<Option<String>> {
        let mut line = String::new();
        match timeout(SILENCE_TIMEOUT, (&mut self.0).take(MAX_LINE).read_line(&mut line)).await?? as u64 {
            0 => Ok(None),
            MAX_LINE => Err(not_a_node()),
            _ => Ok(Some(line.trim_end().to_owned())),
        }
    }
}

pub fn not_a_node() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the response is not that of biha.http_listen")
}

/// The HTTP server of a node.
pub struct Client {
    address: Endpoint,
    resolver: Arc<Resolver>,
    tls: TlsConnector,
    https_only: bool,
    uses_tls: bool,
}

impl Client {
    pub fn new(address: Endpoint, resolver: Arc<Resolver>, tls: Arc<ClientConfig>, https_only: bool) -> Self {
        Client { address, resolver, tls: tls.into(), https_only, uses_tls: https_only }
    }

    pub fn port(&self) -> u16 {
        self.address.port
    }

    /// Returns the status and the body. If the node has turned `biha.http_ssl` on or off, this request fails and the next one adapts.
    pub async fn get(&mut self, path: &str) -> io::Result<(u16, Lines)> {
        let mut lines = Lines::new(self.connect().await?);
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.address);
        let exchange = async {
            lines.0.write_all(request.as_bytes()).await?;
            lines.0.flush().await?;
            io::Result::Ok(lines.0.fill_buf().await?.first().copied())
        };
        if timeout(SILENCE_TIMEOUT, exchange).await?? == Some(TLS_ALERT) {
            self.uses_tls = true;
            return Err(io::Error::other("the node requires HTTPS"));
        }
        let first = lines.next().await?.ok_or_else(not_a_node)?;
        let status = first.strip_prefix("HTTP/1.").and_then(|rest| rest.split(' ').nth(1)?.parse().ok());
        let status = status.ok_or_else(not_a_node)?;
        for _ in 0..MAX_FIELDS {
            if lines.next().await?.ok_or_else(not_a_node)?.is_empty() {
                return Ok((status, lines));
            }
        }
        Err(not_a_node())
    }

    async fn connect(&mut self) -> io::Result<Box<dyn Stream>> {
        let socket = self.resolver.connect(&self.address).await?;
        socket.set_nodelay(true)?;
        if !self.uses_tls {
            return Ok(Box::new(socket));
        }
        let name = ServerName::from(socket.peer_addr()?.ip());
        match timeout(SILENCE_TIMEOUT, self.tls.connect(name, socket)).await? {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => {
                self.uses_tls = self.https_only;
                Err(io::Error::other(format!("the TLS handshake failed: {error}")))
            }
        }
    }
}
