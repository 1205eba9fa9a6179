//! Two balancers share a virtual IP address, with the files of `bihactl generate`: clients of that address survive the loss of each part.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{Address, Session, query, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::entry_points::{
    BALANCER_HTTP, HAPROXY, Host, PGBOUNCER, TRANSACTION_POOLING, VIRTUAL_IP,
};
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{Figures, judge, run};
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::{wait_for, wait_until};

use crate::clients::pooler::pooler_lines;
use crate::common::{LONG_ENOUGH, expect_no_loss};

const BALANCERS: [u32; 2] = [101, 102];

/// A balancer's route to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Up,
    Down,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Program {
    Haproxy,
    Proxy,
    Pgbouncer,
    Keepalived,
}

/// The order of the programs between the virtual address and the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// HAProxy on the balancers, and PgBouncer on each node.
    HaproxyFirst,
    /// PgBouncer and this program on the balancers.
    PgbouncerFirst(Program),
}

struct Setup<'a> {
    cluster: &'a Cluster,
    order: Order,
    paths: &'a BTreeMap<Program, PathBuf>,
    running: BTreeMap<(u32, Program), Running>,
}

impl Setup<'_> {
    fn host(&self, id: u32) -> Host<'_> {
        Host { cluster: self.cluster, id }
    }

    fn entry(&self) -> Address {
        let port = if self.order == Order::HaproxyFirst { HAPROXY } else { PGBOUNCER };
        Address { host: VIRTUAL_IP.into(), port }
    }

    /// The programs of a balancer's host.
    fn programs(&self) -> Vec<Program> {
        match self.order {
            Order::HaproxyFirst => vec![Program::Haproxy, Program::Keepalived],
            Order::PgbouncerFirst(balancer) => vec![balancer, Program::Pgbouncer, Program::Keepalived],
        }
    }

    fn start(&mut self, id: u32, program: Program) -> Result<()> {
        let (host, node) = (self.host(id), id.to_string());
        if program == Program::Keepalived {
            // The log of an earlier run would tell of its state.
            fs::write(host.file("keepalived.log"), "")?;
        }
        let path = || &self.paths[&program];
        let running = match (program, self.order) {
            (Program::Proxy, _) => host.proxy(),
            (Program::Haproxy, Order::HaproxyFirst) => {
                host.haproxy(path(), &["--http-listen", BALANCER_HTTP, "--to-pgbouncer"])
            }
            (Program::Haproxy, _) => host.haproxy(path(), &["--http-listen", BALANCER_HTTP]),
            (Program::Pgbouncer, Order::HaproxyFirst) => {
                host.pgbouncer(path(), &[TRANSACTION_POOLING, ["--node", &node]].concat())
            }
            (Program::Pgbouncer, _) => host.pgbouncer(path(), &TRANSACTION_POOLING),
            (Program::Keepalived, Order::HaproxyFirst) => host.keepalived(path(), &["--for", "haproxy"]),
            (Program::Keepalived, Order::PgbouncerFirst(balancer)) => {
                let balancer = if balancer == Program::Proxy { "proxy" } else { "haproxy" };
                host.keepalived(path(), &["--for", balancer, "--with-pgbouncer"])
            }
        }?;
        self.running.insert((id, program), running);
        Ok(())
    }

    /// kill -9.
    fn kill(&mut self, id: u32, program: Program) -> Result<()> {
        let running = self.running.remove(&(id, program)).context("it does not run")?;
        let children = process::descendants(i32::try_from(running.0.id())?);
        drop(running);
        // Keepalived's child ends a moment later, and no other Keepalived starts until then.
        wait_for("the end of its children", LONG_ENOUGH, || {
            !children.iter().any(|child| process::alive(child.pid))
        })
    }

    fn has_address(&self, id: u32) -> Result<bool> {
        Ok(run_program(self.host(id).command("ip")?.args(["-o", "address"]))?.contains(VIRTUAL_IP))
    }

    /// Waits until a balancer's Keepalived has one of these states and knows this of its route, which only its log tells.
    fn wait_keepalived(&self, id: u32, states: &[&str], route: Route) -> Result<()> {
        wait_until(&format!("{states:?} and route {route:?} on host {id}"), LONG_ENOUGH, || {
            let log = fs::read_to_string(self.host(id).file("keepalived.log"))?;
            let after_last = |text| log.rsplit_once(text).map_or("", |(_, rest)| rest);
            let has_state = states.iter().any(|state| after_last("Entering ").starts_with(state));
            let has_route = after_last("VRRP_Script(biha_route) ").starts_with("succeeded");
            ensure!(has_state && has_route == (route == Route::Up), "{log}");
            Ok(())
        })
    }

    /// Waits until both balancers work and only one has the address. Returns that one and the other.
    fn wait_ready(&self) -> Result<(u32, u32)> {
        BALANCERS.iter().try_for_each(|id| self.wait_keepalived(*id, &["MASTER", "BACKUP"], Route::Up))?;
        let [one, two] = BALANCERS;
        wait_until("the address on one host", LONG_ENOUGH, || {
            match (self.has_address(one)?, self.has_address(two)?) {
                (true, false) => Ok((one, two)),
                (false, true) => Ok((two, one)),
                both => bail!("{both:?}"),
            }
        })
    }

    /// Waits until new sessions reach the leader from this host.
    fn wait_source(&self, hosts: &[u32]) -> Result<()> {
        wait_until(&format!("sessions from {hosts:?}"), LONG_ENOUGH, || {
            let sql = "SELECT inet_client_addr() - '192.0.2.0'::inet";
            let source = single(query(&self.entry(), "postgres", sql, Duration::from_secs(5))?)?;
            ensure!(hosts.contains(&source.parse()?), "they come from {source}");
            Ok(())
        })
    }

    /// Lets a balancer return, and fails if that moves the address or closes a connection.
    fn bring_back(&mut self, id: u32, mend: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let session = wait_until("a session", LONG_ENOUGH, || {
            let session = Session::open(&self.entry(), "postgres", Duration::from_secs(20))?;
            session.query("SELECT 1").map(|_| session)
        })?;
        mend(self)?;
        let (_, standby) = self.wait_ready()?;
        ensure!(standby == id, "host {id} has taken the address back");
        session.query("SELECT 1").map(drop).context("a connection was closed")
    }
}

/// The load, and the times in which something was lost.
struct Outages {
    oracle: Oracle,
    losses: Vec<(String, Instant, Instant)>,
}

impl Outages {
    /// `lose` returns when the replacement has taken over.
    fn measure(&mut self, name: &str, lose: impl FnOnce() -> Result<()>) -> Result<()> {
        self.oracle.wait_acks(20, LONG_ENOUGH)?;
        let since = Instant::now();
        lose().and_then(|()| self.oracle.wait_acks(20, LONG_ENOUGH)).with_context(|| name.to_owned())?;
        self.losses.push((name.to_owned(), since, Instant::now()));
        Ok(())
    }
}

fn lose_balancers(setup: &mut Setup<'_>, outages: &mut Outages) -> Result<()> {
    for program in setup.programs() {
        let (holder, standby) = setup.wait_ready()?;
        outages.measure(&format!("{program:?} killed"), || {
            setup.kill(holder, program)?;
            setup.wait_keepalived(standby, &["MASTER"], Route::Up)
        })?;
        setup.bring_back(holder, |setup| setup.start(holder, program))?;
    }
    // Each host in turn, because Keepalived prefers the higher address if both have the virtual one.
    let network = setup.cluster.network()?;
    for _ in BALANCERS {
        let (holder, standby) = setup.wait_ready()?;
        outages.measure("balancer's host silent", || {
            network.set_attached(holder, false)?;
            setup.wait_keepalived(standby, &["MASTER"], Route::Up)
        })?;
        setup.wait_keepalived(holder, &["MASTER"], Route::Down)?;
        setup.bring_back(holder, |_| network.set_attached(holder, true))?;
    }
    Ok(())
}

/// The balancer that has the address reaches the other balancer and the clients, but no node.
fn lose_route(setup: &Setup<'_>, outages: &mut Outages) -> Result<()> {
    let ((holder, standby), cluster) = (setup.wait_ready()?, setup.cluster);
    outages.measure("balancer cut off from the nodes", || {
        cluster.nodes().iter().try_for_each(|node| cluster.network()?.cut(node.id, holder))?;
        setup.wait_keepalived(standby, &["MASTER"], Route::Up)
    })?;
    cluster.heal()
}

fn lose_leader(setup: &mut Setup<'_>, outages: &mut Outages) -> Result<()> {
    let (cluster, balancers) = (setup.cluster, setup.wait_ready()?);
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    if setup.order == Order::HaproxyFirst {
        setup.wait_source(&[leader.id])?;
        outages.measure("leader's PgBouncer killed", || {
            setup.kill(leader.id, Program::Pgbouncer)?;
            setup.wait_source(&BALANCERS)
        })?;
        setup.start(leader.id, Program::Pgbouncer)?;
        setup.wait_source(&[leader.id])?;
    }
    outages.measure("leader killed", || {
        leader.kill_postmaster()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH).map(drop)
    })?;
    leader.wait_gone(LONG_ENOUGH)?;
    leader.start()?;
    let leader = cluster.wait_healthy(LONG_ENOUGH)?;
    setup.wait_ready()?;
    outages.measure("leader's host silent", || {
        cluster.network()?.set_attached(leader.id, false)?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH).map(drop)
    })?;
    cluster.network()?.set_attached(leader.id, true)?;
    ensure!(setup.wait_ready()? == balancers, "a change of leader has moved the address");
    Ok(())
}

fn lose_each_part(mut setup: Setup<'_>, figures: &mut Figures) -> Result<()> {
    let cluster = setup.cluster;
    if setup.order == Order::HaproxyFirst {
        cluster.nodes().iter().try_for_each(|node| setup.start(node.id, Program::Pgbouncer))?;
    }
    for id in BALANCERS {
        setup.programs().into_iter().try_for_each(|program| setup.start(id, program))?;
    }
    setup.wait_ready()?;
    let load = Load { hosts: vec![setup.entry()], connect_limit: Duration::from_secs(1), ..Load::default() };
    let mut outages = Outages { oracle: Oracle::start(cluster, load)?, losses: Vec::new() };
    lose_balancers(&mut setup, &mut outages)?;
    // The route is the same in both orders, and its loss takes long.
    if setup.order == Order::HaproxyFirst {
        lose_route(&setup, &mut outages)?;
    }
    lose_leader(&mut setup, &mut outages)?;
    let record = outages.oracle.stop()?;
    for (name, since, until) in outages.losses {
        figures.time(&name, record.outage_between(since, until));
    }
    expect_no_loss(&judge(cluster, &record)?)?;
    let keepaliveds = setup.running.iter_mut().filter(|((_, program), _)| *program == Program::Keepalived);
    keepaliveds.map(|(_, running)| running).try_for_each(Running::end)
}

fn scenario(name: &str, order: Order) {
    let programs = [
        (Program::Haproxy, "haproxy"),
        (Program::Pgbouncer, "pgbouncer"),
        (Program::Keepalived, "keepalived"),
    ];
    let paths: BTreeMap<_, _> = programs.map(|(program, file)| (program, tools::program(file))).into();
    run(name, with_http(), &pooler_lines(), |cluster, figures| {
        BALANCERS.iter().try_for_each(|id| cluster.add_host(*id))?;
        lose_each_part(Setup { cluster, order, paths: &paths, running: BTreeMap::new() }, figures)
    });
}

#[test]
fn haproxy_in_front_of_pgbouncer() {
    scenario(test_name!(), Order::HaproxyFirst);
}

#[test]
fn pgbouncer_in_front_of_haproxy() {
    scenario(test_name!(), Order::PgbouncerFirst(Program::Haproxy));
}

#[test]
fn pgbouncer_in_front_of_the_proxy() {
    scenario(test_name!(), Order::PgbouncerFirst(Program::Proxy));
}
