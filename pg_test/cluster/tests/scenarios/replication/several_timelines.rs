//! Followers and former leaders find their way through any series of timelines: one that missed several changes of
//! leader, one that had turned to a timeline which nobody has, and one that led only for a moment.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::checkpointer::stop_before_promotion;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use biha_core::{Term, image};
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, freeze_other_walsenders, wait_process};
use crate::repairs::rewind_interrupted::{HINDERED, hinder_rewind};
use crate::replication::database_copies::delay_restartpoints;

/// Number of timelines that begin while the follower is down.
const TIMELINES: u32 = 4;
/// `wal_retrieve_retry_interval` of the follower. It is given on the command line, where it overrules biha's own
/// value. A single pause of this length would exceed the limit.
const RETRY: &str = "wal_retrieve_retry_interval=60s";
const LIMIT: Duration = Duration::from_secs(50);
/// A timeline number that a cluster reaches only after many elections.
const LONG: u32 = 2000;
/// What the WAL receiver logs about a timeline that the leader does not have.
const ASTRAY: &str = "of the primary is behind recovery timeline";

#[test]
fn follower_comes_up_through_several_timelines() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t AS SELECT 0 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let (other, late) = (cluster.others(leader.id)[0], cluster.others(leader.id)[1]);
        late.stop(StopMode::Fast)?;
        let before = leader.timeline()?;
        let pair = [leader, other];
        for turn in 1..=TIMELINES {
            let from = pair[usize::try_from(turn + 1)? % 2];
            let to = pair[usize::try_from(turn)? % 2];
            from.query(&format!("INSERT INTO t VALUES ({turn})"))?;
            // The target has just restarted. If it does not stream within a second, the leader logs an error.
            let streams = format!(
                "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'biha_node_{}' AND state = 'streaming'",
                to.id
            );
            from.wait_value("the target to stream", &streams, "1", LONG_ENOUGH)?;
            wait_until("the switchover", LONG_ENOUGH, || {
                if cluster.leader_among(&pair)?.id != to.id {
                    cluster.set_leader(from, to.id)?;
                }
                ensure!(cluster.leader_among(&pair)?.id == to.id, "node {} does not lead", to.id);
                Ok(())
            })?;
        }
        let leader = cluster.leader_among(&pair)?;
        let after = leader.timeline()?;
        ensure!(after >= before + TIMELINES, "timeline {after} after {before}");
        let mark = late.log_mark();
        let started = Instant::now();
        late.start_with_setting(RETRY)?;
        ensure!(late.value("SHOW wal_retrieve_retry_interval")? == "1min", "biha's own value counts");
        wait_until("the follower to stream the newest timeline", LIMIT, || {
            let sql = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
            ensure!(late.value(sql)? == "1", "it does not stream");
            let timeline = late.timeline()?;
            ensure!(timeline == after, "it streams timeline {timeline}");
            Ok(())
        })?;
        figures.note("timelines", format!("{before} to {after}"));
        figures.time("streams after", started.elapsed());
        // The follower has gone through every timeline, and was not copied.
        for timeline in before..after {
            late.wait_log(mark, &format!("End of WAL reached on timeline {timeline} "), LONG_ENOUGH)?;
        }
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let rows = late.value("SELECT count(*) FROM t")?;
        ensure!(rows == (TIMELINES + 1).to_string(), "the follower has {rows} rows");
        Ok(())
    });
}

/// A follower finds the history file of a timeline that begins where its WAL ends, and that its leader does not have.
/// A leader that was lost before it wrote anything leaves such a file.
#[test]
fn a_follower_that_was_led_astray_follows_again() {
    let mut lines = failover_lines();
    lines.push(expect(ASTRAY, "what the test makes it ask for"));
    run(test_name!(), Cluster::builder(), &lines, |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let follower = cluster.others(leader.id)[0];
        let (timeline, end) = (leader.timeline()?, follower.value("SELECT pg_last_wal_replay_lsn()")?);
        let history = |number: u32| follower.data.join(format!("pg_wal/{number:08X}.history"));
        let (former, nobodys) = (history(timeline), history(timeline + 1));
        let text = format!("{}{timeline}\t{end}\tnobody's\n", fs::read_to_string(former)?);
        fs::write(&nobodys, text)?;
        let mark = follower.log_mark();
        signal(wait_process(follower, "walreceiver", LONG_ENOUGH)?.pid, Signal::TERM)?;
        follower.wait_log(mark, ASTRAY, LONG_ENOUGH)?;
        fs::remove_file(&nobodys)?;
        let started = Instant::now();
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("streams after", started.elapsed());
        leader.query("INSERT INTO t VALUES (1)")?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

/// The leader's last checkpoint is still on the previous timeline, and that is the only timeline that PostgreSQL
/// 15's
/// pg_rewind looks at. So biha shows pg_rewind another control file, with which no server may ever start.
#[test]
fn a_leader_killed_before_its_first_checkpoint_is_rewound() {
    run(test_name!(), Cluster::builder().asynchronous(), &failover_lines(), |cluster, figures| {
        let first = cluster.leader()?;
        let brief = cluster.others(first.id)[0];
        stop_before_promotion(brief)?;
        cluster.set_leader(first, brief.id)?;
        cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        brief.query("CREATE TABLE common AS SELECT 1 AS n")?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        diverge(brief, 1000)?;
        let timeline = brief.timeline()?;
        let checkpoint: u32 = brief.value("SELECT timeline_id FROM pg_control_checkpoint()")?.parse()?;
        ensure!(checkpoint < timeline, "its last checkpoint is on timeline {checkpoint}, as it is itself");
        brief.kill_all()?;
        let next = cluster.wait_leader_other_than(brief.id, LONG_ENOUGH)?;
        let (mark, started) = (brief.log_mark(), Instant::now());
        hinder_rewind(brief)?;
        brief.wait_log(mark, HINDERED, LONG_ENOUGH)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        figures.time("rejoins after", started.elapsed());
        let tables = "SELECT string_agg(relname, ' ') FROM pg_class WHERE relname IN ('common', 'only_here')";
        ensure!(brief.value(tables)? == "common", "it was not rewound to the fork: {}", brief.value(tables)?);
        brief.wait_log(mark, &format!("on timeline {timeline}, in "), LONG_ENOUGH)?;
        let lost = brief.biha_value("SELECT count(*) FROM biha.lost_transactions()")?;
        ensure!(lost == "1", "biha.lost_transactions() lists {lost}");
        next.query("INSERT INTO common VALUES (2)")?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

/// The history of timelines may name more leaders than biha can list one by one.
#[test]
fn a_long_history_of_timelines_hinders_nobody() {
    run(test_name!(), Cluster::builder().nodes(1), &failover_lines(), |cluster, _| {
        let node = cluster.leader()?.clone();
        node.stop(StopMode::Fast)?;
        let memory = node.data.join("pg_biha/biha.state");
        let mut state = image::decode_state(&fs::read(&memory)?)?;
        (state.term, state.voted_for) = (Term(LONG), None);
        fs::write(&memory, image::encode_state(&state)?)?;
        node.start()?;
        cluster.wait_leader(LONG_ENOUGH)?;
        let opened = node.timeline()?;
        ensure!(opened > LONG, "timeline {opened} was opened");
        node.stop(StopMode::Fast)?;

        let history = node.data.join(format!("pg_wal/{opened:08X}.history"));
        let told = fs::read_to_string(&history)?;
        let last = told.lines().rfind(|line| !line.is_empty()).context("an empty history")?;
        let (last, left) = last.split_once('\t').context("no history")?;
        let others: String =
            (last.parse::<u32>()? + 1..opened).map(|timeline| format!("{timeline}\t{left}\n")).collect();
        fs::write(&history, format!("{}\n{others}", told.trim_end()))?;
        node.start()?;
        cluster.wait_leader(LONG_ENOUGH)?;
        node.query("CREATE TABLE t (n int)")?;
        cluster.add_node()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.set_leader(&node, 2)?;
        cluster.wait_leader_other_than(node.id, LONG_ENOUGH)?.query("INSERT INTO t VALUES (1)")?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

/// Makes a file that belongs to the node's server.
fn write_as_server(node: &Node, name: &str, content: &[u8]) -> Result<()> {
    let (owner, path) = (fs::metadata(&node.data)?, node.data.join("pg_wal").join(name));
    fs::write(&path, content)?;
    Ok(chown(path, Some(owner.uid()), Some(owner.gid()))?)
}

/// The first segment of a timeline repeats what its parent has written there. A follower has that WAL, but PostgreSQL reads
/// the new file, and a promotion that finds nothing there is a PANIC. The test leaves the files as a WAL receiver does that
/// ends as soon as it has asked for the new timeline.
#[test]
fn a_follower_is_promoted_before_it_has_received_a_segment_again() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &failover_lines(), |cluster, figures| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        leader.stop_replicating()?;
        let end = "SELECT pg_last_wal_receive_lsn() = pg_last_wal_replay_lsn()";
        node.wait_value("all to be replayed", end, "t", LONG_ENOUGH)?;
        let (timeline, end) = (node.timeline()?, node.value("SELECT pg_last_wal_replay_lsn()")?);
        let former = fs::read_to_string(node.data.join(format!("pg_wal/{timeline:08X}.history")))?;
        let newer = format!("{:08X}", timeline + 1);
        let history = format!("{former}{timeline}\t{end}\tno reason\n");
        write_as_server(node, &format!("{newer}.history"), history.as_bytes())?;
        let segment = leader.value(&format!("SELECT pg_walfile_name('{end}')"))?;
        write_as_server(node, &format!("{newer}{}", &segment[8..]), &vec![0; 16 << 20])?;
        let (mark, started) = (node.log_mark(), Instant::now());
        leader.kill_all()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        figures.time("led after", started.elapsed());
        node.wait_log(mark, "completed WAL segments that were received in part", LONG_ENOUGH)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        node.query("INSERT INTO t VALUES (2)")?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}

/// pg_rewind assumes that the data files have all changes before the last common checkpoint. A standby that has crashed before its
/// restartpoint has them only after it has replayed its WAL again.
#[test]
fn a_crashed_follower_replays_its_wal_before_it_is_rewound() {
    let builder = Cluster::builder().asynchronous().nodes(4).setting("bgwriter_lru_maxpages", "0");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        let crashed = cluster.others(old.id)[0];
        old.biha(&format!("SELECT biha.set_can_be_leader({}, false)", crashed.id))?;
        old.biha(&format!("SELECT biha.set_can_vote({}, false)", crashed.id))?;
        old.query("CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE dropped (); SELECT pg_switch_wal()")?;
        old.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        crashed.query("CHECKPOINT")?;
        // These commands write little WAL, which takes long to replay. A restartpoint would shorten the recovery.
        delay_restartpoints(crashed)?;
        for _ in 0..40 {
            old.query("CREATE DATABASE slow STRATEGY file_copy")?;
            old.query("DROP DATABASE slow")?;
        }
        old.query("UPDATE t SET n = 2")?;
        old.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        freeze_other_walsenders(old, crashed)?;
        // The replay of this commit moves the minimum recovery point past the fork.
        old.query("DROP TABLE dropped")?;
        crashed.wait_value("the replay", "SELECT to_regclass('dropped') IS NULL", "t", LONG_ENOUGH)?;
        crashed.kill_all()?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("CHECKPOINT")?;
        let mark = crashed.log_mark();
        crashed.start_unawaited()?;
        crashed.wait_state(&["FOLLOWER"], LONG_ENOUGH)?;
        let value = crashed.value("SELECT n FROM t")?;
        ensure!(value == "2", "the node has lost the update: the value is {value}");
        ensure!(!crashed.log_since(mark)?.contains("re-cloning"), "the node was re-cloned");
        Ok(())
    });
}

/// A diverged follower can have the next leader's history file. PostgreSQL alone would refuse to start with that file.
#[test]
fn a_follower_starts_with_the_history_of_a_fork_that_it_has_passed() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let node = cluster.others(leader.id)[0];
        let (timeline, fork) = (leader.timeline()?, leader.value("SELECT pg_current_wal_flush_lsn()")?);
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        node.stop(StopMode::Fast)?;
        let former = fs::read_to_string(node.data.join(format!("pg_wal/{timeline:08X}.history")))?;
        let history = format!("{former}{timeline}\t{fork}\tno reason\n");
        write_as_server(node, &format!("{:08X}.history", timeline + 1), history.as_bytes())?;
        node.start()?;
        node.wait_log(0, "timelines from which this node has diverged", LONG_ENOUGH)?;
        cluster.settle().map(drop)
    });
}
