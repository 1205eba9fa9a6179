//! Servers under a real Patroni, with etcd, and with HAProxy as Patroni's documentation configures it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Cluster, Replication};
use biha_cluster_tests::entry_points::{HAPROXY, expect_behind};
use biha_cluster_tests::network::{CLIENT, address};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{give_to_server_user, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::{LONG_ENOUGH, wait_until};
use biha_cluster_tests::{http, process};

use crate::documentation::manual;

/// The nodes' own lines.
const OWN: [&str; 3] = [
    "tags: {nofailover: no, clonefrom: false}",
    "tags:\n  failover_priority: 2\n  zone: east",
    "    work_mem: 9MB\ntags:\n  nofailover: yes\n  noloadbalance: true",
];

/// A second port of HAProxy, whose checks have the intervals that autobase configures.
pub const HAPROXY_WITH_FASTINTER: u16 = HAPROXY + 1;

/// What distinguishes the file of one member.
#[derive(Default)]
pub struct Member {
    /// Further keys of `restapi`, in flow style.
    pub restapi: String,
    /// The last lines, which follow `postgresql.parameters`.
    pub own: String,
}

/// The root certificate that health checks trust, and their own certificate with its key.
type Https = (PathBuf, PathBuf);

/// The processes end when this value is dropped.
pub struct Deployment {
    pub patronis: BTreeMap<u32, Running>,
    programs: PathBuf,
    https: Option<Https>,
    services: Vec<Running>,
    _reaper: Sender<()>,
}

pub fn file_of(node: &Node) -> PathBuf {
    node.data.with_extension("yml")
}

/// Patroni waits until a stopped postmaster is reaped, and the harness is its parent. The thread ends with the result.
fn start_reaper() -> Sender<()> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        while receiver.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout) {
            process::reap_servers();
        }
    });
    sender
}

impl Deployment {
    /// `mode` has further keys of the dynamic configuration, in flow style. Node 1 is the primary.
    pub fn start(cluster: &mut Cluster, mode: &str) -> Result<Deployment> {
        Self::start_members(
            cluster,
            mode,
            &OWN.map(|own| Member { own: own.into(), ..Member::default() }),
            None,
        )
    }

    pub fn start_members(
        cluster: &mut Cluster,
        mode: &str,
        members: &[Member],
        https: Option<Https>,
    ) -> Result<Deployment> {
        let programs = tools::external("patroni").join("bin");
        let url = format!("http://{}:2379", address(CLIENT));
        let mut etcd = Command::new(tools::program("etcd"));
        etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .current_dir(&cluster.directory);
        let services = vec![Running::start(&mut etcd, &cluster.directory.join("etcd.out"))?];
        let mut deployment =
            Deployment { patronis: BTreeMap::new(), programs, https, services, _reaper: start_reaper() };
        cluster.builder.replication = Replication::Plain;
        for member in members {
            let node = cluster.next_node()?;
            fs::write(file_of(&node), configuration(cluster, &node, mode, member))?;
            give_to_server_user(&file_of(&node))?;
            deployment.start_patroni(cluster, &node)?;
            deployment.wait_check(
                cluster.adopt(node.clone())?,
                if node.id == 1 { "/primary" } else { "/health" },
            )?;
        }
        // Patroni restarts a standby in order to copy a logical slot.
        let slots = "SELECT count(*) FROM pg_replication_slots";
        for node in cluster.nodes().iter().take(2) {
            node.wait_value("Patroni's slots", slots, &(members.len() + 1).to_string(), LONG_ENOUGH)?;
        }
        let file = cluster.directory.join("haproxy.cfg");
        fs::write(&file, deployment.haproxy(cluster))?;
        let log = cluster.directory.join("haproxy.out");
        deployment.services.push(Running::start(
            Command::new(tools::program("haproxy")).args(["-db", "-f"]).arg(file),
            &log,
        )?);
        // Until its first checks, HAProxy takes turns among all servers.
        wait_until("HAProxy to find the primary", LONG_ENOUGH, || {
            members.iter().try_for_each(|_| expect_behind(HAPROXY, "f"))
        })?;
        Ok(deployment)
    }

    fn haproxy(&self, cluster: &Cluster) -> String {
        let mut text = "defaults\n mode tcp\n retries 2\n timeout client 30m\n timeout connect 4s\n timeout server 30m\n timeout check 5s\n".to_owned();
        let tls = self.https.as_ref().map_or(String::new(), |(root, client)| {
            format!("check-ssl verify required ca-file {} crt {}", root.display(), client.display())
        });
        for (port, intervals) in [
            (HAPROXY, "inter 3s fall 3 rise 2"),
            (HAPROXY_WITH_FASTINTER, "inter 3s fastinter 1s fall 3 rise 4"),
        ] {
            text += &format!(
                "listen primary{port}\n bind 127.0.0.1:{port}\n option httpchk\n http-check expect status 200\n \
                 default-server {intervals} on-marked-down shutdown-sessions\n"
            );
            for Node { id, address, .. } in cluster.nodes() {
                text += &format!(
                    " server db{id} {}:{} check port {} {tls}\n",
                    address.host,
                    address.port,
                    http::PORT
                );
            }
        }
        text
    }

    pub fn wait_check(&self, node: &Node, path: &str) -> Result<()> {
        wait_until(&format!("{path} of node {}", node.id), LONG_ENOUGH, || {
            let Some((root, client)) = &self.https else {
                ensure!(http::status(node, path)? == 200, "the check fails");
                return Ok(());
            };
            let mut curl = Command::new(tools::program("curl"));
            curl.args(["-sSf", "--noproxy", "*", "--max-time", "5", "--cacert"])
                .arg(root)
                .arg("--cert")
                .arg(client);
            run(curl.arg(format!("https://{}{path}", http::address(node)?))).map(drop)
        })
    }

    pub fn start_patroni(&mut self, cluster: &Cluster, node: &Node) -> Result<()> {
        let mut command = node.runner.command(self.programs.join("patroni"));
        command.arg(file_of(node)).env("HOME", &cluster.directory);
        self.patronis.insert(node.id, Running::start(&mut command, &node.data.with_extension("out"))?);
        Ok(())
    }

    /// A shell with a command of the manual.
    pub fn shell(&self, cluster: &Cluster, id: u32, command: &str) -> Command {
        let node = cluster.node(id);
        let command = command.replace("patronictl", &self.programs.join("patronictl").to_string_lossy());
        manual::shell(cluster, node, &command.replace("/etc/patroni.yml", &file_of(node).to_string_lossy()))
    }

    /// Runs a command of the manual, and stands in for systemd.
    pub fn type_command(&mut self, cluster: &Cluster, id: u32, command: &str) -> Result<String> {
        let before_start = command.strip_suffix(" && sudo systemctl start patroni");
        let said = run(&mut self.shell(cluster, id, before_start.unwrap_or(command)))?;
        eprintln!("db{id}$ {command}\n{said}");
        if before_start.is_some() {
            self.start_patroni(cluster, cluster.node(id))?;
            self.wait_check(cluster.node(id), if id == 1 { "/primary" } else { "/health" })?;
        }
        Ok(said)
    }
}

fn configuration(cluster: &Cluster, node: &Node, mode: &str, Member { restapi, own }: &Member) -> String {
    let (id, host, port, etcd) = (node.id, &node.address.host, node.address.port, address(CLIENT));
    let (directory, data, bindir) = (cluster.directory.display(), node.data.display(), node.bindir.display());
    format!(
        "scope: shop
name: db{id}
restapi: {{listen: '{host}:8008', connect_address: '{host}:8008', {restapi}}}
etcd3: {{host: '{etcd}:2379'}}
watchdog: {{mode: 'off'}}
bootstrap:
  initdb: [data-checksums, no-sync]
  dcs:
    <<: {{loop_wait: 2, {mode}}}
    slots:
      backup: {{type: physical}}
      events: {{type: logical, database: postgres, plugin: test_decoding}}
    postgresql:
      callbacks: {{on_role_change: /bin/true}}
      parameters:
        max_connections: 120
        max_replication_slots: 12
        shared_buffers: 32MB
        shared_preload_libraries: pg_stat_statements
        wal_level: logical
        work_mem: 5MB
        log_line_prefix: '%m [%p] %b %e '
      pg_hba:
      - host all postgres samenet trust
      - local all all trust
      - host replication replicator samenet scram-sha-256
postgresql:
  listen: {host},127.0.0.1:{port}
  connect_address: {host}:{port}
  data_dir: {data}
  bin_dir: {bindir}
  pgpass: {data}.pgpass
  basebackup: {{checkpoint: fast}}
  authentication:
    superuser: &login {{username: postgres, password: never-printed}}
    replication: {{<<: *login, username: replicator}}
  parameters:
    unix_socket_directories: {directory}/sockets
{own}"
    )
}
