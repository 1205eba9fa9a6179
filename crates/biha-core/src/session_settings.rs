//! The settings of biha's own sessions and workers. The server's defaults are meant for applications: a standby refuses a serializable
//! transaction, for example, and a timeout would end pg_rewind.

/// Only a superuser may change this setting, also on behalf of another role.
pub const PRIVILEGED_SETTING: &str = "temp_file_limit";

/// The name and value of each setting, and the first major version of PostgreSQL that has it. Running timeouts come first.
const SETTINGS: [(&str, &str, u32); 19] = [
    ("transaction_timeout", "0", 17),
    ("statement_timeout", "0", 0),
    (PRIVILEGED_SETTING, "-1", 0),
    ("role", "none", 0),
    ("search_path", "pg_catalog", 0),
    ("default_transaction_isolation", "read committed", 0),
    ("default_transaction_read_only", "off", 0),
    ("lock_timeout", "0", 0),
    ("idle_session_timeout", "0", 0),
    ("idle_in_transaction_session_timeout", "0", 0),
    ("exit_on_error", "off", 0),
    // With a planner method disabled, even small queries would be compiled.
    ("jit", "off", 0),
    ("max_parallel_workers_per_gather", "0", 0),
    ("standard_conforming_strings", "on", 0),
    ("array_nulls", "on", 0),
    ("transform_null_equals", "off", 0),
    ("quote_all_identifiers", "off", 0),
    ("bytea_output", "hex", 0),
    ("extra_float_digits", "1", 0),
];

/// The names and values for this major version of PostgreSQL. No value contains a quote.
pub fn session_settings(major: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS.into_iter().filter(move |(.., since)| *since <= major).map(|(name, value, _)| (name, value))
}

/// The same as libpq's parameter `options`. The role is omitted, because a user's default role may hold that user's privileges.
pub fn session_options(major: u32) -> String {
    let settings = session_settings(major).filter(|(name, _)| !["role", PRIVILEGED_SETTING].contains(name));
    settings
        .map(|(name, value)| format!("-c {name}={}", value.replace(' ', "\\ ")))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Keeps the parameters of this session's statements out of the server log, if the user may do so. Client rules can contain passwords.
pub const HIDE_PARAMETERS: &str = "SELECT pg_catalog.set_config(name, '0', false) \
     FROM (VALUES ('log_parameter_max_length'), ('log_parameter_max_length_on_error')) AS setting (name) \
     WHERE pg_catalog.has_parameter_privilege(name, 'SET')";
