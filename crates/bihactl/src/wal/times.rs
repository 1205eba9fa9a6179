//! The times in archived WAL, and a recovery target's time in the same form.

use std::collections::VecDeque;
use std::{fmt, fs};

use anyhow::{Context, Result};
use biha_core::wal::SegmentSize;
use biha_core::{Position, Timeline};

use super::archive::Archive;
use super::dump::WalDump;
use crate::local_server::LocalServer;
use crate::local_server::temporary::single_user;
use crate::tools::{Show, Tools, run};

/// The form of PostgreSQL's times, in which a zero stands for any digit.
const PATTERN: &[u8] = b"0000-00-00 00:00:00.000000";
/// The beginnings of the names of the records that end a transaction or begin a promoted server's timeline.
const RECORDS: [&str; 3] = ["COMMIT", "ABORT", "END_OF_RECOVERY"];
/// The settings that decide what the text of a time means.
const TIME_SETTINGS: [&str; 3] = ["TimeZone", "DateStyle", "timezone_abbreviations"];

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

    /// The time that the recovery of `server` will read in this text. That server cannot run yet, so an empty database reads the text.
    pub fn parse(server: &LocalServer, text: &str) -> Result<UtcTime> {
        let directory = tempfile::tempdir()?;
        let mut initdb = server.tools.command("initdb");
        initdb.args(["--no-sync", "--no-locale", "--auth=reject", "--wal-segsize=1", "-U", "bihactl", "-D"]);
        run(initdb.arg(directory.path()), Show::Failure)?;
        let mut settings = vec![format!("bihactl.target={text}")];
        for name in TIME_SETTINGS {
            settings.push(format!("{name}={}", server.setting(name)?));
        }
        let query = "SELECT to_char(least(current_setting('bihactl.target')::timestamptz AT TIME ZONE 'UTC', '9999-01-01'), \
                     'YYYY-MM-DD HH24:MI:SS.US')";
        let problem = || format!("PostgreSQL could not read the time \"{text}\"");
        let answer = single_user::execute(&server.tools, directory.path(), "postgres", &settings, query);
        UtcTime::find(&answer.with_context(problem)?).with_context(problem)
    }
}

/// The time of the first commit, rollback or promotion that the archive has from this position on, in the files of the position's timeline.
pub fn first_time(
    tools: &Tools,
    archive: &Archive,
    size: SegmentSize,
    from: Position,
) -> Result<Option<UtcTime>> {
    let (directory, mut window) = (tempfile::tempdir()?, VecDeque::new());
    let path = |segment| directory.path().join(size.file_name(from.timeline, segment));
    let mut segment = size.containing(from.lsn);
    while archive.fetch_to(&size.file_name(from.timeline, segment), &path(segment))? {
        // A record can begin in the previous file.
        window.push_back(segment);
        let dump = WalDump::new(tools, directory.path(), size.start(window[0]).max(from.lsn))
            .on_timeline(from.timeline)
            .until(size.end(segment))
            .of_resource_manager("Transaction")
            .of_resource_manager("XLOG");
        let mut first = None;
        // An invalid record is normal at the end of a timeline's WAL.
        dump.list(|line| first = first.take().or_else(|| time_of_record(line)))?;
        if first.is_some() {
            return Ok(first);
        }
        if window.len() > 1 {
            window.pop_front().map_or(Ok(()), |oldest| fs::remove_file(path(oldest)))?;
        }
        segment += 1;
    }
    Ok(None)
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

/// The time in a line of pg_waldump, if that record ends a transaction or a recovery.
pub fn time_of_record(line: &str) -> Option<UtcTime> {
    let (_, description) = line.split_once(", desc: ")?;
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
            let found = time_of_record(&format!(
                "rmgr: XLOG len (rec/tot): 42/42, prev 0/3000028, desc: {description}"
            ));
            assert_eq!(found, has_time.then(|| UtcTime(time.to_owned())), "{description}");
        }
    }
}
