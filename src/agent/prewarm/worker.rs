//! The background worker that loads the pages of one database.
//!
//! It takes the locks of a query, so replay cannot drop or truncate a file while a page of it is being read, which would leave a stale
//! buffer. Each batch has its own transaction, and the worker sleeps only between transactions. The replay of DROP DATABASE ends the
//! worker as it ends any session.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pgrx::bgworkers::BackgroundWorker;

use super::hot_pages::Queue;
use super::{MAX_TIMEOUT, POLL_INTERVAL};
use crate::pg::pages::block;
use crate::pg::pages::buffer_cache::{self, MAX_USAGE};
use crate::pg::processes::wait;
use crate::pg::sessions::database_worker;
use crate::pg::wal::walreceiver;
use crate::pg::{recovery, settings};
use crate::settings::guc;

/// The worker leaves the disk to replay while more bytes of WAL than this wait for it, because replay lag adds to the downtime.
const MAX_REPLAY_LAG: u64 = 4 << 20;

/// The argument of [`main`].
pub fn argument(database: u32, queue: &Queue) -> String {
    format!("{database} {}", queue.handle())
}

/// The worker's main function.
pub fn main(argument: &str) {
    let mut numbers = argument.split(' ').map(str::parse::<u32>);
    let (Some(Ok(database)), Some(Ok(handle))) = (numbers.next(), numbers.next()) else { return };
    let Some(queue) = Queue::attach(handle) else { return };
    // A corrupt page must not reach the buffers of the next leader.
    settings::set_for_session(c"zero_damaged_pages", c"off");
    settings::set_for_session(c"ignore_checksum_failure", c"off");
    database_worker::connect_by_number(database, MAX_TIMEOUT);
    database_worker::use_own_settings();
    // Replay may hold the lock of a catalog while it waits for the lock of the relation that is being opened.
    settings::set_for_session(c"lock_timeout", c"100ms");
    let mut due = Instant::now();
    while await_turn(&queue, due)
        && let Some(batch) = queue.pop()
    {
        // A short credit makes up for sleeps that last too long, and allows no burst after a pause.
        due = due.max(Instant::now() - POLL_INTERVAL);
        let usage = if batch.is_frequent { MAX_USAGE } else { 1 };
        let loaded =
            BackgroundWorker::transaction(|| buffer_cache::load(&batch.place, batch.blocks(), usage));
        queue.header().read.fetch_add(loaded.read, SeqCst);
        queue.header().cached.fetch_add(loaded.cached, SeqCst);
        if let Some(rate) = guc::prewarm_max_rate() {
            due += Duration::from_secs((loaded.read * block::SIZE / 1024) as u64) / rate.unsigned_abs();
        }
    }
}

/// Waits until the next batch may be read. Returns false if it is no longer wanted.
fn await_turn(queue: &Queue, due: Instant) -> bool {
    loop {
        pgrx::check_for_interrupts();
        if queue.header().is_closed.load(SeqCst) || !recovery::in_progress() {
            return false;
        }
        let lags =
            recovery::replayed().is_some_and(|at| walreceiver::received().lsn.0 > at.lsn.0 + MAX_REPLAY_LAG);
        let pause = if lags { POLL_INTERVAL } else { due.saturating_duration_since(Instant::now()) };
        if pause.is_zero() {
            return true;
        }
        wait::latch(pause.min(POLL_INTERVAL));
    }
}
