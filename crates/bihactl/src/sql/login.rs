//! Hosts, user and password of connections.

use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Context, Error, Result, bail};
use biha_io::passfile;
use biha_pgdata::paths;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode};
use tokio_postgres::error::DbError;
use tokio_postgres::error::SqlState;

use super::scram_only::NotScram;
use super::tls::{self, Tls, TlsOptions};
use super::{Client, Parameters, SqlError, Variables};
use crate::files;

/// The user as which the members connect to each other. Every member has the password.
pub const MEMBER_USER: &str = biha_io::passfile::MEMBER_ROLE;

const DEFAULT_PORT: u16 = 5432;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an idle connection shows that it is alive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout of a login: the lookup of the name, the connection, and the password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long sent data may stay unconfirmed. After that the server counts as frozen or unreachable.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a server rejects a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It asks for a password, and there is none.
    NoPassword,
    /// It has checked the password, and has another one.
    WrongPassword,
    /// The user or the machine is not allowed, or the connection cannot be protected as required.
    NotAllowed,
    /// It is a standby that replays WAL, and takes no sessions yet.
    ClosedStandby,
    /// It is starting or shutting down.
    NotAccepting,
    /// All of its connection slots are in use.
    TooManyConnections,
    /// The session has failed to start for another reason, such as a missing library.
    SessionFailed,
}

impl Refusal {
    /// Whether the server runs, and does not let this user in.
    pub fn is_denial(&self) -> bool {
        matches!(self, Refusal::NoPassword | Refusal::WrongPassword | Refusal::NotAllowed)
    }

    fn of(error: &SqlError) -> Option<Refusal> {
        let Some(db) = error.as_db_error() else {
            let cause = std::error::Error::source(error)?;
            return match cause.downcast_ref::<io::Error>() {
                Some(error) if error.get_ref().is_some_and(|inner| inner.is::<NotScram>()) => {
                    Some(Refusal::NotAllowed)
                }
                Some(_) => tls::is_tls_error(cause).then_some(Refusal::NotAllowed),
                // The client library has no type for this, only its message.
                None if cause.to_string() == "password missing" => Some(Refusal::NoPassword),
                // The server lacks TLS, channel binding or a supported authentication method.
                None => Some(Refusal::NotAllowed),
            };
        };
        match db.code() {
            code if *code == SqlState::INVALID_PASSWORD => Some(Refusal::WrongPassword),
            code if code.code().starts_with("28") || *code == SqlState::INSUFFICIENT_PRIVILEGE => {
                Some(Refusal::NotAllowed)
            }
            // A server that starts or stops has the same code, and gives no details (backend_startup.c).
            code if *code == SqlState::CANNOT_CONNECT_NOW && db.detail().is_some() => {
                Some(Refusal::ClosedStandby)
            }
            code if *code == SqlState::CANNOT_CONNECT_NOW => Some(Refusal::NotAccepting),
            code if *code == SqlState::TOO_MANY_CONNECTIONS => Some(Refusal::TooManyConnections),
            _ => Some(Refusal::SessionFailed),
        }
    }
}

/// What is said of a standby that has all WAL and accepts no connections (`ProcArrayApplyRecoveryInfo` in procarray.c).
pub const CLOSED_STANDBY: &str = "It runs, votes and can lead, but accepts no connections: a transaction with more than 64 \
subtransactions is open on the leader. See its log for details.";

/// No server of a login has answered.
#[derive(Debug)]
pub struct NoAnswer {
    /// Why, for each of them.
    text: String,
    /// The same without the servers' details and hints.
    summary: String,
    refusals: Vec<Refusal>,
}

impl NoAnswer {
    /// Joins what went wrong at several servers.
    pub fn join(errors: &[Error]) -> NoAnswer {
        let texts: Vec<_> = errors.iter().map(|error| format!("{error:#}")).collect();
        let refusals = errors.iter().flat_map(NoAnswer::refusals).copied().collect();
        let summaries: Vec<_> = errors.iter().map(NoAnswer::summary).collect();
        NoAnswer { text: texts.join("\n"), summary: summaries.join("\n"), refusals }
    }

    /// The message of any error, without details and hints.
    pub fn summary(error: &Error) -> String {
        match error.downcast_ref::<NoAnswer>() {
            Some(failed) => failed.summary.clone(),
            None => crate::outcome::diagnostic(error).message,
        }
    }

    /// Why servers rejected the user, if that is what went wrong.
    pub fn refusals(error: &Error) -> &[Refusal] {
        error.downcast_ref::<NoAnswer>().map_or(&[], |failed| &failed.refusals)
    }
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for NoAnswer {}

/// Hosts, user, database and password of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Login {
    /// Hosts or socket directories with ports, tried in order.
    pub hosts: Vec<(String, u16)>,
    pub user: String,
    pub dbname: String,
    /// The password; if it is missing, the password file is used.
    pub password: Option<String>,
    pub options: Options,
}

/// What a login takes from libpq's other parameters. It applies to every member that is reached with the login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    tls: TlsOptions,
    passfile: Option<PathBuf>,
    /// A member's data directory. The members' password is read there for each connection, because it may have been rotated.
    pub member_directory: Option<PathBuf>,
    /// The host of the member that `-D` names. It is tried if pg_hba.conf refuses the login on that member's socket.
    pub local_host: Option<String>,
    /// The hosts and ports for which `hostaddr` replaces the lookup of the name.
    addresses: Vec<((String, u16), IpAddr)>,
}

impl Login {
    /// A login to the database "postgres" of a server whose address is not known yet.
    pub fn of_user(user: String) -> Login {
        Login { user, dbname: "postgres".to_owned(), ..Login::default() }
    }

    /// The members' login at these servers.
    pub fn of_member(hosts: Vec<(String, u16)>, password: String) -> Login {
        let (user, dbname) = (MEMBER_USER.to_owned(), "biha_db".to_owned());
        Login { hosts, user, dbname, password: Some(password), ..Login::default() }
    }

    /// This login with TLS wherever a server offers it.
    pub fn preferring_tls(mut self) -> Login {
        self.options.tls = TlsOptions::preferred();
        self
    }

    /// This login as the members of a cluster make it that requires encryption.
    pub fn requiring_encryption(mut self) -> Login {
        self.options.tls = TlsOptions::verified_by_password();
        self
    }

    /// This login, if it is the members', for a server that may run without biha, and therefore without TLS.
    pub fn accepting_plain_member(&self) -> Login {
        match self.user == MEMBER_USER && self.options.tls == TlsOptions::verified_by_password() {
            true => self.clone().preferring_tls(),
            false => self.clone(),
        }
    }

    /// The login of another role at the same servers. That role may be admitted without a password, and so without channel binding.
    pub fn for_user(&self, user: String) -> Login {
        Login { user, password: None, ..self.accepting_plain_member() }
    }

    /// Does it refuse a server that it cannot verify by channel binding?
    pub fn requires_encryption(&self) -> bool {
        self.options.tls.requires_channel_binding
    }

    /// Reads a connection string. What it leaves out comes from `defaults`.
    pub fn parse(conninfo: &str, defaults: &Login) -> Result<Login> {
        Login::resolve(Parameters::parse(conninfo)?, Variables::Ignored, defaults)
    }

    /// The login with these parameters. What they leave out comes from the service file, the environment and `defaults`, in that order.
    pub fn resolve(parameters: Parameters, variables: Variables, defaults: &Login) -> Result<Login> {
        let parameters = parameters.complete(variables)?;
        let hosts = hosts(&parameters, &defaults.hosts)?;
        let user = parameters.get("user").unwrap_or(&defaults.user).to_owned();
        let default_password = defaults.password.clone().filter(|_| user == defaults.user);
        let tls = match variables == Variables::Ignored && !parameters.has_protection() {
            true => defaults.options.tls.clone(),
            false => TlsOptions::new(&parameters)?,
        };
        Ok(Login {
            options: Options {
                tls,
                passfile: parameters.get("passfile").map(PathBuf::from),
                member_directory: defaults
                    .options
                    .member_directory
                    .clone()
                    .filter(|_| parameters.get("password").is_none()),
                local_host: defaults.options.local_host.clone().filter(|_| hosts == defaults.hosts),
                addresses: addresses(&parameters, &hosts)?,
            },
            dbname: parameters.get("dbname").unwrap_or(&defaults.dbname).to_owned(),
            password: parameters.get("password").map(str::to_owned).or(default_password),
            hosts,
            user,
        })
    }

    /// The same user at another server.
    pub fn at(&self, host: &str, port: u16) -> Login {
        Login { hosts: vec![(host.to_owned(), port)], ..self.clone() }
    }

    /// Connects to the first host that answers.
    pub fn connect(&self) -> Result<Client> {
        self.connect_within(LOGIN_TIMEOUT)
    }

    /// Like [`Login::connect`], but no host may take longer than `timeout`.
    pub fn connect_within(&self, timeout: Duration) -> Result<Client> {
        let mut failures = Vec::new();
        for (host, port) in &self.hosts {
            let failure = |why: &str, report: Option<&DbError>, refusal: Option<Refusal>| -> Error {
                let prefix = format!(
                    "could not connect to database \"{}\" as \"{}\" at {host}:{port}",
                    self.dbname, self.user
                );
                NoAnswer {
                    text: format!("{prefix}: {why}"),
                    summary: format!("{prefix}: {}", report.map_or(why, DbError::message)),
                    refusals: refusal.into_iter().collect(),
                }
                .into()
            };
            let attempts = match self.user == MEMBER_USER {
                true => Tls::attempts_of_member(&self.options.tls, host),
                false => Tls::attempts(&self.options.tls, host),
            };
            match attempts.map(|all| self.connect_to(host, *port, all, timeout)) {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(errors)) if matches!(errors.last(), Some(SqlError::Interrupted)) => {
                    bail!("interrupted")
                }
                Ok(Err(errors)) => {
                    failures.extend(
                        errors.iter().map(|e| failure(&with_causes(e), e.as_db_error(), Refusal::of(e))),
                    );
                    if let Some(over_network) = self.in_place_of_socket(host, *port, &errors) {
                        match over_network.connect_within(timeout) {
                            Ok(client) => return Ok(client),
                            Err(error) => failures.push(error),
                        }
                    }
                }
                Err(error) => failures.push(failure(&format!("{error:#}"), None, Some(Refusal::NotAllowed))),
            }
        }
        failures.dedup_by_key(|failure| failure.to_string());
        Err(NoAnswer::join(&failures).into())
    }

    /// The login at the local member's address, if its socket has no rule for this login.
    fn in_place_of_socket(&self, host: &str, port: u16, errors: &[SqlError]) -> Option<Login> {
        let is_socket = host.starts_with(['/', '@']);
        let lacks_rule = errors.last()?.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
        let address = self.options.local_host.as_deref().filter(|_| is_socket && lacks_rule)?;
        // In a copy of a data directory, the address is that of the original.
        let is_this_machine = UdpSocket::bind((address, 0)).is_ok();
        is_this_machine.then(|| self.at(address, port))
    }

    /// Makes the attempts at one server until one succeeds or the next would be pointless.
    fn connect_to(
        &self,
        host: &str,
        port: u16,
        attempts: Vec<Tls>,
        timeout: Duration,
    ) -> Result<Client, Vec<SqlError>> {
        let config = self.config(host, port);
        let mut errors = Vec::new();
        for tls in attempts {
            let error = match Client::connect(config.clone(), tls.clone(), timeout) {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            // pg_hba.conf may have another rule for the other kind of connection.
            let tries_next = match (&error, error.code()) {
                (SqlError::Silent(_) | SqlError::Interrupted, _) => false,
                (_, code) if tls.has_started() => code.is_none_or(|code| code.code().starts_with("28")),
                // A member's first attempt is only for TLS, and the library has no type for a server that declines it.
                (_, None) if tls.requires_scram && self.options.tls.mode == tls::SslMode::Prefer => {
                    tls.negotiation == SslMode::Require && Refusal::of(&error).is_some()
                }
                (_, code) => {
                    tls.negotiation == SslMode::Disable
                        && code == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                }
            };
            // That the server has no TLS to fall back on is not the reason for the failure.
            let lacks_tls = !tls.has_started() && tls.negotiation == SslMode::Require;
            if errors.is_empty() || !lacks_tls || matches!(error, SqlError::Interrupted) {
                errors.push(error);
            }
            if !tries_next {
                break;
            }
        }
        Err(errors)
    }

    fn config(&self, host: &str, port: u16) -> Config {
        let mut config = Config::new();
        config.host(host).port(port).user(&self.user).dbname(&self.dbname).application_name("bihactl");
        config.connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(TCP_TIMEOUT);
        // Firewalls forget connections that are idle.
        config
            .keepalives_idle(KEEPALIVE_INTERVAL)
            .keepalives_interval(KEEPALIVE_INTERVAL)
            .keepalives_retries(3);
        if let Some((_, address)) = self.options.addresses.iter().find(|(at, _)| at.0 == host && at.1 == port)
        {
            config.hostaddr(*address);
        }
        // A Unix socket has no TLS. For the members' role its owner is known from postmaster.pid.
        let is_members_socket = self.user == MEMBER_USER && host.starts_with('/');
        if self.options.tls.requires_channel_binding && !is_members_socket {
            config.channel_binding(ChannelBinding::Require);
        }
        let password = self.accepted_password(host, port).or_else(|| self.password.clone());
        if let Some(password) = password.or_else(|| self.saved_password(host, port)) {
            config.password(password);
        }
        config
    }

    /// A running member notes which password each server accepts. Otherwise only `pgpass` may be current.
    fn accepted_password(&self, host: &str, port: u16) -> Option<String> {
        let pgdata = self.options.member_directory.as_ref().filter(|_| self.user == MEMBER_USER)?;
        let read = |name: &str| files::read_text(&paths::find_secret(pgdata, name)).ok().flatten();
        let is_running = matches!(crate::host::datadir::running(pgdata), Ok(Some(_)));
        match is_running.then(|| read(paths::LOGINS)).flatten() {
            Some(logins) => passfile::member_password_at(&logins, host, port),
            None => passfile::member_password(&read(paths::PASSFILE)?),
        }
    }

    fn saved_password(&self, host: &str, port: u16) -> Option<String> {
        if let Some(password) = std::env::var("PGPASSWORD").ok().filter(|password| !password.is_empty()) {
            return Some(password);
        }
        let file = self
            .options
            .passfile
            .clone()
            .or_else(|| std::env::var_os("PGPASSFILE").filter(|file| !file.is_empty()).map(PathBuf::from))
            .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".pgpass")))?;
        let text = files::read_text(&file).ok()??;
        let mut names = [host].into_iter().chain(host.starts_with('/').then_some("localhost"));
        names.find_map(|host| passfile::lookup(&text, host, port, &self.dbname, &self.user))
    }
}

fn list<'a>(parameters: &'a Parameters, keyword: &str) -> Option<Vec<&'a str>> {
    parameters.get(keyword).map(|text| text.split(',').map(str::trim).collect())
}

/// Pairs the hosts with the ports. Unlike libpq, this accepts one host with several ports.
fn hosts(parameters: &Parameters, defaults: &[(String, u16)]) -> Result<Vec<(String, u16)>> {
    let (default_host, default_port) =
        defaults.first().map_or(("localhost", DEFAULT_PORT), |at| (&at.0, at.1));
    let (names, ports) =
        (list(parameters, "host").or_else(|| list(parameters, "hostaddr")), list(parameters, "port"));
    if names.is_none() && ports.is_none() {
        return Ok(defaults.to_vec());
    }
    let name = |name: &str| if name.is_empty() { default_host } else { name }.to_owned();
    let names: Vec<String> = names.unwrap_or(vec![""]).into_iter().map(name).collect();
    let port = |port: &str| match port {
        "" => Ok(default_port),
        port => port.parse().with_context(|| format!("invalid port \"{port}\"")),
    };
    let ports: Vec<u16> = ports.unwrap_or(vec![""]).into_iter().map(port).collect::<Result<_>>()?;
    if names.len() != ports.len() && names.len() != 1 && ports.len() != 1 {
        bail!("{} hosts but {} ports", names.len(), ports.len());
    }
    let count = names.len().max(ports.len());
    Ok(names.into_iter().cycle().zip(ports.into_iter().cycle()).take(count).collect())
}

fn addresses(parameters: &Parameters, hosts: &[(String, u16)]) -> Result<Vec<((String, u16), IpAddr)>> {
    let Some(addresses) = list(parameters, "hostaddr") else { return Ok(Vec::new()) };
    if addresses.len() != hosts.len() {
        bail!("{} hosts but {} values of hostaddr", hosts.len(), addresses.len());
    }
    let given = hosts.iter().zip(addresses).filter(|(_, address)| !address.is_empty());
    given
        .map(|(at, text)| {
            Ok((at.clone(), text.parse().with_context(|| format!("invalid hostaddr \"{text}\""))?))
        })
        .collect()
}

/// The library's own text says only "error connecting to server"; the cause is what helps.
fn with_causes(error: &SqlError) -> String {
    match std::error::Error::source(error) {
        Some(cause) if error.as_db_error().is_none() => cause.to_string(),
        _ => super::describe(error),
    }
}

/// Name of the operating system user, as libpq takes it for the default user.
pub fn os_user() -> String {
    let uid = rustix::process::geteuid().as_raw().to_string();
    let passwd = files::read_text("/etc/passwd".as_ref()).ok().flatten().unwrap_or_default();
    let entry = passwd
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|f| f.get(2) == Some(&uid.as_str()));
    match entry {
        Some(fields) => fields[0].to_owned(),
        None => std::env::var("USER").unwrap_or_else(|_| "postgres".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Login {
        Login {
            hosts: vec![("/run".into(), 5433)],
            user: "me".into(),
            dbname: "biha_db".into(),
            ..Login::default()
        }
    }

    #[test]
    fn what_is_left_out_comes_from_the_defaults() {
        assert_eq!(Login::parse("", &defaults()).expect("parses"), defaults());
        let login = Login::parse("host=a,b user=u password=p", &defaults()).expect("parses");
        assert_eq!(login.hosts, [("a".to_owned(), 5433), ("b".to_owned(), 5433)]);
        assert_eq!((login.user.as_str(), login.password.as_deref()), ("u", Some("p")));
        let login = Login::parse("postgres://u@h:1,i:2/d", &defaults()).expect("parses");
        assert_eq!(login.hosts, [("h".to_owned(), 1), ("i".to_owned(), 2)]);
        assert!(Login::parse("nonsense", &defaults()).is_err());
        let login = Login::parse("port=1", &defaults()).expect("parses");
        assert_eq!(login.hosts, [("/run".to_owned(), 1)]);
        assert!(Login::parse("host=a,b hostaddr=10.0.0.1", &defaults()).is_err());
    }
}
