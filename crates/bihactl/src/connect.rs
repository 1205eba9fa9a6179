//! Turns the connection options into a [`Login`].

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Error, Result};
use biha_pgdata::paths;
use clap::Args;
use clap::builder::ArgPredicate;
use rustix::process::geteuid;

use super::node_files::NodeFiles;
use crate::conf::BihaConf;
use crate::host::datadir::{self, is_ready};
use crate::host::pid_file::{Owner, PidFile};
use crate::local_server::{debian, service};
use crate::outcome::{Advice, failed, refused};
use crate::secret::{ConnectionString, own_words};
use crate::sql::{
    CLOSED_STANDBY, Client, ClusterView, Login, MEMBER_USER, NoAnswer, Parameters, Refusal, Variables,
    find_leader, no_leader, os_user,
};
use crate::{files, hint};

/// Tells clap that an option has no default.
pub const NO_DEFAULT: Option<&str> = None;

/// How to reach a running cluster.
#[derive(Debug, Args)]
pub struct Connect {
    /// Host, address or socket directory of any member; several separated by commas [default without -D: $PGHOST].
    #[arg(long, value_name = "HOST", help_heading = "Connection options")]
    pub host: Option<String>,
    /// PostgreSQL port: one for all hosts, or one per host [default without -D: $PGPORT].
    #[arg(short = 'p', long, value_name = "PORT", help_heading = "Connection options")]
    pub port: Option<String>,
    /// User [default: biha_replication_user with -D, otherwise $PGUSER or the operating system user].
    #[arg(short = 'U', long, value_name = "NAME", help_heading = "Connection options")]
    pub username: Option<String>,
    /// Data directory of a local member, which supplies port, socket and password [default for its owner, unless an
    /// option or a variable such as PGHOST names a server: $PGDATA, or the default cluster on Debian and Ubuntu].
    // Defaults are filled in from the first option to the last. So this one stands before "dbname", which always has one.
    #[arg(
        short = 'D',
        long,
        value_name = "DIR",
        default_value = debian::member_here(),
        hide_default_value = true,
        default_value_ifs = ["host", "port", "username", "dbname"].map(|id| (id, ArgPredicate::IsPresent, NO_DEFAULT)),
        help_heading = "Connection options"
    )]
    pub pgdata: Option<PathBuf>,
    /// Database, or a connection string as for psql, such as "service=prod sslmode=verify-full".
    #[arg(
        short = 'd',
        long,
        value_name = "DBNAME",
        default_value = "biha_db",
        help_heading = "Connection options"
    )]
    pub dbname: ConnectionString,
}

/// The options that lead to the server of this data directory.
pub fn own_server(pgdata: &Path) -> Connect {
    Connect {
        host: None,
        port: None,
        username: None,
        dbname: ConnectionString::new("biha_db"),
        pgdata: Some(pgdata.to_owned()),
    }
}

/// The login that the options describe. With `-D` it is that of the member on this machine, over its socket.
pub fn login(args: &Connect) -> Result<Login> {
    let name = args.dbname.as_name();
    let mut parameters =
        if name.is_some() { Parameters::default() } else { Parameters::parse(args.dbname.expose())? };
    let port = args.port.as_ref().filter(|_| args.pgdata.is_none() || args.host.is_some());
    for (keyword, value) in [("host", args.host.as_ref()), ("port", port), ("user", args.username.as_ref())] {
        value.into_iter().for_each(|value| parameters.set_default(keyword, value));
    }
    let mut defaults = Login {
        hosts: vec![(default_host().to_owned(), 5432)],
        user: os_user(),
        dbname: name.unwrap_or("biha_db").to_owned(),
        ..Login::default()
    };
    from_data_directory(args, &mut defaults).map_err(|error| suggest_owner(args, error))?;
    // libpq's variables may have been set for another server, so the data directory that `-D` names counts for more.
    let variables = match (&args.pgdata, parameters.get("user")) {
        (None, _) => Variables::All,
        (Some(_), Some(user)) if user != MEMBER_USER => Variables::Protection,
        (Some(_), _) => Variables::Ignored,
    };
    Login::resolve(parameters, variables, &defaults)
}

fn from_data_directory(args: &Connect, login: &mut Login) -> Result<()> {
    let Some(pgdata) = &args.pgdata else { return Ok(()) };
    if args.username.is_none() {
        let passfile = files::read_text(&paths::find_secret(pgdata, paths::PASSFILE))?;
        let password = passfile.and_then(|text| biha_io::passfile::member_password(&text));
        if let Some(password) = password {
            login.user = MEMBER_USER.to_owned();
            login.password = Some(password);
            if let Some(node) = NodeFiles::read(pgdata) {
                *login = node.protect(login.clone());
            }
            login.options.member_directory = Some(pgdata.clone());
        }
    }
    if args.host.is_some() {
        return Ok(());
    }
    if !pgdata.try_exists()? {
        return Err(failed(format!("no server runs in \"{}\": that directory does not exist", pgdata.display()))
            .hint("Give this node's data directory with -D. On Debian and Ubuntu, omit -D, and run the command as the user postgres."));
    }
    if let Some(server) = datadir::running(pgdata)? {
        login.hosts = vec![server.address()];
        login.options.local_host = NodeFiles::read(pgdata).and_then(|node| node.host());
    } else if let Owner::Original(original) = PidFile::read(pgdata)?.owner() {
        // The copy's port and password would lead to the original.
        return Err(failed(format!(
            "no server runs in \"{}\": its postmaster.pid is a copy from another running server",
            pgdata.display()
        ))
        .hint(format!("To reach that server: -D {}", hint::quoted(&original))));
    } else {
        let text = files::read_text(&pgdata.join(crate::conf::BIHA_CONF_FILE))?;
        let conf =
            BihaConf::parse(&text.with_context(|| format!("no server runs in \"{}\"", pgdata.display()))?);
        let port = conf.get("port").and_then(|port| port.parse().ok()).unwrap_or(5432);
        login.hosts = vec![("localhost".to_owned(), port)];
    }
    Ok(())
}

/// Connects to the leader with the login that these options have given.
pub fn leader(args: &Connect, login: &Login) -> Result<(Client, ClusterView)> {
    find_leader(login).map_err(|error| explain(args, error))?.ok_or_else(no_leader)
}

/// Adds a hint to the error of a server that could not be asked.
pub fn explain(args: &Connect, error: Error) -> Error {
    let mut text = format!("{error:#}");
    let refusals = NoAnswer::refusals(&error);
    let hint = match &args.pgdata {
        Some(pgdata) if waits_for_restart(pgdata) => {
            // The hint of a server without biha is left out, because the operator has followed it already.
            text = NoAnswer::summary(&error);
            "This server was converted while running and needs a restart. Until then it is not a node, \
             and does not accept the members' login."
        }
        None if refusals.contains(&Refusal::NoPassword) => {
            "On a member's machine \"-D DATADIR\" finds a password. Elsewhere set PGPASSWORD, or write it into ~/.pgpass."
        }
        Some(pgdata) if refusals.contains(&Refusal::ClosedStandby) && is_ready(pgdata).unwrap_or(false) => {
            // Before version 18 PostgreSQL says in the details that the data is not consistent, which is wrong here.
            return failed(NoAnswer::summary(&error)).hint(CLOSED_STANDBY);
        }
        None if args.username.is_none() => return suggest_owner(args, error),
        _ => return error,
    };
    refused(text).hint(hint)
}

/// Adds the command for the owner of the local data directory, if another user has failed to log in. Only that owner needs no password.
pub fn suggest_owner(args: &Connect, error: Error) -> Error {
    // sudo drops libpq's variables, so the suggested command would act on the local cluster instead of the cluster that they name.
    let names_server = args.dbname.as_name().is_none() || debian::variables_name_server();
    let usual = debian::usual_pgdata().filter(|_| !names_server);
    let pgdata = args.pgdata.as_deref().or(usual.map(Path::new));
    let is_foreign =
        |pgdata: &&Path| fs::metadata(pgdata).is_ok_and(|found| found.uid() != geteuid().as_raw());
    match pgdata.filter(is_foreign).filter(|_| args.host.is_none()) {
        Some(pgdata) => error.hint(service::as_owner(pgdata, own_words().into_iter())),
        None => error,
    }
}

/// The options with which hints reach the cluster again.
pub fn target(args: &Connect) -> hint::Target {
    let dbname =
        |omitted| Some(args.dbname.shown(omitted)).filter(|name| !["", "biha_db"].contains(&name.as_str()));
    hint::Target::Connection(hint::Connection {
        pgdata: args.pgdata.clone(),
        host: args.host.clone(),
        port: args.port.clone(),
        user: args.username.clone(),
        dbname: dbname(&[]),
        dbname_for_others: dbname(&["host", "hostaddr", "port"]),
    })
}

/// Was the server started before it was made a node?
fn waits_for_restart(pgdata: &Path) -> bool {
    let made = fs::metadata(pgdata.join(paths::CERTIFICATE)).and_then(|file| file.modified());
    let since_1970 = made.ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let pid_file = fs::read_to_string(pgdata.join("postmaster.pid")).unwrap_or_default();
    let started = pid_file.lines().nth(2).and_then(|line| line.trim().parse::<u64>().ok());
    matches!((started, since_1970), (Some(started), Some(made)) if started < made.as_secs())
}

/// Where Debian, Red Hat and PostgreSQL itself put the socket.
fn default_host() -> &'static str {
    let places = ["/var/run/postgresql", "/tmp"];
    places.into_iter().find(|place| has_socket(place)).unwrap_or("localhost")
}

fn has_socket(directory: &str) -> bool {
    let Ok(mut entries) = std::fs::read_dir(directory) else { return false };
    entries.any(|entry| entry.is_ok_and(|entry| entry.file_name().to_string_lossy().starts_with(".s.PGSQL.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(host: &str, port: &str, dbname: &str) -> Connect {
        Connect {
            host: Some(host.to_owned()),
            port: Some(port.to_owned()),
            username: Some("u".to_owned()),
            dbname: ConnectionString::new(dbname),
            pgdata: None,
        }
    }

    #[test]
    fn hosts_and_ports_go_together() {
        let of = |host, port| login(&args(host, port, "biha_db")).map(|login| login.hosts);
        let pair = |h: &str, p| (h.to_owned(), p);
        assert_eq!(of("a,b", "1").expect("login"), [pair("a", 1), pair("b", 1)]);
        assert_eq!(of("a,b", "1,2").expect("login"), [pair("a", 1), pair("b", 2)]);
        assert_eq!(of("a", "1,2").expect("login"), [pair("a", 1), pair("a", 2)]);
        assert!(of("a,b,c", "1,2").is_err());
        assert!(of("a", "x").is_err());
    }

    #[test]
    fn a_connection_string_wins() {
        let login = login(&args("a", "1", "host=b user=v")).expect("login");
        assert_eq!((login.hosts[0].0.as_str(), login.hosts[0].1), ("b", 1));
        assert_eq!((login.user.as_str(), login.dbname.as_str()), ("v", "biha_db"));
    }

    #[test]
    fn a_server_that_was_converted_and_still_runs_waits_for_its_restart() {
        let dir = tempfile::tempdir().expect("directory");
        let started = |seconds: u64| {
            fs::write(dir.path().join("postmaster.pid"), format!("1\n/d\n{seconds}\n")).expect("written");
            waits_for_restart(dir.path())
        };
        assert!(!started(1), "it is no node");
        fs::create_dir(dir.path().join("pg_biha")).expect("made");
        fs::write(dir.path().join("pg_biha/node.crt"), "").expect("written");
        assert!(started(1_700_000_000));
        assert!(!started(u64::MAX));
    }

    #[test]
    fn the_members_password_is_read_from_the_data_directory() {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::create_dir(dir.path().join("pg_biha")).expect("made");
        std::fs::write(dir.path().join("pg_biha/pgpass"), "*:*:*:biha_replication_user:secret\n")
            .expect("written");
        std::fs::write(dir.path().join("postgresql.biha.conf"), "port = '5439'\n").expect("written");
        let args = Connect {
            host: None,
            port: None,
            username: None,
            dbname: ConnectionString::new("biha_db"),
            pgdata: Some(dir.path().to_owned()),
        };
        let login = login(&args).expect("login");
        assert_eq!((login.user.as_str(), login.password.as_deref()), (MEMBER_USER, Some("secret")));
        assert_eq!(login.hosts, [("localhost".to_owned(), 5439)]);
    }
}
