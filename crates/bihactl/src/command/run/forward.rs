//! The ports that forward to the leader and to the followers. They are those of `bihactl proxy`, which here learns of the cluster from
//! the local server.

use std::time::Duration;

use anyhow::Result;

use super::environment::Environment;
use crate::ops::proxy::service::{self, DEFAULT_WAIT_SECONDS, Nodes, Settings};
use crate::random;

/// Forwards until the process ends. Returns the name of the socket at which the server must report; `None` if both ports are off.
pub fn start(environment: &Environment) -> Result<Option<String>> {
    if environment.leader_port.or(environment.follower_port).is_none() {
        return Ok(None);
    }
    // Containers that share a network also share the abstract names, but not their process IDs.
    let socket = format!("biha routing {:016x}", random::number()?);
    service::start(&Settings {
        nodes: Nodes::OwnServer { socket: socket.clone() },
        listen: None,
        leader_port: environment.leader_port,
        follower_port: environment.follower_port,
        max_lag: environment.max_lag,
        max_wait: Duration::from_secs(DEFAULT_WAIT_SECONDS),
        http_listen: None,
        port_hint: "BIHA_LEADER_PORT and BIHA_FOLLOWER_PORT choose other ports, or off.",
    })?;
    Ok(Some(socket))
}
