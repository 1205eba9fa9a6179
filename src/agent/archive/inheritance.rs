//! The files that a new leader must archive because no former leader is known to have archived them.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use biha_core::wal::SegmentSize;
use biha_core::{HistoryEntry, Lsn, NodeId};
use pgrx::log;

use super::gaps::Gaps;
use super::progress::Progress;
use crate::board;
use crate::board::leader_wal::{FormerLeader, await_former_leader, former_leader};
use crate::pg::wal::walreader::{Files, WalReader};
use crate::pg::xlog;
use crate::wal::archive_status::Note;
use crate::wal::{self, archive_status, history};

/// How long to wait for the report of a former leader that has stepped down as planned.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Segments that the former leader had not reported as archived.
pub struct Inheritance {
    former: NodeId,
    /// The numbers and names of the segments, ascending.
    segments: Vec<(u64, String)>,
    /// The former leader has stepped down as planned. It has probably archived the segments then, and reports that when it
    /// is back.
    awaits_report: bool,
    since: Instant,
    /// The archiver has been given the segments that this node has.
    is_given: bool,
    pub gaps: Gaps,
}

impl Inheritance {
    /// Marks what `progress` does not cover as not archived. The marks keep checkpoints from removing the files, and pass
    /// the duty on if this leader is replaced soon. `history` ends with the timeline of node `own`.
    pub fn claim(progress: Progress, history: &[HistoryEntry], own: NodeId) -> io::Result<Option<Self>> {
        let [.., parent, newest] = history else { return Ok(None) };
        // A node's own marks are exact for the time in which it led.
        let archived = if progress.leader == own { progress.term } else { progress.history };
        // The promotion has marked the history files after the parent's.
        let timelines = archived.max(1) + 1..=parent.timeline;
        // The next report would cover a file that this node lacks, and no later leader would archive that file.
        for timeline in timelines.clone() {
            history::provide(timeline, newest.timeline)?;
        }
        let histories: Vec<String> = timelines.map(history::file_name).collect();
        let size = xlog::segment_size();
        let named = |number| Some((number, history::file_of(history, number, size)?));
        let segments: Vec<_> = unreported(progress, history, own, size).filter_map(named).collect();
        archive_status::mark_unarchived(histories.iter().chain(segments.iter().map(|(_, name)| name)))?;
        archive_status::give_unless_placeholder(&histories)?;
        let backlog: Vec<_> = earlier_backlog(progress, history, own, size).filter_map(named).collect();
        // This node may have fetched such a file since it last led, and has then given it no note.
        let fetched = || {
            backlog.iter().map(|(_, name)| name).filter(|name| !archive_status::has_note(name, Note::Done))
        };
        archive_status::mark_unarchived(fetched())?;
        fetched().try_for_each(|name| archive_status::give(name))?;
        let gaps = Gaps::among(backlog.iter().chain(&segments).cloned());
        if segments.is_empty() && gaps.segments().is_empty() {
            return Ok(None);
        }
        let seal = board::status().and_then(|status| status.predecessors_seal);
        let was_sealed = seal.is_some_and(|end| end.timeline == parent.timeline);
        let awaits_report = !segments.is_empty()
            && parent.timeline == progress.term
            && (was_sealed || ends_with_shutdown(history, newest.fork));
        await_former_leader(awaits_report.then_some(progress.leader));
        let former = progress.leader;
        Ok(Some(Inheritance {
            former,
            segments,
            awaits_report,
            since: Instant::now(),
            is_given: false,
            gaps,
        }))
    }

    /// To be called once a second. Gives the archiver the segments that the former leader has not archived, or all of them if
    /// it does not report in time. A late report still counts, because an archive that refuses duplicates depends on it.
    /// The report advances `archived`, the segment up to which all is known to be archived.
    pub fn maintain(&mut self, archived: &mut u64) -> io::Result<()> {
        if self.awaits_report
            && let FormerLeader::Has { unarchived } = former_leader()
        {
            let reported = self.segments.partition_point(|(number, _)| *number < unarchived);
            for (number, name) in self.segments.drain(..reported) {
                *archived = number;
                self.gaps.note_archived(number);
                archive_status::release(&name)?;
            }
            self.awaits_report = false;
        }
        if self.is_given {
            return self.gaps.maintain();
        }
        if self.awaits_report && self.since.elapsed() < REPORT_TIMEOUT {
            return Ok(());
        }
        let missing = self.gaps.segments();
        let present: Vec<_> = self
            .segments
            .iter()
            .filter(|(number, _)| !missing.contains(number))
            .map(|(_, name)| name)
            .collect();
        present.iter().try_for_each(|name| archive_status::give(name))?;
        let former = self.former;
        if let (Some(first), Some(last)) = (present.first(), present.last()) {
            log!(
                "node {former} had not archived the WAL from \"{first}\" to \"{last}\": this node archives it"
            );
        }
        self.is_given = true;
        self.gaps.maintain()
    }
}

/// The segment of `history` in which the WAL of the reporting leader ends; `None` if that leader still leads.
fn end_of_term(progress: Progress, history: &[HistoryEntry], size: SegmentSize) -> Option<u64> {
    history.iter().find(|entry| entry.timeline > progress.term).map(|next| size.containing(next.fork))
}

/// The last segment of `history` that `progress` reports as archived. The leader may have archived later segments, but
/// those belong to an abandoned branch.
pub fn last_reported(progress: Progress, history: &[HistoryEntry], size: SegmentSize) -> u64 {
    let end = end_of_term(progress, history, size);
    end.map_or(progress.segment, |end| progress.segment.min(end.saturating_sub(1)))
}

/// The segments that node `own` inherits. PostgreSQL itself archives the segment in which the newest timeline begins.
pub(super) fn unreported(
    progress: Progress,
    history: &[HistoryEntry],
    own: NodeId,
    size: SegmentSize,
) -> Range<u64> {
    let first = match end_of_term(progress, history, size) {
        // Only the agent was restarted, and it has claimed the files before.
        None => return 0..0,
        Some(end) if progress.leader == own => end,
        _ => last_reported(progress, history, size) + 1,
    };
    first..history.last().map_or(0, |newest| size.containing(newest.fork))
}

/// The segments that node `own` had inherited and not archived when it made this report. It has no marks for those that it lacks.
pub(super) fn earlier_backlog(
    progress: Progress,
    history: &[HistoryEntry],
    own: NodeId,
    size: SegmentSize,
) -> Range<u64> {
    let term =
        history.iter().find(|entry| entry.timeline >= progress.term).filter(|_| progress.leader == own);
    progress.segment + 1..term.map_or(0, |term| size.containing(term.fork))
}

/// Was the former leader shut down cleanly? Its last record is a shutdown checkpoint then.
fn ends_with_shutdown(history: &[HistoryEntry], fork: Lsn) -> bool {
    let reader = WalReader::new(Files::of_server(wal::DIR), history.to_vec());
    reader.and_then(|mut reader| reader.seek(fork)).is_some_and(|last| last.shutdown_checkpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_covers_only_the_wal_of_its_own_leader() {
        const SIZE: u64 = 16 << 20;
        let history = [(1, 0), (2, 95), (4, 99)]
            .map(|(timeline, segment)| HistoryEntry { timeline, fork: Lsn(segment * SIZE + 40) });
        let inherited = |term, segment, own| {
            let progress = Progress { leader: NodeId(1), term, history: term, segment };
            unreported(progress, &history, NodeId(own), SegmentSize::DEFAULT)
        };
        assert_eq!(inherited(2, 96, 3), 97..99);
        assert!(inherited(2, 100, 3).is_empty());
        assert_eq!(inherited(1, 100, 3), 95..99, "segments 95 to 100 of timeline 1 were abandoned");
        assert!(inherited(2, 96, 1).is_empty(), "the node has its own marks");
        assert_eq!(inherited(1, 90, 1), 95..99, "it has no marks for the WAL of another leader");
    }
}
