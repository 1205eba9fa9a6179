//! What the variables of the environment ask for.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use biha_core::{failure, is_valid_site, not_a_site};
use biha_io::ListenAddress;
use biha_io::secret_text::SecretText;

use crate::hint;
use crate::outcome::{Advice, failed};
use crate::sql::os_user;

const PASSWORD: &str = "POSTGRES_PASSWORD";
/// Port of a server that none is given for.
const SERVER_PORT: u16 = 5432;
/// Where health checks are answered unless `BIHA_HTTP_LISTEN` says otherwise.
const HTTP: &str = "*:8008";
/// Where the official image has the scripts that fill a new cluster.
const SCRIPTS: &str = "/docker-entrypoint-initdb.d";
/// Ports that lead to the leader and to the followers, unless variables say otherwise.
const LEADER_PORT: u16 = 5000;
const FOLLOWER_PORT: u16 = 5001;
/// The lag limit of the followers' port. It is that of `/readiness`, so that the port avoids the pods that a Service avoids.
const MAX_LAG: u64 = 1 << 20;

/// Where a node's server is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Name or address, IPv6 without brackets.
    pub host: String,
    /// Port of the server. The control channel has the next one.
    pub port: u16,
}

impl Place {
    /// Port of the control channel.
    pub fn control_port(&self) -> u16 {
        self.port.saturating_add(1)
    }
}

/// What the environment asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Environment {
    /// The data directory.
    pub pgdata: PathBuf,
    /// This node's number.
    pub id: u32,
    /// All nodes, in the order of their numbers.
    pub nodes: Vec<Place>,
    /// Name of the superuser.
    pub user: String,
    /// The superuser's password, by which the nodes also know each other as long as they have no data.
    pub password: Option<String>,
    /// Database that the first node makes.
    pub database: String,
    /// Further options for initdb.
    pub initdb_args: String,
    /// Where a new node keeps its WAL, if not in the data directory.
    pub wal_directory: Option<PathBuf>,
    /// How clients of a new cluster log in over the network, as the end of a line of pg_hba.conf.
    pub host_auth_method: Option<String>,
    /// Directory of the scripts that fill a new cluster.
    pub scripts: PathBuf,
    /// Where health checks are answered.
    pub http_listen: ListenAddress,
    /// Port that leads to the leader.
    pub leader_port: Option<u16>,
    /// Port that leads to the followers.
    pub follower_port: Option<u16>,
    /// Bytes of unreplayed WAL above which that port avoids a follower.
    pub max_lag: u64,
    /// The site of a new node.
    pub site: Option<String>,
    /// The level of durability of a new cluster, as `--durability` takes it.
    pub durability: Option<String>,
    /// The command that restores the backup from which a new cluster is created.
    pub from_backup: Option<SecretText>,
    /// Does a new cluster encrypt replication and copies?
    pub encryption: bool,
    /// Does a node that was removed from the cluster join it again?
    pub rejoin: bool,
}

impl Environment {
    /// Reads the variables of this process.
    pub fn read() -> Result<Environment> {
        let hostname = fs::read_to_string("/proc/sys/kernel/hostname")?;
        Environment::from(|name| std::env::var(name).ok(), hostname.trim())
    }

    /// Reads the variables that this function knows.
    pub fn from(variable: impl Fn(&str) -> Option<String>, hostname: &str) -> Result<Environment> {
        let variable = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let port = |name: &str, default: u16| match variable(name).as_deref().map(str::trim) {
            None => Ok(Some(default)),
            Some("off") => Ok(None),
            Some(text) => match text.parse() {
                Ok(port) if port > 0 => Ok(Some(port)),
                _ => bail!("{name} is \"{text}\": it must be a port, or off"),
            },
        };
        let server_port = port("PGPORT", SERVER_PORT)?.context("PGPORT must be a port")?;
        let nodes = match variable("BIHA_NODES") {
            Some(text) => nodes(&text, server_port)?,
            None => vec![Place { host: hostname.to_owned(), port: server_port }],
        };
        let id = match variable("BIHA_NODE_ID") {
            Some(text) => text.trim().parse().ok().filter(|id| *id > 0).with_context(|| {
                format!("BIHA_NODE_ID is \"{text}\": it must be this node's number, starting at 1")
            })?,
            None => number(hostname, &nodes).with_context(|| {
                failure!("it is not known which node this is: \"{hostname}\" is not in BIHA_NODES, and does not end with a hyphen and a \
                     number").hint("Set BIHA_NODE_ID: 1 is the first name in BIHA_NODES, 2 the second.")
            })?,
        };
        if id as usize > nodes.len() {
            return Err(failed(format!("this is node {id}, but BIHA_NODES names only {}", nodes.len()))
                .hint(
                    "Name all nodes, in the order of their numbers, and the \
                 same ones on each node.",
                ));
        }
        let user = setting(&variable, "POSTGRES_USER")?.unwrap_or_else(|| "postgres".to_owned());
        let http_listen = variable("BIHA_HTTP_LISTEN").unwrap_or_else(|| HTTP.to_owned());
        let switch = |name: &str, default: bool| match variable(name).as_deref().map(str::trim) {
            None => Ok(default),
            Some("on") => Ok(true),
            Some("off") => Ok(false),
            Some(other) => bail!("{name} is \"{other}\": it must be on or off"),
        };
        let absolute =
            |path: String| std::path::absolute(path).map(|path| path.components().collect::<PathBuf>());
        Ok(Environment {
            pgdata: absolute(
                variable("PGDATA").context(
                    "PGDATA is not set: it must name the data directory, which need not exist yet",
                )?,
            )?,
            id,
            nodes,
            database: setting(&variable, "POSTGRES_DB")?.unwrap_or_else(|| user.clone()),
            user,
            password: setting(&variable, PASSWORD)?,
            initdb_args: setting(&variable, "POSTGRES_INITDB_ARGS")?.unwrap_or_default(),
            wal_directory: setting(&variable, "POSTGRES_INITDB_WALDIR")?.map(absolute).transpose()?,
            host_auth_method: setting(&variable, "POSTGRES_HOST_AUTH_METHOD")?,
            scripts: variable("BIHA_INITDB_DIR").unwrap_or_else(|| SCRIPTS.to_owned()).into(),
            http_listen: http_listen.parse().map_err(|why| {
                failed(format!("BIHA_HTTP_LISTEN is \"{http_listen}\", which {why}"))
                    .hint(ListenAddress::EXAMPLES.to_string())
            })?,
            leader_port: port("BIHA_LEADER_PORT", LEADER_PORT)?,
            follower_port: port("BIHA_FOLLOWER_PORT", FOLLOWER_PORT)?,
            max_lag: variable("BIHA_MAX_LAG").map_or(Ok(MAX_LAG), |text| {
                biha_io::wal_amount(&text).with_context(|| {
                    format!("BIHA_MAX_LAG is \"{text}\": it must be an amount of WAL, such as 16MB")
                })
            })?,
            site: match variable("BIHA_SITE") {
                Some(site) if !is_valid_site(&site) => bail!("BIHA_SITE is \"{site}\": {}", not_a_site()),
                site => site,
            },
            from_backup: variable("BIHA_FROM_BACKUP").map(SecretText::from),
            durability: variable("BIHA_DURABILITY")
                .map(|text| match crate::parse::durability(&text) {
                    Ok(_) => Ok(text),
                    Err(why) => Err(failed(format!("BIHA_DURABILITY is \"{text}\": {why}"))
                        .hint("For example: node, or node,continue.")),
                })
                .transpose()?,
            encryption: switch("BIHA_ENCRYPTION", true)?,
            rejoin: switch("BIHA_REJOIN", false)?,
        })
    }

    /// This node.
    pub fn own(&self) -> &Place {
        &self.nodes[self.id as usize - 1]
    }

    /// The other nodes, with their numbers.
    pub fn others(&self) -> impl Iterator<Item = (u32, &Place)> {
        (1..).zip(&self.nodes).filter(|(id, _)| *id != self.id)
    }

    /// The option of initdb and pg_basebackup for the WAL directory, quoted as in a shell.
    pub fn wal_option(&self) -> Option<String> {
        self.wal_directory.as_ref().map(|directory| hint::quoted(format!("--waldir={}", directory.display())))
    }

    /// The variables whose values may come from files, with these values.
    pub fn file_variables(&self) -> [(&'static str, String); 6] {
        let wal_directory = self.wal_directory.as_ref().map(|directory| directory.display().to_string());
        [
            (PASSWORD, self.password.clone().unwrap_or_default()),
            ("POSTGRES_USER", self.user.clone()),
            ("POSTGRES_DB", self.database.clone()),
            ("POSTGRES_INITDB_ARGS", self.initdb_args.clone()),
            ("POSTGRES_INITDB_WALDIR", wal_directory.unwrap_or_default()),
            ("POSTGRES_HOST_AUTH_METHOD", self.host_auth_method.clone().unwrap_or_default()),
        ]
    }

    /// Reads the password again, because Kubernetes updates the file of a Secret in a running container. Returns whether it has changed.
    pub fn reread_password(&mut self) -> bool {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        // The file may be missing while it is replaced.
        let password = setting(&variable, PASSWORD).ok().flatten();
        let has_changed = password.is_some() && password != self.password;
        if has_changed {
            self.password = password;
        }
        has_changed
    }

    /// The superuser's password. A node can be made without one only if clients need none.
    pub fn needed_password(&self) -> Result<&str> {
        let is_trusted = self.host_auth_method.as_deref() == Some("trust");
        self.password.as_deref().or(is_trusted.then_some("")).ok_or_else(|| {
            failed("POSTGRES_PASSWORD is not set, and the data directory is empty").hint(
                "Set it, or \
             POSTGRES_PASSWORD_FILE, to the same value on each node. It becomes the superuser's \
             password, and the nodes use it to join the cluster.",
            )
        })
    }

    /// May the user of the operating system log in as the superuser over the socket without more ado?
    pub fn is_own_name(&self) -> bool {
        self.user == os_user()
    }
}

/// A variable, or the content of the file that it names with `_FILE`, as the official image has it.
fn setting(variable: &impl Fn(&str) -> Option<String>, name: &str) -> Result<Option<String>> {
    let file_name = format!("{name}_FILE");
    match (variable(name), variable(&file_name)) {
        (Some(_), Some(_)) => bail!("both {name} and {file_name} are set: unset one of them"),
        (None, Some(file)) => {
            let text = biha_io::read_user_file(&file)
                .and_then(|bytes| String::from_utf8(bytes).map_err(std::io::Error::other))
                .with_context(|| format!("could not read \"{file}\", which {file_name} names"))?;
            let text = text.trim_end_matches(['\r', '\n']);
            if text.is_empty() && name == PASSWORD {
                bail!("\"{file}\", which {file_name} names, is empty");
            }
            Ok(Some(text.to_owned()).filter(|text| !text.is_empty()))
        }
        (value, None) => Ok(value),
    }
}

fn nodes(text: &str, port: u16) -> Result<Vec<Place>> {
    let words = text.split(|c: char| c.is_whitespace() || c == ',').filter(|word| !word.is_empty());
    let nodes = words.map(|word| place(word, port)).collect::<Result<Vec<_>>>()?;
    let twice = nodes.iter().enumerate().find(|(n, node)| nodes[..*n].contains(node));
    match twice {
        Some((_, node)) => bail!("BIHA_NODES names \"{}\" twice", node.host),
        None => Ok(nodes),
    }
}

/// `host`, `host:port` or `[IPv6]:port`.
fn place(word: &str, default: u16) -> Result<Place> {
    let (host, port) = match word.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            let port = port.parse().ok().filter(|port| (1..u16::MAX).contains(port));
            (host, port.with_context(|| format!("\"{word}\" in BIHA_NODES does not end with a port"))?)
        }
        _ => (word, default),
    };
    Ok(Place { host: biha_core::bare_host(host).to_owned(), port })
}

/// This node's number: where its host's name stands among the nodes; or, as a StatefulSet names its pods, the number at its end
/// plus 1.
fn number(hostname: &str, nodes: &[Place]) -> Option<u32> {
    if nodes.len() == 1 {
        return Some(1);
    }
    let label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_own =
        |node: &Place| node.host.parse::<std::net::IpAddr>().is_err() && label(&node.host) == label(hostname);
    let place = nodes.iter().position(is_own).and_then(|n| u32::try_from(n).ok());
    place.or_else(|| hostname.rsplit_once('-')?.1.parse().ok()).map(|n: u32| n.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(hostname: &str, variables: &[(&str, &str)]) -> Result<Environment> {
        let find = |name: &str| {
            variables.iter().find(|(found, _)| *found == name).map(|(_, value)| (*value).to_owned())
        };
        Environment::from(|name| find(name).or_else(|| (name == "PGDATA").then(|| "/d".to_owned())), hostname)
    }

    fn error(hostname: &str, variables: &[(&str, &str)]) -> String {
        format!("{:#}", read(hostname, variables).expect_err("refused"))
    }

    #[test]
    fn without_variables_it_is_a_cluster_of_one() {
        let one = read("box", &[]).expect("read");
        assert_eq!(
            (one.id, one.own().host.as_str(), one.own().port, one.others().count()),
            (1, "box", 5432, 0)
        );
        assert_eq!((one.leader_port, one.follower_port, one.rejoin), (Some(5000), Some(5001), false));
        assert_eq!((one.user.as_str(), one.database.as_str()), ("postgres", "postgres"));
        assert!(one.needed_password().is_err());
        let trusting = read("box", &[("POSTGRES_HOST_AUTH_METHOD", "trust")]).expect("read");
        assert_eq!(trusting.needed_password().expect("none is needed"), "");
    }

    #[test]
    fn a_node_knows_its_number() {
        let of = |hostname, nodes| read(hostname, &[("BIHA_NODES", nodes)]).expect("read").id;
        assert_eq!(of("db2", "db1 db2 db3"), 2);
        assert_eq!(of("pg-0", "pg-0.pg,pg-1.pg"), 1);
        assert_eq!(of("pg-1", "192.0.2.1 192.0.2.2"), 2);
        assert_eq!(read("x", &[("BIHA_NODES", "a b c"), ("BIHA_NODE_ID", "3")]).expect("read").id, 3);
        for (hostname, variables) in [
            ("x", &[("BIHA_NODES", "a b")][..]),
            ("db3", &[("BIHA_NODES", "192.0.2.1 192.0.2.2")]),
            ("pg-2", &[("BIHA_NODES", "pg-0 pg-1")]),
            ("a", &[("BIHA_NODES", "a b"), ("BIHA_NODE_ID", "0")]),
        ] {
            assert!(read(hostname, variables).is_err(), "{hostname} {variables:?}");
        }
    }

    #[test]
    fn nodes_may_have_ports() {
        let places = nodes("a:1 [::1]:2 fd00::2, b", 5432).expect("read");
        let places: Vec<_> = places.iter().map(|place| (place.host.as_str(), place.port)).collect();
        assert_eq!(places, [("a", 1), ("::1", 2), ("fd00::2", 5432), ("b", 5432)]);
        assert!(nodes("a:x", 1).is_err() && nodes("a a", 1).is_err());
    }

    #[test]
    fn secrets_come_from_files_too() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("password");
        fs::write(&file, "se cret\n").expect("written");
        let name = file.to_str().expect("a name");
        let read_it = read("x", &[("POSTGRES_PASSWORD_FILE", name)]).expect("read");
        assert_eq!(read_it.password.as_deref(), Some("se cret"));
        let both = error("x", &[("POSTGRES_PASSWORD_FILE", name), ("POSTGRES_PASSWORD", "other")]);
        assert!(both.contains("POSTGRES_PASSWORD_FILE") && !both.contains("other"), "{both}");
        fs::write(&file, "\n").expect("written");
        assert!(error("x", &[("POSTGRES_PASSWORD_FILE", name)]).contains("empty"));
        assert!(error("x", &[("POSTGRES_PASSWORD_FILE", "/missing")]).contains("/missing"));
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        for (name, value) in [
            ("BIHA_LEADER_PORT", "x"),
            ("BIHA_FOLLOWER_PORT", "0"),
            ("BIHA_MAX_LAG", "5s"),
            ("BIHA_REJOIN", "yes"),
            ("BIHA_HTTP_LISTEN", "8008"),
            ("PGPORT", "off"),
        ] {
            assert!(error("x", &[(name, value)]).contains(name), "{name}");
        }
        assert_eq!(read("x", &[("BIHA_LEADER_PORT", "off")]).expect("read").leader_port, None);
    }
}
