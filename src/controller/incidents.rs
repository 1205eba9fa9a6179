//! What all nodes remember of incidents: lost commits, data in doubt, the state of backups, acknowledged warnings, and a rollback of the cluster parameters that no leader has stored yet.
//!
//! A thread writes this node's copy, because the disk may hang.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;
use std::{io, mem};

use biha_core::{
    ClusterId, DoubtChange, Doubts, Event, EventKind, Input, Level, NodeId, NodeState, Timeline,
};
use biha_health::choices::{self, Choices};
use biha_health::losses::{LeaderTerm, Ledger, Loss, Succession};
use biha_health::{Problem, backups};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Controller;
use crate::board::health::Rollback;
use crate::board::{self, Status};
use crate::files::{self, json, paths};
use crate::health::durability;
use crate::pg::{clock, worker};
use crate::settings::guc;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The part that the nodes exchange.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Shared {
    pub(super) ledger: Ledger,
    /// A copy of the core's record.
    pub(super) doubts: Doubts,
    rollback: Option<Rollback>,
    /// A copy of [`board::backups::record`].
    backups: backups::Record,
    choices: Choices,
}

impl Shared {
    /// The problems that last until they are acknowledged.
    pub(super) fn problems(&self) -> Vec<Problem> {
        [self.ledger.problems(), self.backups.problems()].concat()
    }
}

/// [`biha_io::StoredDoubts`] reads a part of this.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct File {
    /// A copy of the data directory that becomes another node must not use the file.
    owner: Option<(ClusterId, NodeId)>,
    shared: Shared,
    /// The first timeline on which this data directory has taken part. A rebuilt node cannot tell what its predecessor has lost.
    first_timeline: Option<Timeline>,
    last_statement: Option<LeaderTerm>,
}

pub(super) struct Incidents {
    file: File,
    queued: File,
    queue: SyncSender<File>,
    /// The record of doubts that is on disk.
    durable_doubts: Arc<Mutex<Doubts>>,
    /// How many of the waiting changes are applied, and not yet durable.
    applied_changes: usize,
    /// The data is a new copy, and the leader's record may still have a doubt about the data that this node's ID had before.
    is_new_copy: bool,
}

impl Incidents {
    /// `wake` is called after each write.
    pub(super) fn load(
        cluster: ClusterId,
        is_joining: bool,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<Incidents> {
        let owner = Some((cluster, guc::node_id()));
        let stored = json::read::<File>(paths::INCIDENTS).filter(|file| file.owner == owner);
        let is_new_copy = is_joining && stored.is_none();
        let file = stored.unwrap_or(File { owner, ..File::default() });
        let durable_doubts = Arc::new(Mutex::new(file.shared.doubts.clone()));
        let ((queue, changes), written) = (mpsc::sync_channel::<File>(1), durable_doubts.clone());
        let write = move || {
            for file in changes {
                // The watchdog reports a disk that refuses writes.
                while json::write(paths::INCIDENTS, &file)
                    .and_then(|()| files::remove_tree(paths::NEW_LOSSES.as_ref()))
                    .is_err()
                {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                *written.lock() = file.shared.doubts;
                wake();
            }
        };
        worker::spawn_without_signals("biha incidents", Box::new(write))?;
        file.shared.rollback.into_iter().for_each(board::health::request_rollback);
        board::backups::edit(|record| record.merge(&file.shared.backups));
        Ok(Incidents { queued: file.clone(), file, queue, durable_doubts, applied_changes: 0, is_new_copy })
    }

    pub(super) fn shared(&mut self) -> &mut Shared {
        &mut self.file.shared
    }

    pub(super) fn merge(&mut self, other: &Shared) {
        self.file.shared.ledger.merge(&other.ledger);
        self.file.shared.choices.merge(&other.choices);
        board::backups::edit(|record| record.merge(&other.backups));
        other.rollback.into_iter().for_each(board::health::request_rollback);
    }

    /// Adds what this node's present state shows, and has changes written.
    pub(super) fn update(&mut self, status: &Status) {
        board::health::set_choices(&self.file.shared.choices);
        let File { shared: Shared { ledger, rollback, backups, .. }, first_timeline, last_statement, .. } =
            &mut self.file;
        (*rollback, *backups) = (board::health::rollback(), board::backups::record());
        let own = status.members.iter().find(|member| member.id == status.node);
        let has_stated = last_statement.is_some_and(|last| last.term == status.term);
        last_statement.iter().for_each(|last| ledger.note_last_statement(*last));
        // A new copy ends the doubts about its node until it has merged the leader's record. A node that leads never gets that record,
        // and must not end the doubts that are raised from now on.
        self.is_new_copy &= status.leader != Some(status.node);
        if own.is_some_and(|own| own.state == NodeState::LeaderRw || own.state.is_leader() && has_stated) {
            let is_synchronous = durability::verdict(status).in_force > Level::Async
                && board::commits().lowered.load(Relaxed) == 0;
            *last_statement = Some(ledger.note_leadership(
                status.node,
                status.term,
                status.config.version.epoch,
                is_synchronous,
            ));
        }
        let takes_part = own.filter(|own| matches!(own.state, NodeState::Follower | NodeState::LeaderRw));
        if takes_part.and_then(|own| own.position).is_some_and(|end| end.timeline == status.term.0) {
            ledger.note_return(status.node, *first_timeline.get_or_insert(status.term.0)..status.term.0);
        }
        if self.file != self.queued && self.queue.try_send(self.file.clone()).is_ok() {
            self.queued = self.file.clone();
        }
    }
}

impl Controller {
    /// Gives the core the stored record. To be called before the first status is published.
    pub(super) fn restore_doubts(&mut self, was_recloned: bool) {
        self.incidents.is_new_copy |= was_recloned;
        self.merge_doubts(guc::node_id(), self.incidents.file.shared.doubts.clone());
    }

    /// Gives the core the record of this member.
    pub(super) fn merge_doubts(&mut self, from: NodeId, doubts: Doubts) {
        if doubts != *self.node.doubts() {
            self.feed(Input::Doubts(DoubtChange::Merge(doubts)));
        }
        if self.incidents.is_new_copy {
            self.feed(Input::Doubts(DoubtChange::Replaced(guc::node_id())));
            self.incidents.is_new_copy = self.node.view().leader != Some(from);
        }
    }

    /// Applies the changes that sessions and the agent have submitted. A session waits for the removal of its change, so the changes are
    /// removed only when the other members have been told and the record would survive a power failure.
    pub(super) fn apply_doubt_changes(&mut self) {
        let changes = board::verification::waiting_changes();
        let applied = mem::replace(&mut self.incidents.applied_changes, changes.len());
        if changes.len() > applied {
            self.incidents.is_new_copy = false;
            changes.into_iter().skip(applied).for_each(|change| self.feed(Input::Doubts(change)));
            self.publish();
        }
        if self.incidents.applied_changes > 0 && *self.incidents.durable_doubts.lock() == *self.node.doubts()
        {
            board::verification::remove_changes(mem::take(&mut self.incidents.applied_changes));
        }
    }

    /// Takes over the losses that the last repairs have found. To be called before the first [`Incidents::update`].
    pub(super) fn announce_losses(&mut self) {
        let mut losses: Vec<Loss> = json::read(paths::NEW_LOSSES).unwrap_or_default();
        losses.sort();
        // A repair that is repeated counts the same WAL again, or a part of it.
        for loss in losses.into_iter().rev().filter(|loss| loss.node == guc::node_id()) {
            let ledger = &mut self.incidents.shared().ledger;
            if !ledger.covers(&loss) {
                ledger.add_losses(&[loss]);
                let cause = ledger.describe(&loss);
                self.record_note(EventKind::Repair, cause);
            }
        }
    }

    /// To be called for each event of this node.
    pub(super) fn note_succession(&mut self, event: &Event) {
        let succession = match event.kind {
            EventKind::Failover | EventKind::Switchover if self.node.view().discarded_wal.is_some() => {
                Succession::WithoutWal
            }
            EventKind::Failover => Succession::Failover,
            EventKind::Switchover => Succession::Switchover,
            _ => return,
        };
        self.incidents.shared().ledger.note_succession(
            event.term,
            self.node.config().version.epoch,
            succession,
            clock::wall(),
        );
    }

    /// Executes a session's request to acknowledge problems. The session repeats its request until it sees the result.
    pub(super) fn acknowledge(&mut self) {
        let Some((user, problems)) = board::health::take_acknowledgment() else { return };
        for problem in problems {
            let (shared, key) = (self.incidents.shared(), choices::key(&problem));
            if shared.problems().iter().any(|open| choices::key(open) == key) {
                let subjects = Vec::from_iter(problem.subject);
                shared.ledger.acknowledge(&subjects);
                board::backups::edit(|record| record.acknowledge(&subjects));
            } else if choices::can_be_chosen(&problem) && !shared.choices.contains(&key) {
                shared.choices.add(key, clock::wall());
            } else {
                continue;
            }
            self.record_note(EventKind::Config, format!("{user} has acknowledged that {}", problem.detail));
        }
    }
}
