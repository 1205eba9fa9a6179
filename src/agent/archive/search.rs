//! Asks the archive in the background whether it has a file, with the three answers of an [`Inquiry`].

use std::io;
use std::time::Duration;

use biha_io::archive_inquiry::{Answer, Inquiry, Reply};
use biha_io::secret_text::SecretText;

use super::command::{Fetch, FetchResult};
use crate::files;

/// How long `restore_command` may take for one file.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// An inquiry that is in progress.
pub struct Search {
    inquiry: Inquiry,
    command: SecretText,
    /// Receives the archive's files, and is removed afterwards.
    directory: &'static str,
    fetch: Option<Fetch>,
}

impl Search {
    pub fn new(command: SecretText, name: &str, witness: &str, directory: &'static str) -> Search {
        Search { inquiry: Inquiry::new(name, witness), command, directory, fetch: None }
    }

    pub fn name(&self) -> &str {
        self.inquiry.name()
    }

    /// `None` as long as a command runs.
    pub fn poll(&mut self) -> io::Result<Option<Answer>> {
        if let Some(fetch) = &mut self.fetch {
            let answer = match fetch.poll() {
                None => return Ok(None),
                Some(FetchResult::Fetched) => self.inquiry.advance(Reply::File),
                Some(FetchResult::Failed(status)) => self.inquiry.advance(Reply::Status(status)),
                Some(FetchResult::Killed | FetchResult::TimedOut) => Some(Answer::Failed),
            };
            if answer.is_some() {
                return Ok(answer);
            }
        }
        self.fetch = None;
        files::create_private_directory(self.directory.as_ref())?;
        let name = self.inquiry.request();
        self.fetch =
            Some(Fetch::start(self.command.expose(), &name, &format!("{}/{name}", self.directory), TIMEOUT)?);
        Ok(None)
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        self.fetch = None;
        // If this fails, the next search reports it.
        let _ = files::remove_tree(self.directory.as_ref());
    }
}
