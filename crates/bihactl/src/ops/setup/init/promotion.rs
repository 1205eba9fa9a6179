//! `bihactl init --convert --promote`: a standby of another site becomes the first node of a cluster.
//!
//! After the checks and the [proof](crate::ops::setup::standby::proof), the standby is stopped and treated like a restored backup: a private server
//! replays the rest of the archive and is promoted, so no application writes before biha runs.

use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result};
use biha_core::{Lsn, Position, Timeline};

use super::from_backup::{convert_recovered, restoration};
use super::{InitOptions, convert};
use crate::checks::Findings;
use crate::hint::{self, bihactl, quoted};
use crate::host::datadir::DataDir;
use crate::local_server::{LocalServer, control};
use crate::ops::setup::options::NodeOptions;
use crate::ops::setup::restore::write_settings;
use crate::ops::setup::shared;
use crate::ops::setup::standby::archive::ArchiveFault;
use crate::ops::setup::standby::proof::{Consent, DEMOTION, End, OTHER_SITE, Obstacle, judge};
use crate::ops::setup::standby::source::{Host, Source, State};
use crate::ops::setup::standby::{self, Standby};
use crate::outcome::{Advice, refused};
use crate::pause_point::pause_point_without_biha;
use crate::sql::LossyText;
use crate::steps::restore_mark::{Mark, Promotion};
use crate::terminal::prompt;
use crate::{interrupt, report, ui};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the waiting standby is made to look for more WAL. Its own interval is 5 seconds.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);
const LOGICAL_SLOTS: &str = "SELECT slot_name::text FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary ORDER BY 1";
const CHANGED_COLLATIONS: &str = "\
SELECT datname::text FROM pg_database WHERE datallowconn AND datcollversion <> pg_database_collation_actual_version(oid) ORDER BY 1";

pub(super) fn run(args: &InitOptions, dir: &DataDir, server: &LocalServer) -> Result<()> {
    // The later steps need not search for the programs.
    let node = NodeOptions { bindir: Some(server.tools.bindir.clone()), ..args.node.clone() };
    let args = &InitOptions { node, ..args.clone() };
    let source = Source::of_standby(&server.setting("primary_conninfo")?)?;
    let addresses = Host::known(source.as_ref(), dir, server.setting("port")?.parse()?);
    let site = Site {
        source,
        addresses,
        system_identifier: server.control_data()?.value("Database system identifier")?,
    };
    // While the server is still a standby, the proof is made again.
    let mark = match Mark::read(&dir.path)?
        .filter(|mark| mark.promotion.is_some() && !dir.standby && dir.running.is_none())
    {
        Some(mark) => {
            let consent = Consent { is_forced: true, accepted: &args.accept };
            let end = if mark.promotion == Some(Promotion::Planned) { End::Demotion } else { End::Open };
            judge(&site.ask()?, Lsn(0), end, consent).map_or(Ok(()), |obstacle| Err(explain(&obstacle)))?;
            ui::say("resuming the promotion of an earlier run");
            Some(mark)
        }
        None => stop_when_safe(args, dir, server, &site)?,
    };
    let Some(mark) = mark.filter(|_| !args.node.dry_run) else { return Ok(()) };
    let repeat = |_: &Error| ui::note("the server is stopped. Correct the cause, and repeat the command");
    let former = restoration(args, false).promote_standby(mark).inspect_err(repeat)?;
    pause_point_without_biha(&dir.path, "promotion_recovered");
    let args = InitOptions { node: NodeOptions { start: true, ..args.node.clone() }, ..args.clone() };
    convert_recovered(&args, &former)
}

/// The site that the standby follows.
struct Site {
    source: Option<Source>,
    addresses: Vec<(String, u16)>,
    system_identifier: u64,
}

impl Site {
    /// A server of another database system may have the address of a former member now.
    fn ask(&self) -> Result<Vec<Host>> {
        let mut hosts = Host::ask_all(self.source.as_ref(), &self.addresses);
        interrupt::check()?;
        hosts.retain(|host| host.system_identifier.is_none_or(|other| other == self.system_identifier));
        Ok(hosts)
    }
}

/// Stops the standby once it may be promoted, and marks it. `None` after a dry run.
fn stop_when_safe(
    args: &InitOptions,
    dir: &DataDir,
    server: &LocalServer,
    site: &Site,
) -> Result<Option<Mark>> {
    let mut standby = Standby::connect(dir, server, args.username.as_deref())?;
    if let Some(running) = &dir.running {
        convert::check_standby(args, dir, server.clone(), running)?;
    }
    check_losses(args, &mut standby, site)?;
    let promotion =
        if args.force { check_lost_source(args, &mut standby, site)? } else { Promotion::Planned };
    if args.node.dry_run {
        ui::result(&match find_obstacle(args, &mut standby, site)? {
            Some(obstacle) => format!(
                "the checks have passed. The command would wait for the demotion of the source: {obstacle}"
            ),
            None => "the checks have passed, and the standby would be promoted now".to_owned(),
        });
        return Ok(None);
    }
    let mut mark = Mark { promotion: Some(promotion), ..Mark::default() };
    let mut demoted_on = None;
    if args.force {
        find_obstacle(args, &mut standby, site)?.map_or(Ok(()), |obstacle| Err(explain(&obstacle)))?;
    } else {
        standby::read_settings_before_pause(server)?;
        let highest = standby.highest_timeline()?;
        let timeline = await_proof(args, &mut standby, site)?;
        mark.needs_no_archive =
            highest.is_some_and(|highest| highest <= timeline) && standby.has_no_successor(timeline)?;
        demoted_on = Some(timeline);
    }
    // The standby's own files may be more recent than the last demotion.
    if let Some(last) = standby.last_config()?.filter(|last| Some(last.timeline) >= standby::last_term(dir)) {
        mark.is_config_current = demoted_on == Some(last.timeline);
        mark.config = Some(last.config);
    }
    let last_commit = standby.session.query_one("SELECT pg_last_xact_replay_timestamp()::text", &[])?;
    let since = last_commit.get::<_, Option<&str>>(0).map(|time| format!(", whose last commit is of {time}"));
    ui::say(&format!("stopping the standby{}", since.unwrap_or_default()));
    report::record_change();
    control::stop(server, "fast")?;
    mark.write(&dir.path)?;
    pause_point_without_biha(&dir.path, "promotion_stopped");
    Ok(Some(mark))
}

/// Asks the operator while the standby is unchanged, if the archive cannot be replayed to its end.
fn check_lost_source(args: &InitOptions, standby: &mut Standby, site: &Site) -> Result<Promotion> {
    find_obstacle(args, standby, site)?.map_or(Ok(()), |obstacle| Err(explain(&obstacle)))?;
    let replayed = standby.replayed()?;
    let Err(fault) = standby.end_of_archive(replayed)? else { return Ok(Promotion::Forced) };
    if matches!(fault, ArchiveFault::Absent) && standby::sources_archive_mode(&standby.server)? == "off" {
        return Ok(Promotion::WithoutArchive);
    }
    ui::warn(&format!("archived commits may be lost: {}", fault.describe()), "");
    if !args.recovery.yes && !args.node.dry_run {
        prompt::confirm("the standby is not promoted")?;
    }
    Ok(if matches!(fault, ArchiveFault::Gap(_)) { Promotion::Forced } else { Promotion::WithoutArchive })
}

/// What the promotion loses although it has all WAL.
fn check_losses(args: &InitOptions, standby: &mut Standby, site: &Site) -> Result<()> {
    let mut findings = Findings::default();
    let mut require = |name: String, text: String, advice: &str| {
        if !args.accept.contains(&name) {
            findings.error(text, format!("{advice} To promote anyway, add: --accept {}", quoted(&name)));
        }
    };
    for row in standby.session.query(CHANGED_COLLATIONS, &[])? {
        let name = row.get::<_, LossyText>(0).0;
        let text = format!(
            "database \"{name}\" was created with another version of its collation than this host has"
        );
        require(
            format!("collation:{name}"),
            text,
            "Its text indexes can give wrong results until you run REINDEX.",
        );
    }
    let has_primary = site.ask()?.iter().any(|host| matches!(host.state, State::Primary(_)));
    if let Some(source) = site.source.as_ref().filter(|_| has_primary) {
        for row in source.connect()?.query(LOGICAL_SLOTS, &[])? {
            let name: String = row.get(0);
            let text = format!("the source's logical replication slot \"{name}\" would be lost");
            require(format!("slot:{name}"), text, "Its consumer then needs a new slot.");
        }
    }
    findings.report()
}

/// The standby's replay at one moment.
#[derive(Clone, Copy)]
struct Replay {
    end: Lsn,
    /// The last record, if it is a shutdown checkpoint.
    shutdown: Option<Position>,
}

impl Replay {
    fn at(standby: &Standby, end: Lsn) -> Result<Replay> {
        Ok(Replay { end, shutdown: standby.shutdown_at(end)? })
    }

    fn obstacle(self, args: &InitOptions, standby: &mut Standby, site: &Site) -> Result<Option<Obstacle>> {
        let end = standby.end(self.shutdown, &site.addresses)?;
        let hosts = site.ask()?;
        // The source may have written again while its hosts were asked.
        let end = if standby.replayed()? == self.end { end } else { End::Open };
        Ok(judge(&hosts, self.end, end, Consent { is_forced: args.force, accepted: &args.accept }))
    }
}

fn find_obstacle(args: &InitOptions, standby: &mut Standby, site: &Site) -> Result<Option<Obstacle>> {
    let end = standby.replayed()?;
    let replay = if args.force { Replay { end, shutdown: None } } else { Replay::at(standby, end)? };
    replay.obstacle(args, standby, site)
}

/// Returns the timeline on which the source was demoted.
fn await_proof(args: &InitOptions, standby: &mut Standby, site: &Site) -> Result<Timeline> {
    let deadline = Instant::now() + shared::timeout(&args.node);
    let mut last_replayed = standby.replayed()?;
    let mut replay = Replay::at(standby, last_replayed)?;
    let mut obstacle = replay.obstacle(args, standby, site)?;
    if let Some(first) = &obstacle {
        ui::say(&format!("waiting for the demotion of the source, because {first}. {}", how_to_demote()));
    }
    let mut woken = Instant::now();
    while let Some(found) = &obstacle {
        if Instant::now() >= deadline {
            // The obstacle is outdated if the source has written since.
            return Err(explain(&find_obstacle(args, standby, site)?.unwrap_or(found.clone())));
        }
        interrupt::pause(POLL_INTERVAL)?;
        if woken.elapsed() > WAKE_INTERVAL {
            fetch_from_demoted_source(standby, site, last_replayed)?;
            standby.session.batch_execute("SELECT pg_reload_conf()")?;
            woken = Instant::now();
        }
        // The hosts are not asked while the source is evidently writing.
        let replayed = standby.replayed()?;
        if std::mem::replace(&mut last_replayed, replayed) != replayed {
            continue;
        }
        if replay.end != replayed {
            replay = Replay::at(standby, replayed)?;
        }
        if replay.shutdown.is_some() {
            obstacle = replay.obstacle(args, standby, site)?;
        }
    }
    Ok(replay.shutdown.context("the WAL does not end with a shutdown")?.timeline)
}

/// A standby that was not connected at the demotion lacks the last WAL, and would only connect to a primary.
fn fetch_from_demoted_source(standby: &mut Standby, site: &Site, replayed: Lsn) -> Result<()> {
    let Some(conninfo) = site.source.as_ref().map(Source::conninfo_of_any_host) else { return Ok(()) };
    if standby.is_streaming()? || standby.setting("primary_conninfo")? == conninfo {
        return Ok(());
    }
    let hosts = site.ask()?;
    let is_ahead = |host: &Host| matches!(host.state, State::Standby(end) if end > replayed);
    if hosts.iter().any(is_ahead) && !hosts.iter().any(|host| matches!(host.state, State::Primary(_))) {
        report::record_change();
        write_settings(&standby.dir, &[("primary_conninfo", conninfo)])?;
    }
    Ok(())
}

fn how_to_demote() -> String {
    format!(
        "On biha's leader, run {}. Restart plain PostgreSQL as a standby of this server, or run {}.",
        bihactl("follow --demote").elsewhere(),
        hint::program("patronictl").words("demote-cluster")
    )
}

fn explain(obstacle: &Obstacle) -> Error {
    let error = refused(format!("the standby is not promoted, because {obstacle}"));
    match obstacle {
        Obstacle::Primary(_) => error.hint(how_to_demote()),
        Obstacle::Electable(host) | Obstacle::Closed(host) | Obstacle::Silent(host) => error.hint(format!(
            "If it cannot accept writes any more, add: --accept {}",
            quoted(format!("host:{host}"))
        )),
        Obstacle::NoHandover => error
            .hint(how_to_demote())
            .hint(format!("If nothing can promote the source again, add: --accept {DEMOTION}")),
        Obstacle::OtherSite => error
            .hint("If it has, demote its leader first.")
            .hint(format!("If it has not, and no promotion runs there, add: --accept {OTHER_SITE}")),
        Obstacle::Ahead(_) | Obstacle::NoShutdown => error
            .hint(how_to_demote())
            .hint(format!("If it is demoted, find out why replay does not advance: {}", bihactl("follow --check")))
            .hint("If the source is lost, add --force. That loses the commits that neither this standby nor the archive has."),
    }
}
