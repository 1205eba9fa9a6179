//! The members as other programs reach them, and why a file cannot be made for them.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use biha_core::NodeId;
use biha_io::ListenAddress;
use clap::Args;

use crate::checks::Findings;
use crate::connect::{self, Connect};
use crate::hint::bihactl;
use crate::outcome::refused;
use crate::sql::{
    Client, ClusterView, HttpSetting, HttpSettings, Login, NodeView, read_cluster, read_http_settings,
    server_error,
};
use crate::terminal::render;

/// How long the member that is asked first may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

const DATABASES: &str = "\
SELECT ARRAY(SELECT datname::text FROM pg_database
             WHERE datallowconn AND NOT datistemplate AND datname NOT IN ('postgres', 'biha_db') ORDER BY 1)";

/// The cluster that a configuration is for.
#[derive(Debug, Args)]
pub struct ConfigCluster {
    /// How to reach it.
    #[command(flatten)]
    pub connect: Connect,
    /// HTTP port of members that cannot be queried for it.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub http_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: i32,
    pub host: String,
    pub port: u16,
    /// Where it answers HTTP, if that is not `host`.
    pub http_host: Option<String>,
    /// Port of health checks and metrics.
    pub http_port: u16,
    pub tls: bool,
}

impl Member {
    /// The name that its server has as `cluster_name`.
    pub fn name(&self) -> String {
        NodeId(self.id.unsigned_abs()).server_name()
    }

    /// Host and port of its server.
    pub fn server(&self) -> String {
        render::address(&self.host, self.port)
    }

    /// Host and port of its health checks.
    pub fn http(&self) -> String {
        render::address(self.http_host.as_ref().unwrap_or(&self.host), self.http_port)
    }
}

/// The cluster that a file is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReachableMembers {
    pub members: Vec<Member>,
    /// `max_connections` of the member that was asked.
    pub max_connections: u32,
    /// Names of the applications' databases.
    pub databases: Vec<String>,
}

impl ReachableMembers {
    /// How many connections a pool or a balancer may open to a server. The rest is for administration and for biha.
    pub fn client_connections(&self) -> u32 {
        self.max_connections - self.max_connections / 5
    }

    /// The members' addresses, for people. The usual port is left out.
    pub fn title(&self) -> String {
        let name = |member: &Member| if member.port == 5432 { member.host.clone() } else { member.server() };
        self.members.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

/// Which members a program has to do with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Those that serve clients: all but referees.
    Servers,
    /// All of them, to be watched.
    All,
}

/// Connects to a member that has the applications' databases, and reads the members.
pub fn connect_to_server(args: &Connect) -> Result<(Login, Client, ClusterView)> {
    let login = connect::login(args)?;
    let mut client = login.connect().map_err(|e| connect::explain(args, e))?;
    client.set_timeout(QUERY_TIMEOUT)?;
    let view = read_cluster(&mut client, &login).map_err(|e| connect::explain(args, e))?;
    let own: i32 = client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0);
    if view.node(own).is_some_and(NodeView::is_referee) {
        // It knows the members, but not the applications' databases.
        let server = view.leader().or(view.nodes.iter().find(|node| node.online && !node.is_referee()));
        let server = server.ok_or_else(|| refused("only a referee answers, and it serves no clients"))?;
        client = login.at(&server.host, server.port).connect_within(QUERY_TIMEOUT)?;
        client.set_timeout(QUERY_TIMEOUT)?;
    }
    Ok((login, client, view))
}

/// The names of the applications' databases.
pub fn application_databases(client: &mut Client) -> Result<Vec<String>> {
    Ok(client.query_one(DATABASES, &[]).map_err(|e| server_error(&e))?.try_get(0)?)
}

/// Reads the members from the cluster. Everything that stands in the way is said at once.
pub fn read(args: &ConfigCluster, wanted: Wanted) -> Result<ReachableMembers> {
    let (login, mut client, mut view) = connect_to_server(&args.connect)?;
    if wanted == Wanted::Servers {
        view.nodes.retain(|node| !node.is_referee());
    }
    let settings = read_http_settings(&mut client, &view, &login)?;
    let row = client
        .query_one("SELECT current_setting('max_connections')::int", &[])
        .map_err(|e| server_error(&e))?;
    let mut findings = Findings::default();
    let members = judge(&mut findings, &view.nodes, &settings, args);
    findings.report()?;
    let max_connections = u32::try_from(row.try_get::<_, i32>(0)?)?;
    Ok(ReachableMembers { members, max_connections, databases: application_databases(&mut client)? })
}

/// Why a running member answers no HTTP that others could reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closed {
    Off,
    /// It is turned on in its files, but the server was not restarted since.
    Waits,
    /// Its biha is older than health checks.
    Old,
    /// It listens on the loopback interface only.
    Local,
    /// The setting makes no sense.
    Wrong,
}

fn judge(
    findings: &mut Findings,
    nodes: &[NodeView],
    settings: &HttpSettings,
    args: &ConfigCluster,
) -> Vec<Member> {
    let mut members = Vec::new();
    let mut closed = Vec::new();
    for node in nodes {
        check_host(findings, node);
        let found = match settings.get(&node.id) {
            Some(Ok(setting)) => listens(setting, &node.host),
            _ if args.http_port.is_some() => Ok((None, args.http_port.unwrap_or_default())),
            silent => {
                let why = silent
                    .and_then(|answer| answer.as_ref().err())
                    .map(ToString::to_string)
                    .unwrap_or_default();
                findings.error(
                    format!("node {} did not report its HTTP port: {why}", node.id),
                    format!(
                        "If you know the port, such as 8008, add it to the command: {}",
                        crate::secret::own_command_line().words("--http-port 8008")
                    ),
                );
                continue;
            }
        };
        match found {
            Ok((http_host, http_port)) => {
                let (host, port) = (node.host.clone(), node.port);
                members.push(Member { id: node.id, host, port, http_host, http_port, tls: false });
            }
            Err(why) => closed.push((why, node.id)),
        }
    }
    explain(findings, &closed);
    // A member that was not asked is most likely as the others are.
    let tls = settings.values().flatten().any(|setting| setting.tls);
    for member in &mut members {
        member.tls =
            settings.get(&member.id).and_then(|answer| answer.as_ref().ok()).map_or(tls, |own| own.tls);
    }
    members
}

/// Reports a host that cannot be written into the files of other programs.
pub fn check_host(findings: &mut Findings, node: &NodeView) {
    if !is_plain(&node.host) {
        findings.error(
            format!("the host of node {} is {:?}, which is neither an address nor a host name", node.id, node.host),
            "Set biha.host on that node to an address, or to a name of letters, digits, dots, hyphens and underscores, and \
             restart it.",
        );
    }
}

/// Where others reach the health checks of a member at `host`: another host, if it is one, and the port.
fn listens(setting: &HttpSetting, host: &str) -> Result<(Option<String>, u16), Closed> {
    let value = setting.value.as_deref().ok_or(Closed::Old)?.trim();
    if value.is_empty() {
        return Err(if setting.waits { Closed::Waits } else { Closed::Off });
    }
    let address: ListenAddress = value.parse().map_err(|_| Closed::Wrong)?;
    let every = |own: &String| own.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    match address.host.filter(|own| !every(own) && own != host) {
        None => Ok((None, address.port)),
        Some(own) if !is_plain(&own) => Err(Closed::Wrong),
        Some(own) if is_local(&own) && !is_local(host) => Err(Closed::Local),
        Some(own) => Ok((Some(own), address.port)),
    }
}

/// One error for all members with the same trouble, with what to type.
fn explain(findings: &mut Findings, closed: &[(Closed, i32)]) {
    let restart = bihactl("restart --rolling");
    let set = format!(
        "Write biha.http_listen = '*:8008' into postgresql.conf of each of these nodes, and restart them: {restart}"
    );
    for (why, text, hint) in [
        (Closed::Off, "health checks over HTTP are turned off", &set),
        (
            Closed::Waits,
            "biha.http_listen is set, but waits for a restart of the server",
            &format!("Type: {restart}"),
        ),
        (
            Closed::Old,
            "the running biha is too old for health checks over HTTP",
            &format!("Install this version there, and restart: {restart}"),
        ),
        (Closed::Local, "health checks are answered on the loopback interface only", &set),
        (Closed::Wrong, "biha.http_listen is not an address with a port", &set),
    ] {
        let nodes: Vec<_> =
            closed.iter().filter(|(found, _)| *found == why).map(|(_, id)| id.to_string()).collect();
        if !nodes.is_empty() {
            findings.error(format!("node {}: {text}", nodes.join(", ")), hint);
        }
    }
}

/// Is it an address, or a name that is the same text in every program's file? Others have letters that separate words,
/// begin comments or are replaced by variables.
pub fn is_plain(host: &str) -> bool {
    let letter = |c: char| c.is_ascii_alphanumeric() || c == '_';
    host.parse::<IpAddr>().is_ok()
        || host.starts_with(letter) && host.chars().all(|c| letter(c) || c == '.' || c == '-')
}

fn is_local(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
pub mod tests {
    use biha_core::Diagnostic;

    use super::*;
    use crate::outcome::exit_status;
    use crate::secret::ConnectionString;
    use crate::terminal::render::tests::node;

    /// Three members, the second of which answers HTTP at an address of its own.
    pub fn cluster() -> ReachableMembers {
        let member = |id: i32, host: &str| Member {
            id,
            host: host.to_owned(),
            port: 5432,
            http_host: None,
            http_port: 8008,
            tls: false,
        };
        let mut members = vec![member(1, "db1"), member(2, "192.0.2.2"), member(3, "2001:db8::3")];
        members[1].http_host = Some("198.51.100.2".to_owned());
        members[2].port = 5433;
        ReachableMembers { members, max_connections: 100, databases: vec!["shop".to_owned()] }
    }

    fn args(http_port: Option<u16>) -> ConfigCluster {
        let pgdata = Some("/my data".into());
        let connect = Connect {
            host: None,
            port: None,
            username: None,
            dbname: ConnectionString::new("biha_db"),
            pgdata,
        };
        ConfigCluster { connect, http_port }
    }

    fn says(value: &str) -> Result<HttpSetting, Diagnostic> {
        Ok(HttpSetting { value: Some(value.to_owned()), waits: false, tls: false })
    }

    /// The members of two nodes on "a" and "b", or what is said of them.
    fn judged(
        answers: [Result<HttpSetting, Diagnostic>; 2],
        http_port: Option<u16>,
    ) -> Result<Vec<String>, String> {
        let mut nodes = [node(1, "LEADER_RW"), node(2, "FOLLOWER")];
        for (node, host) in nodes.iter_mut().zip(["a", "b"]) {
            node.host = host.to_owned();
        }
        let mut findings = Findings::default();
        let members =
            judge(&mut findings, &nodes, &[1, 2].into_iter().zip(answers).collect(), &args(http_port));
        findings.report().map_err(|error| {
            assert_eq!(exit_status(&error), 1);
            error.to_string()
        })?;
        Ok(members.iter().map(Member::http).collect())
    }

    #[test]
    fn members_say_where_they_answer_http() {
        assert_eq!(judged([says("*:80"), says("b:81")], None), Ok(vec!["a:80".into(), "b:81".into()]));
        let own = judged([says("0.0.0.0:80"), says("[2001:db8::1]:81")], None);
        assert_eq!(own, Ok(vec!["a:80".into(), "[2001:db8::1]:81".into()]));
    }

    #[test]
    fn a_member_that_is_down_needs_a_port_from_the_operator() {
        let answers = || [says("*:80"), Err("no answer".into())];
        let refusal = judged(answers(), None).expect_err("a refusal");
        assert!(refusal.contains("node 2 did not report its HTTP port: no answer"), "{refusal}");
        assert!(refusal.contains("--http-port 8008"), "{refusal}");
        assert_eq!(judged(answers(), Some(9000)), Ok(vec!["a:80".into(), "b:9000".into()]));
    }

    #[test]
    fn members_without_http_are_told_at_once_with_what_to_type() {
        let off = judged([says(""), says(" ")], Some(8008)).expect_err("a refusal");
        assert!(off.starts_with("node 1, 2: health checks over HTTP are turned off\nHINT:"), "{off}");
        assert!(off.contains("'*:8008'") && off.ends_with("bihactl restart --rolling"), "{off}");
        let waits = Ok(HttpSetting { value: Some(String::new()), waits: true, tls: false });
        let old = Ok(HttpSetting { value: None, waits: false, tls: false });
        let both = judged([waits, old], None).expect_err("a refusal");
        assert!(both.contains("node 1: biha.http_listen is set, but waits"), "{both}");
        assert!(both.contains("node 2: the running biha is too old"), "{both}");
        let closed = judged([says("127.0.0.1:80"), says("nonsense")], None).expect_err("a refusal");
        assert!(closed.contains("node 1: health checks are answered on the loopback interface"), "{closed}");
        assert!(closed.contains("node 2: biha.http_listen is not an address"), "{closed}");
    }

    #[test]
    fn hosts_that_a_file_would_take_for_something_else_are_refused() {
        for host in ["db-1.example.com", "db_1", "192.0.2.1", "2001:db8::1"] {
            assert!(is_plain(host), "{host}");
        }
        for host in
            ["", "a b", "a\nlisten b", "$HOME", "a#b", "unix@a", "/run", "-a", "a\"b", "{{ x }}", "a:1", "ä"]
        {
            assert!(!is_plain(host), "{host}");
        }
    }
}
