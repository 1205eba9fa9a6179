//! Confirms the segments that were archived after a failure or during a backlog, by fetching them with `restore_command`.
//!
//! A tool with a limit on its queue, such as pgBackRest with `archive-push-queue-max`, discards files in those situations and reports success.
//! The range of unconfirmed segments is part of the merged record, so the next leader continues the work.

use std::io;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, HistoryEntry};
use biha_health::backups::BackupChange;
use biha_health::backups::Lost;
use biha_io::archive_inquiry::Answer;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::search::Search;
use crate::board::backups;
use crate::files::paths;
use crate::pg::report::ToPostgres;
use crate::pg::wal::archiver;
use crate::pg::{clock, recovery, xlog};
use crate::wal::history;

/// So many waiting segments are a backlog. A shorter queue is ordinary on a busy server.
const BACKLOG: u64 = 8;
/// The pause after a search that has had no answer, or that needs a `restore_command`.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The confirmations of one leadership.
#[derive(Default)]
pub struct Confirmation {
    /// At the last call: the archiver's count of failures, and the segment up to which all counted as archived.
    before: Option<(i64, u64)>,
    /// The segments up to this one have waited during a failure or a backlog.
    suspect_until: u64,
    /// Failures have occurred, and no segment has been archived since.
    is_failing: bool,
    search: Option<(u64, Search)>,
    paused_at: Option<Instant>,
    /// Selects the witness, which changes after each search without an answer.
    uses_newest_file: bool,
    /// The first and the last of the consecutive segments that were found missing, and are not reported yet.
    missing: Option<(u64, u64)>,
    /// The last segment for which the archive has answered, and whether it has that segment or an earlier segment of this series of searches.
    answered: Option<(u64, bool)>,
}

impl Confirmation {
    pub fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Ends the running search, and delays the next.
    pub fn pause(&mut self) {
        self.search = None;
        self.paused_at = Some(Instant::now());
    }

    /// To be called once a second with the segment up to which all counts as archived. `inherited` is the same in the former leader's report.
    pub fn observe(&mut self, archived: u64, inherited: u64) {
        let (failures, written) = (archiver::work().failed, xlog::segment_size().containing(xlog::flushed()));
        let at_start = (failures, if inherited == 0 { archived } else { inherited });
        let (failures_before, archived_before) =
            self.before.replace((failures, archived)).unwrap_or(at_start);
        self.is_failing |= failures > failures_before;
        if self.is_failing || written.saturating_sub(archived_before + 1) >= BACKLOG {
            self.suspect_until = written.saturating_sub(1);
        }
        if archived <= archived_before {
            return;
        }
        self.is_failing = false;
        if self.suspect_until > archived_before {
            let first = archived_before + 1;
            let last = archived.min(self.suspect_until);
            backups::change(BackupChange::AddUnconfirmed { first, last });
        }
    }

    /// Looks for the next unconfirmed segment. `history` is that of this leader's timeline.
    pub fn maintain(&mut self, history: &[HistoryEntry]) -> io::Result<()> {
        if let Some((number, search)) = &mut self.search {
            let Some(answer) = search.poll()? else { return Ok(()) };
            let number = *number;
            self.search = None;
            self.conclude(number, answer, history);
        }
        if self.paused_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return Ok(());
        }
        let Some((first, _)) = backups::record().unconfirmed() else { return Ok(()) };
        // A series begins with the preceding segment. If that is missing too, the archive's retention may have removed both.
        self.answered =
            self.answered.filter(|(last, _)| last + 1 >= first && (*last < first || self.missing.is_some()));
        self.missing = self.missing.filter(|_| self.answered.is_some());
        let number = self.answered.map_or(first.saturating_sub(1), |(last, _)| last + 1);
        let Some(command) = recovery::restore_command(paths::SERVER_CONF) else {
            self.pause();
            return Ok(());
        };
        let Some(name) = history::file_of(history, number, xlog::segment_size()) else { return Ok(()) };
        let search = Search::new(command, &name, &self.witness(history), paths::ARCHIVE_CONFIRMATION);
        self.search = Some((number, search));
        Ok(())
    }

    /// The history file is small, but it may have been discarded too.
    fn witness(&self, history: &[HistoryEntry]) -> String {
        match history.last().filter(|_| !self.uses_newest_file) {
            Some(own) => history::file_name(own.timeline),
            None => archiver::work().last_archived,
        }
    }

    fn conclude(&mut self, number: u64, answer: Answer, history: &[HistoryEntry]) {
        let follows_archived = self.answered.is_some_and(|(_, has_found)| has_found);
        let range = backups::record().unconfirmed();
        match answer {
            Answer::Failed => {
                self.uses_newest_file = !self.uses_newest_file;
                return self.pause();
            }
            Answer::Missing(_) if follows_archived => {
                self.answered = Some((number, true));
                self.missing = Some((self.missing.map_or(number, |(first, _)| first), number));
                if range.is_some_and(|(_, last)| number < last) {
                    return;
                }
            }
            Answer::Missing(_) => {
                self.answered = Some((number, false));
                // The segment may have expired, or may have been discarded.
                if range.is_some_and(|(first, _)| number >= first) {
                    backups::change(BackupChange::UnbrokenSince(Some(clock::wall())));
                }
            }
            Answer::Found => self.answered = Some((number, true)),
        }
        if let Some((first, last)) = self.missing.take() {
            let name = |number| history::file_of(history, number, xlog::segment_size()).unwrap_or_default();
            report_gap(name(first), name(last));
        }
        backups::change(BackupChange::ConfirmUpTo(number));
    }
}

fn report_gap(first: String, last: String) {
    let text = format!("the archive has a gap: it lacks the WAL files \"{first}\" to \"{last}\"");
    Diagnostic::new(text).detail("The files were reported as archived, but restore_command does not find them. The archive's tool may limit its queue.").hint("If a node still has these files in pg_wal, archive them by hand. Otherwise take a new base backup: a restore from an older backup ends before these files.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
    backups::report(Lost::Wal { first, last, is_final: true });
    backups::change(BackupChange::UnbrokenSince(Some(clock::wall())));
}
