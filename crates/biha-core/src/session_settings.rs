//! The settings of biha's own sessions and workers. The server's defaults are meant for applications: a standby refuses a serializable
//! transaction, for example, and a timeout would end pg_rewind.

/// The name and value of each setting, and the first major version of PostgreSQL that has it. Running timeouts come first.
const SETTINGS: [(&str, &str, u32); 9] = [
    ("transaction_timeout", "0", 17),
    ("statement_timeout", "0", 0),
    ("role", "none", 0),
    ("search_path", "pg_catalog", 0),
    ("default_transaction_isolation", "read committed", 0),
    ("default_transaction_read_only", "off", 0),
    ("lock_timeout", "0", 0),
    ("idle_session_timeout", "0", 0),
    ("idle_in_transaction_session_timeout", "0", 0),
];

/// The names and values for this major version of PostgreSQL. No value contains a quote.
pub fn session_settings(major: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS.into_iter().filter(move |(.., since)| *since <= major).map(|(name, value, _)| (name, value))
}

/// The same as libpq's parameter `options`. The role is omitted, because a user's default role may hold that user's privileges.
pub fn session_options(major: u32) -> String {
    let settings = session_settings(major).filter(|(name, _)| *name != "role");
    settings
        .map(|(name, value)| format!("-c {name}={}", value.replace(' ', "\\ ")))
        .collect::<Vec<_>>()
        .join(" ")
}
