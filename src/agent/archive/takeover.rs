//! Gives this node the WAL that the lost nodes have archived, before a forced quorum. It runs in the operator's session.
//!
//! The session fetches the files, so that the operator sees each failure and can cancel the call before the cluster changes. The agent then
//! [adds them](crate::agent::receive::archived_wal) to pg_wal, and this node wins the election because it has the most WAL.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use biha_core::wal::PARTIAL;
use biha_core::{Diagnostic, HistoryEntry, Position, Timeline, failure};
use biha_io::archive_inquiry::{Answer, Inquiry, Reply};
use biha_io::secret_text::SecretText;
use pgrx::notice;

use super::command::{Fetch, FetchResult};
use super::search::TIMEOUT;
use crate::agent::receive::archived_wal::{Outcome, REQUEST, RESULT};
use crate::board::{self, Status};
use crate::files::{self, paths};
use crate::pg::processes::wait;
use crate::pg::{recovery, xlog};
use crate::wal::history;

/// So many timeline numbers may be missing in the archive one after the other.
const LONGEST_GAP: Timeline = 64;
/// So many segments before this node's end can show that the archive answers. It is also the first batch.
const NEAR: u64 = 8;
/// The most segments that are fetched before the agent adds them. That limits the disk space, and the agent's time.
const LARGEST_BATCH: u64 = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the agent may take for one batch.
const AGENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Whether the archive may have WAL that this node lacks.
pub fn is_needed() -> bool {
    xlog::archiving()
        || board::backups::record().unbroken_since().is_some()
        || recovery::restore_command(paths::SERVER_CONF).is_some()
}

/// Describes what the archive has beyond this node's WAL. Fails if that is unknown, or if [`replay`] could not use it.
pub fn check(status: &Status) -> Result<String, Diagnostic> {
    let end = own_end(status)?;
    let archive = Archive::open(end)?;
    let (chain, other_history) = archive.newest_history(end)?;
    other_history.map_or(Ok(()), Err)?;
    let first = xlog::segment_size().containing(end.lsn);
    Ok(match archive.fetch_segment(&chain, first, end.timeline)? {
        Some(_) => format!("the archive has WAL from {end} on, which node {} replays first", status.node),
        None => {
            archive.check_gap(&chain, first)?;
            format!("the archive has no WAL after {end}")
        }
    })
}

/// Adds all WAL that the archive has after this node's end. After a failure, the node has as much of it as was possible.
pub fn replay(status: &Status) -> Result<(), Diagnostic> {
    let archive = Archive::open(own_end(status)?)?;
    // A leader has all WAL of its timeline, so only a later leader can have archived more.
    if status.is_leader_online() || !recovery::in_progress() {
        let (chain, other_history) = archive.newest_history(own_end(status)?)?;
        let newest = chain.last().map_or(0, |entry| entry.timeline);
        if newest > status.term.0 {
            return Err(failure!(
                "the archive has timeline {newest}, which is newer than that of the running leader"
            ));
        }
        return other_history.map_or(Ok(()), Err);
    }
    let size = xlog::segment_size();
    let start = ask_agent(None)?;
    let (chain, other_history) = archive.newest_history(start)?;
    let (mut end, mut next, mut batch) = (start, size.containing(start.lsn), NEAR);
    let mut until = None;
    let failure = loop {
        let fetched = archive.fetch_segment(&chain, next, start.timeline);
        if let Ok(Some(segment)) = &fetched {
            until = Some(Position { timeline: segment.timeline, lsn: size.end(next) });
            next += 1;
        }
        let is_last = !matches!(fetched, Ok(Some(Segment { is_partial: false, .. })));
        if (is_last || next - size.containing(end.lsn) >= batch) && until.is_some() {
            end = ask_agent(until.take())?;
            notice!("the WAL up to {end} was taken from the archive");
            archive.discard_before(size.containing(end.lsn))?;
            // Only the last record can be incomplete, unless the WAL is corrupt.
            if size.containing(end.lsn) + NEAR < next {
                return Err(failure!("the archive's WAL is corrupt after {end}"));
            }
            batch = LARGEST_BATCH.min(batch * 2);
        }
        if is_last {
            break fetched.err();
        }
    };
    await_published(end)?;
    failure.or(other_history).map_or(Ok(()), Err)?;
    if size.containing(end.lsn) + 1 < next {
        return Err(failure!("the archive's WAL is incomplete or corrupt after {end}"));
    }
    archive.check_gap(&chain, next)
}

fn own_end(status: &Status) -> Result<Position, Diagnostic> {
    let own = status.members.iter().find(|member| member.id == status.node);
    own.and_then(|own| own.position).ok_or_else(|| "the end of this node's WAL is not known yet".into())
}

/// Waits for a condition, and lets the operator cancel the call meanwhile.
fn await_agent(mut is_done: impl FnMut() -> bool) -> Result<(), Diagnostic> {
    let is_done = wait::until(AGENT_TIMEOUT, || {
        pgrx::check_for_interrupts();
        is_done()
    });
    if is_done { Ok(()) } else { Err("biha's agent has not taken the archive's WAL".into()) }
}

/// Has the fetched files added up to `until`, and returns where the WAL ends then.
fn ask_agent(until: Option<Position>) -> Result<Position, Diagnostic> {
    let result = RESULT.within(directory());
    result.remove().and_then(|()| REQUEST.within(directory()).store(&until)).map_err(Diagnostic::of)?;
    board::agent().has_archived_wal.store(true, SeqCst);
    board::latches().wake_controller();
    await_agent(|| result.exists())?;
    match result.read().map_err(Diagnostic::of)?.ok_or("the agent's answer is missing")? {
        Outcome::End(end) => Ok(end),
        Outcome::Failed { message } => Err(Diagnostic::new(message)),
    }
}

/// The election must not begin before the controller knows the new end.
fn await_published(end: Position) -> Result<(), Diagnostic> {
    await_agent(|| board::status().is_some_and(|status| own_end(&status).is_ok_and(|known| known >= end)))
}

fn directory() -> &'static Path {
    Path::new(paths::ARCHIVE_TAKEOVER)
}

/// A segment that was fetched.
struct Segment {
    timeline: Timeline,
    /// The timeline ends in this file, and the archive has nothing of the next timeline.
    is_partial: bool,
}

/// An archive that has answered. Its files are fetched into [`directory`].
struct Archive {
    command: SecretText,
    /// A file that the archive has.
    witness: String,
    _lock: File,
}

impl Archive {
    fn open(end: Position) -> Result<Archive, Diagnostic> {
        let command =
            recovery::restore_command(paths::SERVER_CONF).ok_or("restore_command is not set on this node")?;
        files::create_private_directory(directory()).map_err(Diagnostic::of)?;
        let lock = File::open(directory()).map_err(Diagnostic::of)?;
        lock.try_lock()
            .map_err(|error| failure!("another session uses the archive for a forced quorum: {error}"))?;
        files::remove_contents(directory()).map_err(Diagnostic::of)?;
        let mut archive = Archive { command, witness: String::new(), _lock: lock };

        let (size, own) =
            (xlog::segment_size(), history::read_as_postgresql(end.timeline).map_err(Diagnostic::of)?);
        let reported = board::backups::state().archived.map(|archived| size.ending_at(archived));
        let last = size.containing(end.lsn);
        let segments = reported.into_iter().chain((last.saturating_sub(NEAR)..=last).rev());
        let segments = segments.filter_map(|number| history::file_of(&own, number, size));
        for name in [history::file_name(end.timeline)].into_iter().chain(segments) {
            if archive.request(&name)? == Reply::File {
                archive.witness = name;
                return Ok(archive);
            }
        }
        Err("restore_command has supplied none of the recent WAL files".into())
    }

    /// Runs the command once.
    fn request(&self, name: &str) -> Result<Reply, Diagnostic> {
        let download = format!("{}/{name}.fetching", paths::ARCHIVE_TAKEOVER);
        let mut fetch =
            Fetch::start(self.command.expose(), name, &download, TIMEOUT).map_err(Diagnostic::of)?;
        loop {
            match fetch.poll() {
                None => wait::latch(POLL_INTERVAL),
                Some(FetchResult::Fetched) => {
                    fs::rename(&download, path(name)).map_err(Diagnostic::of)?;
                    return Ok(Reply::File);
                }
                Some(FetchResult::Failed(status)) => return Ok(Reply::Status(status)),
                Some(FetchResult::Killed | FetchResult::TimedOut) => {
                    return Err(failure!("restore_command was terminated while it fetched {name}"));
                }
            };
            pgrx::check_for_interrupts();
        }
    }

    /// Fetches the first of these files that the archive has. Only the first name gets a complete [`Inquiry`], and the others must fail alike.
    fn fetch_first<'a>(&self, names: &'a [String]) -> Result<Option<&'a String>, Diagnostic> {
        let unknown =
            |name| failure!("restore_command fails, so it is unknown whether the archive has {name}");
        let Some((first, others)) = names.split_first() else { return Ok(None) };
        let mut inquiry = Inquiry::new(first, &self.witness);
        let missing = loop {
            match inquiry.advance(self.request(&inquiry.request())?) {
                None => {}
                Some(Answer::Found) => return Ok(Some(first)),
                Some(Answer::Missing(status)) => break Reply::Status(status),
                Some(Answer::Failed) => return Err(unknown(first)),
            }
        };
        for name in others {
            match self.request(name)? {
                Reply::File => return Ok(Some(name)),
                reply if reply == missing => {}
                Reply::Status(_) => return Err(unknown(name)),
            }
        }
        // An outage may have begun after the inquiry.
        match others.last() {
            Some(last) if self.request(&self.witness)? != Reply::File => Err(unknown(last)),
            _ => Ok(None),
        }
    }

    /// The newest history of this cluster that leads through `end`. The second value describes a newer history that does not.
    fn newest_history(&self, end: Position) -> Result<(Vec<HistoryEntry>, Option<Diagnostic>), Diagnostic> {
        let mut newest = history::read_as_postgresql(end.timeline).map_err(Diagnostic::of)?;
        let (mut seen, mut other_history) = (end.timeline, None);
        let record = board::backups::record();
        loop {
            let names =
                Vec::from_iter((1..=LONGEST_GAP).map(|step| history::file_name(seen.saturating_add(step))));
            let Some(name) = self.fetch_first(&names)? else { return Ok((newest, other_history)) };
            seen = history::timeline_of_history_file(name).ok_or("invalid timeline")?;
            let text = fs::read_to_string(path(name)).map_err(Diagnostic::of)?;
            let chain = history::parse(seen, &text)
                .ok_or_else(|| failure!("the archive's file {name} is not valid"))?;
            let is_placeholder = chain.len() < 2 || text == history::NOBODY_LED;
            // Another cluster was restored from the archive, because a restore in place needs all members.
            let is_foreign = history::last_restored(seen, &text) > Some(end.timeline)
                || chain
                    .iter()
                    .any(|entry| entry.timeline > end.timeline && record.is_foreign(entry.timeline));
            if is_placeholder || is_foreign {
                continue;
            }
            if history::contains(&chain, end) {
                (newest, other_history) = (chain, None);
            } else {
                other_history = Some(failure!(
                    "the archive has timeline {seen}, which does not continue this node's WAL at {end}"
                ));
            }
        }
    }

    /// Fetches a segment of this history. The end of a timeline from `own` on can take its place.
    fn fetch_segment(
        &self,
        chain: &[HistoryEntry],
        number: u64,
        own: Timeline,
    ) -> Result<Option<Segment>, Diagnostic> {
        let size = xlog::segment_size();
        let whole = history::file_of(chain, number, size)
            .ok_or_else(|| failure!("no timeline has segment {number}"))?;
        let ends = history::switch_points(chain)
            .filter(|end| end.timeline >= own && size.containing(end.lsn) == number);
        let partial = ends.rev().map(|end| size.file_name(end.timeline, number) + PARTIAL);
        let names = Vec::from_iter([whole].into_iter().chain(partial));
        let Some(name) = self.fetch_first(&names)? else { return Ok(None) };
        if path(name).metadata().map_err(Diagnostic::of)?.len() != size.bytes() {
            return Err(failure!("the archive's file {name} has the wrong size"));
        }
        let plain = name.trim_end_matches(PARTIAL);
        fs::rename(path(name), path(plain)).map_err(Diagnostic::of)?;
        let timeline = size.parse(plain).ok_or("invalid segment name")?.timeline;
        Ok(Some(Segment { timeline, is_partial: plain != name }))
    }

    /// Fails if the archive has WAL of this history after the segment `missing`.
    fn check_gap(&self, chain: &[HistoryEntry], missing: u64) -> Result<(), Diagnostic> {
        let size = xlog::segment_size();
        let names = history::later_segments(chain, size.end(missing), size);
        let Some(later) = self.fetch_first(&names)? else { return Ok(()) };
        let missing = history::file_of(chain, missing, size).unwrap_or_default();
        Err(failure!("the archive has {later}, but lacks {missing}"))
    }

    fn discard_before(&self, number: u64) -> Result<(), Diagnostic> {
        for name in files::entries(directory()).map_err(Diagnostic::of)? {
            if name
                .to_str()
                .and_then(|name| xlog::segment_size().number_of(name))
                .is_some_and(|own| own < number)
            {
                fs::remove_file(directory().join(name)).map_err(Diagnostic::of)?;
            }
        }
        Ok(())
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        // If this fails, the next call reports it.
        let _ = files::remove_contents(directory());
    }
}

fn path(name: &str) -> PathBuf {
    directory().join(name)
}
