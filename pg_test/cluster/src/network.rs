//! The network between the nodes: loopback ports, or a network namespace per node on one bridge, where links
//! can be cut so that nothing is closed and nobody is told.
//!
//! A cut drops packets at the receiver (nftables, input hook), so the sender's kernel learns nothing, and
//! address resolution goes on: silence, not an error.

use std::ops::RangeInclusive;
use std::process::{Command, id};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;

use crate::delay::Delay;
use crate::netns::{PREFIX, enter_namespace, ip, nft, remove_stale};
use crate::run::{Runner, run};

/// Stands for the clients where links between nodes are cut: their side of the bridge has this number.
pub const CLIENT: u32 = 0;

/// The variable that is set where network namespaces work.
pub const HAS_NAMESPACES: &str = "BIHA_NETWORK";

/// What a cluster's nodes are connected by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Network {
    /// Ports on 127.0.0.1.
    Loopback,
    /// One network namespace for each node.
    Namespaces,
}

impl Network {
    /// Namespaces if the runner has found that they work, and otherwise loopback.
    pub fn best() -> Network {
        if std::env::var_os(HAS_NAMESPACES).is_some() { Network::Namespaces } else { Network::Loopback }
    }
}

/// The namespaces of one cluster; removed on drop.
#[derive(Debug)]
pub struct Namespaces {
    tag: String,
    nodes: Vec<u32>,
    delays: Mutex<Vec<Delay>>,
}

impl Namespaces {
    /// Makes the namespace of the clients, with the bridge, and moves the calling thread into it.
    pub fn create() -> Result<Namespaces> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        remove_stale()?;
        let tag = format!("{PREFIX}{}-{}", id(), MADE.fetch_add(1, Ordering::Relaxed));
        let made = Namespaces { tag, nodes: Vec::new(), delays: Mutex::default() };
        let hub = made.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        // Otherwise the bridge has the lowest hardware address of its links, which changes when that link is taken off.
        ip(&["-n", &hub, "link", "add", "br0", "address", "02:00:00:00:00:fe", "type", "bridge"])?;
        ip(&["-n", &hub, "address", "add", &format!("{}/24", address(CLIENT)), "dev", "br0"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        made.prepare_cuts(&hub)?;
        enter_namespace(&hub)?;
        Ok(made)
    }

    /// Makes a node's namespace and its link to the bridge.
    pub fn add_node(&mut self, node: u32) -> Result<()> {
        let (hub, name, port) = (self.hub(), self.name(node), port(node));
        ip(&["netns", "add", &name])?;
        self.nodes.push(node);
        ip(&["-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
        ip(&["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
        ip(&["-n", &name, "address", "add", &format!("{}/24", address(node)), "dev", "eth0"])?;
        ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        ip(&["-n", &name, "link", "set", "lo", "up"])?;
        self.prepare_cuts(&name)
    }

    /// Runs `body` in a node's namespace, in a thread of its own.
    pub fn inside<T: Send>(&self, node: u32, body: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let name = self.name(node);
        thread::scope(|scope| {
            let entered = scope.spawn(|| {
                enter_namespace(&name)?;
                body()
            });
            entered.join().map_err(|_| anyhow!("the thread in the namespace of node {node} panicked"))?
        })
    }

    /// How a node's programs are started.
    pub fn runner(&self, node: u32) -> Runner {
        Runner { namespace: Some(self.name(node)), ..Runner::default() }
    }

    /// Silently drops what `from` sends to `to`; one way.
    pub fn cut_one_way(&self, from: u32, to: u32) -> Result<()> {
        let script = format!("add element ip biha cut {{ {} }}\n", address(from));
        nft(&self.name(to), &script)
    }

    /// Silently drops everything between `a` and `b`.
    pub fn cut(&self, a: u32, b: u32) -> Result<()> {
        self.cut_one_way(a, b)?;
        self.cut_one_way(b, a)
    }

    /// Restores the link between `a` and `b`, and no other one.
    pub fn mend(&self, a: u32, b: u32) -> Result<()> {
        [(a, b), (b, a)].into_iter().try_for_each(|(from, to)| {
            nft(&self.name(to), &format!("delete element ip biha cut {{ {} }}\n", address(from)))
        })
    }

    /// Restores all links: ends cuts, losses, delays and limits.
    pub fn heal(&self) -> Result<()> {
        let delays = std::mem::take(&mut *self.delays.lock());
        delays.into_iter().try_for_each(Delay::stop)?;
        for &node in self.nodes.iter().chain([&CLIENT]) {
            nft(&self.name(node), "flush set ip biha cut\nflush chain ip biha losing\n")?;
        }
        for &node in &self.nodes {
            self.set_link(node, true)?;
            let queues = self.shape(node, &format!("qdisc show dev {}", port(node)))?;
            if queues.contains("tbf") || queues.contains("htb") {
                self.shape(node, &format!("qdisc del dev {} root", port(node)))?;
            }
        }
        Ok(())
    }

    /// Drops `percent` of the packets that other nodes send to this one. nftables does that, because many kernels
    /// lack the module netem.
    pub fn lose(&self, node: u32, percent: u64) -> Result<()> {
        let from = format!("ip saddr != {} ip saddr {}/24", address(CLIENT), address(CLIENT));
        let rule = format!("add rule ip biha losing {from} numgen random mod 100 < {percent} drop\n");
        nft(&self.name(node), &rule)
    }

    /// Drops the packets that other nodes send to this one, if they match this expression of nftables.
    pub fn drop_matching(&self, node: u32, expression: &str) -> Result<()> {
        let from = format!("ip saddr != {} ip saddr {}/24", address(CLIENT), address(CLIENT));
        nft(&self.name(node), &format!("add rule ip biha losing iifname eth0 {from} {expression} drop\n"))
    }

    /// Drops the next `count` requests for a connection that the clients' host sends to this port of a node.
    pub fn lose_clients_connections(&self, node: u32, port: u16, count: u32) -> Result<()> {
        let request = format!("ip saddr {} tcp dport {port} tcp flags == syn", address(CLIENT));
        let rule = format!("add rule ip biha losing {request} numgen inc mod 1000000 < {count} drop\n");
        nft(&self.name(node), &rule)
    }

    /// Delays each packet that other nodes send to this one by a random time of up to `longest` ms, so that packets
    /// change their order.
    pub fn delay(&self, node: u32, longest: u64, seed: u64) -> Result<()> {
        self.hold(node, Duration::ZERO..=Duration::from_millis(longest), seed)
    }

    /// Puts this node at the end of a long line: each packet that other nodes send to it takes so many ms.
    pub fn put_far(&self, node: u32, ms: u64) -> Result<()> {
        let time = Duration::from_millis(ms);
        self.hold(node, time..=time, 0)
    }

    fn hold(&self, node: u32, times: RangeInclusive<Duration>, seed: u64) -> Result<()> {
        let delay = Delay::start(&self.name(node), &address(CLIENT), times, seed)?;
        self.delays.lock().push(delay);
        Ok(())
    }

    /// Limits what is sent to this node to `rate` kbit/s. Packets queue up for at most 300 ms, and those that do not
    /// fit into the queue are dropped.
    pub fn slow_down(&self, node: u32, rate: u64) -> Result<()> {
        let queue = format!("qdisc add dev {} root tbf rate {rate}kbit burst 8kb latency 300ms", port(node));
        self.shape(node, &queue).map(drop)
    }

    /// Limits what the servers with these ports send to this node, which is mostly WAL, to `rate` kbit/s. Heartbeats and
    /// the node's own clients are not delayed, so the node lags without being suspected.
    pub fn limit_wal(&self, node: u32, server_ports: &[u16], rate: u64) -> Result<()> {
        let device = format!("dev {}", port(node));
        // HTB sends the packets that no filter selects without a limit.
        self.shape(node, &format!("qdisc add {device} root handle 1: htb"))?;
        self.shape(
            node,
            &format!("class add {device} parent 1: classid 1:1 htb rate {rate}kbit quantum 1514"),
        )?;
        for server in server_ports {
            let filter = format!("protocol ip u32 match ip sport {server} 0xffff flowid 1:1");
            self.shape(node, &format!("filter add {device} parent 1: {filter}"))?;
        }
        Ok(())
    }

    /// Runs `tc` with these arguments on the bridge's side of a node's link.
    fn shape(&self, node: u32, arguments: &str) -> Result<String> {
        let mut command = Command::new("tc");
        command.args(["-n", &self.hub()]).args(arguments.split(' '));
        run(&mut command).with_context(|| format!("could not shape the link of node {node}"))
    }

    /// Takes a node's link down or up. The node's kernel notices that, as when a cable is pulled.
    pub fn set_link(&self, node: u32, up: bool) -> Result<()> {
        ip(&["-n", &self.hub(), "link", "set", &port(node), if up { "up" } else { "down" }])
    }

    /// Takes a node's link off the bridge, or puts it back. Its kernel notices nothing, and unlike after a cut it answers no ARP request.
    pub fn set_attached(&self, node: u32, attached: bool) -> Result<()> {
        let master: &[&str] = if attached { &["master", "br0"] } else { &["nomaster"] };
        ip(&[&["-n", &self.hub(), "link", "set", &port(node)], master].concat())
    }

    fn hub(&self) -> String {
        self.name(CLIENT)
    }

    fn name(&self, node: u32) -> String {
        match node {
            CLIENT => format!("{}-hub", self.tag),
            node => format!("{}-n{node}", self.tag),
        }
    }

    fn prepare_cuts(&self, namespace: &str) -> Result<()> {
        nft(
            namespace,
            "table ip biha {
                 set cut { type ipv4_addr; }
                 chain arriving { type filter hook input priority 0; ip saddr @cut drop; jump losing; }
                 chain losing { }
             }\n",
        )
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for node in self.nodes.iter().chain([&CLIENT]) {
            // An error is ignored, because the next run removes what is left.
            ip(&["netns", "delete", &self.name(*node)]).ok();
        }
    }
}

/// A node's address, or the client's.
pub fn address(node: u32) -> String {
    match node {
        CLIENT => "192.0.2.254".into(),
        node => format!("192.0.2.{node}"),
    }
}

fn port(node: u32) -> String {
    format!("port{node}")
}
