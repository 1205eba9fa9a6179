//! The cluster's events (elections, switchovers, rewinds and so on): each node logs its own, and every node keeps those
//! of all members for `biha.history()`.

use biha_core::{Event, EventKind, EventRecord, Message, NodeId};
use pgrx::{log, warning};

use super::Controller;
use crate::board::counts;
use crate::pg::clock;
use crate::settings::log_level::CONTROLLER;

/// How many of the newest events are sent to a node that has just been reached.
const EVENTS_RESENT: usize = 64;

impl Controller {
    /// Logs an event of this node, adds it to the history, and sends it to the other members.
    pub(super) fn record_event(&mut self, event: Event) {
        let text =
            format!("biha: term {}: {}: {}{}", event.term, event.kind.name(), event.cause, steps(&event));
        match is_everyday(event.kind) {
            true => CONTROLLER.log(&text),
            false => log!("{text}"),
        }
        self.note_succession(&event);
        self.events_recorded += 1;
        let hard = self.node.hard();
        let record = EventRecord {
            node: hard.node,
            incarnation: hard.incarnation,
            seq: self.events_recorded,
            at: clock::wall(),
            event,
        };
        let own = hard.node;
        let peers: Vec<NodeId> = self.node.config().members.keys().copied().filter(|id| *id != own).collect();
        for to in peers {
            let envelope = self.node.envelope(to, Message::Event(Box::new(record.clone())));
            self.send(&envelope);
        }
        counts::count_event(&record);
        self.append_to_history(record);
    }

    /// Records an event that does not come from the core.
    pub(super) fn record_note(&mut self, kind: EventKind, cause: String) {
        let view = self.node.view();
        self.record_event(Event {
            kind,
            term: view.term,
            leader: view.leader,
            position: None,
            cause,
            steps: Vec::new(),
        });
    }

    /// Sends the newest events to a node that may have missed them. That node ignores those that it has already.
    pub(super) fn send_newest_events(&mut self, to: NodeId) {
        let newest = self.history.records().rev().take(EVENTS_RESENT).cloned().collect::<Vec<_>>();
        for record in newest.into_iter().rev() {
            let envelope = self.node.envelope(to, Message::Event(Box::new(record)));
            self.send(&envelope);
        }
    }

    /// Adds an event to the history. A thread writes the file, so that a leader whose disk hangs can still continue
    /// to give up its leadership.
    pub(super) fn append_to_history(&mut self, record: EventRecord) {
        match self.history.append(record) {
            Ok(true) => counts::note_events(self.history.records().next_back()),
            Ok(false) => {}
            Err(error) => warning!("could not add an event to biha's history: {error}"),
        }
    }

    /// Warns if the history file could not be written. It is there for people to read, so the node continues without it.
    pub(super) fn warn_if_history_fails(&self) {
        if let Some(error) = self.history.failure() {
            warning!("could not write biha's history: {error}");
        }
    }
}

/// Whether an operator may want not to read of such an event. All others tell of a failure, or of a change that can lose
/// transactions.
fn is_everyday(kind: EventKind) -> bool {
    matches!(kind, EventKind::Started | EventKind::Follow | EventKind::Switchover)
}

fn steps(event: &Event) -> String {
    let steps: Vec<String> = event.steps.iter().map(|s| format!("{} {} ms", s.name, s.ms)).collect();
    if steps.is_empty() { String::new() } else { format!(" ({})", steps.join(", ")) }
}
