//! Limits, expected log lines and helpers that several scenarios use.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::disk::Disk;
use biha_cluster_tests::logs::{Expected, LEADER_GONE, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::Oracle;
use biha_cluster_tests::process::{self, Process};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, is_root, output, run as run_program};
use biha_cluster_tests::scenario::{Figures, judge};
use biha_cluster_tests::timer::Timer;
use biha_cluster_tests::verdict::Verdict;
use biha_cluster_tests::wait::{judges_times, wait_until};
use biha_health::Code;

pub use biha_cluster_tests::wait::LONG_ENOUGH;

/// The most acknowledged rows that an asynchronous failover may lose: those of half a second, at 200 rows a second.
const LOST_MAX: usize = 100;
/// The most rows that may be lost if a leader is cut off from the other nodes and not from its clients: those that
/// all workers and patient clients write during its lease (1.8 s), and again those of half a second.
const LOST_IN_LEASE_MAX: usize = 260 * 18 / 10 + LOST_MAX;

/// Has this node lead, unless it does, and waits until all follow it.
pub fn make_leader(cluster: &Cluster, id: u32) -> Result<&Node> {
    cluster.set_leader(cluster.wait_healthy(LONG_ENOUGH)?, id)?;
    cluster.node(id).wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
    cluster.wait_healthy(LONG_ENOUGH)
}

/// Removes a node, empties its data directory, and adds it again.
pub fn make_anew(cluster: &Cluster, leader: &Node, node: &Node) -> Result<()> {
    leader.biha_value(&format!("SELECT biha.remove_node({})", node.id))?;
    node.kill_all()?;
    fs::remove_dir_all(&node.data)?;
    provision::write_magic(cluster)?;
    provision::add(cluster, node)
}

/// Makes a tablespace "slow" on a disk of its own, which can hang. The cluster must allow tablespaces in place.
pub fn slow_tablespace(cluster: &Cluster, leader: &Node) -> Result<Disk> {
    leader.query("CREATE TABLESPACE slow LOCATION ''")?;
    move_tablespace(cluster, leader)
}

/// Moves one node's tablespace "slow" to a disk of its own.
pub fn move_tablespace(cluster: &Cluster, node: &Node) -> Result<Disk> {
    let disk = Disk::create(&cluster.directory.join("slow"))?;
    let number = node.value("SELECT oid FROM pg_tablespace WHERE spcname = 'slow'")?;
    let (place, away) = (node.data.join("pg_tblspc").join(&number), disk.mount.join(&number));
    run_program(Command::new("cp").arg("-a").args([&place, &away]))?;
    fs::remove_dir_all(&place)?;
    symlink(&away, &place)?;
    Ok(disk)
}

/// PostgreSQL's log line about a tablespace in place.
pub const IN_PLACE: Expected =
    expect("unexpected directory entry * found in pg_tblspc", "so PostgreSQL calls such a tablespace");

/// Log lines that a failover may cause.
pub fn failover_lines() -> Vec<Expected> {
    let mut lines = LEADER_GONE.to_vec();
    lines.extend(FENCED);
    lines
}

/// Log lines of scenarios that cause many different faults. Crashes and internal errors still count.
pub fn fault_lines() -> Vec<Expected> {
    let levels =
        [" WARNING:  ", " ERROR:  ", " FATAL:  "].map(|level| expect(level, "the scenario causes faults"));
    [failover_lines().as_slice(), &levels].concat()
}

/// Runs a shell script in the node's data directory, as the server's user.
pub fn shell(node: &Node, script: &str) -> Result<String> {
    run_program(node.runner.command("sh").args(["-ec", &format!("cd \"$0\"; {script}")]).arg(&node.data))
}

/// bihactl with these words for the node's data directory.
pub fn bihactl_for(cluster: &Cluster, node: &Node, words: &[&str]) -> Command {
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(words).arg("-D").arg(&node.data);
    // These commands need a superuser, and assume that it has the name of the operating system user.
    if !is_root() && matches!(words, ["settings" | "lost", ..]) && !words.contains(&"-U") {
        command.args(["-U", "postgres"]);
    }
    command
}

/// Runs bihactl with these words for the node's data directory, and requires this exit code. Returns the output.
pub fn expect_exit(cluster: &Cluster, node: &Node, words: &[&str], code: i32) -> Result<String> {
    let ended = output(&mut bihactl_for(cluster, node, words))?;
    ensure!(ended.status.code() == Some(code), "{words:?}: {}: {}", ended.status, both_streams(&ended));
    Ok(both_streams(&ended))
}

/// pg_basebackup of this node into a directory.
pub fn base_backup(node: &Node, directory: &Path) -> Command {
    let mut command = node.program("pg_basebackup");
    command.args(["-h", &node.address.host, "-p", &node.address.port.to_string()]);
    command.args(["-U", "postgres", "-c", "fast", "--no-sync", "-D"]).arg(directory);
    command
}

/// [`expect_exit`] for a command that recovers a [`base_backup`] in the node's data directory.
pub fn recover(cluster: &Cluster, node: &Node, backup: &Path, words: &[&str], code: i32) -> Result<String> {
    let options = [
        format!("--from-backup=cp -a {}/. %d", backup.display()),
        format!("--port={}", node.address.port),
        format!("--bindir={}", node.bindir.display()),
    ];
    expect_exit(cluster, node, &[words, &options.each_ref().map(String::as_str)].concat(), code)
}

/// Log lines of a fenced leader, of a crashed one, and of one that was lost at once.
const FENCED: [Expected; 10] = [
    expect("WARNING:  canceling the wait for synchronous replication", "a deposed leader ends its sessions"),
    expect("ERROR:  cannot execute*: this node does not accept writes now", "a fenced leader is written to"),
    expect(
        "logical replication *FATAL:  cannot execute*: this node does not accept writes now",
        "a fenced leader applies changes",
    ),
    expect(
        "ERROR:  cannot execute biha.commit_token() in a read-only transaction",
        "a drill's transaction has begun just before the promotion",
    ),
    expect(
        "FATAL:  terminating autovacuum process due to administrator command",
        "a leader restarts in place",
    ),
    expect("WARNING:  terminating connection because this node lost its leadership", "a commit at its end"),
    expect("was terminated by signal 9", "killed by the test"),
    expect("because of crash of another server process", "killed by the test"),
    expect("FATAL:  the database system is in recovery mode", "a client dials after a crash"),
    expect("FATAL:  terminating connection due to unexpected postmaster exit", "killed by the test"),
];

/// With the default level there is one leader at a time, and no acknowledged row is lost.
pub fn expect_no_loss(verdict: &Verdict) -> Result<()> {
    verdict.expect_one_leader()?;
    verdict.expect_nothing_lost()
}

/// An asynchronous cluster may lose its last rows, but none that all followers had flushed.
pub fn expect_little_lost(verdict: &Verdict) -> Result<()> {
    expect_lost_at_most(verdict, LOST_MAX)
}

/// Stops the load after a failover, notes its outage, and checks the rows with [`expect_no_loss`].
pub fn judge_failover(
    cluster: &Cluster,
    oracle: Oracle,
    fault: Instant,
    figures: &mut Figures,
) -> Result<()> {
    let record = oracle.stop()?;
    figures.time("outage", record.outage(fault));
    expect_no_loss(&judge(cluster, &record)?)
}

/// [`expect_little_lost`] for a leader that was cut off from the other nodes, and not from its clients.
pub fn expect_lost_within_lease(verdict: &Verdict) -> Result<()> {
    expect_lost_at_most(verdict, LOST_IN_LEASE_MAX)
}

fn expect_lost_at_most(verdict: &Verdict, most: usize) -> Result<()> {
    verdict.expect_one_leader()?;
    verdict.expect_replicated_kept()?;
    let lost = verdict.lost.len();
    // On a busy machine replication may be behind for longer.
    ensure!(
        lost <= most || !judges_times(),
        "{lost} acknowledged rows are lost, more than those of that time"
    );
    Ok(())
}

/// Fails if anything starts the node again within `time`.
pub fn expect_stays_down(node: &Node, time: Duration) -> Result<()> {
    node.wait_gone(LONG_ENOUGH)?;
    let end = Instant::now() + time;
    while Instant::now() < end {
        let pid = node.postmaster();
        ensure!(pid.is_none(), "node {} came up again against the operator's will: {pid:?}", node.id);
        sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Waits for a process with this title: the postmaster, or one below it. It hardly pauses, because the process may live for a
/// few milliseconds.
pub fn wait_process(node: &Node, title: &str, timeout: Duration) -> Result<Process> {
    let mut timer = Timer::start(timeout);
    loop {
        let postmaster = node.postmaster();
        let below = postmaster.into_iter().flat_map(process::descendants);
        let mut processes = postmaster.and_then(process::read).into_iter().chain(below);
        if let Some(process) = processes.find(|process| process.title.contains(title) && process.state != 'Z')
        {
            return Ok(process);
        }
        ensure!(!timer.has_expired(), "no process '{title}' of node {} was seen", node.id);
        sleep(Duration::from_micros(500));
    }
}

/// Waits until the node's history has the run of a command or callback.
pub fn wait_recorded(node: &Node, run: &str) -> Result<()> {
    let runs = format!(
        "SELECT count(*) > 0 FROM biha.history()
         WHERE event = 'COMMAND' AND node_id = {} AND cause LIKE '%{run}%' AND total_ms IS NOT NULL",
        node.id
    );
    node.wait_biha_value(&format!("'{run}' in the history"), &runs, "t", LONG_ENOUGH)
}

/// Lets the leader's WAL diverge: it creates a table that no other node receives.
pub fn diverge(leader: &Node, rows: u32) -> Result<()> {
    leader.stop_replicating()?;
    leader.query(&format!(
        "CREATE TABLE only_here AS SELECT n, repeat('x', 100) FROM generate_series(1, {rows}) n"
    ))?;
    Ok(())
}

/// A cluster whose leaders keep little WAL for followers that are away.
pub fn keeps_little_wal() -> Builder {
    Cluster::builder()
        // With less a base backup's own checkpoint can invalidate its slot, which PostgreSQL 18 refuses to stream from then.
        .setting("max_slot_wal_keep_size", "32MB")
        .setting("wal_keep_size", "0")
        .setting("max_wal_size", "64MB")
        // A vacuum writes enough WAL to leave the node behind once more.
        .setting("autovacuum", "off")
}

/// Log lines that such a cluster may cause.
pub fn left_behind_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("requested WAL segment * has already been removed", "what this is about"),
        expect("has lost WAL that its node needs", "the leader says it too"),
        expect("invalidating slot", "what this is about"),
        expect("cannot read from replication slot", "the slot was invalidated"),
        expect("can no longer access replication slot", "PostgreSQL 18 says it so"),
    ]);
    lines
}

/// Leaves a follower down until the leader has removed WAL that the follower needs.
pub fn left_behind(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.leader()?;
    leader.biha_value("SELECT biha.set_no_wal_on_follower(1000)")?;
    let away = cluster.others(leader.id)[0];
    away.stop(StopMode::Fast)?;
    leader.query("CREATE TABLE much (n int, filler text)")?;
    let fill = "INSERT INTO much SELECT n, repeat('x', 1000) FROM generate_series(1, 20000) n";
    let kept_up =
        "SELECT coalesce(bool_and(flush_lsn >= pg_current_wal_lsn()), false) FROM pg_stat_replication";
    wait_until("its slot to be lost", LONG_ENOUGH, || {
        leader.query(fill)?;
        // The other follower must receive the WAL before it is removed, or it would be left behind as well.
        leader.wait_value("the WAL to be streamed", kept_up, "t", LONG_ENOUGH)?;
        leader.query("CHECKPOINT")?;
        let slot =
            format!("SELECT wal_status FROM pg_replication_slots WHERE slot_name = 'biha_node_{}'", away.id);
        ensure!(leader.value(&slot)? == "lost", "it is not lost yet");
        Ok(())
    })?;
    Ok(away)
}

/// Lets a process run in small steps until the moment has come, and leaves it stopped (SIGSTOP).
pub fn step_until(pid: i32, moment: &str, is_now: impl Fn() -> bool) -> Result<()> {
    let met = process::step_until(pid, LONG_ENOUGH, is_now).with_context(|| format!("before {moment}"))?;
    ensure!(met, "it ended before {moment}");
    Ok(())
}

/// Waits until `node` has received the WAL that `leader` has flushed by now.
pub fn wait_received(node: &Node, leader: &Node) -> Result<()> {
    let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;
    node.wait_value("the WAL", &format!("SELECT pg_last_wal_receive_lsn() >= '{end}'"), "t", LONG_ENOUGH)
}

/// From now on only `receiver` gets the leader's WAL.
pub fn freeze_other_walsenders(leader: &Node, receiver: &Node) -> Result<()> {
    let senders =
        format!("SELECT pid FROM pg_stat_replication WHERE application_name <> 'biha_node_{}'", receiver.id);
    for row in leader.query(&senders)? {
        process::stop(row[0].as_deref().context("no process ID")?.parse()?)?;
    }
    Ok(())
}

/// The severities with which a node lists a problem; empty if the problem is not listed.
pub fn listed_severity(node: &Node, code: Code) -> Result<String> {
    node.biha_value(&format!(
        "SELECT coalesce(string_agg(DISTINCT severity, ' '), '') FROM biha.problems() WHERE code = '{}'",
        code.name()
    ))
}

/// Repeats the clients' `work` until [`listed_severity`] has this value.
pub fn wait_severity(node: &Node, code: Code, severity: &str, work: impl Fn() -> Result<()>) -> Result<()> {
    wait_until(&format!("{code:?} to have the severity \"{severity}\""), LONG_ENOUGH, || {
        work()?;
        ensure!(
            listed_severity(node, code)? == severity,
            "{:?}",
            node.biha("SELECT severity, detail FROM biha.problems()")?
        );
        Ok(())
    })
}

/// Compiles a library for the server, which each node finds as `../NAME`.
pub fn compile_library(cluster: &Cluster, name: &str, code: &str) -> Result<()> {
    let [source, library] = ["c", "so"].map(|suffix| cluster.directory.join(name).with_extension(suffix));
    std::fs::write(&source, code)?;
    let headers = run_program(Command::new(std::env::var("PG_CONFIG")?).arg("--includedir-server"))?;
    run_program(
        Command::new("cc").args(["-shared", "-fPIC", "-I", headers.trim(), "-o"]).args([library, source]),
    )
    .map(drop)
}
