//! `bihactl vip` on each member: clients that know one address reach the leader, and no two members have it at the same time.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Address, Session, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::entry_points::{
    VIP_OPTIONS, VIRTUAL_IP, start_vip, vip_command, vip_log, virtual_addresses,
};
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::netns::ip;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::{Figures, judge, run};
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{judges_times, wait_for, wait_until};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, failover_lines};

/// The longest that the kernel keeps an address whose service is gone, as no other program changes an address meanwhile: a second, and
/// its rounding.
const LIFETIME: Duration = Duration::from_millis(1300);

fn namespace(node: &Node) -> &str {
    node.runner.namespace.as_deref().unwrap_or_default()
}

/// When each node had the address, as its kernel tells it.
#[derive(Default)]
struct Sightings(Mutex<Vec<(Instant, u32, bool)>>);

/// Sees which nodes have the address.
pub struct Watch {
    seen: Arc<Sightings>,
    monitors: Vec<(Child, Option<JoinHandle<()>>)>,
}

impl Watch {
    pub fn start(cluster: &Cluster) -> Result<Watch> {
        let seen = Arc::<Sightings>::default();
        let mut monitors = Vec::new();
        for node in cluster.nodes() {
            let mut monitor = Command::new("ip")
                .args(["-n", namespace(node), "-o", "monitor", "address"])
                .stdout(Stdio::piped())
                .spawn()?;
            let lines = BufReader::new(monitor.stdout.take().context("no pipe")?).lines();
            let (theirs, id) = (Arc::clone(&seen), node.id);
            let reader = thread::spawn(move || {
                for line in lines.map_while(Result::ok).filter(|line| line.contains(VIRTUAL_IP)) {
                    theirs.note(id, !line.contains("Deleted"));
                }
            });
            monitors.push((monitor, Some(reader)));
        }
        Ok(Watch { seen, monitors })
    }

    /// The nodes that have the address now.
    fn holders(&self) -> Vec<u32> {
        let (mut holders, seen) = (Vec::new(), self.seen.0.lock());
        for (_, node, is_up) in &*seen {
            holders.retain(|holder| holder != node);
            if *is_up {
                holders.push(*node);
            }
        }
        holders
    }

    /// Waits until this node alone has the address.
    pub fn wait_holder(&self, node: &Node) -> Result<()> {
        wait_until("the address at the leader", LONG_ENOUGH, || {
            let holders = self.holders();
            ensure!(holders == [node.id], "it is at {holders:?}, and not at {}", node.id);
            Ok(())
        })
    }

    /// For how long in all two nodes had it.
    fn overlap(&self) -> Duration {
        let seen = self.seen.0.lock();
        let (mut holders, mut since, mut total) = (Vec::new(), None, Duration::ZERO);
        for (at, node, is_up) in &*seen {
            holders.retain(|holder| holder != node);
            if *is_up {
                holders.push(*node);
            }
            match since {
                None if holders.len() > 1 => since = Some(*at),
                Some(begin) if holders.len() < 2 => {
                    total += *at - begin;
                    since = None;
                }
                _ => {}
            }
        }
        total + since.map(|begin| begin.elapsed()).unwrap_or_default()
    }
}

impl Sightings {
    fn note(&self, node: u32, is_up: bool) {
        self.0.lock().push((Instant::now(), node, is_up));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for (monitor, reader) in &mut self.monitors {
            monitor.kill().ok();
            monitor.wait().ok();
            reader.take().map(JoinHandle::join);
        }
    }
}

/// What happens to the leader, and what ends it.
const FAULTS: [&str; 5] = ["switchover", "crash", "cut off", "frozen", "service frozen, then crash"];

fn strike(cluster: &Cluster, fault: &str, leader: &Node, service: &Running) -> Result<()> {
    match fault {
        "switchover" => cluster.set_leader(leader, cluster.others(leader.id)[0].id),
        "crash" => leader.kill_postmaster(),
        "cut off" => cluster.silence(leader.id),
        "frozen" => service.signal(Signal::STOP).and_then(|()| leader.freeze()),
        _ => service.signal(Signal::STOP).and_then(|()| leader.kill_postmaster()),
    }
}

fn mend(cluster: &Cluster, leader: &Node, service: &Running) -> Result<()> {
    cluster.heal()?;
    leader.thaw()?;
    service.signal(Signal::CONT)?;
    leader.start_if_down()
}

#[test]
fn the_address_follows_the_leader() {
    // More rounds give better figures.
    let rounds = if judges_times() { 10 } else { 1 };
    run(test_name!(), with_http(), &failover_lines(), |cluster, figures| {
        let watch = Watch::start(cluster)?;
        let mut services = cluster
            .nodes()
            .iter()
            .map(|node| start_vip(cluster, node, &VIP_OPTIONS))
            .collect::<Result<Vec<_>>>()?;
        let leader = cluster.leader()?;
        watch.wait_holder(leader)?;

        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let hosts = virtual_addresses(cluster);
        let oracle = Oracle::start(cluster, Load { patient, hosts, ..Load::default() })?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let (mut faults, mut cuts) = (Vec::new(), Vec::new());
        for fault in FAULTS.iter().cycle().take(rounds * FAULTS.len()) {
            let old = cluster.wait_healthy(LONG_ENOUGH)?;
            watch.wait_holder(old)?;
            let service = &services[old.id as usize - 1];
            let before = watch.overlap();
            let struck = Instant::now();
            strike(cluster, fault, old, service)?;
            if *fault == "cut off" {
                cuts.push(Instant::now());
            }
            let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            oracle.wait_acks(100, LONG_ENOUGH)?;
            watch.wait_holder(new)?;
            let written = Instant::now();
            mend(cluster, old, service)?;
            faults.push((*fault, struck, written, watch.overlap() - before));
        }
        lone_service(cluster, &watch, &mut services, figures)?;

        let record = oracle.stop()?;
        for (fault, struck, written, overlap) in faults {
            figures.time(fault, record.outage_between(struck, written));
            // The kernel removes the address of a service that hangs after a second. Writes are only confirmed by the leader meanwhile.
            let limit = if fault.starts_with("service") { LIFETIME } else { Duration::ZERO };
            if !overlap.is_zero() {
                figures.time("(two had it for", overlap);
            }
            ensure!(
                overlap <= limit || !judges_times(),
                "two nodes had the address for {overlap:?} after: {fault}"
            );
        }
        let mut verdict = judge(cluster, &record)?;
        // What was confirmed right before the links were cut is heard when they are back. That is no late confirmation.
        verdict.stale.retain(|ack| !cuts.iter().any(|cut| ack.sent < *cut && ack.acked > *cut));
        verdict.expect_one_leader()
    });
}

/// The service alone is killed, frozen or ended, while its server goes on.
fn lone_service(
    cluster: &Cluster,
    watch: &Watch,
    services: &mut [Running],
    figures: &mut Figures,
) -> Result<()> {
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    watch.wait_holder(leader)?;
    let service = &mut services[leader.id as usize - 1];
    let gone = |what: &str, figures: &mut Figures| -> Result<()> {
        let since = Instant::now();
        wait_for("the kernel to remove the address", LONG_ENOUGH, || watch.holders().is_empty())?;
        figures.time(what, since.elapsed());
        ensure!(since.elapsed() < LIFETIME || !judges_times(), "it took {:?}", since.elapsed());
        Ok(())
    };
    let second = output(&mut vip_command(cluster, leader, &VIP_OPTIONS))?;
    let text = both_streams(&second);
    ensure!(second.status.code() == Some(1) && text.contains("another \"bihactl vip\""), "{text}");

    service.signal(Signal::STOP)?;
    gone("address gone after the service froze", figures)?;
    service.signal(Signal::CONT)?;
    watch.wait_holder(leader)?;

    service.signal(Signal::KILL)?;
    gone("was killed", figures)?;
    *service = start_vip(cluster, leader, &VIP_OPTIONS)?;
    watch.wait_holder(leader)?;

    // What a killed service has left is taken over.
    let log = vip_log(cluster, leader);
    let times_up = || Ok::<_, anyhow::Error>(fs::read_to_string(&log)?.matches("is up on eth0").count());
    let before = times_up()?;
    service.0.kill()?;
    service.0.wait()?;
    *service = start_vip(cluster, leader, &VIP_OPTIONS)?;
    wait_until("the new service to take the address over", LONG_ENOUGH, || {
        ensure!(times_up()? > before, "it has not");
        Ok(())
    })?;

    service.signal(Signal::TERM)?;
    gone("was ended", figures)?;
    ensure!(service.0.wait()?.success(), "SIGTERM is no failure");
    Ok(())
}

#[test]
fn the_address_goes_alone_and_with_its_connections() {
    run(test_name!(), with_http().nodes(2), &failover_lines(), |cluster, _| {
        let (leader, watch) = (cluster.leader()?, Watch::start(cluster)?);
        let _service = start_vip(cluster, leader, &VIP_OPTIONS)?;
        watch.wait_holder(leader)?;
        // The machine gets its own address anew, which is now younger than the virtual one.
        let own = format!("{}/24", leader.address.host);
        let of_node = ["-n", namespace(leader), "address"];
        let change = |what: &str| ip(&[&of_node[..], &[what, &own, "dev", "eth0"]].concat());
        change("del")?;
        change("add")?;

        let address = Address { host: VIRTUAL_IP.into(), port: leader.address.port };
        let client = Session::open(&address, "postgres", LONG_ENOUGH)?;
        let session = single(client.query("SELECT pg_backend_pid()")?)?;
        // Without the other node it does not lead any more. By itself the server would leave the session as it is, and wait for a client whose
        // packets go elsewhere.
        cluster.partition(leader.id)?;
        let sessions = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {session}");
        leader.wait_value("the end of the session", &sessions, "0", LONG_ENOUGH)?;
        wait_for("the address to go", LONG_ENOUGH, || watch.holders().is_empty())?;
        let left = output(Command::new("ip").args(of_node).args(["show", "dev", "eth0"]))?;
        let left = both_streams(&left);
        ensure!(left.contains(&own) && !left.contains(VIRTUAL_IP), "the machine has {left}");
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

#[test]
fn what_cannot_work_is_refused_at_once() {
    run(test_name!(), with_http().nodes(2), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let (own, other) = (format!("{}/24", leader.address.host), format!("{}/24", follower.address.host));
        for (address, interface, http, expected) in [
            ("192.0.2.100/24", "eth9", "127.0.0.1:8008", "This machine has: eth0"),
            ("192.0.2.100/24", "lo", "127.0.0.1:8008", "not an Ethernet interface"),
            ("192.0.2.100/24", "eth0", "192.0.2.254:8008", "not an address of this machine"),
            (&own, "eth0", "127.0.0.1:8008", "this machine has"),
            (&other, "eth0", "127.0.0.1:8008", "another machine has"),
        ] {
            let arguments = ["--address", address, "--interface", interface, "--http", http];
            let refused = output(&mut vip_command(cluster, leader, &arguments))?;
            let text = both_streams(&refused);
            ensure!(refused.status.code() == Some(1) && text.contains(expected), "{arguments:?}: {text}");
        }
        let mut powerless = leader.runner.command(&cluster.bihactl);
        let text = both_streams(&output(powerless.arg("vip").args(VIP_OPTIONS))?);
        ensure!(text.contains("CAP_NET_ADMIN"), "{text}");

        // An IPv6 address moves as well.
        ip(&["address", "add", "2001:db8::fe/64", "dev", "br0", "nodad"])?;
        let options = ["--address", "2001:db8::100/64", "--interface", "eth0"];
        let _services = cluster
            .nodes()
            .iter()
            .map(|node| start_vip(cluster, node, &options))
            .collect::<Result<Vec<_>>>()?;
        let address = "[2001:db8::100]:8008".parse()?;
        let wait_at = |node: &Node| {
            wait_until("the IPv6 address at the leader", LONG_ENOUGH, || {
                let body: Value = serde_json::from_str(&http::ask(address, "GET", "/primary")?.body)?;
                ensure!(body["biha"]["node"] == node.id, "it is at node {}", body["biha"]["node"]);
                Ok(())
            })
        };
        wait_at(leader)?;
        let begin = Instant::now();
        cluster.set_leader(leader, follower.id)?;
        wait_at(follower)?;
        figures.time("IPv6 switchover", begin.elapsed());

        // The server may want HTTPS.
        let https = "biha.http_ssl = on\nssl_cert_file = 'pg_biha/node.crt'\nssl_key_file = 'pg_biha/secrets/pgsql_tmp/node.key'\n";
        cluster.wait_healthy(LONG_ENOUGH)?;
        leader.append("postgresql.conf", https)?;
        leader.restart(StopMode::Fast)?;
        let options = ["--address", "192.0.2.100/24", "--interface", "eth0", "--https"];
        let _service = start_vip(cluster, leader, &options)?;
        wait_until("an answer over HTTPS", LONG_ENOUGH, || {
            let told = fs::read_to_string(vip_log(cluster, leader))?;
            ensure!(told.contains("192.0.2.100 is not up here: this node is FOLLOWER"), "{told}");
            Ok(())
        })
    });
}
