//! Asks the archive once a minute whether it has the next timeline's history file, with the operator's `restore_command`.
//!
//! A server that was restored from a backup and archives into the same place takes the next timeline's number, too. The
//! archive would then refuse what the cluster writes on its own timeline of that number, and a restore could end on the
//! other server's. So a number that the archive has counts as taken, and the next leader opens a timeline above it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Timeline};
use biha_health::backups::BackupChange;
use pgrx::{PgLogLevel, PgSqlErrorCode, warning};

use super::command::{Fetch, FetchResult};
use crate::board::{self, Status};
use crate::files::paths;
use crate::pg::report::ToPostgres;
use crate::pg::{clock, recovery, xlog};
use crate::settings::log_level::AGENT;
use crate::wal::history;

/// How often the archive is asked.
const PERIOD: Duration = Duration::from_secs(60);
/// How long the command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct ArchivedTimelines {
    asked: Option<Instant>,
    /// The timeline that is being asked for, and the command.
    question: Option<(Timeline, Fetch)>,
    /// The command was too slow, and that was logged.
    warned: bool,
}

impl ArchivedTimelines {
    /// To be called once a second. It never waits for the command, as an election may need this process at any moment.
    pub fn maintain(&mut self, status: &Status) {
        if let Some((timeline, fetch)) = &mut self.question {
            let Some(outcome) = fetch.poll() else { return };
            let timeline = *timeline;
            self.question = None;
            if outcome == FetchResult::TimedOut && !std::mem::replace(&mut self.warned, true) {
                warning!(
                    "restore_command was terminated because it ran for more than {} s: it is not known whether the archive has \
                     timeline {timeline}",
                    COMMAND_TIMEOUT.as_secs()
                );
            }
            if outcome == FetchResult::Fetched {
                board::agent().archived_timeline.fetch_max(timeline, Ordering::SeqCst);
                AGENT.log(&format!("the archive has timeline {timeline}"));
                // The other server may have opened more.
                self.asked = None;
            }
        }
        report_if_foreign(board::agent().archived_timeline.load(Ordering::SeqCst));
        if self.asked.is_some_and(|asked| asked.elapsed() < PERIOD) {
            return;
        }
        self.asked = Some(Instant::now());
        let Some(command) = recovery::restore_command(paths::SERVER_CONF) else { return };
        let known = board::agent().archived_timeline.load(Ordering::SeqCst).max(status.term.0);
        match Fetch::start(
            command.expose(),
            &history::file_name(known + 1),
            paths::ARCHIVED_HISTORY,
            COMMAND_TIMEOUT,
        ) {
            Ok(fetch) => self.question = Some((known + 1, fetch)),
            Err(error) => warning!("could not run restore_command: {error}"),
        }
    }
}

/// Reports a problem if no member has opened this timeline. As long as this node leads an older one no member can have opened a newer one.
fn report_if_foreign(timeline: Timeline) {
    if !board::gate().is_open() || xlog::timeline_in_production().is_none_or(|own| own >= timeline) {
        return;
    }
    if board::backups::record().is_foreign(timeline) {
        return;
    }
    board::backups::change(BackupChange::NoteForeignTimeline { timeline, at: clock::wall() });
    let text = format!(
        "the archive has a history file of timeline {timeline}, which this cluster has not opened: another server archives into the \
         same place"
    );
    Diagnostic::new(text).detail("The next leader opens a timeline with a higher number.").hint("Set archive_mode to off on the other server, which was probably restored from a backup, or give it an archive of its own.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}
