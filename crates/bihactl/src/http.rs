//! The HTTP client of all commands: requests without a body, with or without TLS. The callers set the timeouts.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsConnector;

/// The limit of a head, a body or a line, in bytes. The largest cluster needs half of that.
const MAX_LENGTH: usize = 64 * 1024;
const MAX_FIELDS: usize = 100;
/// The first byte of a TLS alert, with which a node that requires HTTPS answers a plain request.
const TLS_ALERT: u8 = 0x15;

/// The kind of the error if a plain request has reached a server that requires HTTPS.
pub const REQUIRES_TLS: ErrorKind = ErrorKind::Unsupported;

/// The error for a response that no node would send.
pub fn not_a_node() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the response is not that of biha.http_listen")
}

/// A runtime without threads, for commands that are otherwise synchronous.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// A socket, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// How the end of a body is found.
#[derive(Clone, Copy, Debug)]
pub enum Framing {
    /// By `Content-Length`, so that the connection can be reused (HTTP/1.1).
    Length,
    /// By the end of the connection. Even a stream of events is then not chunked (HTTP/1.0).
    Close,
}

/// The beginning of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub status: u16,
    /// The server closes the connection after this response.
    pub is_last: bool,
    length: Option<usize>,
}

pub struct Connection(BufReader<Box<dyn Stream>>);

impl Connection {
    pub fn new(stream: impl Stream + 'static) -> Self {
        Connection(BufReader::new(Box::new(stream)))
    }

    /// Makes the TLS handshake, if there is a configuration.
    pub async fn open(socket: TcpStream, tls: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let Some(tls) = tls else { return Ok(Self::new(socket)) };
        let name = ServerName::from(socket.peer_addr()?.ip());
        let stream = TlsConnector::from(tls).connect(name, socket).await;
        stream
            .map(Self::new)
            .map_err(|error| io::Error::new(error.kind(), format!("the TLS handshake failed: {error}")))
    }

    pub async fn get(&mut self, host: &str, path: &str, framing: Framing) -> io::Result<Head> {
        self.request("GET", host, path, framing).await
    }

    /// Sends a request, and reads the response up to its body.
    pub async fn request(
        &mut self,
        method: &str,
        host: &str,
        path: &str,
        framing: Framing,
    ) -> io::Result<Head> {
        let version = match framing {
            Framing::Length => "1.1",
            Framing::Close => "1.0",
        };
        self.0
            .write_all(format!("{method} {path} HTTP/{version}\r\nHost: {host}\r\n\r\n").as_bytes())
            .await?;
        self.0.flush().await?;
        let mut bytes = Vec::new();
        while bytes.len() < MAX_LENGTH {
            let before = bytes.len();
            bytes.extend(self.0.fill_buf().await?);
            if let Some((head, length)) = parse_head(&bytes)? {
                self.0.consume(length - before);
                return Ok(head);
            }
            if bytes.len() == before {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.0.consume(bytes.len() - before);
        }
        Err(not_a_node())
    }

    /// Reads a body with [`Framing::Length`].
    pub async fn body(&mut self, head: Head) -> io::Result<Vec<u8>> {
        let mut body = vec![0; head.length.filter(|length| *length <= MAX_LENGTH).ok_or_else(not_a_node)?];
        self.0.read_exact(&mut body).await?;
        Ok(body)
    }

    /// The next line of a body with [`Framing::Close`], without its ending; `None` at the end.
    pub async fn line(&mut self) -> io::Result<Option<String>> {
        let mut line = String::new();
        match (&mut self.0).take(MAX_LENGTH as u64).read_line(&mut line).await? {
            0 => Ok(None),
            MAX_LENGTH => Err(not_a_node()),
            _ => Ok(Some(line.trim_end().to_owned())),
        }
    }

    /// Returns as soon as an idle connection is closed or fails.
    pub async fn closed(&mut self) {
        // The next request reports the cause.
        let _ = self.0.fill_buf().await;
    }
}

/// The head and its length; `None` if it is incomplete.
fn parse_head(bytes: &[u8]) -> io::Result<Option<(Head, usize)>> {
    if bytes.first() == Some(&TLS_ALERT) {
        return Err(io::Error::new(REQUIRES_TLS, "the node requires HTTPS"));
    }
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let mut response = httparse::Response::new(&mut fields);
    let httparse::Status::Complete(length) = response.parse(bytes).map_err(|_| not_a_node())? else {
        return Ok(None);
    };
    let field = |name| {
        str::from_utf8(response.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name))?.value)
            .ok()
    };
    let head = Head {
        status: response.code.ok_or_else(not_a_node)?,
        is_last: field("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")),
        length: field("content-length").and_then(|value| value.parse().ok()),
    };
    Ok(Some((head, length)))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// Reads a response that arrives in two pieces.
    fn fetch(response: &str, split: usize) -> io::Result<(u16, Vec<u8>)> {
        let [first, second] =
            [&response[..split], &response[split..]].map(|piece| Cursor::new(piece.to_owned()));
        let mut connection = Connection::new(tokio::io::join(first.chain(second), tokio::io::sink()));
        runtime()?.block_on(async {
            let head = connection.get("db1", "/", Framing::Length).await?;
            Ok((head.status, connection.body(head).await?))
        })
    }

    #[test]
    fn a_response_is_read_in_pieces_and_only_if_complete() {
        let response = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\n{}";
        for split in 0..response.len() {
            assert_eq!(fetch(response, split).expect("a response"), (503, b"{}".to_vec()));
            assert_eq!(
                fetch(&response[..split], 0).expect_err("incomplete").kind(),
                ErrorKind::UnexpectedEof
            );
        }
    }

    #[test]
    fn other_protocols_and_unbounded_responses_are_refused() {
        let kind = |response: &str| fetch(response, 0).expect_err(response).kind();
        assert_eq!(kind("\x15\x03\x03"), REQUIRES_TLS);
        let endless = format!("HTTP/1.1 200 {}", "x".repeat(2 * MAX_LENGTH));
        for response in [
            "SSH-2.0",
            "HTTP/1.1 x\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 99999\r\n\r\n",
            &endless,
        ] {
            assert_eq!(kind(response), ErrorKind::InvalidData);
        }
    }
}
