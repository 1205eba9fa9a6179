//! The limits that all administrative requests share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::failed_logins::FailedLogins;

/// Largest number of concurrent sessions, each of which has a thread.
const MAX_SESSIONS: usize = 8;
/// Longest delay of the worker's exit for responses that are not sent yet.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What outlives a request.
#[derive(Debug)]
pub struct AdminLimits {
    pub sessions: Arc<Semaphore>,
    pub failed_logins: Mutex<FailedLogins>,
    /// Each authenticated request holds a clone until its connection has ended.
    pub unanswered: Arc<()>,
}

impl AdminLimits {
    pub fn new() -> Self {
        AdminLimits {
            sessions: Arc::new(Semaphore::new(MAX_SESSIONS)),
            failed_logins: Mutex::default(),
            unanswered: Arc::default(),
        }
    }

    /// Delays the worker's exit until the responses are sent, because the restart that ends the worker may be what a client has
    /// requested. Only for the main thread.
    pub fn await_responses(&self) {
        let end = Instant::now() + EXIT_TIMEOUT;
        while Arc::strong_count(&self.unanswered) > 1 && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
