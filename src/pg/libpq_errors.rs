//! Error messages of failed connections, and whether such a failure may be transient.

use super::message_texts::libpq::{LASTING, NO_CONNECTION, PASSING};

/// Whether a program's error message is about a connection that may work in a while without anybody's help.
pub fn is_transient(text: &str) -> bool {
    let has = |text: &str, words: &[&str]| words.iter().any(|words| text.contains(words));
    let mut parts = text.split(NO_CONNECTION);
    let before = parts.next().is_some_and(|text| has(text, &PASSING) && !has(text, &LASTING));
    // If libpq has tried several addresses, it is enough that one of them may work later.
    before || parts.any(|text| !has(text, &LASTING))
}

/// Whether the program has failed before it had a session.
pub fn is_failed_login(text: &str) -> bool {
    text.contains(NO_CONNECTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How psql's message begins before the server's own.
    const AT: &str = "psql: error: connection to server at \"db1\" (192.0.2.1), port 5432 failed: ";

    #[test]
    fn what_passes_by_itself() {
        for answer in [
            "Connection refused",
            "No route to host",
            "timeout expired",
            "server closed the connection unexpectedly",
            "could not receive data from server: Connection reset by peer",
            "SSL SYSCALL error: EOF detected",
            "session is read-only",
            "server is in hot standby mode",
            "FATAL:  the database system is starting up",
            "FATAL:  the database system is shutting down",
            "FATAL:  the database system is not yet accepting connections",
            "FATAL:  sorry, too many clients already",
            "FATAL:  remaining connection slots are reserved for non-replication superuser connections",
            "FATAL:  remaining connection slots are reserved for roles with the SUPERUSER attribute",
            "FATAL:  number of requested standby connections exceeds max_wal_senders (currently 10)",
            "FATAL:  number of requested standby connections exceeds \"max_wal_senders\" (currently 10)",
            "FATAL:  too many connections for role \"biha_replication_user\"",
            "FATAL:  must be superuser to connect during database shutdown",
            "FATAL:  canceling authentication due to timeout",
        ] {
            assert!(is_transient(&format!("{AT}{answer}")), "{answer}");
        }
        for text in [
            "error: could not translate host name \"db1\" to address: Temporary failure in name resolution",
            "error: could not fetch file list: server closed the connection unexpectedly",
            "error: unexpected result while fetching remote files: could not receive data from server: Connection timed out",
            "error: could not read COPY data: SSL error: unexpected eof while reading",
            "error: could not clear search_path: FATAL:  terminating connection due to administrator command",
            "error: unexpected termination of replication stream: FATAL:  terminating connection due to administrator command",
            "error: could not send replication command \"START_REPLICATION\": ERROR:  replication slot \"biha_node_1\" is active for PID 7",
            "error: could not initiate base backup: FATAL:  terminating walsender process due to replication timeout",
        ] {
            assert!(is_transient(text), "{text}");
        }
    }

    #[test]
    fn what_lasts_until_somebody_changes_something() {
        for answer in [
            "FATAL:  password authentication failed for user \"biha_replication_user\"",
            "fe_sendauth: no password supplied",
            "FATAL:  no pg_hba.conf entry for host \"192.0.2.2\", user \"biha_replication_user\", database \"biha_db\", no encryption",
            "FATAL:  pg_hba.conf rejects connection for host \"192.0.2.2\", user \"biha_replication_user\", database \"biha_db\", no encryption",
            "FATAL:  role \"biha_replication_user\" is not permitted to log in",
            "FATAL:  database \"biha_db\" does not exist",
            "FATAL:  database \"biha_db\" is not currently accepting connections",
            "FATAL:  permission denied for database \"biha_db\"",
            "FATAL:  permission denied to start WAL sender",
            "FATAL:  must be superuser or replication role to start walsender",
            "server does not support SSL, but SSL was required",
            "SSL error: certificate verify failed",
            "server certificate for \"db1\" does not match host name \"192.0.2.1\"",
            "authentication method requirement \"!password\" failed: server requested a cleartext password",
        ] {
            assert!(!is_transient(&format!("{AT}{answer}")), "{answer}");
        }
        for text in [
            "error: could not open file \"pg_wal/00000001000000000000000A\": No such file or directory",
            "error: could not fetch file list: ERROR:  could not open directory \"lost+found\": Permission denied",
            "error: invalid connection option \"require_auth\"",
            "",
        ] {
            assert!(!is_transient(text), "{text}");
        }
    }

    #[test]
    fn one_of_several_addresses_is_enough() {
        let refused =
            format!("{AT}FATAL:  password authentication failed for user \"biha_replication_user\"");
        assert!(!is_transient(&format!("{refused}; {refused}")));
        assert!(is_transient(&format!("{refused}; {AT}FATAL:  the database system is starting up")));
    }
}
