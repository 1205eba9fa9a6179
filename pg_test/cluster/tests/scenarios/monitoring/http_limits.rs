//! Whatever strangers do to the HTTP port, heartbeats come in time, health checks come through, and memory stays small.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::http::{self, metric, status, with_http};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::cpu_time;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::judges_times;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Connections that are opened and left alone.
const IDLE: usize = 1000;
/// Most memory in kB that the worker may have for itself.
const MEMORY: u64 = 10 << 10;
/// How long a health check may take meanwhile.
const PATIENCE: Duration = Duration::from_secs(1);

/// What strangers send: no HTTP, half a request, a head without an end.
fn garbage() -> Vec<Vec<u8>> {
    vec![
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
        vec![0; 100_000],
        b"GET / HTTP/1.1\r\nHost: ".to_vec(),
        [b"GET / HTTP/1.1\r\nX: ".to_vec(), vec![b'a'; 1 << 20]].concat(),
        [b"GET /".to_vec(), vec![b'a'; 1 << 20]].concat(),
        b"GET / HTTP/1.1\r\n".iter().copied().chain(b"A: b\r\n".repeat(10_000)).collect(),
        b"POST / HTTP/1.1\r\nContent-Length: 18446744073709551615\r\n\r\n".to_vec(),
        b"GET /%00%ff/../../etc/passwd HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        b"GET /replica?lag=99999999999999999999999TB HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
    ]
}

/// Private memory of the node's web worker in kB.
fn memory(node: &Node) -> Result<u64> {
    let workers = node.processes_titled("biha web");
    let worker = workers.first().context("the web worker does not run")?;
    let rollup = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", worker.pid))?;
    let private = rollup.lines().filter(|line| line.starts_with("Private_"));
    private
        .map(|line| Ok(line.split_whitespace().nth(1).context("not a valid amount")?.parse::<u64>()?))
        .sum()
}

#[test]
fn strangers_do_no_harm_over_http() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let (term, address) = (leader.own_status()?.term, http::address(leader)?);
        let worker =
            || leader.processes_titled("biha web").first().map(|process| (process.pid, process.ticks));
        let before = worker().context("the web worker does not run")?;
        figures.note("memory at first, kB:", memory(leader)?);
        let follower = cluster.others(leader.id)[0];
        // Those under way count, too.
        let unanswered = || -> Result<f64> {
            let count =
                |what| metric(leader, &format!("biha_heartbeats_{what}_total{{member=\"{}\"}}", follower.id));
            Ok(count("sent")? - count("answered")?)
        };
        let unanswered_before = unanswered()?;
        let mut open = Vec::new();
        let mut slowest = Duration::ZERO;
        for count in 0..IDLE {
            let mut stream = TcpStream::connect_timeout(&address, LONG_ENOUGH)?;
            match count % 10 {
                // As slow as can be.
                0 => stream.write_all(b"GET / HTTP/1.1\r\nX-")?,
                1 => stream.write_all(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n")?,
                _ => {}
            }
            open.push(stream);
            if count % 50 == 0 {
                let asked = Instant::now();
                ensure!(status(leader, "/primary")? == 200, "no primary beside {count} connections");
                slowest = slowest.max(asked.elapsed());
            }
        }
        for bytes in garbage() {
            let mut stream = TcpStream::connect_timeout(&address, LONG_ENOUGH)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            // It may be cut off before it has said everything.
            let _ = stream.write_all(&bytes);
            let _ = stream.read(&mut [0; 1000]);
            ensure!(status(leader, "/primary")? == 200, "no primary after {} bytes of garbage", bytes.len());
        }
        let used = memory(leader)?;
        figures.note("beside a thousand connections:", used);
        figures.time("slowest check", slowest);
        ensure!(used < MEMORY, "the web worker uses {used} kB");
        ensure!(slowest < PATIENCE || !judges_times(), "a health check took {slowest:?}");
        let after = worker().context("the web worker does not run")?;
        ensure!(after.0 == before.0, "the web worker was started anew");
        figures.time("CPU", cpu_time(after.1 - before.1));
        let own = leader.own_status()?;
        ensure!(own.term == term && own.state == "LEADER_RW", "strangers made a change: {own:?}");
        let lost = unanswered()? - unanswered_before;
        figures.note("heartbeats lost:", lost);
        ensure!(lost <= 1.0 || !judges_times(), "{lost} heartbeats were lost");
        drop(open);
        Ok(())
    });
}
