//! `bihactl proxy` leads clients to the right node, and ends their connections only when that node is of no more use.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Address, Session, query, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::netns::nft;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::proxy::Proxy;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};

const NODE_ID: &str = "SHOW biha.id";
const WAITING: &str = "waiting_connections{port=\"leader\"}";
const TERMINATED: &str = "terminated_connections_total{port=\"leader\"}";
const STARTUP: &[u8] = b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0";

fn open(address: &Address) -> Result<Session> {
    Session::open(address, "postgres", LONG_ENOUGH)
}

fn node_of(session: &Session) -> Result<u32> {
    Ok(single(session.query(NODE_ID)?)?.parse()?)
}

/// Waits until a new session through this address is one of a node that fits.
fn open_at(address: &Address, fits: impl Fn(u32) -> bool) -> Result<Session> {
    wait_until("a session of the expected node", LONG_ENOUGH, || {
        let session = open(address)?;
        let node = node_of(&session)?;
        ensure!(fits(node), "it is one of node {node}");
        Ok(session)
    })
}

fn node_up(node: &Node) -> Result<String> {
    Ok(format!("node_up{{address=\"{}\"}}", http::address(node)?))
}

/// A session that the test reads message by message.
struct RawSession(TcpStream);

impl RawSession {
    fn connect(address: &Address) -> Result<RawSession> {
        let mut stream = TcpStream::connect((&*address.host, address.port))?;
        stream.set_read_timeout(Some(LONG_ENOUGH))?;
        stream.write_all(STARTUP)?;
        Ok(RawSession(stream))
    }

    /// The body of the next message of this type.
    fn read_until(&mut self, wanted: u8) -> Result<Vec<u8>> {
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; usize::try_from(u32::from_be_bytes(length))? - 4];
            self.0.read_exact(&mut body)?;
            if kind == wanted {
                return Ok(body);
            }
        }
    }

    fn send_query(&mut self, sql: &str) -> Result<()> {
        let length = u32::try_from(sql.len() + 5)?.to_be_bytes();
        Ok(self.0.write_all(&[b"Q", &length[..], sql.as_bytes(), b"\0"].concat())?)
    }
}

/// The session is opened directly, as if another proxy had chosen this node.
fn expect_cancel_arrives(node: &Node, port: &Address) -> Result<()> {
    let mut session = RawSession::connect(&node.address)?;
    let key = session.read_until(b'K')?;
    session.send_query("SELECT pg_sleep(1000)")?;
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    node.wait_value("the statement", sleeping, "1", LONG_ENOUGH)?;
    let mut request = TcpStream::connect((&*port.host, port.port))?;
    request.write_all(&[b"\0\0\0\x10\x04\xd2\x16\x2e", &key[..]].concat())?;
    let error = String::from_utf8(session.read_until(b'E')?)?;
    ensure!(error.contains("\0C57014\0"), "{error}");
    Ok(())
}

/// A proxy without any node holds clients, notices those that leave, and tells the others why it gives up.
fn expect_waiting_is_limited(cluster: &Cluster) -> Result<()> {
    let nobody = ["127.0.0.1:5209".parse()?];
    let patient = Proxy::start_at(cluster, 5200, &nobody, &["--max-wait=3600"])?;
    ensure!(patient.get("/health")?.status == 503, "it is healthy without a node");
    let client = RawSession::connect(&patient.leader())?;
    patient.wait_metric(WAITING, 1)?;
    drop(client);
    patient.wait_metric(WAITING, 0)?;
    let hasty = Proxy::start_at(cluster, 5300, &nobody, &["--max-wait=1"])?;
    let error = open(&hasty.leader()).err().context("a session without a node")?;
    ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{error:#}");
    Ok(())
}

#[test]
fn clients_of_the_proxy_reach_the_right_node() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  canceling statement due to user request", "the test cancels it"));
    run(test_name!(), with_http(), &expected, |cluster, _| {
        // The other two nodes are discovered.
        let mut proxy = Proxy::start(cluster, &cluster.nodes()[..1], &["--max-lag=64kB"])?;
        proxy.wait_metric("ready_followers", 2)?;
        ensure!(proxy.get("/health")?.status == 200, "it is not healthy");
        let leader = cluster.leader()?;
        expect_cancel_arrives(leader, &proxy.leader())?;
        for follower in cluster.others(leader.id) {
            expect_cancel_arrives(follower, &proxy.follower())?;
        }

        // A lagging follower gets no new sessions, and keeps those that it has.
        let reader = open_at(&proxy.follower(), |node| node != leader.id)?;
        let lagging = cluster.node(node_of(&reader)?);
        let other =
            *cluster.others(leader.id).iter().find(|node| node.id != lagging.id).context("a follower")?;
        lagging.query("SELECT pg_wal_replay_pause()")?;
        leader.query("CREATE TABLE lag AS SELECT generate_series(1, 5000)")?;
        open_at(&proxy.follower(), |node| node == other.id)?;
        reader.query("SELECT pg_wal_replay_resume()")?;
        proxy.wait_metric("ready_followers", 2)?;

        // A leader whose HTTP port is silent keeps its sessions, and gets new ones.
        let writer = open(&proxy.leader())?;
        let namespace = leader.runner.namespace.as_deref().context("no namespace")?;
        nft(namespace, &format!("add rule ip biha losing tcp dport {} drop\n", http::PORT))?;
        proxy.wait_metric(&node_up(leader)?, 0)?;
        ensure!(node_of(&writer)? == leader.id && node_of(&open(&proxy.leader())?)? == leader.id);
        cluster.heal()?;
        proxy.wait_metric(&node_up(leader)?, 1)?;

        let load = Load { hosts: vec![proxy.leader()], connect_limit: LONG_ENOUGH, ..Load::default() };
        let oracle = Oracle::start(cluster, load)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        cluster.set_leader(leader, other.id)?;
        proxy.wait_metric("leader", other.id.into())?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        ensure!(node_of(&reader)? == lagging.id, "the switchover does not concern this follower");
        judge(cluster, &oracle.stop()?)?.expect_nothing_lost()?;

        expect_waiting_is_limited(cluster)?;
        proxy.running.signal(Signal::TERM)?;
        ensure!(proxy.running.0.wait()?.success(), "{}", proxy.log());
        Ok(())
    });
}

/// More subscribers than a node serves neither displace the proxy's stream nor block health checks, and a later proxy still works.
fn expect_many_proxies_are_served(cluster: &Cluster, leader: &Node) -> Result<()> {
    let subscribe = |_| {
        let mut stream = TcpStream::connect(http::address(leader)?)?;
        stream.set_read_timeout(Some(LONG_ENOUGH))?;
        stream.write_all(b"GET /routing HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0])?;
        anyhow::Ok(stream)
    };
    let mut streams = (0..520).map(subscribe).collect::<Result<Vec<_>>>()?;
    let mut last = String::new();
    streams[519].read_to_string(&mut last)?;
    ensure!(last.matches("data:").count() == 1, "beyond the limit a client gets one report: {last}");
    streams[0].read_exact(&mut [0; 4096]).context("the oldest stream was closed")?;
    ensure!(http::status(leader, "/primary")? == 200);
    Proxy::start_at(cluster, 5200, &[http::address(leader)?], &[])?.wait_metric("ready_followers", 2)
}

#[test]
fn only_connections_to_lost_and_removed_nodes_are_ended() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, _| {
        let proxy = Proxy::start(cluster, cluster.nodes(), &[])?;
        let leader = cluster.leader()?;
        expect_many_proxies_are_served(cluster, leader)?;

        // The reader stalls for longer than any timeout of the proxy's sockets but the keepalives, which its kernel answers.
        let mut slow = RawSession::connect(&proxy.leader())?;
        slow.send_query("SELECT repeat('x', 100000) FROM generate_series(1, 400)")?;
        sleep(Duration::from_secs(15));
        ensure!(slow.read_until(b'C')? == b"SELECT 400\0");
        drop(slow);

        // Without a quorum, open sessions continue and new ones wait.
        let (writer, followers) = (open(&proxy.leader())?, cluster.others(leader.id));
        followers.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
        proxy.wait_metric("leader", 0)?;
        ensure!(node_of(&writer)? == leader.id && node_of(&open(&proxy.follower())?)? == leader.id);
        let https = "biha.http_ssl = on\n";
        followers[0].append("postgresql.conf", https)?;
        thread::scope(|scope| {
            let waiting = scope.spawn(|| query(&proxy.leader(), "postgres", NODE_ID, LONG_ENOUGH));
            proxy.wait_metric(WAITING, 1)?;
            followers.iter().try_for_each(|node| node.start())?;
            waiting.join().ok().context("the client has panicked")?
        })?;
        proxy.wait_metric("ready_followers", 2)?;
        ensure!(proxy.metric(TERMINATED)? == 0, "{}", proxy.log());
        drop(writer);

        // One former leader is still reachable for the proxy, and the other is not.
        for (terminated, fault) in
            [(1, Cluster::partition as fn(&Cluster, u32) -> Result<()>), (2, Cluster::silence)]
        {
            let old = cluster.settle()?;
            proxy.wait_metric("connections{port=\"leader\"}", 0)?;
            let session = open_at(&proxy.leader(), |node| node == old.id)?;
            fault(cluster, old.id)?;
            proxy.wait_metric(TERMINATED, terminated)?;
            ensure!(session.query(NODE_ID).is_err(), "the session of node {} continues", old.id);
            proxy.wait_metric("leader", cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.id.into())?;
            cluster.heal()?;
        }

        cluster.settle()?;
        cluster.add_node()?;
        let leader = cluster.settle()?;
        proxy.wait_metric("ready_followers", 3)?;
        let reader = open_at(&proxy.follower(), |node| node != leader.id)?;
        let removed = node_of(&reader)?;
        leader.biha(&format!("SELECT biha.remove_node({removed})"))?;
        wait_until("the end of the removed node's session", LONG_ENOUGH, || {
            reader.query(NODE_ID).err().context("it continues")
        })?;
        proxy.wait_metric("ready_followers", 2)?;
        cluster.forget(removed)?.stop(StopMode::Fast)
    });
}

#[test]
fn a_container_without_http_forwards_and_runs_no_statement() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        node.stop(StopMode::Fast)?;
        let nodes = cluster.nodes().iter().map(|node| format!("{}:{}", node.address.host, node.address.port));
        let [to_leader, to_follower] =
            [5, 6].map(|offset| Address { port: node.address.port + offset, ..node.address.clone() });
        let mut command = node.runner.command(&cluster.bihactl);
        command.args(["run", "-c", "log_statement=all", "-c", "biha.http_listen="]).env("PGDATA", &node.data);
        command
            .env("BIHA_NODES", nodes.collect::<Vec<_>>().join(" "))
            .env("BIHA_NODE_ID", node.id.to_string());
        command.env("BIHA_LEADER_PORT", to_leader.port.to_string());
        command.env("BIHA_FOLLOWER_PORT", to_follower.port.to_string());
        let mut running = Running::start(&mut command, &node.log)?;
        open_at(&to_leader, |id| id == leader.id)?;
        open_at(&to_follower, |id| id != leader.id)?;

        let (mark, new) = (node.log_mark(), cluster.others(leader.id)[1]);
        cluster.set_leader(leader, new.id)?;
        open_at(&to_leader, |id| id == new.id)?;
        let log = node.log_since(mark)?;
        ensure!(!log.contains("biha.status_v"), "the forwarder has run statements:\n{log}");
        running.end()
    });
}

#[test]
fn a_node_in_a_smart_shutdown_gets_no_new_connections() {
    // Without the probe, the shutdowns last for as long as the sessions do.
    run(test_name!(), with_http().setting("biha.watchdog_timeout", "0"), &failover_lines(), |cluster, _| {
        let proxy = Proxy::start(cluster, cluster.nodes(), &[])?;
        proxy.wait_metric("ready_followers", 2)?;
        let (reader, writer) = (open(&proxy.follower())?, open(&proxy.leader())?);
        let follower = node_of(&reader)?;
        cluster.node(follower).signal(Signal::TERM)?;
        proxy.wait_metric("ready_followers", 1)?;
        ensure!(node_of(&open(&proxy.follower())?)? != follower, "the stopping follower got a client");
        cluster.node(node_of(&writer)?).signal(Signal::TERM)?;
        proxy.wait_metric("leader", 0)?;
        reader.query("SELECT 1")?;
        writer.query("CREATE TABLE still_writable ()").map(drop)
    });
}
