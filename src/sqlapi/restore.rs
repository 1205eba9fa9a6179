//! `biha.install_restore()`, with which `bihactl restore --in-place` makes its copy the cluster's database.

use std::path::Path;

use biha_core::{Command, InPlaceRestore};
use pgrx::prelude::*;

use super::command::submit;
use super::{error_with_hint, non_negative, published_status};
use crate::files::paths;
use crate::pg::client::acts_as_superuser;

/// Ends the term `discarded`, and has the copy on the timeline `restored` installed during the leader's restart.
#[pg_extern(volatile, parallel_unsafe)]
fn install_restore(discarded: Option<i32>, restored: Option<i32>) -> bool {
    let discarded = non_negative("discarded", discarded);
    let restored = non_negative("restored", restored);
    // This raises an ERROR if biha does not run on this server.
    published_status();
    const HINT: &str = "Use \"bihactl restore --in-place\" on the leader's host.";
    if !acts_as_superuser() {
        let state = PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE;
        error_with_hint(state, "only a superuser may install a restored copy", HINT);
    }
    if !Path::new(paths::RESTORE_COPY).join(paths::RESTORE_READY_NAME).exists() {
        let state = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
        error_with_hint(state, "this node has no restored copy", HINT);
    }
    submit(&Command::Restore(InPlaceRestore { discarded, restored }))
}
