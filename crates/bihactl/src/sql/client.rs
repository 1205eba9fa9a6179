//! A connection on which each answer has a timeout unless the caller removes it, and on which a signal to bihactl ends the wait.

use std::fmt;
use std::future::{Future, poll_fn};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time;
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Connection, NoTls};
use tokio_postgres::{Row, SimpleQueryMessage};

use super::scram_only::ScramOnly;
use super::tls::Tls;
use crate::{interrupt, report, ui};

/// How long an answer may take unless [`Client::set_timeout`] says otherwise.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The server itself cancels a statement that takes too long. If it has not answered this much later, it is dead or
/// frozen.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Timeout for telling the server to cancel a statement.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for ending a session.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How soon a signal is noticed.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Why there is no answer.
#[derive(Debug)]
pub enum SqlError {
    /// An error of the server, or of the connection to it.
    Server(tokio_postgres::Error),
    /// No answer came within this time.
    Silent(Duration),
    /// bihactl was told to end.
    Interrupted,
}

impl SqlError {
    /// The server's error, if it is one.
    pub fn as_db_error(&self) -> Option<&DbError> {
        match self {
            SqlError::Server(error) => error.as_db_error(),
            _ => None,
        }
    }

    /// The SQLSTATE of a server's error.
    pub fn code(&self) -> Option<&SqlState> {
        self.as_db_error().map(DbError::code)
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SqlError::Server(error) => error.fmt(f),
            SqlError::Silent(timeout) => write!(f, "the server has not answered for {} s", timeout.as_secs()),
            SqlError::Interrupted => f.write_str("interrupted"),
        }
    }
}

impl std::error::Error for SqlError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            SqlError::Server(error) => error.source(),
            _ => None,
        }
    }
}

impl From<tokio_postgres::Error> for SqlError {
    fn from(error: tokio_postgres::Error) -> SqlError {
        SqlError::Server(error)
    }
}

/// The server's notices on one connection.
#[derive(Default)]
struct Notices {
    /// Notices are discarded while there is no handler.
    handler: Option<NoticeHandler>,
    last_at: Option<Instant>,
}

type NoticeHandler = Box<dyn FnMut(&DbError) + Send>;

fn lock(notices: &Mutex<Notices>) -> MutexGuard<'_, Notices> {
    notices.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs requests. When it is dropped it does not wait for the lookup of a name that hangs.
struct Waiter {
    runtime: Option<Runtime>,
    /// The task that serves the connection, unless the server has failed to answer.
    connection: Option<JoinHandle<()>>,
    notices: Arc<Mutex<Notices>>,
}

impl Waiter {
    fn new() -> std::io::Result<Waiter> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Waiter { runtime: Some(runtime), connection: None, notices: Arc::default() })
    }

    /// The outcome of `work`, unless the timeout or a signal comes first. Each notice shows that the server works, and restarts the
    /// timeout.
    fn wait<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, SqlError> {
        let Some(runtime) = &self.runtime else { return Err(SqlError::Silent(timeout)) };
        runtime.block_on(async {
            let start = Instant::now();
            let mut work = std::pin::pin!(work);
            let silent_since = || lock(&self.notices).last_at.map_or(start, |notice| notice.max(start));
            while silent_since().elapsed() < timeout {
                if interrupt::requested() {
                    return Err(SqlError::Interrupted);
                }
                if let Ok(done) = time::timeout(SIGNAL_CHECK_INTERVAL, &mut work).await {
                    return done.map_err(SqlError::Server);
                }
            }
            Err(SqlError::Silent(timeout))
        })
    }

    /// Has the connection work for its client. Returns that client, the server's major version, and whether the role is a superuser.
    fn keep<S, T>(
        &mut self,
        client: tokio_postgres::Client,
        mut connection: Connection<S, T>,
    ) -> (tokio_postgres::Client, u32, bool)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let version = connection.parameter("server_version").unwrap_or_default();
        let major = version
            .split(|c: char| !c.is_ascii_digit())
            .next()
            .and_then(|digits| digits.parse().ok())
            .unwrap_or(0);
        let is_superuser = connection.parameter("is_superuser") == Some("on");
        if let Some(runtime) = &self.runtime {
            let notices = Arc::clone(&self.notices);
            // An error of the connection also fails the next request, and is reported there.
            let task = runtime.spawn(async move {
                while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                    let AsyncMessage::Notice(notice) = message else { continue };
                    let mut notices = lock(&notices);
                    notices.last_at = Some(Instant::now());
                    if let Some(handle) = &mut notices.handler {
                        handle(&notice);
                    }
                }
            });
            self.connection = Some(task);
        }
        (client, major, is_superuser)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        // The client has been dropped, so the task reads the last answers and sends Terminate. If the socket were closed with unread data,
        // the server would log a reset.
        if let Some(connection) = self.connection.take() {
            runtime.block_on(async { drop(time::timeout(CLOSE_TIMEOUT, connection).await) });
        }
        runtime.shutdown_background();
    }
}

/// A connection to a server.
pub struct Client {
    /// `None` once an answer is no longer waited for. If it came later, it would be taken for the answer to the next
    /// request.
    client: Option<tokio_postgres::Client>,
    /// A cancel request is protected like the connection.
    tls: Tls,
    /// The Unix socket, if the library has not opened it.
    socket: Option<PathBuf>,
    /// It is dropped after `client`.
    waiter: Waiter,
    timeout: Duration,
    /// The server's major version; 0 if it is unknown.
    major: u32,
    has_missed_answer: bool,
}

type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

impl Client {
    /// Connects; all of it, with the lookup of names and the password, must be done within `timeout`.
    pub(super) fn connect(
        mut config: tokio_postgres::Config,
        tls: Tls,
        timeout: Duration,
    ) -> Result<Client, SqlError> {
        let mut waiter = Waiter::new().map_err(|_| SqlError::Silent(timeout))?;
        let socket = unix_socket(&config).filter(|_| tls.requires_scram);
        let open_socket = socket.as_ref().and_then(|path| {
            waiter.wait(timeout, async { Ok(UnixStream::connect(path).await.ok()) }).ok().flatten()
        });
        let (client, major, is_superuser) = match open_socket {
            Some(stream) => {
                let login = config.connect_raw(ScramOnly::new(stream, true, None), NoTls);
                let (client, connection) = waiter.wait(timeout, login)?;
                waiter.keep(client, connection)
            }
            // For a socket that could not be opened, the library reports the cause.
            None => {
                if socket.is_some() {
                    config.channel_binding(ChannelBinding::Require);
                }
                match tls.negotiation {
                    // The library then hands its socket to `tls` without asking the server for TLS.
                    SslMode::Disable if tls.requires_scram && socket.is_none() => {
                        config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct)
                    }
                    negotiation => config.ssl_mode(negotiation),
                };
                let (client, connection) = waiter.wait(timeout, config.connect(tls.clone()))?;
                waiter.keep(client, connection)
            }
        };
        let mut client =
            Client { client: Some(client), tls, socket, waiter, timeout, major, has_missed_answer: false };
        let settings = client
            .session_settings()
            .filter(|(name, _)| is_superuser || *name != biha_core::PRIVILEGED_SETTING)
            .chain([("default_transaction_deferrable", "off"), ("client_min_messages", "warning")]);
        client.batch_execute(
            &settings.map(|(name, value)| format!("SET {name} = '{value}';")).collect::<String>(),
        )?;
        client.set_timeout(STATEMENT_TIMEOUT)?;
        Ok(client)
    }

    /// [`biha_core::session_settings`] for this server.
    pub fn session_settings(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        biha_core::session_settings(self.major)
    }

    /// Limits the time of each statement from now on. The server cancels it then, and if no answer comes the
    /// connection is closed.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<(), SqlError> {
        self.batch_execute(&format!("SET statement_timeout = {}", timeout.as_millis()))?;
        self.timeout = timeout + GRACE_PERIOD;
        Ok(())
    }

    /// Runs requests that may take any time, as long as the server reports their progress within the present timeout.
    pub fn while_progressing<T>(&mut self, requests: impl FnOnce(&mut Client) -> T) -> Result<T, SqlError> {
        self.batch_execute("SET statement_timeout = 0")?;
        let result = requests(self);
        self.set_timeout(self.timeout.saturating_sub(GRACE_PERIOD))?;
        Ok(result)
    }

    /// Lets statements take any time. TCP keepalives still detect a lost server, and the server ends a statement whose client was killed.
    pub fn remove_timeouts(&mut self) -> Result<(), SqlError> {
        self.batch_execute("SET statement_timeout = 0; SET client_connection_check_interval = '1s'")?;
        self.timeout = Duration::MAX;
        Ok(())
    }

    /// Passes the server's notices to `handle` while a request waits. A connection keeps its first handler.
    pub fn on_notice(&mut self, handle: impl FnMut(&DbError) + Send + 'static) -> Result<(), SqlError> {
        lock(&self.waiter.notices).handler.get_or_insert_with(|| Box::new(handle));
        self.batch_execute("SET client_min_messages = notice")
    }

    /// Prints the notices with which a node reports the progress of long scans.
    pub fn show_progress_of(&mut self, node: i32) -> Result<(), SqlError> {
        self.on_notice(move |notice| {
            if notice.parsed_severity() == Some(Severity::Notice) {
                ui::say(&format!("node {node}: {}", notice.message()));
            }
        })
    }

    /// Closes the connection from now on if an answer takes longer. Unlike [`Client::set_timeout`], this needs nothing from the server.
    pub fn give_up_after(mut self, timeout: Duration) -> Client {
        self.timeout = timeout;
        self
    }

    /// Has the connection ended, as far as is known? A firewall that forgot it does not say so.
    pub fn is_closed(&self) -> bool {
        self.client.as_ref().is_none_or(tokio_postgres::Client::is_closed)
    }

    /// Whether a request on this connection has timed out, has met a fault of the server, or has lost the connection.
    pub fn has_missed_answer(&self) -> bool {
        self.has_missed_answer || self.is_closed()
    }

    /// Runs a query, and gives its rows.
    pub fn query(&mut self, query: &str, params: Params<'_>) -> Result<Vec<Row>, SqlError> {
        self.request(async |client| client.query(query, params).await)
    }

    /// Runs a query that must give exactly one row.
    pub fn query_one(&mut self, query: &str, params: Params<'_>) -> Result<Row, SqlError> {
        self.request(async |client| client.query_one(query, params).await)
    }

    /// Runs a query that gives one row or none.
    pub fn query_opt(&mut self, query: &str, params: Params<'_>) -> Result<Option<Row>, SqlError> {
        self.request(async |client| client.query_opt(query, params).await)
    }

    /// Runs a statement, and gives the number of rows that it changed.
    pub fn execute(&mut self, query: &str, params: Params<'_>) -> Result<u64, SqlError> {
        self.request(async |client| client.execute(query, params).await)
    }

    /// Runs a statement that changes the cluster, and records the change unless the server has refused it.
    pub fn change(&mut self, query: &str, params: Params<'_>) -> Result<u64, SqlError> {
        record_change(self.execute(query, params))
    }

    /// As [`Client::change`], and gives the statement's rows.
    pub fn query_change(&mut self, query: &str, params: Params<'_>) -> Result<Vec<Row>, SqlError> {
        record_change(self.query(query, params))
    }

    /// Runs statements without parameters.
    pub fn batch_execute(&mut self, statements: &str) -> Result<(), SqlError> {
        self.request(async |client| client.batch_execute(statements).await)
    }

    /// Runs statements without parameters; values come as text.
    pub fn simple_query(&mut self, statements: &str) -> Result<Vec<SimpleQueryMessage>, SqlError> {
        self.request(async |client| client.simple_query(statements).await)
    }

    fn request<T>(
        &mut self,
        send: impl AsyncFnOnce(&tokio_postgres::Client) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, SqlError> {
        let Some(client) = &self.client else { return Err(SqlError::Silent(self.timeout)) };
        let answer = self.waiter.wait(self.timeout, send(client));
        // Conflicts, missing resources, cancellations, system errors and internal errors.
        let is_fault = |state: &SqlState| {
            ["40", "53", "57", "58", "XX"].iter().any(|class| state.code().starts_with(class))
        };
        self.has_missed_answer |= answer.as_ref().is_err_and(|error| error.code().is_some_and(is_fault));
        if matches!(answer, Err(SqlError::Silent(_) | SqlError::Interrupted)) {
            self.give_up();
        }
        answer
    }

    /// Tells the server to cancel the statement that was abandoned, and closes the connection.
    fn give_up(&mut self) {
        let Some(client) = self.client.take() else { return };
        self.waiter.connection = None;
        if let Some(runtime) = &self.waiter.runtime {
            let cancel = client.cancel_token();
            let request = async {
                match &self.socket {
                    Some(path) => {
                        cancel.cancel_query_raw(UnixStream::connect(path).await.ok()?, NoTls).await.ok()
                    }
                    None => cancel.cancel_query(self.tls.clone()).await.ok(),
                }
            };
            runtime.block_on(async { drop(time::timeout(CANCEL_TIMEOUT, request).await) });
        }
    }
}

/// The path of the Unix socket that the configuration names. The library applies no [`Tls`] to such a socket.
fn unix_socket(config: &tokio_postgres::Config) -> Option<PathBuf> {
    match (config.get_hosts(), config.get_ports()) {
        ([Host::Unix(directory)], [port]) => Some(directory.join(format!(".s.PGSQL.{port}"))),
        _ => None,
    }
}

/// Records a change, unless the answer is the server's refusal.
fn record_change<T>(answer: Result<T, SqlError>) -> Result<T, SqlError> {
    let is_refusal = |error: &SqlError| {
        error.code().is_some_and(|code| *code != SqlState::QUERY_CANCELED) && !super::is_loss(error)
    };
    if !answer.as_ref().is_err_and(is_refusal) {
        report::record_change();
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_server_that_accepts_and_never_answers_times_out() {
        let silent = TcpListener::bind(("127.0.0.1", 0)).expect("bound");
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(silent.local_addr().expect("address").port()).user("u");
        let timeout = Duration::from_millis(120);
        let start = Instant::now();
        let tls = Tls::plain();
        let error = Client::connect(config, tls, timeout).err().expect("nobody answers");
        assert!(matches!(error, SqlError::Silent(given) if given == timeout), "{error:?}");
        assert!(start.elapsed() >= timeout);
    }
}
