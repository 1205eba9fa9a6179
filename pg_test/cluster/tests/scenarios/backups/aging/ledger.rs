//! The application, which inserts numbered rows, and the model of the rows that must exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{self, Address, Session};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::wait::wait_for;

use crate::common::LONG_ENOUGH;

const PAUSE: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(10);

pub type Rows = BTreeSet<u64>;

pub fn rows_of(node: &Node) -> Result<Rows> {
    let rows = node.query("SELECT id FROM ledger")?.into_iter().flatten();
    rows.map(|id| Ok(id.context("a row without an ID")?.parse()?)).collect()
}

/// What the application knows since the last comparison.
#[derive(Default)]
pub struct Model {
    last_id: u64,
    /// The rows at the last comparison, or at the point to which the cluster has returned.
    settled: Rows,
    /// The rows that were acknowledged since, each with its timeline.
    acknowledged: BTreeMap<u64, u32>,
    /// The rows whose outcome is unknown.
    in_doubt: Rows,
}

impl Model {
    /// An asynchronous failover may lose the last rows of the timeline.
    pub fn note_possible_loss(&mut self, timeline: u32) {
        let lost = self.acknowledged.extract_if(.., |_, written_on| *written_on <= timeline);
        self.in_doubt.extend(lost.map(|(id, _)| id));
    }

    /// A restore has replaced all rows up to the end of this timeline. Returns those rows.
    pub fn note_restore(&mut self, timeline: u32, rows: &Rows) -> Rows {
        let mut replaced = std::mem::replace(&mut self.settled, rows.clone());
        replaced.extend(
            self.acknowledged.extract_if(.., |_, written_on| *written_on <= timeline).map(|(id, _)| id),
        );
        replaced
    }

    pub fn compare(&mut self, found: &Rows) -> Result<()> {
        let required: Rows = self.settled.iter().chain(self.acknowledged.keys()).copied().collect();
        let missing = Vec::from_iter(required.difference(found));
        let extra = Vec::from_iter(found.difference(&required).filter(|id| !self.in_doubt.contains(id)));
        ensure!(
            missing.is_empty() && extra.is_empty(),
            "missing rows: {missing:?}; rows that must not exist: {extra:?}"
        );
        *self = Model { last_id: self.last_id, settled: found.clone(), ..Model::default() };
        Ok(())
    }
}

pub struct Ledger {
    model: Arc<Mutex<Model>>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Ledger {
    pub fn start(leader: &Node, addresses: Vec<Address>) -> Result<Ledger> {
        leader.query("CREATE TABLE ledger (id bigint PRIMARY KEY, filler text) TABLESPACE space")?;
        let (model, is_stopped) = (Arc::<Mutex<Model>>::default(), Arc::<AtomicBool>::default());
        let (shared, stop) = (model.clone(), is_stopped.clone());
        let thread = thread::spawn(move || {
            for address in addresses.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                // Any failure leads to the next node.
                write_until_failure(address, &shared, &stop).ok();
                thread::sleep(PAUSE);
            }
        });
        Ok(Ledger { model, is_stopped, thread: Some(thread) })
    }

    /// The application writes nothing while the model is locked.
    pub fn pause(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn wait_write(&self) -> Result<()> {
        let before = self.pause().last_id;
        wait_for("the application to write", LONG_ENOUGH, || {
            self.pause().acknowledged.keys().any(|id| *id > before)
        })
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn write_until_failure(address: &Address, model: &Mutex<Model>, stop: &AtomicBool) -> Result<()> {
    let session = Session::open(address, "postgres", TIMEOUT)?;
    ensure!(client::single(session.query("SHOW transaction_read_only")?)? == "off", "it is a follower");
    while !stop.load(Ordering::Relaxed) {
        let mut model = model.lock().unwrap_or_else(PoisonError::into_inner);
        model.last_id += 1;
        let id = model.last_id;
        model.in_doubt.insert(id);
        let insert = format!(
            "INSERT INTO ledger VALUES ({id}, repeat('x', 1000)) RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)"
        );
        let timeline = u32::from_str_radix(&client::single(session.query(&insert)?)?, 16)?;
        model.in_doubt.remove(&id);
        model.acknowledged.insert(id, timeline);
        drop(model);
        thread::sleep(PAUSE);
    }
    Ok(())
}
