//! The options that several of these commands share. Their doc comments are the help texts.

use std::path::PathBuf;

use biha_core::{Diagnostic, Lsn, Timeline, failure};
use biha_io::ListenAddress;
use biha_io::secret_text::SecretText;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::without_effect::WithoutEffect;
use crate::local_server::debian;
use crate::plan::NodeSpec;
use crate::secret;
use crate::settings::Wanted;
use crate::steps::inherited::Successor;
use crate::wal::target::{self, Point, Target};
use crate::{parse, report};

/// Where this node is and how it is reached.
#[derive(Clone, Debug, Args)]
pub struct NodeOptions {
    /// Data directory [default on Debian and Ubuntu: that of the cluster to which psql connects].
    #[arg(
        short = 'D',
        long,
        env = "PGDATA",
        value_name = "DIR",
        default_value = debian::usual_pgdata(),
        hide_default_value = true,
        required = debian::usual_pgdata().is_none(),
        help_heading = "Node options"
    )]
    pub pgdata: PathBuf,
    /// Host name or address at which the other nodes and the clients reach this node.
    #[arg(long, value_name = "HOST", value_parser = host, help_heading = "Node options")]
    pub host: String,
    /// PostgreSQL port [default: that of the existing server, otherwise $PGPORT or 5432].
    #[arg(short = 'p', long, value_parser = clap::value_parser!(u16).range(1..), help_heading = "Node options")]
    pub port: Option<u16>,
    /// Port of biha's control channel [default: the PostgreSQL port + 1].
    #[arg(short = 'P', long, value_parser = clap::value_parser!(u16).range(1..), help_heading = "Node options")]
    pub biha_port: Option<u16>,
    /// Addresses on which PostgreSQL and the control channel listen (listen_addresses) [default: all; a converted server keeps its own, and a copy of a server with fewer gets localhost, both with --host].
    #[arg(long, value_name = "LIST", help_heading = "Node options")]
    pub listen_addresses: Option<String>,
    /// Serve health checks and metrics over HTTP at this address, such as 10.0.0.1:8008 or *:8008 [default: off; an
    /// added node uses the leader's value if the leader listens on all addresses].
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = http_listen, help_heading = "Node options")]
    pub http_listen: Option<ListenAddress>,
    /// Directory of PostgreSQL's programs [default: found through PATH, pg_config or the standard locations].
    #[arg(long, value_name = "DIR", help_heading = "Server options")]
    pub bindir: Option<PathBuf>,
    /// Path of postgresql.conf, if it is outside the data directory.
    #[arg(long, value_name = "FILE", help_heading = "Server options")]
    pub config_file: Option<PathBuf>,
    /// Delay in ms before this node starts an election; among equal candidates the lowest value wins. -1 means no
    /// delay.
    #[arg(
        long,
        value_name = "MS",
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(-1..=60_000),
        help_heading = "Node options"
    )]
    pub priority: Option<i32>,
    /// Site of this node, such as a data center. A failover prefers nodes at the leader's site.
    #[arg(long, value_name = "NAME", value_parser = parse::site, help_heading = "Node options")]
    pub site: Option<String>,
    /// Start the server at the end, and wait until the node has a role.
    #[arg(long, help_heading = "Server options")]
    pub start: bool,
    /// Log file of a server started by this command [default: DIR.log beside the data directory].
    #[arg(short = 'l', long, value_name = "FILE", help_heading = "Server options")]
    pub log: Option<PathBuf>,
    /// Timeout in seconds without progress, while another node joins, and while the server starts and takes its role.
    #[arg(short = 't', long, value_name = "SECONDS", default_value_t = 60, help_heading = "Server options")]
    pub timeout: u64,
    /// Check the prerequisites and show the planned steps, but change nothing.
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// How to print the result.
    #[command(flatten)]
    pub format: report::Format,
    /// Accepted for scripts that were written for BiHA.
    #[command(flatten)]
    pub without_effect: WithoutEffect,
    /// The node is created by "bihactl run", which continues automatically, so no next steps are printed.
    #[arg(skip)]
    pub by_run: bool,
    /// A port on which Patroni listens until the conversion stops it.
    #[arg(skip)]
    pub inherited_http_port: Option<u16>,
}

impl NodeOptions {
    /// What the options ask of postgresql.biha.conf.
    pub fn wanted_settings<'a>(&'a self, node: &'a NodeSpec) -> Wanted<'a> {
        Wanted {
            id: node.id,
            host: &node.host,
            port: node.port,
            biha_port: node.biha_port,
            listen_addresses: self.listen_addresses.as_deref().unwrap_or("*"),
            http_listen: self.http_listen.as_ref(),
            nquorum: None,
            site: self.site.as_deref(),
        }
    }

    /// The address for HTTP, if it must be free now.
    pub fn new_http_listen(&self) -> Option<&ListenAddress> {
        self.http_listen.as_ref().filter(|address| Some(address.port) != self.inherited_http_port)
    }

    /// The node as the successor of a restored or cloned one.
    pub fn successor(&self) -> Successor {
        Successor::FirstNode { has_site: self.site.is_some(), has_http_listen: self.http_listen.is_some() }
    }

    /// Port of the server: as typed, or that of the existing server. `PGPORT` is for a new one only: it tells to which
    /// server the operator connects otherwise.
    pub fn server_port(&self, existing: Option<u16>) -> anyhow::Result<u16> {
        let port = match self.port.or(existing) {
            Some(port) => port,
            None => match std::env::var("PGPORT") {
                Ok(port) if !port.is_empty() => match port.trim().parse() {
                    Ok(port) if port > 0 => port,
                    _ => anyhow::bail!("PGPORT is \"{port}\", which is not a port: unset it, or use --port"),
                },
                _ => 5432,
            },
        };
        if existing != Some(port) {
            debian::warn_if_taken_at_boot(port);
        }
        Ok(port)
    }
}

/// A backup, and up to when the archive's WAL is applied to it.
#[derive(Clone, Debug, Default, Args)]
pub struct Recovery {
    /// The backup.
    #[command(flatten)]
    pub backup: Backup,
    /// With --from-backup: recover to this time, such as '2026-12-23 23:06:14+00' [default: the end of the WAL].
    #[arg(
        long,
        value_name = "TIME",
        requires = "from_backup",
        group = "target",
        value_parser = target::parse_time,
        help_heading = "Backup options"
    )]
    pub target_time: Option<String>,
    /// With --from-backup: recover to this WAL position.
    #[arg(
        long,
        value_name = "LSN",
        requires = "from_backup",
        group = "target",
        help_heading = "Backup options"
    )]
    pub target_lsn: Option<Lsn>,
    /// With --from-backup: recover to the end of this transaction.
    #[arg(long, value_name = "XID", requires = "from_backup", group = "target", value_parser = clap::value_parser!(u64).range(3..), help_heading = "Backup options")]
    pub target_xid: Option<u64>,
    /// With --from-backup: recover to this restore point of pg_create_restore_point().
    #[arg(long, value_name = "NAME", requires = "from_backup", group = "target", value_parser = NonEmptyStringValueParser::new(), help_heading = "Backup options")]
    pub target_name: Option<String>,
    /// Stop just before the target time, LSN or transaction, and not just after it.
    #[arg(long, requires = "target", conflicts_with = "target_name", help_heading = "Backup options")]
    pub target_exclusive: bool,
    /// With --from-backup: follow this timeline [default: the one that was current at the target time, or the newest].
    #[arg(long, value_name = "N", requires = "from_backup", value_parser = clap::value_parser!(u32).range(1..), help_heading = "Backup options")]
    pub target_timeline: Option<Timeline>,
    /// Do not ask for confirmation, even if WAL is missing.
    #[arg(short = 'y', long, help_heading = "Backup options")]
    pub yes: bool,
}

impl Recovery {
    /// `None` stands for the end of the WAL.
    pub fn target(&self) -> Option<Target> {
        let point = (self.target_time.clone().map(Point::Time))
            .or(self.target_lsn.map(Point::Lsn))
            .or(self.target_xid.map(Point::Xid))
            .or(self.target_name.clone().map(Point::Name))?;
        Some(Target { point, is_exclusive: self.target_exclusive })
    }
}

/// A backup, whatever tool has made it.
#[derive(Clone, Debug, Default, Args)]
pub struct Backup {
    /// Start from a backup: a shell command that restores it into the directory %d. %t stands for the recovery target.
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, help_heading = "Backup options")]
    pub from_backup: Option<SecretText>,
    /// With --from-backup: command that fetches a WAL file %f from the archive to %p [default: the restored server's
    /// restore_command].
    #[arg(long, value_name = "COMMAND", value_parser = secret::command, requires = "from_backup", help_heading = "Backup options")]
    pub restore_command: Option<SecretText>,
}

fn http_listen(text: &str) -> Result<ListenAddress, Diagnostic> {
    text.parse().map_err(|why| failure!("it {why}. {}", ListenAddress::EXAMPLES))
}

fn host(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(biha_core::bare_host(text).to_owned())
}
