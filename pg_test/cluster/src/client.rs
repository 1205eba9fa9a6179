//! Connections to servers: one-off queries with a deadline, and libpq's way of finding the writable host of a
//! multi-host string.

use std::cell::RefCell;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::timer::{Timer, is_extended};

/// Rows as text, `None` for null.
pub type Rows = Vec<Vec<Option<String>>>;

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// IP address.
    pub host: String,
    /// Port.
    pub port: u16,
}

/// A connection whose background task ends with it.
pub struct Connection {
    /// To send queries with.
    pub client: Client,
    task: JoinHandle<()>,
}

impl Connection {
    /// Runs one simple query string and gives the rows of all its statements.
    pub async fn query(&self, sql: &str) -> Result<Rows, tokio_postgres::Error> {
        let messages = self.client.simple_query(sql).await?;
        Ok(messages
            .into_iter()
            .filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => {
                    Some((0..row.len()).map(|column| row.get(column).map(String::from)).collect())
                }
                _ => None,
            })
            .collect())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Connects to one host as superuser; `limit` holds for all of it, authentication and role check included, as in libpq.
pub async fn connect(
    address: &Address,
    database: &str,
    attributes: TargetSessionAttrs,
    limit: Duration,
) -> Result<Connection> {
    connect_as("postgres", address, database, attributes, limit).await
}

async fn connect_as(
    user: &str,
    address: &Address,
    database: &str,
    attributes: TargetSessionAttrs,
    limit: Duration,
) -> Result<Connection> {
    let mut config = Config::new();
    config
        .host(&address.host)
        .port(address.port)
        .user(user)
        .dbname(database)
        .application_name("biha cluster test")
        .target_session_attrs(attributes)
        .connect_timeout(limit)
        .tcp_user_timeout(limit);
    let (client, connection) =
        until_stalled(limit, config.connect(NoTls)).await.context("connecting took too long")??;
    // The connection's error also fails the client's next query, where it is looked at.
    let task = tokio::spawn(async move { drop(connection.await) });
    Ok(Connection { client, task })
}

/// Dials the hosts one after the other from the `first`, as libpq does with a multi-host string and
/// target_session_attrs=read-write; gives the first writable one and its index.
pub async fn connect_writable(
    hosts: &[Address],
    database: &str,
    first: usize,
    limit: Duration,
) -> Result<(Connection, usize)> {
    let mut failed = anyhow!("no hosts");
    for index in (0..hosts.len()).map(|step| (first + step) % hosts.len()) {
        match connect(&hosts[index], database, TargetSessionAttrs::ReadWrite, limit).await {
            Ok(connection) => return Ok((connection, index)),
            Err(error) => failed = error.context(format!("{:?}", hosts[index])),
        }
    }
    Err(failed)
}

/// Awaits `work`. Returns `None` if a [`Timer`] with this timeout expires first.
async fn until_stalled<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut timer = Timer::start(limit);
    loop {
        if let Ok(result) = timeout(timer.next_check(), &mut work).await {
            return Some(result);
        }
        if timer.has_expired() {
            return None;
        }
    }
}

/// A runtime on the calling thread.
pub fn runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("could not start a runtime")
}

/// Runs one query on a connection of its own, except within [`reusing_sessions`]. Connecting and the answer together may
/// take `limit`, which a [`Timer`] measures.
pub fn query(address: &Address, database: &str, sql: &str, limit: Duration) -> Result<Rows> {
    let run = || {
        let started = Instant::now();
        let mut reusable = match take_reusable(address, database) {
            Some(reusable) => reusable,
            None => {
                let session = Session::open(address, database, limit)?;
                Reusable { address: address.clone(), database: database.to_owned(), opened: started, session }
            }
        };
        reusable.session.limit =
            if is_extended(limit) { limit } else { limit.saturating_sub(started.elapsed()) };
        let rows = reusable.session.run(sql)?;
        REUSABLE.with_borrow_mut(|pool| pool.as_mut().map(|pool| pool.push(reusable)));
        anyhow::Ok(rows)
    };
    run().with_context(|| format!("{}:{} {sql}", address.host, address.port))
}

/// How long a session is reused. This bounds how long a poll can delay a smart shutdown, or overlook that a server refuses
/// new connections.
const REUSE_TIME: Duration = Duration::from_secs(2);

/// An idle session that the next [`query`] of the same database may use.
struct Reusable {
    address: Address,
    database: String,
    opened: Instant,
    session: Session,
}

thread_local! {
    /// `None` outside of [`reusing_sessions`].
    static REUSABLE: RefCell<Option<Vec<Reusable>>> = const { RefCell::new(None) };
}

/// Lets the calls of [`query`] in `body` share their sessions, because a new session costs a server much more than a
/// poll. The statements must leave no state in the session. All sessions are closed when the outermost call returns, so the rest of a
/// scenario never meets them.
pub fn reusing_sessions<T>(body: impl FnOnce() -> T) -> T {
    if REUSABLE.with_borrow(Option::is_some) {
        return body();
    }
    REUSABLE.set(Some(Vec::new()));
    let result = body();
    REUSABLE.set(None);
    result
}

fn take_reusable(address: &Address, database: &str) -> Option<Reusable> {
    REUSABLE.with_borrow_mut(|pool| {
        let pool = pool.as_mut()?;
        pool.retain(|idle| idle.opened.elapsed() < REUSE_TIME);
        let index = pool.iter().position(|idle| idle.address == *address && idle.database == database)?;
        Some(pool.swap_remove(index))
    })
}

/// One connection that is kept, for code that is not asynchronous.
pub struct Session {
    connection: Connection,
    runtime: Runtime,
    limit: Duration,
}

impl Session {
    /// Connects as superuser; `limit` holds for that, and for each query.
    pub fn open(address: &Address, database: &str, limit: Duration) -> Result<Session> {
        Session::open_as("postgres", address, database, limit)
    }

    /// Connects as a user who needs no password.
    pub fn open_as(user: &str, address: &Address, database: &str, limit: Duration) -> Result<Session> {
        let runtime = runtime()?;
        let connection =
            runtime.block_on(connect_as(user, address, database, TargetSessionAttrs::Any, limit))?;
        Ok(Session { connection, runtime, limit })
    }

    /// Runs one simple query string.
    pub fn query(&self, sql: &str) -> Result<Rows> {
        self.run(sql).with_context(|| sql.to_string())
    }

    fn run(&self, sql: &str) -> Result<Rows> {
        Ok(self
            .runtime
            .block_on(until_stalled(self.limit, self.connection.query(sql)))
            .context("the server did not answer in time")??)
    }
}

/// The single value of a query's single row; null is an error.
pub fn single(rows: Rows) -> Result<String> {
    ensure!(rows.len() == 1 && rows[0].len() == 1, "expected one value, got {rows:?}");
    rows[0][0].clone().context("expected a value, got null")
}

/// The SQLSTATE of a failed query, where the server sent one.
pub fn sqlstate(error: &anyhow::Error) -> Option<String> {
    let error = error.chain().find_map(|cause| cause.downcast_ref::<tokio_postgres::Error>())?;
    Some(error.code()?.code().to_string())
}

/// Is this an error by which biha promises that nothing was committed?
pub fn is_refusal(error: &anyhow::Error) -> bool {
    matches!(sqlstate(error).as_deref(), Some("25006" | "40000"))
}

/// The server's message, detail and hint of a failed query.
pub fn server_message(error: &anyhow::Error) -> Option<(String, String, String)> {
    let error = error.chain().find_map(|cause| cause.downcast_ref::<tokio_postgres::Error>())?;
    let told = error.as_db_error()?;
    let text = |part: Option<&str>| part.unwrap_or_default().to_string();
    Some((told.message().to_string(), text(told.detail()), text(told.hint())))
}
