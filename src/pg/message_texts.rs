//! The English texts of PostgreSQL's messages that the extension interprets, because no code or status tells the same. Check each of
//! them for a new major version.

/// What a program's error message contains, in lower case (logging.c).
pub const ERROR_LABELS: [&str; 4] = ["error:", "fatal:", "detail:", "hint:"];

/// The server.
pub mod server {
    /// How the refusal of a client without a line begins (auth.c). A line that rejects the role has another message.
    pub const NO_HBA_LINE: &[u8] = b"no pg_hba.conf entry";
    /// The refusals of a server that will accept sessions soon. libpq passes on no SQLSTATE for a failed connection.
    pub const STARTING: [&str; 2] = ["is starting up", "not yet accepting"];
}

/// pg_rewind, with `--progress` (`main` in pg_rewind.c).
pub mod pg_rewind {
    /// Precedes the fork.
    pub const DIVERGED_AT: &str = "servers diverged at WAL location ";
    /// Precedes the last checkpoint before the fork.
    pub const COMMON_CHECKPOINT_AT: &str = "rewinding from last common checkpoint at ";
    /// Stands between the LSN and the timeline of both positions.
    pub const ON_TIMELINE: &str = " on timeline ";
    /// Is written right before the first file is changed.
    pub const CHANGES_BEGIN: &str = "need to copy";
    /// The source and the target are taken to be on one timeline.
    pub const SAME_TIMELINE: &str = "on the same timeline";
    /// The target has no WAL after the fork.
    pub const NOT_NEEDED: &str = "no rewind required";
}

/// pg_receivewal, with `--verbose`.
pub mod pg_receivewal {
    /// The stream begins.
    pub const STREAMS: &str = "starting log streaming at";
    /// Marks an error.
    pub const ERROR: &str = "error: ";
}

/// Failed connections.
///
/// The messages are those of libpq, PostgreSQL's programs and its server, versions 15 to 18: fe-connect.c, fe-misc.c,
/// fe-secure*.c, fe-auth*.c, auth.c, postinit.c, proc.c, postmaster.c, postgres.c, slot.c and receivelog.c. libpq's are
/// in English here. A server's are in the language of its `lc_messages`, so in another language a wrong password is
/// taken for a failure that may pass.
pub mod libpq {
    /// How libpq's message begins. It has one such part for each address and each way of encryption that libpq has tried.
    pub const NO_CONNECTION: &str = "connection to server ";

    /// Failures that last until somebody changes something.
    pub const LASTING: [&str; 18] = [
        // The user or client may not connect.
        "authentication failed",
        "authentication method",
        "no password supplied",
        "pg_hba.conf",
        "is not permitted to log in",
        "must be superuser or replication role",
        "permission denied",
        // There is no such database, or it takes no connections.
        "does not exist",
        "is not currently accepting connections",
        // The two sides do not agree on encryption or authentication.
        "SSL was required",
        "encryption, but it was required",
        "certificate verify failed",
        "does not match host name",
        "channel binding",
        "SASL authentication",
        "SCRAM",
        "server signature",
        "unsupported frontend protocol",
    ];

    /// Failures that may pass, and whose messages do not begin with [`NO_CONNECTION`]: libpq has found no address, or the
    /// connection was lost later.
    pub const PASSING: [&str; 25] = [
        "could not translate host name",
        "timeout expired",
        // The connection was lost.
        "server closed the connection",
        "could not receive data from server",
        "could not send data to server",
        "write to server failed",
        "connection not open",
        "no connection to the server",
        "lost synchronization with server",
        "SSL SYSCALL error",
        "SSL error",
        "SSL connection has been closed",
        // The server ended it.
        "terminating connection",
        "terminating walsender",
        "canceling authentication",
        "the database system is ",
        "during database shutdown",
        "unexpected termination of replication stream",
        "replication stream was terminated",
        // The server has no free connection, process or slot now.
        "connection slots are reserved",
        "too many clients",
        "too many connections for ",
        "standby connections exceeds",
        "could not fork new process for connection",
        "is active for PID",
    ];
}
