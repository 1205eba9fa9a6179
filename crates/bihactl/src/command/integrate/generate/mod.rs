//! `bihactl generate`: prints complete files for the programs around a cluster, with its members as they are now.

mod balancers;
mod barman;
mod client;
mod haproxy;
pub mod keepalived;
mod members;
mod pgbouncer;
mod ports;
mod prometheus;

use anyhow::Result;
use clap::{Args, Subcommand};

use self::balancers::ConfigBalancers;
use self::client::ConfigClient;
use self::haproxy::ConfigHaproxy;
use self::keepalived::{ConfigAddress, Programs};
use self::members::{ConfigCluster, Wanted};
use self::pgbouncer::ConfigPgbouncer;
use crate::connect::Connect;
use crate::ui;

/// Generate a configuration file for another program.
///
/// The file is complete and lists the current members. Regenerate it when a member is added, removed or moved. Except
/// for Barman and for clients without a proxy, every member must serve health checks (biha.http_listen).
///
/// "bihactl config" is another name of this command.
#[derive(Debug, Args)]
pub struct Generate {
    /// Whose configuration.
    #[command(subcommand)]
    pub program: ConfigProgram,
}

/// The programs for which there is a configuration.
#[derive(Debug, Subcommand)]
pub enum ConfigProgram {
    /// Load balancer: port 5000 for the leader, port 5001 for the followers.
    Haproxy {
        /// The cluster that it is for.
        #[command(flatten)]
        cluster: ConfigCluster,
        /// What is in front of it and behind it.
        #[command(flatten)]
        options: ConfigHaproxy,
    },
    /// Connection pool in front of HAProxy or "bihactl proxy" on the same host, or on a member.
    Pgbouncer {
        /// The cluster that it is for.
        #[command(flatten)]
        cluster: ConfigCluster,
        /// Which PgBouncer it is for.
        #[command(flatten)]
        options: ConfigPgbouncer,
    },
    /// Virtual IP address on the leader, or on one of two balancers. The file is the same on every host.
    Keepalived {
        /// The cluster that it is for.
        #[command(flatten)]
        cluster: ConfigCluster,
        /// The address.
        #[command(flatten)]
        address: ConfigAddress,
        /// The hosts that share it.
        #[command(flatten)]
        balancers: ConfigBalancers,
    },
    /// Backups from a follower, WAL from the leader. The file remains valid after a failover.
    Barman {
        /// How to reach the cluster.
        #[command(flatten)]
        connect: Connect,
        /// Write the file for a Barman server at this site, whose backups come from a node of that site.
        #[arg(long, value_name = "NAME")]
        site: Option<String>,
    },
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
            ConfigProgram::Barman { connect, .. } => connect,
            ConfigProgram::Client(client) => &client.cluster.connect,
            ConfigProgram::Haproxy { cluster, .. }
            | ConfigProgram::Pgbouncer { cluster, .. }
            | ConfigProgram::Keepalived { cluster, .. }
            | ConfigProgram::Prometheus { cluster, .. } => &cluster.connect,
        }
    }
}

/// Prints the file. Nothing is printed if a member cannot be part of it.
pub fn run(args: &Generate) -> Result<()> {
    let text = match &args.program {
        ConfigProgram::Haproxy { cluster, options } => {
            haproxy::file(&members::read(cluster, Wanted::Servers)?, options)
        }
        ConfigProgram::Pgbouncer { cluster, options } => {
            pgbouncer::file(&members::read(cluster, Wanted::Servers)?, &options.with_local_version())?
        }
        ConfigProgram::Keepalived { cluster, address, balancers } => {
            let (cluster, programs) = (members::read(cluster, Wanted::Servers)?, Programs::here()?);
            match balancers.balancer {
                Some(balancer) => balancers::file(&cluster, address, balancer, balancers, &programs)?,
                None => keepalived::file(&cluster, address, &programs)?,
            }
        }
        ConfigProgram::Barman { connect, site } => barman::read(connect, site.as_deref())?,
        ConfigProgram::Client(client) => client::read(client)?,
        ConfigProgram::Prometheus { alerts: true, .. } => prometheus::ALERTS.to_owned(),
        ConfigProgram::Prometheus { cluster, .. } => prometheus::file(&members::read(cluster, Wanted::All)?),
    };
    ui::result(text.trim_end());
    Ok(())
}
