//! Runs a program from an exiting postmaster, in which all signals are blocked.

use std::fs;
use std::io;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::lifecycle::restart::signals::wait_for_stop_or_child;
use crate::pg::processes::exec::{self, Attachment};
use crate::pg::processes::signal;

/// How often the program and its output are checked.
const TICK: Duration = Duration::from_millis(1);
/// How often it is checked whether the program still does anything.
const ACTIVITY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Shell script that kills the process group in its argument as soon as its standard input ends.
const GUARD: &str = r#"read -r line; kill -s KILL -- "-$1""#;

/// A running program.
pub struct ChildProcess {
    child: Child,
    /// For a program with children of its own: a process that kills the whole process group when this process ends.
    guard: Option<Child>,
    /// Counters of the last activity check.
    activity: String,
    /// When they last changed.
    active_at: Instant,
    checked_at: Instant,
}

/// What is known of the program after [`ChildProcess::tick`].
pub enum Tick {
    /// It has ended.
    Ended(ExitStatus),
    /// It is still running.
    Running {
        /// The signal with which an operator has just stopped the server, if one has.
        stop: Option<i32>,
        /// For how long the program has used no processor time, and has read and written nothing.
        idle: Duration,
    },
}

/// How [`ChildProcess::wait`] has ended.
pub enum End {
    /// The program has ended.
    Ended(ExitStatus),
    /// It was killed, since an operator has stopped the server.
    Stopped,
    /// It was killed, since it has done nothing for too long.
    Stalled,
}

impl ChildProcess {
    /// Starts a program that dies with this process.
    pub fn start(command: Command) -> io::Result<Self> {
        Self::start_as(command, Attachment::SameGroup)
    }

    fn start_as(mut command: Command, attachment: Attachment) -> io::Result<Self> {
        let child = exec::spawn(&mut command, attachment)?;
        let now = Instant::now();
        Ok(ChildProcess { child, guard: None, activity: String::new(), active_at: now, checked_at: now })
    }

    /// Starts a program that dies with this process, together with its own children. The kernel ends only the program
    /// itself when its parent dies; its children would continue as orphans.
    pub fn start_group(command: Command) -> io::Result<Self> {
        let mut running = Self::start_as(command, Attachment::OwnGroup)?;
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", GUARD, "biha", &running.child.id().to_string()]);
        // Only this process holds the other end of the guard's input. However this process dies, that closes it.
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        match exec::spawn(&mut guard, Attachment::Detached) {
            Ok(guard) => running.guard = Some(guard),
            Err(error) => {
                running.kill()?;
                return Err(error);
            }
        }
        Ok(running)
    }

    /// Waits until the program ends. Kills it if an operator stops the server, or if it does nothing for `timeout`.
    /// `at_each_tick` is called every few milliseconds.
    pub fn wait(mut self, timeout: Duration, at_each_tick: impl Fn()) -> io::Result<End> {
        loop {
            at_each_tick();
            match self.tick()? {
                Tick::Ended(status) => return Ok(End::Ended(status)),
                Tick::Running { stop: Some(_), .. } => return self.kill().map(|_| End::Stopped),
                Tick::Running { idle, .. } if idle > timeout => return self.kill().map(|_| End::Stalled),
                Tick::Running { .. } => {}
            }
        }
    }

    /// Waits until the program ends or an operator stops the server, but no longer than one tick.
    pub fn tick(&mut self) -> io::Result<Tick> {
        if let Some(status) = self.child.try_wait()? {
            return Ok(Tick::Ended(status));
        }
        let stop = wait_for_stop_or_child(TICK);
        if self.checked_at.elapsed() > ACTIVITY_POLL_INTERVAL {
            self.checked_at = Instant::now();
            let activity = self.read_activity();
            if activity != self.activity {
                self.activity = activity;
                self.active_at = self.checked_at;
            }
        }
        Ok(Tick::Running { stop, idle: self.active_at.elapsed() })
    }

    /// Kills the program and waits for its end.
    pub fn kill(mut self) -> io::Result<ExitStatus> {
        // An error means that it has already ended.
        let _ = self.child.kill();
        if self.guard.is_some() {
            signal::kill_group(self.child.id());
        }
        self.child.wait()
    }

    /// Counters that change whenever the program does anything.
    fn read_activity(&self) -> String {
        let read = |name| fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).unwrap_or_default();
        read("stat") + &read("io")
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            // The program has ended, and its guard has nothing left to do. An error means that the guard has ended,
            // too.
            let _ = guard.kill();
            let _ = guard.wait();
        }
    }
}
