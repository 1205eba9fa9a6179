//! Clients that work beside the oracle's. Some transfer money between accounts, whose sum must never change. Some read and
//! write registers, whose history must be linearizable. One cancels and terminates sessions that wait for standbys. Three run
//! the [`varied`] statements.
//!
//! Registers are read with SELECT ... FOR UPDATE, because such a read is a commit that biha's gate lets pass only while the
//! leader's lease is valid. A plain SELECT is answered by a leader that was deposed, too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;

use crate::chaos::linearizability::{Call, Outcome};
use crate::chaos::timing::SHORT_TIMEOUT;
use crate::chaos::varied::{self, MAINTENANCE, ROW_CHANGES, TRANSACTIONS};
use crate::client::{Address, Connection, Rows, connect, connect_writable, is_refusal, runtime, sqlstate};
use crate::cluster::Cluster;
use crate::random::Random;

/// Number of accounts.
const ACCOUNTS: u64 = 8;
/// What each account holds at first.
const BALANCE: u64 = 100;
/// What all accounts hold together, at any time.
pub const TOTAL_BALANCE: u64 = ACCOUNTS * BALANCE;
/// Number of registers.
pub const REGISTERS: u64 = 6;
/// What each register holds at first. No client writes this value.
pub const INITIAL: u64 = 0;
/// Number of clients that transfer money.
const TRANSFER_CLIENTS: u64 = 2;
/// Number of clients that read and write registers.
const REGISTER_CLIENTS: u64 = 3;
/// Pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(30);
/// Limit for connecting to one host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Limit for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A call to a register, and the node that answered it.
#[derive(Clone, Copy, Debug)]
pub struct RegisterCall {
    /// Number of the register.
    pub key: u64,
    /// The call.
    pub call: Call,
    /// Timeline and number of the node that answered. `None` if no answer came.
    pub answered_by: Option<(u32, u32)>,
    /// When the call was sent.
    pub sent: Instant,
    /// When the answer came.
    pub acked: Instant,
}

/// What the clients have seen.
#[derive(Debug, Default)]
pub struct Observations {
    /// All calls to registers.
    pub register_calls: Vec<RegisterCall>,
    /// Wrong sums of all accounts, each with the time since the start.
    pub wrong_sums: Vec<String>,
    /// Number of times that the sum was read.
    pub sums: usize,
    /// Number of acknowledged transfers.
    pub transfers: usize,
    /// Number of varied scripts that succeeded.
    pub scripts: usize,
    /// Errors of these scripts that no fault excuses.
    pub wrong_errors: Vec<String>,
}

#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    changes_files: AtomicBool,
    transfers: AtomicUsize,
    seen: Mutex<Observations>,
    hosts: Mutex<Vec<Address>>,
    started: Instant,
}

impl Shared {
    fn record_sum(&self, rows: &Rows, right: &str) {
        let mut seen = self.seen.lock();
        seen.sums += 1;
        if rows.first().and_then(|row| row[0].as_deref()) != Some(right) {
            seen.wrong_sums.push(format!("{rows:?} after {:?}", self.started.elapsed()));
        }
    }
}

/// The running clients.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Workload {
    /// Creates the tables and starts the clients.
    pub fn start(cluster: &Cluster, seed: u64) -> Result<Workload> {
        cluster.leader()?.query(&format!(
            "CREATE TABLE account (id int PRIMARY KEY, balance int);
             INSERT INTO account SELECT id, {BALANCE} FROM generate_series(1, {ACCOUNTS}) id;
             CREATE TABLE bulk (load bigint, n int, filler text);
             CREATE TABLE register (key int PRIMARY KEY, value bigint);
             INSERT INTO register SELECT key, {INITIAL} FROM generate_series(1, {REGISTERS}) key"
        ))?;
        varied::create(cluster)?;
        cluster.wait_caught_up(Duration::from_secs(20))?;
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            changes_files: AtomicBool::new(false),
            transfers: AtomicUsize::new(0),
            seen: Mutex::default(),
            hosts: Mutex::new(cluster.addresses()),
            started: Instant::now(),
        });
        let for_clients = shared.clone();
        let work = move || runtime()?.block_on(run_clients(for_clients, seed));
        let thread = Builder::new().name("workload".into()).spawn(work)?;
        Ok(Workload { shared, thread: Some(thread) })
    }

    /// Tells the clients the addresses of the cluster's members.
    pub fn set_hosts(&self, hosts: Vec<Address>) {
        *self.shared.hosts.lock() = hosts;
    }

    /// Allows or forbids the varied statements that change more than pages.
    pub fn change_files(&self, is_allowed: bool) {
        self.shared.changes_files.store(is_allowed, Ordering::Relaxed);
    }

    /// Stops the clients and gives what they have seen.
    pub fn stop(mut self) -> Result<Observations> {
        self.join()?;
        let mut seen = std::mem::take(&mut *self.shared.seen.lock());
        seen.transfers = self.shared.transfers.load(Ordering::Relaxed);
        Ok(seen)
    }

    fn join(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow!("the workload panicked"))?
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        // A round that is dropped half-way has failed with an error of its own.
        self.join().ok();
    }
}

async fn run_clients(shared: Arc<Shared>, seed: u64) -> Result<()> {
    let client =
        |number| Client { shared: shared.clone(), random: Random::new(seed ^ (number << 32)), number };
    let mut tasks = Vec::new();
    for number in 1..=TRANSFER_CLIENTS {
        tasks.push(tokio::spawn(client(number).transfer()));
    }
    for number in 1..=REGISTER_CLIENTS {
        tasks.push(tokio::spawn(client(100 + number).use_registers()));
    }
    tasks.push(tokio::spawn(client(200).read_sums(TargetSessionAttrs::ReadWrite)));
    tasks.push(tokio::spawn(client(201).read_sums(TargetSessionAttrs::Any)));
    tasks.push(tokio::spawn(client(300).cancel_waiting()));
    for (number, scripts, pause) in
        [(400, ROW_CHANGES, PAUSE), (401, TRANSACTIONS, 6 * PAUSE), (402, MAINTENANCE, 15 * PAUSE)]
    {
        tasks.push(tokio::spawn(client(number).run_scripts(scripts, pause)));
    }
    for task in tasks {
        task.await?;
    }
    Ok(())
}

struct Client {
    shared: Arc<Shared>,
    random: Random,
    number: u64,
}

impl Client {
    fn goes_on(&self) -> bool {
        !self.shared.stop.load(Ordering::Relaxed)
    }

    fn since_start(&self, at: Instant) -> i64 {
        i64::try_from((at - self.shared.started).as_nanos()).unwrap_or(i64::MAX)
    }

    /// Connects to the leader, trying the hosts from a random one on. `None` if there is no leader now.
    async fn connect(&mut self) -> Option<Connection> {
        let hosts = self.shared.hosts.lock().clone();
        let first = self.random.index(hosts.len());
        match connect_writable(&hosts, "postgres", first, CONNECT_TIMEOUT).await {
            Ok((connection, _)) => Some(connection),
            Err(_) => {
                sleep(PAUSE).await;
                None
            }
        }
    }

    /// The connection that is open, or else a new one.
    async fn reuse_or_connect(&mut self, open: Option<Connection>) -> Option<Connection> {
        match open {
            Some(open) => Some(open),
            None => self.connect().await,
        }
    }

    /// Transfers random amounts between two accounts.
    async fn transfer(mut self) {
        let mut connection = None;
        while self.goes_on() {
            let Some(open) = self.reuse_or_connect(connection.take()).await else { continue };
            let (a, b) = (self.random.between(1, ACCOUNTS), self.random.between(1, ACCOUNTS));
            // Both statements are one transaction, as they are sent in one message. The account with the lower number comes
            // first, so that two transfers cannot deadlock.
            let (low, high, amount) = (a.min(b), a.max(b), self.random.between(1, 20));
            let sql = format!(
                "UPDATE account SET balance = balance - {amount} WHERE id = {low};
                 UPDATE account SET balance = balance + {amount} WHERE id = {high}"
            );
            if query(&open, &sql).await.is_ok() {
                self.shared.transfers.fetch_add(1, Ordering::Relaxed);
                connection = Some(open);
            }
            sleep(PAUSE).await;
        }
    }

    /// Runs random ones of these scripts.
    async fn run_scripts(mut self, scripts: &[varied::Script], pause: Duration) {
        let mut connection = None;
        while self.goes_on() {
            sleep(pause).await;
            if scripts != ROW_CHANGES && !self.shared.changes_files.load(Ordering::Relaxed) {
                continue;
            }
            let Some(open) = self.reuse_or_connect(connection.take()).await else { continue };
            match run_script(&open, varied::choose(scripts, &mut self.random)).await {
                Ok(()) => {
                    self.shared.seen.lock().scripts += 1;
                    connection = Some(open);
                }
                Err(error) if sqlstate(&error).is_some_and(|state| varied::is_inexcusable(&state)) => {
                    self.shared.seen.lock().wrong_errors.push(format!("{error:#}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Reads the sum of all accounts on the leader, or on any node.
    async fn read_sums(mut self, attributes: TargetSessionAttrs) {
        let right = TOTAL_BALANCE.to_string();
        while self.goes_on() {
            let hosts = self.shared.hosts.lock().clone();
            let host = &hosts[self.random.index(hosts.len())];
            let sql = "SELECT sum(balance), current_setting('biha.id') FROM account";
            if let Ok(open) = connect(host, "postgres", attributes, CONNECT_TIMEOUT).await {
                for _ in 0..self.random.between(1, 10) {
                    let Ok(rows) = query(&open, sql).await else { break };
                    self.shared.record_sum(&rows, &right);
                    sleep(PAUSE).await;
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Cancels or terminates sessions that wait for synchronous standbys. Their clients must not be told that the commit
    /// succeeded.
    async fn cancel_waiting(mut self) {
        let mut connection = None;
        while self.goes_on() {
            let Some(open) = self.reuse_or_connect(connection.take()).await else { continue };
            let how = if self.random.below(4) == 0 { "terminate" } else { "cancel" };
            let sql =
                format!("SELECT pg_{how}_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
            if query(&open, &sql).await.is_ok() {
                connection = Some(open);
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads and writes registers. Each written value is unique: it has the client's number and that of the write.
    async fn use_registers(mut self) {
        let mut connection = None;
        let mut written = 0;
        while self.goes_on() {
            let Some(open) = self.reuse_or_connect(connection.take()).await else { continue };
            let key = self.random.between(1, REGISTERS);
            let write = self.random.below(2) == 0;
            written += u64::from(write);
            let value = self.number << 32 | written;
            let sent = Instant::now();
            let answer = call_register(&open, key, write.then_some(value)).await;
            let acked = Instant::now();
            let (from, to) = (self.since_start(sent), self.since_start(acked));
            let (value, outcome, answered_by) = match &answer {
                Ok((value, timeline, node)) => (*value, Outcome::Done, Some((*timeline, *node))),
                Err(error) => (value, outcome_of(error), None),
            };
            if write || outcome == Outcome::Done {
                let call = Call { write, value, from, to, outcome };
                let entry = RegisterCall { key, call, answered_by, sent, acked };
                self.shared.seen.lock().register_calls.push(entry);
            }
            if answer.is_ok() {
                connection = Some(open);
            }
            sleep(PAUSE).await;
        }
    }
}

async fn run_script(connection: &Connection, statements: Vec<String>) -> Result<()> {
    // A prepared transaction may hold a lock for a long time.
    query(connection, "SET lock_timeout = 200").await?;
    for sql in statements {
        timeout(SHORT_TIMEOUT, connection.query(&sql)).await?.context(sql)?;
    }
    Ok(())
}

/// Only a refusal says that nothing was committed. After any other error the outcome is unknown.
fn outcome_of(error: &anyhow::Error) -> Outcome {
    if is_refusal(error) { Outcome::Failed } else { Outcome::Unknown }
}

async fn query(connection: &Connection, sql: &str) -> Result<Rows> {
    Ok(timeout(CALL_TIMEOUT, connection.query(sql)).await.context("no answer")??)
}

/// Reads or writes a register. Gives its value, and the timeline and the number of the node that answered.
async fn call_register(connection: &Connection, key: u64, write: Option<u64>) -> Result<(u64, u32, u32)> {
    let what = "value, substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8), current_setting('biha.id')";
    let sql = match write {
        Some(value) => format!("UPDATE register SET value = {value} WHERE key = {key} RETURNING {what}"),
        None => format!("SELECT {what} FROM register WHERE key = {key} FOR UPDATE"),
    };
    let rows = query(connection, &sql).await?;
    let field = |n: usize| rows.first().and_then(|row| row[n].as_deref()).context("no row");
    Ok((field(0)?.parse()?, u32::from_str_radix(field(1)?, 16)?, field(2)?.parse()?))
}
