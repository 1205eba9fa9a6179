//! Nodes come back from a backup and an archive: a new one, or all of a lost cluster.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::{add_command, bihactl};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::{Archive, base_backup};
use crate::commits::default_level::wait_durability;
use crate::common::{LONG_ENOUGH, expect_exit, failover_lines, fault_lines, recover, shell};

/// The backup is a follower's, and the leader has changed since.
#[test]
fn a_lost_cluster_comes_back_with_every_row() {
    let archive = Archive::make().expect("the archive's directory");
    // The switchover does not complete the segment in which the backup begins, just as a failover would not.
    let builder = Cluster::builder().setting("biha.switchover_shutdown", "immediate");
    run(test_name!(), archive.that_takes_all(builder), &failover_lines(), |cluster, figures| {
        let first = cluster.leader()?;
        let write =
            |rows: &str| format!("INSERT INTO t SELECT n, clock_timestamp() FROM generate_series({rows}) n");
        first.query("CREATE TABLE t (id int PRIMARY KEY, at timestamptz)")?;
        first.query(&write("1, 1000"))?;
        let follower = cluster.others(first.id)[0];
        first.biha("SELECT biha.set_durability('node')")?;
        first.query("CHECKPOINT")?;
        cluster.settle()?;
        let backup = base_backup(cluster, follower)?;
        first.query(&write("1001, 2000"))?;
        cluster.set_leader(first, follower.id)?;
        cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        let last = cluster.wait_healthy(LONG_ENOUGH)?;
        last.query(&write("2001, 3000"))?;
        let segment = last.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        archive.wait_for(&segment)?;

        lose(cluster)?;
        let node = cluster.next_node()?;
        let lost = Instant::now();
        restore(cluster, &node, &backup, &archive)?;
        figures.time("restored", lost.elapsed());
        let node = cluster.adopt(node)?;
        let rows = node.value("SELECT count(*) || ' ' || sum(id) FROM t")?;
        ensure!(rows == "3000 4501500", "number and sum of the rows: {rows}");
        cluster.add_node()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.add_node()?;
        figures.time("three nodes", lost.elapsed());
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.query(&write("3001, 3001"))?;
        ensure!(
            leader.biha_value("SELECT in_force FROM biha.durability()")? == "node",
            "the restore lowered the level"
        );
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

#[test]
fn a_restored_cluster_has_the_default_level() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archive.that_takes_all(Cluster::builder()), &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let backup = base_backup(cluster, old)?;
        old.query("CREATE TABLE t ()")?;
        archive.wait_for(&old.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;
        lose(cluster)?;
        let node = cluster.next_node()?;
        restore(cluster, &node, &backup, &archive)?;
        wait_durability(cluster.adopt(node)?, "node continue async")
    });
}

/// A single node could not keep the bound.
#[test]
fn a_restore_warns_that_it_drops_max_loss() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archive.that_takes_all(Cluster::builder()), &failover_lines(), |cluster, _| {
        cluster.leader()?.biha("SELECT biha.set_max_loss('64kB')")?;
        let leader = cluster.settle()?;
        let backup = base_backup(cluster, leader)?;
        leader.query("CREATE TABLE t (n int)")?;
        archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;
        lose(cluster)?;
        let node = cluster.next_node()?;
        let text = restore(cluster, &node, &backup, &archive)?;
        let node = cluster.adopt(node)?;
        ensure!(
            text.contains("are not in force yet") && text.contains("biha.set_max_loss('64kB')"),
            "{text}"
        );
        ensure!(node.value("SHOW biha.max_loss")? == "off", "the bound is still set");
        node.query("INSERT INTO t SELECT generate_series(1, 10000)").map(drop)
    });
}

/// The application's rule needs TLS, and names its role in a file beside pg_hba.conf.
#[test]
fn a_restore_has_the_settings_and_the_tls_of_the_lost_cluster() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().asynchronous().encrypted().small_segments());
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        leader.query("CREATE ROLE app LOGIN")?;
        shell(leader, "echo app >applications")?;
        leader.prepend("pg_hba.conf", "hostssl all @applications all trust\nhost all app all reject\n")?;
        for call in [
            "heartbeat_max_lost(40)",
            "no_wal_on_follower(90000)",
            "max_replay_lag('20s')",
            "lossless('off')",
            "priority(2, 300)",
            "can_be_leader(3, false)",
        ] {
            cluster.settle()?.biha(&format!("SELECT biha.set_{call}"))?;
        }
        let settings = |cluster: &Cluster, node: &Node| {
            let shown = expect_exit(cluster, node, &["cluster", "show-config"], 0)?;
            let names = [
                "heartbeat_",
                "no_wal_on_follower ",
                "max_replay_lag ",
                "lossless_mode ",
                "encryption ",
                "durability ",
            ];
            let lines = shown.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
            anyhow::Ok(Vec::from_iter(lines.map(str::to_owned)))
        };
        let before = settings(cluster, cluster.settle()?)?;
        ensure!(before.len() == 7, "show-config omits settings: {before:?}");
        let backup = base_backup(cluster, leader)?;
        leader.query("CREATE TABLE t ()")?;
        archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;
        lose(cluster)?;

        let node = cluster.next_node()?;
        let logs_in = |host: &str| {
            let login =
                format!("host={host} port={} user=app dbname=postgres sslmode=require", node.address.port);
            run_program(node.program("psql").env("HOME", &node.data).args(["-X", "-c", "SELECT", &login]))
        };
        let fetch = format!("--restore-command={}", archive.restore_command());
        recover(cluster, &node, &backup, &["restore", "-U", "postgres", &fetch], 0)?;
        let logged_in = logs_in("localhost");
        node.stop(StopMode::Fast)?;
        logged_in?;
        fs::remove_dir_all(&node.data)?;

        fs::rename(backup.join("applications"), backup.join("renamed"))?;
        let refusal = restore(cluster, &node, &backup, &archive)
            .err()
            .context("a rule without its file is accepted")?;
        ensure!(refusal.to_string().contains(&format!("{}/applications", node.data.display())), "{refusal}");
        shell(&node, "mv renamed applications")?;
        let text = restore(cluster, &node, &backup, &archive)?;
        logs_in(&node.address.host)?;
        ensure!(
            text.contains("--priority 300") && text.contains("biha.set_can_be_leader(3, false)"),
            "{text}"
        );
        let after = settings(cluster, &node)?;
        ensure!(after == before, "{before:?} became {after:?}");
        cluster.adopt(node).map(drop)
    });
}

/// Destroys all three nodes.
fn lose(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_servers()?;
    for id in 1..=3 {
        cluster.clear_away(id)?;
        cluster.forget(id)?;
    }
    Ok(())
}

/// Makes the node the first one of a new cluster, and returns what bihactl has printed.
fn restore(cluster: &Cluster, node: &Node, backup: &Path, archive: &Archive) -> Result<String> {
    let mut init = bihactl(cluster, "init", node);
    init.args(from(backup, archive)).args(["--timeout", "60"]);
    let done = output(init.args(["--username", "postgres", "--start", "--log"]).arg(&node.log))?;
    let text = both_streams(&done);
    ensure!(done.status.success(), "{text}");
    Ok(text)
}

/// The options that restore this backup, and WAL from the archive.
fn from(backup: &Path, archive: &Archive) -> [String; 4] {
    let restore = format!("cp -a {}/. %d", backup.display());
    let fetch = format!("cp {}/%f %p", archive.path().display());
    ["--from-backup".to_owned(), restore, "--restore-command".to_owned(), fetch]
}

/// Since the backup the leader has changed twice, and no node has its WAL any more.
#[test]
fn a_new_node_comes_from_a_backup() {
    let name = test_name!();
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().nodes(2).setting("wal_keep_size", "0"));
    run(name, builder, &failover_lines(), |cluster, figures| {
        let first = cluster.leader()?;
        first.query("CREATE TABLE t AS SELECT 0 AS id")?;
        let backup = base_backup(cluster, first)?;
        for id in 1..=2 {
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            cluster.set_leader(leader, cluster.others(leader.id)[0].id)?;
            let leader = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            leader.query(&format!("INSERT INTO t VALUES ({id})"))?;
            let segment = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
            archive.wait_for(&segment)?;
        }
        let leader = cluster.wait_healthy(LONG_ENOUGH)?.clone();
        let oldest =
            "SELECT min(right(name, 16)) > '0000000000000003' FROM pg_ls_waldir() WHERE name !~ '[.]'";
        wait_until("the leader to remove the backup's WAL", LONG_ENOUGH, || {
            leader.query("CHECKPOINT")?;
            ensure!(leader.value(oldest)? == "t", "it is there");
            Ok(())
        })?;
        let add = |cluster: &Cluster, node: &Node, options: &[String], code, words: &str| {
            let added = output(add_command(cluster, node).args(options))?;
            let text = both_streams(&added);
            ensure!(added.status.code() == Some(code) && text.contains(words), "not \"{words}\": {text}");
            Ok(text)
        };
        let options = from(&backup, &archive);

        let node = cluster.next_node()?;
        let taken = Node { id: leader.id, ..node.clone() };
        add(cluster, &taken, &options, 1, "is already a member")?;
        ensure!(!node.data.exists(), "a backup was restored for nothing");

        let started = Instant::now();
        let said = add(cluster, &node, &options, 0, "applying the archive's WAL on timeline")?;
        ensure!(!said.contains("pg_basebackup"), "a member was copied: {said}");
        figures.time("added", started.elapsed());
        let node = cluster.adopt(node)?;
        node.wait_value("all rows", "SELECT count(*) FROM t", "3", LONG_ENOUGH)?;

        let node = cluster.next_node()?;
        let [from_backup, restore, restore_command, _] = options;
        let without = [from_backup, restore, restore_command, "false".to_owned()];
        add(cluster, &node, &without, 0, "A member is copied instead")?;
        let node = cluster.adopt(node)?;
        node.wait_value("all rows", "SELECT count(*) FROM t", "3", LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
