//! Fetches from other members the WAL that the cluster owes to the archive or to a slot, and that this node lacks.
//!
//! A new or re-cloned node has no WAL from before its copy. Its slots nevertheless point to the owed position, so that no checkpoint removes
//! a fetched file. Followers fetch too, because the node that has the only copy may be the next to fail.

mod fetch;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use biha_core::{Lsn, Mode, NodeId};
use pgrx::{log, warning};

pub use self::fetch::Outcome;
use self::fetch::{Fetch, Source, Wanted};
use crate::board::Status;
use crate::files::fault;
use crate::members::conninfo;
use crate::pg::{wal_page, worker, xlog};
use crate::wal::archive_status::Note;
use crate::wal::{self, history, kept, slots};

/// The pause before the same attempt is repeated doubles up to this time.
const MAX_PAUSE: Duration = Duration::from_secs(30);
const MIN_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct OwedWal {
    running: Option<Receiver<Outcome>>,
    last: Option<Attempt>,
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
    ) -> Option<Outcome> {
        let Some(running) = self.running.take() else {
            match plan(status, unarchived, gaps).filter(|_| !fault::is_injected("hold-wal-fetch")) {
                Some(fetch) => self.start_if_due(fetch),
                None => self.last = None,
            }
            return None;
        };
        let outcome = running
            .try_recv()
            .inspect_err(|error| self.running = (*error == TryRecvError::Empty).then_some(running))
            .ok()?;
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

    fn start_if_due(&mut self, fetch: Fetch) {
        let sources: Vec<NodeId> = fetch.sources.iter().map(|source| source.id).collect();
        let pause =
            match self.last.as_ref().filter(|last| last.wanted == fetch.wanted && last.sources == sources) {
                Some(same) if same.began.elapsed() < same.pause => return,
                Some(same) => MAX_PAUSE.min(2 * same.pause),
                None => MIN_PAUSE,
            };
        self.last = Some(Attempt { wanted: fetch.wanted.clone(), sources, began: Instant::now(), pause });
        let (sender, receiver) = mpsc::channel();
        match worker::spawn_without_signals("biha owed WAL", Box::new(move || drop(sender.send(fetch.run()))))
        {
            Ok(_) => self.running = Some(receiver),
            Err(error) => warning!("could not start the thread that fetches WAL: {error}"),
        }
    }
}

/// `None` if nothing is missing, or if this node is not on the leader's timeline.
fn plan(status: &Status, unarchived: Option<Lsn>, gaps: &BTreeSet<u64>) -> Option<Fetch> {
    let (end, size) =
        (wal_page::end_of_wal().filter(|end| end.timeline == status.term.0)?, xlog::segment_size());
    let complete = size.round_down(end.lsn);
    let of_slots =
        slots::made_by_users().into_iter().filter(|slot| !slot.lost).filter_map(|slot| slot.restart);
    let from =
        of_slots.chain(unarchived).filter(|from| (kept::limit(end.lsn)..complete).contains(from)).min();
    if from.is_none() && gaps.is_empty() {
        return None;
    }
    let own = history::read(end.timeline).ok()?.or_no_ancestors();
    let retained = from.into_iter().flat_map(|from| history::files_for_sender(&own, from, complete, size));
    let names: BTreeSet<String> =
        retained.chain(gaps.iter().filter_map(|number| history::file_of(&own, *number, size))).collect();
    let missing =
        names.into_iter().filter(|name| !Path::new(wal::DIR).join(name).exists()).filter_map(|name| {
            let number = size.number_of(&name).filter(|number| size.end(*number) <= complete)?;
            let is_complete = history::file_of(&own, number, size)? == name;
            let note = if is_complete && gaps.contains(&number) { Note::SetAside } else { Note::Done };
            Some(Wanted { name, number, is_complete, note })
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
    Some(Fetch { wanted, has_all_members: sources.len() == others.count(), sources, size })
}
