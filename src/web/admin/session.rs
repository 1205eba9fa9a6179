//! A client session on this server, with the credentials of an HTTP request. It uses no file and no environment variable.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config, NoTls};

use biha_core::Diagnostic;

use super::reply::Reply;
use super::screening::Credentials;
use crate::members::role::DATABASE;
use crate::pg::processes::postmaster;
use crate::web::facts::Facts;

/// How long the server may take to finish its last reply. A statement that has timed out is still running.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Session {
    pub client: Client,
    connection: JoinHandle<Result<(), tokio_postgres::Error>>,
}

impl Session {
    /// Ends the session with a Terminate message, without which the server would log a lost connection.
    pub async fn close(self) {
        drop(self.client);
        // The request has its outcome already.
        let _ = timeout(CLOSE_TIMEOUT, self.connection).await;
    }
}

/// Logs in. Fails unless the server has verified the password.
pub async fn open(facts: &Facts, credentials: &Credentials) -> Result<Session, Reply> {
    let mut config = Config::new();
    config.user(&credentials.role).password(&credentials.password).dbname(DATABASE);
    let options = biha_core::session_options(pgrx::pg_sys::PG_MAJORVERSION_NUM);
    config.application_name("biha http").options(&options).ssl_mode(SslMode::Disable);
    let stream = RequirePassword { stream: connect(facts).await?, beginning: Vec::new() };
    let (client, connection) = config.connect_raw(stream, NoTls).await.map_err(|error| refusal(&error))?;
    Ok(Session { client, connection: tokio::spawn(connection) })
}

async fn connect(facts: &Facts) -> Result<TcpStream, Reply> {
    let mut error = io::Error::other("listen_addresses has no address");
    for address in postmaster::own_addresses(&facts.listen_addresses, facts.port) {
        match connect_locally(address).await {
            Ok(stream) => return Ok(stream),
            Err(why) => error = why,
        }
    }
    Err(Reply::unavailable(format!("could not connect to the server: {error}")))
}

/// Binding to the server's address proves that it is this host's, so the password does not cross a network.
async fn connect_locally(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let mut local = address;
    local.set_port(0);
    socket.bind(local)?;
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

fn refusal(error: &tokio_postgres::Error) -> Reply {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    match error.as_db_error() {
        // The server's log has the reason, which is not for strangers.
        Some(report) if report.code().code().starts_with("28") => Reply::unauthorized("not authenticated"),
        Some(report) if report.code().code().starts_with("57") => Reply::unavailable(report.message()),
        Some(_) => Reply::of_error(error, &[]),
        None if cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied) => {
            Reply::unauthorized(
                Diagnostic::new("not authenticated: the server has not asked for the password").hint("The pg_hba.conf rule for this role, \
             database biha_db and the server's own address must use a password method, such as scram-sha-256."),
            )
        }
        None => Reply::unavailable(format!("could not log in: {error}")),
    }
}

/// A stream that fails if the server's first message is an authentication message other than a request for the password. With a
/// `trust` or `ident` rule for local connections, any remote caller could otherwise act as any role.
struct RequirePassword {
    stream: TcpStream,
    /// The first bytes from the server: a message's type and length, and the code of an authentication message.
    beginning: Vec<u8>,
}

const BEGINNING_LENGTH: usize = 9;

/// The codes are those of AuthenticationCleartextPassword, AuthenticationMD5Password and AuthenticationSASL.
fn may_continue(beginning: &[u8]) -> bool {
    beginning.len() < BEGINNING_LENGTH
        || matches!(beginning, [b'E', ..] | [b'R', _, _, _, _, 0, 0, 0, 3 | 5 | 10])
}

impl AsyncRead for RequirePassword {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let missing = BEGINNING_LENGTH - self.beginning.len();
        self.beginning.extend(buffer.filled()[start..].iter().take(missing));
        if may_continue(&self.beginning) {
            return Poll::Ready(Ok(()));
        }
        buffer.set_filled(start);
        Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()))
    }
}

impl AsyncWrite for RequirePassword {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
