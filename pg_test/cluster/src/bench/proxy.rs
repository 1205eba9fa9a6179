//! `bihactl proxy` beside HAProxy: throughput, latency, idle connections, and the time from a promotion to the first write.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use super::figure::{Figure, Target, ms, repeat};
use crate::client::{Address, Session, single};
use crate::cluster::Cluster;
use crate::entry_points::{HAPROXY, expect_behind, local, start_haproxy};
use crate::http::with_http;
use crate::oracle::{Load, Oracle};
use crate::process;
use crate::proxy::Proxy;
use crate::run::run;
use crate::tools::{self, Running};
use crate::wait::{LONG_ENOUGH, wait_until};

const STATEMENTS: &str = "proxy: statements a second, of HAProxy's";
const BULK: &str = "proxy: bulk throughput, of HAProxy's";
const LATENCY: &str = "proxy: latency above HAProxy's";
const PROMOTION: &str = "proxy: promotion to first write";
const CONNECTIONS: &str = "proxy: connections held";
const MEMORY: &str = "proxy: memory a connection, of HAProxy's";

/// The number of idle connections, where the limit of open files allows it.
const IDLE: u64 = 10_000;
/// Open files that a process needs besides two for each connection.
const OTHER_FILES: u64 = 100;

/// Measures each figure `times` times, with runs of pgbench of `seconds`. `wanted` chooses by the figure's name.
pub fn measure(times: usize, seconds: u32, wanted: impl Fn(&str) -> bool) -> Result<Vec<Figure>> {
    if ![STATEMENTS, BULK, LATENCY, PROMOTION, CONNECTIONS, MEMORY].into_iter().any(&wanted) {
        return Ok(Vec::new());
    }
    let program = tools::find("haproxy").context("run \"scripts/test/tools haproxy\"")?;
    let cluster = with_http().start()?;
    let _haproxy = start_haproxy(&cluster, &program)?;
    let proxy = Proxy::start(&cluster, cluster.nodes(), &[])?;
    let mut figures = Vec::new();
    let mut add = |name: &str, unit, target, series| {
        figures.push(Figure { name: name.to_owned(), unit, target, series })
    };
    let rates = |name, sql, clients| {
        let ways = [cluster.leader()?.address.clone(), local(HAPROXY), proxy.leader()];
        let round = |time: usize| {
            let mut rates = [0.0; 3];
            // Each way is measured first equally often.
            for way in (time..time + 3).map(|turn| turn % 3) {
                rates[way] = pgbench(&cluster, &ways[way], sql, clients, seconds)?;
            }
            let [direct, haproxy, proxy] = rates;
            eprintln!(
                "{name} {time}: {direct:.0} a second direct, {haproxy:.0} HAProxy, {proxy:.0} bihactl proxy"
            );
            anyhow::Ok((haproxy, proxy))
        };
        (1..=times).map(round).collect::<Result<Vec<_>>>()
    };
    let megabyte = "SELECT repeat('x', 8192) FROM generate_series(1, 128)";
    for (name, sql, clients) in [(STATEMENTS, "SELECT 1", 16), (BULK, megabyte, 2)] {
        if wanted(name) {
            let series =
                rates(name, sql, clients)?.into_iter().map(|(haproxy, proxy)| 100.0 * proxy / haproxy);
            add(name, "%", Target::AtLeast(100.0), series.collect());
        }
    }
    if wanted(LATENCY) {
        let series =
            rates(LATENCY, "SELECT 1", 1)?.into_iter().map(|(haproxy, proxy)| 1e6 / proxy - 1e6 / haproxy);
        add(LATENCY, "µs", Target::AtMost(0.0), series.collect());
    }
    if wanted(PROMOTION) {
        for (name, way) in
            [(PROMOTION, proxy.leader()), ("HAProxy: promotion to first write", local(HAPROXY))]
        {
            add(
                name,
                "ms",
                Target::AtMost(50.0),
                repeat(name, times, &cluster, || first_write(&cluster, &way))?,
            );
        }
    }
    if wanted(CONNECTIONS) || wanted(MEMORY) {
        let (held, memory) = idle_connections(&cluster, &program)?;
        add(CONNECTIONS, "", Target::AtLeast(IDLE as f64), vec![held as f64]);
        add(MEMORY, "%", Target::AtMost(100.0), vec![memory]);
    }
    Ok(figures)
}

/// How often a second pgbench runs a statement.
fn pgbench(cluster: &Cluster, way: &Address, sql: &str, clients: u32, seconds: u32) -> Result<f64> {
    let script = cluster.directory.join("script.sql");
    fs::write(&script, sql)?;
    let mut command = Command::new(cluster.node(1).bindir.join("pgbench"));
    command.args(["-n", "-M", "prepared", "-U", "postgres", "-h", &way.host, "-f"]).arg(script);
    command.args([format!("-p{}", way.port), format!("-c{clients}"), format!("-T{seconds}")]).arg("postgres");
    let told = run(command.env("PGSSLMODE", "disable"))?;
    let rate = told.lines().find_map(|line| line.strip_prefix("tps =")?.split_whitespace().next());
    Ok(rate.context("pgbench told no rate")?.parse()?)
}

/// The time in ms from the end of the new leader's recovery in a switchover until the first write through this way is acknowledged.
fn first_write(cluster: &Cluster, way: &Address) -> Result<f64> {
    let old = cluster.wait_healthy(LONG_ENOUGH)?;
    let new = cluster.others(old.id)[0];
    wait_until("the way to the leader", LONG_ENOUGH, || expect_behind(way.port, "f"))?;
    let load = Load { hosts: vec![way.clone()], connect_limit: Duration::from_secs(2), ..Load::measured() };
    let oracle = Oracle::start(cluster, load)?;
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let (timeline, session) = (old.timeline()?, Session::open(&new.address, "postgres", LONG_ENOUGH)?);
    let promoted = thread::scope(|scope| {
        let switchover = scope.spawn(|| cluster.set_leader(old, new.id));
        let begun = Instant::now();
        let mut in_recovery_at = begun;
        while single(session.query("SELECT pg_is_in_recovery()")?)? == "t" {
            in_recovery_at = Instant::now();
            ensure!(begun.elapsed() < LONG_ENOUGH, "node {} was not promoted", new.id);
            sleep(Duration::from_millis(1));
        }
        switchover.join().ok().context("the switchover has panicked")?.map(|()| in_recovery_at)
    })?;
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let first = oracle.stop()?.acks.iter().filter(|ack| ack.timeline > timeline).map(|ack| ack.acked).min();
    Ok(ms(first.context("the new leader has acknowledged nothing")? - promoted))
}

/// Holds idle connections to a mock server through each program. Returns their number, and the proxy's additional memory in percent of
/// HAProxy's.
fn idle_connections(cluster: &Cluster, haproxy: &Path) -> Result<(u64, f64)> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let count = maximum.map_or(IDLE, |files| IDLE.min(files.saturating_sub(OTHER_FILES) / 2));
    if count < IDLE {
        eprintln!("{CONNECTIONS}: the hard limit of open files allows only {count}");
    }
    let (server, node) = (TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?);
    let (server_port, proxy_port, haproxy_port) = (server.local_addr()?.port(), 5200, 5300);

    let proxy = Proxy::start_at(cluster, proxy_port, &[node.local_addr()?], &[])?;
    let pid = proxy.running.0.id();
    let own = thread::scope(|scope| {
        scope.spawn(|| report_as_leader(&node, server_port));
        let memory = proxy.wait_metric("leader", 1).and_then(|()| hold(count, proxy_port, &server, pid));
        // This also ends the mock node.
        drop(proxy);
        memory
    })?;

    let file = cluster.directory.join("haproxy-idle.cfg");
    let timeouts = "timeout connect 10s\n timeout client 1h\n timeout server 1h";
    let listen = format!("listen idle\n bind 127.0.0.1:{haproxy_port}\n server mock 127.0.0.1:{server_port}");
    fs::write(&file, format!("global\n maxconn {count}\n{listen}\n mode tcp\n {timeouts}\n"))?;
    let running =
        Running::start(Command::new(haproxy).args(["-db", "-f"]).arg(&file), &file.with_extension("log"))?;
    let theirs = hold(count, haproxy_port, &server, running.0.id())?;
    eprintln!("{MEMORY}: {theirs:.2} kB HAProxy, {own:.2} kB bihactl proxy");
    Ok((count, 100.0 * own / theirs))
}

/// Plays the only node of a cluster, until the proxy ends.
fn report_as_leader(node: &TcpListener, port: u16) -> Result<()> {
    let member = json!({ "id": 1, "host": "127.0.0.1", "port": port, "referee": false, "state": "leading" });
    let report = json!({
        "cluster": "mock", "node": 1, "term": 1, "leader": 1, "role": "primary", "serves_reads": true, "members": [member],
    });
    let (mut stream, _) = node.accept()?;
    BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;
    loop {
        stream.write_all(format!("data: {report}\n\n").as_bytes())?;
        sleep(Duration::from_millis(100));
    }
}

/// Opens connections through a program, and uses each when all are open. Returns the program's additional memory for each, in kB.
fn hold(count: u64, port: u16, server: &TcpListener, pid: u32) -> Result<f64> {
    let memory = || process::read(i32::try_from(pid)?).context("the program has ended")?.memory();
    let connect = || TcpStream::connect(("127.0.0.1", port));
    let mut first = Some(wait_until("the program to listen", LONG_ENOUGH, connect)?);
    let (before, mut pairs) = (memory()?, Vec::new());
    for _ in 0..count {
        let mut client = first.take().map_or_else(connect, Ok)?;
        client.set_read_timeout(Some(LONG_ENOUGH))?;
        client.write_all(b"?")?;
        let (mut session, _) = server.accept()?;
        session.read_exact(&mut [0])?;
        pairs.push((client, session));
    }
    for (client, session) in &mut pairs {
        session.write_all(b"!")?;
        client.read_exact(&mut [0])?;
    }
    Ok(memory()?.saturating_sub(before) as f64 / count as f64)
}
