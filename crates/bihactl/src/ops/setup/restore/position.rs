//! Where a recovery has ended, and whether the archive has WAL beyond that position.

use std::time::SystemTime;

use anyhow::{Context, Result};
use biha_core::wal::{LONG_PAGE_HEADER, SegmentSize, history};
use biha_core::{HistoryEntry, Lsn, Position, Timeline, history_file_name};

use super::Restoration;
use super::server_files::OWNER_ONLY;
use crate::host::datadir::DataDir;
use crate::local_server::temporary::PrivateServer;
use crate::sql::{server_error, superuser_session};
use crate::wal::archive::Archive;
use crate::wal::records::ArchivedWal;
use crate::wal::target::{Point, Target};
use crate::{files, report, ui};

/// Where a recovery has ended.
pub struct RecoveredPosition {
    /// The new timeline.
    pub(super) timeline: Timeline,
    /// Where the new timeline has left its parent, which is the end of the replayed WAL.
    pub fork: Position,
    /// Later than the fork if the archive ends within a record.
    pub read_up_to: Lsn,
    /// The time of the last transaction that was replayed.
    pub last_commit: Option<SystemTime>,
    pub(super) segment_size: SegmentSize,
    /// Describes a gap in the archive, if the recovery was to replay all WAL.
    pub missing: Option<String>,
}

impl Restoration<'_> {
    /// Prints the time up to which the data was restored, or `unknown_time` if this server process has replayed no commit.
    pub(super) fn report_position(
        &self,
        dir: &DataDir,
        private: &PrivateServer,
        target: Option<&Target>,
        unknown_time: &str,
    ) -> Result<RecoveredPosition> {
        let login = private.login(&self.user)?;
        let mut session = superuser_session(&login).with_context(|| {
            format!("could not log in as \"{}\": name a superuser with --username", login.user)
        })?;
        let target_time =
            target.filter(|target| matches!(target.point, Point::Time(_))).map(|target| target.point.text());
        let row = session.query_one(
            "SELECT date_trunc('milliseconds', last)::text, extract(epoch FROM $1::text::timestamptz - last)::float8, \
                    left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), \
                    (SELECT setting::bigint FROM pg_settings WHERE name = 'wal_segment_size'), last \
             FROM pg_last_xact_replay_timestamp() last",
            &[&target_time],
        );
        let row = row.map_err(|e| server_error(&e))?;
        let last: Option<String> = row.get(0);
        let before: Option<f64> = row.get(1);
        let timeline = Timeline::from_str_radix(row.get(2), 16)?;
        self.correct_history(dir, timeline)?;
        let history = read_history(dir, timeline)?;
        let fork = history::switch_points(&history)
            .next_back()
            .context("the server has not opened a new timeline")?;
        let last = last.unwrap_or_else(|| unknown_time.to_owned());
        let before = before.map(|seconds| format!("; {} before the time that you named", duration(seconds)));
        report::set("restored_to", row.get::<_, Option<String>>(0));
        ui::say(&format!("restored to {last} on timeline {}{}", fork.timeline, before.unwrap_or_default()));
        let segment_size =
            SegmentSize::new(row.get::<_, i64>(3).try_into()?).context("invalid wal_segment_size")?;
        Ok(RecoveredPosition {
            timeline,
            fork,
            read_up_to: fork.lsn,
            last_commit: row.get(4),
            segment_size,
            missing: None,
        })
    }

    /// Makes the new timeline's history file lead through the WAL that was replayed. The file is not archived before the server's next start.
    fn correct_history(&self, dir: &DataDir, timeline: Timeline) -> Result<()> {
        let file = dir.file("pg_wal").join(history_file_name(timeline));
        let written = files::read_text(&file)?.context("the server has not opened a new timeline")?;
        let mut text = history::without_unreached_parents(&written).unwrap_or(written);
        if self.purpose.continues_as_cluster() {
            text = history::marked_as_restored(&text)
                .context("the server has written an invalid history file")?;
        }
        files::replace(&file, text.as_bytes(), OWNER_ONLY)
    }
}

/// The history of a timeline in the copy's pg_wal. Like PostgreSQL, this takes a timeline without a file for the first one.
pub(super) fn read_history(dir: &DataDir, timeline: Timeline) -> Result<Vec<HistoryEntry>> {
    let text = files::read_text(&dir.file("pg_wal").join(history_file_name(timeline)))?.unwrap_or_default();
    history::parse_replayed(timeline, &text)
        .with_context(|| format!("the history file of timeline {timeline} is invalid"))
}

/// Is there WAL of the `wanted` history in the archive that should have been applied, and was not?
pub(super) fn find_gap(
    reached: &RecoveredPosition,
    wanted: &[HistoryEntry],
    archive: &Archive,
) -> Result<Option<String>> {
    let at = reached.fork.lsn;
    let later = history::later_segments(wanted, reached.read_up_to, reached.segment_size);
    let found = archive.find(&later)?;
    Ok(found.map(|name| {
        format!("WAL is missing in the archive: recovery has ended at {at}, but there is {name}, too")
    }))
}

/// Whether the archive has a valid record at `end`. The recovery would have replayed it, so it has arrived later.
pub(super) fn has_grown(wal: &ArchivedWal<'_>, end: Lsn) -> Result<bool> {
    let mut first = None;
    wal.scan(end, u64::MAX, &[], |record| {
        first.get_or_insert(record.start);
        true
    })?;
    // A page header may precede the record.
    Ok(first.is_some_and(|start| start.0 <= end.0 + LONG_PAGE_HEADER))
}

pub fn duration(seconds: f64) -> String {
    match seconds {
        seconds if seconds < 120.0 => format!("{} s", (seconds * 10.0).round() / 10.0),
        seconds if seconds < 7200.0 => format!("{:.0} min", seconds / 60.0),
        seconds => format!("{:.0} h", seconds / 3600.0),
    }
}
