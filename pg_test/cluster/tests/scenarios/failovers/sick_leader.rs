//! A leader whose disk takes no writes, or that hangs, gives up its leadership. If it cannot do that by itself, the
//! others replace it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, expect_declared, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{Figures, judge, run};
use biha_cluster_tests::wait::judges_times;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, expect_no_loss, failover_lines, judge_failover, step_until, wait_process};

/// How many files a [`Mounted`] file system can have.
const INODES: u32 = 1000;

/// A small file system in memory. It is unmounted when this is dropped.
struct Mounted(PathBuf);

impl Mounted {
    /// Moves the pg_wal of a stopped node to such a file system.
    fn wal_of(node: &Node) -> Result<Mounted> {
        expect_declared(&Need::Mounts)?;
        let (wal, away) = (node.data.join("pg_wal"), node.data.with_extension("wal"));
        fs::rename(&wal, &away)?;
        fs::create_dir(&wal)?;
        let options = format!("size=256m,nr_inodes={INODES}");
        run_program(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&wal))?;
        let mounted = Mounted(wal.clone());
        run_program(Command::new("cp").arg("-a").arg(format!("{}/.", away.display())).arg(&wal))?;
        run_program(Command::new("chown").arg("--reference").arg(&node.data).arg(&wal))?;
        run_program(Command::new("chmod").arg("700").arg(&wal))?;
        Ok(mounted)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // The file system is detached lazily (-l), because the server may still run there until its cluster is
        // dropped.
        if let Err(error) = run_program(Command::new("umount").arg("-l").arg(&self.0)) {
            eprintln!("could not unmount {}: {error:#}", self.0.display());
        }
    }
}

fn builder() -> Builder {
    Cluster::builder().setting("biha.watchdog_timeout", "1s").setting("max_wal_size", "64MB")
}

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("WARNING:  a disk is not writable: ", "what this is about"),
        expect("WARNING:  this server ", "the probe may notice the sick disk, too"),
        expect("No space left on device", "the full disk"),
        expect("startup*PANIC:  ", "the sick disk"),
        expect("PANIC:  could not", "the sick disk"),
        expect("FATAL:  could not", "the sick disk"),
        expect("WARNING:  could not", "the sick disk"),
        expect("ERROR:  could not", "the sick disk"),
        expect("was terminated by signal 6", "a PANIC"),
        expect("ERROR:  replication slot*is active for PID", "a walsender hangs"),
        expect("FATAL:  terminating walreceiver due to timeout", "a walsender hangs"),
        expect("walsender*FATAL:  connection to client lost", "its follower is gone when it goes on"),
    ]);
    lines
}

/// Runs a scenario in a cluster with one synchronous standby, and a disk for each node.
fn with_disks(
    name: &str,
    builder: Builder,
    body: impl FnOnce(&mut Cluster, &mut Figures) -> Result<()> + Send,
) {
    run(name, builder.disks().sync_standbys(1), &expected(), body);
}

#[test]
fn sick_leader_full_wal_disk() {
    full_wal_disk(test_name!(), |directory| {
        // dd fails when there is no room left, as it should.
        let of = format!("of={}", directory.join("zeros").display());
        let filled = run_program(Command::new("dd").args(["if=/dev/zero", "bs=1M", &of]));
        ensure!(filled.is_err(), "the disk is not full");
        Ok(())
    });
}

#[test]
fn sick_leader_wal_disk_without_inodes() {
    full_wal_disk(test_name!(), |directory| {
        let has_failed = (0..INODES).any(|number| fs::write(directory.join(number.to_string()), "").is_err());
        ensure!(has_failed, "the disk still has inodes");
        Ok(())
    });
}

/// `fill` fills the disk of the leader's WAL with files in the given directory.
fn full_wal_disk(name: &str, fill: fn(&Path) -> Result<()>) {
    require(Need::Mounts);
    run(name, builder(), &expected(), |cluster, figures| {
        let sick = cluster.others(cluster.leader()?.id)[0];
        sick.stop(StopMode::Fast)?;
        let wal = Mounted::wal_of(sick)?;
        sick.start()?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.set_leader(leader, sick.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(cluster.leader()?.id == sick.id, "the switchover went wrong");
        let oracle = Oracle::start(cluster, Load { rate: Some(20), ..Load::default() })?;
        let fault = Instant::now();
        let filler = wal.0.join("filler");
        fs::create_dir(&filler)?;
        fill(&filler)?;
        let new = cluster.wait_leader_other_than(sick.id, LONG_ENOUGH)?;
        figures.time("another leads after", fault.elapsed());
        oracle.wait_acks(50, LONG_ENOUGH)?;
        let mended = Instant::now();
        fs::remove_dir_all(filler)?;
        sick.start_if_down()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the mended node leads again");
        let record = oracle.stop()?;
        figures.time("outage", record.outage_between(fault, mended));
        let verdict = judge(cluster, &record)?;
        figures.note("lost", verdict.lost.len());
        expect_no_loss(&verdict)
    });
}

/// The agent, which probes the disks and restarts the server, is stopped, as if it waited for a disk that never
/// answers.
#[test]
fn sick_leader_hanging() {
    run(test_name!(), builder(), &expected(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        let agents = old.processes_titled("biha agent");
        let fault = Instant::now();
        agents.iter().try_for_each(|agent| process::signal(agent.pid, Signal::STOP))?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("another leads after", fault.elapsed());
        oracle.wait_acks(100, LONG_ENOUGH)?;
        agents.iter().try_for_each(|agent| process::signal(agent.pid, Signal::CONT))?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the mended node leads again");
        judge_failover(cluster, oracle, fault, figures)
    });
}

/// How long a disk hangs: longer than the watchdog waits, and longer than three election timeouts.
const HANGS: Duration = Duration::from_secs(8);

/// The leader's disk hangs, so that processes that write to it cannot even be killed, and `also` does something more.
/// The leader must give up by itself, and another node must take writes long before the disk answers again.
fn hanging_disk(name: &str, builder: Builder, also: impl FnOnce(&Node) -> Result<Vec<i32>> + Send) {
    with_disks(name, builder, |cluster, figures| {
        let old = cluster.leader()?;
        let others = cluster.others(old.id);
        let marks: Vec<u64> = others.iter().map(|node| node.log_mark()).collect();
        let oracle = Oracle::start(cluster, Load::default())?;
        // This takes longer than an election timeout, so that the state file has the last that the nodes have told of
        // themselves.
        oracle.wait_acks(600, LONG_ENOUGH)?;
        let fault = Instant::now();
        cluster.disk(old.id)?.hang()?;
        let frozen = also(old)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("another leads after", fault.elapsed());
        oracle.wait_acks(100, LONG_ENOUGH)?;
        ensure!(
            fault.elapsed() < HANGS || !judges_times(),
            "the first writes came after {:?} only",
            fault.elapsed()
        );
        sleep(HANGS.saturating_sub(fault.elapsed()));
        for (node, mark) in others.iter().zip(marks) {
            let gone = format!("LEADER_LOST: node {} is gone: ", old.id);
            // On a busy machine the leader's word may come after an election timeout.
            let is_told = node.log_since(mark)?.contains(&gone);
            ensure!(is_told || !judges_times(), "node {} was not told by the sick leader", node.id);
        }
        cluster.disk(old.id)?.thaw();
        // Processes that have ended meanwhile need no signal.
        frozen.iter().for_each(|pid| drop(process::signal(*pid, Signal::CONT)));
        let thawed = Instant::now();
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the mended node leads again");
        figures.time("healthy after the thaw", thawed.elapsed());
        let record = oracle.stop()?;
        figures.time("outage", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn sick_leader_hanging_disk() {
    hanging_disk(test_name!(), builder(), |_| Ok(Vec::new()));
}

/// The WAL senders hang together with the disk, so no follower streams. A follower that tries to connect counts as
/// one that streams.
#[test]
fn sick_leader_hanging_disk_and_walsenders() {
    hanging_disk(test_name!(), builder().setting("wal_receiver_timeout", "500ms"), Node::freeze_walsenders);
}

#[test]
fn sick_leader_read_only_disk() {
    with_disks(test_name!(), builder(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        cluster.disk(old.id)?.refuse_writes()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        figures.time("another leads after", fault.elapsed());
        oracle.wait_acks(100, LONG_ENOUGH)?;
        old.quit();
        cluster.disk(old.id)?.mend()?;
        old.start()?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the mended node leads again");
        let record = oracle.stop()?;
        figures.time("outage", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// The leader gives up, and its disk answers again before its controller has ended, so the server shuts down.
/// Sessions that wait for standbys leave the postmaster's signal to a controller that is going to be gone, and must
/// end all the same.
#[test]
fn sick_leader_gives_up_as_its_disk_thaws() {
    with_disks(test_name!(), builder(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(600, LONG_ENOUGH)?;
        let mark = old.log_mark();
        let controller = wait_process(old, "biha controller", LONG_ENOUGH)?.pid;
        let fault = Instant::now();
        cluster.disk(old.id)?.hang()?;
        old.wait_log(mark, "DEMOTED: switchover to node", LONG_ENOUGH)?;
        let gives_up = "DEMOTED: the server did not stop for the switchover";
        // The controller waits a moment until its last event is written, and is stopped in that moment.
        step_until(controller, "it has said that it gives up", || {
            old.log_since(mark).is_ok_and(|log| log.contains(gives_up))
        })?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        cluster.disk(old.id)?.thaw();
        let thawed = Instant::now();
        old.wait_log(mark, "aborting any active transactions", LONG_ENOUGH)?;
        process::signal(controller, Signal::CONT)?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == new.id, "the old leader leads again");
        let ended = "canceling the wait for synchronous replication";
        ensure!(old.log_since(mark)?.contains(ended), "no commit waited");
        figures.time("healthy after the thaw", thawed.elapsed());
        let record = oracle.stop()?;
        figures.time("outage", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}
