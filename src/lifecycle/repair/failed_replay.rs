//! Re-clones a node whose replay ends in a PANIC at the same position in two starts. Its data files contradict the WAL, and its server
//! does not run long enough for the core or an operator to order the re-clone.

use biha_core::{ClusterConfig, Lsn, Position, RepairFailure};
use biha_io::record::{Class, Record};

use super::source::server::Failure;
use super::{reclone, resume};
use crate::files::{paths, referee, state_files};
use crate::lifecycle::messages::{log, warn_could_not};
use crate::members::conninfo;
use crate::pg::control;
use crate::pg::wal::walreader::Files;
use crate::settings::guc;
use crate::wal;
use crate::web::StandIn;

/// The position at which replay has failed last, as text.
const LAST_FAILURE: Record<String> = Record::text(paths::REPLAY_FAILURE, Class::Cache);

/// To be called in the exiting postmaster. Returns whether the data directory was replaced.
pub fn reclone_if_repeated(at: Position) -> bool {
    if referee::is_referee() {
        return false;
    }
    let is_repeated = LAST_FAILURE.read().is_ok_and(|last| last == Some(at.to_string()));
    let config = state_files::files().load_config().ok();
    let Some(config) = config.filter(|config| is_repeated && is_allowed(config)) else {
        LAST_FAILURE
            .store(&at.to_string())
            .unwrap_or_else(|error| warn_could_not("record the failure of replay", &error));
        let hint = "Start the server again. If replay fails at the same position, this node is re-cloned, provided that \
                        biha.autoreclone and biha.autorewind are on, service mode is off, and the node is not in NODE_ERROR.";
        log(&format!("replay has failed at {at}"), Some(hint));
        return false;
    };
    log(&format!("re-cloning this node, because replay has failed again at {at}"), None);
    let (_stand_in, end) = (StandIn::while_copying(), end_of_wal(at));
    for session in resume::SESSIONS {
        match reclone::after_failed_replay(&conninfo::for_repair_by_any_leader(&config, session), end) {
            Ok(()) => {
                LAST_FAILURE
                    .remove()
                    .unwrap_or_else(|error| warn_could_not("forget the failure of replay", &error));
                return true;
            }
            Err(Failure::Stopped) => break,
            Err(Failure::Failed(RepairFailure { text, .. }) | Failure::Full { text, .. }) => {
                log(&format!("the re-clone failed, and the data directory is unchanged: {text}"), None);
            }
        }
    }
    false
}

/// The node may have diverged, or may be in NODE_ERROR so that the operator can inspect its data.
fn is_allowed(config: &ClusterConfig) -> bool {
    let state = control::read().and_then(|file| state_files::load_state(file.system_identifier).ok());
    guc::AUTORECLONE.get()
        && guc::AUTOREWIND.get()
        && !config.settings.service_mode
        && state.is_some_and(|state| state.error.is_none())
}

/// If the end is unknown, all WAL after a fork is saved.
fn end_of_wal(replayed: Position) -> Position {
    let files = control::read().map(|file| Files::of_system(wal::DIR, file.system_identifier));
    let end = files.and_then(|files| wal::end::find_after(&files, replayed).ok());
    end.map_or(Position { lsn: Lsn(u64::MAX), ..replayed }, |end| end.position)
}
