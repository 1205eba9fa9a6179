//! `bihactl config`: prints complete files for the programs around a cluster, with its members as they are now.

mod barman;
mod client;
mod haproxy;
pub mod keepalived;
mod members;
mod pgbouncer;
mod prometheus;

use anyhow::Result;
use clap::{Args, Subcommand};

use self::client::ConfigClient;
use self::keepalived::{ConfigAddress, Programs};
use self::members::{ConfigCluster, Wanted};
use crate::command::connect::Connect;
use crate::ui;

/// Generate a configuration file for another program.
///
/// The file is complete and lists the current members. Regenerate it when a member is added, removed or moved. Except
/// for Barman and for clients without a proxy, every member must serve health checks (biha.http_listen).
#[derive(Debug, Args)]
pub struct Config {
    /// Whose configuration.
    #[command(subcommand)]
    pub program: ConfigProgram,
}

/// The programs for which there is a configuration.
#[derive(Debug, Subcommand)]
pub enum ConfigProgram {
    /// Load balancer: port 5000 for the leader, port 5001 for the followers.
    Haproxy(ConfigCluster),
    /// Connection pool in front of HAProxy on the same host.
    Pgbouncer(ConfigCluster),
    /// Virtual IP address on the leader. The file is the same on every member.
    Keepalived {
        /// The cluster that it is for.
        #[command(flatten)]
        cluster: ConfigCluster,
        /// The address.
        #[command(flatten)]
        address: ConfigAddress,
    },
    /// Backups from a follower, WAL from the leader. The file remains valid after a failover.
    Barman(Connect),
    /// Connection settings for an application's driver, without a password.
    Client(ConfigClient),
    /// Monitoring: scrape targets and alerting rules.
    Prometheus {
        /// The cluster that it is for.
        #[command(flatten)]
        cluster: ConfigCluster,
        /// Print the alerting rules, which are the same for all clusters.
        #[arg(long)]
        alerts: bool,
    },
}

impl ConfigProgram {
    /// How the cluster is reached.
    pub fn connect(&self) -> &Connect {
        match self {
            ConfigProgram::Barman(connect) => connect,
            ConfigProgram::Client(client) => &client.cluster.connect,
            ConfigProgram::Haproxy(cluster)
            | ConfigProgram::Pgbouncer(cluster)
            | ConfigProgram::Keepalived { cluster, .. }
            | ConfigProgram::Prometheus { cluster, .. } => &cluster.connect,
        }
    }
}

/// Prints the file. Nothing is printed if a member cannot be part of it.
pub fn run(args: &Config) -> Result<()> {
    let text = match &args.program {
        ConfigProgram::Haproxy(cluster) => haproxy::file(&members::read(cluster, Wanted::Servers)?),
        ConfigProgram::Pgbouncer(cluster) => pgbouncer::file(&members::read(cluster, Wanted::Servers)?),
        ConfigProgram::Keepalived { cluster, address } => {
            keepalived::file(&members::read(cluster, Wanted::Servers)?, address, &Programs::here()?)?
        }
        ConfigProgram::Barman(connect) => barman::read(connect)?,
        ConfigProgram::Client(client) => client::read(client)?,
        ConfigProgram::Prometheus { alerts: true, .. } => prometheus::ALERTS.to_owned(),
        ConfigProgram::Prometheus { cluster, .. } => prometheus::file(&members::read(cluster, Wanted::All)?),
    };
    ui::result(text.trim_end());
    Ok(())
}
