//! bihactl signals only a server that runs on the directory in question.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{give_to_server_user, make_directory, run as run_program};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::sites::bihactl;

/// Copies all files of a running node, including postmaster.pid.
fn take_snapshot(node: &Node, snapshot: &Path) -> Result<()> {
    let session = Session::open(&node.address, "postgres", LONG_ENOUGH)?;
    session.query("SELECT pg_backup_start('snapshot', true)")?;
    // cp fails if a file disappears meanwhile.
    node.freeze()?;
    let copied = run_program(node.runner.command("cp").arg("-a").arg(&node.data).arg(snapshot));
    node.thaw()?;
    copied?;
    let label = snapshot.join("backup_label");
    fs::write(&label, single(session.query("SELECT labelfile FROM pg_backup_stop()")?)?)?;
    give_to_server_user(&label)
}

#[test]
fn commands_on_a_snapshot_leave_its_original_running() {
    let builder = Cluster::builder()
        .nodes(1)
        .network(Network::Loopback)
        .heartbeat(200, 100)
        .setting("archive_mode", "on")
        .setting("archive_command", "true");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let (snapshot, restored) = (cluster.next_node()?, cluster.next_node()?);
        let leader = cluster.leader()?;
        let archive = cluster.directory.join("archive");
        make_directory(&archive)?;
        leader.set("archive_command", &format!("cp %p {}/%f", archive.display()))?;
        leader.query("CREATE TABLE t AS SELECT 42 AS answer")?;
        take_snapshot(leader, &snapshot.data)?;
        // Any stop or restart of the original would end this session.
        let witness = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;

        let (code, said) = bihactl(cluster, &snapshot, "service-mode", &["on"])?;
        ensure!(
            code == Some(2) && said.contains("is a copy from another running server"),
            "{code:?}: {said}"
        );

        let options = [
            format!("--from-backup=cp -a {}/. %d", snapshot.data.display()),
            format!("--restore-command=cp {}/%f %p", archive.display()),
            format!("--port={}", restored.address.port),
            format!("--bindir={}", restored.bindir.display()),
            "--username=postgres".to_owned(),
        ];
        let restore = || bihactl(cluster, &restored, "restore", &options.each_ref().map(String::as_str));
        let (wal, own_wal) = (snapshot.data.join("pg_wal"), cluster.directory.join("own_wal"));
        fs::rename(&wal, &own_wal)?;
        symlink(leader.data.join("pg_wal"), &wal)?;
        let (code, said) = restore()?;
        ensure!(code == Some(1) && said.contains("the copy shares \"pg_wal\""), "{code:?}: {said}");
        fs::remove_file(&wal)?;
        fs::rename(&own_wal, &wal)?;

        let (code, said) = restore()?;
        ensure!(code == Some(0), "{code:?}: {said}");
        let answer = restored.value("SELECT answer FROM t");
        restored.stop(StopMode::Fast)?;
        ensure!(answer? == "42", "the restored server has other rows");
        witness.query("INSERT INTO t VALUES (43)").map(drop)
    });
}
