//! Making nodes: with bihactl, as an operator would; or without biha, to compare with.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::cluster::{Builder, Cluster, Replication};
use crate::need;
use crate::network::Network;
use crate::node::Node;
use crate::run::{is_isolated, is_root, run};
use crate::wait::{LONG_ENOUGH, poll_servers};

impl Builder {
    /// [`Builder::start`] that makes the nodes with bihactl in any case.
    pub fn start_anew(self) -> Result<Cluster> {
        self.prepare()?.create_nodes()
    }
}

impl Cluster {
    /// Makes all nodes of a prepared cluster with bihactl, and completes the cluster.
    pub(crate) fn create_nodes(mut self) -> Result<Cluster> {
        for _ in 1..=self.builder.nodes {
            self.add_node()?;
        }
        self.complete()
    }

    /// What a builder asks for besides the nodes with data.
    pub(crate) fn complete(mut self) -> Result<Cluster> {
        if let Some(mode) = self.builder.referee
            && self.referee.is_none()
        {
            let referee = self.next_node()?;
            add_referee(&self, &referee, mode)?;
            self.referee = Some(referee);
        }
        if let Some((period, max_lost)) = self.builder.heartbeat {
            let leader = self.wait_healthy(LONG_ENOUGH)?;
            leader.biha_value(&format!("SELECT biha.set_heartbeat_send_period({period})"))?;
            leader.biha_value(&format!("SELECT biha.set_heartbeat_max_lost({max_lost})"))?;
        }
        if self.builder.nodes > 0 {
            self.settle()?;
        }
        Ok(self)
    }

    /// Makes the next node and starts it: the first with `bihactl init`, the others with `bihactl add`.
    pub fn add_node(&mut self) -> Result<&Node> {
        let node = self.next_node()?;
        self.join(node)
    }

    /// Stops all nodes, runs pg_checksums with this option on each node, and starts them again.
    pub fn run_pg_checksums(&self, option: &str) -> Result<()> {
        let leader = self.leader()?;
        for node in self.others(leader.id).into_iter().chain([leader]) {
            node.stop(crate::node::StopMode::Fast)?;
            run(node.program("pg_checksums").arg(option).arg(&node.data))?;
        }
        self.nodes().iter().try_for_each(Node::start)?;
        self.settle().map(drop)
    }

    /// Makes and starts a node for which [`Cluster::next_node`] has prepared a host.
    pub fn join(&mut self, node: Node) -> Result<&Node> {
        match (self.builder.replication, self.nodes.first()) {
            (Replication::Biha, None) => init(self, &node)?,
            (Replication::Biha, Some(_)) => add(self, &node)?,
            (Replication::Plain, None) => plain_primary(self, &node)?,
            (Replication::Plain, Some(primary)) => plain_standby(primary, &node)?,
        }
        self.adopt(node)
    }
}

/// File with the magic string for `bihactl add`, in the cluster's directory.
pub fn magic_file(cluster: &Path) -> PathBuf {
    cluster.join("magic")
}

/// The cluster's first node: `bihactl init`, then started with the test's settings.
pub fn init(cluster: &Cluster, node: &Node) -> Result<()> {
    let mut command = bihactl(cluster, "init", node);
    command.args(["--username", "postgres"]);
    if let Some(count) = cluster.builder.sync_standbys {
        command.arg(format!("--sync-standbys={count}"));
        command.arg(format!("--sync-standbys-min={}", cluster.builder.sync_standbys_min));
    }
    if !cluster.builder.encrypted && cluster.builder.release.is_none() {
        command.arg("--no-encryption");
    }
    let segment_size = cluster.builder.small_segments.then_some("--wal-segsize=1");
    let options: Vec<&str> = cluster.builder.initdb.as_deref().into_iter().chain(segment_size).collect();
    if !options.is_empty() {
        command.arg(format!("--options={}", options.join(" ")));
    }
    run(&mut command)?;
    configure(cluster, node)?;
    node.start()?;
    node.wait_state(&["LEADER_RW"], LONG_ENOUGH).map(drop)
}

/// A further node: `bihactl add --start`. Waits until it is a voter, because nodes are added one at a time.
pub fn add(cluster: &Cluster, node: &Node) -> Result<()> {
    // The check of the network would cost half a second for each node of each scenario.
    let mut command = add_command(cluster, node);
    if cluster.builder.release.is_none() {
        command.arg("--no-network-check");
    }
    run(&mut command)?;
    wait_voter(cluster, node)
}

/// The referee: `bihactl add --mode MODE`, then started with the test's settings.
pub fn add_referee(cluster: &Cluster, node: &Node, mode: &str) -> Result<()> {
    let without_check = cluster.builder.release.is_none().then_some("--no-network-check");
    run(bihactl(cluster, "add", node).args(["--mode", mode]).args(without_check))?;
    let lines = format!(
        "\n# of the cluster tests\n{}{}",
        common_settings(cluster),
        Settings::of_referee(cluster).last
    );
    node.append("postgresql.conf", &lines)?;
    node.prepend("pg_hba.conf", &client_rules(cluster))?;
    if !is_root() {
        create_superuser(node)?;
    }
    node.start()?;
    wait_voter(cluster, node)
}

/// A referee's superuser has the name of the operating system user, and its server accepts no writes once it runs with biha.
fn create_superuser(referee: &Node) -> Result<()> {
    // biha creates the signal file again at the start.
    let script = r#"rm -f "$1/standby.signal"
        echo 'CREATE ROLE postgres SUPERUSER LOGIN' | "$0" --single -D "$1" -c default_transaction_read_only=off template1"#;
    run(referee
        .runner
        .command("sh")
        .args(["-ec", script])
        .arg(referee.bindir.join("postgres"))
        .arg(&referee.data))
    .map(drop)
}

fn wait_voter(cluster: &Cluster, node: &Node) -> Result<()> {
    let joining = format!("SELECT joining FROM biha.config() WHERE id = {}", node.id);
    poll_servers(&format!("node {} to be a voter", node.id), LONG_ENOUGH, || {
        ensure!(cluster.leader()?.biha_value(&joining)? == "f", "it is still joining");
        Ok(())
    })
}

/// Writes a new magic string for the next `bihactl add`. A magic string names the node that made it, and that node
/// may be gone.
pub fn write_magic(cluster: &Cluster) -> Result<()> {
    let leader = cluster.wait_leader(LONG_ENOUGH)?;
    let magic = leader.biha_value("SELECT biha.get_magic_string()")?;
    fs::write(magic_file(&cluster.directory), magic).context("could not write the magic string")
}

/// The `bihactl add` of a further node.
pub fn add_command(cluster: &Cluster, node: &Node) -> Command {
    let mut command = bihactl(cluster, "add", node);
    command.arg("--start").arg("--log").arg(&node.log);
    command
}

/// A `bihactl` that makes a node: `init` or `add`.
pub fn bihactl(cluster: &Cluster, action: &str, node: &Node) -> Command {
    let mut command = node.runner.command(&cluster.bihactl);
    command.arg(action).args(identity(node)).arg("--magic-file").arg(magic_file(&cluster.directory));
    command.arg("--bindir").arg(&node.bindir);
    if cluster.builder.own_address_only {
        command.arg(format!("--listen-addresses={}", node.address.host));
    }
    command
}

fn identity(node: &Node) -> [String; 5] {
    [
        format!("--biha-node-id={}", node.id),
        format!("--host={}", node.address.host),
        format!("--port={}", node.address.port),
        format!("--biha-port={}", node.control_port),
        format!("--pgdata={}", node.data.display()),
    ]
}

/// Adds the settings of the test, and lets its clients log in. Further nodes get both with their base backup.
pub fn configure(cluster: &Cluster, node: &Node) -> Result<()> {
    let Settings { first, last } = Settings::of(cluster);
    node.prepend("postgresql.conf", &first)?;
    let common = common_settings(cluster);
    node.append(
        "postgresql.conf",
        &format!("\n# of the cluster tests\n{common}shared_buffers = '64MB'\n{last}"),
    )?;
    // These lines come first, because initdb's own lines demand a password.
    node.prepend("pg_hba.conf", &client_rules(cluster))
}

/// Lines of postgresql.conf with a test's own settings.
pub struct Settings {
    /// What biha has to overrule at times, and so stands before its include line.
    pub first: String,
    /// The others.
    pub last: String,
}

impl Settings {
    /// Those of this cluster.
    pub fn of(cluster: &Cluster) -> Settings {
        let is_first = |(name, _): &&(String, String)| name == "restore_command";
        let (first, last): (Vec<_>, Vec<_>) = cluster.builder.settings.iter().partition(is_first);
        Settings { first: setting_lines(first), last: setting_lines(last) }
    }

    /// Those of its referee, whose server holds no data.
    pub fn of_referee(cluster: &Cluster) -> Settings {
        let own = cluster.builder.settings.iter().filter(|(name, _)| name.starts_with("biha."));
        Settings { first: String::new(), last: setting_lines(own.collect()) }
    }
}

fn setting_lines(settings: Vec<&(String, String)>) -> String {
    settings.iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect()
}

/// The addresses of the tests' clients, for pg_hba.conf. On loopback, "samenet" would admit the machine's neighbors.
pub fn client_addresses(cluster: &Cluster) -> &'static str {
    match cluster.builder.network {
        Network::Loopback => "127.0.0.0/8",
        Network::Namespaces => "samenet",
    }
}

/// Lines of pg_hba.conf for the clients of the tests.
fn client_rules(cluster: &Cluster) -> String {
    let addresses = client_addresses(cluster);
    // An ordinary user's name is not that of the superuser, so peer authentication would refuse it.
    let local = if is_root() { "" } else { "local all,replication postgres trust\n" };
    format!("{local}host all postgres {addresses} trust\nhost replication postgres {addresses} trust\n")
}

/// What every server of the tests needs, with data or not.
fn common_settings(cluster: &Cluster) -> String {
    // A killed server leaves its segments behind, and the /dev/shm of a container has only 64 MB.
    let is_shared = env::var_os(need::DECLARED).is_some() && !is_isolated();
    let segments = if is_shared { "dynamic_shared_memory_type = mmap\n" } else { "" };
    format!(
        "{segments}log_line_prefix = '%m [%p] %b %e '\n\
         log_min_error_statement = panic\n\
         unix_socket_directories = '{}'\n",
        cluster.directory.join("sockets").display()
    )
}

/// The first server of a cluster without biha.
pub fn plain_primary(cluster: &Cluster, node: &Node) -> Result<()> {
    run(node
        .program("initdb")
        .args(["--auth=trust", "--username=postgres", "--data-checksums", "-D"])
        .arg(&node.data))?;
    configure(cluster, node)?;
    // Settings that bihactl makes, too, so that both kinds of clusters can be compared.
    let own = format!(
        "listen_addresses = '*'\nport = {}\n\
         wal_retrieve_retry_interval = 200ms\n\
         wal_keep_size = 1GB\nmax_replication_slots = 11\n\
         recovery_init_sync_method = syncfs\n",
        node.address.port
    );
    node.append("postgresql.conf", &own)?;
    if cluster.builder.encrypted {
        let mut openssl = node.runner.command("openssl");
        openssl.args([
            "req",
            "-x509",
            "-nodes",
            "-subj",
            "/CN=plain",
            "-keyout",
            "server.key",
            "-out",
            "server.crt",
        ]);
        run(openssl.current_dir(&node.data))?;
        node.append("postgresql.conf", "ssl = on\n")?;
    }
    if let Some(count @ 1..) = cluster.builder.sync_standbys {
        let names = format!("synchronous_standby_names = 'ANY {count} (*)'\n");
        node.append("postgresql.conf", &names)?;
    }
    node.start()
}

/// A streaming standby with its slot.
pub fn plain_standby(primary: &Node, node: &Node) -> Result<()> {
    copy_as_standby(primary, node)?;
    node.start()
}

/// The files and the slot of a streaming standby.
pub fn copy_as_standby(primary: &Node, node: &Node) -> Result<()> {
    let slot = format!("standby_{}", node.id);
    let mut command = node.program("pg_basebackup");
    command.args(["-h", &primary.address.host, "-p", &primary.address.port.to_string()]);
    // libpq gives TLS up if it may not look for a certificate in HOME, which can be another user's.
    command.args(["-d", "sslcert=/nonexistent"]);
    command.args(["-U", "postgres", "-R", "-C", "-S", &slot, "-c", "fast", "-D"]).arg(&node.data);
    run(&mut command)?;
    node.append("postgresql.auto.conf", &format!("port = {}\n", node.address.port))
}
