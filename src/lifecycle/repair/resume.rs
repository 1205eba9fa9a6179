//! The start on a stub: a data directory whose database's files are not all in their places
//! ([`crate::lifecycle::data_directory`]), as a rewind or a re-clone was cut short. Files that only had to be moved are
//! moved. Half rewound ones are replaced by a copy of the leader.
//!
//! It runs when PostgreSQL has just loaded biha, before anything else of the server exists.

use std::path::Path;
use std::time::Duration;

use biha_core::Diagnostic;
use pgrx::PgLogLevel;

use super::decision::{Action, Files, Wanted, decide};
use super::disk_space::MissingSpace;
use super::reclone;
use super::source::server::Failure;
use crate::files::{paths, state_files};
use crate::lifecycle::data_directory::{self, DataDirectory, Stage};
use crate::lifecycle::messages::{log, report};
use crate::lifecycle::restart::reexec::Image;
use crate::lifecycle::restart::signals::wait_for_stop;
use crate::members::conninfo;
use crate::pg::processes::{postmaster, signal};
use crate::settings::guc;
use crate::web::StandIn;

/// `target_session_attrs` with which the leader is looked for, in turn. A leader that accepts no writes now may need just
/// this node to take them again.
pub(super) const SESSIONS: [&str; 2] = ["read-write", "primary"];
/// How long to wait between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Is this process's working directory a stub?
pub fn is_needed() -> bool {
    let being_moved =
        [Stage::Moved, Stage::Copied].map(Stage::directory).iter().any(|path| Path::new(path).exists());
    being_moved || is_half_rewound()
}

/// Also true if somebody has removed what the rewind had left, for the space that it took. Then there is no database at
/// all.
fn is_half_rewound() -> bool {
    let marks = [Stage::Rewinding.directory(), paths::STUB];
    marks.iter().any(|path| Path::new(path).exists()) || data_directory::is_emptied(".".as_ref())
}

/// Completes the data directory, and then starts the server in this process. To be called in `_PG_init`, as a stub has
/// no shared memory. Ends the process if an operator stops it, or if a copy of the leader is needed and not allowed.
pub fn run(image: &Image) {
    signal::block_all();
    while let Err(error) = DataDirectory::current().and_then(|data| data.finish_move()) {
        let hint = "No data is lost, and the operation will be retried. Check whether a file system is full or not mounted.";
        report(
            PgLogLevel::WARNING,
            format!("could not move this node's data into place: {error}"),
            Some(hint),
        );
        pause();
    }
    if is_half_rewound() {
        if decide(Wanted::Nothing, Files::HalfRewound { may_reclone: guc::AUTORECLONE.get() })
            == Action::Refuse
        {
            let hint = "To re-clone this node, set biha.autoreclone to on and start the server again. The partly rewound data \
                 is in pg_biha/data.rewinding in the data directory.";
            return report(PgLogLevel::FATAL, "a rewind of this node was interrupted".into(), Some(hint));
        }
        log("a rewind of this node was interrupted: re-cloning instead", None);
        copy_leader();
    } else {
        log("moved this node's data back into place after an interrupted restart", None);
    }
    let error = image.execute();
    report(
        PgLogLevel::FATAL,
        format!("could not restart in place: {error}"),
        Some("Start the server again."),
    );
}

/// Copies whichever member leads. Tries again until that succeeds.
fn copy_leader() {
    let _stand_in = StandIn::while_copying();
    for (attempt, session) in SESSIONS.into_iter().cycle().enumerate() {
        // No controller runs that could learn a new password, so every other round uses the one that an operator may have supplied.
        let is_edited = attempt / SESSIONS.len() % 2 == 1;
        let source =
            leader(session).map(|to| if is_edited { conninfo::with_edited_password(&to) } else { to });
        let copied = source.map_err(Failure::from).and_then(|leader| reclone::after_rewind(&leader));
        let (text, needed) = match copied {
            Ok(()) => return,
            Err(Failure::Failed(why)) => (why.text, 0),
            Err(Failure::Full { text, needed }) => (text, needed),
            Err(Failure::Stopped) => postmaster::exit(0),
        };
        let hint = "The re-clone will be retried. The server starts when it has succeeded. If the members' password has \
                    changed meanwhile, copy pg_biha/secrets/pgsql_tmp/pgpass from the leader.";
        report(PgLogLevel::WARNING, format!("could not re-clone this node: {text}"), Some(hint));
        let missing_space = MissingSpace::new(needed);
        pause();
        while !missing_space.is_over() {
            pause();
        }
    }
}

/// Waits before the next attempt. Ends the process if an operator stops it.
fn pause() {
    if wait_for_stop(RETRY_INTERVAL).is_some() {
        postmaster::exit(0);
    }
}

/// Connection string of whichever member leads. It is made of the configuration on disk, as there is no controller to
/// ask.
fn leader(session: &str) -> Result<String, Diagnostic> {
    let config = state_files::files().load_config().map_err(Diagnostic::of)?;
    Ok(conninfo::for_repair_by_any_leader(&config, session))
}
