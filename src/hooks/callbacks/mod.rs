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
use std::time::{Duration, Instant};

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

/// biha's other short tasks can occupy the last worker for a moment.
const WARNING_DELAY: Duration = Duration::from_secs(10);
const READ_PAUSE_BOUNDS: (Millis, Millis) = (1000, 60_000);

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
    /// While a call waits for a free worker: what is left of the time limit, and since when the call waits.
    remaining: Option<Millis>,
    waits_since: Option<Instant>,
    warned: bool,
    /// After a failure to read the table: the pause until the next attempt, and when that pause ends.
    read_pause: Millis,
    next_read: Millis,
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
                Some(CallbackTask::Read) => {
                    self.read_pause = (2 * self.read_pause).clamp(READ_PAUSE_BOUNDS.0, READ_PAUSE_BOUNDS.1);
                    self.next_read = clock::boottime() + self.read_pause;
                }
                _ => call.into_iter().for_each(|call| call.ended("failed; see the server log")),
            }
        }
        let Some(task) = self.next_task() else { return };
        if !callbacks::put(&task) {
            return;
        }
        self.worker = database_worker::start("biha callbacks", "biha_callbacks_main");
        // A failed attempt to read the table is repeated too, and needs no warning, because there may be no callback.
        let CallbackTask::Call(callback, event, remaining) = task else { return };
        if self.worker.is_some() {
            let text = format!("callback {}, {}, for {}", callback.id, callback.function, event.name());
            (self.call, self.waits_since, self.warned) =
                (Some(Call { text, started: Instant::now() }), None, false);
        } else {
            self.postpone(callback, remaining);
        }
    }

    /// Keeps a call that has found no free worker at the head of the queue. The wait does not count toward the event's time limit.
    fn postpone(&mut self, callback: Callback, remaining: Millis) {
        if let Some((_, calls)) = self.calls.front_mut() {
            calls.push_front(callback);
        }
        (self.deadline, self.remaining) = (None, Some(remaining));
        if self.waits_since.get_or_insert_with(Instant::now).elapsed() > WARNING_DELAY
            && !std::mem::replace(&mut self.warned, true)
        {
            ErrorReport::new(
                PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                "biha.callbacks are delayed: there is no free background worker",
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
                _ => files::remove_file(Path::new(paths::HAS_LED)),
            };
            if let Err(error) = kept {
                warning!("could not keep file \"{}\": {error}", paths::HAS_LED);
            }
        }
        self.view = Some(now);
    }

    /// Puts the new events and their callbacks into the queue.
    fn plan(&mut self, found: &[Callback]) {
        self.read_pause = 0;
        for event in self.new.drain(..) {
            let calls: VecDeque<Callback> =
                found.iter().filter(|callback| callback.event == event.name()).cloned().collect();
            if !calls.is_empty() {
                self.calls.push_back((event, calls));
                crate::files::pause_point::reach("callbacks-found");
            }
        }
    }

    fn next_task(&mut self) -> Option<CallbackTask> {
        while let Some((event, calls)) = self.calls.front_mut() {
            let now = clock::boottime();
            let deadline = *self
                .deadline
                .get_or_insert(now + self.remaining.take().unwrap_or_else(guc::callbacks_timeout));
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
        (!self.new.is_empty() && clock::boottime() >= self.next_read).then_some(CallbackTask::Read)
    }
}
