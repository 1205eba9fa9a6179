//! The owner of this node's copy of the [incidents](biha_health::incidents).
//!
//! The copy has three sources: the changes that this server's processes submit, the copies of the other members, and what the controller
//! observes. The doubts decide elections and repairs, so their changes pass through the core, and the record takes the core's result.
//! A thread writes the file, because the disk may hang.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use biha_core::{
    ClusterId, DoubtChange, Event, EventKind, Impairment, Input, Level, Merge, NodeId, NodeState,
};
use biha_health::incidents::{Change, Incidents, RECORD, StoredIncidents};
use biha_health::losses::{NEW_LOSSES, Succession};
use biha_io::record::Loaded;
use pgrx::warning;

use super::Controller;
use crate::board::incidents::Published;
use crate::board::{self, Status};
use crate::pg::clock;
use crate::pg::processes::worker;
use crate::settings::guc;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A state of the record.
#[derive(Clone, PartialEq)]
struct Version {
    file: StoredIncidents,
    /// How many submitted changes this controller had applied by then.
    changes: usize,
    /// The record includes the losses that the last repairs have found, so their file can be removed.
    has_new_losses: bool,
}

pub(super) struct IncidentKeeper {
    current: Version,
    /// The last version that the thread has received.
    queued: Version,
    writer: SyncSender<Version>,
    /// How many changes the file on disk includes.
    durable_changes: Arc<AtomicUsize>,
    /// How many changes have been removed from the queue in shared memory.
    removed_changes: usize,
    published: Option<Published>,
    /// The file could not be read when the controller started.
    was_unreadable: bool,
    /// The data is a new copy, and the leader's record may still have a doubt about the data that this node's ID had before.
    is_new_copy: bool,
}

impl IncidentKeeper {
    /// `wake` is called after each write.
    pub(super) fn load(
        cluster: ClusterId,
        is_joining: bool,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let owner = Some((cluster, guc::node_id()));
        let mut was_unreadable = false;
        let stored = match RECORD.load() {
            Loaded::Present(file) if file.owner == owner => Some(file),
            // The copy of a data directory has the file of its source.
            Loaded::Present(_) | Loaded::Absent => None,
            Loaded::Unreadable(error) => {
                warning!("{error}");
                error.report_damage();
                was_unreadable = true;
                None
            }
        };
        let is_new_copy = is_joining && stored.is_none();
        let file = stored.unwrap_or(StoredIncidents { owner, ..StoredIncidents::default() });
        let current = Version { file, changes: 0, has_new_losses: false };
        let durable_changes = Arc::new(AtomicUsize::new(0));
        let mut keeper = IncidentKeeper {
            queued: current.clone(),
            current,
            writer: start_writer(durable_changes.clone(), wake)?,
            durable_changes,
            removed_changes: 0,
            published: None,
            was_unreadable,
            is_new_copy,
        };
        if was_unreadable {
            // The first write must not be omitted, because it replaces the damaged file.
            keeper.queued.file.owner = None;
        }
        // The file may lack what an earlier controller has applied.
        board::incidents::set_applied(0);
        keeper.publish();
        Ok(keeper)
    }

    pub(super) fn record(&mut self) -> &mut Incidents {
        &mut self.current.file.incidents
    }

    /// Shows the other processes what has changed.
    fn publish(&mut self) {
        let record = Published::of(&self.current.file.incidents);
        if self.published.as_ref() == Some(&record) {
            return;
        }
        board::incidents::publish(&record);
        if record.rollback != self.published.as_ref().and_then(|published| published.rollback) {
            board::parameters::request_update();
        }
        self.published = Some(record);
    }

    /// Has the record written if it has changed. If the thread is busy, a later call does so.
    fn store(&mut self) {
        if self.current != self.queued && self.writer.try_send(self.current.clone()).is_ok() {
            self.queued = self.current.clone();
        }
    }

    /// Adds to the record of lost commits what this node's present role shows.
    fn observe(&mut self, status: &Status) {
        let file = &mut self.current.file;
        let ledger = &mut file.incidents.ledger;
        if let Some(last) = file.last_statement {
            ledger.note_last_statement(last);
        }
        let Some(own) = status.members.iter().find(|member| member.id == status.node) else { return };
        let has_stated = file.last_statement.is_some_and(|last| last.term == status.term);
        if own.state == NodeState::LeaderRw || own.state.is_leader() && has_stated {
            // A leader that is elected without the referee's copy records that loss itself.
            let impairment = status.impairment.filter(|cause| *cause != Impairment::OnlyReferees);
            let is_synchronous = status.config.durability(impairment).in_force > Level::Async
                && board::commits().lowered.load(Relaxed) == 0;
            let epoch = status.config.version.epoch;
            file.last_statement =
                Some(ledger.note_leadership(status.node, status.term, epoch, is_synchronous));
        }
        let timeline = status.term.0;
        let takes_part = matches!(own.state, NodeState::Follower | NodeState::LeaderRw);
        if takes_part && own.position.is_some_and(|end| end.timeline == timeline) {
            let first = *file.first_timeline.get_or_insert(timeline);
            ledger.note_return(status.node, first..timeline);
        }
    }
}

fn start_writer(
    durable_changes: Arc<AtomicUsize>,
    wake: impl Fn() + Send + 'static,
) -> io::Result<SyncSender<Version>> {
    let (writer, versions) = mpsc::sync_channel::<Version>(1);
    let write = move || {
        for version in versions {
            let remove_losses = |()| if version.has_new_losses { NEW_LOSSES.remove() } else { Ok(()) };
            // The watchdog reports a disk that refuses writes.
            while RECORD.store(&version.file).and_then(remove_losses).is_err() {
                std::thread::sleep(RETRY_INTERVAL);
            }
            durable_changes.store(version.changes, SeqCst);
            wake();
        }
    };
    worker::spawn_without_signals("biha incidents", Box::new(write))?;
    Ok(writer)
}

impl Controller {
    /// Gives the core the stored doubts. To be called before the first status is published.
    pub(super) fn restore_doubts(&mut self, was_recloned: bool) {
        self.incidents.is_new_copy |= was_recloned;
        let stored = self.incidents.record().clone();
        self.merge_incidents(guc::node_id(), stored);
        if self.incidents.was_unreadable {
            self.node.note_lost_doubts();
        }
    }

    /// Adds the record of this member.
    pub(super) fn merge_incidents(&mut self, from: NodeId, other: Incidents) {
        self.incidents.record().merge(&other);
        self.incidents.publish();
        if other.doubts != *self.node.doubts() || self.node.awaits_doubts() {
            self.feed(Input::Doubts(DoubtChange::Merge(other.doubts)));
        }
        if self.incidents.is_new_copy {
            self.feed(Input::Doubts(DoubtChange::Replaced(guc::node_id())));
            self.incidents.is_new_copy = self.node.view().leader != Some(from);
        }
    }

    /// Completes and stores the record, for a status that is about to be published.
    pub(super) fn update_incidents(&mut self, status: &Status) {
        self.incidents.record().doubts.clone_from(self.node.doubts());
        self.incidents.observe(status);
        // A new copy ends the doubts about its node until it has merged the leader's record. A node that leads never gets that record,
        // and must not end the doubts that are raised from now on.
        if status.leader == Some(status.node) {
            self.incidents.is_new_copy = false;
        }
        // The damaged file stays in its place until another member has supplied the doubts, so that a restart does not restore the trust.
        if !self.node.awaits_doubts() {
            self.incidents.store();
        }
    }

    /// Applies the changes that sessions and the agent have submitted, and removes those from the queue that are durable.
    pub(super) fn apply_submitted_changes(&mut self) {
        let changes = board::incidents::unapplied_changes();
        if !changes.is_empty() {
            for change in changes {
                self.apply_change(change);
                self.incidents.current.changes += 1;
            }
            self.incidents.publish();
            board::incidents::set_applied(self.incidents.current.changes - self.incidents.removed_changes);
            self.publish_now();
        }
        let durable = self.incidents.durable_changes.load(SeqCst);
        if durable > self.incidents.removed_changes {
            board::incidents::remove_changes(durable - self.incidents.removed_changes);
            self.incidents.removed_changes = durable;
        }
    }

    fn apply_change(&mut self, change: Change) {
        let record = self.incidents.record();
        match change {
            Change::Rollback(request) => record.rollback = record.rollback.max(Some(request)),
            Change::Backups(change) => record.backups.apply(change),
            Change::Acknowledge { user, problem } => {
                if record.acknowledge(&problem, clock::wall()) {
                    self.record_note(
                        EventKind::Config,
                        format!("{user} has acknowledged that {}", problem.detail),
                    );
                }
            }
            Change::Doubts(change) => {
                self.incidents.is_new_copy = false;
                self.feed(Input::Doubts(change));
            }
        }
    }

    /// Takes over the losses that the last repairs have found. To be called before the first [`Controller::update_incidents`].
    pub(super) fn announce_losses(&mut self) {
        // The node must start even if the file cannot be read. Its losses are then announced by a later controller.
        let stored = NEW_LOSSES.load_or_set_aside().inspect_err(|error| warning!("{error}"));
        self.incidents.current.has_new_losses = stored.is_ok();
        let mut losses = stored.unwrap_or_default().unwrap_or_default();
        losses.sort();
        // A repair that is repeated counts the same WAL again, or a part of it.
        for loss in losses.into_iter().rev().filter(|loss| loss.node == guc::node_id()) {
            let ledger = &mut self.incidents.record().ledger;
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
        self.incidents.record().ledger.note_succession(
            event.term,
            self.node.config().version.epoch,
            succession,
            clock::wall(),
        );
    }
}
