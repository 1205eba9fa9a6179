//! What a command prints, on its way into the server's log.
//!
//! A command must not have the log itself. It may start a program that keeps running, which would keep the log's pipe open: the
//! logging collector ends only when nobody has that any more, and each restart in place would leave one more behind.

use std::io::{self, PipeReader, Read, Write};
use std::process::{Command, Stdio};

use rustix::event::{PollFd, PollFlags, poll};

use crate::pg::processes::exec;

/// A pipe holds no more, in bytes, unless its size was changed. So the command's own output is no longer than this once
/// the command has ended.
const PIPE: usize = 1 << 16;
/// Writes to a pipe are kept whole up to this length, in bytes. Others write into the log at the same time.
const WHOLE: usize = 4096;
/// Reads and forgets what comes, in a process that the shell leaves to the system's first one.
const FORGET: &str = "exec 3<&0; cat <&3 3<&- &";

/// Copies what the command prints into `log`, line by line, until nobody can print any more, or until the command has ended,
/// which closes the pipe `command`. Returns whether a program that the command has started can still print.
pub fn copy(mut output: &PipeReader, command: &PipeReader, log: &mut impl Write) -> io::Result<bool> {
    let mut waiting = Vec::with_capacity(2 * WHOLE);
    let mut rest = None;
    let goes_on = loop {
        let mut watched = [PollFd::new(output, PollFlags::IN), PollFd::new(command, PollFlags::IN)];
        match poll(&mut watched, None) {
            Err(rustix::io::Errno::INTR) => continue,
            result => result?,
        };
        let [can_read, has_ended] = watched.map(|one| !one.revents().is_empty());
        if has_ended {
            rest.get_or_insert(PIPE);
        }
        if !can_read || rest == Some(0) {
            break true;
        }
        let mut piece = [0; WHOLE];
        let length = output.read(&mut piece)?;
        if length == 0 {
            break false;
        }
        rest = rest.map(|rest| rest.saturating_sub(length));
        waiting.extend(&piece[..length]);
        let lines = waiting.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let ready = if lines == 0 && waiting.len() >= WHOLE { waiting.len() } else { lines };
        write(log, &waiting[..ready])?;
        waiting.drain(..ready);
    };
    write(log, &waiting)?;
    Ok(goes_on)
}

/// Writes pieces that are kept whole, and that end with a line where that is possible.
fn write(log: &mut impl Write, mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        let most = &text[..text.len().min(WHOLE)];
        let end = most.iter().rposition(|byte| *byte == b'\n').map_or(most.len(), |last| last + 1);
        log.write_all(&text[..end])?;
        text = &text[end..];
    }
    Ok(())
}

/// Lets a program that keeps running print for as long as it wants to. With nobody to read it, it would be ended by a broken pipe.
pub fn forget(output: PipeReader) -> io::Result<()> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", FORGET]).current_dir("/");
    shell.stdin(output).stdout(Stdio::null()).stderr(Stdio::null());
    exec::spawn(&mut shell, exec::Attachment::Detached)?.wait().map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::pipe;

    use super::*;

    #[test]
    fn all_that_a_command_prints_is_copied() {
        let (output, mut printed) = pipe().unwrap();
        let (command, _runs) = pipe().unwrap();
        printed.write_all(b"one\ntwo").unwrap();
        drop(printed);
        let mut log = Vec::new();
        assert!(!copy(&output, &command, &mut log).unwrap());
        assert_eq!(log, b"one\ntwo");
    }

    #[test]
    fn a_program_that_goes_on_does_not_keep_the_log() {
        let (output, mut printed) = pipe().unwrap();
        let (command, runs) = pipe().unwrap();
        printed.write_all(b"last\n").unwrap();
        drop(runs);
        let mut log = Vec::new();
        assert!(copy(&output, &command, &mut log).unwrap());
        assert_eq!(log, b"last\n");
    }
}
