//! Tells the agent that the cluster parameters may have changed, and what came of the worker that applies them.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU8, AtomicU32, Ordering::SeqCst};

use pgrx::{PGRXSharedMemory, PgAtomic, pg_shmem_init};

/// How the worker has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterWorkerEnd {
    /// The cluster has never had parameters.
    Unused = 1,
    /// This node's file has the current parameters.
    Applied,
    /// The file had them already, but the server had not loaded it.
    Unloaded,
    /// The server would not start with them, or the file could not be written.
    Refused,
    /// The transaction that changes them, or tries them, has not ended yet, or a trial must be repeated.
    Uncommitted,
    /// The table is older than the file, and there is WAL left to replay.
    Behind,
}

/// The startup process writes the first two, and must not wait for a lock.
#[derive(Default)]
struct Words {
    is_announced: AtomicBool,
    /// The last transaction that has announced a change; 0 once it has ended. It is stored before `is_announced`.
    transaction: AtomicU32,
    /// An operator wants harmful parameters to be tried again.
    retries: AtomicBool,
    /// An [`ParameterWorkerEnd`], or 0.
    outcome: AtomicU8,
    /// The version with which this server has failed after a restart, or 0.
    own_failure: AtomicI32,
    /// The highest such version that another member reports.
    members_failure: AtomicI32,
}

// SAFETY: there are only atomics.
unsafe impl PGRXSharedMemory for Words {}

// SAFETY: no other library uses this name.
static WORDS: PgAtomic<Words> = unsafe { PgAtomic::new(c"biha parameters") };

pub(super) fn register() {
    pg_shmem_init!(WORDS);
}

/// Notes that this transaction changes the parameters if it commits.
pub fn announce(transaction: u32) {
    WORDS.get().transaction.store(transaction, SeqCst);
    WORDS.get().is_announced.store(true, SeqCst);
}

/// Makes the agent compare this node's parameters with the table.
pub fn request_update() {
    WORDS.get().is_announced.store(true, SeqCst);
    super::latches().wake_agent();
}

/// Whether a change was announced since the last call.
pub fn take_announcement() -> bool {
    WORDS.get().is_announced.swap(false, SeqCst)
}

/// Whether the transaction of the last announcement is still running.
pub fn is_uncommitted(is_in_progress: impl FnOnce(u32) -> bool) -> bool {
    let word = &WORDS.get().transaction;
    let transaction = word.load(SeqCst);
    if transaction != 0 && is_in_progress(transaction) {
        return true;
    }
    // The ID would be used again after a wraparound. The exchange fails if another change was announced meanwhile.
    let _ = word.compare_exchange(transaction, 0, SeqCst, SeqCst);
    false
}

pub fn request_retry() {
    WORDS.get().retries.store(true, SeqCst);
}

pub fn take_retry_request() -> bool {
    WORDS.get().retries.swap(false, SeqCst)
}

pub fn set_own_failure(version: Option<i32>) {
    WORDS.get().own_failure.store(version.unwrap_or(0), SeqCst);
}

pub fn own_failure() -> Option<i32> {
    Some(WORDS.get().own_failure.load(SeqCst)).filter(|version| *version != 0)
}

pub fn set_members_failure(version: Option<i32>) {
    let before = WORDS.get().members_failure.swap(version.unwrap_or(0), SeqCst);
    if version.is_some_and(|version| version != before) {
        request_update();
    }
}

/// Whether any server has failed with this version after a restart.
pub fn has_failed(version: i32) -> bool {
    version != 0 && (own_failure() == Some(version) || WORDS.get().members_failure.load(SeqCst) == version)
}

pub fn report(outcome: ParameterWorkerEnd) {
    WORDS.get().outcome.store(outcome as u8, SeqCst);
}

/// The outcome that was reported since the last call.
pub fn take_outcome() -> Option<ParameterWorkerEnd> {
    use ParameterWorkerEnd::{Applied, Behind, Refused, Uncommitted, Unloaded, Unused};
    let number = WORDS.get().outcome.swap(0, SeqCst);
    [Unused, Applied, Unloaded, Refused, Uncommitted, Behind]
        .into_iter()
        .find(|outcome| *outcome as u8 == number)
}
