//! The third stage of a restore: collects the facts for the [plan], and explains a refusal.

use anyhow::{Context, Error, Result};
use biha_core::wal::{RecoveryStart, history};
use biha_core::{Position, Timeline, history_file_name};

use super::server_files::OWNER_ONLY;
use super::{Purpose, Restoration};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, refused};
use crate::steps::restore_mark::{Mark, Promotion};
use crate::wal::archive::Archive;
use crate::wal::backup;
use crate::wal::plan::{self, Backup, Branch, Goal, Plan, Refusal};
use crate::wal::records::{ArchivedWal, single_timeline};
use crate::wal::stop::{self, Boundary};
use crate::wal::target::{self, Point, Target};
use crate::wal::target_time::TimeSettings;
use crate::wal::timeline::{HistoryFiles, LOST_SITES_TIMELINES};
use crate::wal::times::{self, UtcTime};
use crate::{files, ui};

impl Restoration<'_> {
    /// Chooses the timeline and the target that PostgreSQL gets, or refuses a backup that does not lead to the operator's target.
    pub(super) fn plan(
        &self,
        server: &LocalServer,
        start: &RecoveryStart,
        archive: &mut Archive,
        mark: &mut Mark,
    ) -> Result<(Plan, Option<Target>)> {
        let resolve =
            |target: &Target| target.resolved(&server.tools, TimeSettings::of_copy(server)?.as_ref());
        mark.target = mark.target.as_ref().map(resolve).transpose()?;
        let target = match &mark.target {
            Some(target) => Some(target.clone()),
            None => target::configured(server)?.as_ref().map(resolve).transpose()?,
        };
        let goal = goal(target.as_ref())?;
        if let Goal::Time { time, .. } = &goal {
            ui::say(&format!("the target is {time}"));
        }
        let end = backup::end(server, archive, Position { timeline: start.timeline, lsn: start.checkpoint })?;
        let contents = match mark.begun {
            true => None,
            false => Some(backup::contents(server, archive, end, matches!(goal, Goal::Time { .. }))?),
        };
        let backup = Backup { end, contents };
        let (mut named, mut histories) = self.read_histories(server, end.timeline, archive)?;
        if mark.promotion.is_some() {
            add_streamed_histories(server, end.timeline, &mut histories)?;
        }
        let branches = histories.branches();
        if mark.promotion == Some(Promotion::Planned) {
            if let Some(later) = branches.iter().find(|branch| branch.contains(end)) {
                return Err(refused(format!(
                    "another server has been promoted since the demotion, and has opened timeline {}",
                    later.number()
                ))
                .hint("Start this standby again, so that it follows that server."));
            }
            named = Some(end.timeline);
        }

        let size = server.control_data()?.segment_size()?;
        let first_time = |from| times::first_time(&server.tools, archive, size, from);
        let plan = match plan::plan(&backup, &branches, &goal, named, &first_time)? {
            Ok(plan) => plan,
            Err(Refusal::OtherHistory { timeline, .. }) if mark.begun => {
                mark.discard_copy(&server.pgdata)?;
                return Err(refused(format!(
                    "an earlier run has recovered the copy beyond the fork of timeline {timeline}"
                ))
                .hint("Repeat the command, which then restores the backup again."));
            }
            Err(refusal) => return Err(explain(refusal, &backup, &branches, target.as_ref())),
        };
        if let Some(newest) = branches.last().map(Branch::number).filter(|newest| *newest != plan.timeline)
            && named.is_none()
        {
            ui::note(&format!(
                "the newest timeline, {newest}, began after the target time and lacks commits of that time. --target-timeline chooses \
                 among the timelines {}",
                list(&usable_timelines(end, &branches))
            ));
        }
        confine_to(plan.timeline, &branches, server, archive)?;
        self.reserve_timelines(server, plan.timeline, &histories, mark)?;

        let boundary = match goal {
            Goal::Time { time, is_exclusive } => Boundary::Time { time, is_exclusive },
            Goal::Xid(xid) if target.as_ref().is_some_and(|target| target.is_exclusive) => {
                Boundary::Transaction(xid)
            }
            Goal::End | Goal::Lsn(_) | Goal::Xid(_) | Goal::Name => return Ok((plan, target)),
        };
        let own = single_timeline(end.timeline);
        let history =
            branches.iter().find(|branch| branch.number() == plan.timeline).map_or(&own[..], Branch::history);
        let wal = ArchivedWal { tools: &server.tools, archive, size, history };
        let earlier = stop::find(&wal, end.lsn, &boundary)?;
        Ok((plan, earlier.map(|lsn| Target { point: Point::Lsn(lsn), is_exclusive: true }).or(target)))
    }

    /// The newest timeline that descends from a backup. A future standby learns from the leader whether that is the cluster's history.
    pub(super) fn newest_descendant(
        &self,
        server: &LocalServer,
        start: &RecoveryStart,
        archive: &mut Archive,
    ) -> Result<Timeline> {
        let end = backup::end(server, archive, Position { timeline: start.timeline, lsn: start.checkpoint })?;
        let branches = search(server, end.timeline, archive)?.branches();
        let newest = usable_timelines(end, &branches).pop().unwrap_or(end.timeline);
        confine_to(newest, &branches, server, archive)?;
        Ok(newest)
    }

    /// The timeline that an option or the backup's command has named, and the history files that the plan needs.
    fn read_histories(
        &self,
        server: &LocalServer,
        own: Timeline,
        archive: &mut Archive,
    ) -> Result<(Option<Timeline>, HistoryFiles)> {
        let mut configured = server.setting("recovery_target_timeline")?.parse().ok();
        // A recovery that stops at the end of the backup needs no later timeline.
        if self.recovery.target().is_none() && !server.setting("recovery_target")?.is_empty() {
            configured = configured.or(Some(own));
        }
        let named = self.recovery.target_timeline.or(configured);
        let needs_all =
            self.recovery.target_timeline.is_some() || matches!(self.purpose, Purpose::InPlace { .. });
        let Some(number) = configured.filter(|_| !needs_all) else {
            return Ok((named, search(server, own, archive)?));
        };
        // A tool that was told the timeline spares the search, which can take a minute.
        let name = history_file_name(number);
        let text = match archive.read(&name)? {
            Some(text) => Some(text),
            None => files::read(&server.pgdata.join("pg_wal").join(name))?,
        };
        let mut histories = HistoryFiles::default();
        histories.texts.extend(text.map(|text| (number, String::from_utf8_lossy(&text).into_owned())));
        Ok((named, histories))
    }

    /// PostgreSQL takes the first number without a history file for the new timeline. That number must exceed those in the archive, or a
    /// later restore would prefer another timeline.
    fn reserve_timelines(
        &self,
        server: &LocalServer,
        chosen: Timeline,
        histories: &HistoryFiles,
        mark: &Mark,
    ) -> Result<()> {
        let mut last = histories.highest().unwrap_or(chosen);
        if matches!(mark.promotion, Some(Promotion::Forced | Promotion::WithoutArchive)) && !mark.begun {
            last += LOST_SITES_TIMELINES;
        }
        if let Purpose::InPlace { lowest_timeline, .. } = self.purpose {
            last = last.max(lowest_timeline - 1);
        }
        for number in chosen + 1..=last {
            let file = server.pgdata.join("pg_wal").join(history_file_name(number));
            if !file.exists() {
                let text = histories.texts.get(&number).map_or(history::NOBODY_LED, String::as_str);
                files::replace(&file, text.as_bytes(), OWNER_ONLY)?;
            }
        }
        Ok(())
    }
}

/// A standby may have received later timelines than the archive has, and than it has replayed.
fn add_streamed_histories(server: &LocalServer, own: Timeline, histories: &mut HistoryFiles) -> Result<()> {
    let wal = server.pgdata.join("pg_wal");
    for name in biha_io::files::entries(&wal)? {
        if let Some(number) =
            name.to_str().and_then(history::timeline_of_history_file).filter(|number| *number > own)
        {
            let text = files::read_text(&wal.join(name))?.unwrap_or_default();
            histories.texts.entry(number).or_insert(text);
        }
    }
    Ok(())
}

/// Keeps the recovery from replaying WAL that the history of this timeline has left.
fn confine_to(
    timeline: Timeline,
    branches: &[Branch],
    server: &LocalServer,
    archive: &mut Archive,
) -> Result<()> {
    let forks = branches.iter().filter(|branch| branch.number() == timeline).flat_map(Branch::forks);
    archive.end_timelines_at(forks.collect(), server.control_data()?.segment_size()?);
    Ok(())
}

/// Reads all history files after the timeline `own`. The recovery gets the corrected text of a wrong file.
fn search(server: &LocalServer, own: Timeline, archive: &mut Archive) -> Result<HistoryFiles> {
    // The search takes a minute with a command that needs a second for each answer.
    ui::say("searching the archive for the newest timeline");
    let mut histories = HistoryFiles::search(own, |names| archive.read_first(names))?;
    let size = server.control_data()?.segment_size()?;
    let corrected =
        histories.correct(|start| times::previous_timeline(&server.tools, archive, size, start))?;
    for number in &corrected {
        archive.substitute(history_file_name(*number), histories.texts[number].clone());
    }
    if !corrected.is_empty() {
        ui::warn(
            &format!(
                "the archived history files of these timelines omit a timeline that an earlier version of biha has restored: {}",
                list(&corrected)
            ),
            "This recovery uses corrected files. A recovery without bihactl needs a base backup from after that restore.",
        );
    }
    Ok(histories)
}

fn goal(target: Option<&Target>) -> Result<Goal<UtcTime>> {
    let Some(Target { point, is_exclusive }) = target else { return Ok(Goal::End) };
    Ok(match point {
        Point::Time(text) => Goal::Time {
            time: UtcTime::find(text).context("the time is not resolved")?,
            is_exclusive: *is_exclusive,
        },
        Point::Lsn(lsn) => Goal::Lsn(*lsn),
        // PostgreSQL ignores the epoch too.
        Point::Xid(xid) => Goal::Xid(u32::try_from(xid & u64::from(u32::MAX))?),
        Point::Name(_) => Goal::Name,
    })
}

/// The timelines on which a backup with this end can be recovered, in ascending order.
fn usable_timelines(end: Position, branches: &[Branch]) -> Vec<Timeline> {
    let descendants = branches.iter().filter(|branch| branch.contains(end)).map(Branch::number);
    [end.timeline].into_iter().chain(descendants).collect()
}

fn explain(
    refusal: Refusal,
    backup: &Backup<UtcTime>,
    branches: &[Branch],
    target: Option<&Target>,
) -> Error {
    let noun = target.map_or("target", |target| target.point.noun());
    let usable = usable_timelines(backup.end, branches);
    let end = format!("{} on timeline {}", backup.end.lsn, backup.end.timeline);
    match refusal {
        Refusal::TooLate => {
            let last = backup.contents.as_ref().and_then(|contents| contents.last_end.as_ref());
            let last = last.map(|time| format!(", and may have the transactions up to {time}")).unwrap_or_default();
            let choice = match target.map(|target| &target.point) {
                Some(Point::Time(_)) => " pgBackRest chooses that backup with: --type=time --target=%t --target-timeline=current",
                Some(Point::Lsn(_)) => " pgBackRest chooses that backup with: --type=lsn --target=%t --target-timeline=current",
                _ => "",
            };
            refused(format!("the backup was not complete yet at the {noun} that you named"))
                .detail(format!("The backup ends at {end}{last}."))
                .hint(format!("Name an older backup in --from-backup.{choice}"))
        }
        Refusal::OtherHistory { timeline, fork } => {
            let (detail, needed) = match fork {
                Some(fork) => (
                    format!("has left timeline {} at {fork}", backup.end.timeline),
                    format!("that has ended before {fork}, or that was taken on timeline {timeline}"),
                ),
                None => (
                    format!("does not include timeline {}", backup.end.timeline),
                    format!("that was taken on timeline {timeline}, or before the point to which the cluster has returned"),
                ),
            };
            refused(format!("the backup does not lie in the history of timeline {timeline}"))
                .detail(format!(
                    "The backup ends at {end}. The history of timeline {timeline} {detail}, because of an earlier restore or a failover."
                ))
                .hint(format!("Name a backup {needed}."))
                .hint(format!(
                    "To restore the backup's own history instead, name one of these with --target-timeline: {}.",
                    list(&usable)
                ))
        }
        Refusal::UnknownTimeline(number) if number < backup.end.timeline => {
            refused(format!("the backup is later than timeline {number}"))
                .detail(format!("The backup ends at {end}."))
                .hint(format!("Name a backup that was taken on timeline {number} or before."))
        }
        Refusal::UnknownTimeline(number) => {
            refused(format!("the archive has no timeline {number} that descends from the backup"))
                .hint(format!("Name one of these with --target-timeline: {}.", list(&usable)))
        }
        Refusal::Ambiguous { newest, others } => refused(format!("this {noun} can belong to several timelines"))
            .detail(format!(
                "Timeline {newest} is the newest. It lacks commits of these timelines, because of a failover or an earlier restore: {}.",
                list(&others)
            ))
            .hint("Repeat the command with --target-timeline."),
    }
}

fn list(timelines: &[Timeline]) -> String {
    timelines.iter().map(Timeline::to_string).collect::<Vec<_>>().join(", ")
}
