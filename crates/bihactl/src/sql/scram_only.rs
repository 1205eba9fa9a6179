//! Keeps the members' password from leaving in clear text or as an MD5 hash.
//!
//! tokio-postgres answers whichever method a server requests, and has nothing like libpq's `require_auth`. So the stream refuses to send
//! any other answer than the first message of SCRAM.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsStream};

/// The type of all of a client's messages during authentication.
const PASSWORD_MESSAGE: u8 = b'p';
/// The length of a message's type and length.
const HEADER: usize = 5;

/// The server has asked for the password itself.
#[derive(Debug)]
pub struct NotScram;

impl fmt::Display for NotScram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server requests the members' password by another method than SCRAM")
    }
}

impl std::error::Error for NotScram {}

/// A stream that carries PostgreSQL's protocol.
pub struct ScramOnly<S> {
    stream: S,
    is_watching: bool,
    /// The hash of the server's certificate, if the authentication is to be bound to it.
    end_point: Option<Vec<u8>>,
}

impl<S> ScramOnly<S> {
    /// Unless `is_enforced`, this only passes everything on.
    pub fn new(stream: S, is_enforced: bool, end_point: Option<Vec<u8>>) -> Self {
        ScramOnly { stream, is_watching: is_enforced, end_point }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for ScramOnly<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ScramOnly<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ScramOnly<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // The library flushes each message of the login. The startup packet has no type, and begins with the high byte of its length.
        match bytes.first() {
            Some(0) | None => {}
            Some(&PASSWORD_MESSAGE) if self.is_watching && !begins_scram(bytes) => {
                return Poll::Ready(Err(io::Error::other(NotScram)));
            }
            Some(_) => self.is_watching = false,
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A password has no zero byte before its end, whereas the name of the mechanism is followed by data.
fn begins_scram(message: &[u8]) -> bool {
    let content = message.get(HEADER..).unwrap_or_default();
    [&b"SCRAM-SHA-256\0"[..], b"SCRAM-SHA-256-PLUS\0"]
        .iter()
        .any(|name| content.strip_prefix(*name).is_some_and(|data| !data.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use anyhow::Result;
    use tokio_postgres::{Config, NoTls};

    use super::*;

    /// What a server receives after it has requested this kind of authentication.
    #[allow(clippy::disallowed_methods, reason = "this process is no server")]
    fn answer_to(request: &[u8], is_enforced: bool) -> Result<Vec<u8>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let client = thread::spawn(move || -> Result<()> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
            runtime.block_on(async {
                let stream =
                    ScramOnly::new(tokio::net::TcpStream::connect(address).await?, is_enforced, None);
                Config::new().user("member").password("secret").connect_raw(stream, NoTls).await.map(drop)?;
                Ok(())
            })
        });
        let (mut server, _) = listener.accept()?;
        let mut length = [0; 4];
        server.read_exact(&mut length)?;
        server.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize - 4])?;
        server.write_all(&[b"R", &u32::try_from(request.len() + 4)?.to_be_bytes()[..], request].concat())?;
        server.shutdown(std::net::Shutdown::Write)?;
        let mut answer = Vec::new();
        server.read_to_end(&mut answer)?;
        assert!(client.join().is_ok_and(|login| login.is_err()));
        Ok(answer)
    }

    #[test]
    fn only_a_request_for_scram_is_answered() -> Result<()> {
        let (clear_text, md5, scram) = (b"\0\0\0\x03", b"\0\0\0\x05salt", b"\0\0\0\x0aSCRAM-SHA-256\0\0");
        assert!(answer_to(clear_text, false)?.ends_with(b"secret\0"));
        assert_eq!(answer_to(clear_text, true)?, b"");
        assert_eq!(answer_to(md5, true)?, b"");
        assert!(begins_scram(&answer_to(scram, true)?));
        Ok(())
    }
}
