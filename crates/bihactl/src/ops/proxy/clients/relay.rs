//! Copies bytes in both directions, each no faster than its reader.
//!
//! All connections of a thread share one buffer. A connection has memory of its own only for bytes that their reader has not taken yet.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::io::ioctl_fionread;
use rustix::net::{Shutdown, shutdown};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Bytes that are read at a time.
const BUFFER_SIZE: usize = 64 * 1024;
/// A server whose connection must end has sent everything when it has been quiet for this long.
const QUIET_TIME: Duration = Duration::from_millis(20);
/// How long the client of such a server may take to read the rest.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may take to close its side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_SIZE]);
}

/// Why relaying has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The server or the client has ended the connection.
    Closed,
    /// The proxy has ended it.
    Terminated,
}

/// Why one direction has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    EndOfInput,
    ReadFailed,
    WriteFailed,
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct Direction {
    /// Bytes that were read and could not be written at once.
    backlog: Vec<u8>,
    /// How many of them have been written since.
    written: usize,
    /// Whether anything was read since this was last reset.
    has_read: bool,
}

impl Direction {
    fn poll_copy(
        &mut self,
        context: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
    ) -> Poll<Stop> {
        loop {
            while self.written < self.backlog.len() {
                match ready!(Pin::new(&mut *to).poll_write(context, &self.backlog[self.written..])) {
                    Ok(count @ 1..) => self.written += count,
                    _ => return Poll::Ready(Stop::WriteFailed),
                }
            }
            (self.backlog, self.written) = (Vec::new(), 0);
            let step = BUFFER.with_borrow_mut(|buffer| self.poll_step(context, from, to, buffer));
            if let Err(stop) = ready!(step) {
                return Poll::Ready(stop);
            }
        }
    }

    /// Reads once, and writes as much of that as fits.
    fn poll_step(
        &mut self,
        context: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        buffer: &mut [u8],
    ) -> Poll<Result<(), Stop>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(from).poll_read(context, &mut buffer)).map_err(|_| Stop::ReadFailed)?;
        let bytes = buffer.filled();
        if bytes.is_empty() {
            return Poll::Ready(Err(Stop::EndOfInput));
        }
        self.has_read = true;
        let written = match Pin::new(to).poll_write(context, bytes) {
            Poll::Ready(written) => written.map_err(|_| Stop::WriteFailed)?,
            Poll::Pending => 0,
        };
        self.backlog.extend_from_slice(&bytes[written..]);
        Poll::Ready(Ok(()))
    }
}

/// Relays until the server closes its side, the client fails, or `must_end` completes. `unsent` is what was already read from the client.
pub async fn run(
    client: &mut TcpStream,
    mut server: TcpStream,
    unsent: Vec<u8>,
    must_end: impl Future<Output = ()>,
) -> End {
    let mut upstream = Some(Direction { backlog: unsent, ..Direction::default() });
    let mut downstream = Direction::default();
    let mut must_end = pin!(must_end);
    let end = poll_fn(|context| {
        // This comes first, because a busy connection uses up the task's budget.
        if must_end.as_mut().poll(context).is_ready() {
            return Poll::Ready(End::Terminated);
        }
        if downstream.poll_copy(context, &mut server, client).is_ready() {
            return Poll::Ready(End::Closed);
        }
        match upstream.as_mut().map(|upstream| upstream.poll_copy(context, client, &mut server)) {
            Some(Poll::Ready(Stop::ReadFailed)) => return Poll::Ready(End::Closed),
            // The server's last message, such as a FATAL error, must still reach the client.
            Some(Poll::Ready(Stop::EndOfInput | Stop::WriteFailed)) => {
                let _ = shutdown(&server, Shutdown::Write);
                upstream = None;
            }
            Some(Poll::Pending) | None => {}
        }
        Poll::Pending
    });
    let end = end.await;
    if end == End::Terminated {
        let _ = timeout(DRAIN_TIMEOUT, drain(&mut downstream, &mut server, client)).await;
    }
    end
}

/// Delivers what the server has already sent, which may be the acknowledgement of a commit.
async fn drain(downstream: &mut Direction, server: &mut TcpStream, client: &mut TcpStream) {
    while timeout(QUIET_TIME, poll_fn(|context| downstream.poll_copy(context, server, client))).await.is_err()
    {
        let has_read = std::mem::take(&mut downstream.has_read);
        if !has_read && downstream.backlog.is_empty() && !matches!(ioctl_fionread(&*server), Ok(1..)) {
            return;
        }
    }
}

/// Closes a client's connection. If any of its bytes were left unread, the kernel would reset the connection, and discard what the
/// client has not received yet.
pub async fn close(mut client: TcpStream) -> io::Result<()> {
    client.shutdown().await?;
    let mut discarded = vec![0; 4096];
    let discard = async { while matches!(client.read(&mut discarded).await, Ok(1..)) {} };
    Ok(timeout(LINGER_TIMEOUT, discard).await?)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    /// The client's and the server's end of a relayed connection.
    async fn relayed(unsent: &[u8]) -> (TcpStream, TcpStream) {
        let ((client, mut accepted), (server, session)) = (pair().await, pair().await);
        let unsent = unsent.to_vec();
        tokio::spawn(async move {
            run(&mut accepted, server, unsent, pending()).await;
            close(accepted).await
        });
        (client, session)
    }

    async fn rest(stream: &mut TcpStream) -> Vec<u8> {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn the_last_bytes_of_either_side_arrive_in_order() {
        let (mut client, mut session) = relayed(b"good").await;
        client.write_all(b"bye").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(rest(&mut session).await, b"goodbye");
        let long = (0..=250).collect::<Vec<u8>>().repeat(60_000);
        let sent = long.clone();
        tokio::spawn(async move { session.write_all(&sent).await });
        assert!(rest(&mut client).await == long);
    }

    #[tokio::test]
    async fn a_terminated_connection_delivers_what_the_server_has_sent_and_forwards_nothing_more() {
        let ((mut client, mut accepted), (server, mut session)) = (pair().await, pair().await);
        session.write_all(b"COMMIT").await.unwrap();
        client.write_all(b"INSERT").await.unwrap();
        server.readable().await.unwrap();
        assert_eq!(run(&mut accepted, server, Vec::new(), ready(())).await, End::Terminated);
        tokio::spawn(close(accepted));
        assert_eq!(rest(&mut client).await, b"COMMIT");
        assert_eq!(rest(&mut session).await, b"");
    }
}
