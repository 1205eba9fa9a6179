//! Reads the magic string, and finds the cluster that it names.

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Error, Result};
use biha_core::{Diagnostic, failure};
use biha_io::Magic;
use biha_io::secret_text::SecretText;
use clap::Args;

use crate::checks::is_loopback;
use crate::hint::{self, Placeholder};
use crate::local_server::LocalServer;
use crate::outcome::{Advice, failed, is_refusal, refused};
use crate::secret::{self, ConnectionString};
use crate::sql::{Client, Login, Parameters, SqlError, Variables, os_user, server_error};
use crate::{certs, files};

/// How a new node finds the cluster.
#[derive(Clone, Debug, Args)]
#[group(multiple = false)]
pub struct Source {
    /// Magic string printed by "bihactl init" or biha.get_magic_string(); "-" reads it from standard input.
    #[arg(short = 's', long, value_name = "STRING", value_parser = magic_string, help_heading = "Connection options")]
    pub magic_string: Option<SecretText>,
    /// File that contains the magic string.
    #[arg(short = 'f', long, value_name = "FILE", help_heading = "Connection options")]
    pub magic_file: Option<PathBuf>,
    /// Connection string of any member, for a user that may call biha.get_magic_string().
    #[arg(long, value_name = "CONNINFO", help_heading = "Connection options")]
    pub use_leader: Option<ConnectionString>,
}

impl Source {
    pub fn is_given(&self) -> bool {
        self.magic_string.is_some() || self.magic_file.is_some() || self.use_leader.is_some()
    }
}

/// The magic string as typed, or that on standard input. The list of processes shows what is typed to everybody, and a file
/// that one user has written may be closed to the one who runs the server.
fn magic_string(text: &str) -> Result<SecretText, Diagnostic> {
    if text != "-" {
        return Ok(secret::of_option(text, Placeholder::MagicString));
    }
    let bytes = files::read_small(std::io::stdin())
        .map_err(|error| failure!("could not read standard input: {error}"))?;
    let read = str::from_utf8(&bytes).map_err(|_| failure!("standard input is not in ASCII or UTF-8"))?;
    let line = read.lines().map(str::trim).rfind(|line| !line.is_empty());
    line.map(|line| line.to_owned().into())
        .ok_or_else(|| Diagnostic::new("there is no magic string on standard input"))
}

/// Reads the magic string from the option or the file, or asks a member for it.
pub fn read(source: &Source) -> Result<Magic> {
    match source {
        Source { magic_string: Some(text), .. } => Ok(Magic::decode(text.expose())?),
        Source { magic_file: Some(file), .. } => {
            let read = || files::read_small(File::open(file)?);
            let bytes = read().with_context(|| format!("could not read \"{}\"", file.display()))?;
            Magic::read(&bytes).with_context(|| format!("\"{}\"", file.display()))
        }
        Source { use_leader: Some(conninfo), .. } => {
            let defaults = Login {
                hosts: vec![("localhost".to_owned(), 5432)],
                user: os_user(),
                dbname: "biha_db".to_owned(),
                ..Login::default()
            };
            // PGPORT is the port of the new node, so only the variables for TLS apply.
            let row =
                Login::resolve(Parameters::parse(conninfo.expose())?, Variables::Protection, &defaults)?
                    .connect()?
                    .query_one("SELECT biha.get_magic_string()", &[]);
            Ok(Magic::decode(row.map_err(|e: SqlError| server_error(&e))?.get(0))?)
        }
        _ => Err(missing()),
    }
}

pub fn missing() -> Error {
    failed("one of --magic-string, --magic-file and --use-leader is needed")
        .hint("Only --convert-standby with --dry-run needs none of them.")
}

/// The members' login at the node that the magic string names. For a standby the server that it follows now is added,
/// because the string may be older than the last failover.
pub fn login(magic: &Magic, standby: Option<&LocalServer>) -> Login {
    let mut login = Login::of_member(vec![(magic.host.clone(), magic.port)], magic.password.clone());
    let followed = standby.map(followed_servers).unwrap_or_default();
    login.hosts.extend(followed.into_iter().filter(|host| *host != (magic.host.clone(), magic.port)));
    if magic.requires_encryption { login.requiring_encryption() } else { login }
}

/// The hosts and ports in a standby's `primary_conninfo`. Its user and password may be for replication alone.
pub fn followed_servers(standby: &LocalServer) -> Vec<(String, u16)> {
    let conninfo = standby.setting("primary_conninfo").unwrap_or_default();
    servers_in(&conninfo).unwrap_or_default()
}

/// The other parameters are ignored, because a WAL receiver supports some that bihactl refuses.
fn servers_in(conninfo: &str) -> Result<Vec<(String, u16)>> {
    let (all, mut addresses) = (Parameters::parse(conninfo)?, Parameters::default());
    for keyword in ["host", "hostaddr", "port", "service"] {
        if let Some(value) = all.get(keyword) {
            addresses.set_default(keyword, value);
        }
    }
    Ok(Login::resolve(addresses, Variables::Ignored, &Login::default())?.hosts)
}

fn query_command() -> hint::CommandLine {
    let psql = hint::client("psql", Placeholder::Host, Placeholder::Port).database("biha_db");
    psql.option("-Atc", "SELECT biha.get_magic_string()")
}

/// Refuses a string from before a rotation of the certificate authority, with which the members would not accept the new node.
pub fn check_authority(leader: &mut Client, magic: &Magic) -> Result<()> {
    let query = "SELECT pg_read_binary_file('pg_biha/ca.crt', 0, 1000000, true) \
                 WHERE current_setting('biha.use_ssl', true) = 'on'";
    let current: Option<Vec<u8>> = leader.query_opt(query, &[])?.and_then(|row| row.get(0));
    match current.is_some_and(|pem| {
        certs::are_outdated(&magic.ca_certificate, &String::from_utf8_lossy(&pem), magic.cluster)
    }) {
        true => Err(refused("the magic string has a certificate authority that was replaced")
            .hint(format!("Get a new string from any running member: {}", query_command()))),
        false => Ok(()),
    }
}

/// Adds a hint to an error, because the magic string names only one node, and any other member can give a new string.
pub fn explain(error: Error, magic: &Magic) -> Error {
    if is_refusal(&error) || crate::interrupt::requested() {
        return error;
    }
    if is_loopback(&magic.host) {
        return refused(format!("{error:#}")).hint(format!(
            "The magic string points to \"{}\", port {}, which only that node's own machine reaches. To add a node on another machine, \
             set biha.host in that node's postgresql.biha.conf to an address of its machine, restart that node, and get a new string. \
             On the same machine, check that the node runs, or get a new string from any running member: {}",
            magic.host,
            magic.port,
            query_command()
        ));
    }
    let encryption = if magic.requires_encryption { ", or encryption was turned off" } else { "" };
    refused(format!("{error:#}")).hint(format!(
        "The magic string points to \"{}\", port {}. If that node is gone or has \
         moved, or the password was rotated{encryption}, get a new string from any running member: {}",
        magic.host,
        magic.port,
        query_command()
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_followed_servers_do_not_depend_on_the_protection() {
        let servers =
            super::servers_in("host=db1,db2 port=5439 gssencmode=require require_auth=gss").unwrap();
        assert_eq!(servers, [("db1".to_owned(), 5439), ("db2".to_owned(), 5439)]);
    }
}
