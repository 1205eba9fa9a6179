//! Fetches from other members the WAL that the cluster owes to the archive or to a slot, and that this node lacks.
//!
//! A new or re-cloned node has no WAL from before its copy. Its slots nevertheless point to the owed position, so that no checkpoint removes
//! a fetched file. Followers fetch too, because the node that has the only copy may be the next to fail.

mod fetch;
mod install;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use biha_core::wal::timeline_of_file;
use biha_core::{Lsn, Mode, NodeId};
use pgrx::{log, warning};

use self::fetch::{Fetch, Source, Wanted};
use super::archive::Archive;
use super::download_result::DownloadResult;
use crate::board::Status;
use crate::files::fault;
use crate::members::conninfo;
use crate::pg::processes::worker;
use crate::pg::wal::wal_page;
use crate::pg::xlog;
use crate::settings::log_level::AGENT;
use crate::wal::archive_status::Note;
use crate::wal::{self, history, kept, slots};

/// The pause before the same attempt is repeated doubles up to this time.
const MAX_PAUSE: Duration = Duration::from_secs(30);
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The thread waits for the agent after each file.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct OwedWal {
    running: Option<Running>,
    last: Option<Attempt>,
}

struct Running {
    thread: worker::ThreadJob<DownloadResult>,
    downloaded: Receiver<Wanted>,
    installed: Sender<io::Result<bool>>,
}

struct Attempt {
    wanted: Vec<Wanted>,
    sources: Vec<NodeId>,
    began: Instant,
    pause: Duration,
}

impl OwedWal {
    /// To be called once a second. A follower retains the WAL from `unarchived` on, and a leader must archive the segments `gaps`.
    /// Returns the outcome of an attempt that has just ended.
    pub fn maintain(
        &mut self,
        status: &Status,
        unarchived: Option<Lsn>,
        gaps: &BTreeSet<u64>,
    ) -> Option<DownloadResult> {
        if let Err(error) = provide_histories() {
            AGENT.detail(|| format!("could not write a history file that a replication slot needs: {error}"));
        }
        if self.running.is_none() {
            match plan(status, unarchived, gaps).filter(|_| !fault::is_injected("hold-wal-fetch")) {
                Some(fetch) => self.start_if_due(fetch),
                None => self.last = None,
            }
            return None;
        }
        let outcome = self.running.take_if(|running| running.thread.is_finished())?.thread.take_result()?;
        outcome.removals.iter().for_each(|line| log!("{line}"));
        if let (Some(first), Some(last)) = (outcome.fetched.first(), outcome.fetched.last()) {
            log!(
                "fetched the WAL from \"{first}\" to \"{last}\", which the archive or a replication slot needs"
            );
        }
        if let Some(error) = &outcome.error {
            log!("could not fetch WAL that the archive or a replication slot needs: {error}");
        }
        Some(outcome)
    }

    /// Installs the file that the thread has downloaded, if any. Returns how soon this is to be called again.
    pub fn install_download(&self, archive: &Archive) -> Option<Duration> {
        let running = self.running.as_ref().filter(|running| !running.thread.is_finished())?;
        if !fault::is_injected("hold-wal-install")
            && let Ok(wanted) = running.downloaded.try_recv()
        {
            running.installed.send(install_with_note(&wanted, archive)).ok()?;
        }
        Some(POLL_INTERVAL)
    }

    fn start_if_due(&mut self, fetch: Fetch) {
        let sources: Vec<NodeId> = fetch.sources.iter().map(|source| source.id).collect();
        let pause =
            match self.last.as_ref().filter(|last| last.wanted == fetch.wanted && last.sources == sources) {
                Some(same) if same.began.elapsed() < same.pause => return,
                Some(same) => MAX_PAUSE.min(2 * same.pause),
                None => MIN_PAUSE,
            };
        self.last = Some(Attempt { wanted: fetch.wanted.clone(), sources, began: Instant::now(), pause });
        let (offer, downloaded) = mpsc::channel();
        let (installed, answer) = mpsc::channel();
        let install = move |wanted: &Wanted| {
            offer.send(wanted.clone()).map_err(io::Error::other)?;
            answer.recv().map_err(io::Error::other)?
        };
        match worker::ThreadJob::start("biha owed WAL", move || fetch.run(&install)) {
            Ok(thread) => self.running = Some(Running { thread, downloaded, installed }),
            Err(error) => warning!("could not start the thread that fetches WAL: {error}"),
        }
    }
}

/// Where the WAL begins that each consumer's slot needs.
fn starts_of_slots() -> impl Iterator<Item = Lsn> {
    slots::made_by_users().into_iter().filter(|slot| !slot.lost).filter_map(|slot| slot.restart)
}

/// A consumer requests the history file of each timeline from its own on. A base backup brings only the newest, and a rewind removes those
/// that its source lacks.
fn provide_histories() -> io::Result<()> {
    let Some((from, end)) = starts_of_slots().min().zip(wal_page::end_of_wal()) else { return Ok(()) };
    // A stream begins at the start of a segment.
    let from = xlog::segment_size().round_down(from);
    let own = history::read(end.timeline)?;
    let first = own.iter().rfind(|entry| entry.fork <= from).map_or(end.timeline, |entry| entry.timeline);
    (first.max(2)..end.timeline).try_for_each(|timeline| history::provide(timeline, end.timeline))
}

/// The node's role and history may have changed since the fetch was planned.
fn install_with_note(wanted: &Wanted, archive: &Archive) -> io::Result<bool> {
    let end = wal_page::end_of_wal().ok_or_else(|| io::Error::other("the end of the WAL is unknown"))?;
    let own = history::read(end.timeline)?;
    let is_for_archive =
        history::file_of(&own, wanted.number, xlog::segment_size()).as_ref() == Some(&wanted.name);
    let note = if is_for_archive { archive.note_for_fetched(wanted.number, &own) } else { Some(Note::Done) };
    let is_valid = install::install(wanted, &own, note)?;
    if !is_valid {
        log!("a member's copy of \"{}\" is not valid WAL", wanted.name);
    }
    Ok(is_valid)
}

/// `None` if nothing is missing, or if this node is not on the leader's timeline.
fn plan(status: &Status, unarchived: Option<Lsn>, gaps: &BTreeSet<u64>) -> Option<Fetch> {
    let (end, size) =
        (wal_page::end_of_wal().filter(|end| end.timeline == status.term.0)?, xlog::segment_size());
    let complete = size.round_down(end.lsn);
    let from = starts_of_slots()
        .chain(unarchived)
        .filter(|from| (kept::limit(end.lsn)..complete).contains(from))
        .min();
    if from.is_none() && gaps.is_empty() {
        return None;
    }
    let own = history::read(end.timeline).ok()?;
    let retained = from.into_iter().flat_map(|from| history::files_for_sender(&own, from, complete, size));
    let names: BTreeSet<String> =
        retained.chain(gaps.iter().filter_map(|number| history::file_of(&own, *number, size))).collect();
    let missing =
        names.into_iter().filter(|name| !Path::new(wal::DIR).join(name).exists()).filter_map(|name| {
            let number = size.number_of(&name).filter(|number| size.end(*number) <= complete)?;
            let timeline = timeline_of_file(&name)?;
            let next = own.iter().find(|entry| entry.timeline > timeline);
            let end = next.map_or(size.end(number), |next| next.fork.min(size.end(number)));
            Some(Wanted { name, number, timeline, end })
        });
    let wanted = Some(Vec::from_iter(missing)).filter(|wanted| !wanted.is_empty())?;

    let configured = |id: NodeId| status.config.members.get(&id);
    let others = status.members.iter().filter(|member| {
        member.id != status.node && configured(member.id).is_some_and(|it| it.mode == Mode::Regular)
    });
    let usable = others.clone().filter(|member| member.online).filter_map(|member| {
        let end = member.position.filter(|end| history::contains(&own, *end))?.lsn;
        Some(Source { id: member.id, conninfo: conninfo::for_repair(member.id).ok()?, end })
    });
    let (mut sources, site) = (Vec::from_iter(usable), |id| configured(id).map(|member| &member.site));
    sources.sort_by_key(|source| (site(source.id) != site(status.node), Some(source.id) == status.leader));
    Some(Fetch {
        wanted,
        has_all_members: sources.len() == others.count(),
        sources,
        size,
        may_give_up_replaced_data: status.may_give_up_replaced_data(),
    })
}
