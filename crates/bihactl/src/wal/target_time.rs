//! Turns the text of a target time into one moment, which every later step uses.
//!
//! The text alone is not enough. A server in recovery reads "today" as 1 January 2000, and a backup tool uses the zone of its host.

use anyhow::{Context, Error, Result};
use tempfile::TempDir;

use super::times::UtcTime;
use crate::checks::configuration::last_command_line;
use crate::host::tools::{Show, Tools, run};
use crate::local_server::LocalServer;
use crate::local_server::temporary::single_user;
use crate::outcome::{Advice, refused};

/// The settings that decide what the text of a time means.
const SETTINGS: [&str; 3] = ["timezone", "datestyle", "timezone_abbreviations"];
/// A text that has one meaning with both of these depends on neither setting. [`super::target::Target::check`] refuses abbreviations of zones.
const PROBES: [[&str; 2]; 2] =
    [["timezone=UTC+12", "datestyle=ISO,MDY"], ["timezone=UTC-14", "datestyle=ISO,DMY"]];

/// The local clock shows that time twice or never, at a change of daylight saving time.
const NOT_UNIQUE: &str = "not_unique";

/// The values of a cluster's settings for times, each as `name=value`.
pub struct TimeSettings(Vec<String>);

impl TimeSettings {
    /// The settings of a member.
    pub fn of_member(server: &LocalServer) -> Result<TimeSettings> {
        let mut settings = Vec::new();
        for name in SETTINGS {
            settings.push(format!("{name}={}", server.setting(name)?));
        }
        for (name, value) in last_command_line(&server.pgdata) {
            if SETTINGS.contains(&name.to_lowercase().as_str()) {
                settings.push(format!("{name}={value}"));
            }
        }
        Ok(TimeSettings(settings))
    }

    /// The settings of a restored backup, if the backup has a time zone. A file outside of the copy has the zone of this host.
    pub fn of_copy(server: &LocalServer) -> Result<Option<TimeSettings>> {
        let zone = server.sources().into_iter().rfind(|line| line.name == SETTINGS[0]);
        let is_known = zone.is_some_and(|line| line.file.starts_with(&server.pgdata));
        is_known.then(|| TimeSettings::of_member(server)).transpose()
    }
}

/// The moment that `text` means in a cluster with these settings. Without settings, the text must mean one moment in any cluster.
pub fn resolve(tools: &Tools, text: &str, settings: Option<&TimeSettings>) -> Result<UtcTime> {
    if let Some(time) = UtcTime::find(text).filter(|time| time.to_string() == text) {
        return Ok(time);
    }
    let reader = Reader::new(tools, text)?;
    let is_zone =
        |word: &&str| word.starts_with(|first: char| first.is_ascii_alphabetic()) && word.contains('/');
    if let Some(zone) = text.split_whitespace().find(is_zone)
        && reader.answer(&[format!("{}={zone}", SETTINGS[0])]).is_ok_and(|answer| answer.contains(NOT_UNIQUE))
    {
        return Err(ambiguous(text, "In that time zone, a change of the clocks repeats or skips that time."));
    }
    let Some(TimeSettings(settings)) = settings else {
        return match PROBES.map(|settings| reader.time(&settings.map(str::to_owned))) {
            [Ok(first), Ok(second)] if first == second => Ok(first),
            [Err(error), Err(_)] => Err(error),
            _ => Err(ambiguous(
                text,
                "Its meaning depends on the cluster's time zone or date style, which are not known here.",
            )),
        };
    };
    let answer = reader.answer(settings)?;
    let time = UtcTime::find(&answer).with_context(|| reader.failure())?;
    let in_other_zone = [&settings[..], &[format!("{}=UTC+13:07", SETTINGS[0])]].concat();
    if answer.contains(NOT_UNIQUE) && reader.time(&in_other_zone)? != time {
        return Err(ambiguous(
            text,
            "In the cluster's time zone, a change of the clocks repeats or skips that time.",
        ));
    }
    Ok(time)
}

fn ambiguous(text: &str, detail: &str) -> Error {
    refused(format!("the time \"{text}\" is ambiguous"))
        .detail(detail)
        .hint("Write the date and the offset from UTC, as in '2026-12-23 23:06:14+01'.")
}

/// An empty database that reads the text, because the restored server cannot run yet.
struct Reader<'a> {
    tools: &'a Tools,
    text: &'a str,
    directory: TempDir,
}

impl<'a> Reader<'a> {
    fn new(tools: &'a Tools, text: &'a str) -> Result<Reader<'a>> {
        let directory = tempfile::tempdir()?;
        let mut initdb = tools.command("initdb");
        initdb.args(["--no-sync", "--no-locale", "--auth=reject", "--wal-segsize=1", "-U", "bihactl", "-D"]);
        run(initdb.arg(directory.path()), Show::Failure)?;
        Ok(Reader { tools, text, directory })
    }

    /// The time in UTC, followed by [`NOT_UNIQUE`] if that applies.
    fn answer(&self, settings: &[String]) -> Result<String> {
        let query = format!(
            "SELECT concat_ws(' ', to_char(least(moment AT TIME ZONE 'UTC', '9999-01-01'), 'YYYY-MM-DD HH24:MI:SS.US'), \
                 (SELECT '{NOT_UNIQUE}' FROM generate_series(-12, 12) n \
                  WHERE (moment + n * interval '15 min')::timestamp = written HAVING count(*) <> 1)) \
             FROM current_setting('bihactl.target') given, \
                 LATERAL (SELECT given::timestamptz AS moment, given::timestamp AS written) readings"
        );
        let settings = [settings, &[format!("bihactl.target={}", self.text)]].concat();
        single_user::execute(self.tools, self.directory.path(), "postgres", &settings, &query)
            .with_context(|| self.failure())
    }

    fn time(&self, settings: &[String]) -> Result<UtcTime> {
        UtcTime::find(&self.answer(settings)?).with_context(|| self.failure())
    }

    fn failure(&self) -> String {
        format!("PostgreSQL could not read the time \"{}\"", self.text)
    }
}
