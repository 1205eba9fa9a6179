//! Calls the functions that are registered in `biha.callbacks`.
//!
//! The agent notices the events. It has no database connection, so it starts a worker that reads the table, and then one
//! worker for each call: an ERROR in a function ends that worker alone.

mod event;
mod output;
mod worker;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Instant;

use biha_core::Millis;
use pgrx::bgworkers::DynamicBackgroundWorker;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode, warning};

use self::event::{Role, View};
use crate::board::Status;
use crate::board::callbacks::{self, Callback, CallbackTask, Event};
use crate::files::{self, paths};
use crate::hooks::runs;
use crate::pg::worker::is_active;
use crate::pg::{clock, database_worker};
use crate::settings::guc;

/// Notices events, and has one worker at a time.
#[derive(Default)]
pub struct Callbacks {
    view: Option<View>,
    /// Events whose callbacks were not looked up yet.
    new: Vec<Event>,
    /// Events with the callbacks that are still to be called.
    calls: VecDeque<(Event, VecDeque<Callback>)>,
    /// When the time limit for all calls of the first event ends.
    deadline: Option<Millis>,
    worker: Option<DynamicBackgroundWorker>,
    /// The call that the worker was started for.
    call: Option<Call>,
    warned: bool,
}

/// A call of a function.
struct Call {
    text: String,
    started: Instant,
}

impl Call {
    /// Adds the call to the history.
    fn ended(self, result: &str) {
        runs::record(format!("{} {result}", self.text), self.started.elapsed());
    }
}

impl Callbacks {
    /// Notes what has happened, and starts the next worker if none runs.
    pub fn maintain(&mut self, status: &Status) {
        self.note(status);
        if let Some(worker) = self.worker.take() {
            let call = self.call.take();
            match callbacks::get() {
                Some(CallbackTask::Found(found)) => self.plan(&found),
                Some(CallbackTask::Called) => call.into_iter().for_each(|call| call.ended("succeeded")),
                // After an ERROR it ends without an answer.
                _ if is_active(&worker) => {
                    (self.worker, self.call) = (Some(worker), call);
                    return;
                }
                // The log says why the table could not be read.
                Some(CallbackTask::Read) => self.new.clear(),
                _ => call.into_iter().for_each(|call| call.ended("failed; see the server log")),
            }
        }
        let Some(task) = self.next_task() else { return };
        if !callbacks::put(&task) {
            return;
        }
        self.worker = database_worker::start("biha callbacks", "biha_callbacks_main");
        if let (Some(_), CallbackTask::Call(callback, event, _)) = (&self.worker, &task) {
            let text = format!("callback {}, {}, for {}", callback.id, callback.function, event.name());
            self.call = Some(Call { text, started: Instant::now() });
        }
        // This warns only if a function is to be called. Without registered functions it does not matter that the
        // table could not be read.
        let is_call = matches!(task, CallbackTask::Call(..));
        if self.worker.is_none() && is_call && !std::mem::replace(&mut self.warned, true) {
            ErrorReport::new(
                PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                "biha.callbacks are not called: there is no free background worker",
                "biha",
            )
            .set_hint("Raise max_worker_processes, and restart this node.")
            .report(PgLogLevel::WARNING);
        }
    }

    fn note(&mut self, status: &Status) {
        let now = View::of(status, self.view.as_ref());
        let role_before = self.view.as_ref().and_then(|view| view.role);
        let changed = now.role != role_before;
        let has_led = changed && Path::new(paths::HAS_LED).exists();
        self.new.extend(now.events_since(self.view.as_ref(), has_led));
        if changed {
            let kept = match now.role {
                Some(Role::Leader) => fs::write(paths::HAS_LED, ""),
                _ => files::remove(Path::new(paths::HAS_LED)),
            };
            if let Err(error) = kept {
                warning!("could not keep file \"{}\": {error}", paths::HAS_LED);
            }
        }
        self.view = Some(now);
    }

    /// Puts the new events and their callbacks into the queue.
    fn plan(&mut self, found: &[Callback]) {
        for event in self.new.drain(..) {
            let calls: VecDeque<Callback> =
                found.iter().filter(|callback| callback.event == event.name()).cloned().collect();
            if !calls.is_empty() {
                self.calls.push_back((event, calls));
            }
        }
    }

    fn next_task(&mut self) -> Option<CallbackTask> {
        while let Some((event, calls)) = self.calls.front_mut() {
            let now = clock::boottime();
            let deadline = *self.deadline.get_or_insert(now + guc::callbacks_timeout());
            match calls.pop_front() {
                Some(callback) if now < deadline => {
                    return Some(CallbackTask::Call(callback, event.clone(), deadline - now));
                }
                Some(callback) => {
                    let (left, name) = (calls.len() + 1, event.name());
                    warning!(
                        "{left} callbacks were not called for {name}, starting with {}: biha.callbacks_timeout expired",
                        callback.id
                    );
                }
                None => {}
            }
            self.calls.pop_front();
            self.deadline = None;
        }
        (!self.new.is_empty()).then_some(CallbackTask::Read)
    }
}
