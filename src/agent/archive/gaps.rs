//! Segments that a leader must archive, but does not have.
//!
//! A leader reports once a second what it has archived, so its last report can lack segments that the archive has. Such segments are
//! looked up there, and are [fetched from the other members](crate::agent::owed_wal) meanwhile. Until each segment is found or given up, the
//! leader's own report stays before it, so that no member removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use biha_core::Diagnostic;
use biha_health::backups::BackupChange;
use biha_health::backups::Lost;
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use super::verification::{ArchivedCopy, Verification};
use crate::agent::download_result::DownloadResult;
use crate::board::backups;
use crate::files::paths::ARCHIVE_GAP_SEARCH;
use crate::pg::report::ToPostgres;
use crate::pg::{clock, xlog};
use crate::wal::{self, archive_status, kept};

/// After a change of leader, the other members get this time to answer before a gap is reported.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// What the other members have said about a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Members {
    NotAsked,
    /// A member that has not answered may have the segment.
    Incomplete,
    LackIt,
}

/// What is known of a segment that neither the leader has, nor `restore_command` can fetch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub members: Members,
    /// An operator has acknowledged the gap.
    pub is_accepted: bool,
    /// The followers can no longer retain the WAL from this segment on.
    pub is_beyond_limit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Report the gap, and keep asking.
    Report,
    GiveUp,
}

impl Evidence {
    pub(super) fn step(self) -> Step {
        match self.members {
            Members::NotAsked => Step::Wait,
            Members::Incomplete if !self.is_accepted && !self.is_beyond_limit => Step::Report,
            Members::Incomplete | Members::LackIt => Step::GiveUp,
        }
    }
}

pub struct Gaps {
    /// The names of the missing segments, by number.
    missing: BTreeMap<u64, (String, Members)>,
    search: Option<Verification>,
    /// The last segment that was not found in the archive. The search stops there.
    not_found: Option<(String, ArchivedCopy)>,
    since: Instant,
    is_reported: bool,
}

impl Gaps {
    pub fn among(segments: impl Iterator<Item = (u64, String)>) -> Self {
        let missing = segments
            .filter(|(_, name)| !exists(name))
            .map(|(number, name)| (number, (name, Members::NotAsked)));
        Gaps {
            missing: missing.collect(),
            search: None,
            not_found: None,
            since: Instant::now(),
            is_reported: false,
        }
    }

    pub fn segments(&self) -> BTreeSet<u64> {
        self.missing.keys().copied().collect()
    }

    pub fn note_archived(&mut self, number: u64) {
        self.missing.remove(&number);
    }

    pub fn note_fetch(&mut self, outcome: &DownloadResult) {
        for (number, (_, members)) in &mut self.missing {
            if outcome.nowhere.contains(number) {
                *members = Members::LackIt;
            } else if outcome.postponed.contains(number) && self.since.elapsed() > GRACE_PERIOD {
                *members = Members::Incomplete;
            }
        }
    }

    /// To be called once a second.
    pub fn maintain(&mut self) -> io::Result<()> {
        let fetched: BTreeSet<String> =
            self.missing.values().map(|(name, _)| name.clone()).filter(|name| exists(name)).collect();
        archive_status::mark_unarchived(fetched.iter())?;
        fetched.iter().try_for_each(|name| archive_status::give(name))?;
        self.missing.retain(|_, (name, _)| !fetched.contains(name));
        if let Some(verdict) = self.search_archive()? {
            self.decide(verdict);
        }
        Ok(())
    }

    /// Returns the verdict once the archive has not supplied the first missing segment.
    fn search_archive(&mut self) -> io::Result<Option<ArchivedCopy>> {
        while let Some((_, (name, _))) = self.missing.first_key_value() {
            if let Some((_, verdict)) = self.not_found.as_ref().filter(|(searched, _)| searched == name) {
                return Ok(Some(*verdict));
            }
            let running = self.search.take().filter(|search| search.name == *name);
            let mut search = running.map_or_else(|| Verification::start(name, ARCHIVE_GAP_SEARCH), Ok)?;
            match search.poll().transpose()? {
                None => {
                    self.search = Some(search);
                    return Ok(None);
                }
                Some(ArchivedCopy::Archived) => {
                    log!(
                        "restore_command shows that the archive has \"{name}\", which this node has removed"
                    );
                    self.missing.pop_first();
                }
                Some(verdict) => self.not_found = Some((name.clone(), verdict)),
            }
        }
        self.search = None;
        Ok(None)
    }

    /// Takes the step of the first segment, together with the next segments that have the same step.
    fn decide(&mut self, verdict: ArchivedCopy) {
        let (record, limit) =
            (backups::record(), kept::limit(xlog::inserted()).max(kept::own_limit(xlog::inserted())));
        let mut steps = self.missing.iter().map(|(number, (name, members))| {
            let (is_accepted, is_beyond_limit) =
                (record.is_gap_accepted(name), xlog::segment_size().start(*number) < limit);
            (Evidence { members: *members, is_accepted, is_beyond_limit }.step(), *number, name.clone())
        });
        let Some(first @ (step, ..)) = &steps.next() else { return };
        let (_, end, last) = steps.take_while(|(next, ..)| next == step).last().unwrap_or(first.clone());
        match step {
            Step::Wait => return,
            Step::Report if std::mem::replace(&mut self.is_reported, true) => return,
            Step::Report => {}
            Step::GiveUp => {
                self.missing.retain(|number, _| *number > end);
                self.is_reported = false;
                backups::change(BackupChange::EndWaitingGaps);
                backups::change(BackupChange::UnbrokenSince(Some(clock::wall())));
            }
        }
        if !(record.is_gap_accepted(&first.2) && record.is_gap_accepted(&last)) {
            report_gap(first.2.clone(), last, verdict, *step == Step::GiveUp);
        }
    }
}

fn exists(name: &str) -> bool {
    Path::new(wal::DIR).join(name).exists()
}

fn report_gap(first: String, last: String, verdict: ArchivedCopy, is_final: bool) {
    let text = format!(
        "the archive may have a gap: the WAL files \"{first}\" to \"{last}\" are not known to be archived"
    );
    let search = match verdict {
        ArchivedCopy::NoRestoreCommand => {
            "The archive cannot be searched because restore_command is not set."
        }
        _ => "restore_command could not fetch the first file.",
    };
    Diagnostic::new(text).detail(format!("No leader has reported the files as archived, and no available node has them. {search}")).hint(match is_final {
            true => "If the archive lacks the files, take a new base backup: a restore from an older backup ends before these files.",
            false => "Start the absent nodes, or take a new base backup.",
        }).report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
    backups::report(Lost::Wal { first, last, is_final });
}
