//! What the agent reports of `pg_wal`: the controller learns how far back a leader's WAL goes, as a follower that needs older
//! WAL must be re-cloned.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};

use biha_core::Lsn;
use pgrx::warning;

use super::DIR;
use crate::board;
use crate::pg::{recovery, xlog};

/// How often the oldest segment is looked for. A follower takes longer than this to notice that it gets no WAL.
const PERIOD: Duration = Duration::from_secs(5);

/// Looks at `pg_wal` from time to time.
#[derive(Default)]
pub struct Reporter {
    looked_at: Option<Instant>,
}

impl Reporter {
    /// Reports on a leader where its oldest WAL starts, if that is due.
    pub fn report(&mut self) {
        if recovery::in_progress() || self.looked_at.is_some_and(|at| at.elapsed() < PERIOD) {
            return;
        }
        self.looked_at = Some(Instant::now());
        match oldest_wal() {
            Ok(oldest) => board::agent().oldest_wal.store(oldest.map_or(0, |lsn| lsn.0), Ordering::Relaxed),
            Err(error) => warning!("could not read directory \"{}\": {error}", DIR),
        }
    }
}

/// Where the oldest segment in `pg_wal` starts.
fn oldest_wal() -> io::Result<Option<Lsn>> {
    let mut oldest = None;
    for entry in fs::read_dir(DIR)? {
        let name = entry?.file_name();
        let size = xlog::segment_size();
        let start = name.to_str().and_then(|name| size.number_of(name)).map(|number| size.start(number));
        oldest = start.into_iter().chain(oldest).min();
    }
    Ok(oldest)
}
