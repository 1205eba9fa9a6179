//! The HTTP client of all commands: requests without a body, with or without TLS. The callers set the timeouts.

use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_util::io::{InspectReader, StreamReader};

/// The limit of a head, a body or a line, in bytes. The largest cluster needs half of that.
const MAX_LENGTH: usize = 64 * 1024;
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

pub type Response = hyper::Response<Incoming>;

pub struct Connection {
    sender: SendRequest<String>,
    /// It ends with the connection.
    task: JoinHandle<hyper::Result<()>>,
    first_byte: Arc<OnceLock<u8>>,
}

impl Connection {
    pub async fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> io::Result<Self> {
        let first_byte = Arc::new(OnceLock::new());
        let seen = Arc::clone(&first_byte);
        let stream = InspectReader::new(stream, move |bytes| {
            if let Some(byte) = bytes.first() {
                seen.get_or_init(|| *byte);
            }
        });
        let handshake = http1::Builder::new().max_buf_size(MAX_LENGTH).handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await.map_err(explain)?;
        Ok(Connection { sender, task: tokio::spawn(connection), first_byte })
    }

    /// Makes the TLS handshake, if there is a configuration.
    pub async fn open(socket: TcpStream, tls: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let Some(tls) = tls else { return Self::new(socket).await };
        let name = ServerName::from(socket.peer_addr()?.ip());
        match TlsConnector::from(tls).connect(name, socket).await {
            Ok(stream) => Self::new(stream).await,
            Err(error) => Err(io::Error::new(error.kind(), format!("the TLS handshake failed: {error}"))),
        }
    }

    /// Sends a request, and reads the response up to its body.
    pub async fn request(&mut self, method: &str, host: &str, path: &str) -> io::Result<Response> {
        let request = Request::builder().method(method).uri(path).header(header::HOST, host);
        let request = request.body(String::new()).map_err(io::Error::other)?;
        self.sender.ready().await.map_err(explain)?;
        self.sender.send_request(request).await.map_err(|error| match self.first_byte.get() {
            Some(&TLS_ALERT) => io::Error::new(REQUIRES_TLS, "the node requires HTTPS"),
            _ => explain(error),
        })
    }

    /// Returns as soon as an idle connection is closed or fails. The next request reports the cause.
    pub async fn closed(&mut self) {
        if !self.task.is_finished() {
            let _ = (&mut self.task).await;
        }
    }
}

fn explain(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None if error.is_parse() => not_a_node(),
        None => ErrorKind::UnexpectedEof.into(),
    }
}

/// The whole body.
pub async fn body(response: Response) -> io::Result<Vec<u8>> {
    match Limited::new(response.into_body(), MAX_LENGTH).collect().await {
        Ok(body) => Ok(body.to_bytes().into()),
        Err(error) => Err(error.downcast().map_or_else(|_| not_a_node(), |error| explain(*error))),
    }
}

/// The body as it arrives.
pub fn stream(response: Response) -> impl AsyncBufRead + Unpin {
    StreamReader::new(response.into_body().map_err(explain).into_data_stream())
}

/// The next line, without its ending; `None` at the end.
pub async fn line(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<String>> {
    let mut line = String::new();
    match stream.take(MAX_LENGTH as u64).read_line(&mut line).await? {
        0 => Ok(None),
        MAX_LENGTH => Err(not_a_node()),
        _ => Ok(Some(line.trim_end().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn fetch(response: &str) -> io::Result<Vec<u8>> {
        let (near, mut far) = tokio::io::duplex(4 * MAX_LENGTH);
        let server = async {
            far.read_u8().await?;
            far.write_all(response.as_bytes()).await?;
            far.shutdown().await
        };
        let client = async { body(Connection::new(near).await?.request("GET", "db1", "/").await?).await };
        runtime()?.block_on(async { tokio::join!(server, client).1 })
    }

    #[test]
    fn other_protocols_and_unbounded_or_incomplete_responses_are_refused() {
        let complete = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
        assert_eq!(fetch(complete).expect("a response"), b"{}");
        let kind = |response: &str| fetch(response).expect_err("no response of a node").kind();
        assert_eq!(kind(&complete[..complete.len() - 1]), ErrorKind::UnexpectedEof);
        assert_eq!(kind("\x15\x03\x03"), REQUIRES_TLS);
        let endless = "x".repeat(2 * MAX_LENGTH);
        for response in
            ["SSH-2.0", &format!("HTTP/1.1 200 {endless}"), &format!("HTTP/1.1 200 OK\r\n\r\n{endless}")]
        {
            assert_eq!(kind(response), ErrorKind::InvalidData);
        }
    }
}
