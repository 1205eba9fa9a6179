//! `bihactl upgrade`: upgrades all nodes to a later major version of PostgreSQL, in place.
//!
//! The command runs on every host. `decision.rs` has the protocol, and `session.rs` executes it.

mod archive;
mod archive_trial;
mod bundle;
mod conclude;
mod control_file;
mod databases;
mod debian;
mod decision;
mod host;
mod install;
mod inventory;
mod journal;
mod losses;
mod options;
mod peers;
mod pg_upgrade;
mod preflight;
mod prepare;
mod proof;
mod relocation;
mod session;
mod settings;
mod slots;
mod task_list;
mod tasks;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use self::journal::Journal;
pub use self::options::Upgrade;
use self::session::Session;
use crate::checks::{self, Findings};
use crate::directory_state::upgrade::Stage;
use crate::hint::bihactl;
use crate::host::datadir::{Content, DataDir};
use crate::host::tools::Tools;
use crate::outcome::{Advice, refused};
use crate::ui;

/// Begins, resumes or ends the upgrade of the local node.
pub fn run(args: &Upgrade) -> Result<()> {
    let pgdata = std::path::absolute(&args.pgdata)?;
    let dir = DataDir::probe(&debian::moved(&pgdata).unwrap_or(pgdata))?;
    let new = args
        .to_bindir
        .as_ref()
        .map(|bindir| Tools::find(Some(&std::path::absolute(bindir)?), None))
        .transpose()?;
    let mut findings = Findings::default();
    checks::user(&mut findings, &dir.path);
    new.iter().for_each(|tools| checks::tools(&mut findings, tools, &tools.missing_files()));
    if !dir.file("pg_biha/biha.state").exists() {
        findings.error(
            format!("\"{}\" is not the data directory of a biha node", dir.path.display()),
            "Specify the directory with -D.",
        );
    }
    findings.report()?;
    let _lock = try_lock(&dir.path)?
        .ok_or_else(|| refused("another \"bihactl upgrade\" is running for this node"))?;

    let is_wanted =
        |journal: &Journal| journal.is_open() || args.rollback && journal.stage != Stage::RolledBack;
    if let Some(journal) = Journal::read(&dir.path)?.filter(is_wanted) {
        return resume(args, journal, dir.path, new);
    }
    let Content::Cluster(version) = dir.content else {
        return Err(
            refused("the data directory is incomplete").hint("Wait until the node's repair has ended.")
        );
    };
    let Some(new) = new.filter(|new| new.version != version && !args.rollback && !args.finish) else {
        ui::result(&format!("this node has PostgreSQL {version}, and no upgrade is in progress"));
        return Ok(());
    };
    if new.version < version {
        return Err(refused(format!(
            "PostgreSQL {} is older than this node's version {version}",
            new.version
        )));
    }
    let (journal, leads) = preflight::run(args, &dir, new)?;
    if args.dry_run {
        ui::result(&format!("node {} has passed its checks", journal.host.id));
        match leads {
            true => task_list::print(&journal),
            false => ui::note("a dry run rehearses and tries the archive only on the leader's host"),
        }
        return Ok(());
    }
    let mut session = Session::new(args, journal, leads)?;
    session.advance(Stage::Checked)?;
    session.run()
}

fn resume(args: &Upgrade, mut journal: Journal, pgdata: PathBuf, new: Option<Tools>) -> Result<()> {
    let (version, stage) = (journal.host.new.version, journal.stage.name());
    let is_other_plan =
        |id| journal.plan.as_ref().is_some_and(|plan| plan.held_back != Some(biha_core::NodeId(id)));
    let is_misplaced_finish =
        args.finish && !(journal.stage.is_committed() && journal.plan()?.held_back == Some(journal.host.id));
    if args.dry_run
        || is_misplaced_finish
        || args.hold_back.is_some_and(is_other_plan)
        || new.is_some_and(|new| new.version != version)
    {
        return Err(refused(format!(
            "an upgrade to PostgreSQL {version} is in progress, at stage \"{stage}\""
        ))
        .hint("Repeat its command unchanged, or add --rollback."));
    }
    ui::say(&format!("the upgrade to PostgreSQL {version} is at stage \"{stage}\""));
    journal.host.pgdata = pgdata;
    let leads = journal.plan.as_ref().is_some_and(|plan| plan.leader == journal.host.id);
    Session::new(args, journal, leads)?.run()
}

/// `None` if another command holds the lock.
fn try_lock(pgdata: &Path) -> Result<Option<File>> {
    let directory = File::open(pgdata.join("pg_biha")).context("could not open directory pg_biha")?;
    // Some network file systems cannot lock a directory.
    Ok((!matches!(directory.try_lock(), Err(TryLockError::WouldBlock))).then_some(directory))
}

/// The usual remedies, such as a start or a switchover, do not apply during an upgrade.
pub fn warn_if_in_progress(pgdata: &Path) {
    let Some(journal) = Journal::read(pgdata).ok().flatten().filter(Journal::is_open) else { return };
    let finish =
        format!("This node is stopped on purpose. To upgrade it: {}", bihactl("upgrade --finish").on(pgdata));
    let hint = match journal.stage {
        Stage::HeldBack => &finish,
        Stage::Abandoned => "Empty this data directory, and add the node again.",
        _ => {
            "Do not start servers or switch over. If the upgrade's command no longer runs on a host, repeat it there, or add --rollback."
        }
    };
    ui::warn(
        &format!("a major upgrade of this node is unfinished, at stage \"{}\"", journal.stage.name()),
        hint,
    );
}
