//! The servers of the site that a standby follows.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use biha_core::{Lsn, Mode};

use crate::host::datadir::DataDir;
use crate::node_files::NodeFiles;
use crate::ops::setup::removal;
use crate::outcome::{Advice, refused};
use crate::sql::{Client, Login, NoAnswer, Parameters, Variables, os_user};

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// A member of a biha cluster can be elected at any time, unless the cluster is in service mode. Every role can run this query.
const STATE: &str = "\
SELECT pg_is_in_recovery(), current_setting('biha.service_mode', true) = 'off',
       (CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()) ELSE pg_current_wal_flush_lsn() END)::text,
       (SELECT system_identifier::text FROM pg_control_system())";

/// A connection string that lists the source's hosts.
#[derive(Clone)]
pub struct Source {
    parameters: Parameters,
    login: Login,
}

impl Source {
    pub fn parse(conninfo: &str) -> Result<Source> {
        let mut parameters = Parameters::parse(conninfo)?;
        parameters.set_default("target_session_attrs", "primary");
        // The default is the copy's cluster_name, under which the standby could confirm the source's commits.
        parameters.set_default("application_name", "bihactl_follow");
        // Otherwise the standby would take its port from PGPORT, which names the local server.
        if parameters.get("service").is_none() {
            parameters.set_default("port", "5432");
        }
        let defaults = Login::of_user(os_user());
        let mut login = Login::resolve(parameters.clone(), Variables::Ignored, &defaults)?;
        if ["host", "hostaddr", "service"].iter().all(|name| parameters.get(name).is_none()) {
            return Err(refused("the connection string of the source has no host")
                .hint("Write it as 'host=db1,db2,db3 user=replicator'."));
        }
        // pg_basebackup can write this name, which is that of no database.
        if login.dbname == "replication" {
            login.dbname = defaults.dbname;
        }
        Ok(Source { parameters, login })
    }

    /// The source of a standby with this `primary_conninfo`.
    pub fn of_standby(primary_conninfo: &str) -> Result<Option<Source>> {
        Some(primary_conninfo).filter(|text| !text.is_empty()).map(Source::parse).transpose()
    }

    pub fn hosts(&self) -> Vec<(String, u16)> {
        self.login.hosts.clone()
    }

    pub fn primary_conninfo(&self) -> String {
        self.parameters.to_conninfo()
    }

    /// The same hosts, of which none needs to be a primary.
    pub fn conninfo_of_any_host(&self) -> String {
        let mut parameters = self.parameters.clone();
        parameters.set("target_session_attrs", "any");
        parameters.to_conninfo()
    }

    /// A session on the host that accepts writes, or else on any host.
    pub fn connect(&self) -> Result<Client> {
        let hosts = Host::ask_all(Some(self), &self.login.hosts);
        let primary = hosts.iter().find(|host| matches!(host.state, State::Primary(_)));
        primary.map_or(self.login.clone(), |host| self.login.at(&host.name, host.port)).connect()
    }
}

/// What a host of the source is now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It has flushed WAL up to this position.
    Primary(Lsn),
    /// It has WAL up to this position, and only an operator promotes it.
    Standby(Lsn),
    /// It is a member of a cluster that elects its leader.
    Electable,
    /// It is a member in service mode, which has WAL up to this position.
    InServiceMode(Lsn),
    /// A server runs, and refuses the login or the query.
    Closed,
    Silent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub port: u16,
    pub state: State,
    pub system_identifier: Option<u64>,
}

impl Host {
    pub fn address(&self) -> String {
        format!("{}:{}", self.name, self.port)
    }

    /// The hosts of the connection string, and the data nodes of the cluster from which the standby was copied. A demoted member is among
    /// those nodes itself.
    pub fn known(source: Option<&Source>, dir: &DataDir, own_port: u16) -> Vec<(String, u16)> {
        let files = removal::kept_files(dir).and_then(|kept| NodeFiles::read(&kept));
        let members = files.into_iter().flat_map(|files| files.config.members.into_values());
        let members =
            members.filter(|member| member.mode == Mode::Regular).map(|member| (member.host, member.port));
        let is_own = |(host, port): &(String, u16)| *port == own_port && is_this_machine(host, *port);
        let listed = source.iter().flat_map(|source| source.login.hosts.clone());
        Vec::from_iter(listed.chain(members).filter(|address| !is_own(address)).collect::<BTreeSet<_>>())
    }

    /// Asks all hosts at the same time.
    pub fn ask_all(source: Option<&Source>, addresses: &[(String, u16)]) -> Vec<Host> {
        let login = source.map_or_else(|| Login::of_user(os_user()), |source| source.login.clone());
        thread::scope(|scope| {
            let login = &login;
            let threads = Vec::from_iter(
                addresses.iter().map(|(name, port)| scope.spawn(move || Host::ask(login, name, *port))),
            );
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    fn ask(login: &Login, name: &str, port: u16) -> Host {
        let (state, system_identifier) = match login.at(name, port).connect_within(QUERY_TIMEOUT) {
            Ok(mut client) => query_state(&mut client).unwrap_or((State::Closed, None)),
            Err(error) if NoAnswer::refusals(&error).is_empty() => (State::Silent, None),
            Err(_) => (State::Closed, None),
        };
        Host { name: name.to_owned(), port, state, system_identifier }
    }
}

/// The kernel reaches its own address from that address. Binding to it is no test, because `ip_nonlocal_bind` allows any address.
fn is_this_machine(host: &str, port: u16) -> bool {
    let is_own = |address: SocketAddr| {
        let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let route = UdpSocket::bind(any)
            .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
        route.is_ok_and(|own| own.ip() == address.ip())
    };
    (host, port).to_socket_addrs().is_ok_and(|mut addresses| addresses.any(is_own))
}

fn query_state(client: &mut Client) -> Result<(State, Option<u64>)> {
    client.set_timeout(QUERY_TIMEOUT)?;
    let row = client.query_one(STATE, &[])?;
    let end = row.try_get::<_, &str>(2)?.parse()?;
    let state = match (row.get(0), row.get(1)) {
        (false, _) => State::Primary(end),
        (true, Some(true)) => State::Electable,
        (true, Some(false)) => State::InServiceMode(end),
        (true, None) => State::Standby(end),
    };
    Ok((state, row.get::<_, &str>(3).parse::<i64>().ok().map(i64::cast_unsigned)))
}
