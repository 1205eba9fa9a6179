//! Clients of PgBouncer, with the file of `bihactl generate pgbouncer`, see a pause and no error at a switchover, and each pause
//! ends.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Address, Session, query};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::entry_points::{
    Host, PGBOUNCER, TRANSACTION_POOLING, local, pooler_script, set_pooler_script, start_haproxy,
    start_pgbouncer,
};
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::{CLIENT, address};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::{self, Running};
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

const CLIENTS: u32 = 12;
/// Every second client does something else for so long after each transaction. So some of them send their next statement at any moment
/// of a switchover, and do not wait for an answer already.
const THOUGHT: Duration = Duration::from_millis(15);
const SWITCHOVERS: usize = 3;
/// The host of a second pooler.
const OTHER: u32 = 101;

/// Log lines that a change of leader behind PgBouncer may cause.
pub fn pooler_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect(
        "FATAL:  received unencrypted data after SSL request",
        "PgBouncer sends Terminate when it gives up a login, as at PAUSE",
    ));
    lines
}

/// Writes in transactions of two statements until it is stopped. Returns the longest pause.
fn write(number: u32, stop: &AtomicBool, written: &AtomicU32) -> Result<Duration> {
    let session = Session::open(&local(PGBOUNCER), "postgres", LONG_ENOUGH)?;
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    while !stop.load(Ordering::Relaxed) {
        session.query("BEGIN")?;
        session.query(&format!("INSERT INTO pooled VALUES ({number})"))?;
        session.query("COMMIT")?;
        written.fetch_add(1, Ordering::Relaxed);
        longest = longest.max(last.elapsed());
        if number.is_multiple_of(2) {
            thread::sleep(THOUGHT);
        }
        last = Instant::now();
    }
    Ok(longest)
}

fn switch(cluster: &Cluster, written: &AtomicU32) -> Result<()> {
    for _ in 0..SWITCHOVERS {
        let old = cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.set_leader(old, cluster.others(old.id)[0].id)?;
        let before = written.load(Ordering::Relaxed);
        wait_until("writes through the pooler", LONG_ENOUGH, || {
            ensure!(written.load(Ordering::Relaxed) > before + 100, "they wait");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn clients_of_pgbouncer_see_no_switchover() {
    // The leader waits for the script for only 2 s.
    require(Need::IdleProcessors);
    let name = test_name!();
    let (haproxy, pgbouncer) = (tools::program("haproxy"), tools::program("pgbouncer"));
    run(name, with_http(), &pooler_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let _haproxy = start_haproxy(cluster, &haproxy)?;
        let _pgbouncer = start_pgbouncer(cluster, &pgbouncer)?;

        leader.query("CREATE TABLE pooled (client integer)")?;
        set_pooler_script(cluster, &pooler_script(cluster, &[CLIENT])?)?;
        let (stop, written) = (AtomicBool::new(false), AtomicU32::new(0));
        let pauses = thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|number| {
                    let (stop, written) = (&stop, &written);
                    scope.spawn(move || write(number, stop, written))
                })
                .collect();
            let switched = switch(cluster, &written);
            stop.store(true, Ordering::Relaxed);
            let pauses: Result<Vec<Duration>> = clients
                .into_iter()
                .map(|client| {
                    client.join().ok().context("a client has panicked")?.context("a client saw an error")
                })
                .collect();
            let pauses = pauses?;
            switched.map(|()| pauses)
        })?;
        // Other clusters may use the same PgBouncer.
        let log = fs::read_to_string(cluster.directory.join("pgbouncer.log"))?;
        ensure!(log.matches("PAUSE 'postgres' command issued").count() >= SWITCHOVERS, "{log}");
        ensure!(!log.contains("PAUSE command issued"), "all databases were held: {log}");
        figures.time("longest pause", pauses.into_iter().max().unwrap_or_default());
        let stored: u32 = cluster.leader()?.value("SELECT count(*) FROM pooled")?.parse()?;
        ensure!(stored == written.load(Ordering::Relaxed), "{stored} rows of {written:?}");
        Ok(())
    });
}

/// A database whose name needs quotes.
const SHOP: &str = "my \"shop\"; \\x";
/// A database that the operator pauses.
const CLOSED: &str = "closed";

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn pooler(host: u32) -> Address {
    Address { host: address(host), port: PGBOUNCER }
}

/// Waits until the pooler on this host serves a new client of the database.
fn wait_served(host: u32, database: &str) -> Result<()> {
    let ask = || query(&pooler(host), database, "SELECT 1", Duration::from_secs(5));
    wait_until(&format!("an answer from {database} through host {host}"), LONG_ENOUGH, ask).map(drop)
}

/// Whether the pooler has paused the database.
fn is_paused(host: u32, database: &str) -> Result<bool> {
    let console = Session::open(&pooler(host), "pgbouncer", LONG_ENOUGH)?;
    wait_until("the database in the pooler's list", LONG_ENOUGH, || {
        // An idle database is listed only for a moment after a command has named it.
        console.query(&format!("RECONNECT {}", quoted(database)))?;
        let rows = console.query("SHOW DATABASES")?;
        let row = rows.iter().find(|row| row[0].as_deref() == Some(database)).context("it is not listed")?;
        anyhow::Ok(row[row.len() - 2].as_deref() == Some("1"))
    })
}

/// A command line as the node's server runs it.
fn shell(node: &Node, line: &str) -> Command {
    let mut command = node.runner.command("sh");
    command.args(["-c", line]).current_dir(&node.data);
    command
}

/// Pauses the poolers as the leader does before a switchover. The test runs the script itself, so that nothing follows until it decides.
fn pause(leader: &Node, script: &str, hosts: &[u32]) -> Result<()> {
    hosts.iter().try_for_each(|host| wait_served(*host, SHOP))?;
    wait_until("the pause", LONG_ENOUGH, || {
        run_program(&mut shell(leader, &format!("{script} handover LEADER_RW")))?;
        hosts.iter().try_for_each(|host| {
            ensure!(is_paused(*host, SHOP)?, "host {host} has not paused");
            Ok(())
        })
    })
}

/// Waits until no run of the event command that began as a leader is left, since that would end the next pause.
fn wait_leader_idle(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.settle()?;
    let last_run = || {
        let log = leader.log_since(0)?;
        let last = log.lines().rfind(|line| {
            line.contains("LOG:  biha.event_command took") || line.contains("WARNING:  biha.event_command")
        });
        ensure!(last.is_some_and(|line| line.ends_with("in state LEADER_RW")), "the last run: {last:?}");
        Ok(())
    };
    wait_until("the leader's event command", LONG_ENOUGH, last_run)?;
    Ok(leader)
}

/// The script is killed when it has just begun, and what it has started pauses the pooler afterwards.
fn kill_script(cluster: &Cluster, leader: &Node, script: &str) -> Result<()> {
    let log = Host { cluster, id: CLIENT }.file("pgbouncer.log");
    let resumes = || anyhow::Ok(fs::read_to_string(&log)?.matches(&format!("RESUME '{SHOP}'")).count());
    let before = resumes()?;
    let timeout = cluster.directory.join("timeout");
    fs::write(&timeout, "#!/bin/sh\nkill -9 $SCRIPT 2>/dev/null\nexec /usr/bin/timeout \"$@\"\n")?;
    fs::set_permissions(&timeout, fs::Permissions::from_mode(0o755))?;
    let line =
        format!("SCRIPT=$$ PATH={}:$PATH exec {script} handover LEADER_RW", cluster.directory.display());
    let status =
        Running::start(&mut shell(leader, &line), &cluster.directory.join("script.log"))?.0.wait()?;
    ensure!(status.code().is_none(), "it was not killed: {status}");
    wait_until("the end of the pause", LONG_ENOUGH, || {
        ensure!(resumes()? > before, "nothing was resumed");
        Ok(())
    })?;
    wait_served(CLIENT, SHOP)
}

#[test]
fn whatever_was_paused_is_resumed() {
    let name = test_name!();
    let (haproxy, pgbouncer) = (tools::program("haproxy"), tools::program("pgbouncer"));
    let mut lines = pooler_lines();
    lines.push(expect("biha.event_command failed with exit code 1", "a pooler is unreachable"));
    run(name, with_http(), &lines, |cluster, _| {
        cluster.add_host(OTHER)?;
        let (cluster, both) = (&*cluster, [CLIENT, OTHER]);
        let leader = cluster.leader()?;
        for database in [SHOP, CLOSED] {
            leader.query(&format!("CREATE DATABASE {}", quoted(database)))?;
        }
        let mut programs = Vec::new();
        for host in both.map(|id| Host { cluster, id }) {
            programs
                .extend([host.haproxy(&haproxy, &[])?, host.pgbouncer(&pgbouncer, &TRANSACTION_POOLING)?]);
            wait_served(host.id, CLOSED)?;
        }
        let console = Session::open(&pooler(CLIENT), "pgbouncer", LONG_ENOUGH)?;

        // The script of 0.3.0 leaves no markers.
        let client = Session::open(&pooler(CLIENT), SHOP, LONG_ENOUGH)?;
        console.query(&format!("PAUSE {}", quoted(SHOP)))?;
        let script = pooler_script(cluster, &both)?;
        set_pooler_script(cluster, &script)?;
        client.query("SELECT 1").context("after the pause of an older script")?;
        console.query(&format!("PAUSE {CLOSED}"))?;

        // A switchover is called off while a transaction keeps PAUSE from answering.
        let leader = wait_leader_idle(cluster)?;
        client.query("BEGIN")?;
        pause(leader, &script, &both)?;
        run_program(&mut shell(leader, &format!("{script} state LEADER_RW")))?;
        wait_served(CLIENT, SHOP)?;
        client.query("COMMIT")?;
        drop(client);

        // The leader crashes during a pause. The database has no connection, so PgBouncer no longer lists it.
        pause(leader, &script, &both)?;
        wait_until("the database to leave the list", LONG_ENOUGH, || {
            let rows = console.query("SHOW DATABASES")?;
            ensure!(rows.iter().all(|row| row[0].as_deref() != Some(SHOP)), "it is listed");
            Ok(())
        })?;
        leader.kill_postmaster()?;
        both.iter().try_for_each(|host| wait_served(*host, SHOP)).context("after a crash")?;
        leader.wait_gone(LONG_ENOUGH)?;
        leader.start()?;

        // The leader's host is lost during a pause, and the next leader reaches only one of the poolers at first.
        let (leader, network) = (wait_leader_idle(cluster)?, cluster.network()?);
        pause(leader, &script, &both)?;
        network.set_attached(OTHER, false)?;
        network.set_attached(leader.id, false)?;
        wait_served(CLIENT, SHOP).context("after the loss of a host")?;
        let next = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        next.wait_log(0, &format!("could not resume PgBouncer on {}", address(OTHER)), LONG_ENOUGH)?;
        network.set_attached(OTHER, true)?;
        network.set_attached(leader.id, true)?;
        wait_served(OTHER, SHOP).context("after the pooler's return")?;

        kill_script(cluster, wait_leader_idle(cluster)?, &pooler_script(cluster, &[CLIENT])?)?;

        ensure!(is_paused(CLIENT, CLOSED)?, "the operator's pause has ended");
        Ok(())
    });
}
