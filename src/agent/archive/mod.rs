//! Keeps the archive whole over changes of leader (`archive_mode = on`).
//!
//! Only the leader archives. If it is lost, PostgreSQL never archives what it had left, although all nodes have that WAL. So:
//! - The leader reports up to which file all is archived ([`biha_core::LeaderWal`]). Followers keep what is newer.
//! - The next leader gives its own archiver what was left ([`inheritance`]), and fetches the files that it lacks ([`gaps`]).
//! - A file counts as archived only if an archiver has succeeded with it, or if it can be fetched from the archive
//!   ([`refusals`]).
//! - Files that were archived after a failure or during a backlog are fetched once ([`confirmation`]).
//! - A placeholder replaces no archived history file ([`placeholders`]).
//! - Once the new leader has archived these files, the former one no longer keeps them for its archiver.

mod after_restore;
mod command;
mod confirmation;
mod gaps;
mod inheritance;
mod placeholders;
mod progress;
mod refusals;
mod search;
pub mod shown;
#[cfg(test)]
mod simulation;
pub mod takeover;
mod timelines;
mod verification;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::wal::timeline_of_file;
use biha_core::{Diagnostic, HistoryEntry, Lsn, NodeId, Position, Timeline};
use biha_health::backups::BackupChange;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, warning};

use self::after_restore::AfterRestore;
use self::confirmation::Confirmation;
use self::gaps::Gaps;
use self::inheritance::Inheritance;
use self::placeholders::Placeholders;
use self::progress::{Progress, ProgressFile};
use self::refusals::Refusals;
use self::timelines::ArchivedTimelines;
use super::download_result::DownloadResult;
use crate::board::leader_wal::{Told, told};
use crate::board::{self, Status};
use crate::files::paths;
use crate::pg::report::ToPostgres;
use crate::pg::wal::{archiver, wal_page};
use crate::pg::{clock, recovery, xlog};
use crate::settings::guc;
use crate::wal::archive_status::Note;
use crate::wal::{self, archive_status, history, partial_segment, summaries};

/// How long a new leader may take to say what it has archived.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a running search in the archive is polled.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// What this node does for the archive.
pub struct Archive {
    started: Instant,
    /// This node led before its restart. Otherwise its marks in archive_status say nothing about the archive.
    has_led: bool,
    /// The first segment that this node could not archive then, because it lacked the file.
    first_gap: Option<u64>,
    progress: ProgressFile,
    /// The segment for which [`Archive::publish`] has last published a time.
    published: Option<u64>,
    leads: Option<Leadership>,
    placeholders: Placeholders,
    /// The timeline for which the last segments of its ancestors have been provided, and whether WAL was summarized then.
    ends_provided: Option<(Timeline, bool)>,
    /// A leader that has not said yet what it has archived, and since when it leads.
    silent: Option<(NodeId, Instant)>,
    left_reported: bool,
    timelines: ArchivedTimelines,
    after_restore: AfterRestore,
}

/// The time in which this node leads.
struct Leadership {
    timeline: Timeline,
    history: Vec<HistoryEntry>,
    inheritance: Option<Inheritance>,
    refusals: Refusals,
    confirmation: Confirmation,
    /// The segment up to which the former leader has reported that all is archived; 0 without a report.
    archived_before: u64,
    /// The same for history files.
    history_before: Timeline,
}

impl Archive {
    pub fn new() -> Self {
        let mut progress = ProgressFile::load();
        if !xlog::archiving() {
            // The report would be long out of date when archiving is turned on again.
            progress.set(None);
        }
        Archive {
            started: Instant::now(),
            has_led: Path::new(paths::HAS_LED).exists(),
            first_gap: progress.get().and_then(first_gap),
            progress,
            published: None,
            leads: None,
            placeholders: Placeholders::default(),
            ends_provided: None,
            silent: None,
            left_reported: false,
            timelines: ArchivedTimelines::default(),
            after_restore: AfterRestore::default(),
        }
    }

    /// To be called once a second on every data node. A leader calls [`Archive::lead`] as well.
    pub fn maintain(&mut self, status: &Status) {
        if recovery::in_progress() {
            self.follow(status);
        }
        self.timelines.maintain(status);
        self.provide_timeline_ends();
        self.search();
        self.publish();
    }

    /// Advances a running search, which needs several commands for each file. Returns the delay until the next call, if one is needed.
    pub fn continue_search(&mut self) -> Option<Duration> {
        if self.is_searching() {
            self.search();
        }
        self.is_searching().then_some(SEARCH_INTERVAL)
    }

    fn is_searching(&self) -> bool {
        self.placeholders.is_searching()
            || self.leads.as_ref().is_some_and(|leads| leads.confirmation.is_searching())
    }

    fn search(&mut self) {
        let Some(timeline) = xlog::timeline_in_production().filter(|_| xlog::archiving()) else { return };
        if let Err(error) = self.placeholders.maintain(timeline) {
            self.placeholders = Placeholders::default();
            warning!("could not archive a placeholder for a timeline history file: {error}");
        }
        if let Some(leads) = &mut self.leads
            && let Err(error) = leads.confirmation.maintain(&leads.history)
        {
            leads.confirmation.pause();
            warning!("could not confirm archived WAL: {error}");
        }
    }

    /// See [`partial_segment`]. On a follower only the WAL summarizer needs these files.
    fn provide_timeline_ends(&mut self) {
        let (leads, summarizes) = (xlog::timeline_in_production(), summaries::are_written());
        let replays = recovery::replayed().filter(|_| summarizes).map(|end| end.timeline);
        let Some(timeline) = leads.or(replays) else { return };
        if self.ends_provided.replace((timeline, summarizes)) != Some((timeline, summarizes))
            && let Err(error) = provide_ends(timeline, summarizes)
        {
            warning!("could not copy the last WAL segment of an earlier timeline: {error}");
        }
    }

    /// Publishes how far the archive is complete. The time is that of this node's file.
    fn publish(&mut self) {
        let Some(end) = wal_page::end_of_wal() else { return };
        let (segment, size) = (self.progress.get().map(|progress| progress.segment), xlog::segment_size());
        // A restore ends before the first timeline whose history file is missing, whatever later segments the archive has.
        let has_histories = self.progress.get().is_none_or(|progress| progress.history >= progress.term);
        if has_histories && segment == self.published {
            return;
        }
        // Until replay has passed the segment, a follower's file of that name may be a recycled one.
        self.published = segment.filter(|number| has_histories && size.end(*number) <= end.lsn);
        let written_at = self.published.and_then(|number| {
            let name = history::file_of(&history::read_as_postgresql(end.timeline).ok()?, number, size)?;
            let file = Path::new(wal::DIR).join(name).metadata().ok()?;
            Some(file.mtime() * 1_000_000 + file.mtime_nsec() / 1000)
        });
        board::backups::set_archived(segment.map(|number| size.end(number)), written_at);
    }

    /// The segments that this leader must archive, but lacks.
    pub fn gaps(&self) -> BTreeSet<u64> {
        self.leads.as_ref().map(Leadership::gaps).unwrap_or_default()
    }

    /// The note for a segment of this node's history that was fetched from another member. Only a leader's report shows that a segment is
    /// archived. Without a note, a follower decides at its promotion.
    pub fn note_for_fetched(&self, number: u64, history: &[HistoryEntry]) -> Option<Note> {
        let reported = |progress| inheritance::last_reported(progress, history, xlog::segment_size());
        if self.gaps().contains(&number) {
            Some(Note::SetAside)
        } else if !archive_status::leader_archives() || self.progress.get().map(reported) >= Some(number) {
            Some(Note::Done)
        } else {
            None
        }
    }

    pub fn note_fetch(&mut self, outcome: &DownloadResult) {
        if let Some(Leadership { inheritance: Some(inheritance), .. }) = &mut self.leads {
            inheritance.gaps.note_fetch(outcome);
        }
    }

    /// On a leader, once a second: gives the archiver what the former leader has left. Returns the history file and the
    /// segment up to which all is archived.
    pub fn lead(&mut self) -> Option<(Timeline, u64)> {
        let timeline = xlog::timeline_in_production()?;
        if let Err(error) = self.after_restore.maintain(timeline) {
            warning!("could not find out whether a base backup has followed the last restore: {error}");
        }
        if !archive_status::leader_archives() {
            if board::backups::record().unbroken_since().is_some() {
                board::backups::change(BackupChange::UnbrokenSince(None));
            }
            return None;
        }
        self.archived(board::status()?.node, timeline).unwrap_or_else(|error| {
            warning!("could not find out what is archived: {error}");
            None
        })
    }

    fn archived(&mut self, own: NodeId, timeline: Timeline) -> io::Result<Option<(Timeline, u64)>> {
        let leads = match self.leads.take().filter(|leads| leads.timeline == timeline) {
            Some(leads) => leads,
            None => {
                let progress = self.progress_before(timeline);
                if progress.is_none() {
                    // Nothing is known about the WAL of earlier leaders.
                    board::backups::change(BackupChange::UnbrokenSince(None));
                }
                Leadership::begin(own, timeline, progress)?
            }
        };
        let leads = self.leads.insert(leads);
        // The report is made in any case, because followers keep no WAL for the archive without it.
        if let Err(error) = leads.maintain() {
            warning!("could not archive the WAL of a former leader: {error}");
        }
        let before_gap = leads.gaps().first().map(|first| first.saturating_sub(1));
        let archived = archive_status::archived_up_to(timeline, leads.archived_before)?
            .map(|(history, segment)| (history, segment.min(before_gap.unwrap_or(segment))));
        if before_gap.is_none() {
            board::backups::change(BackupChange::EndWaitingGaps);
        }
        if board::backups::record().unbroken_since().is_none() {
            board::backups::change(BackupChange::UnbrokenSince(Some(clock::wall())));
        }
        if let Some((history, segment)) = archived {
            leads.confirmation.observe(segment, leads.archived_before);
            self.progress.set(Some(Progress { leader: own, term: timeline, history, segment }));
        }
        Ok(archived)
    }

    /// The report from which the leader of `timeline` starts. It is this leader's own if only the agent was restarted.
    fn progress_before(&self, timeline: Timeline) -> Option<Progress> {
        let reports = self.progress.get().into_iter().chain(told().as_ref().and_then(progress::reported));
        reports.filter(|progress| progress.term <= timeline).max_by_key(|progress| progress.term)
    }

    /// On a follower, once a second: forgets what it has not archived when it led, as soon as the leader has.
    fn follow(&mut self, status: &Status) {
        let Some(replayed) = recovery::replayed().filter(|_| archive_status::leader_archives()) else {
            return;
        };
        if let Some(progress) = told().as_ref().and_then(progress::reported) {
            self.progress.set(Some(progress));
        }
        let waiting = match archive_status::waiting() {
            Ok(waiting) => waiting,
            Err(error) => return warning!("could not find out what is archived: {error}"),
        };
        let size = xlog::segment_size();
        let first = waiting.iter().filter_map(|name| size.number_of(name)).chain(self.first_gap).min();
        if self.has_led {
            board::leader_wal::set_unarchived(first.unwrap_or(size.containing(replayed.lsn)));
        }
        if waiting.is_empty() {
            return;
        }
        let told = told().filter(|told| Some(told.leader) == status.leader);
        let archived = told.as_ref().and_then(|told| told.wal.archived);
        if self.started.elapsed() < FIRST_REPORT_TIMEOUT || status.leader.is_none() {
            // The leader may not know yet what is left here.
            return;
        }
        if !std::mem::replace(&mut self.left_reported, true) {
            report_left(&waiting, archived.and(status.leader));
        }
        if let (Some(told), Some((_, archived))) = (told, archived) {
            forget_archived(&waiting, &told, archived, replayed);
        }
    }

    /// On a follower: where the WAL begins that nobody has archived yet. This node must have it if it is to lead next.
    pub fn needs(&mut self, status: &Status) -> Option<Lsn> {
        let progress = match told() {
            Some(told) => progress::reported(&told)?,
            None => self.progress.get().filter(|_| recovery::in_progress())?,
        };
        match status.leader.filter(|leader| *leader != progress.leader) {
            None => self.silent = None,
            Some(leader) => {
                let since = self.silent.filter(|(silent, _)| *silent == leader).map(|(_, since)| since);
                let since = since.unwrap_or_else(Instant::now);
                self.silent = Some((leader, since));
                if since.elapsed() > FIRST_REPORT_TIMEOUT {
                    return None;
                }
            }
        }
        Some(xlog::segment_size().end(progress.segment))
    }
}

impl Leadership {
    fn begin(own: NodeId, timeline: Timeline, progress: Option<Progress>) -> io::Result<Self> {
        archive_status::give_unless_placeholder(&archive_status::noted(Note::SetAside)?)?;
        let history = history::read_as_postgresql(timeline)?;
        let (inheritance, archived_before) = match progress {
            Some(progress) => (
                Inheritance::claim(progress, &history, own)?,
                inheritance::last_reported(progress, &history, xlog::segment_size()),
            ),
            None => (None, 0),
        };
        let (refusals, history_before) =
            (Refusals::default(), progress.map_or(0, |progress| progress.history));
        let confirmation = Confirmation::default();
        Ok(Leadership {
            timeline,
            history,
            inheritance,
            refusals,
            confirmation,
            archived_before,
            history_before,
        })
    }

    fn gaps(&self) -> BTreeSet<u64> {
        self.inheritance.as_ref().map(|inheritance| inheritance.gaps.segments()).unwrap_or_default()
    }

    fn maintain(&mut self) -> io::Result<()> {
        if let Some(inheritance) = &mut self.inheritance {
            inheritance.maintain(&mut self.archived_before)?;
        }
        // A file that has come with a copy or a rewind may have no note. PostgreSQL then archives it once more before it removes
        // it (`XLogArchiveCheckDone`).
        self.refusals.maintain(self.timeline, |name| {
            is_covered(name, &self.history, self.archived_before)
                || name.ends_with(".history")
                    && timeline_of_file(name).is_some_and(|of| of <= self.history_before)
        })
    }
}

/// The first segment that this node lacked, if the report is its own.
fn first_gap(progress: Progress) -> Option<u64> {
    let (own, size) = (history::read_as_postgresql(progress.term).ok()?, xlog::segment_size());
    let backlog = inheritance::earlier_backlog(progress, &own, guc::node_id(), size);
    Gaps::among(backlog.filter_map(|number| Some((number, history::file_of(&own, number, size)?))))
        .segments()
        .pop_first()
}

fn provide_ends(timeline: Timeline, summarizes: bool) -> io::Result<()> {
    let (directory, size) = (Path::new(wal::DIR), xlog::segment_size());
    let history = history::read(timeline)?;
    if !summarizes {
        return partial_segment::restore_names(
            directory,
            &Vec::from_iter(history::short_timelines(&history, size)),
            size,
        );
    }
    let ends = Vec::from_iter(history::switch_points(&history));
    if let Some(fork) = ends.last().filter(|_| !recovery::in_progress() && xlog::archiving()) {
        partial_segment::archive_copy(directory, *fork, size)?;
        archiver::wake();
    }
    partial_segment::restore_names(directory, &ends, size)
}

/// Is this file one of the segments of `history` up to the number `last`?
fn is_covered(name: &str, history: &[HistoryEntry], last: u64) -> bool {
    let size = xlog::segment_size();
    size.number_of(name).is_some_and(|number| {
        number <= last && history::file_of(history, number, size).as_deref() == Some(name)
    })
}

/// The leader has archived these files, so this node must not do so when it leads again.
fn forget_archived(waiting: &[String], told: &Told, archived: u64, replayed: Position) {
    if replayed.timeline != told.term.0 {
        return;
    }
    let history = history::read_as_postgresql(replayed.timeline).unwrap_or_default();
    for name in waiting.iter().filter(|name| is_covered(name, &history, archived)) {
        if let Err(error) = archive_status::note_archived(name) {
            warning!("could not record that \"{name}\" is archived: {error}");
        }
    }
}

/// Says that files were left when this node led, and who archives them now.
fn report_left(files: &[String], by: Option<NodeId>) {
    let (Some(first), Some(last)) = (files.first(), files.last()) else { return };
    let text = format!("the WAL from \"{first}\" to \"{last}\" was not archived while this node led");
    if let Some(leader) = by {
        return log!("{text}: node {leader} archives it");
    }
    Diagnostic::new(text).detail("PostgreSQL does not archive these files while this node is a follower, and removes them when it no longer needs \
             them. The leader does not archive them either. A restore from the archive ends before these files.").hint("Copy the files that are marked .ready in pg_wal/archive_status from pg_wal into the archive now, or make a new \
             base backup.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}
