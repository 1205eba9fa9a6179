//! `biha.reload()`: `pg_reload_conf()` for the managers of the cluster, who need not be superusers.

use pgrx::prelude::*;

use super::{error_with_hint, require_member};
use crate::board;
use crate::pg::processes::postmaster;

#[pg_extern(volatile, parallel_unsafe)]
fn reload() -> bool {
    require_member();
    board::parameters::request_retry();
    if let Err(error) = postmaster::signal(libc::SIGHUP) {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_SYSTEM_ERROR,
            format!("could not signal the postmaster: {error}"),
            "",
        );
    }
    true
}
