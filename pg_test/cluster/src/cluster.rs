//! A cluster of servers: making it, looking at it, breaking its network, and cleaning up after it.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::id;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::client::{Address, reusing_sessions};
use crate::cpu_share::CpuShare;
use crate::disk::{self, Disk};
use crate::need::{Need, expect_declared, require};
use crate::network::{CLIENT, Namespaces, Network, address};
use crate::node::Node;
use crate::process::{adopt_orphans, kill_all, kill_host};
use crate::release::{self, Release};
use crate::run::{Runner, base_directory, find_bihactl, is_isolated, make_directory, pg_bindir};
use crate::settle::Settling;
use crate::wait::{LONG_ENOUGH, poll_servers};
use crate::wallclock::{self, WallClock};

/// First port of the servers. On loopback each cluster takes a block of its own from here on.
const FIRST_PORT: u16 = 21400;
/// End of the blocks. From 32768 on the system gives ports to outgoing connections.
const END_PORT: u16 = 32000;
/// Ports of one cluster.
const PORTS_OF_CLUSTER: u16 = 100;
/// Ports of one node. Node 1 begins this far after the cluster's first port.
const PORTS_OF_NODE: u16 = 10;

/// How the servers replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// biha, made with bihactl.
    Biha,
    /// PostgreSQL's own streaming replication, to compare biha with. The first node is the primary.
    Plain,
}

/// The cluster that is to be made.
#[derive(Clone, Debug)]
pub struct Builder {
    /// How the servers replicate.
    pub replication: Replication,
    /// Number of nodes.
    pub nodes: u32,
    /// The mode of a referee, if there is one besides the nodes. It gets the next number.
    pub referee: Option<&'static str>,
    /// What connects the nodes.
    pub network: Network,
    /// Number of synchronous standbys that a commit waits for. 0 is asynchronous. `None` is the default: biha's default level, and
    /// asynchronous replication without biha and in older releases.
    pub sync_standbys: Option<u32>,
    /// How few they may be while others are missing. -1 is never fewer.
    pub sync_standbys_min: i32,
    /// Are replication and copies encrypted? Unlike with bihactl they are not by default, which saves CPU time.
    pub encrypted: bool,
    /// Does each node listen only on its own address?
    pub own_address_only: bool,
    /// Lines for postgresql.conf.
    pub settings: Vec<(String, String)>,
    /// Options for the first node's initdb.
    pub initdb: Option<String>,
    /// Are WAL segments 1 MB instead of 16 MB?
    pub small_segments: bool,
    /// Why the nodes' data cannot be compared at the end of the scenario, if that is so.
    pub not_compared: Option<&'static str>,
    /// Heartbeat period in ms and number of heartbeats that may be lost, if not the default.
    pub heartbeat: Option<(u32, u32)>,
    /// An older release of biha that all nodes begin with.
    pub release: Option<Release>,
    /// Directory to use and to keep; by default a temporary one.
    pub directory: Option<PathBuf>,
    /// Has each node a disk of its own?
    pub disks: bool,
    /// Has each node a wall clock of its own?
    pub clocks: bool,
    /// Has each node an equal share of the processors?
    pub cpu_shares: bool,
    /// Are the nodes' inodes kept in different disk blocks? See [`disk::spread_subdirectories`].
    pub separate_inodes: bool,
    /// The first of the ports on loopback, if the caller has reserved them.
    pub(crate) first_port: Option<u16>,
}

impl Builder {
    /// Number of nodes; 3 by default. With 0 the scenario makes them.
    pub fn nodes(mut self, nodes: u32) -> Self {
        self.nodes = nodes;
        self
    }

    /// Adds a referee to the nodes.
    pub fn referee(mut self) -> Self {
        self.referee = Some("referee");
        self
    }

    /// Adds a referee that receives WAL.
    pub fn referee_with_wal(mut self) -> Self {
        self.referee = Some("referee_with_wal");
        self
    }

    /// What connects the nodes. By default these are namespaces where they work, but the scenario may not depend on them.
    pub fn network(mut self, network: Network) -> Self {
        if network == Network::Namespaces {
            require(Need::Network);
        }
        self.network = network;
        self
    }

    /// Number of synchronous standbys that a commit waits for.
    pub fn sync_standbys(mut self, k: u32) -> Self {
        self.sync_standbys = Some(k);
        self
    }

    /// Chooses asynchronous replication, for a scenario about commits that only the leader has.
    pub fn asynchronous(self) -> Self {
        self.sync_standbys(0)
    }

    /// Do commits wait for standbys?
    pub fn is_synchronous(&self) -> bool {
        let by_default = self.replication == Replication::Biha && self.release.is_none();
        self.sync_standbys.map_or(by_default, |count| count > 0)
    }

    /// How few synchronous standbys a commit may wait for while others are missing.
    pub fn sync_standbys_min(mut self, min: i32) -> Self {
        self.sync_standbys_min = min;
        self
    }

    /// Encrypts replication and copies, as `bihactl init` does by default.
    pub fn encrypted(mut self) -> Self {
        self.encrypted = true;
        self
    }

    /// Makes a cluster that no other machine can reach.
    pub fn loopback_only(mut self) -> Self {
        self.own_address_only = true;
        self.network(Network::Loopback)
    }

    /// A line for every node's postgresql.conf.
    pub fn setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push((name.into(), value.into()));
        self
    }

    /// Options for the first node's initdb.
    pub fn initdb(mut self, options: &str) -> Self {
        self.initdb = Some(options.into());
        self
    }

    /// Makes WAL segments 1 MB, so that their boundaries are frequent.
    pub fn small_segments(mut self) -> Self {
        self.small_segments = true;
        self
    }

    /// Omits the comparison with which a scenario ends that has repaired a node, for this reason.
    pub fn not_compared(mut self, why: &'static str) -> Self {
        self.not_compared = Some(why);
        self
    }

    /// Heartbeat period in ms, and how many may be lost.
    pub fn heartbeat(mut self, period: u32, max_lost: u32) -> Self {
        self.heartbeat = Some((period, max_lost));
        self
    }

    /// PostgreSQL's own replication instead of biha.
    pub fn plain(mut self) -> Self {
        self.replication = Replication::Plain;
        self
    }

    /// Begins with an older release of biha on all nodes.
    pub fn release(mut self, release: Release) -> Self {
        self.release = Some(release);
        self
    }

    /// Gives each node a disk of its own.
    pub fn disks(mut self) -> Self {
        require(Need::Disk);
        self.disks = true;
        self
    }

    /// Gives each node a wall clock of its own.
    pub fn clocks(mut self) -> Self {
        self.clocks = true;
        self
    }

    /// Gives each node an equal share of the processors, however many processes it has. This requires root.
    pub fn cpu_shares(mut self) -> Self {
        self.cpu_shares = true;
        self
    }

    /// Makes the cluster in this directory and keeps it.
    pub fn directory(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Prepares the directory, the network and the programs, and makes no node yet.
    pub fn prepare(self) -> Result<Cluster> {
        adopt_orphans()?;
        disk::remove_stale()?;
        let keep = self.directory.is_some() || env::var_os("BIHA_KEEP").is_some();
        let directory = self.directory.clone().unwrap_or_else(|| unused_directory(&base_directory()));
        make_directory(&directory)?;
        if self.separate_inodes {
            disk::spread_subdirectories(&directory)?;
        }
        let directory = directory.canonicalize()?;
        let sockets = directory.join("sockets");
        make_directory(&sockets)?;
        let bihactl = match (self.replication, &self.release) {
            (Replication::Biha, None) => find_bihactl()?,
            (Replication::Biha, Some(release)) => release.bihactl(),
            (Replication::Plain, _) => PathBuf::new(),
        };
        let clock_library = match self.clocks {
            true => Some(wallclock::library(&directory.join("bin"))?),
            false => None,
        };
        let namespaces = match self.network {
            Network::Loopback => None,
            Network::Namespaces => Some(Namespaces::create()?),
        };
        let is_reserved = namespaces.is_some() || self.first_port.is_some();
        let port_block = if is_reserved { None } else { Some(PortBlock::reserve()?) };
        let bindir = pg_bindir()?;
        let (nodes, last_id) = (Vec::new(), 0);
        Ok(Cluster {
            builder: self,
            directory,
            bihactl,
            bindir,
            namespaces,
            port_block,
            nodes,
            referee: None,
            last_id,
            disks: BTreeMap::new(),
            volumes: Vec::new(),
            clocks: BTreeMap::new(),
            clock_library,
            keep,
        })
    }
}

/// A name for a cluster's directory. Process IDs are reused, and an earlier process may have kept its files.
fn unused_directory(parent: &Path) -> PathBuf {
    static MADE: AtomicU32 = AtomicU32::new(0);
    loop {
        let path = parent.join(format!("biha-test-{}-{}", id(), MADE.fetch_add(1, Ordering::Relaxed)));
        if !path.exists() {
            return path;
        }
    }
}

/// A cluster. When it is dropped its processes are killed, and its namespaces and files are removed. A scenario that
/// fails keeps the files.
#[derive(Debug)]
pub struct Cluster {
    /// What was asked for.
    pub builder: Builder,
    /// The directory that has all files of the cluster.
    pub directory: PathBuf,
    /// The bihactl that the cluster's commands use.
    pub bihactl: PathBuf,
    bindir: PathBuf,
    namespaces: Option<Namespaces>,
    port_block: Option<PortBlock>,
    /// The nodes with data.
    pub(crate) nodes: Vec<Node>,
    pub(crate) referee: Option<Node>,
    /// The last number that was given to a node. No number is used twice.
    last_id: u32,
    disks: BTreeMap<u32, Disk>,
    /// The nodes' further disks.
    volumes: Vec<(u32, Disk)>,
    /// The clocks of all nodes, also of removed ones, because other nodes still have events of theirs.
    clocks: BTreeMap<u32, WallClock>,
    clock_library: Option<PathBuf>,
    keep: bool,
}

impl Cluster {
    /// Three nodes with biha, in namespaces if the harness can make them.
    pub fn builder() -> Builder {
        Builder {
            replication: Replication::Biha,
            nodes: 3,
            referee: None,
            network: Network::best(),
            sync_standbys: None,
            sync_standbys_min: -1,
            encrypted: false,
            own_address_only: false,
            settings: Vec::new(),
            initdb: None,
            small_segments: false,
            not_compared: None,
            heartbeat: None,
            release: None,
            directory: None,
            disks: false,
            clocks: false,
            cpu_shares: false,
            separate_inodes: false,
            first_port: None,
        }
    }

    /// Counts a node that the scenario has made by itself.
    pub fn adopt(&mut self, node: Node) -> Result<&Node> {
        self.nodes.push(node);
        self.nodes.last().context("no node")
    }

    /// Prepares a host for a node with the next number: its network, and its disk and clock if asked for.
    pub fn next_node(&mut self) -> Result<Node> {
        self.last_id += 1;
        let id = self.last_id;
        let offset = PORTS_OF_NODE * u16::try_from(id)?;
        ensure!(offset < PORTS_OF_CLUSTER || self.namespaces.is_some(), "no port is left for node {id}");
        let port = self.first_port() + offset;
        let (host, mut runner) = match &mut self.namespaces {
            None => ("127.0.0.1".to_string(), Runner::default()),
            Some(namespaces) => {
                namespaces.add_node(id)?;
                (address(id), namespaces.runner(id))
            }
        };
        let bindir = match &self.builder.release {
            Some(release) => release.copy_postgresql(&self.own_postgresql(id))?,
            None => self.bindir.clone(),
        };
        // Without --bindir, bihactl takes the first PostgreSQL on the path, which must not be the machine's own.
        runner.environment.push(("PATH".into(), format!("{}:{}", bindir.display(), env::var("PATH")?)));
        if let Some(library) = &self.clock_library {
            let clock = WallClock::create(self.directory.join(format!("clock{id}")))?;
            runner.environment.extend(clock.environment(library));
            self.clocks.insert(id, clock);
        }
        if self.builder.cpu_shares {
            runner.cpu_share = Some(Arc::new(CpuShare::create()?));
        }
        if self.builder.disks {
            self.disks.insert(id, Disk::create(&self.directory.join(format!("disk{id}")))?);
        }
        Ok(Node {
            id,
            address: Address { host, port },
            control_port: port + 1,
            data: self.data_directory(id),
            log: self.directory.join(format!("n{id}.log")),
            runner,
            bindir,
            last_postmaster: Arc::default(),
        })
    }

    /// The first port of the cluster's block.
    pub(crate) fn first_port(&self) -> u16 {
        self.port_block.as_ref().map(|block| block.first).or(self.builder.first_port).unwrap_or(FIRST_PORT)
    }

    /// A node's copy of PostgreSQL in a cluster that begins with an older release.
    fn own_postgresql(&self, id: u32) -> PathBuf {
        self.directory.join(format!("pg{id}"))
    }

    /// Where a node's data directory is.
    pub fn data_directory(&self, id: u32) -> PathBuf {
        let place = self.disks.get(&id).map_or(&self.directory, |disk| &disk.mount);
        place.join(format!("n{id}"))
    }

    /// A node's own disk.
    pub fn disk(&self, id: u32) -> Result<&Disk> {
        self.disks.get(&id).with_context(|| format!("node {id} has no disk of its own"))
    }

    /// Gives a node a further disk, and returns its mount point.
    pub fn add_volume(&mut self, id: u32, name: &str) -> Result<PathBuf> {
        let mount = self.directory.join(format!("{name}{id}"));
        self.volumes.push((id, Disk::create_lazy(&mount)?));
        Ok(mount)
    }

    /// Like [`Cluster::add_volume`], with a disk of this size.
    pub fn add_small_volume(&mut self, id: u32, name: &str, bytes: u64) -> Result<PathBuf> {
        let mount = self.directory.join(format!("{name}{id}"));
        self.volumes.push((id, Disk::create_small(&mount, bytes)?));
        Ok(mount)
    }

    /// Cuts the power of these nodes' hosts at once: all their processes end, and their disks lose what was not synced. The disks are
    /// usable again afterwards.
    pub fn cut_power(&self, ids: &[u32]) -> Result<()> {
        for id in ids {
            kill_host(self.node(*id).runner.namespace.as_ref().context("a host needs a network namespace")?)?;
        }
        let mut disks = ids.iter().map(|id| self.disk(*id)).collect::<Result<Vec<_>>>()?;
        disks.extend(self.volumes.iter().filter(|(id, _)| ids.contains(id)).map(|(_, disk)| disk));
        disks.iter().try_for_each(|disk| disk.lose_power())?;
        disks.iter().try_for_each(|disk| disk.mend())
    }

    /// A node's own wall clock, also of one that is gone.
    pub fn clock(&self, id: u32) -> Option<&WallClock> {
        self.clocks.get(&id)
    }

    /// Lets all disks that hang answer again, because a process that waits for one cannot even be killed.
    pub fn thaw_disks(&self) {
        self.disks.values().for_each(Disk::thaw);
    }

    /// Kills the processes of a removed node, and deletes its files but for the log.
    pub fn clear_away(&mut self, id: u32) -> Result<()> {
        let data = self.data_directory(id);
        kill_all(&data)?;
        if let Some(disk) = self.disks.remove(&id) {
            return disk.destroy();
        }
        if !data.exists() {
            return Ok(());
        }
        fs::remove_dir_all(&data).with_context(|| format!("could not remove {}", data.display()))
    }

    /// Takes a node that was removed from the cluster off the list of nodes, and gives it. [`Cluster::wait_healthy`]
    /// does not wait for it any more.
    pub fn forget(&mut self, id: u32) -> Result<Node> {
        let index = self.nodes.iter().position(|node| node.id == id).context("no such node")?;
        Ok(self.nodes.remove(index))
    }

    /// The referee. Panics if there is none, because the scenario itself is wrong then.
    pub fn referee(&self) -> &Node {
        self.referee.as_ref().expect("a referee was asked for")
    }

    /// All servers: the nodes with data, and the referee.
    pub fn servers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().chain(&self.referee)
    }

    /// All nodes with data, by number.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Installs this release for a running node that has an older one; it is used from the next start.
    pub fn install_this_release(&self, id: u32) -> Result<()> {
        release::install_current(&self.own_postgresql(id))
    }

    /// Puts the older release back on a node that is stopped, and its secrets where that release expects them.
    pub fn install_older_release(&self, id: u32) -> Result<()> {
        let release = self.builder.release.as_ref().context("the cluster has no older release")?;
        ensure!(self.node(id).postmaster().is_none(), "node {id} runs");
        self.node(id).use_former_place_of_secrets()?;
        release.install(&self.own_postgresql(id))
    }

    /// The node with this number. Panics if there is none, because the scenario itself is wrong then.
    pub fn node(&self, id: u32) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap_or_else(|| panic!("no node {id}"))
    }

    /// All nodes but one.
    pub fn others(&self, id: u32) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.id != id).collect()
    }

    /// Addresses of all nodes, for a multi-host string.
    pub fn addresses(&self) -> Vec<Address> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The one node that takes writes.
    pub fn leader(&self) -> Result<&Node> {
        self.leader_among(&self.nodes.iter().collect::<Vec<_>>())
    }

    /// The one node among these that takes writes. No other node is asked, because a frozen one does not answer.
    pub fn leader_among<'a>(&self, nodes: &[&'a Node]) -> Result<&'a Node> {
        let mut seen = Vec::new();
        let mut leaders = Vec::new();
        for node in nodes {
            let state = self.claimed_state(node);
            if state.as_deref().is_ok_and(|state| state == "LEADER_RW") {
                leaders.push(*node);
            }
            seen.push(format!("{}: {}", node.id, state.unwrap_or_else(|error| format!("{error:#}"))));
        }
        ensure!(leaders.len() < 2, "TWO LEADERS: {}", seen.join(", "));
        leaders.pop().with_context(|| format!("no leader: {}", seen.join(", ")))
    }

    /// The state that a node says it is in.
    fn claimed_state(&self, node: &Node) -> Result<String> {
        match self.builder.replication {
            Replication::Plain if node.in_recovery()? => Ok("FOLLOWER".into()),
            Replication::Plain => Ok("LEADER_RW".into()),
            Replication::Biha => Ok(node.own_status()?.state),
        }
    }

    /// Waits for the one node that takes writes.
    pub fn wait_leader(&self, timeout: Duration) -> Result<&Node> {
        poll_servers("a leader that takes writes", timeout, || self.leader())
    }

    /// Waits for a leader that is not this node, and asks only the others.
    pub fn wait_leader_other_than(&self, id: u32, timeout: Duration) -> Result<&Node> {
        let others = self.others(id);
        poll_servers("another leader that takes writes", timeout, || self.leader_among(&others))
    }

    /// Waits until one leader takes writes and all others stream from it, and both sides know that.
    pub fn wait_healthy(&self, timeout: Duration) -> Result<&Node> {
        poll_servers("one leader and all others streaming", timeout, || self.expect_healthy())
    }

    /// The number of members that receive the leader's WAL.
    pub fn standbys(&self) -> usize {
        let receives_wal = self.builder.referee == Some("referee_with_wal") && self.referee.is_some();
        self.nodes.len() - 1 + usize::from(receives_wal)
    }

    /// Checks the conditions of [`Cluster::wait_healthy`] once, and returns the leader.
    fn expect_healthy(&self) -> Result<&Node> {
        let leader = self.leader()?;
        // Consumers of WAL stream through slots with other names.
        let sql = "SELECT count(*) FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid
            WHERE state = 'streaming' AND slot_name ~ '^(biha_node|standby)_'";
        let mut streaming: usize = self.server_value(leader, sql)?.parse()?;
        let expected = self.standbys();
        if !self
            .server_value(leader, "SELECT coalesce(current_setting('biha.wal_sources', true), '')")?
            .is_empty()
        {
            for node in self.others(leader.id) {
                streaming += self.server_value(node, sql)?.parse::<usize>()?;
            }
        }
        ensure!(streaming == expected, "{streaming} stream, and node {} leads", leader.id);
        if self.builder.replication == Replication::Plain {
            return Ok(leader);
        }
        let own = leader.own_status()?;
        for node in self.others(leader.id) {
            let status = node.own_status()?;
            ensure!(
                status.state == "FOLLOWER" && status.leader == Some(leader.id) && status.term == own.term,
                "{status:?}, leader {own:?}"
            );
            // The leader learns of the node's state up to a heartbeat later, and bihactl decides by the leader's view.
            let seen =
                leader.biha_value(&format!("SELECT state FROM biha.status_v WHERE id = {}", node.id))?;
            ensure!(seen == "FOLLOWER", "the leader sees node {} in the state {seen}", node.id);
        }
        Ok(leader)
    }

    /// Waits for the conditions of `bihactl status --wait`, and returns the leader. All members must be running and connected.
    pub fn settle(&self) -> Result<&Node> {
        self.settle_within(LONG_ENOUGH)
    }

    /// [`Cluster::settle`] with another timeout.
    pub fn settle_within(&self, timeout: Duration) -> Result<&Node> {
        let mut settling = Settling::default();
        poll_servers("the cluster to settle", timeout, || {
            let leader = self.expect_healthy()?;
            let followers = self.others(leader.id);
            if self.builder.replication == Replication::Biha {
                settling.expect_settled(leader, &followers)?;
            }
            Ok(leader)
        })
    }

    /// Waits until all nodes have replayed what the leader has written by now.
    pub fn wait_caught_up(&self, timeout: Duration) -> Result<()> {
        reusing_sessions(|| {
            let leader = self.leader()?;
            let end = self.server_value(leader, "SELECT pg_current_wal_flush_lsn()")?;
            let sql = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'::pg_lsn");
            self.others(leader.id).into_iter().try_for_each(|node| {
                poll_servers(&format!("node {} to replay {end}", node.id), timeout, || {
                    ensure!(self.server_value(node, &sql)? == "t", "it is behind");
                    Ok(())
                })
            })
        })
    }

    /// A value that is the same in all databases. The query shares its session with the query of the node's state.
    fn server_value(&self, node: &Node, sql: &str) -> Result<String> {
        match self.builder.replication {
            Replication::Plain => node.value(sql),
            Replication::Biha => node.biha_value(sql),
        }
    }

    /// Makes node `target` the leader, with a command that is given to the node `at`.
    pub fn set_leader(&self, at: &Node, target: u32) -> Result<()> {
        let answer = at.biha_value(&format!("SELECT biha.set_leader({target})"))?;
        ensure!(answer == "t", "set_leader answered {answer}");
        Ok(())
    }

    /// The namespaces. This fails unless the scenario has declared that it needs them.
    pub fn network(&self) -> Result<&Namespaces> {
        expect_declared(&Need::Network)?;
        self.namespaces.as_ref().context("links can be cut only in network namespaces")
    }

    /// Adds a host that has no server to the network. Its number must be above those of the nodes.
    pub fn add_host(&mut self, id: u32) -> Result<()> {
        expect_declared(&Need::Network)?;
        self.namespaces.as_mut().context("a further host needs network namespaces")?.add_node(id)
    }

    /// Silently cuts a node off from everyone, clients included.
    pub fn silence(&self, id: u32) -> Result<()> {
        self.network()?.cut(id, CLIENT)?;
        self.partition(id)
    }

    /// Silently cuts a node off from the other nodes; clients still reach it.
    pub fn partition(&self, id: u32) -> Result<()> {
        let mut others = self.servers().filter(|other| other.id != id);
        others.try_for_each(|other| self.network()?.cut(id, other.id))
    }

    /// Restores all links.
    pub fn heal(&self) -> Result<()> {
        self.network()?.heal()
    }

    /// Keeps the files when the cluster is dropped.
    pub fn keep_files(&mut self) {
        self.keep = true;
    }

    /// State, processes and end of the log of each node, for the error of a scenario that failed.
    pub fn dump(&self) -> String {
        self.servers().map(Node::dump).collect()
    }

    /// Kills all servers, frozen ones as well.
    pub fn kill_servers(&self) -> Result<()> {
        self.thaw_disks();
        self.servers().try_for_each(Node::kill_all)?;
        // A scenario may have taken a running node off the list.
        (1..=self.last_id)
            .filter(|id| self.servers().all(|node| node.id != *id))
            .try_for_each(|id| kill_all(&self.data_directory(id)))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.thaw_disks();
        self.servers().for_each(Node::quit);
        if let Err(error) = self.kill_servers() {
            eprintln!("could not end the cluster in {}: {error:#}", self.directory.display());
        }
        if !is_isolated() {
            self.servers().for_each(Node::remove_shared_memory);
        }
        if self.keep {
            for disk in self.disks.values().chain(self.volumes.iter().map(|(_, disk)| disk)) {
                eprintln!("kept, to be mounted with -o loop: {}", disk.image().display());
            }
        }
        // The disks have to be unmounted before their directory can be removed.
        self.disks.clear();
        self.volumes.clear();
        if !self.keep
            && let Err(error) = fs::remove_dir_all(&self.directory)
        {
            eprintln!("could not remove {}: {error}", self.directory.display());
        }
    }
}

/// Ports on loopback that no other cluster uses, also of harness processes that run at the same time.
#[derive(Debug)]
struct PortBlock {
    first: u16,
    /// Listens on the first port for as long as the cluster lives. Only one process can, so the block is reserved by it. No
    /// node has this port.
    _reservation: TcpListener,
}

impl PortBlock {
    fn reserve() -> Result<PortBlock> {
        let listen = |port: u16| TcpListener::bind(("127.0.0.1", port));
        for first in (FIRST_PORT..END_PORT).step_by(PORTS_OF_CLUSTER.into()) {
            let Ok(reservation) = listen(first) else { continue };
            // Programs that are no part of the tests may use ports of the block.
            if (first + 1..first + PORTS_OF_CLUSTER).all(|port| listen(port).is_ok()) {
                return Ok(PortBlock { first, _reservation: reservation });
            }
        }
        bail!("no free ports between {FIRST_PORT} and {END_PORT}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_get_different_ports() {
        let [one, two] = [(); 2].map(|()| PortBlock::reserve().unwrap());
        assert_ne!(one.first, two.first);
    }

    #[test]
    fn the_files_of_an_earlier_process_are_not_reused() {
        let parent = env::temp_dir().join(format!("biha-reuse-test-{}", id()));
        fs::create_dir_all(parent.join(format!("biha-test-{}-0", id()))).unwrap();
        assert!(!unused_directory(&parent).exists());
        fs::remove_dir_all(&parent).unwrap();
    }
}
