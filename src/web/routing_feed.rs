//! What the subscribers of `/routing` share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use hyper::body::Bytes;
use tokio::sync::{Semaphore, watch};

/// Largest number of streams. With the other connections it stays below the usual limit of 1024 open files. A further client gets a
/// single report, and so has to poll.
const SUBSCRIBERS: usize = 512;

/// The newest report and its subscribers. Only the thread that answers requests uses it.
#[derive(Debug)]
pub struct Feed {
    /// The newest report as a server-sent event; `None` while no task keeps it current.
    pub newest: watch::Sender<Option<Bytes>>,
    pub is_published: AtomicBool,
    pub permits: Arc<Semaphore>,
}

impl Feed {
    pub fn new() -> Self {
        Feed {
            newest: watch::Sender::new(None),
            is_published: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(SUBSCRIBERS)),
        }
    }
}
