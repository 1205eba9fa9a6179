//! Shows pg_rewind's progress on its source, as the name of a session ([`biha_health::transfer`]). A failure here never affects the rewind.

use std::io::{self, PipeWriter, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use biha_health::transfer::Kind;

use crate::lifecycle::repair::child_process::ChildProcess;
use crate::lifecycle::repair::program_output::ProgramOutput;
use crate::members::psql;
use crate::settings::guc;

const INTERVAL: Duration = Duration::from_secs(1);

pub struct RewindProgress<'a> {
    source: &'a str,
    /// When pg_rewind was last seen not copying yet.
    start: Instant,
    checked_at: Instant,
    /// psql and its input. A short rewind needs no session.
    session: Option<(ChildProcess, PipeWriter)>,
}

impl<'a> RewindProgress<'a> {
    pub fn new(source: &'a str) -> Self {
        RewindProgress { source, start: Instant::now(), checked_at: Instant::now(), session: None }
    }

    pub fn update(&mut self, output: &ProgramOutput) {
        if self.checked_at.elapsed() < INTERVAL {
            return;
        }
        self.checked_at = Instant::now();
        let Some((done, total)) = output.text().ok().and_then(|text| text.lines().rev().find_map(copied))
        else {
            self.start = self.checked_at;
            return;
        };
        self.session = self.session.take().or_else(|| connect(self.source).ok());
        if let Some((_, input)) = &mut self.session {
            let (name, seconds) = (Kind::Rewind.session_name(guc::node_id()), self.start.elapsed().as_secs());
            let _ = input
                .write(format!("SET application_name = '{name}:{done}:{total}:{seconds}';\n").as_bytes());
        }
    }
}

impl Drop for RewindProgress<'_> {
    fn drop(&mut self) {
        if let Some((psql, _)) = self.session.take() {
            let _ = psql.kill();
        }
    }
}

fn connect(source: &str) -> io::Result<(ChildProcess, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&writer, true)?;
    let mut command = psql::command(source, &[]);
    command.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
    Ok((ChildProcess::start(command)?, writer))
}

/// The bytes in a line such as "1024/4096 kB (25%) copied".
fn copied(line: &str) -> Option<(u64, u64)> {
    let (done, total) = line.trim_start().split_once(" kB")?.0.split_once('/')?;
    let bytes = |kilobytes: &str| kilobytes.parse::<u64>().ok()?.checked_mul(1024);
    bytes(done).zip(bytes(total))
}
