//! Load balancers find the leader over HTTP, at once after a change, and never two of them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, Events, ask, expect_one_change, status, watch, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::verdict::LoadRecord;
use biha_cluster_tests::wait::{judges_times, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, diverge, failover_lines};

/// How long after the first acknowledged write the new leader may still say that it is no primary. It takes a few ms; a busy
/// machine that runs tests takes longer to ask.
const LATE: Duration = Duration::from_millis(100);
/// Every path, of a leader and of its followers, with the status that Patroni gives.
#[test]
fn health_checks_answer_as_patronis_do() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        for (path, of_leader, of_follower) in [
            ("/", 200, 503),
            ("/primary", 200, 503),
            ("/master", 200, 503),
            ("/read-write", 200, 503),
            ("/leader", 200, 503),
            ("/standby-leader", 503, 503),
            ("/replica", 503, 200),
            ("/replica?lag=10MB", 503, 200),
            ("/replica?lag=1048576&replication_state=streaming", 503, 200),
            ("/replica?tag_zone=a", 503, 503),
            ("/replica?lag=much", 400, 400),
            ("//leader", 200, 503),
            ("/ismaster/", 200, 503),
            ("/replica/?lag=1.5%20gb&lag=0&replication_state=", 503, 200),
            ("/replica?replication_state=in%20archive%20recovery", 503, 503),
            ("/standby", 503, 200),
            ("/read-only", 200, 200),
            ("/async", 503, 503),
            ("/sync", 503, 503),
            ("/quorum", 503, 200),
            ("/read-only-sync", 200, 503),
            ("/health", 200, 200),
            ("/liveness", 200, 200),
            ("/readiness", 200, 200),
            ("/patroni", 200, 200),
            ("/cluster", 200, 200),
            ("/history", 200, 200),
            ("/config", 200, 200),
            ("/nothing", 404, 404),
        ] {
            for (node, expected) in [(leader, of_leader), (follower, of_follower)] {
                for method in ["GET", "HEAD", "OPTIONS"] {
                    let answer = ask(http::address(node)?, method, path)?;
                    ensure!(answer.status == expected, "node {}: {method} {path}: {answer:?}", node.id);
                    ensure!(answer.body.is_empty() == (method != "GET"), "{method} {path}: {answer:?}");
                }
            }
        }
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            let answer = ask(http::address(leader)?, method, "/switchover")?;
            ensure!(answer.status == 405 && answer.head.contains("allow: get, head, options"), "{answer:?}");
        }
        expect_answers_to_scripts(leader)?;
        expect_events_at_once(leader)?;
        expect_what_plugins_read(leader, follower)?;
        leader.biha_value("SELECT biha.set_sync_standbys(0)")?;
        wait_until("the followers to be asynchronous", LONG_ENOUGH, || {
            let seen =
                [status(follower, "/quorum")?, status(follower, "/sync")?, status(follower, "/async")?];
            ensure!(seen == [503, 503, 200], "/quorum, /sync, /async: {seen:?}");
            Ok(())
        })?;
        leader.biha_value("SELECT biha.set_sync_standbys(2)")?;
        wait_until("every commit to wait for each follower", LONG_ENOUGH, || {
            let seen =
                [status(follower, "/quorum")?, status(follower, "/sync")?, status(follower, "/async")?];
            ensure!(seen == [503, 200, 503], "/quorum, /sync, /async: {seen:?}");
            Ok(())
        })
    });
}

/// Scripts without curl: netcat and socat close their side when they have sent their request. Others do not, and read until the end.
fn expect_answers_to_scripts(leader: &Node) -> Result<()> {
    // Whether the end is noticed before the answer is ready depends on the moment.
    for count in 0..20 {
        let mut stream = TcpStream::connect(http::address(leader)?)?;
        stream.set_read_timeout(Some(LONG_ENOUGH))?;
        if count > 0 {
            stream.write_all(b"GET /primary HTTP/1.0\n\n")?;
            stream.shutdown(Shutdown::Write)?;
        } else {
            stream.write_all(b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\n")?;
        }
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(answer.contains(" 200 OK\r\n"), "\"{answer}\"");
    }
    Ok(())
}

/// nginx collects what it passes on, and shows events seconds late, unless it is told not to.
fn expect_events_at_once(leader: &Node) -> Result<()> {
    let mut stream = TcpStream::connect(http::address(leader)?)?;
    stream.set_read_timeout(Some(LONG_ENOUGH))?;
    stream.write_all(b"GET /events HTTP/1.0\r\n\r\n")?;
    let head =
        BufReader::new(stream).lines().take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty()));
    let head = head.collect::<Result<Vec<_>, _>>()?;
    ensure!(head.iter().any(|line| line == "x-accel-buffering: no"), "{head:?}");
    Ok(())
}

fn json(node: &Node, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&ask(http::address(node)?, "GET", path)?.body)?)
}

/// What check_patroni and its like look at.
fn expect_what_plugins_read(leader: &Node, follower: &Node) -> Result<()> {
    for path in ["/config", "/history"] {
        let (one, other) = (json(leader, path)?, json(follower, path)?);
        ensure!(one == other, "{path}: {one}, {other}");
    }
    let ended = json(leader, "/history")?;
    ensure!(ended[0][0] == 1 && ended[0][1].as_u64() > Some(0), "{ended}");
    let (one, other) = (json(leader, "/patroni")?, json(follower, "/patroni")?);
    ensure!(one["patroni"]["scope"].is_string(), "{one}");
    ensure!(one["patroni"]["scope"] == other["patroni"]["scope"], "{one}, {other}");
    let version: u32 = leader.value("SHOW server_version_num")?.parse()?;
    ensure!(one["server_version"] == version, "{one}");
    ensure!(one.get("pending_restart").is_none(), "{one}");
    let old = follower.value("SHOW max_connections")?;
    follower.set("max_connections", "321")?;
    wait_until("the setting that needs a restart", LONG_ENOUGH, || {
        let node = json(follower, "/patroni")?;
        let reason = &node["pending_restart_reason"]["max_connections"];
        ensure!(
            node["pending_restart"] == true && reason["old_value"] == *old && reason["new_value"] == "321",
            "{node}"
        );
        Ok(())
    })?;
    follower.query("ALTER SYSTEM RESET max_connections")?;
    follower.query("SELECT pg_reload_conf()")?;
    wait_until("nothing that needs a restart", LONG_ENOUGH, || {
        let node = json(follower, "/patroni")?;
        ensure!(node.get("pending_restart").is_none(), "{node}");
        Ok(())
    })
}

/// The first acknowledgement on a newer timeline than the first one's.
fn first_write(record: &LoadRecord) -> Result<Instant> {
    let old = record.acks.first().context("nothing was written")?.timeline;
    let new = record.acks.iter().find(|ack| ack.timeline > old);
    Ok(new.context("the new leader acknowledged nothing")?.acked)
}

/// Watches one change of leader that `change` makes.
fn follow(
    cluster: &Cluster,
    figures: &mut Figures,
    name: &str,
    change: impl FnOnce(&Node) -> Result<()>,
) -> Result<()> {
    let old = cluster.wait_healthy(LONG_ENOUGH)?;
    let oracle = Oracle::start(cluster, Load::default())?;
    oracle.wait_acks(50, LONG_ENOUGH)?;
    let ((), claims) = watch(cluster, || {
        change(old)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(50, LONG_ENOUGH)
    })?;
    let primary = expect_one_change(&claims, old.id)?;
    let written = first_write(&oracle.stop()?)?;
    let late = primary.saturating_duration_since(written);
    figures.time(&format!("{name}: 200 after the first write"), late);
    ensure!(late < LATE || !judges_times(), "the new leader took writes for {late:?} before it said so");
    Ok(())
}

#[test]
fn health_checks_follow_the_leader() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, figures| {
        for _ in 0..3 {
            follow(cluster, figures, "switchover", |old| {
                cluster.set_leader(old, cluster.others(old.id)[0].id)
            })?;
        }
        for _ in 0..2 {
            let dead = cluster.wait_healthy(LONG_ENOUGH)?;
            follow(cluster, figures, "crash", Node::kill_postmaster)?;
            dead.wait_gone(LONG_ENOUGH)?;
            dead.start()?;
        }
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Clients of `/events` are told of each change of role without asking.
#[test]
fn events_tell_of_each_change_of_role() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let target = cluster.others(old.id)[0];
        let mut events = Events::of(target)?;
        let first = events.next("role")?;
        ensure!(first["state"] == "FOLLOWER" && first["leader"] == old.id, "{first}");
        cluster.set_leader(old, target.id)?;
        let mut seen = vec![first];
        while seen.last().is_some_and(|role| role["primary"] != true) {
            seen.push(events.next("role")?);
        }
        figures.note("events:", seen.len());
        let last = seen.last().context("no event")?;
        ensure!(last["leader"] == target.id && last["state"] == "LEADER_RW", "{last}");
        ensure!(seen.windows(2).all(|two| two[0] != two[1]), "told twice: {seen:?}");
        // The gate opens a moment before the switchover is recorded.
        wait_until("the switchover to be shown", LONG_ENOUGH, || {
            let shown = events.next("cluster")?;
            ensure!(shown["change"]["event"] == "SWITCHOVER", "{shown}");
            Ok(())
        })
    });
}

/// A leader that is cut off says within its lease that it is no primary, and that it can be read.
#[test]
fn a_leader_without_a_quorum_is_no_primary() {
    run(test_name!(), with_http(), &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let cut = Instant::now();
        cluster.partition(old.id)?;
        wait_until("the old leader to say so", LONG_ENOUGH, || {
            ensure!(status(old, "/primary")? == 503, "it calls itself primary");
            Ok(())
        })?;
        figures.time("no primary after", cut.elapsed());
        ensure!(status(old, "/read-only")? == 200, "it cannot be read");
        let write = old.query("CREATE TABLE too_late ()");
        ensure!(write.is_err(), "a node that is no primary took a write");
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// While a former leader is rewound there is no server, and yet load balancers and people learn why.
#[test]
fn a_node_that_is_rewound_says_so() {
    // At full speed the rewind could be over between two looks.
    run(
        test_name!(),
        with_http().setting("biha.rewind_max_rate", "16MB"),
        &failover_lines(),
        |cluster, _| {
            let old = cluster.leader()?;
            diverge(old, 400_000)?;
            old.kill_all()?;
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            old.start_unawaited()?;
            let address = http::address(old)?;
            let answers = wait_until("the reason", LONG_ENOUGH, || {
                let answers = [ask(address, "GET", "/replica")?, ask(address, "GET", "/livez")?];
                ensure!(answers.iter().all(|answer| answer.body.contains("is being rewound")), "{answers:?}");
                Ok(answers)
            })?;
            // Kubernetes kills a node that is not alive, and the rewind would have been in vain.
            ensure!(answers.each_ref().map(|answer| answer.status) == [503, 200], "{answers:?}");
            cluster.wait_healthy(LONG_ENOUGH)?;
            wait_until("it to be a replica again", LONG_ENOUGH, || {
                ensure!(status(old, "/replica")? == 200, "it is none yet");
                Ok(())
            })
        },
    );
}

/// A wrong biha.http_listen is told, and the server runs all the same; what can be mended without it is.
#[test]
fn a_wrong_address_stops_no_server() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  biha.http_listen \"nonsense\" has no port", "what this is about"));
    expected.push(expect("WARNING:  could not listen on \"*\" (biha.http_listen)", "what this is about"));
    let builder = Cluster::builder().nodes(1).network(Network::Loopback);
    run(test_name!(), builder, &expected, |cluster, _| {
        let node = cluster.leader()?;
        let restart_with = |value: &str| -> Result<u64> {
            let mark = node.log_mark();
            node.append("postgresql.conf", &format!("biha.http_listen = '{value}'\n"))?;
            node.restart(StopMode::Fast)?;
            node.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
            Ok(mark)
        };
        let mark = restart_with("nonsense")?;
        node.wait_log(mark, "HINT:  Write an address of this host and a port", LONG_ENOUGH)?;
        let mark = restart_with("192.0.2.1:8008")?;
        node.wait_log(mark, "This host does not have the address now", LONG_ENOUGH)?;
        let other = TcpListener::bind("127.0.0.1:0")?;
        let address = other.local_addr()?;
        let mark = restart_with(&address.to_string())?;
        node.wait_log(mark, "Another program is listening on this address", LONG_ENOUGH)?;
        drop(other);
        node.wait_log(mark, &format!("biha is serving HTTP on {address}"), LONG_ENOUGH)?;
        ensure!(ask(address, "GET", "/primary")?.status == 200, "it does not answer");
        restart_with("")?;
        ensure!(TcpStream::connect(address).is_err(), "it answers though it is turned off");
        ensure!(node.processes_titled("biha web").is_empty(), "the worker runs though it is turned off");
        Ok(())
    });
}

#[test]
fn only_liveness_passes_during_a_smart_shutdown() {
    // Without the probe, the shutdowns last for as long as the sessions do.
    run(test_name!(), with_http().setting("biha.watchdog_timeout", "0"), &failover_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        for (node, role) in [(cluster.others(leader.id)[0], "/replica"), (leader, "/primary")] {
            let session = Session::open(&node.address, "postgres", LONG_ENOUGH)?;
            let mark = node.log_mark();
            ensure!(status(node, role)? == 200, "{role} fails before the shutdown");
            node.signal(Signal::TERM)?;
            node.wait_log(mark, "received smart shutdown request", LONG_ENOUGH)?;
            for path in [role, "/read-only", "/health", "/readiness"] {
                ensure!(status(node, path)? == 503, "{path} passes although new sessions are refused");
            }
            ensure!(status(node, "/liveness")? == 200, "an orchestrator would kill the server");
            session.query("SELECT 1")?;
        }
        Ok(())
    });
}

#[test]
fn every_label_escapes_the_name_of_the_cluster() {
    run(test_name!(), with_http().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        node.set("biha.cluster_name", r#"Shop "EU""#)?;
        let mut lines = Vec::new();
        wait_until("the name in Patroni's metrics", LONG_ENOUGH, || {
            let body = ask(http::address(node)?, "GET", "/metrics")?.body;
            lines = body.lines().filter(|line| line.contains("Shop")).map(str::to_owned).collect();
            ensure!(lines.iter().any(|line| line.starts_with("patroni_")), "{lines:?}");
            Ok(())
        })?;
        ensure!(lines.iter().all(|line| line.contains(r#"="Shop \"EU\"""#)), "{lines:?}");
        Ok(())
    });
}
