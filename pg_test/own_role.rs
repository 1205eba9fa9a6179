//! What the leader puts right about the role with which the members log in to each other.

use pgrx::prelude::*;

use crate::members::role::put_right;

/// The tests that run in the server.
#[pg_schema]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const PASSWORD: &str = "secret";

    /// What is put right after this statement.
    fn after(statement: &str) -> String {
        Spi::run(statement).unwrap();
        let done = put_right(PASSWORD).unwrap().join("; ");
        assert_eq!(
            put_right(PASSWORD).unwrap(),
            Vec::<String>::new(),
            "not all was put right after {statement}"
        );
        done
    }

    #[pg_test]
    fn whatever_others_change_is_put_right_once() {
        // The server of these tests has the extension's groups, but no member's login.
        assert!(after("SELECT").contains("CREATE ROLE biha_replication_user"));
        let login = "the password and the login of role \"biha_replication_user\"";
        for change in [
            "PASSWORD 'of another cluster'",
            "PASSWORD NULL",
            "VALID UNTIL '2020-01-01'",
            "VALID UNTIL '2100-01-01'",
            "NOLOGIN",
            "NOREPLICATION",
            "CONNECTION LIMIT 0",
        ] {
            assert_eq!(after(&format!("ALTER ROLE biha_replication_user {change}")), login, "{change}");
        }
        let md5 = "SET LOCAL password_encryption = md5; ALTER ROLE biha_replication_user PASSWORD 'secret'";
        assert_eq!(after(md5), login, "pg_hba.conf asks for another kind");
        for (change, cure) in [
            (
                "REVOKE biha_monitoring, \"BIHA_CLUSTER_MANAGEMENT_ROLE\" FROM biha_replication_user",
                "GRANT biha_monitoring TO",
            ),
            (
                "REVOKE ALL ON FUNCTION pg_read_binary_file(text) FROM \"BIHA_REPLICATION_ROLE\"",
                "pg_read_binary_file(text)",
            ),
            ("ALTER ROLE biha_replication_user SET statement_timeout = '1s'", "statement_timeout = '0'"),
            ("DROP OWNED BY \"BIHA_CLUSTER_MANAGEMENT_ROLE\"", "ALL ROUTINES IN SCHEMA biha"),
        ] {
            let done = after(change);
            assert!(done.contains(cure), "{change}: {done}");
        }
        assert_eq!(after("ALTER ROLE biha_replication_user CREATEDB"), "", "what does no harm stays");
    }
}
