//! A stream of WAL that the agent requests itself: for a candidate that fetches WAL from another standby, and for a follower whose
//! replay is slow, delayed or paused.
//!
//! **Architecture invariant:** the agent requests WAL only while the startup process is detached from the WAL receiver
//! ([`crate::pg::intercept::receiver_view`]).

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use biha_core::wal::Flushed;
use biha_core::{Diagnostic, Lsn, NodeId, Position, Timeline, failure};

use crate::agent::order::superseded;
use crate::board;
use crate::members::conninfo;
use crate::pg::processes::wait;
use crate::pg::wal::walreceiver::{self, State};
use crate::wal::history;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Whether the agent may request WAL.
pub fn is_startup_detached() -> bool {
    board::agent().is_startup_detached.load(SeqCst)
}

pub struct Stream {
    pub source: NodeId,
    pub slot: Option<String>,
    /// Where this node's WAL ended at the beginning.
    pub from: Position,
    /// The last timeline to stream.
    pub target: Timeline,
}

impl Stream {
    /// Requests the WAL after `from`. The receiver must await a request.
    pub fn request(&self, from: Flushed) -> Result<(), Diagnostic> {
        let conninfo = conninfo::for_streaming(self.source)?;
        if !is_startup_detached() {
            return Err("the startup process controls the WAL receiver".into());
        }
        walreceiver::start(from, &conninfo, self.slot.as_deref());
        Ok(())
    }

    /// Requests the next timeline if one has ended. The source has then sent the history files of all newer ones. Fails if nothing more
    /// will arrive.
    pub fn advance(&self) -> Result<(), Diagnostic> {
        let ended = match walreceiver::state() {
            State::Stopped => return Err("the WAL receiver has exited; see the server log".into()),
            State::Idle | State::Streaming { .. } => return Ok(()),
            State::Waiting(ended) => ended,
        };
        let chain = history::read_as_postgresql(self.target)?;
        if !history::contains(&chain, self.from) {
            return Err(
                format!("the history of timeline {} does not contain {}", self.target, self.from).into()
            );
        }
        let next = chain.iter().skip_while(|entry| entry.timeline != ended).nth(1);
        let next = next.ok_or_else(|| failure!("timeline {ended} has ended"))?;
        self.request(Flushed { timeline: next.timeline, lsn: next.fork })
    }

    /// Receives all WAL before `until`. Gives up if there is no progress for `timeout`.
    pub fn fetch(
        &self,
        until: Position,
        timeout: Duration,
        is_superseded: impl Fn() -> bool,
    ) -> Result<(), Diagnostic> {
        self.request(self.from.into())?;
        let (mut last, mut progress) = ((walreceiver::received(), Lsn(0)), Instant::now());
        let stale = walreceiver::written();
        while last.0 < until.into() {
            self.advance()?;
            if is_superseded() {
                return Err(superseded());
            }
            if progress.elapsed() > timeout {
                return Err(failure!("nothing was received for {} ms", timeout.as_millis()));
            }
            walreceiver::allow_new_segments();
            wait::latch(POLL_INTERVAL);
            // A stream begins with the start of its segment. Only the highest position counts, so that reconnecting is no progress.
            let written = Some(walreceiver::written())
                .filter(|lsn| *lsn != stale)
                .map_or(last.1, |lsn| lsn.max(last.1));
            let now = (walreceiver::received(), written);
            if now != last {
                (last, progress) = (now, Instant::now());
            }
        }
        Ok(())
    }
}
