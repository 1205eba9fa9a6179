//! Two servers never run on one data directory.

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, expect_declared, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, wait_process};

/// Starts a second server on the node's data directory, as another container would: it does not see the first one's
/// processes, nor its shared memory.
fn start_second(node: &Node) -> Result<Output> {
    expect_declared(&Need::Mounts)?;
    let server = node.program("postgres");
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--ipc", "--fork", "--kill-child", "--"])
        .arg(server.get_program())
        .args(server.get_args());
    Ok(command.arg("-D").arg(&node.data).current_dir("/").output()?)
}

/// The second server ends, and the first one's lock file is as before: it looks for that once a minute.
fn expect_refused(node: &Node) -> Result<()> {
    let lock_file = node.data.join("postmaster.pid");
    let before = fs::read_to_string(&lock_file)?;
    let second = start_second(node)?;
    let said = String::from_utf8_lossy(&second.stderr);
    let pid = node.postmaster().context("the first server has ended")?;
    ensure!(!second.status.success(), "it ended with success");
    let holder = format!("another server is running on this data directory: process {pid} on host ");
    ensure!(said.contains(&holder), "the second server says: {said}");
    let after = fs::read_to_string(&lock_file)?;
    ensure!(before == after, "postmaster.pid was\n{before}and is\n{after}");
    Ok(())
}

/// How many descriptors of the locked file the postmaster has.
fn descriptors(node: &Node) -> Result<usize> {
    let pid = node.postmaster().context("no postmaster")?;
    let files =
        fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
    Ok(files.filter(|file| file.ends_with("pg_biha/server.lock")).count())
}

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  could not re-clone this node", "there is none"));
    lines
}

#[test]
fn a_second_server_is_refused() {
    require(Need::Mounts);
    run(test_name!(), Cluster::builder().nodes(1), &expected(), |cluster, _| {
        let node = cluster.leader()?;
        expect_refused(node)?;

        // A leader whose controller has ended restarts in place.
        for _ in 0..2 {
            let mark = node.log_mark();
            signal(wait_process(node, "biha controller", LONG_ENOUGH)?.pid, Signal::TERM)?;
            node.wait_log(mark, "restarting in place", LONG_ENOUGH)?;
            cluster.wait_leader(LONG_ENOUGH)?;
            expect_refused(node)?;
            ensure!(descriptors(node)? == 1, "the postmaster has {} descriptors", descriptors(node)?);
        }

        // A killed server leaves no lock.
        node.kill_all()?;
        node.start()?;
        cluster.wait_leader(LONG_ENOUGH)?;

        // A server that waits for a leader to copy, as a rewind has broken off.
        node.kill_all()?;
        let half_rewound = node.data.join("pg_biha/data.rewinding");
        fs::create_dir(&half_rewound)?;
        let mark = node.log_mark();
        node.start_unawaited()?;
        node.wait_log(mark, "could not re-clone this node", LONG_ENOUGH)?;
        expect_refused(node)?;
        node.kill_all()?;
        fs::remove_dir(&half_rewound)?;
        node.start()?;
        cluster.wait_leader(LONG_ENOUGH).map(drop)
    });
}
