//! The part of `bihactl run --help` that describes the environment variables.

use clap::builder::Styles;

const VARIABLES: [(&str, &str); 20] = [
    ("PGDATA", "Data directory, which need not exist yet (required)"),
    ("PGPORT", "PostgreSQL port of the nodes that have none in BIHA_NODES [default: 5432]"),
    (
        "BIHA_NODES",
        "All nodes in the order of their IDs, such as \"db1 db2 db3:5440\" [default: only this host]",
    ),
    ("BIHA_NODE_ID", "ID of this node [default: determined by the host name]"),
    ("BIHA_SITE", "Site of a new node"),
    ("BIHA_DURABILITY", "Durability level of a new cluster, as for --durability [default: node,continue]"),
    ("BIHA_ENCRYPTION", "Whether a new cluster encrypts replication and copies: on or off [default: on]"),
    ("BIHA_FROM_BACKUP", "Command that restores a backup into %d, from which a new cluster is created"),
    ("BIHA_INITDB_DIR", "Scripts that fill a new cluster [default: /docker-entrypoint-initdb.d]"),
    ("BIHA_HTTP_LISTEN", "Address of a new node's health checks and metrics [default: *:8008]"),
    ("BIHA_LEADER_PORT", "Port that forwards to the leader, or off [default: 5000]"),
    ("BIHA_FOLLOWER_PORT", "Port that forwards to a follower, or off [default: 5001]"),
    ("BIHA_MAX_LAG", "A follower with more unreplayed WAL gets no new connections [default: 1MB]"),
    ("BIHA_REJOIN", "Whether a removed node joins the cluster again: on or off [default: off]"),
    ("POSTGRES_PASSWORD", "Password of the superuser, the same on all nodes; a node without data needs it"),
    ("POSTGRES_USER", "Name of the superuser [default: postgres]"),
    ("POSTGRES_DB", "Database to create in a new cluster [default: the name of the superuser]"),
    ("POSTGRES_INITDB_ARGS", "Additional options for initdb, quoted as in a shell"),
    ("POSTGRES_INITDB_WALDIR", "Empty directory for the WAL of a new node"),
    (
        "POSTGRES_HOST_AUTH_METHOD",
        "Network authentication of a new cluster [default: that of password_encryption]",
    ),
];

/// The description stands below the name, because clap wraps this text without regard to columns.
pub fn help() -> String {
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let entries =
        VARIABLES.map(|(name, meaning)| format!("  {literal}{name}{literal:#}\n          {meaning}\n"));
    format!(
        "{header}Environment:{header:#}\n{}\n  Each POSTGRES_ variable may be read from a file, as with POSTGRES_PASSWORD_FILE.",
        entries.concat()
    )
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use super::super::environment::Environment;
    use super::*;

    #[test]
    fn the_help_names_the_variables_that_are_read() {
        let read = RefCell::new(BTreeSet::new());
        let variable = |name: &str| {
            read.borrow_mut().insert(name.trim_end_matches("_FILE").to_owned());
            (name == "PGDATA").then(|| "/d".to_owned())
        };
        Environment::from(variable, "db1").expect("valid");
        assert_eq!(read.into_inner(), VARIABLES.iter().map(|(name, _)| (*name).to_owned()).collect());
    }
}
