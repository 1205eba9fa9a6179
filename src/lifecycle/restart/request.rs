//! The request for a restart in place, and the operator's stop, which has precedence over it.
//!
//! Both are in a page of memory that the postmaster shares with its children. It is not part of PostgreSQL's shared
//! memory, which is already unmapped when the exiting postmaster reads them. They are never on disk, for two reasons: a
//! leader whose disk is sick must be able to step down, and a request on disk would outlive its postmaster, so that a
//! start that fails could repeat it for ever.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use biha_core::{Diagnostic, Lsn, Position, failure};

use crate::lifecycle::crash_recovery::CrashRecovery;
use crate::lifecycle::replay_panic::FailedReplay;
use crate::pg::processes::sharedpage::Shareable;

/// Longest conninfo of a repair's source, in bytes.
pub const MAX_SOURCE: usize = 3072;

/// Values of [`SharedPage::state`]: no request, one that is being written, and one that is complete.
const EMPTY: u32 = 0;
const WRITING: u32 = 1;
const COMPLETE: u32 = 2;

/// Values of [`SharedPage::repair`].
const NO_REPAIR: u32 = 0;
const REWIND: u32 = 1;
const RECLONE: u32 = 2;
const RESTORE: u32 = 3;

/// Stands for a position that is not known.
const NO_POSITION: Position = Position { timeline: 0, lsn: Lsn(0) };

/// What a child of the postmaster requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What to do with the data directory before the server starts again.
    pub repair: Option<Repair>,
}

/// How to change the database between the shutdown and the start. The source is a connection string of
/// keywords and values. It has no password, since it is visible in the process list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// A rewind, by pg_rewind if WAL after the fork has been replayed.
    Rewind {
        /// The server against which to rewind.
        source: String,
        /// Where this node's WAL has left that of the source, if that is known.
        fork: Option<Position>,
    },
    /// A new copy, by pg_basebackup.
    Reclone {
        /// The server to copy.
        source: String,
        /// Where this node's WAL ends.
        end: Position,
    },
    /// The installation of the copy that bihactl has recovered on the leader.
    Restore,
}

impl Repair {
    fn parts(&self) -> (u32, &str, Position) {
        match self {
            Repair::Rewind { source, fork } => (REWIND, source, fork.unwrap_or(NO_POSITION)),
            Repair::Reclone { source, end } => (RECLONE, source, *end),
            Repair::Restore => (RESTORE, "", NO_POSITION),
        }
    }
}

/// What the postmaster and its children tell each other. All zeros means that nothing has happened yet.
#[repr(C)]
pub struct SharedPage {
    pub crash_recovery: CrashRecovery,
    pub failed_replay: FailedReplay,
    state: AtomicU32,
    requester: AtomicI32,
    operator_stop: AtomicBool,
    fast_stop: AtomicBool,
    sealed: AtomicBool,
    repair: AtomicU32,
    end_timeline: AtomicU32,
    end_lsn: AtomicU64,
    source_len: AtomicUsize,
    source: [AtomicU8; MAX_SOURCE],
}

// SAFETY: all fields are atomics, for which zero is a valid value.
unsafe impl Shareable for SharedPage {}

impl SharedPage {
    /// Leaves a request in the name of the process `requester`, which then is to signal the postmaster.
    pub fn leave_request(&self, requester: i32, request: &Request) -> Result<(), Diagnostic> {
        let nothing = (NO_REPAIR, "", NO_POSITION);
        let (repair, source, end) = request.repair.as_ref().map_or(nothing, Repair::parts);
        let source = source.as_bytes();
        if source.len() > MAX_SOURCE {
            return Err(failure!("the source's conninfo is longer than {MAX_SOURCE} bytes"));
        }
        if self.operator_stopping() {
            return Err("the server is being stopped".into());
        }
        self.state
            .compare_exchange(EMPTY, WRITING, Ordering::SeqCst, Ordering::SeqCst)
            .map_err(|_| "a restart has already been requested".to_string())?;
        for (place, byte) in self.source.iter().zip(source) {
            place.store(*byte, Ordering::Relaxed);
        }
        self.source_len.store(source.len(), Ordering::Relaxed);
        self.repair.store(repair, Ordering::Relaxed);
        self.end_timeline.store(end.timeline, Ordering::Relaxed);
        self.end_lsn.store(end.lsn.0, Ordering::Relaxed);
        self.requester.store(requester, Ordering::Relaxed);
        self.state.store(COMPLETE, Ordering::SeqCst);
        Ok(())
    }

    /// Has this process left a request? Async-signal-safe.
    pub fn has_request_of(&self, process: i32) -> bool {
        self.state.load(Ordering::SeqCst) == COMPLETE && self.requester.load(Ordering::Relaxed) == process
    }

    /// Takes the request, so that it is carried out once only.
    pub fn take_request(&self) -> Option<Request> {
        if self.state.load(Ordering::SeqCst) != COMPLETE {
            return None;
        }
        let len = self.source_len.load(Ordering::Relaxed).min(MAX_SOURCE);
        let source: Vec<u8> = self.source.iter().take(len).map(|b| b.load(Ordering::Relaxed)).collect();
        let source = String::from_utf8_lossy(&source).into_owned();
        let end = Position {
            timeline: self.end_timeline.load(Ordering::Relaxed),
            lsn: Lsn(self.end_lsn.load(Ordering::Relaxed)),
        };
        let repair = match self.repair.load(Ordering::Relaxed) {
            REWIND => Some(Repair::Rewind { source, fork: (end != NO_POSITION).then_some(end) }),
            RECLONE => Some(Repair::Reclone { source, end }),
            RESTORE => Some(Repair::Restore),
            _ => None,
        };
        self.withdraw_request();
        Some(Request { repair })
    }

    /// Drops the request, if there is one.
    pub fn withdraw_request(&self) {
        self.state.store(EMPTY, Ordering::SeqCst);
    }

    /// Remembers that an operator stops the server, or a service manager for him. Async-signal-safe.
    pub fn note_operator_stop(&self) {
        self.operator_stop.store(true, Ordering::SeqCst);
    }

    /// Has anybody but biha told the server to stop?
    pub fn operator_stopping(&self) -> bool {
        self.operator_stop.load(Ordering::SeqCst)
    }

    /// Remembers that a fast shutdown begins, an operator's or biha's. Async-signal-safe.
    pub fn note_fast_stop(&self) {
        self.fast_stop.store(true, Ordering::SeqCst);
    }

    /// Says whether the WAL is sealed. No shutdown checkpoint can be written then, so a restart needs an immediate shutdown.
    pub fn set_sealed(&self, is_sealed: bool) {
        self.sealed.store(is_sealed, Ordering::SeqCst);
    }

    /// Async-signal-safe.
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::SeqCst)
    }

    /// Has a shutdown begun that does not wait for clients?
    pub fn stopping_fast(&self) -> bool {
        self.fast_stop.load(Ordering::SeqCst) || self.is_sealed()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn page() -> Box<SharedPage> {
        Box::new(SharedPage {
            crash_recovery: CrashRecovery::default(),
            state: AtomicU32::new(0),
            requester: AtomicI32::new(0),
            operator_stop: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            fast_stop: AtomicBool::new(false),
            failed_replay: FailedReplay::default(),
            repair: AtomicU32::new(0),
            end_timeline: AtomicU32::new(0),
            end_lsn: AtomicU64::new(0),
            source_len: AtomicUsize::new(0),
            source: [const { AtomicU8::new(0) }; MAX_SOURCE],
        })
    }

    #[test]
    fn a_request_is_taken_once_and_belongs_to_who_made_it() {
        let page = page();
        assert_eq!(page.take_request(), None);
        let source = "host=a dbname=b".to_string();
        let end = Position { timeline: 7, lsn: Lsn(0x1_0000_00A0) };
        let rewind = |fork| Repair::Rewind { source: source.clone(), fork };
        for repair in [rewind(None), rewind(Some(end)), Repair::Reclone { source: source.clone(), end }] {
            let request = Request { repair: Some(repair) };
            page.leave_request(7, &request).unwrap();
            assert!(page.has_request_of(7) && !page.has_request_of(8));
            assert_eq!(page.take_request(), Some(request));
            assert_eq!(page.take_request(), None);
            assert!(!page.has_request_of(7));
        }
        page.leave_request(8, &Request { repair: None }).unwrap();
        assert_eq!(page.take_request(), Some(Request { repair: None }));
    }

    #[test]
    fn a_second_request_is_refused() {
        let page = page();
        page.leave_request(7, &Request { repair: None }).unwrap();
        assert!(page.leave_request(8, &Request { repair: None }).is_err());
        assert!(page.has_request_of(7));
    }

    #[test]
    fn no_request_after_an_operators_stop_and_none_too_long() {
        let page = page();
        let long = Repair::Rewind { source: "x".repeat(MAX_SOURCE + 1), fork: None };
        assert!(page.leave_request(7, &Request { repair: Some(long) }).is_err());
        page.note_operator_stop();
        assert!(page.leave_request(7, &Request { repair: None }).is_err());
        assert_eq!(page.take_request(), None);
    }
}
