//! The times in archived WAL.

use std::fmt;

use anyhow::Result;
use biha_core::wal::SegmentSize;
use biha_core::{Position, Timeline};

use super::archive::Archive;
use super::dump::WalDump;
use super::records::{ArchivedWal, Record, single_timeline};
use crate::host::tools::Tools;

/// The form of PostgreSQL's times, in which a zero stands for any digit.
const PATTERN: &[u8] = b"0000-00-00 00:00:00.000000";
/// The beginnings of the names of the records that end a transaction or begin a promoted server's timeline.
const RECORDS: [&str; 3] = ["COMMIT", "ABORT", "END_OF_RECOVERY"];

/// A time in UTC. The text has a fixed form, so its order is that of the times.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UtcTime(String);

impl fmt::Display for UtcTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+00", self.0)
    }
}

impl UtcTime {
    /// The last microsecond of a time that the locale C shows as "Fri Jan  1 10:20:30 2027".
    pub fn end_of_second(text: &str) -> Option<UtcTime> {
        const MONTHS: [&str; 12] =
            ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
        let [_, month, day, time, year] = Vec::from_iter(text.split_whitespace())[..] else { return None };
        let month = MONTHS.iter().position(|name| *name == month)? + 1;
        UtcTime::find(&format!("{year}-{month:02}-{day:0>2} {time}.999999"))
    }

    /// The first time in a text.
    pub fn find(text: &str) -> Option<UtcTime> {
        let fits = |(byte, wanted): (&u8, &u8)| byte == wanted || *wanted == b'0' && byte.is_ascii_digit();
        let found =
            text.as_bytes().windows(PATTERN.len()).find(|window| window.iter().zip(PATTERN).all(fits));
        found.map(|bytes| UtcTime(String::from_utf8_lossy(bytes).into_owned()))
    }
}

/// The time of the first commit, rollback or promotion that the archive has from this position on, in the files of the position's timeline.
pub fn first_time(
    tools: &Tools,
    archive: &Archive,
    size: SegmentSize,
    from: Position,
) -> Result<Option<UtcTime>> {
    let wal = ArchivedWal { tools, archive, size, history: &single_timeline(from.timeline) };
    let mut first = None;
    wal.scan(from.lsn, u64::MAX, &["Transaction", "XLOG"], |record| {
        first = first.take().or_else(|| time_of_record(record));
        first.is_some()
    })?;
    Ok(first)
}

/// The timeline that the first checkpoint or promotion from this position on names as the previous timeline.
pub fn previous_timeline(
    tools: &Tools,
    archive: &Archive,
    size: SegmentSize,
    start: Position,
) -> Result<Option<Timeline>> {
    let directory = tempfile::tempdir()?;
    let first = size.containing(start.lsn);
    // The record can continue in the next file.
    for number in first..=first + 1 {
        let name = size.file_name(start.timeline, number);
        if !archive.fetch_to(&name, &directory.path().join(&name))? && number == first {
            return Ok(None);
        }
    }
    let dump = WalDump::new(tools, directory.path(), start.lsn)
        .on_timeline(start.timeline)
        .until(size.end(first + 1))
        .of_resource_manager("XLOG");
    let named = |line: &str| line.split_once("; prev tli ")?.1.split(';').next()?.parse().ok();
    let mut previous = None;
    dump.list(|line| previous = previous.or_else(|| named(line)))?;
    Ok(previous)
}

/// The time of a record that ends a transaction or a recovery.
pub fn time_of_record(Record { description, .. }: Record<'_>) -> Option<UtcTime> {
    UtcTime::find(description).filter(|_| RECORDS.iter().any(|name| description.starts_with(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_pg_controldata_is_rounded_up() {
        let time = UtcTime::end_of_second("Fri Jan  1 10:20:30 2027");
        assert_eq!(time, Some(UtcTime("2027-01-01 10:20:30.999999".to_owned())));
        assert_eq!(UtcTime::end_of_second("???"), None);
    }

    #[test]
    fn only_ends_of_transactions_and_promotions_have_a_time() {
        let time = "2026-12-23 23:06:14.000120";
        for (description, has_time) in [
            (format!("COMMIT {time} UTC; inval msgs: catcache 55"), true),
            (format!("ABORT_PREPARED 735: {time} UTC"), true),
            (format!("END_OF_RECOVERY tli 2; prev tli 1; time {time} UTC"), true),
            (format!("RESTORE_POINT {time}"), false),
            ("COMMIT 2026-12-23".to_owned(), false),
        ] {
            let found = time_of_record(Record {
                start: biha_core::Lsn(0),
                xid: 0,
                manager: "",
                description: &description,
            });
            assert_eq!(found, has_time.then(|| UtcTime(time.to_owned())), "{description}");
        }
    }
}
