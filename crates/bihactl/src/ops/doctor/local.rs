//! Why the member on this machine does not answer, judged by its files.

use std::path::Path;

use super::checks::{Obstacle, missing_identity};
use crate::checks::configuration::last_command_line;
use crate::hint::bihactl;
use crate::host::datadir::DataDir;
use crate::local_server::LocalServer;
use crate::steps::start_errors;
use crate::{conf, directory_state};

/// What keeps the server in `pgdata` from running as a member; `None` if its files show no reason.
pub fn fault(pgdata: &Path) -> Option<Obstacle> {
    if directory_state::is_off(pgdata) {
        return Some(Obstacle {
            text: "biha was turned off on this server".to_owned(),
            advice: format!(
                "To turn it on again, starting on the machine of the last leader: {}",
                bihactl("on").on(pgdata)
            ),
        });
    }
    let dir = DataDir::probe(pgdata).ok()?;
    let config_file = last_command_line(&dir.path).into_iter().rfind(|(name, _)| name == "config_file");
    let server =
        LocalServer::probe(&dir, config_file.as_ref().map(|(_, file)| Path::new(file)), None).ok()?;
    let sources = conf::sources(&server.config_file, &dir.path);
    if server.config_file.exists() && !sources.iter().any(|source| source.name == "biha.id") {
        let fault = missing_identity(&server.config_file, &dir.path);
        return Some(Obstacle {
            advice: format!("{} Then start or restart the server.", fault.advice),
            ..fault
        });
    }
    // PostgreSQL refuses a trial start by any other user than the owner.
    if dir.running.is_some() || !dir.own || !server.config_file.exists() {
        return None;
    }
    let start = server.managed_start().map_or(".".to_owned(), |command| format!(": {command}"));
    if let Some(full) = [dir.path.clone(), dir.path.join("pg_wal")].iter().find(|path| is_full(path)) {
        return Some(Obstacle {
            text: format!("the server is down, and the disk of \"{}\" is full", full.display()),
            advice: format!(
                "Enlarge the disk, or delete files outside of the data directory. Never delete files in pg_wal. Then start the server{start}"
            ),
        });
    }
    let errors = start_errors(&server)?;
    Some(Obstacle {
        text: format!(
            "the server is down, and cannot start with its configuration: {}",
            errors.replace('\n', "; ")
        ),
        advice: format!("Correct that, then start the server{start}"),
    })
}

fn is_full(path: &Path) -> bool {
    let Ok(disk) = crate::files::FileSystem::of(path) else { return false };
    disk.free_bytes < biha_health::MIN_FREE_SPACE || biha_health::lacks_inodes(disk.inodes, disk.free_inodes)
}
