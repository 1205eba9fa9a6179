//! What cluster parameters and cluster rules may contain. The extension and bihactl share these definitions.

/// Why a name cannot be a cluster parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// It is an include directive.
    Directive,
    /// It identifies a node, or names a place on its machine.
    PerNode,
    /// biha sets it according to the node's role.
    Managed,
    /// biha needs one value on all nodes.
    Required,
    /// A wrong value would close the Unix-domain sockets.
    LocksOut,
    /// A wrong value would break the control channel.
    Disconnects,
    /// It names libraries that each session loads.
    SessionLibraries,
}

impl Exclusion {
    /// The reason as a sentence.
    pub fn reason(self) -> &'static str {
        match self {
            Exclusion::Directive => "It is a directive, not a parameter.",
            Exclusion::PerNode => "Each node has its own value.",
            Exclusion::Managed | Exclusion::Required => "biha manages it.",
            Exclusion::LocksOut => "A wrong value would lock out the administrator who could undo it.",
            Exclusion::Disconnects => "A wrong value would disconnect the nodes from each other.",
            Exclusion::SessionLibraries => {
                "A missing library would prevent all logins on all nodes, and a trial start does not detect that."
            }
        }
    }
}

/// Why this name, which is in lower case, cannot be a cluster parameter; `None` if it can.
pub fn exclusion(name: &str) -> Option<Exclusion> {
    Some(match name {
        "include" | "include_dir" | "include_if_exists" => Exclusion::Directive,
        "biha.can_be_leader"
        | "biha.can_vote"
        | "biha.host"
        | "biha.http_listen"
        | "biha.id"
        | "biha.node_priority"
        | "biha.port"
        | "biha.site"
        | "biha.tags"
        | "cluster_name"
        | "config_file"
        | "data_directory"
        | "external_pid_file"
        | "hba_file"
        | "ident_file"
        | "listen_addresses"
        | "port"
        | "recovery_min_apply_delay"
        | "unix_socket_directories" => Exclusion::PerNode,
        _ if name.starts_with("biha.ssl_") => Exclusion::PerNode,
        "biha.looks_read_only"
        | "biha.parameters_version"
        | "biha.receiver_epoch"
        | "biha.synchronized_standby_slots"
        | "biha.synchronous_standby_names"
        | "primary_conninfo"
        | "primary_slot_name"
        | "promote_trigger_file"
        | "synchronized_standby_slots"
        | "synchronous_standby_names"
        | "wal_retrieve_retry_interval" => Exclusion::Managed,
        _ if name.starts_with("recovery_target") => Exclusion::Managed,
        "hot_standby" => Exclusion::Required,
        "db_user_namespace" | "unix_socket_group" | "unix_socket_permissions" => Exclusion::LocksOut,
        "biha.use_ssl" => Exclusion::Disconnects,
        "local_preload_libraries" | "session_preload_libraries" => Exclusion::SessionLibraries,
        _ => return None,
    })
}

/// How the lines begin that enclose the cluster's rules in pg_hba.conf and pg_ident.conf.
pub const RULE_MARKERS: [&str; 2] = ["# BEGIN cluster rules", "# END cluster rules"];

/// The cluster's rules between their markers.
pub fn rule_block(rules: &[String]) -> String {
    let [begin, end] = RULE_MARKERS;
    format!("{begin} (written by biha; use \"bihactl settings\")\n{}\n{end}\n", rules.join("\n"))
}

/// The first words of the pg_hba.conf lines that can be cluster rules. Without `local`, no change can lock an administrator out of a
/// node's Unix-domain socket.
pub const CONNECTION_TYPES: [&str; 5] = ["host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];

/// The most parameters. PostgreSQL's time to read custom parameters grows with the square of their number.
pub const MAX_COUNT: usize = 5000;
/// The most bytes of JSON.
pub const MAX_SIZE: usize = 4 << 20;
/// The most bytes of one value.
pub const MAX_VALUE_SIZE: usize = 30_000;
