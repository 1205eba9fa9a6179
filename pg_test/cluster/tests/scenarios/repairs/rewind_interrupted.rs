//! If a rewind is cut short after pg_rewind has changed files, PostgreSQL never starts on what is left, the cluster
//! goes on without the node, and the node copies the leader once `biha.autoreclone` allows that. If it is cut short
//! before, nothing has changed, and the rewind is tried again.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::query;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{CHANGES, Node};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::{said, signal};
use biha_cluster_tests::scenario::{Figures, judge, run};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, expect_stays_down, failover_lines, step_until};
use crate::repairs::replaced_data::has_set;

/// Rows of a table that all nodes have, and that only the old leader changes. Some 20 MB have to be copied back.
const ROWS: u32 = 80_000;
/// The log message of a node whose rewind was cut short before it changed anything.
pub const HINDERED: &str = "REWIND: the rewind failed temporarily and will be retried: ";
/// Free bytes on a disk with which a server can start, and cannot be rewound.
const ENOUGH_TO_START: u64 = 512 << 10;
/// Name of the directory beside the data directories where WAL is moved to.
const AWAY: &str = "away";

/// How far pg_rewind has come.
#[derive(Clone, Copy, Debug)]
pub enum Moment {
    /// pg_rewind has not changed any file.
    Unchanged,
    /// pg_rewind copies tables. A server would start on this directory without an error.
    Copying,
}

/// The directory in which pg_rewind works.
pub fn rewinding(node: &Node) -> PathBuf {
    node.data.join("pg_biha/data.rewinding")
}

/// No files of a rewind or a copy are left in the data directory.
pub fn expect_nothing_left(node: &Node) -> Result<()> {
    let mut left = Vec::new();
    for directory in [node.data.join("pg_biha"), node.data.join("pg_wal")] {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("data.") || name.starts_with("biha.re") {
                left.push(entry.path());
            }
        }
    }
    ensure!(left.is_empty(), "{left:?} are left");
    Ok(())
}

/// Runs a statement that may take long.
fn execute(node: &Node, sql: &str) -> Result<()> {
    query(&node.address, "postgres", sql, LONG_ENOUGH).map(drop)
}

/// Lets the leader's WAL diverge under load: it changes all rows of a table that all nodes have, and no other node
/// receives that.
fn diverge(cluster: &Cluster) -> Result<(&Node, Oracle)> {
    let old = cluster.leader()?;
    let table = "CREATE TABLE common AS SELECT n, repeat('x', 200) AS text";
    execute(old, &format!("{table} FROM generate_series(1, {ROWS}) n"))?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    let oracle = Oracle::start(cluster, Load::default())?;
    old.stop_replicating()?;
    execute(old, "UPDATE common SET n = -n")?;
    Ok((old, oracle))
}

/// Kills a leader whose WAL has diverged, and starts it again. Gives the node, the process id of pg_rewind, and the
/// load on the others.
fn begin_rewind(cluster: &Cluster) -> Result<(&Node, i32, Oracle)> {
    let (old, oracle) = diverge(cluster)?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    let rewind = start_rewound(old)?;
    Ok((old, rewind, oracle))
}

/// Starts a server that has to be rewound, and gives the process id of pg_rewind, which is stopped (SIGSTOP) before it
/// has done anything.
pub fn start_rewound(node: &Node) -> Result<i32> {
    let point = PausePoint::arm(node, "rewind-run")?;
    node.start_unawaited()?;
    point.reached()
}

/// Starts a server that has to be rewound, and kills pg_rewind before it has changed any file.
pub fn hinder_rewind(node: &Node) -> Result<()> {
    signal(start_rewound(node)?, Signal::KILL)
}

/// Kills a leader whose WAL has diverged, and moves the WAL away that a rewind needs. Gives the node, and the load on
/// the others.
pub fn diverge_without_wal(cluster: &Cluster) -> Result<(&Node, Oracle)> {
    let (old, oracle) = diverge(cluster)?;
    // After this checkpoint recovery needs no older WAL, but pg_rewind does.
    execute(old, "CHECKPOINT")?;
    let first = old.value("SELECT redo_wal_file FROM pg_control_checkpoint()")?;
    old.kill_all()?;
    let (wal, away) = (old.data.join("pg_wal"), cluster.directory.join(AWAY));
    fs::create_dir(&away)?;
    let is_older = |name: &str| name.len() == first.len() && name < first.as_str();
    for entry in fs::read_dir(&wal)? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(is_older) {
            fs::rename(wal.join(&name), away.join(&name))?;
        }
    }
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    Ok((old, oracle))
}

/// [`begin_rewind`], with pg_rewind stopped (SIGSTOP) at the moment.
pub fn rewind_until(cluster: &Cluster, moment: Moment) -> Result<(&Node, i32, Oracle)> {
    let (old, rewind, oracle) = begin_rewind(cluster)?;
    if matches!(moment, Moment::Copying) {
        // This moment is inside pg_rewind, where biha cannot have a pause point.
        step_until(rewind, "tables are copied", || said(rewind).contains(CHANGES))?;
    }
    ensure!(old.data.join("postmaster.pid").exists(), "postmaster.pid is missing");
    Ok((old, rewind, oracle))
}

/// The server does not start on a half-rewound directory, with or without biha, and logs the reason. Once
/// biha.autoreclone is on it copies the leader.
fn expect_copy_when_allowed(cluster: &Cluster, node: &Node) -> Result<()> {
    expect_stays_down(node, Duration::from_secs(1))?;
    let mark = node.log_mark();
    ensure!(node.start().is_err(), "node {} was started on a half-rewound directory", node.id);
    node.wait_log(mark, "FATAL:  a rewind of this node was interrupted", LONG_ENOUGH)?;
    node.wait_log(mark, "HINT:  To re-clone this node, set biha.autoreclone to on", LONG_ENOUGH)?;
    ensure!(node.start_with_setting("shared_preload_libraries=").is_err(), "it was started without biha");
    ensure!(rewinding(node).join("base").exists(), "what is left of the data was thrown away");
    node.append("postgresql.conf", "biha.autoreclone = on\n")?;
    node.start()?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    ensure!(node.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it has its own rows");
    expect_nothing_left(node)
}

/// A cluster in which nodes do not copy the leader by themselves.
fn without_copies() -> Builder {
    Cluster::builder().setting("biha.autoreclone", "off")
}

/// Log lines of a server that does not start on a half-rewound directory.
fn unusable_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("FATAL:  a rewind of this node was interrupted", "it is half rewound"),
        expect("could not open directory \"pg_notify\"", "PostgreSQL without biha is started on it"),
    ]);
    lines
}

/// The other nodes have gone on taking writes, and no old leader has acknowledged any.
pub fn judge_others(cluster: &Cluster, oracle: Oracle, figures: &mut Figures) -> Result<()> {
    oracle.wait_acks(100, LONG_ENOUGH)?;
    let verdict = judge(cluster, &oracle.stop()?)?;
    // The lost rows are those that only the old leader had.
    figures.note("lost", verdict.lost.len());
    verdict.expect_one_leader()
}

/// The node reports no error while it waits for the next try, and is rewound in the end.
fn expect_tried_again(cluster: &Cluster, old: &Node, mark: u64) -> Result<()> {
    old.wait_log(mark, HINDERED, LONG_ENOUGH)?;
    cluster.wait_healthy(LONG_ENOUGH)?;
    let errors = "SELECT count(*) FROM biha.history() WHERE event = 'NODE_ERROR'";
    ensure!(old.biha_value(errors)? == "0", "it was in NODE_ERROR");
    ensure!(old.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it was not rewound");
    expect_nothing_left(old)
}

#[test]
fn pg_rewind_killed_before_it_changed_anything() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let (old, rewind, oracle) = rewind_until(cluster, Moment::Unchanged)?;
        let mark = old.log_mark();
        signal(rewind, Signal::KILL)?;
        expect_tried_again(cluster, old, mark)?;
        judge_others(cluster, oracle, figures)
    });
}

/// The cluster has only one other node left, which needs the vote of the node that is being rewound.
#[test]
fn the_source_of_a_rewind_is_killed() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let (old, rewind, oracle) = rewind_until(cluster, Moment::Unchanged)?;
        let mark = old.log_mark();
        let source = cluster.leader()?;
        source.kill_all()?;
        signal(rewind, Signal::CONT)?;
        old.wait_log(mark, HINDERED, LONG_ENOUGH)?;
        cluster.wait_leader_other_than(source.id, LONG_ENOUGH)?;
        source.start()?;
        expect_tried_again(cluster, old, mark)?;
        judge_others(cluster, oracle, figures)
    });
}

/// A full disk is no error of the node. The rewind is tried again until there is room.
#[test]
fn a_rewind_that_has_no_room_is_tried_again() {
    let name = test_name!();
    require(Need::Disk);
    let mut lines = failover_lines();
    lines.extend([
        expect("WARNING:  a disk is not writable: No space left on device", "the full disk"),
        expect("could not * No space left on device", "the full disk"),
    ]);
    run(name, Cluster::builder().disks(), &lines, |cluster, figures| {
        let (old, oracle) = diverge(cluster)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let disk = cluster.disk(old.id)?;
        disk.fill(ENOUGH_TO_START)?;
        let mark = old.log_mark();
        old.start_unawaited()?;
        old.wait_log(mark, &format!("{HINDERED}the disk is full: a rewind needs "), LONG_ENOUGH)?;
        disk.empty()?;
        expect_tried_again(cluster, old, mark)?;
        judge_others(cluster, oracle, figures)
    });
}

/// A rewind that lacks WAL is reported as an error, until the operator has put the WAL back.
#[test]
fn a_rewind_that_cannot_work_is_an_error() {
    let mut lines = failover_lines();
    lines.push(expect("WARNING:  could not save the WAL that only this node has", "it is not there"));
    run(test_name!(), without_copies(), &lines, |cluster, figures| {
        let (old, oracle) = diverge_without_wal(cluster)?;
        old.start()?;
        old.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        let error = old.biha_value("SELECT type || ': ' || message FROM biha.error_details()")?;
        ensure!(
            error.starts_with("REWIND_FAILED: it is unknown what a rewind would overwrite"),
            "the error is {error}"
        );
        ensure!(old.value("SELECT count(*) > 0 FROM common WHERE n < 0")? == "t", "its own WAL is gone");
        expect_nothing_left(old)?;
        for entry in fs::read_dir(cluster.directory.join(AWAY))? {
            let entry = entry?;
            fs::rename(entry.path(), old.data.join("pg_wal").join(entry.file_name()))?;
        }
        old.biha("SELECT biha.reset_node_error()")?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(old.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it was not rewound");
        judge_others(cluster, oracle, figures)
    });
}

/// With the missing WAL from the archive, a rewind makes its checks, and keeps what it overwrites.
#[test]
fn a_rewind_takes_wal_from_the_archive() {
    let mut lines = failover_lines();
    const MISPLACED: &str = "parameter \"restore_command\" is set after";
    lines.push(expect(MISPLACED, "people append it to the file"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, figures| {
        let (old, oracle) = diverge_without_wal(cluster)?;
        let archive = cluster.directory.join(AWAY);
        let restore = format!(r#"cp "{}/%f" "%p""#, archive.display());
        old.append("postgresql.conf", &format!("restore_command = '{restore}'\n"))?;
        let mark = old.log_mark();
        old.start()?;
        old.wait_log(mark, MISPLACED, LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(has_set(old, "0001-rewind"), "the rewind has kept nothing");
        ensure!(old.value("SHOW biha.id")? == old.id.to_string(), "it has the files of another node");
        ensure!(old.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it was not rewound");
        judge_others(cluster, oracle, figures)
    });
}

#[test]
fn pg_rewind_killed_while_tables_are_copied() {
    run(test_name!(), without_copies(), &unusable_lines(), |cluster, figures| {
        let (old, rewind, oracle) = rewind_until(cluster, Moment::Copying)?;
        let mark = old.log_mark();
        signal(rewind, Signal::KILL)?;
        old.wait_log(
            mark,
            "the rewind of this node was aborted: pg_rewind ended with signal: 9",
            LONG_ENOUGH,
        )?;
        old.wait_log(
            mark,
            "HINT:  The server cannot start with a partly rewound data directory.",
            LONG_ENOUGH,
        )?;
        expect_copy_when_allowed(cluster, old)?;
        judge_others(cluster, oracle, figures)
    });
}

/// No process is left that could log what happened, so the log must have said before the rewind what to do in that
/// case.
#[test]
fn postmaster_killed_during_a_rewind() {
    run(test_name!(), without_copies(), &unusable_lines(), |cluster, figures| {
        let (old, rewind, oracle) = rewind_until(cluster, Moment::Copying)?;
        old.kill_postmaster()?;
        // pg_rewind has to end as well, because a new postmaster would not know of it.
        old.wait_gone(LONG_ENOUGH).with_context(|| format!("pg_rewind, process {rewind}"))?;
        let said =
            "HINT:  If the rewind is interrupted, the server does not start until biha.autoreclone allows";
        old.wait_log(0, said, LONG_ENOUGH)?;
        expect_copy_when_allowed(cluster, old)?;
        judge_others(cluster, oracle, figures)
    });
}
