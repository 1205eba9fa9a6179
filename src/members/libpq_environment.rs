//! libpq's variables in the server's environment. They are for the administrator's own programs, but libpq also goes by them
//! where the members log in to each other: with PGPASSWORD no follower would find its own password.
//!
//! So the postmaster takes them out of its environment when biha is loaded, and everything that it starts is without them.
//! biha gives them back to the commands that it runs for the administrator ([`crate::hooks::shell`]).

use std::env;
use std::ffi::OsString;

use crate::pg::compat;
use crate::pg::processes::exec;

/// What goes into connections whose connection string does not say otherwise, in the order of libpq's manual. biha's strings name
/// host, port, database, user, password file and the use of encryption. PostgreSQL itself reads PGPORT, PGDATESTYLE and
/// PGCLIENTENCODING.
///
/// The variables that make libpq stricter remain, such as PGSSLROOTCERT and PGCHANNELBINDING. Without them, postgres_fdw and subscriptions
/// would silently accept any server. biha's strings override those that could affect the members, except as [`variables`] says.
const VARIABLES: [&str; 22] = [
    "PGHOSTADDR",
    "PGPASSWORD",
    "PGSERVICE",
    "PGSERVICEFILE",
    "PGOPTIONS",
    "PGSSLNEGOTIATION",
    "PGSSLCOMPRESSION",
    "PGSSLCERT",
    "PGSSLKEY",
    "PGSSLCERTMODE",
    "PGSSLSNI",
    "PGSSLMAXPROTOCOLVERSION",
    "PGMINPROTOCOLVERSION",
    "PGMAXPROTOCOLVERSION",
    "PGGSSDELEGATION",
    "PGKRBSRVNAME",
    "PGGSSLIB",
    "PGTARGETSESSIONATTRS",
    "PGLOADBALANCEHOSTS",
    "PGTZ",
    "PGGEQO",
    "PGSYSCONFDIR",
];

/// A server of version 15 may load a later libpq, which reads PGREQUIREAUTH. biha's strings cannot override it there.
fn variables() -> impl Iterator<Item = &'static str> {
    VARIABLES.into_iter().chain(compat::PASSWORD_IS_SECRET.is_empty().then_some("PGREQUIREAUTH"))
}

/// A variable is kept under its own name after this, so that it is still there after a restart in place.
const KEPT: &str = "BIHA_KEPT_";

/// Takes the variables out of this process's environment. To be called in `_PG_init` of the postmaster, before anything
/// connects to another member.
pub fn hide() {
    for name in variables() {
        if let Some(value) = env::var_os(name) {
            exec::set_variable(&format!("{KEPT}{name}"), Some(&value));
            exec::set_variable(name, None);
        }
    }
}

/// The variables as the administrator has set them.
pub fn hidden() -> impl Iterator<Item = (&'static str, OsString)> {
    variables().filter_map(|name| Some((name, env::var_os(format!("{KEPT}{name}"))?)))
}
