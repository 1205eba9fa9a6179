//! `bihactl restore --in-place`: takes the whole cluster back to a point in time, from the leader's host.
//!
//! 1. **Check** (`preflight.rs`) that all members are present, and that nothing would be lost without the operator's consent.
//! 2. **Restore** a copy into a working directory (`work.rs`) while the cluster serves. `space.rs` protects the leader's disks meanwhile.
//! 3. **Confirm** (`review.rs`). The operator can query the copy, and learns what will be discarded.
//! 4. **Prepare** the copy. It gets the cluster's present parameters, callbacks and password (`present.rs`), and its WAL and its tablespaces
//!    move to the leader's file systems (`staging.rs`).
//! 5. **Install** (`installation.rs`). From `biha.install_restore()` on, the servers do the rest by themselves, and this command only waits.
//!
//! Before that call the cluster is unchanged. The same command resumes after an interruption at any step.

mod installation;
mod preflight;
mod present;
mod review;
mod space;
mod staging;
mod undo;
mod work;

use std::time::Duration;

use anyhow::{Context, Result};
use biha_core::confinement::NewTablespaces;
use biha_core::{InPlaceRestore, Timeline};

use self::installation::Installation;
use self::preflight::Leader;
use self::space::SpaceGuard;
use self::work::{Journal, Work};
use super::Restore;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::local_server::temporary::{self, PrivateServer, confinement};
use crate::ops::setup::options::Recovery;
use crate::ops::setup::restore::{Purpose, Restoration};
use crate::outcome::{Advice, failed, refused};
use crate::pause_point::pause_point;
use crate::sql::archiver::archive_all_wal;
use crate::terminal::prompt;
use crate::wal::target_time::TimeSettings;
use crate::{hint, interrupt, report, ui};

/// The copy's timeline exceeds the term by this number, so that the copy outlasts some elections.
const SPARE_TERMS: Timeline = 8;

pub fn run(args: &Restore) -> Result<()> {
    if args.recovery.target().is_none() && args.recovery.target_timeline.is_none() {
        return Err(refused("a restore in place needs a target")
            .hint("Name a time with --target-time, or another target, or the end of a timeline with --target-timeline."));
    }
    let work = Work::lock(&args.pgdata)?;
    let timeout = Duration::from_secs(args.timeout.max(1));
    let typed = &args.recovery;
    let args = &Restore { recovery: with_resolved_time(args, &work)?, ..args.clone() };
    // The journal of an earlier release has the time as it was typed.
    let earlier =
        work.read_journal()?.filter(|journal| journal.is_for(&args.recovery) || journal.is_for(typed));
    if let Some(journal) = earlier {
        if journal.is_finished {
            return refuse_repetition(args, &work);
        }
        if let Some(restore) = journal.restore
            && let Installation::Done = installation::await_result(&work, restore, timeout)?
        {
            ui::say("an earlier run has installed the restored copy");
            return if args.dry_run { Ok(()) } else { finish(args, &work, journal, restore, timeout) };
        }
    }

    let mut leader = preflight::check(args, &work)?;
    let copy_path = work.copy();
    let lowest_timeline = leader.term + SPARE_TERMS;
    let tracks_commit_timestamps =
        leader.session.query_one("SELECT current_setting('track_commit_timestamp')::bool", &[])?.get(0);
    let restoration = Restoration {
        pgdata: &copy_path,
        config_file: None,
        bindir: Some(&leader.server.tools.bindir.clone()),
        user: leader.superuser.clone(),
        timeout,
        recovery: &args.recovery,
        fallback_restore_command: Some(leader.restore_command.clone()),
        purpose: Purpose::InPlace {
            system_identifier: leader.system_identifier,
            lowest_timeline,
            tracks_commit_timestamps,
        },
    };
    let can_resume = work.has_usable_copy(&args.recovery, &leader.server.tools, leader.term)?;
    if !can_resume && !args.dry_run {
        work.clear(&leader.server)?;
    }
    if !can_resume {
        space::check(&mut leader)?;
    }
    if args.dry_run {
        return restoration.show();
    }
    if !args.recovery.yes {
        // Hours of work must not end with a question that nobody can answer.
        prompt::require_terminal(
            "a restore in place discards all changes after the target, and needs a confirmation",
        )?;
    }

    let mut journal = Journal::new(&args.recovery);
    work.begin(&journal)?;
    let restore =
        prepare(args, &restoration, &work, &mut leader, &mut journal).inspect_err(|_| work.note_copy())?;
    match installation::await_result(&work, restore, timeout)? {
        Installation::Done => finish(args, &work, journal, restore, timeout),
        Installation::Failed(why) => {
            work.note_copy();
            Err(refused(format!("the restored copy was not installed: {why}")).hint(
                "The cluster continues with its former data. Correct the cause, and repeat the command.",
            ))
        }
    }
}

/// The cluster's own settings decide what the time means.
fn with_resolved_time(args: &Restore, work: &Work) -> Result<Recovery> {
    let mut recovery = args.recovery.clone();
    if let Some(target) = recovery.target().filter(|_| recovery.target_time.is_some()) {
        let server = LocalServer::probe(&DataDir::probe(&work.pgdata)?, None, args.bindir.as_deref())?;
        target.check(&server.tools)?;
        let settings = TimeSettings::of_member(&server)?;
        recovery.target_time = Some(target.resolved(&server.tools, Some(&settings))?.point.text());
    }
    Ok(recovery)
}

/// A second restore to the same target would discard what was written since the first restore.
fn refuse_repetition(args: &Restore, work: &Work) -> Result<()> {
    if args.if_not_exists {
        ui::say("the cluster has been restored to this target already");
        return Ok(());
    }
    Err(refused("the cluster has been restored to this target already").hint(format!(
        "To discard what was written since then too, run this and repeat the command: {}",
        hint::program("rm").arg(work.journal_file())
    )))
}

/// Does everything up to the order for the installation, and returns that order.
fn prepare(
    args: &Restore,
    restoration: &Restoration<'_>,
    work: &Work,
    leader: &mut Leader,
    journal: &mut Journal,
) -> Result<InPlaceRestore> {
    ui::say("having the leader complete its last WAL file; the cluster still accepts writes");
    archive_all_wal(&mut leader.session, restoration.timeout)?;
    let guard = SpaceGuard::start(&leader.server)?;
    let recovered = recover(restoration, leader);
    if let Err(full) = guard.finish() {
        interrupt::ignore();
        work.clear(&leader.server)?;
        return Err(full);
    }
    let copy = recovered?;
    pause_point(&work.pgdata, "restore_recovered");

    let private = start(restoration, &copy)?;
    let adapted = review_and_adapt(args, work, &private, &copy, leader);
    let stopped = private.stop();
    let Some(mut leader) = adapted? else {
        stopped?;
        work.clear(&leader.server)?;
        return Err(refused(
            "the restore is not confirmed; the copy is deleted, and the cluster is unchanged",
        ));
    };
    stopped?;
    pause_point(&work.pgdata, "restore_adapted");

    let restore = InPlaceRestore { discarded: leader.term, restored: copy.control_data()?.timeline()? };
    staging::make_ready(&copy, &leader.server, restore)?;
    journal.restore = Some(restore);
    work.write_journal(journal)?;
    pause_point(&work.pgdata, "restore_staged");
    installation::order(&mut leader, restore, restoration.timeout)?;
    pause_point(&work.pgdata, "restore_ordered");
    Ok(restore)
}

/// Leaves the stopped copy, with its tablespaces on the leader's file systems.
fn recover(restoration: &Restoration<'_>, leader: &Leader) -> Result<LocalServer> {
    restoration.restore_and_recover()?;
    let (_, copy) = restoration.probe()?;
    staging::move_tablespaces(&copy, &leader.server)?;
    Ok(copy)
}

/// Starts the copy. Its sessions are read-only by default, because whatever the operator writes there would become the cluster's data.
fn start(restoration: &Restoration<'_>, copy: &LocalServer) -> Result<PrivateServer> {
    let (workers, none) = confinement::NO_WORKERS;
    let mut settings = restoration.purpose.wal_settings();
    settings.push(format!("{workers}={none}"));
    settings.extend(["autovacuum=off", "default_transaction_read_only=on"].map(str::to_owned));
    let purpose = temporary::Purpose::Replay { tablespaces: NewTablespaces::Relocated, settings: &settings };
    PrivateServer::start(copy, restoration.timeout, purpose)
}

/// Returns the leader, whose session keeps the parameters from changing, or `None` if the operator declines.
fn review_and_adapt(
    args: &Restore,
    work: &Work,
    private: &PrivateServer,
    copy: &LocalServer,
    earlier: &Leader,
) -> Result<Option<Leader>> {
    let login = private.login(&earlier.superuser)?;
    // The recovery may have taken hours, and the question may wait for hours too.
    let mut leader = preflight::check(args, work)?;
    review::describe(&login, copy, &mut leader, &args.accept)?;
    pause_point(&work.pgdata, "restore_review");
    if !args.recovery.yes {
        if !prompt::ask("replace the cluster's database by this copy?")? {
            return Ok(None);
        }
        leader = preflight::check(args, work)?;
    }
    present::carry_over(&mut leader, &login)
        .context("could not give the copy the cluster's present settings")?;
    Ok(Some(leader))
}

fn finish(
    args: &Restore,
    work: &Work,
    mut journal: Journal,
    restore: InPlaceRestore,
    timeout: Duration,
) -> Result<()> {
    report::record_change();
    report::set("discarded_timeline", restore.discarded);
    report::set("restored_timeline", restore.restored);
    pause_point(&work.pgdata, "restore_installed");
    undo::describe(args, &work.pgdata, restore.discarded);
    ui::result("take a full base backup now, because the later backups belong to the discarded history");
    if let Installation::Failed(why) = installation::await_followers(work, restore, timeout)? {
        return Err(failed(format!("the restore has not taken effect: {why}"))
            .hint("The cluster continues with its former data. Repeat the command on the leader's host."));
    }
    journal.is_finished = true;
    work.write_journal(&journal)?;
    ui::result("every member has the restored history");
    Ok(())
}
