//! Replaces missing or corrupt WAL that an elected node has yet to replay with the copy of another member.
//!
//! As little as possible is replaced, because the other member's WAL may be corrupt in another place.

use std::collections::BTreeSet;

use biha_core::{Diagnostic, Lsn, Mode, NodeState, Position};
use pgrx::log;

use super::copied_wal::{self, Source};
use super::final_replay;
use crate::board;
use crate::files::paths;
use crate::pg::xlog;
use crate::wal::{self, history};

/// Tries to make replay pass the unreadable record at `start`, on its way to `end`. Returns the new replay position, or `None` if no
/// member's WAL has helped.
pub fn replay_past(
    start: Position,
    end: Position,
    is_canceled: &impl Fn() -> bool,
) -> Result<Option<Position>, Diagnostic> {
    // Two leaders of one term may have written different WAL under the same file name.
    let Some(status) = board::status().filter(|status| !status.config.two_leaders_possible()) else {
        return Ok(None);
    };
    let chain = history::read(end.timeline).map_err(Diagnostic::of)?;
    let size = xlog::segment_size();
    // The record may continue in the next segment.
    for lsn in
        BTreeSet::from([1, 2].map(|segments| size.start(size.containing(start.lsn) + segments).min(end.lsn)))
    {
        let timeline = history::timeline_at(&chain, Lsn(lsn.0 - 1)).unwrap_or(end.timeline);
        let until = Position { timeline, lsn };
        let sources = status.members.iter().filter(|member| {
            let has_wal = member.position.is_some_and(|its| its >= until && history::contains(&chain, its));
            has_wal && member.id != status.node && member.online && member.state != NodeState::NodeError
        });
        for source in sources.map(|member| member.id) {
            let directory = match status.config.members.get(&source).map(|member| member.mode) {
                Some(Mode::Regular) => wal::DIR,
                Some(Mode::RefereeWithWal) => paths::RECEIVED_WAL,
                Some(Mode::Referee) | None => continue,
            };
            if let Err(text) = copied_wal::copy(Source::Member(source, directory), start, until, is_canceled)
            {
                log!("could not replace the unreadable WAL at {start}: {text}");
                continue;
            }
            let replayed = final_replay::advance_to(end, is_canceled)?;
            if replayed > start {
                log!("replaced the unreadable WAL from {start} to {until} with that of node {source}");
                return Ok(Some(replayed));
            }
        }
    }
    Ok(None)
}
