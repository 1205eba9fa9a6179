//! With `biha.autoreclone` a node that can neither follow nor be rewound copies the leader by itself. Whenever it is
//! killed meanwhile, it has either its old data or all of the new, and goes on from there.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::{self, signal};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{
    IN_PLACE, LONG_ENOUGH, expect_stays_down, keeps_little_wal, left_behind, left_behind_lines, step_until,
    wait_process,
};
use crate::repairs::foreign_files::{expect_names, tablespace_elsewhere};
use crate::repairs::rewind_interrupted::{
    Moment, diverge_without_wal, expect_nothing_left, rewind_until, rewinding,
};

/// A cluster with `biha.autoreclone` on or off, whose leader keeps little WAL.
fn builder(autoreclone: &str) -> Builder {
    keeps_little_wal().setting("biha.autoreclone", autoreclone)
}

fn lines() -> Vec<Expected> {
    let mut lines = left_behind_lines();
    lines.extend([
        expect("walsender*FATAL:  connection to client lost", "a copy is killed"),
        expect("walsender*WARNING:  aborting backup due to backend exiting", "PostgreSQL 18 says it so"),
        expect(
            "walsender*FATAL:  terminating connection due to administrator command",
            "a killed copy's is ended",
        ),
    ]);
    lines
}

/// Another program holds the node's replication slot on the leader, as a process may do that a killed copy has left.
fn hold_slot(cluster: &Cluster, node: &Node) -> Result<Child> {
    let leader = cluster.leader()?;
    let slot = format!("biha_node_{}", node.id);
    // The node has set the slot back to WAL that is gone, so no process can use it. The leader makes a new one.
    leader.value(&format!("SELECT pg_drop_replication_slot('{slot}')"))?;
    leader.wait_value(
        "a new slot",
        &format!("SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{slot}'"),
        "reserved",
        LONG_ENOUGH,
    )?;
    let directory = cluster.directory.join("held");
    run_program(leader.runner.command("mkdir").arg(&directory))?;
    let mut receive = leader.program("pg_receivewal");
    receive.args(["-h", &leader.address.host, "-p", &leader.address.port.to_string()]);
    receive.args(["-U", "biha_replication_user", "-S", &slot, "--no-loop", "-D"]).arg(directory);
    receive.env("PGPASSFILE", leader.data.join("pg_biha/secrets/pgsql_tmp/pgpass")).stderr(Stdio::null());
    let holder = receive.spawn()?;
    leader.wait_value(
        "the slot to be held",
        &format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{slot}'"),
        "t",
        LONG_ENOUGH,
    )?;
    Ok(holder)
}

/// Where a node makes the copy of the leader.
fn copying(node: &Node) -> PathBuf {
    node.data.join("pg_biha/data.copying")
}

/// The inode of the data: another one means that the data is another copy.
fn inode(node: &Node) -> Result<u64> {
    Ok(fs::metadata(node.data.join("base"))?.ino())
}

fn error(node: &Node) -> Result<String> {
    node.biha_value("SELECT type FROM biha.error_details()")
}

/// The node follows, has all data, and has no files of the copy left.
fn expect_healed(cluster: &Cluster, node: &Node) -> Result<()> {
    cluster.wait_healthy(LONG_ENOUGH)?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    ensure!(error(node)? == "NO_ERROR", "it is in error");
    expect_nothing_left(node)?;
    let recloned = "SELECT count(*) FROM biha.history() WHERE event = 'RECLONE' AND node_id = ";
    ensure!(node.biha_value(&format!("{recloned}{}", node.id))? != "0", "it was not copied anew");
    let id = node.value("SHOW biha.id")?;
    ensure!(id == node.id.to_string(), "it has the files of node {id}");
    Ok(())
}

/// Starts a node that has to be re-cloned. Returns the process ID of its pg_basebackup, which is stopped (SIGSTOP) before
/// it has done anything.
fn start_recloned(node: &Node) -> Result<i32> {
    let point = PausePoint::arm(node, "reclone-base-backup")?;
    node.start_unawaited()?;
    point.reached()
}

/// Starts a node that has to be re-cloned, and leaves its base backup stopped (SIGSTOP) half-way.
fn backup_half_way(node: &Node) -> Result<i32> {
    let backup = start_recloned(node)?;
    let copy = copying(node);
    step_until(backup, "half a base backup", || {
        copy.join("base").exists() && !copy.join("backup_manifest").exists()
    })?;
    Ok(backup)
}

/// The copy is the other follower's, and made in place: the node's own files stay, and its WAL stays where pg_wal leads to.
#[test]
fn a_node_whose_wal_is_removed_copies_the_leader() {
    run(test_name!(), builder("on").encrypted(), &lines(), |cluster, figures| {
        let away = left_behind(cluster)?;
        let (wal, elsewhere) = (away.data.join("pg_wal"), cluster.directory.join("wal"));
        fs::rename(&wal, &elsewhere)?;
        symlink(&elsewhere, &wal)?;
        fs::write(away.data.join("notes"), "the operator's")?;
        let old = inode(away)?;
        let mark = away.log_mark();
        away.start()?;
        // The lock file may have been removed for the restart in place before the harness has read it.
        let pid = wait_until("its postmaster", LONG_ENOUGH, || away.postmaster().context("it does not run"))?;
        let start = Instant::now();
        wait_for("the new data", LONG_ENOUGH, || inode(away).is_ok_and(|new| new != old))?;
        expect_healed(cluster, away)?;
        figures.time("healed after", start.elapsed());
        let leader = cluster.leader()?.id;
        let follower =
            cluster.others(leader).into_iter().find(|node| node.id != away.id).context("a follower")?;
        away.wait_log(mark, &format!("re-cloning from node {}, a follower", follower.id), Duration::ZERO)?;
        ensure!(!away.log_since(mark)?.contains("re-cloning from the leader into"), "the leader was copied");
        away.expect_postmaster(pid)?;
        ensure!(fs::read_to_string(away.data.join("notes"))? == "the operator's", "its own file is gone");
        ensure!(fs::read_link(&wal)? == elsewhere, "pg_wal leads to {:?}", fs::read_link(&wal)?);
        ensure!(elsewhere.is_dir() && !elsewhere.is_symlink(), "its WAL is not where it was");
        // The node was only behind, so it has lost nothing.
        ensure!(away.biha("SELECT FROM biha.lost_transactions()")?.is_empty(), "something was lost");
        away.restart(StopMode::Fast)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// A follower drops the slot of a node that is far behind, and makes it anew a moment later. The copy needs its WAL just then.
#[test]
fn a_follower_is_copied_while_it_has_no_slot_for_the_node() {
    let builder = builder("on").setting("biha.watchdog_timeout", "0");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        let leader = cluster.leader()?.id;
        let follower =
            cluster.others(leader).into_iter().find(|node| node.id != away.id).context("a follower")?;
        let checkpointer = wait_process(follower, "checkpointer", LONG_ENOUGH)?.pid;
        signal(checkpointer, Signal::STOP)?;
        let (old, mark) = (inode(away)?, away.log_mark());
        // If pg_ctl missed the moment before the restart, it would wait for the copy, which waits for this test.
        away.start_unawaited()?;
        let waits =
            "SELECT count(*) FROM pg_stat_progress_basebackup WHERE phase LIKE 'waiting for checkpoint%'";
        follower.wait_value("the copy to begin", waits, "1", LONG_ENOUGH)?;
        let agent = wait_process(follower, "biha agent", LONG_ENOUGH)?.pid;
        signal(agent, Signal::STOP)?;
        follower.query(&format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'biha_node_{}'",
            away.id
        ))?;
        signal(checkpointer, Signal::CONT)?;
        wait_for("the new data", LONG_ENOUGH, || inode(away).is_ok_and(|new| new != old))?;
        signal(agent, Signal::CONT)?;
        ensure!(!away.log_since(mark)?.contains("re-cloning from the leader into"), "the leader was copied");
        expect_healed(cluster, away)
    });
}

/// Without `biha.autoreclone` the node keeps its old data until `biha.reclone()` is called.
#[test]
fn without_autoreclone_a_node_waits_for_the_operator() {
    run(test_name!(), builder("off"), &lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        let old = inode(away)?;
        away.start()?;
        away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        ensure!(error(away)? == "WAL_REMOVED", "the error is {}", error(away)?);
        let remedy = away.biha_value("SELECT what_to_do FROM biha.error_details()")?;
        ensure!(remedy.contains("biha.autoreclone"), "what to do: {remedy}");
        away.restart(StopMode::Fast)?;
        away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        ensure!(inode(away)? == old, "its data is another copy");
        away.wait_biha_value(
            "a leader to be known",
            "SELECT max(leader_id) IS NOT NULL FROM biha.status()",
            "t",
            LONG_ENOUGH,
        )?;
        let mut holder = hold_slot(cluster, away)?;
        away.biha("SELECT biha.reclone()")?;
        expect_healed(cluster, away)?;
        ensure!(!holder.wait()?.success(), "its slot is still held");
        Ok(())
    });
}

/// It is enough to change the setting and to reload the configuration.
#[test]
fn autoreclone_can_be_turned_on_when_it_is_needed() {
    run(test_name!(), builder("off"), &lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        away.start()?;
        away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        away.append("postgresql.conf", "biha.autoreclone = on\n")?;
        // The restart for the copy may end this session before it has its answer.
        let _ = away.query("SELECT pg_reload_conf()");
        expect_healed(cluster, away)
    });
}

#[test]
fn killed_in_the_middle_of_the_base_backup() {
    let builder = builder("on").setting("biha.reclone_max_rate", "10MB");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        let old = inode(away)?;
        let backup = process::read(backup_half_way(away)?).context("pg_basebackup has ended")?;
        ensure!(backup.title.contains("--max-rate=10240"), "the rate is not limited: {}", backup.title);
        away.kill_postmaster()?;
        // pg_basebackup has to end as well, and the child that receives WAL for it.
        away.wait_gone(LONG_ENOUGH)?;
        ensure!(inode(away)? == old, "its data is another copy");
        ensure!(copying(away).exists(), "it was killed too late");
        away.start()?;
        expect_healed(cluster, away)
    });
}

/// Once the copy is complete, the next start puts it in its place without asking the leader. PostgreSQL without biha
/// starts neither on the old data nor on the copy.
#[test]
fn killed_while_the_old_data_is_removed() {
    let mut lines = lines();
    lines.push(expect("could not open directory \"pg_notify\"", "PostgreSQL without biha is started on it"));
    run(test_name!(), builder("on"), &lines, |cluster, _| {
        let away = left_behind(cluster)?;
        let point = PausePoint::arm(away, "reclone-remove-old-data")?;
        away.start_unawaited()?;
        let pid = point.reached()?;
        signal(pid, Signal::KILL)?;
        process::wait_reaped(pid, LONG_ENOUGH)?;
        away.wait_gone(LONG_ENOUGH)?;
        ensure!(away.start_with_setting("shared_preload_libraries=").is_err(), "it was started without biha");
        let mark = away.log_mark();
        away.start()?;
        away.wait_log(mark, "moved this node's data back into place", LONG_ENOUGH)?;
        expect_healed(cluster, away)?;
        ensure!(!away.log_since(mark)?.contains("re-cloning"), "it was copied once more");
        Ok(())
    });
}

#[test]
fn stop_in_the_middle_of_a_reclone() {
    run(test_name!(), builder("on"), &lines(), |cluster, _| {
        let away = left_behind(cluster)?;
        let old = inode(away)?;
        backup_half_way(away)?;
        away.signal(Signal::INT)?;
        expect_stays_down(away, Duration::from_secs(2))?;
        ensure!(inode(away)? == old && !copying(away).exists(), "the data directory is not as it was");
        away.start()?;
        expect_healed(cluster, away)
    });
}

/// The tablespaces may be in other directories than on the leader, and stay there.
#[test]
fn a_node_with_tablespaces_copies_them_too() {
    let builder = builder("on").setting("allow_in_place_tablespaces", "on");
    let mut lines = lines();
    lines.push(IN_PLACE);
    run(test_name!(), builder, &lines, |cluster, _| {
        let number = tablespace_elsewhere(cluster)?;
        let away = left_behind(cluster)?;
        let place = fs::read_link(away.data.join("pg_tblspc").join(&number))?;
        away.start()?;
        expect_healed(cluster, away)?;
        ensure!(fs::read_link(away.data.join("pg_tblspc").join(&number))? == place, "it is elsewhere now");
        ensure!(away.value("SELECT count(*) FROM there")? == "1000", "its rows are not there");
        expect_names(&place, 1)
    });
}

/// Room for a server to start and to log, and less than the databases of a new cluster need.
const TOO_LITTLE_ROOM: u64 = 8 << 20;
/// Longer than the pause after which a node tries again what was hindered.
const BEYOND_THE_PAUSE: Duration = Duration::from_secs(13);

/// Every attempt restarts the server, so a copy for which there is no room is not tried again before there is.
#[test]
fn a_copy_that_has_no_room_waits_for_it() {
    let name = test_name!();
    require(Need::Disk);
    let full = expect("WARNING:  a disk is not writable: No space left on device", "the full disk");
    let lines: Vec<_> = lines().into_iter().chain([full]).collect();
    run(name, builder("on").disks(), &lines, |cluster, _| {
        let away = left_behind(cluster)?;
        let disk = cluster.disk(away.id)?;
        disk.fill(TOO_LITTLE_ROOM)?;
        let mark = away.log_mark();
        away.start()?;
        away.wait_log(mark, "the data directory is unchanged: a re-clone needs ", LONG_ENOUGH)?;
        let mark = away.log_mark();
        away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
        std::thread::sleep(BEYOND_THE_PAUSE);
        let restarted =
            away.wait_log(mark, "re-cloning this node before the restart", Duration::ZERO).is_ok();
        ensure!(!restarted, "it was restarted once more, for nothing");
        disk.empty()?;
        expect_healed(cluster, away)
    });
}

/// How a rewind is cut short while it copies tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    /// pg_rewind is killed.
    Program,
    /// The postmaster is killed.
    Postmaster,
    /// The postmaster is killed, and the only other node is a leader that takes no writes without this one.
    Alone,
    /// The postmaster is killed, and all other nodes are down.
    Deserted,
    /// An operator stops the server with an immediate shutdown.
    Stop,
}

/// Cuts the rewind of a former leader short. The node must come back with a copy of the new leader's data.
fn rewind_cut_short(name: &str, cut: Cut) {
    let mut lines = lines();
    if matches!(cut, Cut::Alone | Cut::Deserted) {
        lines.push(expect("WARNING:  could not re-clone this node: ", "nobody leads, or not yet"));
    }
    run(name, Cluster::builder(), &lines, |cluster, _| {
        let (old, rewind, oracle) = rewind_until(cluster, Moment::Copying)?;
        let mark = old.log_mark();
        match cut {
            Cut::Program => signal(rewind, Signal::KILL)?,
            Cut::Alone => {
                let leader = cluster.leader()?;
                let third = cluster.others(leader.id).into_iter().find(|node| node.id != old.id);
                let third = third.context("there is no third node")?;
                third.stop(StopMode::Fast)?;
                old.kill_postmaster()?;
                old.wait_gone(LONG_ENOUGH)?;
                leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
                old.start()?;
                third.start()?;
            }
            Cut::Deserted => {
                old.kill_postmaster()?;
                let others = cluster.others(old.id);
                others.iter().try_for_each(|node| node.kill_all())?;
                old.wait_gone(LONG_ENOUGH)?;
                old.start_unawaited()?;
                old.wait_log(mark, "could not re-clone this node: ", LONG_ENOUGH)?;
                ensure!(rewinding(old).join("base").exists(), "the only data there is was thrown away");
                others.iter().try_for_each(|node| node.start())?;
            }
            Cut::Postmaster => {
                old.kill_postmaster()?;
                old.wait_gone(LONG_ENOUGH)?;
                // The operator may delete what the rewind has left, to make room.
                fs::remove_dir_all(rewinding(old))?;
                old.start()?;
            }
            Cut::Stop => {
                old.signal(Signal::QUIT)?;
                expect_stays_down(old, Duration::from_secs(2))?;
                // An operator's stop ends the copy as well that the next start makes instead.
                start_recloned(old)?;
                old.signal(Signal::INT)?;
                expect_stays_down(old, Duration::from_secs(2))?;
                ensure!(rewinding(old).exists(), "what the rewind has left is gone");
                old.start()?;
            }
        }
        let says = match cut {
            Cut::Program => "the rewind of this node was aborted: pg_rewind ended with signal: 9",
            Cut::Postmaster | Cut::Alone | Cut::Deserted | Cut::Stop => {
                "a rewind of this node was interrupted: re-cloning instead"
            }
        };
        old.wait_log(mark, says, LONG_ENOUGH)?;
        old.wait_log(mark, "the data directory was replaced by a copy of the leader's", LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        oracle.stop()?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(old.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it has its own rows");
        ensure!(error(old)? == "NO_ERROR", "it is in error");
        expect_nothing_left(old)?;
        let lost = old.biha_value("SELECT count(*) FROM biha.lost_transactions()")?;
        ensure!(lost != "0", "what only it had was not kept");
        Ok(())
    });
}

/// WAL is missing that the rewind needs.
#[test]
fn a_rewind_that_fails_becomes_a_copy() {
    let mut lines = lines();
    lines.push(expect("WARNING:  could not save the WAL that only this node has", "it is not there"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let (old, oracle) = diverge_without_wal(cluster)?;
        let mark = old.log_mark();
        old.start_unawaited()?;
        old.wait_log(mark, "NODE_ERROR: the rewind failed: it is unknown what a rewind", LONG_ENOUGH)?;
        expect_healed(cluster, old)?;
        oracle.stop()?;
        ensure!(old.value("SELECT count(*) FROM common WHERE n < 0")? == "0", "it has its own rows");
        Ok(())
    });
}

#[test]
fn a_rewind_that_breaks_off_becomes_a_copy() {
    rewind_cut_short(test_name!(), Cut::Program);
}

#[test]
fn a_rewind_whose_postmaster_is_killed_becomes_a_copy() {
    rewind_cut_short(test_name!(), Cut::Postmaster);
}

#[test]
fn a_rewind_whose_leader_needs_this_node_becomes_a_copy() {
    rewind_cut_short(test_name!(), Cut::Alone);
}

/// The half-rewound data may be the last of the database that there is, so it is kept until a leader can be copied.
#[test]
fn a_rewind_whose_leader_is_gone_keeps_its_data() {
    rewind_cut_short(test_name!(), Cut::Deserted);
}

#[test]
fn a_rewind_that_is_stopped_at_once_becomes_a_copy() {
    rewind_cut_short(test_name!(), Cut::Stop);
}
