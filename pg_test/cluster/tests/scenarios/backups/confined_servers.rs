//! A server that bihactl recovers beside a cluster changes nothing of that cluster, and nothing of the backup.

use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;
use std::{fs, io};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;

use crate::common::{base_backup, expect_exit, fault_lines, recover, shell};

const SUMS: &str = "SELECT (SELECT sum(n) FROM before) || ' ' || (SELECT sum(n) FROM after)";

fn digests(node: &Node, directories: &[&Path]) -> Result<String> {
    let paths: Vec<String> = directories.iter().map(|path| path.display().to_string()).collect();
    shell(node, &format!("find {} -type f -exec cksum {{}} + | sort", paths.join(" ")))
}

#[test]
fn a_restore_writes_into_no_tablespace_archive_or_backup() {
    let builder = Cluster::builder().nodes(1).network(Network::Loopback).heartbeat(200, 100).small_segments();
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let restored = cluster.next_node()?;
        let leader = cluster.leader()?;
        let [before, after, backup, backed_up, commands] =
            ["before", "after", "backup", "backed_up", "commands"].map(|name| cluster.directory.join(name));
        let create = |name: &str, location: &Path| {
            make_directory(location)?;
            leader.query(&format!("CREATE TABLESPACE {name} LOCATION '{}'", location.display()))?;
            leader.query(&format!(
                "CREATE TABLE {name} TABLESPACE {name} AS SELECT 1 AS n FROM generate_series(1, 1000)"
            ))
        };
        create("before", &before)?;
        make_directory(&commands)?;
        // The leader itself does not read these lines.
        for setting in ["archive_cleanup_command", "recovery_end_command"] {
            leader.append(
                "postgresql.conf",
                &format!("{setting} = 'touch {}/{setting}'\n", commands.display()),
            )?;
        }
        run_program(base_backup(leader, &backup).arg(format!(
            "-T{}={}",
            before.display(),
            backed_up.display()
        )))?;
        create("after", &after)?;
        leader.query("UPDATE before SET n = 2")?;
        leader.query("CHECKPOINT")?;
        let time = leader.value("SELECT now()")?;
        leader.query("UPDATE before SET n = 3; UPDATE after SET n = 3")?;
        leader.query("CHECKPOINT")?;
        leader.query("SELECT pg_switch_wal()")?;
        let others = [&before, &after, &backup, &backed_up, &commands].map(|path| path.as_path());
        let untouched = digests(leader, &others)?;

        let options = [
            // Hard links and a symbolic link lead to the backup's own files.
            format!("--from-backup=cp -al {}/. %d", backup.display()),
            format!("--restore-command=cp {}/pg_wal/%f %p", leader.data.display()),
            format!("--target-time={time}"),
            format!("--port={}", restored.address.port),
            format!("--bindir={}", restored.bindir.display()),
            "--username=postgres".to_owned(),
        ];
        let attempt = |words: &[&str], code| {
            let said = expect_exit(
                cluster,
                &restored,
                &[words, &options.each_ref().map(String::as_str)].concat(),
                code,
            )?;
            ensure!(digests(leader, &others)? == untouched, "{words:?} has changed files of others: {said}");
            Ok(said)
        };
        attempt(&["restore"], 0)?;
        let sums = restored.value(SUMS);
        restored.stop(StopMode::Fast)?;
        ensure!(sums? == "2000 1000", "the restored server has other rows");
        fs::remove_dir_all(&restored.data)?;

        // A member needs its tablespaces at the original locations.
        let init = ["init", "--force", "--host", &restored.address.host];
        ensure!(attempt(&init, 1)?.contains("which the backup's command has not written"));
        let link = fs::read_dir(backup.join("pg_tblspc"))?
            .next()
            .transpose()?
            .map(|entry| entry.path())
            .unwrap_or_default();
        let spare = cluster.directory.join("spare");
        run_program(leader.runner.command("cp").arg("-a").arg(&backed_up).arg(&spare))?;
        let point_to = |target: &Path| {
            fs::remove_file(&link)
                .and_then(|()| symlink(target, &link))
                .and_then(|()| lchown(&link, Some(fs::metadata(&backup)?.uid()), None))
        };
        point_to(&before)?;
        ensure!(attempt(&["restore", "--yes"], 1)?.contains("the copy shares \"pg_tblspc/"));
        point_to(&spare)?;
        ensure!(attempt(&[&init[..], &["--yes"]].concat(), 2)?.contains("is already in use as a tablespace"));
        ensure!(leader.value(SUMS)? == "3000 3000", "the leader has other rows");
        Ok(())
    });
}

#[test]
fn a_restored_server_runs_no_subscription_and_no_worker_of_another_library() {
    let builder = Cluster::builder().nodes(1).network(Network::Loopback).small_segments();
    run(
        test_name!(),
        builder.setting("max_logical_replication_workers", "0"),
        &fault_lines(),
        |cluster, _| {
            let restored = cluster.next_node()?;
            let (leader, backup) = (cluster.leader()?, cluster.directory.join("backup"));
            let publisher = TcpListener::bind("127.0.0.1:0")?;
            publisher.set_nonblocking(true)?;
            leader.query(&format!(
            "CREATE SUBSCRIPTION feed CONNECTION 'host=127.0.0.1 port={}' PUBLICATION feed WITH (connect = false);
             ALTER SUBSCRIPTION feed ENABLE",
            publisher.local_addr()?.port()
        ))?;
            run_program(&mut base_backup(leader, &backup))?;
            let copy = Node { data: backup.clone(), ..leader.clone() };
            copy.append(
                "postgresql.auto.conf",
                "shared_preload_libraries = pg_prewarm\nmax_logical_replication_workers = 4\n",
            )?;
            recover(cluster, &restored, &backup, &["restore", "--yes", "-U", "postgres"], 0)?;
            let libraries = restored.value("SHOW shared_preload_libraries");
            let workers =
                ["autoprewarm", "logical replication"].map(|title| restored.processes_titled(title).len());
            restored.stop(StopMode::Fast)?;
            ensure!(libraries? == "pg_prewarm" && workers == [0, 0], "workers: {workers:?}");
            // The worker of pg_prewarm writes this file when its server stops.
            ensure!(!restored.data.join("autoprewarm.blocks").exists(), "a worker has run");
            ensure!(
                publisher.accept().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock),
                "the publisher was contacted"
            );
            Ok(())
        },
    );
}
