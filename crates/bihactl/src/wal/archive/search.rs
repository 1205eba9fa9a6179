//! Searches the archive until it has given an answer. A failure of the command is retried, and is never taken for a missing file.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use biha_core::wal::history::timeline_of_history_file;
use biha_io::archive_inquiry::{Answer, Inquiry, Reply};

use super::command::{ABORTED, RestoreCommand, remove};
use crate::outcome::{Advice, failed};
use crate::{interrupt, ui};

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// One search for a list of names.
pub(super) struct Search<'a> {
    pub command: &'a RestoreCommand,
    /// A file that the archive has supplied. Without such a file, a failure cannot be distinguished from a missing file.
    pub witness: Option<&'a str>,
    /// For how long failures are retried.
    pub timeout: Duration,
    /// Gives `%p` for each name.
    pub path_of: &'a dyn Fn(&str) -> PathBuf,
}

/// How one pass over the names has ended.
enum Pass {
    /// The index of the first name that the archive has. That file is at its path.
    Answered(Option<usize>),
    /// The request for this name has failed in this way.
    Failed(String, String),
}

impl Search<'_> {
    /// Fetches the first of these files that the archive has, and returns its index.
    pub fn first_of(&self, names: &[String]) -> Result<Option<usize>> {
        let (mut pause, mut failing_since) = (FIRST_PAUSE, None);
        loop {
            let (name, failure) = match self.pass(names)? {
                Pass::Answered(index) => return Ok(index),
                Pass::Failed(name, failure) => (name, failure),
            };
            let seconds = self.timeout.as_secs();
            if failing_since.is_none() {
                ui::note(&format!(
                    "the archive has failed to answer for {name}; retrying for up to {seconds} s"
                ));
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
                return Err(failed(format!("it is unknown whether the archive has {name}, because restore_command has failed for {seconds} s: {}", failure.trim_end())).hint("Make the archive available, and repeat the command. If that file is damaged and has no other copy, \
                     move it out of the archive."));
            }
            interrupt::pause(pause)?;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// All names share the [`Inquiry`] for the first name, because a search for timelines asks for 64 missing files.
    fn pass(&self, names: &[String]) -> Result<Pass> {
        let mut failures = Vec::new();
        for name in names {
            match self.command.run(name, &(self.path_of)(name))? {
                (Reply::File, _) => break,
                (Reply::Status(status), text) => failures.push((status, text)),
            }
        }
        if let Some(index) = failures.iter().position(|(status, _)| *status == ABORTED) {
            return Ok(Pass::Failed(names[index].clone(), failures.swap_remove(index).1));
        }
        let found = Some(failures.len()).filter(|index| *index < names.len());
        // A history file is the cheaper witness.
        let small =
            found.map(|index| names[index].as_str()).filter(|name| timeline_of_history_file(name).is_some());
        let (Some((first_status, _)), Some(witness)) = (failures.first(), small.or(self.witness)) else {
            return Ok(Pass::Answered(found));
        };
        let mut inquiry = Inquiry::new(&names[0], witness);
        inquiry.advance(Reply::Status(*first_status));
        let missing = match self.finish(inquiry)? {
            Answer::Found => return Ok(Pass::Answered(Some(0))),
            Answer::Missing(status) => Some(status),
            Answer::Failed => None,
        };
        if let Some(index) = failures.iter().position(|(status, _)| Some(*status) != missing) {
            return Ok(Pass::Failed(names[index].clone(), failures.swap_remove(index).1));
        }
        // A short outage may have hidden one of the other names.
        for (index, name) in names.iter().enumerate().take(failures.len()).skip(1) {
            match self.command.run(name, &(self.path_of)(name))? {
                (Reply::File, _) => return Ok(Pass::Answered(Some(index))),
                (Reply::Status(status), _) if Some(status) == missing => {}
                (Reply::Status(_), text) => return Ok(Pass::Failed(name.clone(), text)),
            }
        }
        match found {
            // The inquiry may have removed the file.
            Some(index) if !(self.path_of)(&names[index]).exists() => self.fetch_again(&names[index], index),
            _ => Ok(Pass::Answered(found)),
        }
    }

    fn finish(&self, mut inquiry: Inquiry) -> Result<Answer> {
        loop {
            let name = inquiry.request();
            let path = (self.path_of)(&name);
            let answer = inquiry.advance(self.command.run(&name, &path)?.0);
            if answer != Some(Answer::Found) {
                remove(&path)?;
            }
            if let Some(answer) = answer {
                return Ok(answer);
            }
        }
    }

    fn fetch_again(&self, name: &str, index: usize) -> Result<Pass> {
        Ok(match self.command.run(name, &(self.path_of)(name))? {
            (Reply::File, _) => Pass::Answered(Some(index)),
            (Reply::Status(_), text) => Pass::Failed(name.to_owned(), text),
        })
    }
}
