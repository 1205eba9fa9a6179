//! The ways in which clients find the leader: a list of hosts, HAProxy, PgBouncer and the virtual address. Programs get the files that
//! `bihactl generate` prints.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::client::{Address, query, single};
use crate::cluster::Cluster;
use crate::http;
use crate::network::{CLIENT, address};
use crate::node::Node;
use crate::run::{Runner, both_streams, is_root, output};
use crate::tools::Running;
use crate::wait::{LONG_ENOUGH, wait_until};

/// HAProxy's port for writes.
pub const HAPROXY: u16 = 5000;
/// PgBouncer's port.
pub const PGBOUNCER: u16 = 6432;
/// Where a balancer answers Keepalived's checks.
pub const BALANCER_HTTP: &str = "127.0.0.1:8009";
/// What `bihactl generate pgbouncer` needs for clients that prepare no statements, whatever the version of PgBouncer.
pub const TRANSACTION_POOLING: [&str; 2] = ["--pool-mode", "transaction"];
/// The virtual address.
pub const VIRTUAL_IP: &str = "192.0.2.100";
/// How `bihactl vip` is told of it.
pub const VIP_OPTIONS: [&str; 4] = ["--address", "192.0.2.100/24", "--interface", "eth0"];

/// How long a program may take until it leads to a server.
const START: Duration = Duration::from_secs(20);
/// What the file for PgBouncer cannot know here: there are no passwords.
const PGBOUNCER_HERE: &str = "auth_type = trust\nadmin_users = postgres\nunix_socket_dir =\n";

/// A port of this machine.
pub fn local(port: u16) -> Address {
    Address { host: "127.0.0.1".into(), port }
}

/// Fails unless the port leads to a server that is in recovery, or to one that is not.
pub fn expect_behind(port: u16, in_recovery: &str) -> Result<()> {
    let sql = "SELECT pg_is_in_recovery()";
    let found = single(query(&local(port), "postgres", sql, START)?)?;
    ensure!(found == in_recovery, "in recovery: {found}");
    Ok(())
}

/// What `bihactl generate` prints on a member's machine.
fn config(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let node = cluster.leader()?;
    let mut command = node.runner.command(&cluster.bihactl);
    command.arg("config").args(arguments).arg("-D").arg(&node.data);
    let told = output(&mut command)?;
    ensure!(told.status.success(), "{}", both_streams(&told));
    Ok(String::from_utf8(told.stdout)?)
}

/// A host of the cluster's network, on which programs run until the results of these methods are dropped. None of them waits.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    /// The cluster whose network it is in.
    pub cluster: &'a Cluster,
    /// The number of a node, of a further host, or [`CLIENT`].
    pub id: u32,
}

impl Host<'_> {
    /// The host's file of this name, such as "haproxy.log".
    pub fn file(&self, name: &str) -> PathBuf {
        self.cluster.directory.join(if self.id == CLIENT {
            name.to_owned()
        } else {
            format!("{}-{name}", self.id)
        })
    }

    /// A command that runs there as root.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = in_namespace(&self.cluster.network()?.runner(self.id));
        command.arg(program);
        Ok(command)
    }

    /// Runs HAProxy with the file of `bihactl generate haproxy OPTIONS`.
    pub fn haproxy(&self, program: &Path, options: &[&str]) -> Result<Running> {
        let file = self.file("haproxy.cfg");
        // HAProxy's package creates its user, but the tests only unpack the program.
        let (own, other) =
            ("    user haproxy\n    group haproxy\n", "    user postgres\n    group postgres\n");
        let text = config(self.cluster, &[&["haproxy"], options].concat())?;
        ensure!(text.contains(own), "HAProxy would keep root's privileges:\n{text}");
        fs::write(&file, text.replace(own, if is_root() { other } else { "" }))?;
        let checked = output(Command::new(program).args(["-c", "-f"]).arg(&file))?;
        ensure!(checked.status.success(), "{}", both_streams(&checked));
        Running::start(self.command(program)?.args(["-db", "-f"]).arg(&file), &self.file("haproxy.log"))
    }

    /// Runs `bihactl proxy` on all addresses, with its health checks at [`BALANCER_HTTP`].
    pub fn proxy(&self) -> Result<Running> {
        let nodes = self.cluster.nodes().iter().map(|node| Ok(http::address(node)?.to_string()));
        let nodes = nodes.collect::<Result<Vec<_>>>()?.join(",");
        let options = ["proxy", "--nodes", &nodes, "--listen", "*", "--http-listen", BALANCER_HTTP];
        Running::start(self.command(&self.cluster.bihactl)?.args(options), &self.file("proxy.log"))
    }

    /// Runs PgBouncer with the file of `bihactl generate pgbouncer OPTIONS`.
    pub fn pgbouncer(&self, program: &Path, options: &[&str]) -> Result<Running> {
        let (users, file) = (self.file("users"), self.file("pgbouncer.ini"));
        fs::write(&users, "\"postgres\" \"\"\n")?;
        // PgBouncer refuses to run as root.
        let user = if is_root() { "user = postgres\n" } else { "" };
        let here = format!("{PGBOUNCER_HERE}{user}auth_file = {}\n", users.display());
        fs::write(&file, config(self.cluster, &[&["pgbouncer"], options].concat())? + &here)?;
        Running::start(self.command(program)?.arg(file), &self.file("pgbouncer.log"))
    }

    /// Runs Keepalived with the file of `bihactl generate keepalived OPTIONS`, for [`VIRTUAL_IP`].
    pub fn keepalived(&self, program: &Path, options: &[&str]) -> Result<Running> {
        let [_, address, _, interface] = VIP_OPTIONS;
        let arguments =
            [&["keepalived", "--virtual-ip", address, "--interface", interface], options].concat();
        let file = self.file("keepalived.conf");
        fs::write(&file, config(self.cluster, &arguments)?)?;
        let mut command = self.command(program)?;
        command.args(["--vrrp", "--dont-fork", "--log-console", "--use-file"]).arg(&file);
        // Newer versions lock even the files of processes that they do not start.
        for process in ["pid", "vrrp_pid", "checkers_pid", "bfd_pid"] {
            command.arg(format!("--{process}")).arg(self.file(&format!("keepalived.{process}")));
        }
        Running::start(&mut command, &self.file("keepalived.log"))
    }
}

/// Runs HAProxy until the result is dropped.
pub fn start_haproxy(cluster: &Cluster, program: &Path) -> Result<Running> {
    let running = Host { cluster, id: CLIENT }.haproxy(program, &[])?;
    wait_until("the way to the leader", START, || expect_behind(HAPROXY, "f"))?;
    Ok(running)
}

/// Runs PgBouncer with transaction pooling in front of HAProxy until the result is dropped.
pub fn start_pgbouncer(cluster: &Cluster, program: &Path) -> Result<Running> {
    let running = Host { cluster, id: CLIENT }.pgbouncer(program, &TRANSACTION_POOLING)?;
    wait_until("the way through the pooler", START, || expect_behind(PGBOUNCER, "f"))?;
    Ok(running)
}

/// Copies examples/biha-pgbouncer to where the servers' user may run it, and returns its command line for the poolers on these hosts.
pub fn pooler_script(cluster: &Cluster, poolers: &[u32]) -> Result<String> {
    let script = cluster.directory.join("biha-pgbouncer");
    fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/biha-pgbouncer"), &script)?;
    let poolers = poolers.iter().map(|id| address(*id)).collect::<Vec<_>>().join(" ");
    Ok(format!("env BIHA_POOLERS=\"{poolers}\" BIHA_POOLER_USER=postgres {}", script.display()))
}

/// Makes [`pooler_script`] the event command of all nodes, and waits for its first run.
pub fn set_pooler_script(cluster: &Cluster, script: &str) -> Result<()> {
    cluster.nodes().iter().try_for_each(|node| {
        let mark = node.log_mark();
        node.set("biha.event_command", &format!("{script} %e %s"))?;
        node.wait_log(mark, "for the event \"start\"", LONG_ENOUGH)
    })
}

/// Runs Keepalived on all nodes, until the results are dropped.
pub fn start_keepalived(cluster: &Cluster, program: &Path) -> Result<Vec<Running>> {
    cluster.nodes().iter().map(|node| Host { cluster, id: node.id }.keepalived(program, &[])).collect()
}

fn in_namespace(runner: &Runner) -> Command {
    let mut command = Command::new("nsenter");
    let namespace = runner.namespace.as_deref().unwrap_or_default();
    command.arg(format!("--net=/run/netns/{namespace}")).arg("--").stdin(Stdio::null());
    command
}

/// Runs a node's `bihactl vip` until the result is dropped.
pub fn start_vip(cluster: &Cluster, node: &Node, options: &[&str]) -> Result<Running> {
    Running::start(&mut vip_command(cluster, node, options), &vip_log(cluster, node))
}

/// What a node's service says.
pub fn vip_log(cluster: &Cluster, node: &Node) -> PathBuf {
    cluster.directory.join(format!("vip-{}.log", node.id))
}

/// `bihactl vip` as its unit runs it: as an ordinary user with two capabilities.
pub fn vip_command(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Command {
    let capabilities = "-all,+net_admin,+net_raw";
    let mut command = in_namespace(&node.runner);
    command.arg("setpriv");
    if is_root() {
        command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]);
    }
    for set in ["inh-caps", "ambient-caps", "bounding-set"] {
        command.arg(format!("--{set}={capabilities}"));
    }
    command.arg("--").arg(&cluster.bihactl).arg("vip").args(arguments);
    command
}

/// Where clients of the virtual address connect. The harness gives each server a port of its own, and a wrong one is refused at once.
pub fn virtual_addresses(cluster: &Cluster) -> Vec<Address> {
    cluster.nodes().iter().map(|node| Address { host: VIRTUAL_IP.into(), port: node.address.port }).collect()
}
