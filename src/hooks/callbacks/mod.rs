//! Calls the functions that are registered in `biha.callbacks`.
//!
//! The agent notices the events. It has no database connection, so it starts a worker that reads the table, and then one
//! worker for each call: an ERROR in a function ends that worker alone.

mod event;
mod output;
pub mod worker;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Instant;

use biha_core::Millis;
use pgrx::warning;

use self::event::{Role, View};
use crate::board::Status;
use crate::board::callbacks::{self, Callback, CallbackTask, Event};
use crate::files::{self, paths};
use crate::hooks::runs;
use crate::pg::clock;
use crate::pg::task::{Launcher, Task, Urgency};
use crate::settings::guc;

/// Notices events, and has one worker at a time.
pub struct Callbacks {
    view: Option<View>,
    /// Events whose callbacks were not looked up yet.
    new: Vec<Event>,
    /// Events with the callbacks that are still to be called.
    calls: VecDeque<(Event, VecDeque<Callback>)>,
    /// When the time limit for all calls of the first event ends.
    deadline: Option<Millis>,
    reader: Launcher,
    caller: Launcher,
    /// The call that the worker was started for.
    call: Option<Call>,
    /// While a call waits for a free worker: what is left of the time limit.
    remaining: Option<Millis>,
}

/// A call of a function.
struct Call {
    text: String,
    started: Instant,
}

impl Callbacks {
    pub fn new() -> Self {
        Callbacks {
            view: None,
            new: Vec::new(),
            calls: VecDeque::new(),
            deadline: None,
            reader: Launcher::new(Task::ReadCallbacks),
            caller: Launcher::new(Task::Callback),
            call: None,
            remaining: None,
        }
    }

    /// Notes what has happened, and starts the next worker if none runs.
    pub fn maintain(&mut self, status: &Status) {
        self.note(status);
        if !self.collect_answer() {
            return;
        }
        let Some(task) = self.next_task() else { return };
        if !callbacks::put(&task) {
            return;
        }
        match task {
            CallbackTask::Call(callback, event, remaining) => self.start_call(callback, &event, remaining),
            _ => {
                self.reader.start(Urgency::Necessary, "");
            }
        }
    }

    /// Takes the result of the last worker. Returns false if that worker is still working.
    fn collect_answer(&mut self) -> bool {
        if !self.reader.has_worker() && !self.caller.has_worker() {
            return true;
        }
        // The state is read first, because the worker may answer and end in between.
        let is_running = self.reader.is_running() || self.caller.is_running();
        match callbacks::get() {
            Some(CallbackTask::Found(found)) => self.plan(&found),
            Some(CallbackTask::Called) => self.end_call("succeeded"),
            _ if is_running => return false,
            // After an ERROR the worker ends without an answer, and the log has the reason.
            Some(CallbackTask::Read) => self.reader.back_off(),
            _ => self.end_call("failed; see the server log"),
        }
        self.reader.forget_worker();
        self.caller.forget_worker();
        true
    }

    fn start_call(&mut self, callback: Callback, event: &Event, remaining: Millis) {
        if self.caller.start(Urgency::Necessary, "") {
            let text = format!("callback {}, {}, for {}", callback.id, callback.function, event.name());
            self.call = Some(Call { text, started: Instant::now() });
            return;
        }
        // The call stays at the head of the queue, and its wait does not count toward the event's time limit.
        if let Some((_, calls)) = self.calls.front_mut() {
            calls.push_front(callback);
        }
        self.deadline = None;
        self.remaining = Some(remaining);
    }

    /// Adds the call to the history.
    fn end_call(&mut self, result: &str) {
        if let Some(call) = self.call.take() {
            runs::record(format!("{} {result}", call.text), call.started.elapsed());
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
        self.reader.reset_pause();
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
        (!self.new.is_empty() && !self.reader.is_paused()).then_some(CallbackTask::Read)
    }
}
