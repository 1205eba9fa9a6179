//! Others can be rewound against a leader whose connections are all taken, or whose data directory has files that it
//! cannot read. A leader that has written a very long WAL record can be succeeded.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_until};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, keeps_little_wal, left_behind, left_behind_lines};

/// More connections than a server allows.
const TOO_MANY: usize = 200;

/// Takes all rights on a file or directory away, so that the server cannot read it.
fn lock_away(path: &Path) -> Result<()> {
    Ok(fs::set_permissions(path, Permissions::from_mode(0o000))?)
}

/// Makes files of the kinds that people have in their data directories, and that are no part of the database.
fn litter(data: &Path) -> Result<()> {
    fs::write(data.join("core.4711"), "memory")?;
    fs::write(data.join("pg_wal/000000010000000000000001.bak old"), "a copy")?;
    for name in ["lost+found", "pg_wal/lost+found", "base/.snapshot"] {
        fs::create_dir(data.join(name))?;
        lock_away(&data.join(name))?;
    }
    lock_away(&data.join("core.4711"))?;
    lock_away(&data.join("pg_wal/000000010000000000000001.bak old"))?;
    symlink("/dev/null", data.join("history"))?;
    symlink("/nowhere", data.join("old_wal"))?;
    // The socket is closed at once, but its name stays.
    UnixListener::bind(data.join(".s.PGSQL.9999")).map(drop)?;
    Ok(())
}

/// Opens connections as a superuser until the server has none left, not even reserved ones.
pub fn fill(leader: &Node) -> Result<Vec<Session>> {
    let mut clients = Vec::new();
    while clients.len() < TOO_MANY {
        match Session::open(&leader.address, "postgres", LONG_ENOUGH) {
            Ok(client) => clients.push(client),
            Err(error) => {
                ensure!(sqlstate(&error).as_deref() == Some("53300"), "a client is refused: {error:#}");
                return Ok(clients);
            }
        }
    }
    bail!("the server lets everybody in")
}

#[test]
fn a_full_leader_with_foreign_files_is_a_source_of_rewinds() {
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  remaining connection slots are reserved for the members", "it is full"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, figures| {
        let old = cluster.leader()?;
        for node in cluster.others(old.id) {
            litter(&node.data)?;
        }
        diverge(old, 100)?;
        old.kill_all()?;
        let leader = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let clients = fill(leader)?;
        old.start()?;
        poll_servers("the former leader to follow", LONG_ENOUGH, || {
            let streams = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
            ensure!(old.value(streams)? == "1", "it does not stream");
            Ok(())
        })?;
        let own = old.value("SELECT count(*) FROM pg_class WHERE relname = 'only_here'")?;
        ensure!(own == "0", "it was not rewound");
        let mut status = leader.runner.command(&cluster.bihactl);
        let shown = run_program(status.args(["status", "--pgdata"]).arg(&leader.data))?;
        ensure!(shown.contains("LEADER_RW"), "bihactl shows {shown}");
        for client in &clients {
            client.query("SELECT")?;
        }
        figures.note("clients", clients.len());
        drop(clients);
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Length of a record that needs more of the smallest segments (1 MB) than 1 GB of WAL has usual ones (16 MB).
const LONG_RECORD: u32 = 70 << 20;

#[test]
fn a_leader_that_dies_after_a_long_record_is_succeeded() {
    // No checkpoint, no vacuum and no snapshot for standbys may follow the record, because it has to be the last one.
    let builder = Cluster::builder()
        .initdb("--wal-segsize=1")
        .setting("max_wal_size", "4GB")
        .setting("autovacuum", "off");
    run(test_name!(), builder, &failover_lines(), |cluster, figures| {
        let old = cluster.leader()?;
        for writer in old.processes_titled("background writer") {
            signal(writer.pid, Signal::STOP)?;
        }
        // Any session that reads a catalog can still write WAL, for hint bits or for pruning. The record is then written again.
        wait_until("the long record to be the last record", LONG_ENOUGH, || {
            let end = old
                .value(&format!("SELECT pg_logical_emit_message(false, 'x', repeat('x', {LONG_RECORD}))"))?;
            for node in cluster.others(old.id) {
                let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
                node.wait_value("the record to be replayed", &replayed, "t", LONG_ENOUGH)?;
                let last = node.value("SELECT pg_last_wal_replay_lsn()")?;
                ensure!(last == end, "node {} has replayed {last}, and the record ends at {end}", node.id);
            }
            Ok(())
        })?;
        old.kill_all()?;
        let start = Instant::now();
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("outage", start.elapsed());
        Ok(())
    });
}

/// Waits until the node knows a leader, and has it copied anew.
fn reclone(node: &Node) -> Result<()> {
    node.wait_biha_value(
        "a leader to be known",
        "SELECT max(leader_id) IS NOT NULL FROM biha.status()",
        "t",
        LONG_ENOUGH,
    )?;
    node.biha("SELECT biha.reclone()").map(drop)
}

#[test]
fn what_keeps_the_leader_from_being_copied_is_named() {
    // The node must not copy the leader by itself before the leader has the unreadable file.
    let builder = keeps_little_wal().setting("biha.autoreclone", "off");
    run(test_name!(), builder, &left_behind_lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        let leader = cluster.leader()?;
        away.start()?;
        away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        let dump = leader.data.join("dump.sql");
        fs::write(&dump, "")?;
        lock_away(&dump)?;
        let shown = leader.value("SHOW biha.unreadable_files")?;
        ensure!(shown == "\"dump.sql\"", "the leader names {shown}");
        reclone(away)?;
        poll_servers("the file to be named", LONG_ENOUGH, || {
            let text = away.biha_value("SELECT message FROM biha.error_details()")?;
            ensure!(text.contains("cannot read \"dump.sql\""), "the error is {text}");
            Ok(())
        })?;
        fs::remove_file(&dump)?;
        reclone(away)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}
