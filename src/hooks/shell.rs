//! Shell commands that an administrator has set in postgresql.conf: their placeholders, and running them with a limit.

pub mod output;

use std::io::{self, Read, pipe};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use biha_core::Millis;

use crate::members::libpq_environment;
use crate::pg::processes::{exec, signal, wait, worker};

/// How long the last output of a command that has ended may take on its way into the log.
const LAST_OUTPUT: Duration = Duration::from_secs(1);

/// How a command has ended.
pub enum End {
    /// The command has exited.
    Exited(ExitStatus),
    /// It was killed, with its children, because it ran for so long.
    TimedOut(Duration),
    /// It was killed because the server stops, or has died.
    Stopped,
}

/// The command with its placeholders replaced, or the first one that does not exist. `value` knows the placeholders
/// besides %%, by their letter.
pub fn expand(command: &str, value: impl Fn(char) -> Option<String>) -> Result<String, String> {
    let expanded = biha_io::placeholders::expand(command, value);
    match expanded.unknown {
        Some(placeholder) => Err(placeholder),
        None => Ok(expanded.text),
    }
}

/// A host as one word of the shell. Names and addresses need no quotes.
pub fn word(host: &str) -> String {
    // An IPv6 address may name its interface after a percent sign.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".:-_%".contains(c);
    if host.chars().all(is_plain) { host.to_owned() } else { biha_io::quote::shell_word(host) }
}

/// Runs the command with a shell until it ends. It is killed, with its children, after `limit`, and when the server
/// stops.
pub fn run(command: &str, limit: Duration) -> io::Result<End> {
    run_until(wait::stop_requested, command, limit)
}

/// [`run`] for a worker that was told to end, and for which the stopping server waits.
pub fn run_while_stopping(command: &str, limit: Duration) -> io::Result<End> {
    run_until(|| false, command, limit)
}

fn run_until(stopped: fn() -> bool, command: &str, limit: Duration) -> io::Result<End> {
    let started = Instant::now();
    // A program that the command leaves behind must keep neither sockets nor files of the server.
    exec::close_others_on_exec()?;
    let (output, printed) = pipe()?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command]).stdin(Stdio::null());
    shell.stdout(printed.try_clone()?).stderr(printed);
    shell.envs(libpq_environment::hidden());
    let mut child = exec::spawn(&mut shell, exec::Attachment::OwnGroup)?;
    // It has the pipe's end into which the command prints.
    drop(shell);
    let group = child.id();
    let (ended, end) = mpsc::channel();
    let (running, runs) = pipe()?;
    worker::spawn_without_signals(
        "biha command",
        Box::new(move || {
            // If the worker is ending, the receiver is gone, and nobody needs the result.
            let _ = ended.send(child.wait());
            drop(runs);
        }),
    )?;
    let (copied, left) = mpsc::channel();
    // When the thread drops the writer, the main thread's wait ends.
    let (reader, writer) = pipe()?;
    worker::spawn_without_signals(
        "biha output",
        Box::new(move || {
            // Where the log cannot be written nobody can be told of it.
            let goes_on = output::copy(&output, &running, &mut io::stderr()).unwrap_or(true);
            // A command may close its output, and continue.
            let _ = (&running).read(&mut [0]);
            let _ = copied.send(goes_on.then_some(output));
            drop(writer);
        }),
    )?;
    let result = loop {
        let limit_left = limit.saturating_sub(started.elapsed());
        let ms = Millis::try_from(limit_left.as_millis()).unwrap_or_default();
        let woken = worker::wait(reader.as_raw_fd(), ms);
        if let Ok(status) = end.try_recv() {
            break status.map(End::Exited);
        }
        let stops = woken.postmaster_died || stopped();
        if stops || limit_left.is_zero() {
            signal::kill_group(group);
            break Ok(if stops { End::Stopped } else { End::TimedOut(limit) });
        }
    };
    if let Ok(Some(output)) = left.recv_timeout(LAST_OUTPUT) {
        // If that fails the program that keeps running may end. The command itself has done its work.
        let _ = output::forget(output);
    }
    result
}

/// What went wrong, as the end of a sentence that begins with the command's name; `None` if it succeeded.
pub fn problem(end: &io::Result<End>) -> Option<String> {
    match end {
        Ok(End::Exited(status)) if status.success() => None,
        Ok(End::Exited(status)) => Some(match (status.code(), status.signal()) {
            (Some(code), _) => format!("failed with exit code {code}"),
            (None, signal) => format!("was terminated by signal {}", signal.unwrap_or_default()),
        }),
        Ok(End::TimedOut(limit)) => {
            Some(format!("was terminated because it ran for more than {} s", limit.as_secs()))
        }
        Ok(End::Stopped) => Some("was terminated because the server is stopping".to_owned()),
        Err(error) => Some(format!("could not be started: {error}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_and_unknown_ones_named() {
        let expanded = |command| expand(command, |letter| (letter == 'h').then(|| "db1".to_owned()));
        assert_eq!(expanded("to %h, 5%%").unwrap(), "to db1, 5%");
        assert_eq!(expanded("date +%H").unwrap_err(), "%H");
        assert_eq!(expanded("100%").unwrap_err(), "%");
    }

    #[test]
    fn a_host_stays_one_word_of_the_shell() {
        for host in ["db1.example.org", "2001:db8::1", "fe80::1%eth0", "a b; touch 'c'"] {
            let output =
                Command::new("sh").args(["-c", &format!("printf %s {}", word(host))]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), host);
        }
    }
}
