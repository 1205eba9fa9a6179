//! The follower's session: fetches the leader's list of hot pages, and runs a worker for one database after another.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::NodeId;
use pgrx::pg_sys;
use serde::Deserialize;

use super::hot_pages::{Batch, MAX_PAGES, Queue};
use super::{NAME, POLL_INTERVAL, worker};
use crate::board;
use crate::members::call::{Member, Waiter};
use crate::members::psql::PsqlError;
use crate::members::request::Rows;
use crate::pg::pages::buffer_cache::{self, Loaded};
use crate::pg::place::{Fork, Place};
use crate::pg::processes::{interrupts, wait};
use crate::pg::task::{Launcher, Task, Urgency};

/// The share of the buffers that the list may fill, in percent. With more, the last pages would evict the first.
const BUFFER_SHARE: usize = 90;
/// How long to wait for a free worker. The postmaster frees the slot of the previous one a moment after its exit.
const SLOT_TIMEOUT: Duration = Duration::from_millis(500);
/// The limit for fetching the leader's list, unless the load has a shorter limit.
const LIST_TIMEOUT: Duration = Duration::from_secs(600);
/// The initial file of pg_largeobject (`LargeObjectRelationId`).
const LARGE_OBJECTS: u32 = 2613;

/// Why a load has ended before the end of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Timeout,
    ClientGone,
    LeaderChanged,
    NoWorker,
}

/// One load and its result.
pub struct Load {
    leader: NodeId,
    began: Instant,
    timeout: Duration,
    listed: usize,
    loaded: Loaded,
    pub stop: Option<Stop>,
}

/// A row of `biha.hot_pages()`.
#[derive(Deserialize)]
struct Row {
    database: u32,
    tablespace: u32,
    filenode: u32,
    fork: String,
    frequent: bool,
    blocks: Vec<u32>,
}

impl Row {
    fn into_batch(self) -> Option<Batch> {
        let Row { database, tablespace, filenode: file, fork, frequent, blocks } = self;
        let place = Place { tablespace, database, file, fork: Fork::parse(&fork)?, block: *blocks.first()? };
        Some(Batch::new(place, frequent, blocks))
    }
}

impl Load {
    /// Fails if the leader refuses its list. The session must hold no snapshot, for which replay would wait.
    pub fn run(leader: NodeId, timeout: Duration) -> Result<Load, PsqlError> {
        let mut load =
            Load { leader, began: Instant::now(), timeout, listed: 0, loaded: Loaded::default(), stop: None };
        let mut batches = match load.fetch() {
            Err(PsqlError::Abandoned) => return Ok(load),
            result => result?,
        };
        // Autovacuum and the checks read the catalogs of every database, even of one that no client uses.
        let in_use: BTreeSet<u32> =
            batches.iter().filter(|batch| is_user_data(batch)).map(|batch| batch.place.database).collect();
        batches.retain(|batch| in_use.contains(&batch.place.database));
        load.listed = pages(&batches);
        let is_same =
            |a: &Batch, b: &Batch| a.is_frequent == b.is_frequent && a.place.database == b.place.database;
        let mut groups: Vec<&[Batch]> = batches.chunk_by(is_same).collect();
        groups.sort_by_cached_key(|group| Reverse((group[0].is_frequent, pages(group))));
        load.stop = groups.into_iter().try_for_each(|group| load.load_database(group)).err();
        Ok(load)
    }

    fn fetch(&mut self) -> Result<Vec<Batch>, PsqlError> {
        let limit = (buffer_cache::size() * BUFFER_SHARE / 100).min(MAX_PAGES);
        let query = format!(
            "SELECT database::bigint, tablespace::bigint, filenode::bigint, fork, frequent, blocks FROM biha.hot_pages({limit})"
        );
        let leader = Member::with_id(self.leader, NAME);
        let mut gives_up = || {
            self.stop = self.expect_wanted().err();
            self.stop.is_some()
        };
        let rows = leader.and_then(|leader| {
            leader.call(&Rows::of(&[&query]), LIST_TIMEOUT, Waiter::Worker(&mut gives_up))
        })?;
        let batches: Option<_> = rows.into_iter().map(Row::into_batch).collect();
        batches.ok_or_else(|| PsqlError::Failed("the list is malformed".to_owned()))
    }

    fn load_database(&mut self, batches: &[Batch]) -> Result<(), Stop> {
        if batches.iter().all(is_cached) {
            self.loaded.cached += pages(batches);
            return Ok(());
        }
        let queue = Queue::create(batches);
        let header = queue.header();
        // A worker ends at an error, such as a corrupt page, and the next one continues after that batch. If a worker has begun no
        // batch, its database is gone or admits no session.
        let result = loop {
            let before = header.next.load(SeqCst);
            let result = self.run_worker(batches[0].place.database, &queue);
            let next = header.next.load(SeqCst);
            if result.is_err() || next == before || next >= batches.len() {
                break result;
            }
        };
        self.loaded.read += header.read.load(SeqCst);
        self.loaded.cached += header.cached.load(SeqCst);
        result
    }

    fn run_worker(&self, database: u32, queue: &Queue) -> Result<(), Stop> {
        let since = Instant::now();
        let mut launcher = Launcher::new(Task::Prewarm);
        loop {
            self.expect_wanted()?;
            let is_started = launcher.has_worker()
                || launcher.start(Urgency::Optional, &worker::argument(database, queue));
            if launcher.take_ended() {
                return Ok(());
            }
            if !is_started && since.elapsed() >= SLOT_TIMEOUT {
                return Err(Stop::NoWorker);
            }
            wait::latch(POLL_INTERVAL);
        }
    }

    fn expect_wanted(&self) -> Result<(), Stop> {
        pgrx::check_for_interrupts();
        if interrupts::client_is_gone() {
            Err(Stop::ClientGone)
        } else if board::gate().leader.load(SeqCst) != self.leader.0 {
            Err(Stop::LeaderChanged)
        } else if self.began.elapsed() >= self.timeout {
            Err(Stop::Timeout)
        } else {
            Ok(())
        }
    }
}

fn pages(batches: &[Batch]) -> usize {
    batches.iter().map(|batch| batch.blocks().len()).sum()
}

/// A catalog that has been rewritten counts too, which only costs time.
fn is_user_data(batch: &Batch) -> bool {
    batch.place.file >= pg_sys::FirstNormalObjectId || batch.place.file == LARGE_OBJECTS
}

fn is_cached(batch: &Batch) -> bool {
    batch.blocks().iter().all(|block| buffer_cache::contains(&Place { block: *block, ..batch.place }))
}

impl Display for Load {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Load { leader, listed, loaded: Loaded { read, cached }, .. } = self;
        let (warm, ms) = (read + cached, self.began.elapsed().as_millis());
        write!(f, "prewarmed {warm} of {listed} hot pages of node {leader} in {ms} ms ({read} read)")?;
        f.write_str(match self.stop {
            None => "",
            Some(Stop::Timeout) => ": the timeout has expired",
            Some(Stop::ClientGone) => ": the caller is no longer waiting",
            Some(Stop::LeaderChanged) => ": that node is no longer the leader",
            Some(Stop::NoWorker) => ": there is no free background worker (max_worker_processes)",
        })
    }
}
