//! What the worker's threads share.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use biha_io::https::Files;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::watch;
use tokio::time::timeout;

use super::address::Complaint;
use super::admin_limits::AdminLimits;
use super::facts::Facts;
use super::routing_feed::Feed;
use super::snapshot::{Details, Snapshot};

/// How long an answer waits for a fresh snapshot. The main thread takes one in a fraction of a millisecond.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);

/// What the answering thread has for the server's log.
#[derive(Debug)]
pub enum News {
    /// The thread listens on this address.
    Listens(String),
    /// The thread cannot listen, or cannot use its certificate.
    Complaint(Complaint),
    /// The thread uses the certificate in the files.
    CertificateLoaded,
    /// An administrative request has begun or ended.
    Request(String),
    /// The thread has ended.
    Ended,
}

/// What all threads use.
#[derive(Debug)]
pub struct Shared {
    /// Event counter that wakes the main thread.
    bell: OwnedFd,
    /// Number of the last request for a fresh snapshot.
    asked: AtomicU64,
    /// Whether such a request needs fresh details, too.
    wants_details: AtomicBool,
    /// The newest snapshot, with the number of the last request before it was taken.
    newest: watch::Sender<(u64, Arc<Snapshot>)>,
    /// Number of changes that clients of `/events` are told at once.
    changes: watch::Sender<u64>,
    /// For the next snapshots.
    facts: Mutex<Arc<Facts>>,
    /// Certificate and key for HTTPS.
    files: watch::Sender<Files>,
    news: Mutex<Vec<News>>,
    admin: AdminLimits,
    routing: Feed,
}

impl Shared {
    /// An empty snapshot, and no news.
    pub fn new() -> io::Result<Shared> {
        Ok(Shared {
            bell: eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?,
            asked: AtomicU64::new(0),
            wants_details: AtomicBool::new(false),
            newest: watch::Sender::new((0, Arc::default())),
            changes: watch::Sender::new(0),
            facts: Mutex::default(),
            files: watch::Sender::default(),
            news: Mutex::default(),
            admin: AdminLimits::new(),
            routing: Feed::new(),
        })
    }

    /// Descriptor that is readable when the main thread has something to do.
    pub fn bell(&self) -> RawFd {
        self.bell.as_raw_fd()
    }

    fn ring(&self) {
        // This fails only when the counter would pass 2^64.
        let _ = rustix::io::write(&self.bell, &1_u64.to_ne_bytes());
    }

    /// Takes a snapshot and publishes it, which answers all requests so far. Only for the main thread.
    pub fn take_snapshot(&self, is_stopping: fn() -> bool) {
        let _ = rustix::io::read(&self.bell, &mut [0; 8]);
        let answers = self.asked.load(SeqCst);
        let wants_details = self.wants_details.swap(false, SeqCst);
        let (answered, details) = {
            let newest = self.newest.borrow();
            (newest.0, Arc::clone(&newest.1.details))
        };
        // Health checks come all the time and do not need the details. If there was no request, the controller has news, and the
        // details may have changed.
        let is_check = answers > answered && !wants_details;
        let details = if is_check { details } else { Arc::new(Details::take()) };
        let facts = Arc::clone(&self.facts.lock());
        let snapshot = Arc::new(Snapshot::take(facts, details, is_stopping()));
        let (_, last) = self.newest.send_replace((answers, Arc::clone(&snapshot)));
        if !snapshot.looks_like(&last) {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// A snapshot that was taken after this call. Its details may be older. If the main thread does not answer in time, this is
    /// the last snapshot.
    pub async fn fresh(&self) -> Arc<Snapshot> {
        let question = self.asked.fetch_add(1, SeqCst) + 1;
        let mut newest = self.newest.subscribe();
        self.ring();
        // An error would mean that the sender is gone, but it is a part of this struct.
        let _ = timeout(SNAPSHOT_TIMEOUT, newest.wait_for(|(answered, _)| *answered >= question)).await;
        Arc::clone(&newest.borrow().1)
    }

    /// As [`Shared::fresh`], with fresh details.
    pub async fn fresh_details(&self) -> Arc<Snapshot> {
        // This is set before the request is numbered. So the snapshot that answers the request has details that were taken after
        // this line.
        self.wants_details.store(true, SeqCst);
        self.fresh().await
    }

    /// Notifies of changes in the cluster.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Sets what the next snapshots have. Only for the main thread.
    pub fn publish_facts(&self, facts: Facts) {
        *self.facts.lock() = Arc::new(facts);
    }

    /// Makes the other thread read the certificate again. Only for the main thread.
    pub fn publish_files(&self, files: Files) {
        self.files.send_replace(files);
    }

    /// The certificate's place. It is sent again whenever the certificate must be read again.
    pub fn files(&self) -> watch::Receiver<Files> {
        self.files.subscribe()
    }

    /// The limits of administrative requests.
    pub fn admin(&self) -> &AdminLimits {
        &self.admin
    }

    /// The reports for proxies.
    pub fn routing(&self) -> &Feed {
        &self.routing
    }

    /// Makes the main thread write something to the server's log.
    pub fn tell(&self, news: News) {
        self.news.lock().push(news);
        self.ring();
    }

    /// Takes what must be logged. Only for the main thread.
    pub fn take_news(&self) -> Vec<News> {
        std::mem::take(&mut *self.news.lock())
    }
}
