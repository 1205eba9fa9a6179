//! Files of earlier timelines that the archive refuses.
//!
//! A new leader may archive a file that the former one archived just before it was lost. Many commands, that of PostgreSQL's
//! manual among them, fail for a file that exists, and the archiver would then try that file for ever. But a command fails in the
//! same way when the archive is full or unreachable, so a refusal proves nothing.
//!
//! A refused file is therefore set aside, which lets later files pass, and is retried until the archive accepts it or is
//! known to have it.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use biha_core::wal::timeline_of_file;
use biha_core::{Diagnostic, Timeline};
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use super::verification::{ArchivedCopy, Verification};
use crate::files::paths::ARCHIVE_VERIFICATION;
use crate::pg::report::ToPostgres;
use crate::pg::wal::archiver::{self, Work};
use crate::wal::archive_status::{self, Note};

/// After so many failed attempts a file counts as refused. PostgreSQL's archiver then pauses for a minute.
const ATTEMPTS: i64 = 3;
/// The longest time between two retries. It is the interval of PostgreSQL's archiver.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A file that the archive has refused.
struct Refused {
    /// The time of the last refusal.
    at: Instant,
    /// How many files the archiver had archived by then.
    archived: i64,
    /// Whether the archive's copy has been looked for since then.
    verified: bool,
    /// The verdict that was last logged.
    reported: Option<ArchivedCopy>,
}

/// The refused files of one leadership.
#[derive(Default)]
pub struct Refusals {
    refused: BTreeMap<String, Refused>,
    failures: Failures,
    verification: Option<Verification>,
}

impl Refusals {
    /// To be called once a second on the leader of timeline `own`. `was_archived` tells whether a former leader has reported
    /// a file as archived.
    pub fn maintain(&mut self, own: Timeline, was_archived: impl Fn(&str) -> bool) -> io::Result<()> {
        let work = archiver::work();
        let accepted = self.forget_archived(&work)?;
        let is_earlier = |name: &&str| timeline_of_file(name).is_some_and(|of| of < own);
        let refused = self.failures.update(&work).filter(is_earlier);
        match refused.filter(|name| archive_status::has_note(name, Note::Ready)) {
            Some(name) if was_archived(name) => {
                archive_status::note_archived(name)?;
                log!("the archive refuses \"{name}\", which a former leader has archived");
            }
            Some(name) => self.set_aside(name, work.archived)?,
            None => {}
        }
        if accepted {
            // The archive has recovered, and will probably accept the others, too.
            self.refused.keys().try_for_each(|name| archive_status::give(name))?;
        } else if !self.refused.is_empty() {
            self.retry(work.archived)?;
        }
        self.verify()
    }

    /// Forgets the files that are archived by now. Returns whether the archiver has archived one of them last.
    fn forget_archived(&mut self, work: &Work) -> io::Result<bool> {
        // The archiver leaves no note if it succeeds with a file that was set aside during the attempt.
        let is_archived = |name: &&String| {
            **name == work.last_archived
                || archive_status::has_note(name, Note::Done)
                || !archive_status::is_waiting(name)
        };
        let archived: Vec<String> = self.refused.keys().filter(is_archived).cloned().collect();
        for name in &archived {
            archive_status::note_archived(name)?;
            self.refused.remove(name);
        }
        Ok(archived.contains(&work.last_archived))
    }

    fn set_aside(&mut self, name: &str, archived: i64) -> io::Result<()> {
        archive_status::set_aside(name)?;
        let reported = self.refused.get(name).and_then(|file| file.reported);
        self.refused
            .insert(name.to_owned(), Refused { at: Instant::now(), archived, verified: false, reported });
        Ok(())
    }

    /// Gives the archiver one file at a time, because each refusal holds up newer files for some seconds.
    fn retry(&self, archived: i64) -> io::Result<()> {
        let ready = archive_status::noted(Note::Ready)?;
        if ready.iter().any(|name| self.refused.contains_key(name)) {
            return Ok(());
        }
        next_retry(&self.refused, archived, ready.is_empty(), Instant::now())
            .map_or(Ok(()), archive_status::give)
    }

    fn verify(&mut self) -> io::Result<()> {
        if self.verification.is_none()
            && let Some((name, file)) = self.refused.iter_mut().find(|(_, file)| !file.verified)
        {
            file.verified = true;
            self.verification = Some(Verification::start(name, ARCHIVE_VERIFICATION)?);
        }
        let Some(verification) = &mut self.verification else { return Ok(()) };
        let Some(verdict) = verification.poll() else { return Ok(()) };
        let name = verification.name.clone();
        self.verification = None;
        let Some(file) = self.refused.get_mut(&name) else { return Ok(()) };
        let verdict = verdict?;
        if verdict == ArchivedCopy::Archived {
            archive_status::note_archived(&name)?;
        }
        if file.reported.replace(verdict) != Some(verdict) {
            report(&name, verdict);
        }
        Ok(())
    }
}

/// The file that has waited longest, if an idle archiver has archived another file since, or nothing was tried for
/// [`RETRY_INTERVAL`].
fn next_retry(
    refused: &BTreeMap<String, Refused>,
    archived: i64,
    is_idle: bool,
    now: Instant,
) -> Option<&str> {
    let (name, oldest) = refused.iter().min_by_key(|(_, file)| file.at)?;
    let is_overdue = refused.values().all(|file| now >= file.at + RETRY_INTERVAL);
    (is_overdue || is_idle && oldest.archived != archived).then_some(name)
}

/// Counts the archiver's consecutive failures with one file.
#[derive(Default)]
struct Failures {
    name: String,
    count: i64,
    /// The archiver's total at the last update.
    total: i64,
}

impl Failures {
    /// Returns the file that has now failed [`ATTEMPTS`] times.
    fn update<'a>(&mut self, work: &'a Work) -> Option<&'a str> {
        if self.name != work.last_failed {
            (self.name, self.count) = (work.last_failed.clone(), 0);
        }
        // The total decreases when the statistics are reset.
        self.count += (work.failed - std::mem::replace(&mut self.total, work.failed)).max(0);
        (self.count >= ATTEMPTS).then(|| {
            self.count = 0;
            work.last_failed.as_str()
        })
    }
}

fn report(name: &str, verdict: ArchivedCopy) {
    let (reason, hint) = match verdict {
        ArchivedCopy::Archived => {
            return log!("the archive refuses \"{name}\", and restore_command shows that it has the file");
        }
        ArchivedCopy::Different => (
            "The archive has a file of this name with different contents.",
            "If the archived file is incomplete or belongs to another server, move it out of the archive.".to_owned(),
        ),
        ArchivedCopy::NotFetched => (
            "restore_command could not fetch the file from the archive.",
            "Fix the cause of the failure of archive_command. If the archive has the file, check restore_command.".to_owned(),
        ),
        ArchivedCopy::NoRestoreCommand => (
            "The former leader may have archived the file, but that cannot be verified because restore_command is not set.",
            format!(
                "Fix the cause of the failure of archive_command. If the archive has the file, set restore_command in \
                 postgresql.conf, or compare the archived file with \"pg_wal/{name}\" and create the empty file \
                 \"pg_wal/archive_status/{name}.done\"."
            ),
        ),
    };
    let text = format!("the archive refuses \"{name}\" and is not known to have it");
    Diagnostic::new(text)
        .detail(format!("{reason} The file is kept and retried, and later files are archived meanwhile."))
        .hint(hint)
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_refused_after_each_round_of_attempts() {
        let mut failures = Failures::default();
        let mut refused = |failed, name: &str| {
            failures.update(&Work { failed, last_failed: name.to_owned(), ..Work::default() }).is_some()
        };
        assert!(!refused(2, "a"));
        assert!(!refused(3, "b"), "the failures of another file do not count");
        assert!(refused(5, "b"));
        assert!(!refused(5, "b"));
        assert!(!refused(0, ""), "the statistics were reset");
        assert!(refused(3, "b"));
    }

    #[test]
    fn files_are_retried_in_turn_when_the_archive_works_or_a_minute_has_passed() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut refused = BTreeMap::new();
        for (name, at) in [("a", start + second), ("b", start)] {
            refused.insert(name.to_owned(), Refused { at, archived: 5, verified: true, reported: None });
        }
        assert_eq!(next_retry(&refused, 5, true, start + second), None);
        assert_eq!(next_retry(&refused, 6, false, start + second), None, "newer files come first");
        assert_eq!(next_retry(&refused, 6, true, start + second), Some("b"));
        assert_eq!(next_retry(&refused, 5, false, start + RETRY_INTERVAL), None);
        assert_eq!(next_retry(&refused, 5, false, start + second + RETRY_INTERVAL), Some("b"));
    }
}
