//! `bihactl generate client`: how an application connects to this cluster with its driver.

mod quote;
mod text;

use anyhow::Result;
use biha_core::{Diagnostic, failure};
use biha_io::ListenAddress;
use clap::{Args, ValueEnum};

use self::text::{Route, Server, Target};
use super::members::{self, ConfigCluster, Wanted};
use crate::checks::Findings;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, server_error};

/// PostgreSQL truncates longer names (NAMEDATALEN - 1).
const MAX_NAME_BYTES: usize = 63;

/// Which client is configured.
#[derive(Debug, Args)]
pub struct ConfigClient {
    /// The application's driver or framework.
    #[arg(long, value_name = "NAME", ignore_case = true)]
    driver: Driver,
    /// The application's database [default: the only one besides postgres and biha_db, or postgres].
    #[arg(long, value_name = "NAME", value_parser = name)]
    database: Option<String>,
    /// The role as which the application logs in [default: the owner of the database].
    #[arg(long, value_name = "NAME", value_parser = name)]
    role: Option<String>,
    /// Connect through bihactl proxy or HAProxy at this address [default: 127.0.0.1:5000, if the driver needs a proxy].
    #[arg(long, value_name = "HOST:PORT", value_parser = proxy)]
    proxy: Option<Server>,
    /// The cluster that it is for.
    #[command(flatten)]
    pub cluster: ConfigCluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Driver {
    Psycopg,
    Sqlalchemy,
    Django,
    Asyncpg,
    NodePostgres,
    #[value(name = "postgres.js")]
    PostgresJs,
    Rails,
    Pgx,
    Jdbc,
}

impl Driver {
    /// Whether a list of hosts fails with this driver in some kind of failover. docs/configure/drivers.md gives the reasons.
    fn needs_proxy(self) -> bool {
        match self {
            Driver::Asyncpg | Driver::NodePostgres | Driver::PostgresJs | Driver::Rails => true,
            Driver::Psycopg | Driver::Sqlalchemy | Driver::Django | Driver::Pgx | Driver::Jdbc => false,
        }
    }
}

fn name(text: &str) -> Result<String, Diagnostic> {
    match text.len() {
        1..=MAX_NAME_BYTES => Ok(text.to_owned()),
        _ => Err(failure!("a name has 1 to {MAX_NAME_BYTES} bytes")),
    }
}

fn proxy(text: &str) -> Result<Server, Diagnostic> {
    let invalid = |why| format!("it {why}; write a host and a port, as in proxy1:5000 or [::1]:5000");
    let ListenAddress { host, port } = text.parse().map_err(invalid)?;
    let host = host.filter(|host| members::is_plain(host));
    Ok(Server { host: host.ok_or_else(|| invalid("has neither an address nor a host name"))?, port })
}

/// Reads what the driver needs to know of the cluster, and gives the text.
pub fn read(args: &ConfigClient) -> Result<String> {
    let (_, mut client, view) = members::connect_to_server(&args.cluster.connect)?;
    let mut findings = Findings::default();
    let database = match &args.database {
        Some(database) => database.clone(),
        None => only_database(members::application_databases(&mut client)?)?,
    };
    let role = read_role(&mut client, &mut findings, &database, args.role.as_deref())?;
    let tls = client.query_one("SELECT current_setting('ssl')::bool", &[]);
    let tls = tls.map_err(|e| server_error(&e))?.try_get(0)?;
    let route = match &args.proxy {
        Some(proxy) => Route::Direct(vec![proxy.clone()]),
        None if args.driver.needs_proxy() => {
            Route::LocalProxy(members::read(&args.cluster, Wanted::Servers)?.members)
        }
        // A member that cannot lead now is listed too, because applications keep the text for long.
        None => {
            let servers: Vec<_> = view.nodes.iter().filter(|node| !node.is_referee()).collect();
            servers.iter().for_each(|node| members::check_host(&mut findings, node));
            Route::Direct(
                servers.iter().map(|node| Server { host: node.host.clone(), port: node.port }).collect(),
            )
        }
    };
    findings.report()?;
    Ok(text::of(args.driver, &Target { route, database, role, tls }))
}

fn only_database(databases: Vec<String>) -> Result<String> {
    match databases.as_slice() {
        [] => Ok("postgres".to_owned()),
        [only] => Ok(only.clone()),
        [first, second, ..] => Err(refused(format!(
            "the cluster has {} application databases, such as {first:?} and {second:?}",
            databases.len()
        ))
        .hint("Choose one with --database NAME.")),
    }
}

/// The wanted role, or else the database's owner. A missing role or database is only a warning, as it may be created later.
fn read_role(
    client: &mut Client,
    findings: &mut Findings,
    database: &str,
    wanted: Option<&str>,
) -> Result<String> {
    let mut query = |sql, name: &str| client.query_opt(sql, &[&name]).map_err(|e| server_error(&e));
    let owner =
        query("SELECT pg_get_userbyid(datdba)::text FROM pg_database WHERE datname = $1::text", database)?;
    let missing = format!("database {database:?} does not exist");
    let role: String = match (wanted, owner) {
        (None, Some(owner)) => owner.try_get(0)?,
        (None, None) => {
            let hint = "Correct --database. For a database that will be created later, add --role NAME.";
            return Err(refused(missing.to_string()).hint(hint.to_string()));
        }
        (Some(role), Some(_)) => role.to_owned(),
        (Some(role), None) => {
            findings.warn(missing, "Create it, or correct --database.");
            role.to_owned()
        }
    };
    let can_log_in = query("SELECT rolcanlogin FROM pg_roles WHERE rolname = $1::text", &role)?;
    match can_log_in.map(|row| row.try_get(0)).transpose()? {
        Some(true) => {}
        Some(false) => {
            findings.warn(format!("role {role:?} cannot log in"), "Choose another one with --role NAME.")
        }
        None => findings.warn(format!("role {role:?} does not exist"), "Create it, or correct --role."),
    }
    Ok(role)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_one_host_with_a_port() {
        assert_eq!(proxy("[::1]:6000"), Ok(Server { host: "::1".into(), port: 6000 }));
        for text in ["", "a", "a:0", "a:65536", "*:5000", "::1:5000", "a,b:5000", "a\"b:5000", "a?b:5000"] {
            assert!(proxy(text).is_err(), "{text}");
        }
    }

    #[test]
    fn names_are_limited_in_bytes() {
        assert!(name(&"x".repeat(63)).is_ok());
        assert!(name("").is_err() && name(&"ä".repeat(32)).is_err());
    }
}
