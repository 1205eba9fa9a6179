//! Archives a placeholder only if the archive lacks a history file of that name, provided that `restore_command` can tell.
//!
//! A leader that this node has never heard of may have opened the timeline. Some tools, such as pgBackRest, replace a history file without
//! comparing it, and the timeline could then no longer be restored.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Timeline};
use biha_io::archive_inquiry::Answer;
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use super::search::Search;
use crate::files::paths;
use crate::pg::recovery;
use crate::pg::report::ToPostgres;
use crate::wal::archive_status::{self, Note};
use crate::wal::history;

/// The pause after a search that has had no answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The placeholders of one leadership.
#[derive(Default)]
pub struct Placeholders {
    /// The files that the archiver has been given. If the archive refuses them, [`super::refusals`] takes over.
    given: BTreeSet<String>,
    search: Option<Search>,
    failed_at: Option<Instant>,
}

impl Placeholders {
    pub fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// To be called at least once a second on the leader of timeline `own`.
    pub fn maintain(&mut self, own: Timeline) -> io::Result<()> {
        if let Some(search) = &mut self.search {
            let Some(answer) = search.poll()? else { return Ok(()) };
            let name = search.name().to_owned();
            self.search = None;
            self.conclude(name, answer)?;
        }
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return Ok(());
        }
        let mut waiting = archive_status::noted(Note::SetAside)?;
        waiting.retain(|name| !self.given.contains(name) && history::is_placeholder(name));
        let Some(first) = waiting.iter().min() else { return Ok(()) };
        let Some(command) = recovery::restore_command(paths::SERVER_CONF) else {
            // The archive cannot be asked. A withheld placeholder would end PostgreSQL's search for the latest timeline early, and a
            // restore would silently lack all later transactions.
            return waiting.into_iter().try_for_each(|name| self.give(name));
        };
        // The leader's own history file is the witness, so it must be archived first.
        let witness = history::file_name(own);
        if !archive_status::has_note(&witness, Note::Ready) {
            self.search = Some(Search::new(command, first, &witness, paths::PLACEHOLDER_SEARCH));
        }
        Ok(())
    }

    fn conclude(&mut self, name: String, answer: Answer) -> io::Result<()> {
        match answer {
            Answer::Found => {
                log!("the archive already has \"{name}\", so the placeholder is not archived");
                archive_status::release(&name)
            }
            Answer::Missing(_) => self.give(name),
            Answer::Failed => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    warn_of_failure(&name);
                }
                Ok(())
            }
        }
    }

    fn give(&mut self, name: String) -> io::Result<()> {
        archive_status::give(&name)?;
        self.given.insert(name);
        Ok(())
    }
}

fn warn_of_failure(name: &str) {
    let text = format!("the placeholder \"{name}\" is not archived");
    Diagnostic::new(text)
        .detail(
            "restore_command fails, so it is unknown whether the archive has a history file of this name.",
        )
        .hint("Check restore_command. The request is repeated.")
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}
