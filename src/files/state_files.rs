//! This node's state files, `pg_biha/biha.state` and `pg_biha/biha.conf`, as every process of the server opens them.

use std::io;
use std::path::Path;

use biha_core::HardState;
use biha_io::{Identity, LoadError, StateFiles};

use pgrx::{log, warning};

use crate::files::{self, paths};
use crate::settings::guc;

/// Takes this node's secrets away from other users. Kubernetes' `fsGroup` gives a volume's files to a group each time that it
/// is mounted, and libpq passes over a password file that others can read. To be called in `_PG_init` of a member.
pub fn keep_private() {
    if let Err(error) = correct_modes() {
        warning!("could not revoke the permissions of other users: {error}");
    }
}

/// [`keep_private`] for a running server, whose files may be changed at any time.
pub fn correct_modes() -> io::Result<()> {
    let mut changed = Vec::new();
    for directory in [paths::DIR, paths::SECRETS_PARENT, paths::SECRET_FILES] {
        changed.extend(files::make_private(Path::new(directory))?);
    }
    if !changed.is_empty() {
        log!("corrected the permissions of {} files in \"{}\"", changed.len(), paths::DIR);
    }
    Ok(())
}

/// The two files. Nothing is read yet.
pub fn files() -> StateFiles {
    StateFiles::new(Path::new(paths::DIR))
}

/// Reads `biha.state`, which must be this node's own: a data directory that was copied from another member has that
/// member's file. `system_identifier` is that of the data directory.
pub fn load_state(system_identifier: u64) -> Result<HardState, LoadError> {
    files().load_state(&Identity { cluster: None, system_identifier, node: guc::node_id() })
}
