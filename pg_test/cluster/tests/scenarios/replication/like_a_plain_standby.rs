//! A follower and a standby without biha stream from the same leader, and ordinary situations have the same outcome on both.

use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Rows, Session, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process;
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_for};
use rustix::process::Signal;

use crate::backups::archive::Archive;
use crate::common::{LONG_ENOUGH, failover_lines, wait_process, wait_received};

/// One situation on one standby.
struct Trial<'a> {
    leader: &'a Node,
    standby: &'a Node,
    /// The name of a table with one row. In SQL, `@` stands for this name.
    table: String,
}

/// A name, the steps, and their outcome: a value or an SQLSTATE.
type Situation = (&'static str, fn(&Trial<'_>) -> Result<String>, &'static str);

const COUNT: &str = "SELECT count(*) FROM @";
const INSERT: &str = "INSERT INTO @ VALUES (2)";

impl<'a> Trial<'a> {
    fn new(leader: &'a Node, standby: &'a Node, name: &str) -> Result<Self> {
        let trial = Trial { leader, standby, table: format!("{name}_{}", standby.id) };
        trial.write("CREATE TABLE @ AS SELECT 1 AS n")?;
        trial.catch_up()?;
        Ok(trial)
    }

    fn write(&self, sql: &str) -> Result<()> {
        self.leader.query(&sql.replace('@', &self.table)).map(drop)
    }

    fn read(&self, sql: &str) -> Result<String> {
        outcome(self.standby.query(&sql.replace('@', &self.table)))
    }

    fn read_in(&self, session: &Session, sql: &str) -> Result<String> {
        outcome(session.query(&sql.replace('@', &self.table)))
    }

    /// Returns the number of rows once the standby has replayed all WAL.
    fn catch_up(&self) -> Result<String> {
        let end = self.leader.value("SELECT pg_logical_emit_message(true, '', '')")?;
        self.standby.wait_value(
            "replay",
            &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"),
            "t",
            LONG_ENOUGH,
        )?;
        self.read(COUNT)
    }

    /// A transaction on the standby that has a snapshot, and a lock on the table.
    fn begin_report(&self) -> Result<Session> {
        let session = Session::open(&self.standby.address, "postgres", LONG_ENOUGH)?;
        self.read_in(&session, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {COUNT}"))?;
        Ok(session)
    }

    fn block_replay(&self) -> Result<Session> {
        let report = self.begin_report()?;
        self.write("TRUNCATE @")?;
        self.wait_startup("relation")?;
        Ok(report)
    }

    fn wait_startup(&self, event: &str) -> Result<()> {
        let sql = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
        self.standby.wait_value("the startup process", sql, event, LONG_ENOUGH)
    }

    fn break_stream(&self) -> Result<()> {
        let receiver = wait_process(self.standby, "walreceiver", LONG_ENOUGH)?.pid;
        process::signal(receiver, Signal::TERM)?;
        wait_for("the receiver's exit", LONG_ENOUGH, || !process::alive(receiver))
    }

    fn client(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let address = &self.standby.address;
        let mut command = self.standby.program(program);
        run_program(
            command
                .args(["-U", "postgres", "-h", &address.host, "-p", &address.port.to_string()])
                .args(arguments),
        )
    }
}

fn outcome(answer: Result<Rows>) -> Result<String> {
    answer.and_then(single).or_else(|error| sqlstate(&error).ok_or(error))
}

const SITUATIONS: [Situation; 13] = [
    ("write", |trial| trial.read(INSERT), "25006"),
    ("unlogged", |trial| trial.write("ALTER TABLE @ SET UNLOGGED").and_then(|()| trial.catch_up()), "0A000"),
    ("long_report", |trial| trial.read_in(&trial.block_replay()?, COUNT), "1"),
    ("broken_stream", report_outlasts_a_broken_stream, "1 0"),
    ("limited_delay", report_exceeds_the_delay, "40001"),
    ("feedback", feedback_protects_a_snapshot, "1"),
    ("pause", pause_outlasts_a_broken_stream, "1 2"),
    ("delay", delay_outlasts_a_restart, "1 2"),
    ("crash", prepared_transaction_outlasts_a_crash, "1 2"),
    ("absence", standby_is_stopped_for_a_while, "4"),
    (
        "dump",
        |trial| {
            Ok(trial
                .client("pg_dump", &["--inserts", "-t", &trial.table])?
                .matches("INSERT")
                .count()
                .to_string())
        },
        "1",
    ),
    ("backup", backup_is_taken_from_the_standby, "backup successfully verified"),
    ("cascade", consumer_streams_from_the_standby, "true"),
];

fn report_outlasts_a_broken_stream(trial: &Trial<'_>) -> Result<String> {
    let report = trial.block_replay()?;
    trial.break_stream()?;
    // The report runs for longer than a follower tolerates a stall.
    let seen = trial.read_in(&report, &format!("{COUNT}, pg_sleep(7)"))?;
    drop(report);
    Ok(format!("{seen} {}", trial.catch_up()?))
}

fn report_exceeds_the_delay(trial: &Trial<'_>) -> Result<String> {
    trial.standby.set("max_standby_streaming_delay", "100ms")?;
    let seen = thread::scope(|scope| {
        let report = scope.spawn(|| trial.read(&format!("{COUNT}, pg_sleep(100)")));
        let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        trial.standby.wait_value("the report", sleepers, "1", LONG_ENOUGH)?;
        trial.write("TRUNCATE @")?;
        report.join().ok().context("the report has panicked")?
    });
    trial.standby.set("max_standby_streaming_delay", "-1")?;
    seen
}

fn feedback_protects_a_snapshot(trial: &Trial<'_>) -> Result<String> {
    let report = trial.begin_report()?;
    trial.standby.set("hot_standby_feedback", "on")?;
    let protecting = "SELECT count(xmin) FROM pg_replication_slots";
    trial.leader.wait_value("the feedback of both standbys", protecting, "2", LONG_ENOUGH)?;
    trial.write("DELETE FROM @")?;
    trial.write("VACUUM (TRUNCATE off) @")?;
    trial.catch_up()?;
    trial.read_in(&report, COUNT)
}

fn pause_outlasts_a_broken_stream(trial: &Trial<'_>) -> Result<String> {
    trial.standby.query("SELECT pg_wal_replay_pause()")?;
    trial.wait_startup("RecoveryPause")?;
    trial.write(INSERT)?;
    trial.break_stream()?;
    let paused = trial.read(&format!("{COUNT}, pg_sleep(3) WHERE pg_is_wal_replay_paused()"))?;
    trial.standby.query("SELECT pg_wal_replay_resume()")?;
    Ok(format!("{paused} {}", trial.catch_up()?))
}

fn delay_outlasts_a_restart(trial: &Trial<'_>) -> Result<String> {
    // A restart replays from the last restartpoint, and the delay would apply to the creation of the table.
    trial.write("CHECKPOINT")?;
    trial.catch_up()?;
    trial.standby.set("recovery_min_apply_delay", "1h")?;
    trial.write(INSERT)?;
    wait_received(trial.standby, trial.leader)?;
    trial.standby.restart(StopMode::Fast)?;
    trial.wait_startup("RecoveryApplyDelay")?;
    let delayed = trial.read(COUNT)?;
    trial.standby.set("recovery_min_apply_delay", "0")?;
    Ok(format!("{delayed} {}", trial.catch_up()?))
}

fn prepared_transaction_outlasts_a_crash(trial: &Trial<'_>) -> Result<String> {
    trial.write(&format!("BEGIN; {INSERT}; PREPARE TRANSACTION '@'"))?;
    let prepared = trial.catch_up()?;
    trial.standby.restart(StopMode::Immediate)?;
    trial.write("COMMIT PREPARED '@'")?;
    Ok(format!("{prepared} {}", trial.catch_up()?))
}

fn standby_is_stopped_for_a_while(trial: &Trial<'_>) -> Result<String> {
    trial.standby.stop(StopMode::Fast)?;
    (0..3).try_for_each(|_| trial.write(&format!("{INSERT}; SELECT pg_switch_wal(); CHECKPOINT")))?;
    trial.standby.start()?;
    trial.catch_up()
}

fn backup_is_taken_from_the_standby(trial: &Trial<'_>) -> Result<String> {
    let directory = trial.standby.log.with_extension("backup");
    trial.client("pg_basebackup", &["-c", "fast", "-D", &directory.to_string_lossy()])?;
    Ok(run_program(trial.standby.program("pg_verifybackup").arg(directory))?.trim().to_owned())
}

fn consumer_streams_from_the_standby(trial: &Trial<'_>) -> Result<String> {
    trial.read("SELECT lsn FROM pg_create_physical_replication_slot('@', true)")?;
    let end = trial.leader.value("SELECT pg_logical_emit_message(true, '', '')")?;
    trial.write("SELECT pg_switch_wal()")?;
    trial.catch_up()?;
    let directory = trial.standby.log.with_extension("wal");
    make_directory(&directory)?;
    trial.client(
        "pg_receivewal",
        &["--synchronous", "-n", "-S", &trial.table, "-E", &end, "-D", &directory.to_string_lossy()],
    )?;
    let segment = directory.join(trial.leader.value(&format!("SELECT pg_walfile_name('{end}')"))?);
    Ok((segment.exists() || segment.with_extension("partial").exists()).to_string())
}

/// Starts a standby of the leader that does not load biha.
fn plain_standby(cluster: &mut Cluster, settings: &str) -> Result<Node> {
    let node = cluster.next_node()?;
    let leader = &cluster.leader()?.address;
    let mut backup = node.program("pg_basebackup");
    backup.args(["-h", &leader.host, "-p", &leader.port.to_string(), "-U", "postgres"]);
    run_program(backup.args(["-R", "-C", "-S", "plain", "-c", "fast", "-D"]).arg(&node.data))?;
    let port = node.address.port;
    fs::write(
        node.data.join("postgresql.conf"),
        format!(
            "port = {port}\nlisten_addresses = '*'\nunix_socket_directories = ''\nmax_wal_senders = 30\nmax_worker_processes = 14\n{settings}\n"
        ),
    )?;
    node.start()?;
    ensure!(node.value("SHOW shared_preload_libraries")?.is_empty(), "the plain standby has biha");
    Ok(node)
}

/// Runs `body` for a follower and for the plain standby at the same time.
fn on_both<T: Send>(standbys: [&Node; 2], body: impl Fn(&Node) -> Result<T> + Sync) -> Result<[T; 2]> {
    thread::scope(|scope| {
        let plain = scope.spawn(|| body(standbys[1]).context("the plain standby"));
        Ok([body(standbys[0]).context("the follower")?, plain.join().ok().context("a thread has panicked")??])
    })
}

fn lines() -> Vec<Expected> {
    let own = ["conflict with recovery", "unlogged relations during recovery"]
        .map(|line| expect(line, "an expected outcome"));
    [failover_lines(), own.to_vec()].concat()
}

fn forceful_events(node: &Node) -> Result<String> {
    node.biha_value("SELECT coalesce(string_agg(cause, '; '), '') FROM biha.history() WHERE event IN ('REPAIR', 'RECLONE')")
}

#[test]
fn ordinary_situations_have_the_same_outcome() {
    let builder = Cluster::builder()
        .small_segments()
        .setting("max_standby_streaming_delay", "-1")
        .setting("max_prepared_transactions", "5");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let plain =
            plain_standby(cluster, "max_standby_streaming_delay = -1\nmax_prepared_transactions = 5")?;
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.biha("SELECT biha.set_no_wal_on_follower(5000)")?;
        for (name, steps, expected) in SITUATIONS {
            let outcomes = on_both([follower, &plain], |standby| steps(&Trial::new(leader, standby, name)?))
                .context(name)?;
            ensure!(
                outcomes == [expected; 2],
                "{name}: the follower and the plain standby have {outcomes:?}"
            );
        }
        let events = forceful_events(follower)?;
        ensure!(events.is_empty(), "force was used: {events}");
        plain.stop(StopMode::Fast)
    });
}

#[test]
fn a_report_is_canceled_if_commits_wait_for_the_broken_stream() {
    let builder = Cluster::builder().nodes(2).sync_standbys(1).setting("max_standby_streaming_delay", "-1");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let leader = cluster.settle()?;
        let trial = Trial::new(leader, cluster.others(leader.id)[0], "t")?;
        let _report = trial.block_replay()?;
        trial.break_stream()?;
        trial.write(INSERT)?;
        let events = forceful_events(trial.standby)?;
        ensure!(
            events.starts_with("cancels the queries that block replay: commits wait"),
            "the history has: {events}"
        );
        Ok(())
    });
}

#[test]
fn a_slow_archive_is_read_without_interruption() {
    let files = if judges_times() { 60 } else { 16 };
    let archive = Archive::make().expect("the archive's directory");
    let restore = format!("sleep 1; {}", archive.restore_command());
    let builder = archive.of(Cluster::builder().small_segments()).setting("restore_command", &restore);
    run(test_name!(), builder, &lines(), |cluster, figures| {
        let plain = plain_standby(cluster, &format!("restore_command = '{restore}'"))?;
        let leader = cluster.leader()?;
        let (standbys, third) = ([cluster.others(leader.id)[0], &plain], cluster.others(leader.id)[1]);
        // Recovery reads ahead for longer than this timeout, because the files have few records.
        leader.biha("SELECT biha.set_no_wal_on_follower(10000)")?;
        leader.query("CREATE TABLE t (n int)")?;
        on_both(standbys, |standby| {
            wait_received(standby, leader).and_then(|()| standby.stop(StopMode::Fast))
        })?;
        write_into_archive(leader, third, &archive, files)?;
        let [own, reference] = on_both(standbys, |standby| {
            let began = Instant::now();
            standby.start()?;
            standby.wait_value("all rows", "SELECT count(*) FROM t", &files.to_string(), LONG_ENOUGH)?;
            Ok(began.elapsed())
        })?;
        figures.time("the follower took", own);
        figures.time("the plain standby took", reference);
        ensure!(own.mul_f64(0.9) <= reference || !judges_times(), "the follower is too slow");
        let events = forceful_events(standbys[0])?;
        ensure!(events.is_empty(), "force was used: {events}");
        cluster.wait_healthy(LONG_ENOUGH)?;
        plain.stop(StopMode::Fast)
    });
}

/// Inserts a row into `t` in each of so many segments, and removes these segments from the leader once `third` has received them.
fn write_into_archive(leader: &Node, third: &Node, archive: &Archive, files: u32) -> Result<()> {
    for _ in 0..files {
        leader.query("INSERT INTO t VALUES (1)")?;
        archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;
    }
    leader.query("CHECKPOINT")?;
    wait_received(third, leader)?;
    for file in fs::read_dir(leader.data.join("pg_wal"))? {
        let file = file?;
        if file.path().extension().is_none() && archive.path().join(file.file_name()).exists() {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

#[test]
fn a_delayed_or_paused_follower_that_needs_the_archive_is_not_recloned() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive
        .of(Cluster::builder().small_segments())
        .setting("restore_command", &archive.restore_command())
        .setting("recovery_prefetch", "off");
    run(test_name!(), builder, &lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let [held, third] = cluster.others(leader.id)[..].try_into()?;
        leader.biha("SELECT biha.set_no_wal_on_follower(5000)")?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        held.set("recovery_min_apply_delay", "1h")?;
        held.stop(StopMode::Fast)?;
        write_into_archive(leader, third, &archive, 4)?;
        held.start()?;
        held.wait_answers(LONG_ENOUGH)?;
        // A restart or a re-clone would end this session.
        let rows_after_timeout = "SELECT (SELECT count(*) FROM t) FROM pg_sleep(9)";
        ensure!(held.value(rows_after_timeout)? == "0", "the delay has ended");
        held.query("SELECT pg_wal_replay_pause()")?;
        held.set("recovery_min_apply_delay", "0")?;
        ensure!(held.value(rows_after_timeout)? == "0", "the pause has ended");
        held.query("SELECT pg_wal_replay_resume()")?;
        held.wait_value("all rows", "SELECT count(*) FROM t", "4", LONG_ENOUGH)?;
        ensure!(!held.log_since(0)?.contains("NODE_ERROR"), "the node has given up");
        Ok(())
    });
}
