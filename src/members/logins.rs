//! Tries whether this node could log in to each other member's server, as it must when that member leads: to stream from it,
//! and to be rewound. To a referee it must log in to copy WAL from there.
//!
//! While another node leads nobody makes these connections. So a missing line in pg_hba.conf, a firewall or an expired
//! password would show only after a failover.

use std::time::Duration;

use biha_core::{ClusterConfig, Mode, NodeId};

use super::call::{Member, Waiter};
use super::request::Statements;
use crate::members::call;
use crate::members::psql::{Psql, PsqlError};

/// How long all logins together may take. They are made at the same time.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(6);
/// The connections' `application_name`.
pub const NAME: &str = "biha_login_check";
/// psql's commands for a second login, for replication this time.
const STREAM: [&str; 2] = [r"\connect -reuse-previous=on replication=true", "IDENTIFY_SYSTEM"];

/// Logs in to all other members that have the cluster's WAL. Returns for each why that failed, or `None` if it did not.
pub fn try_all(config: &ClusterConfig) -> Vec<(NodeId, Option<String>)> {
    let attempts = call::run_on_all(config, LOGIN_TIMEOUT, begin).into_iter();
    attempts.map(|(id, output)| (id, output.err().map(|error| error.to_string()))).collect()
}

/// Makes the logins that the members need on one node.
pub fn test(
    member: Result<Member, PsqlError>,
    mode: Mode,
    timeout: Duration,
    waiter: Waiter<'_>,
) -> Result<(), PsqlError> {
    member?.call(&Statements(&commands(mode)), timeout, waiter).map(drop)
}

/// Begins the logins to one member, which may be this node.
fn begin(member: NodeId, mode: Mode) -> Result<Psql, PsqlError> {
    call::start(member, NAME, &commands(mode))
}

fn commands(mode: Mode) -> Vec<&'static str> {
    let streams: &[&str] = if mode == Mode::Regular { &STREAM } else { &[] };
    [&["SELECT"], streams].concat()
}
