//! The record of the archive, of destroyed slots, of the last restore and of the last restore rehearsal. It is a part of the
//! [incidents](crate::incidents).

use std::collections::BTreeMap;

use biha_core::{Lsn, Merge, NodeId, Timeline, WallTime, private_text};
use serde::{Deserialize, Serialize};

use crate::{Code, Problem, Severity};

/// The record must fit into one message, beside the other incidents.
const MAX_INCIDENTS: usize = 32;
const MAX_FOREIGN_TIMELINES: usize = 8;
const MAX_DETAIL: usize = 400;
const REHEARSAL: &str = "restore rehearsal";
const RESTORE: &str = "restore";
const FOREIGN_TIMELINE: &str = "foreign timeline";

/// Why a consumer cannot continue with its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SlotFate {
    Invalidated,
    WithoutWal,
    Repair,
    ChangeOfLeader,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lost {
    /// WAL files that are not known to be archived. Unless the gap is final, an absent node may have them.
    Wal {
        first: String,
        last: String,
        is_final: bool,
    },
    Slot {
        name: String,
        fate: SlotFate,
    },
}

impl Lost {
    fn subject(&self) -> &String {
        match self {
            Lost::Wal { first: name, .. } | Lost::Slot { name, .. } => name,
        }
    }
}

/// A later state prevails in a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Progress {
    Open,
    Acknowledged,
    /// The files have been found, a final gap has replaced this incident, or a base backup has followed the restore.
    Superseded,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Incident {
    /// Orders the incidents, whatever the nodes' clocks say.
    number: u32,
    at: WallTime,
    node: NodeId,
    lost: Lost,
    progress: Progress,
}

/// A restore of the cluster, which is open until a base backup is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Restore {
    /// The timeline that the restore has opened.
    timeline: Timeline,
    progress: Progress,
    at: WallTime,
}

/// From the best result to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RehearsalResult {
    Equal,
    #[serde(rename = "not compared")]
    NotCompared,
    Different,
    /// The backup could not be restored, or not to the end of the archive.
    Failed,
}

impl RehearsalResult {
    pub fn name(self) -> &'static str {
        ["equal", "not compared", "different", "failed"][self as usize]
    }
}

/// The result of `bihactl restore --verify`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rehearsal {
    pub at: WallTime,
    pub result: RehearsalResult,
    pub detail: String,
}

impl Rehearsal {
    /// The detail of a failure, for the record. Every role can read it.
    pub fn failed_step(step: &str) -> String {
        format!("{}{step}", private_text::FAILED_STEP)
    }

    fn remove_private_text(&mut self) {
        if self.result == RehearsalResult::Failed {
            private_text::remove_from_detail(&mut self.detail);
        }
    }
}

/// The value of the setting `biha.backup_state`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupState {
    /// Since this time the leaders have archived all WAL.
    pub unbroken_since: Option<WallTime>,
    /// When the last WAL file was written up to which the archive has all files.
    pub unbroken_until: Option<WallTime>,
    /// The end of that file.
    pub archived: Option<Lsn>,
    /// How many WAL files were archived after a failure or during a backlog, and have not been fetched from the archive since.
    pub unconfirmed_files: u64,
    pub rehearsal: Option<Rehearsal>,
    /// An administrator has acknowledged that there is no sign of a backup.
    pub absence_acknowledged: bool,
}

/// What changes the record. The function of the record that has the same name describes each change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupChange {
    Report { lost: Lost, node: NodeId, at: WallTime },
    EndWaitingGaps,
    UnbrokenSince(Option<WallTime>),
    AddUnconfirmed { first: u64, last: u64 },
    ConfirmUpTo(u64),
    Rehearsal(Rehearsal),
    NoteRestore { timeline: Timeline, at: WallTime },
    NoteBackup(Timeline),
    NoteForeignTimeline { timeline: Timeline, at: WallTime },
}

/// The numbers count the changes of a value, so that the last change prevails in a merge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRecord {
    /// The newest first.
    incidents: Vec<Incident>,
    unbroken_since: (u32, Option<WallTime>),
    /// The first and the last segment that may be unconfirmed. The range also includes the segments between two incidents.
    unconfirmed: (u32, Option<(u64, u64)>),
    rehearsal: Option<(u32, Rehearsal, Progress)>,
    restore: Option<Restore>,
    /// The newest timelines that other servers have put into the archive, and when each was found.
    foreign_timelines: BTreeMap<Timeline, (Progress, WallTime)>,
}

impl Merge for BackupRecord {
    fn merge(&mut self, other: &BackupRecord) {
        self.unbroken_since = self.unbroken_since.max(other.unbroken_since);
        self.unconfirmed = self.unconfirmed.max(other.unconfirmed);
        self.restore = self.restore.max(other.restore);
        for (timeline, state) in &other.foreign_timelines {
            self.note_foreign_timeline(*timeline, *state);
        }
        let mut theirs = other.rehearsal.clone();
        if let Some((_, rehearsal, _)) = &mut theirs {
            rehearsal.remove_private_text();
        }
        self.rehearsal = self.rehearsal.take().max(theirs);
        self.incidents.extend_from_slice(&other.incidents);
        self.incidents.sort_by(|a, b| b.cmp(a));
        self.incidents
            .dedup_by(|a, b| (a.number, a.at, a.node, &a.lost) == (b.number, b.at, b.node, &b.lost));
        self.incidents.truncate(MAX_INCIDENTS);
    }
}

impl BackupRecord {
    pub fn apply(&mut self, change: BackupChange) {
        match change {
            BackupChange::Report { lost, node, at } => self.report(lost, node, at),
            BackupChange::EndWaitingGaps => self.end_waiting_gaps(),
            BackupChange::UnbrokenSince(since) => self.set_unbroken_since(since),
            BackupChange::AddUnconfirmed { first, last } => self.add_unconfirmed(first, last),
            BackupChange::ConfirmUpTo(segment) => self.confirm_up_to(segment),
            BackupChange::Rehearsal(rehearsal) => self.set_rehearsal(rehearsal),
            BackupChange::NoteRestore { timeline, at } => self.note_restore(timeline, at),
            BackupChange::NoteBackup(timeline) => self.note_backup(timeline),
            BackupChange::NoteForeignTimeline { timeline, at } => {
                self.note_foreign_timeline(timeline, (Progress::Open, at))
            }
        }
    }

    fn open(&self) -> impl Iterator<Item = &Incident> {
        self.incidents.iter().filter(|incident| incident.progress == Progress::Open)
    }

    /// Adds a loss, unless it is reported already.
    fn report(&mut self, lost: Lost, node: NodeId, at: WallTime) {
        if self.open().all(|known| known.lost.subject() != lost.subject()) {
            let number = self.incidents.first().map_or(0, |newest| newest.number.saturating_add(1));
            self.incidents.insert(0, Incident { number, at, node, lost, progress: Progress::Open });
            self.incidents.truncate(MAX_INCIDENTS);
        }
    }

    /// Ends the reports of gaps for which the leader has waited.
    fn end_waiting_gaps(&mut self) {
        for incident in &mut self.incidents {
            if matches!(incident.lost, Lost::Wal { is_final: false, .. })
                && incident.progress == Progress::Open
            {
                incident.progress = Progress::Superseded;
            }
        }
    }

    /// Whether an operator has accepted the loss of this WAL file.
    pub fn is_gap_accepted(&self, file: &str) -> bool {
        self.incidents.iter().any(|incident| {
            incident.progress == Progress::Acknowledged
                && matches!(&incident.lost, Lost::Wal { first, last, .. } if (first.as_str()..=last).contains(&file))
        })
    }

    pub fn unbroken_since(&self) -> Option<WallTime> {
        self.unbroken_since.1
    }

    /// `None` means that nothing is archived.
    fn set_unbroken_since(&mut self, since: Option<WallTime>) {
        self.unbroken_since = (self.unbroken_since.0.saturating_add(1), since);
        if since.is_none() {
            self.confirm_up_to(u64::MAX);
        }
    }

    /// The first and the last segment that count as archived, but that the archive's tool may have discarded.
    pub fn unconfirmed(&self) -> Option<(u64, u64)> {
        self.unconfirmed.1
    }

    fn add_unconfirmed(&mut self, first: u64, last: u64) {
        let (known_first, known_last) = self.unconfirmed().unwrap_or((first, last));
        self.set_unconfirmed(Some((first.min(known_first), last.max(known_last))));
    }

    /// The segments up to this one are in the archive, or no longer matter.
    fn confirm_up_to(&mut self, segment: u64) {
        let rest = self.unconfirmed().filter(|(_, last)| *last > segment);
        self.set_unconfirmed(rest.map(|(first, last)| (first.max(segment + 1), last)));
    }

    fn set_unconfirmed(&mut self, range: Option<(u64, u64)>) {
        if range != self.unconfirmed.1 {
            self.unconfirmed = (self.unconfirmed.0.saturating_add(1), range);
        }
    }

    pub fn rehearsal(&self) -> Option<&Rehearsal> {
        self.rehearsal.as_ref().map(|(_, rehearsal, _)| rehearsal)
    }

    fn set_rehearsal(&mut self, mut rehearsal: Rehearsal) {
        rehearsal.remove_private_text();
        rehearsal.detail.truncate(rehearsal.detail.floor_char_boundary(MAX_DETAIL));
        let number = self.rehearsal.as_ref().map_or(0, |(number, ..)| number.saturating_add(1));
        self.rehearsal = Some((number, rehearsal, Progress::Open));
    }

    /// A restore has opened this timeline. A repeated report changes nothing.
    fn note_restore(&mut self, timeline: Timeline, at: WallTime) {
        if self.restore.is_none_or(|known| known.timeline < timeline) {
            self.restore = Some(Restore { timeline, progress: Progress::Open, at });
        }
    }

    /// A base backup was taken on this timeline.
    fn note_backup(&mut self, timeline: Timeline) {
        if let Some(restore) = self.restore.as_mut().filter(|restore| restore.timeline <= timeline) {
            restore.progress = Progress::Superseded;
        }
    }

    fn note_foreign_timeline(&mut self, timeline: Timeline, state: (Progress, WallTime)) {
        let known = self.foreign_timelines.entry(timeline).or_insert(state);
        *known = state.max(*known);
        if self.foreign_timelines.len() > MAX_FOREIGN_TIMELINES {
            self.foreign_timelines.pop_first();
        }
    }

    /// Whether another server has opened this timeline.
    pub fn is_foreign(&self, timeline: Timeline) -> bool {
        self.foreign_timelines.contains_key(&timeline)
    }

    /// Whether no base backup is known since the last restore.
    pub fn awaits_backup(&self) -> bool {
        self.restore.is_some_and(|restore| restore.progress == Progress::Open)
    }

    /// Acknowledges the problems with these subjects.
    pub fn acknowledge(&mut self, subjects: &[String]) {
        let incidents =
            self.incidents.iter_mut().map(|known| (known.lost.subject().as_str(), &mut known.progress));
        let rehearsal = self.rehearsal.as_mut().map(|(.., progress)| (REHEARSAL, progress));
        let restore = self.restore.as_mut().map(|restore| (RESTORE, &mut restore.progress));
        let foreign = self.foreign_timelines.values_mut().map(|(progress, _)| (FOREIGN_TIMELINE, progress));
        for (subject, progress) in incidents.chain(rehearsal).chain(restore).chain(foreign) {
            if subjects.iter().any(|named| named == subject) {
                *progress = Progress::Acknowledged.max(*progress);
            }
        }
    }

    pub fn problems(&self) -> Vec<Problem> {
        let failed = self.rehearsal.iter().filter(|(_, last, progress)| {
            last.result != RehearsalResult::Equal && *progress == Progress::Open
        });
        let failed = failed.map(|(_, Rehearsal { at, result, detail }, _)| {
            let detail = format!("the last restore rehearsal has the result \"{}\": {detail}", result.name());
            let remedy = "Correct the cause or take a new base backup, and repeat \"bihactl restore --verify\". To end this report without a rehearsal";
            (*at, Problem::new(Code::RehearsalFailed, Severity::Warning, detail, remedy).about(REHEARSAL))
        });
        let restore =
            self.restore.filter(|_| self.awaits_backup()).map(|restore| (restore.at, restore.problem()));
        let foreign = self.foreign_timelines.iter().rfind(|(_, (progress, _))| *progress == Progress::Open);
        let foreign = foreign.map(|(timeline, (_, at))| (*at, foreign_timeline_problem(*timeline)));
        let all = self
            .open()
            .map(|incident| (incident.at, incident.problem()))
            .chain(failed)
            .chain(restore)
            .chain(foreign);
        all.map(|(at, problem)| Problem { since: Some(at), ..problem.with_command("bihactl acknowledge") })
            .collect()
    }
}

fn foreign_timeline_problem(timeline: Timeline) -> Problem {
    let detail = format!(
        "another server has put timeline {timeline} into the archive, and a restore would return that server's data"
    );
    let remedy = "Turn archive_mode off on that server. Then switch over, so that the cluster's timeline is the newest again, and take a \
                  base backup. A restore to an earlier time needs --target-timeline. Afterwards";
    Problem::new(Code::ForeignTimeline, Severity::Warning, detail, remedy).about(FOREIGN_TIMELINE)
}

impl Restore {
    fn problem(self) -> Problem {
        let detail =
            format!("no base backup is known since the restore that opened timeline {}", self.timeline);
        let remedy = "The newest backup may belong to the discarded history, and could then not restore what is written now. Take a full \
                      base backup. This report ends with a base backup of the leader while it archives WAL. After any other backup";
        Problem::new(Code::BackupNeeded, Severity::Warning, detail, remedy).about(RESTORE)
    }
}

impl Incident {
    fn problem(&self) -> Problem {
        let (code, detail, remedy) = match &self.lost {
            Lost::Wal { first, last, is_final } => (
                Code::ArchiveGap,
                format!(
                    "the archive may have a gap: the WAL files \"{first}\" to \"{last}\" are not known to be archived"
                ),
                match is_final {
                    true => {
                        "A restore from an older backup ends before these files. Take a new base backup. Afterwards"
                    }
                    false => {
                        "Start the absent nodes, from which the leader fetches the files. If those nodes are lost, take a new base backup. Afterwards"
                    }
                },
            ),
            Lost::Slot { name, fate } => {
                let what = match fate {
                    SlotFate::Invalidated => "was invalidated",
                    SlotFate::WithoutWal => "needs WAL that no node has",
                    SlotFate::Repair => "was removed by a rewind or a re-clone",
                    SlotFate::ChangeOfLeader => "has not survived a change of leader",
                };
                (
                    Code::SlotDestroyed,
                    format!(
                        "replication slot \"{name}\" of node {} {what}, so its consumer may have missed data",
                        self.node
                    ),
                    "Set up the consumer again: a backup server needs a new base backup, and a subscriber a new copy of its tables. Afterwards",
                )
            }
        };
        Problem::new(code, Severity::Warning, detail, remedy).about(self.lost.subject())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str) -> Lost {
        Lost::Slot { name: name.into(), fate: SlotFate::ChangeOfLeader }
    }

    #[test]
    fn a_failure_that_an_earlier_version_has_recorded_loses_its_text() {
        let rehearsal = |result, detail: &str| Rehearsal { at: 9, result, detail: detail.to_owned() };
        let step = Rehearsal::failed_step("the recovery");
        for (result, detail, is_kept) in [
            (RehearsalResult::Failed, "the backup's command has failed: KEY=1 cp", false),
            (RehearsalResult::Failed, step.as_str(), true),
            (RehearsalResult::Different, "block 1 differs", true),
        ] {
            let stored = BackupRecord {
                rehearsal: Some((0, rehearsal(result, detail), Progress::Open)),
                ..BackupRecord::default()
            };
            let (mut merged, mut received) = (BackupRecord::default(), BackupRecord::default());
            merged.merge(&stored);
            received.set_rehearsal(rehearsal(result, detail));
            assert_eq!(merged, received);
            assert_eq!(merged == stored, is_kept, "{detail}");
        }
    }

    #[test]
    fn an_acknowledgment_survives_an_old_copy_but_does_not_cover_a_second_loss() {
        let mut old = BackupRecord::default();
        [9, 10].into_iter().for_each(|at| old.report(slot("w"), NodeId(1), at));
        old.set_rehearsal(Rehearsal { at: 9, result: RehearsalResult::Failed, detail: String::new() });
        let subjects: Vec<String> =
            old.problems().into_iter().filter_map(|problem| problem.subject).collect();
        assert_eq!(subjects, ["w", REHEARSAL]);
        let mut new = old.clone();
        new.acknowledge(&subjects);
        new.merge(&old);
        old.merge(&new);
        assert_eq!((new.problems(), &old), (vec![], &new));
        new.report(slot("w"), NodeId(1), 3);
        old.merge(&new);
        assert_eq!(old.problems().len(), 1);
    }

    #[test]
    fn only_an_operator_accepts_a_gap_or_ends_a_final_one() {
        let mut record = BackupRecord::default();
        for is_final in [false, true] {
            record.report(Lost::Wal { first: "3".into(), last: "5".into(), is_final }, NodeId(1), 9);
            record.end_waiting_gaps();
            assert_eq!((record.problems().len(), record.is_gap_accepted("4")), (is_final.into(), false));
        }
        record.acknowledge(&["3".into()]);
        assert!(record.is_gap_accepted("4") && !record.is_gap_accepted("6"));
    }

    #[test]
    fn an_old_copy_does_not_bring_back_confirmed_segments() {
        let mut record = BackupRecord::default();
        record.add_unconfirmed(5, 6);
        record.add_unconfirmed(9, 9);
        let old = record.clone();
        record.confirm_up_to(5);
        record.merge(&old);
        assert_eq!(record.unconfirmed(), Some((6, 9)));
        record.confirm_up_to(9);
        record.merge(&old);
        assert_eq!(record.unconfirmed(), None);
    }

    #[test]
    fn only_a_later_backup_ends_the_report_of_a_restore() {
        let mut record = BackupRecord::default();
        record.note_restore(7, 1);
        let old = record.clone();
        record.note_backup(6);
        assert!(record.problems()[0].is(Code::BackupNeeded));
        record.note_backup(8);
        record.note_restore(7, 2);
        record.merge(&old);
        assert_eq!(record.problems(), []);
        record.note_restore(12, 3);
        assert!(record.awaits_backup());
        record.acknowledge(&[RESTORE.to_owned()]);
        assert_eq!(record.problems(), []);
    }

    #[test]
    fn a_full_record_is_small() {
        let mut record = BackupRecord::default();
        (0..500).for_each(|number| record.report(slot(&format!("{number:063}")), NodeId(u32::MAX), i64::MAX));
        record.set_rehearsal(Rehearsal { at: 9, result: RehearsalResult::Failed, detail: "é".repeat(9999) });
        assert!(serde_json::to_vec(&record).expect("JSON").len() < 8 << 10);
    }
}
