//! Chooses the timeline of a restore, from the options, the copy's configuration and the archive.

use anyhow::Result;
use biha_core::wal::{RecoveryStart, history};
use biha_core::{Lsn, Timeline, history_file_name};

use super::options::Recovery;
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::wal::archive::Archive;
use crate::wal::target::Point;
use crate::wal::timeline::Timelines;
use crate::wal::times::{self, UtcTime};
use crate::{datadir, files, ui};

/// The search is announced because it takes a minute with a command that needs a second for each answer.
pub fn search(begin: &RecoveryStart, archive: &Archive) -> Result<Timelines> {
    ui::say("searching the archive for the newest timeline");
    Timelines::search(begin, |names| archive.read_first(names))
}

pub fn choose(
    server: &LocalServer,
    recovery: &Recovery,
    begin: &RecoveryStart,
    archive: &Archive,
) -> Result<Timeline> {
    // The backup's command may have been told a timeline.
    if let (None, Ok(number)) =
        (recovery.target_timeline, server.setting("recovery_target_timeline")?.parse())
    {
        return Ok(number);
    }
    let timelines = search(begin, archive)?;
    let (all, newest) = (timelines.numbers(), timelines.newest());
    let chosen = match recovery.target_timeline {
        Some(number) if all.contains(&number) => number,
        Some(number) => {
            return Err(refused(format!(
                "the archive has no timeline {number} that descends from the backup"
            ))
            .hint(format!("Name one of these with --target-timeline: {}.", list(&all))));
        }
        None if all.len() == 1 => newest,
        None => for_target(server, recovery, &timelines, archive)?,
    };
    // PostgreSQL takes the first free number for the new timeline, and a later restore would prefer a higher one.
    for number in timelines.skipped.iter().filter(|number| **number > chosen) {
        let file = server.pgdata.join("pg_wal").join(history_file_name(*number));
        if !file.exists() {
            files::replace(&file, history::NOBODY_LED.as_bytes(), 0o600)?;
        }
    }
    Ok(chosen)
}

fn for_target(
    server: &LocalServer,
    recovery: &Recovery,
    timelines: &Timelines,
    archive: &Archive,
) -> Result<Timeline> {
    let (size, newest) = (datadir::wal_end(&server.tools, &server.pgdata)?.segment_size, timelines.newest());
    let first_time = |from| times::first_time(&server.tools, archive, size, from);
    let configured = Some(server.setting("recovery_target_time")?).filter(|time| !time.is_empty());
    let Some(point) = recovery.target().map(|target| target.point).or(configured.map(Point::Time)) else {
        return Ok(newest);
    };
    if let Point::Time(time) = &point {
        let chosen = timelines.at_time(&UtcTime::parse(server, time)?, first_time)?;
        if chosen != newest {
            ui::note(&format!(
                "the newest timeline, {newest}, began after the target time and lacks commits of that time. --target-timeline chooses \
                 among the timelines {}",
                list(&timelines.numbers())
            ));
        }
        return Ok(chosen);
    }
    let end = if let Point::Lsn(lsn) = point { lsn } else { Lsn(u64::MAX) };
    match timelines.abandoned(end, first_time)?.as_slice() {
        [] => Ok(newest),
        abandoned => Err(refused(format!("this {} can belong to several timelines", point.noun()))
            .detail(format!(
                "Timeline {newest} is the newest. It lacks commits of these timelines, \
             because of a failover or an earlier restore: {}.",
                list(abandoned)
            ))
            .hint("Repeat the command with --target-timeline.")),
    }
}

fn list(timelines: &[Timeline]) -> String {
    timelines.iter().map(Timeline::to_string).collect::<Vec<_>>().join(", ")
}
