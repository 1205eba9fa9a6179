//! The result of the last verification, for the metrics. A separate thread reads its file, because the disk may hang.

use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::files::last_verification::{self, Summary};

/// How long the request that starts a read waits for it. Later requests do not wait for the same read.
const READ_TIMEOUT: Duration = Duration::from_millis(20);

struct Cache {
    summary: Option<Summary>,
    is_reading: bool,
}

static CACHE: Mutex<Cache> = Mutex::new(Cache { summary: None, is_reading: false });
static READ_ENDED: Condvar = Condvar::new();

/// The current result, or the previous one if the disk is slow. Only for the answering thread, whose blocked signals the reader inherits.
pub fn get() -> Option<Summary> {
    let mut cache = CACHE.lock();
    if !cache.is_reading && thread::Builder::new().spawn(refresh).is_ok() {
        cache.is_reading = true;
        READ_ENDED.wait_for(&mut cache, READ_TIMEOUT);
    }
    cache.summary.clone()
}

fn refresh() {
    let summary = last_verification::read();
    *CACHE.lock() = Cache { summary, is_reading: false };
    READ_ENDED.notify_one();
}
