//! The oracle: clients that write rows, and remember which were acknowledged, when, and on which timeline.
//!
//! Ordinary workers find the writable server through a multi-host string, as an application does. Patient clients
//! stay with one server whatever happens, and so catch a leader that does not know that it was deposed.
//!
//! A row that failed is never written again. Its outcome is unknown, so it may be there or not, unless the server
//! said that nothing was committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval_at, sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;

use crate::client::{Address, Connection, connect, connect_writable, is_refusal, runtime, sqlstate};
use crate::cluster::Cluster;
use crate::verdict::{Ack, FIRST_PATIENT, Key, LoadRecord, Progress, replicated};
use crate::wait::{LONG_ENOUGH, judges_times, wait_for};

/// Pause after no host was found writable. Each attempt costs every server a process, and the clients of a few scenarios would
/// take all processors.
const RETRY: Duration = Duration::from_millis(300);
/// The first worker's pause during a failover whose outage is measured.
const RETRY_MEASURED: Duration = Duration::from_millis(10);
/// Its pause during any other failover.
const RETRY_SOON: Duration = Duration::from_millis(80);
/// A failover takes less than this.
const FAILOVER: Duration = Duration::from_secs(2);
/// Period of a patient client.
const PATIENT_PERIOD: Duration = Duration::from_millis(50);
/// How long a patient client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(300);
/// The least time between two writes that also ask how far the followers have flushed.
const SAMPLE_PERIOD: Duration = Duration::from_millis(50);

/// How the oracle loads the cluster.
#[derive(Clone, Debug)]
pub struct Load {
    /// Connections.
    pub workers: u32,
    /// One-row transactions a second, all workers together; `None` is as fast as they go.
    pub rate: Option<u32>,
    /// Limit for connecting to one host; also TCP's limit for unanswered data.
    pub connect_limit: Duration,
    /// Limit for one transaction.
    pub write_limit: Duration,
    /// The first worker's pause between two searches for a writable server during a failover.
    pub failover_retry: Duration,
    /// Nodes that get a patient client each.
    pub patient: Vec<u32>,
    /// Where the workers connect; empty is all members' servers.
    pub hosts: Vec<Address>,
}

impl Load {
    /// With which outages are measured: pauses of 5 ms are seen.
    pub fn measured() -> Self {
        Load { rate: Some(200), failover_retry: RETRY_MEASURED, ..Load::default() }
    }
}

impl Default for Load {
    fn default() -> Self {
        Load {
            workers: 4,
            rate: Some(100),
            connect_limit: Duration::from_millis(250),
            write_limit: Duration::from_secs(1),
            failover_retry: if judges_times() { RETRY_MEASURED } else { RETRY_SOON },
            patient: Vec::new(),
            hosts: Vec::new(),
        }
    }
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicUsize,
    acks: Mutex<Vec<Ack>>,
    /// The number of members that receive WAL.
    standbys: usize,
    progress: Mutex<Vec<Progress>>,
    refused: Mutex<Vec<Key>>,
    errors: Mutex<BTreeMap<String, usize>>,
    hosts: Mutex<Vec<Address>>,
    patient: Mutex<Vec<(u32, Address)>>,
}

impl Shared {
    fn is_wanted(&self, node: u32) -> bool {
        self.patient.lock().iter().any(|(id, _)| *id == node)
    }

    fn acknowledge(&self, ack: Ack) {
        if ack.key.client < FIRST_PATIENT {
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        self.acks.lock().push(ack);
    }

    /// Records the outcome of a write, and gives whether it was acknowledged.
    fn answer(&self, key: Key, sent: Instant, answer: &Result<(u32, u32)>) -> bool {
        match answer {
            Ok((timeline, xid)) => {
                let acked = Instant::now();
                self.acknowledge(Ack { key, timeline: *timeline, xid: *xid, sent, acked });
            }
            Err(error) if is_refusal(error) => self.refused.lock().push(key),
            Err(_) => {}
        }
        answer.is_ok()
    }

    fn note(&self, error: &anyhow::Error) {
        let name = sqlstate(error).unwrap_or_else(|| error.root_cause().to_string());
        *self.errors.lock().entry(name).or_default() += 1;
    }
}

/// A running load.
#[derive(Debug)]
pub struct Oracle {
    shared: Arc<Shared>,
    thread: Option<thread::JoinHandle<Result<()>>>,
    started: Instant,
}

impl Oracle {
    /// Makes the table where it isn't there yet, and starts the load.
    pub fn start(cluster: &Cluster, load: Load) -> Result<Oracle> {
        let table = "CREATE TABLE IF NOT EXISTS oracle (client int, seq bigint, PRIMARY KEY (client, seq));
            TRUNCATE oracle";
        cluster.leader()?.query(table)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let patient = load.patient.iter().map(|id| (*id, cluster.node(*id).address.clone())).collect();
        let shared = Arc::new(Shared {
            hosts: Mutex::new(if load.hosts.is_empty() { cluster.addresses() } else { load.hosts.clone() }),
            patient: Mutex::new(patient),
            standbys: cluster.standbys(),
            ..Shared::default()
        });
        let theirs = shared.clone();
        let work = move || -> Result<()> {
            runtime()?.block_on(async {
                let mut tasks = Vec::new();
                for number in 0..load.workers {
                    tasks.push(tokio::spawn(worker(number, load.clone(), theirs.clone())));
                }
                patient_clients(&theirs).await;
                for task in tasks {
                    task.await?;
                }
                Ok(())
            })
        };
        let thread = Builder::new().name("oracle".into()).spawn(work)?;
        let oracle = Oracle { shared, thread: Some(thread), started: Instant::now() };
        oracle.wait_acks(20, LONG_ENOUGH)?;
        Ok(oracle)
    }

    /// Waits for `more` acknowledgements from now on.
    pub fn wait_acks(&self, more: usize, timeout: Duration) -> Result<()> {
        let goal = self.acknowledged() + more;
        wait_for(&format!("{more} acknowledged writes"), timeout, || self.acknowledged() >= goal)
    }

    /// Acknowledged writes of the ordinary workers so far.
    pub fn acknowledged(&self) -> usize {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// The acknowledged writes that all followers are known to have flushed so far.
    pub fn replicated(&self) -> Vec<Ack> {
        replicated(&self.shared.acks.lock(), &self.shared.progress.lock())
    }

    /// Tells the ordinary workers the addresses of the cluster's members.
    pub fn set_hosts(&self, hosts: Vec<Address>) {
        *self.shared.hosts.lock() = hosts;
    }

    /// Tells which nodes are to have a patient client each, after nodes have come or gone.
    pub fn set_patient(&self, nodes: Vec<(u32, Address)>) {
        *self.shared.patient.lock() = nodes;
    }

    /// Ends the load and gives its record.
    pub fn stop(mut self) -> Result<LoadRecord> {
        self.join()?;
        let replicated = self.replicated();
        let mut acks = std::mem::take(&mut *self.shared.acks.lock());
        acks.sort_by_key(|ack| ack.acked);
        let errors = std::mem::take(&mut *self.shared.errors.lock());
        let refused = std::mem::take(&mut *self.shared.refused.lock());
        Ok(LoadRecord { acks, replicated, refused, errors, started: self.started, ended: Instant::now() })
    }

    fn join(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| anyhow::anyhow!("the oracle panicked"))?
    }
}

impl Drop for Oracle {
    fn drop(&mut self) {
        // An oracle that is dropped belongs to a scenario that failed with an error of its own.
        self.join().ok();
    }
}

/// The rows that a server has.
pub fn rows_of(node: &crate::node::Node) -> Result<Vec<Key>> {
    let rows = node.query("SELECT client, seq FROM oracle")?;
    rows.into_iter()
        .map(|row| {
            let field = |n: usize| row[n].clone().context("null in the oracle's table");
            Ok(Key { client: field(0)?.parse()?, seq: field(1)?.parse()? })
        })
        .collect()
}

/// Writes one row; gives the timeline that acknowledged it, and the transaction's number.
async fn write(connection: &Connection, key: Key, limit: Duration, shared: &Shared) -> Result<(u32, u32)> {
    let sent = Instant::now();
    let is_sample = shared.progress.lock().last().is_none_or(|last| sent > last.sent + SAMPLE_PERIOD);
    let mut sql = format!(
        "INSERT INTO oracle VALUES ({}, {}) \
         RETURNING substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8), pg_current_xact_id()::xid",
        key.client, key.seq
    );
    if is_sample {
        sql.push_str(&format!(
            ", pg_current_wal_insert_lsn() - '0/0',
             (SELECT min(flush_lsn) - '0/0' FROM pg_stat_get_wal_senders() JOIN pg_get_replication_slots() ON active_pid = pid
              WHERE state = 'streaming' AND slot_name ~ '^(biha_node|standby)_' HAVING count(flush_lsn) >= {})",
            shared.standbys
        ));
    }
    let rows = timeout(limit, connection.query(&sql)).await.context("no answer to a write")??;
    ensure!(rows.len() == 1, "an insert answered {rows:?}");
    let field = |n: usize| rows[0][n].as_deref().context("no timeline, or no transaction");
    let timeline = u32::from_str_radix(field(0)?, 16)?;
    if is_sample {
        let (written, flushed) = (field(2)?.parse()?, rows[0][3].as_deref().map(str::parse).transpose()?);
        shared.progress.lock().push(Progress { timeline, sent, written, flushed });
    }
    Ok((timeline, field(1)?.parse()?))
}

async fn worker(client: u32, load: Load, shared: Arc<Shared>) {
    let period = load.rate.map(|rate| Duration::from_secs(1) * load.workers / rate);
    let start = tokio::time::Instant::now() + period.unwrap_or_default() * client / load.workers;
    let mut ticks = interval_at(start, period.unwrap_or(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut connection = None;
    let mut first = client as usize;
    let mut seq = 0;
    let mut written = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        let open = match connection.take() {
            Some(open) => open,
            None => {
                let hosts = shared.hosts.lock().clone();
                match connect_writable(&hosts, "postgres", first, load.connect_limit).await {
                    Ok((open, index)) => {
                        first = index;
                        open
                    }
                    Err(error) => {
                        shared.note(&error);
                        first += 1;
                        let at_once = client == 0 && written.elapsed() < FAILOVER;
                        sleep(if at_once { load.failover_retry } else { RETRY }).await;
                        continue;
                    }
                }
            }
        };
        if period.is_some() {
            ticks.tick().await;
        }
        seq += 1;
        let key = Key { client, seq };
        let sent = Instant::now();
        let answer = write(&open, key, load.write_limit, &shared).await;
        if shared.answer(key, sent, &answer) {
            connection = Some(open);
            written = Instant::now();
        }
        if let Err(error) = answer {
            shared.note(&error);
            first += 1;
        }
    }
}

/// Keeps one patient client for each node that is to have one, until the end of the load.
async fn patient_clients(shared: &Arc<Shared>) {
    let mut clients: BTreeMap<u32, JoinHandle<()>> = BTreeMap::new();
    while !shared.stop.load(Ordering::Relaxed) {
        for (node, address) in shared.patient.lock().clone() {
            clients
                .entry(node)
                .or_insert_with(|| tokio::spawn(patient_client(node, address, shared.clone())));
        }
        clients.retain(|node, client| {
            let wanted = shared.is_wanted(*node);
            if !wanted {
                client.abort();
            }
            wanted
        });
        sleep(PATIENT_PERIOD).await;
    }
    clients.values().for_each(JoinHandle::abort);
}

/// Writes to one server until it is aborted. It connects again only when the connection was closed.
async fn patient_client(node: u32, address: Address, shared: Arc<Shared>) {
    let client = FIRST_PATIENT + node;
    let mut ticks = tokio::time::interval(PATIENT_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut connection: Option<Connection> = None;
    let mut seq = 0;
    loop {
        ticks.tick().await;
        let open = match connection.take() {
            Some(open) => open,
            None => match connect(&address, "postgres", TargetSessionAttrs::Any, PATIENCE).await {
                Ok(open) => open,
                Err(_) => continue,
            },
        };
        seq += 1;
        let key = Key { client, seq };
        let sent = Instant::now();
        let answer = write(&open, key, PATIENCE, &shared).await;
        shared.answer(key, sent, &answer);
        if !open.client.is_closed() {
            connection = Some(open);
        }
    }
}
