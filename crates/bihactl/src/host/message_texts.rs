//! The English texts of PostgreSQL's messages that bihactl interprets, because no code or status tells the same. Check each of them for a
//! new major version.

/// The log of a temporary server, which runs with `lc_messages=C`. The messages are those of xlogrecovery.c.
pub mod server {
    /// Marks a line of the level FATAL.
    pub const FATAL: &str = "FATAL:  ";
    /// Marks a line of the level LOG.
    pub const LOG: &str = "LOG:  ";
    /// Precedes the position of the last record that was replayed.
    pub const REDO_DONE_AT: &str = "redo done at ";
    /// Precedes the time of the last commit or rollback that was replayed.
    pub const LAST_TRANSACTION_AT: &str = "last completed transaction was at log time ";
    /// The recovery target lies before the end of the backup.
    pub const TARGET_BEFORE_CONSISTENCY: &str =
        "requested recovery stop point is before consistent recovery point";
    /// The WAL ends before the recovery target.
    pub const TARGET_NOT_REACHED: &str = "recovery ended before configured recovery target was reached";
}

/// pg_ctl has stopped waiting for a start or a shutdown, which continues.
pub const PG_CTL_TIMEOUTS: [&str; 2] = ["server did not start in time", "server does not shut down"];

/// How pg_waldump's error message begins.
pub const PG_WALDUMP_ERRORS: [&str; 2] = ["pg_waldump: error: ", "pg_waldump: fatal: "];
