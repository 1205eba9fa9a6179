//! A rewind between two lives of one postmaster.
//!
//! A pg_rewind that is cut short leaves files on which a server would start without complaint. So pg_rewind works on
//! the database's files in a directory on which no server starts ([`crate::lifecycle::data_directory`]). They are moved
//! back when it has succeeded, or if it has changed nothing. Otherwise the leader is copied ([`super::resume`]).

use std::cell::Cell;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use biha_core::{Position, RepairFailure, Repaired};
use biha_io::replaced::Set;
use pgrx::PgLogLevel;

use super::child_process::{ChildProcess, Tick};
use super::common_wal::CommonWal;
use super::disk_error::disk_error;
use super::disk_space::Demand;
use super::keep_lost_wal::{self, Kept};
use super::keep_replaced::{self, Overwritten};
use super::lost_hints::LostHints;
use super::page_edits::PageEdits;
use super::pg_rewind_output::{self, Ending, Verdict, verdict};
use super::pg15_control_file::{self, DryRunTarget};
use super::program_output::ProgramOutput;
use super::rewind_progress::RewindProgress;
use super::source_files::Lengths;
use super::source_follower::Follower;
use super::source_server::{self, Source};
use super::source_standing::Standings;
use super::truncated_indexes::RelationSizes;
use super::{disk_space, result};
use crate::files::pause_point;
use crate::files::replaced::count_repair;
use crate::files::{paths, remove};
use crate::lifecycle::data_directory::{DataDirectory, Stage};
use crate::lifecycle::messages::{log, report, warn_could_not};
use crate::lifecycle::restart::signals::operator_stop_came;
use crate::members::conninfo;
use crate::pg::intercept::source_view;
use crate::pg::{control, exec, postmaster, xlog};
use crate::settings::guc;
use crate::wal::footprint::Footprint;
use crate::wal::lost_outcomes::LostOutcomes;
use crate::wal::saved_slots;

/// A pg_rewind that does nothing for so long is killed.
const STALLED: Duration = Duration::from_secs(120);
/// pg_rewind looks for the last common checkpoint backwards through the WAL. If there is so much after it that this takes longer, there is
/// little to be saved.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(300);

/// The rewind broke off when pg_rewind may have changed files. The data directory is a stub now.
pub struct HalfRewound {
    /// What has happened.
    pub why: String,
}

/// The planner takes pg_rewind's list of files for an expensive query, and the source would compile it for a third of a second.
const WITHOUT_JIT: &str = "-c jit=off";

/// Why a rewind was not begun.
enum NotBegun {
    /// An operator has stopped the server.
    Stopped,
    /// For this reason.
    Failed(RepairFailure),
}

impl From<RepairFailure> for NotBegun {
    fn from(why: RepairFailure) -> Self {
        NotBegun::Failed(why)
    }
}

/// Rewinds the database in this process's working directory against the server at `leader`, a connection string of
/// keywords and values, or against a neighbor in its place. This server must have been shut down cleanly. If it returns without an error, this server can
/// start, rewound or as it was, and the result is noted for then. There is no note if an operator has stopped the
/// server: the rewind is to be tried again.
pub fn run(leader: &str, neighbor: Option<&Follower>) -> Result<(), HalfRewound> {
    let prepared = DataDirectory::current()
        .map_err(|e| NotBegun::Failed(disk_error("find the data directory", &e)))
        .and_then(|data| Ok((prepare_either(&data, leader, neighbor)?, data)));
    let ((source, Prepared { kept, replaced, wal, fork, hints }), data) = match prepared {
        Ok(prepared) => prepared,
        Err(NotBegun::Stopped) => return Ok(()),
        Err(NotBegun::Failed(why)) => {
            result::write(Err(&why));
            return Ok(());
        }
    };
    let mut options =
        vec![WITHOUT_JIT.to_owned(), source_view::wal_from(wal.first_copied, xlog::segment_size())];
    options.extend(guc::rewind_max_rate().filter(|_| source == leader).map(source_view::max_rate));
    let is_inconsistent = control::read().is_some_and(|file| file.in_backup);
    let moved = data.move_out(|name| wal.is_older(name));
    let work = data.at(Stage::Rewinding);
    let sizes = moved.and_then(|()| wal.keep(&work, data.path())).and_then(|()| RelationSizes::read(&work));
    let ending = match &sizes {
        Ok(_) => run_pg_rewind(&data, source, &options.join(" ")),
        Err(error) => Ok(Ending::not_run(disk_error("move the database's files", error))),
    };
    // If pg_rewind could not be watched to its end, it may have changed files since.
    let ending = ending.map_err(|e| HalfRewound { why: format!("could not watch pg_rewind: {e}") })?;
    let (moved_back, result) = match verdict(&ending) {
        Verdict::Broken(why) => return Err(HalfRewound { why }),
        Verdict::Rewound => {
            let rewound_to = pg_rewind_output::fork(&ending.log);
            if let Some(actual) =
                rewound_to.filter(|actual| fork.is_none_or(|listed| actual.lsn < listed.lsn))
            {
                Footprint::record_unknown(
                    actual.lsn,
                    "the source's history changed before the rewind".into(),
                )
                .map_err(|error| HalfRewound {
                    why: format!("could not write file \"{}\": {error}", paths::UNVERIFIED),
                })?;
            }
            if let Some(text) = kept.and_then(|kept| kept.gap(rewound_to?)) {
                report(PgLogLevel::WARNING, text, None);
            }
            sizes.and_then(|before| edit_pages(&work, &before, &hints, replaced.as_ref())).map_err(
                |error| HalfRewound {
                    why: format!("could not correct the pages that pg_rewind overlooks: {error}"),
                },
            )?;
            // This leaves a note, too.
            (data.finish_rewind(result::REWOUND), None)
        }
        Verdict::NotNeeded => (undo(&data, kept.as_ref(), replaced.as_ref()), Some(Ok(Repaired::Rewound))),
        Verdict::Failed(mut why) => {
            // The data files may have pages whose WAL only the previous source had, which pg_rewind reports like corrupt WAL.
            if is_inconsistent && !why.transient {
                why.text.push_str(" (the node had not reached a consistent state after its previous repair)");
            }
            (undo(&data, kept.as_ref(), replaced.as_ref()), Some(Err(why)))
        }
        Verdict::Stopped => (undo(&data, kept.as_ref(), replaced.as_ref()), None),
    };
    match moved_back {
        Ok(()) => {
            if let Some(result) = result {
                result::write(result.as_ref().copied());
            }
        }
        Err(error) if data.has(Stage::Rewinding) => {
            let why = format!("could not move the database's files back: {error}");
            return Err(HalfRewound { why });
        }
        Err(error) => warn_could_not("move the database's files back, which the next start will do", &error),
    }
    Ok(())
}

fn edit_pages(
    work: &Path,
    before: &RelationSizes,
    hints: &LostHints,
    replaced: Option<&Set>,
) -> io::Result<()> {
    let mut edits = PageEdits::new(replaced)?;
    before.reset_truncated_indexes(&mut edits)?;
    hints.clear(work, &mut edits)?;
    edits.finish()
}

/// What is known, and done, before pg_rewind is run in earnest.
#[derive(Default)]
struct Prepared {
    /// The WAL that the rewind will discard, if it was kept.
    kept: Option<Kept>,
    /// The data that the rewind will overwrite, if it was kept.
    replaced: Option<Set>,
    wal: CommonWal,
    /// The fork from which the footprint was recorded.
    fork: Option<Position>,
    hints: LostHints,
}

/// Prepares a rewind against the neighbor, or else against the leader. Also returns the connection string of that source.
fn prepare_either<'a>(
    data: &DataDirectory,
    leader: &'a str,
    neighbor: Option<&'a Follower>,
) -> Result<(&'a str, Prepared), NotBegun> {
    if let Some(Follower { id, conninfo }) = neighbor {
        log(&format!("rewinding against node {id}, which is at this site"), None);
        match prepare(data, conninfo) {
            Err(NotBegun::Failed(why)) => {
                log(&format!("rewinding against the leader instead: {}", why.text), None)
            }
            other => return other.map(|prepared| (conninfo.as_str(), prepared)),
        }
    }
    Ok((leader, prepare(data, leader)?))
}

/// Checks all that would otherwise be noticed too late, and keeps the WAL that the rewind will discard, if
/// `biha.keep_lost_wal` wants that and it is possible.
fn prepare(data: &DataDirectory, source: &str) -> Result<Prepared, NotBegun> {
    let unless_stopped =
        |why: RepairFailure| if operator_stop_came() { NotBegun::Stopped } else { why.into() };
    let standings = check(data, source).map_err(unless_stopped)?;
    let found = find_fork(data.path(), source).map_err(|e| disk_error("watch pg_rewind", &e))?;
    let (fork, checkpoint) = match found {
        Ok(found) => found,
        Err(ending) if ending.stop => return Err(NotBegun::Stopped),
        // pg_rewind has found nothing to do, and will say why when it is run in earnest.
        Err(ending) if ending.success => return Ok(Prepared::default()),
        Err(ending) => return Err(ending.failure().into()),
    };
    let control = control::read();
    // Recovery that never became consistent may have skipped its restartpoints. pg_rewind would lose the changes since the last one.
    if checkpoint.zip(control).is_some_and(|(common, file)| file.checkpoint < common.lsn) {
        let text =
            "the data files are older than the last checkpoint that this node has in common with the source";
        return Err(RepairFailure { text: text.into(), transient: false }.into());
    }
    let timeline = control.map_or(fork.timeline, |file| file.timeline);
    let wal = control.and_then(|file| CommonWal::find(fork, checkpoint, &file)).unwrap_or_default();
    let first =
        if wal.first_copied > 0 { wal.first_copied } else { xlog::segment_size().containing(fork.lsn) };
    check_wal(source, first).map_err(unless_stopped)?;
    let (footprint, discarded) = Footprint::extended(fork);
    let discarded = discarded.zip(control);
    if let Some((wal, file)) = discarded.as_ref().filter(|_| standings.requires_history_check()) {
        Source { conninfo: source }
            .check_history_for_rewind(&footprint, wal, file)
            .map_err(unless_stopped)?;
    }
    let (lengths, demand) = measure(data.path(), source, &wal).map_err(unless_stopped)?;
    let overwritten = Overwritten::list(&lengths, &footprint, discarded.as_ref()).map_err(unless_stopped)?;
    let listing = |error| disk_error("list what the discarded WAL has changed", &error);
    let outcomes = discarded
        .map_or(Ok(LostOutcomes::default()), |(wal, file)| LostOutcomes::find(wal, &file))
        .map_err(listing)?;
    let hints = LostHints::locate(outcomes, &Source { conninfo: source }).map_err(unless_stopped)?;
    // These checks can take minutes, in which a comparison may have found a difference.
    pause_point::reach("rewind-prepared");
    Source { conninfo: source }.check_may_overwrite().map_err(|why| unless_stopped(why.into()))?;
    footprint.save().map_err(listing)?;
    saved_slots::save(Some(fork)).map_err(|error| disk_error("save the replication slots", &error))?;
    count_repair(data.path()).map_err(|error| disk_error("record the repair", &error))?;
    let kept = keep_lost_wal::keep_before("the rewind", data.path(), timeline, fork)
        .map_err(|keep_lost_wal::Stopped| NotBegun::Stopped)?;
    demand.make_room("the rewind")?;
    let replaced =
        overwritten.and_then(|files| files.keep(data.path(), kept.as_ref().map(Kept::directory), &demand));
    if replaced.is_none() && operator_stop_came() {
        return Err(NotBegun::Stopped);
    }
    Ok(Prepared { kept, replaced, wal, fork: Some(fork), hints })
}

/// The lengths of the source's relation files, and the disk space that the rewind needs for those files and for the WAL.
fn measure(data: &Path, source: &str, wal: &CommonWal) -> Result<(Lengths, Demand), RepairFailure> {
    let source = Source { conninfo: source };
    let (lengths, wal_bytes) = (source.relation_lengths()?, source.wal_bytes_from(wal.first_copied)?);
    let demand = Demand::of_rewind(data, &lengths, &source.tablespaces()?, wal_bytes)
        .map_err(|e| disk_error("determine the free disk space", &e))?;
    Ok((lengths, demand))
}

/// Fails if the source has removed WAL without which the rewound server would never become consistent. An archive is no help:
/// the server asks none before it follows, and would replay its own discarded WAL meanwhile.
fn check_wal(source: &str, first: u64) -> Result<(), RepairFailure> {
    if (Source { conninfo: source }).has_segment(first)? {
        return Ok(());
    }
    let text = "the source no longer has the WAL from the point where the two histories diverged";
    Err(RepairFailure { text: text.into(), transient: false })
}

fn check(data: &DataDirectory, source: &str) -> Result<Standings, RepairFailure> {
    data.check_movable().map_err(|e| disk_error("move the database's files", &e))?;
    disk_space::check_for_rewind(data.path())?;
    let standings = Source { conninfo: source }.check_may_overwrite()?;
    if source_server::checksums_differ(source)? {
        let text =
            "data checksums are enabled on only one of the leader and this node, which a rewind cannot fix";
        return Err(RepairFailure { text: text.into(), transient: false });
    }
    Ok(standings)
}

/// Finds out where this node's WAL has left the source's, and the last checkpoint before that, if it is found soon. That takes the
/// source's timeline history, which is not known here, so pg_rewind does it, with `--dry-run`. It is killed as soon as it has written
/// the answer. Without an answer this returns how it ended.
fn find_fork(data: &Path, source: &str) -> io::Result<Result<(Position, Option<Position>), Ending>> {
    let output = ProgramOutput::logged_to(paths::REWIND_LOG.as_ref())?;
    let target = DryRunTarget::new(data)?;
    let mut command = pg_rewind("rewind-find-fork", target.path(), source, &output)?;
    command.arg("--dry-run");
    let process = match ChildProcess::start(command) {
        Ok(process) => process,
        Err(error) => return Ok(Err(Ending::not_started("start pg_rewind", &error))),
    };
    let found_at = Cell::new(None);
    let ending = watch(process, &output, |signal, _| {
        let text = output.text()?;
        if pg_rewind_output::fork(&text).is_some() && found_at.get().is_none() {
            found_at.set(Some(Instant::now()));
        }
        let is_late = found_at.get().is_some_and(|at: Instant| at.elapsed() > CHECKPOINT_TIMEOUT);
        let known = is_late || pg_rewind_output::common_checkpoint(&text).is_some();
        Ok(signal.map(|_| "the server was stopped").or(known.then_some("the fork is known")))
    })?;
    let checkpoint = pg_rewind_output::common_checkpoint(&ending.log);
    let fork = pg_rewind_output::fork(&ending.log).filter(|_| !ending.stop);
    Ok(fork.map(|fork| (fork, checkpoint)).ok_or(ending))
}

/// Moves the files back that pg_rewind has not changed. Nothing was discarded, so nothing need be kept.
fn undo(data: &DataDirectory, kept: Option<&Kept>, replaced: Option<&Set>) -> io::Result<()> {
    keep_lost_wal::remove_unneeded(kept);
    data.undo_rewind().inspect(|()| keep_replaced::remove_unneeded(replaced))
}

/// Runs pg_rewind on the files that were moved out. An operator's stop ends it, but only while it has changed nothing.
/// An immediate shutdown ends it at any time.
fn run_pg_rewind(data: &DataDirectory, source: &str, session_options: &str) -> io::Result<Ending> {
    let work = data.at(Stage::Rewinding);
    if let Err(error) = pg15_control_file::put_into(&work) {
        return Ok(Ending::not_started("prepare the control file", &error));
    }
    let started = ProgramOutput::logged_to(paths::REWIND_LOG.as_ref()).and_then(|output| {
        let mut command = pg_rewind("rewind-run", &work, &conninfo::for_transfer(source), &output)?;
        command.env("PGOPTIONS", session_options);
        add_options(&mut command, &work);
        Ok((ChildProcess::start(command)?, output))
    });
    let (process, output) = match started {
        Ok(started) => started,
        Err(error) => return Ok(Ending::not_started("start pg_rewind", &error)),
    };
    let mut progress = RewindProgress::new(source);
    watch(process, &output, |signal, stop| {
        progress.update(&output);
        Ok(if signal == Some(libc::SIGQUIT) {
            Some("the server was stopped in immediate mode")
        } else if stop && !Ending::changes_begun(&output.text()?) {
            Some("the server was stopped")
        } else {
            None
        })
    })
}

/// Waits for pg_rewind's end. At each tick `reason_to_kill` gets the operator's stop signal that has just come, if any,
/// and whether there has been one at all. If it returns a reason, pg_rewind is killed, as it is if it does nothing for
/// too long.
fn watch(
    mut process: ChildProcess,
    output: &ProgramOutput,
    mut reason_to_kill: impl FnMut(Option<i32>, bool) -> io::Result<Option<&'static str>>,
) -> io::Result<Ending> {
    let mut stop = false;
    loop {
        output.update_log();
        let (signal, idle) = match process.tick()? {
            Tick::Ended(status) => return ending(output, status, stop, None),
            Tick::Running { stop, idle } => (stop, idle),
        };
        stop |= signal.is_some();
        let mut given_up = reason_to_kill(signal, stop)?.map(str::to_string);
        if given_up.is_none() && idle > STALLED {
            given_up = Some(format!("pg_rewind made no progress for {} s", STALLED.as_secs()));
        }
        if given_up.is_some() {
            let status = process.kill()?;
            return ending(output, status, stop, given_up);
        }
    }
}

fn ending(
    output: &ProgramOutput,
    status: ExitStatus,
    stop: bool,
    given_up: Option<String>,
) -> io::Result<Ending> {
    output.update_log();
    let killed = matches!(status.signal(), Some(libc::SIGKILL | libc::SIGTERM));
    let (log, success) = (output.text()?, status.success());
    Ok(Ending { log, success, status: status.to_string(), killed, stop, given_up })
}

/// pg_rewind of the directory `target` against the server at `source`. By the application name the source shows it only
/// the database's own files. `point` names the pause point before the program.
fn pg_rewind(point: &str, target: &Path, source: &str, output: &ProgramOutput) -> io::Result<Command> {
    let mut command =
        pause_point::before_program(point, &postmaster::executable().with_file_name("pg_rewind"));
    command.arg("--target-pgdata").arg(target);
    command.arg("--source-server").arg(conninfo::named(source, source_view::APPLICATION_NAME));
    command.arg("--no-ensure-shutdown");
    command.env("PGOPTIONS", WITHOUT_JIT);
    output.capture(in_english(&mut command))?;
    Ok(command)
}

/// Adds the options with which pg_rewind changes files.
fn add_options(command: &mut Command, target: &Path) {
    // --progress has it say when it is about to make the first change. Without --no-sync it would sync file by file,
    // which takes seconds. All that it has written is synced at once afterwards.
    command.args(["--no-sync", "--progress"]);
    let config_file = postmaster::config_file();
    if has_restore_command(target, &config_file) {
        command.arg("--restore-target-wal").arg("--config-file").arg(config_file);
    }
}

/// biha reads the program's messages.
fn in_english(command: &mut Command) -> &mut Command {
    command.env("LC_ALL", "C").stdin(Stdio::null())
}

/// Has the operator set a restore_command? biha's own settings hide it while no leader is known. So their file is
/// removed first; the next start rewrites it.
fn has_restore_command(data: &Path, config_file: &Path) -> bool {
    if remove(paths::SERVER_CONF.as_ref()).is_err() {
        return false;
    }
    let mut config = std::ffi::OsString::from("config_file=");
    config.push(config_file);
    let mut command = Command::new(postmaster::executable());
    command.arg("-D").arg(data).arg("-c").arg(config).args(["-C", "restore_command"]);
    in_english(&mut command).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    exec::spawn(&mut command, exec::Attachment::SameGroup)
        .and_then(|child| child.wait_with_output())
        .is_ok_and(|output| output.status.success() && !output.stdout.trim_ascii().is_empty())
}
