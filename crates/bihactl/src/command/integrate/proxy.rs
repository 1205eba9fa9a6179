//! `bihactl proxy`: one address for the leader, and one for the followers. `bihactl run` runs the same service.

use std::time::Duration;

use anyhow::{Result, bail};
use biha_core::{Diagnostic, failure};
use biha_io::{ListenAddress, wal_amount};
use clap::Args;

use crate::ops::proxy::endpoint::{self, Endpoint};
use crate::ops::proxy::service::{self, DEFAULT_WAIT_SECONDS, Nodes, Settings};
use crate::outcome::{Advice, failed};
use crate::{interrupt, ui};

/// Interval at which the main thread checks for a signal that another thread has received.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// More addresses than a cluster has members.
const MAX_NODES: usize = 64;

/// Forward connections to the leader on one port, and to the followers on another.
///
/// Run it beside the application, on the nodes, or on hosts of its own, preferably as the service biha-proxy.service. It
/// forwards bytes, so TLS and all authentication methods pass through. New connections wait while there is no leader, and
/// connections to a former leader are closed. It needs biha.http_listen on the nodes, and no login.
#[derive(Debug, Args)]
pub struct Proxy {
    /// HTTP addresses of the nodes (biha.http_listen), such as db1:8008,db2:8008,db3:8008.
    #[arg(long, required = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    nodes: Vec<Endpoint>,
    /// Address on which clients connect; * is all addresses.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1", value_parser = host)]
    listen: Host,
    /// Port that forwards to the leader, or off.
    #[arg(long, value_name = "PORT", default_value = "5000", value_parser = port)]
    leader_port: OptionalPort,
    /// Port that forwards to a ready follower, or to the leader if there is none; or off.
    #[arg(long, value_name = "PORT", default_value = "5001", value_parser = port)]
    follower_port: OptionalPort,
    /// A follower with more unreplayed WAL gets no new connections.
    #[arg(long, value_name = "SIZE", default_value = "16MB", value_parser = lag)]
    max_lag: u64,
    /// How long a new connection waits for a node, before it gets an error.
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_WAIT_SECONDS, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    max_wait: u64,
    /// Address for the proxy's own /health, /liveness and /metrics, such as 127.0.0.1:8009.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = http_address)]
    http_listen: Option<ListenAddress>,
    /// Use only HTTPS to the nodes; otherwise it is used where a node requires it. Any certificate is accepted.
    #[arg(long)]
    https: bool,
}

/// A host to listen on; `None` is all addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Host(Option<String>);

/// A port; `None` is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OptionalPort(Option<u16>);

fn host(text: &str) -> Result<Host, &'static str> {
    match text {
        "*" => Ok(Host(None)),
        _ => endpoint::host(text)
            .map(|host| Host(Some(host)))
            .ok_or("expected an address without a port, such as 127.0.0.1 or ::1, or * for all addresses"),
    }
}

fn port(text: &str) -> Result<OptionalPort, &'static str> {
    match text.parse() {
        Ok(port @ 1..) => Ok(OptionalPort(Some(port))),
        _ if text == "off" => Ok(OptionalPort(None)),
        _ => Err("expected a port from 1 to 65535, or off"),
    }
}

fn lag(text: &str) -> Result<u64, &'static str> {
    wal_amount(text).ok_or("expected an amount of WAL, such as 512kB, 16MB or 1.5GB")
}

fn http_address(text: &str) -> Result<ListenAddress, Diagnostic> {
    text.parse().map_err(|why| failure!("it {why}; write it as 127.0.0.1:8009, [::1]:8009 or *:8009"))
}

impl Proxy {
    fn settings(&self) -> Result<Settings> {
        match (self.leader_port.0, self.follower_port.0) {
            (None, None) => {
                return Err(
                    failed("both ports are off").hint("Set --leader-port or --follower-port to a port.")
                );
            }
            (Some(leader), Some(follower)) if leader == follower => {
                return Err(failed(format!("--leader-port and --follower-port are both {leader}"))
                    .hint("Choose another port for one of them, or off."));
            }
            _ => {}
        }
        if self.nodes.len() > MAX_NODES {
            bail!("--nodes has {} addresses, but at most {MAX_NODES} are allowed", self.nodes.len());
        }
        Ok(Settings {
            nodes: Nodes::Listed { addresses: self.nodes.clone(), https_only: self.https },
            listen: self.listen.0.clone(),
            leader_port: self.leader_port.0,
            follower_port: self.follower_port.0,
            max_lag: self.max_lag,
            max_wait: Duration::from_secs(self.max_wait),
            http_listen: self.http_listen.clone(),
            port_hint: "--listen, --leader-port and --follower-port choose another address or port.",
        })
    }
}

/// Runs until a signal comes.
pub fn run(args: &Proxy) -> Result<()> {
    let settings = args.settings()?;
    let capacity = service::start(&settings)?;
    for (kind, address) in settings.ports() {
        ui::say(&format!("listening on {address} for connections to the {}", kind.name()));
    }
    ui::say(&format!("at most {capacity} connections can be open"));
    while interrupt::pause(SIGNAL_POLL_INTERVAL).is_ok() {}
    ui::say("stopping");
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn settings(options: &str) -> Result<Settings> {
        match Cli::try_parse_from(["bihactl", "proxy"].into_iter().chain(options.split(' ')))?.command {
            Command::Proxy(proxy) => proxy.settings(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_local_clients_are_served_by_default() {
        let ports = |options| -> Vec<String> {
            settings(options).unwrap().ports().map(|(_, address)| address.to_string()).collect()
        };
        assert_eq!(ports("--nodes db1"), ["127.0.0.1:5000", "127.0.0.1:5001"]);
        assert_eq!(ports("--nodes db1 --listen * --follower-port off"), ["*:5000"]);
        assert_eq!(ports("--nodes db1 --listen ::1 --leader-port off"), ["[::1]:5001"]);
    }

    #[test]
    fn invalid_options_are_named() {
        for (options, named) in [
            ("--listen *", "--nodes"),
            ("--nodes db1,,db2", "--nodes"),
            ("--nodes http://db1:8008", "--nodes"),
            ("--nodes db1 --listen 127.0.0.1:5000", "--listen"),
            ("--nodes db1 --leader-port 0", "--leader-port"),
            ("--nodes db1 --leader-port 5001", "--follower-port"),
            ("--nodes db1 --leader-port off --follower-port off", "both ports"),
            ("--nodes db1 --max-lag 10s", "--max-lag"),
            ("--nodes db1 --max-wait 0", "--max-wait"),
            ("--nodes db1 --http-listen 8009", "--http-listen"),
        ] {
            let error = settings(options).unwrap_err().to_string();
            assert!(error.contains(named), "{options}: {error}");
        }
    }
}
