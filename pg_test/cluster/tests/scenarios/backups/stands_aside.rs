//! biha does nothing where a member's data directory is used for something else: by `postgres -C`, in single-user
//! mode, or as a copy that recovers to a point in time. Such a copy does not touch the cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Address;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_for};

use crate::common::{LONG_ENOUGH, failover_lines};

/// All files below a directory, with their content.
fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(contents(&path)?);
        } else {
            all.insert(path.clone(), fs::read(&path)?);
        }
    }
    Ok(all)
}

/// Stops all nodes, the leader last. Gives the leader and a follower.
fn stop_all(cluster: &Cluster) -> Result<[&Node; 2]> {
    let leader = cluster.leader()?;
    let others = cluster.others(leader.id);
    others.iter().try_for_each(|node| node.stop(StopMode::Fast))?;
    let signal = leader.data.join("standby.signal");
    wait_for("the leader to know that it is the last", LONG_ENOUGH, || !signal.exists())?;
    leader.stop(StopMode::Fast)?;
    Ok([leader, others[0]])
}

#[test]
fn postgres_c_leaves_no_trace() {
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        for node in stop_all(cluster)? {
            let before = contents(&node.data)?;
            // The first setting is computed after all libraries are loaded, and the second one before.
            for name in ["shared_memory_size", "shared_buffers"] {
                let said =
                    run_program(node.program("postgres").arg("-D").arg(&node.data).args(["-C", name]))?;
                ensure!(said.lines().last().is_some_and(|line| !line.is_empty()), "it said nothing: {said}");
            }
            let after = contents(&node.data)?;
            let changed: Vec<_> = before
                .iter()
                .filter(|(path, content)| after.get(*path) != Some(content))
                .map(|(path, _)| path)
                .chain(after.keys().filter(|path| !before.contains_key(*path)))
                .collect();
            ensure!(changed.is_empty(), "node {}: postgres -C has changed {changed:?}", node.id);
        }
        cluster.nodes().iter().try_for_each(Node::start)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Runs statements in single-user mode. Each line is one statement.
fn single_user(node: &Node, data: &Path, statements: &str) -> Result<Output> {
    let mut command = node.program("postgres");
    command.args(["--single", "-D"]).arg(data).arg("postgres");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // A server that refuses to start does not read its input, so an error does not matter here.
    child.stdin.take().context("no standard input")?.write_all(statements.as_bytes()).ok();
    Ok(child.wait_with_output()?)
}

#[test]
fn single_user_mode_is_postgresqls_own() {
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        let [leader, follower] = stop_all(cluster)?;
        let copied = |node: &Node| -> Result<PathBuf> {
            let copy = cluster.directory.join(format!("single{}", node.id));
            run_program(node.runner.command("cp").arg("-a").arg(&node.data).arg(&copy))?;
            Ok(copy)
        };
        let copy = copied(leader)?;
        let before = contents(&copy.join("pg_biha"))?;
        let written = single_user(leader, &copy, "CREATE TABLE by_hand AS SELECT 42 AS n\n")?;
        ensure!(written.status.success(), "single-user mode failed: {}", both_streams(&written));
        let read = both_streams(&single_user(leader, &copy, "SELECT n FROM by_hand\n")?);
        ensure!(read.contains("\"42\""), "nothing was written: {read}");
        ensure!(!copy.join("standby.signal").exists(), "standby.signal was made");
        ensure!(contents(&copy.join("pg_biha"))? == before, "pg_biha has changed");
        // PostgreSQL itself refuses to run a standby in single-user mode.
        let copy = copied(follower)?;
        let before = contents(&copy.join("pg_biha"))?;
        let refused = single_user(follower, &copy, "SELECT 1\n")?;
        let said = both_streams(&refused);
        ensure!(!refused.status.success(), "a standby ran in single-user mode: {said}");
        ensure!(said.contains("standby mode is not supported by single-user servers"), "it said {said}");
        ensure!(contents(&copy.join("pg_biha"))? == before, "pg_biha has changed");
        Ok(())
    });
}

/// Takes a base backup, incremental if there is one that it can build on.
fn back_up(node: &Node, to: &Path) -> Result<()> {
    let mut backup = node.program("pg_basebackup");
    backup.args(["-h", &node.address.host, "-p", &node.address.port.to_string()]);
    backup.args(["-U", "postgres", "-c", "fast", "-X", "stream", "-D"]).arg(to);
    run_program(&mut backup).map(drop)
}

/// A server on a base backup of a member. It is killed when this is dropped.
struct Copy(Node);

impl Copy {
    /// Takes the backup, and adds these settings to its configuration.
    fn of(cluster: &Cluster, node: &Node, settings: &str) -> Result<Copy> {
        let data = cluster.directory.join(format!("copy{}", node.id));
        back_up(node, &data)?;
        let address = Address { port: node.address.port + 5, ..node.address.clone() };
        let log = cluster.directory.join(format!("copy{}.log", node.id));
        let copy = Copy(Node { address, data, log, ..node.clone() });
        copy.0.append("postgresql.conf", &format!("port = {}\n", copy.0.address.port))?;
        // The settings come before biha's include, as lines of an operator do.
        copy.0.prepend("postgresql.conf", settings)?;
        Ok(copy)
    }

    /// Starts the server. It logs that biha stands aside, and the reason.
    fn start(&self, why: &str) -> Result<()> {
        let Copy(node) = self;
        node.start()?;
        node.wait_log(0, &format!("biha is inactive: \"{why}\""), LONG_ENOUGH)?;
        ensure!(node.processes_titled(": biha ").is_empty(), "biha's workers run");
        for name in ["primary_conninfo", "primary_slot_name", "synchronous_standby_names"] {
            let value = node.value(&format!("SHOW {name}"))?;
            ensure!(value.is_empty(), "{name} is still {value}");
        }
        Ok(())
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill_all() {
            eprintln!("could not end the server in {}: {error:#}", self.0.data.display());
        }
    }
}

/// An operator restores a base backup in PostgreSQL's usual way, without a thought of biha.
#[test]
fn a_restored_copy_of_any_member_is_a_server_of_its_own() {
    // A copy that waited for the cluster's standbys would never commit.
    run(test_name!(), Cluster::builder().sync_standbys(1), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE kept AS SELECT 42 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let before = leader.own_status()?;
        for node in [leader, cluster.others(leader.id)[0]] {
            // The backup has all WAL that is needed, so the restore command never succeeds.
            let copy = Copy::of(cluster, node, "restore_command = 'false'\n")?;
            let Copy(server) = &copy;
            ensure!(server.data.join("standby.signal").exists(), "any member's backup has it");
            run_program(node.runner.command("touch").arg(server.data.join("recovery.signal")))?;
            copy.start("recovery.signal")?;
            poll_servers("the end of the recovery", LONG_ENOUGH, || {
                ensure!(!server.in_recovery()?, "in recovery");
                anyhow::Ok(())
            })?;
            server.query("INSERT INTO kept VALUES (43)").context("a restored server takes writes")?;
            ensure!(server.value("SELECT sum(n) FROM kept")? == "85", "other rows than those of the backup");
            server.stop(StopMode::Fast)?;
        }
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.own_status()? == before, "the leader or its term changed");
        ensure!(leader.value("SELECT sum(n) FROM kept")? == "42", "a copy's rows came to the cluster");
        Ok(())
    });
}

/// The backup has standby.signal, with which PostgreSQL waits for more WAL without end. The copy must not get it from
/// the cluster's leader, nor use the replication slot of the member that it was copied from.
#[test]
fn a_copy_with_a_recovery_target_does_not_stream() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        let copy = Copy::of(cluster, node, "recovery_target_lsn = 'FF/0'\n")?;
        let Copy(server) = &copy;
        let copied = fs::read_to_string(server.data.join("pg_biha/server.conf"))?;
        ensure!(copied.contains(&leader.address.host), "the copy would not stream anyway: {copied}");
        // The member is stopped, so that its slot is free and the copy could use it.
        node.stop(StopMode::Fast)?;
        copy.start("recovery_target_lsn")?;
        // PostgreSQL logs this once it has looked everywhere.
        server.wait_log(0, "waiting for WAL to become available", LONG_ENOUGH)?;
        let receivers = server.value("SELECT count(*) FROM pg_stat_wal_receiver")?;
        ensure!(receivers == "0", "it receives WAL");
        let streaming = leader.value("SELECT string_agg(application_name, ' ') FROM pg_stat_replication")?;
        let third = cluster.others(leader.id)[1].id;
        ensure!(streaming == format!("biha_node_{third}"), "{streaming} stream from the leader");
        let log = fs::read_to_string(&server.log)?;
        ensure!(!log.contains("started streaming"), "it has streamed");
        drop(copy);
        node.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Without the file a former leader would start as a primary that nothing keeps from taking writes.
#[test]
fn a_member_without_its_configuration_does_not_start() {
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  file \"pg_biha/biha.conf\" is missing", "what the test took away"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let old = cluster.leader()?;
        old.stop(StopMode::Fast)?;
        fs::remove_file(old.data.join("standby.signal")).or_else(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })?;
        let (file, away) = (old.data.join("pg_biha/biha.conf"), old.data.join("pg_biha/away"));
        fs::rename(&file, &away)?;
        ensure!(old.start().is_err(), "it was started");
        fs::rename(&away, &file)?;
        old.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// A recovery target that was left in the configuration after a restore does not make biha stand aside. PostgreSQL
/// does not complain about it as long as the server is a primary.
#[test]
fn a_left_over_recovery_target_takes_no_member_out() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  parameter \"recovery_target_time\" is ignored", "it is left over"));
    lines.push(expect("WARNING:  parameter \"hot_standby\" is ignored", "nobody could ask the node"));
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        for node in cluster.nodes() {
            node.prepend("postgresql.conf", "recovery_target_time = '2020-02-02 02:02:02+00'\n")?;
            // The line comes after biha's include, so it overrules biha's value.
            node.append("postgresql.conf", "hot_standby = off\n")?;
            let mark = node.log_mark();
            node.restart(StopMode::Fast)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            node.wait_log(mark, "\"recovery_target_time\" is ignored", LONG_ENOUGH)?;
        }
        Ok(())
    });
}
