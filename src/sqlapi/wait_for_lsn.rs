//! `biha.wait_for_lsn()`: lets an application read on a follower what it has written on the leader.

use std::time::{Duration, Instant};

use biha_core::Lsn;
use pgrx::datum::Interval;
use pgrx::prelude::*;

use super::{error_with_hint, invalid, require};
use crate::pg::processes::wait;
use crate::pg::sessions::procedure;
use crate::pg::{recovery, xlog};

/// Pauses between two polls of how far the server has replayed: the first one, which is doubled each time, and the longest.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(16);
/// The longest wait, which is as good as one without an end.
const LONGEST_WAIT: Duration = Duration::from_secs(100 * 365 * 86400);

/// While a client waits for replay, replay must not wait for the client. It does if it is to remove rows that a snapshot of the
/// client needs, and then until the end of the client's transaction, even if the snapshot is gone before that (standby.c:
/// `ResolveRecoveryConflictWithVirtualXIDs`). And PostgreSQL takes a snapshot for each CALL. So this is a procedure, which can
/// begin a new transaction before it waits.
#[pg_extern(sql = r#"
CREATE PROCEDURE biha."wait_for_lsn"("lsn" pg_lsn, "timeout" interval DEFAULT '10 s')
LANGUAGE c AS 'MODULE_PATHNAME', '@FUNCTION_NAME@';
"#)]
fn wait_for_lsn(lsn: Option<i64>, timeout: Option<Interval>, call: pg_sys::FunctionCallInfo) {
    // The end of a record is waited for. At the beginning of a page `pg_current_wal_insert_lsn()` is already behind it, and on
    // a quiet server that place would be reached much later.
    let wanted = xlog::end_of_written(Lsn(require("lsn", lsn).cast_unsigned()));
    let Ok(us) = u64::try_from(require("timeout", timeout).as_micros().min(LONGEST_WAIT.as_micros() as i128))
    else {
        invalid("timeout must not be negative", "");
    };
    // This is checked on the leader as well, so that an application does not first fail on followers.
    #[allow(unsafe_code, reason = "only the entry point knows that the pointer is valid")]
    // SAFETY: PostgreSQL has called this procedure with it.
    let may_commit = unsafe { procedure::may_commit(call) };
    if !may_commit {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_ACTIVE_SQL_TRANSACTION,
            "biha.wait_for_lsn() cannot run inside a transaction block or a function",
            "Call it as a separate statement. If your driver begins transactions implicitly, use its autocommit mode.",
        );
    }
    if !recovery::in_progress() {
        return;
    }
    procedure::commit();
    let end = Instant::now() + Duration::from_micros(us);
    let mut pause = MIN_BACKOFF;
    // A server that is promoted meanwhile has replayed all that it ever will.
    while recovery::in_progress() {
        let replayed = recovery::replayed().map_or(Lsn(0), |position| position.lsn);
        if replayed >= wanted {
            return;
        }
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            error_with_hint(
                PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
                format!("this server has not replayed {wanted} in time: it is at {replayed}"),
                "Read on the leader, or wait longer.",
            );
        }
        wait::latch(pause.min(left));
        pgrx::check_for_interrupts();
        pause = (pause * 2).min(MAX_BACKOFF);
    }
}
