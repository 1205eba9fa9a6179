//! Options that Postgres Pro's `bihactl` has and that have no effect here. They are accepted, so that scripts
//! written for it keep working, and a note says why each has no effect.

use clap::{Args, ValueEnum};

/// Those that both `init` and `add` have.
#[derive(Clone, Debug, Default, Args)]
pub struct WithoutEffect {
    /// The control channel uses TLS anyway.
    #[arg(long, hide = true)]
    use_ssl: bool,
    /// There is no proxima.
    #[arg(long, hide = true)]
    enable_proxima: bool,
    /// No password is asked for.
    #[arg(long, hide = true)]
    no_password: bool,
    /// Nodes have numbers only.
    #[arg(long, hide = true, value_name = "NAME")]
    node_name: Option<String>,
    /// biha chooses the WAL source of each node.
    #[arg(long, hide = true, value_name = "N")]
    max_replicas: Option<String>,
    /// biha chooses the WAL source of each node.
    #[arg(long, hide = true, value_name = "ROLES")]
    preferred_roles: Option<String>,
}

/// Those of `init`.
#[derive(Clone, Debug, Default, Args)]
pub struct InitWithoutEffect {
    /// Clusters have a number that is made.
    #[arg(long, hide = true, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Certificates are made.
    #[arg(long, hide = true, value_name = "FILE")]
    server_cert: Option<String>,
    /// Certificates are made.
    #[arg(long, hide = true, value_name = "FILE")]
    server_key: Option<String>,
}

/// Those of `add`.
#[derive(Clone, Debug, Default, Args)]
pub struct AddWithoutEffect {
    /// The program that clones a member.
    #[arg(short = 'm', long, hide = true, value_enum, value_name = "PROGRAM")]
    backup_method: Option<BackupMethod>,
    /// A referee has this database anyway.
    #[arg(long, hide = true)]
    referee_with_postgres_db: bool,
}

/// The programs that can be named as `--backup-method`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum BackupMethod {
    /// What is used.
    PgBasebackup,
    /// What is not.
    PgProbackup,
}

/// The notes on the options that were given.
fn notes<const N: usize>(given: [(bool, &'static str, &'static str); N]) -> Vec<String> {
    let given = given.into_iter().filter(|(given, ..)| *given);
    given.map(|(_, option, why)| format!("--{option} has no effect: {why}")).collect()
}

impl WithoutEffect {
    /// Why the given options have no effect.
    pub fn notes(&self) -> Vec<String> {
        let cascade = "biha chooses the WAL source of each node";
        notes([
            (self.use_ssl, "use-ssl", "the control channel uses TLS by default"),
            (
                self.enable_proxima,
                "enable-proxima",
                "\"bihactl vip\" and \"bihactl generate haproxy\" route clients to the leader",
            ),
            (self.no_password, "no-password", "the nodes' password is generated and never prompted for"),
            (self.node_name.is_some(), "node-name", "nodes have numeric IDs"),
            (self.max_replicas.is_some(), "max-replicas", cascade),
            (self.preferred_roles.is_some(), "preferred-roles", cascade),
        ])
    }
}

impl InitWithoutEffect {
    /// Why the given options have no effect.
    pub fn notes(&self) -> Vec<String> {
        let made = "the nodes' certificates are generated. To use your own, set biha.ssl_certificate, \
                    biha.ssl_private_key and biha.ssl_ca";
        notes([
            (self.cluster_name.is_some(), "cluster-name", "clusters have a generated numeric ID"),
            (self.server_cert.is_some(), "server-cert", made),
            (self.server_key.is_some(), "server-key", made),
        ])
    }
}

impl AddWithoutEffect {
    /// Why the given options have no effect.
    pub fn notes(&self) -> Vec<String> {
        notes([
            (self.is_probackup(), "backup-method", "nodes are always cloned with pg_basebackup"),
            (
                self.referee_with_postgres_db,
                "referee-with-postgres-db",
                "a referee always has its own postgres database",
            ),
        ])
    }

    /// Is pg_probackup asked for, whose options pg_basebackup does not take?
    pub fn is_probackup(&self) -> bool {
        self.backup_method == Some(BackupMethod::PgProbackup)
    }
}
