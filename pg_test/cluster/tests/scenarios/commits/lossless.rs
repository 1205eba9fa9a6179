//! Where commits wait for standbys, no client may be told of a row, or see it, before a standby has it, whoever
//! cancels, terminates or stops a session or the server.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{IN_PLACE, LONG_ENOUGH, failover_lines, slow_tablespace, wait_process};

const WAITING: &str = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
const VISIBLE: &str = "SELECT count(*) FROM t";
/// How long an answer must stay away: longer than a network round trip, and shorter than the lease.
const A_WHILE: Duration = Duration::from_millis(300);
/// A timeout that is to pass while a commit waits. On a busy machine, too, the statement must get to its commit before that.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A statement that another thread runs, and its outcome once it is known.
pub struct Pending(Receiver<Result<()>>);

impl Pending {
    /// Runs `first` and waits for it, and then begins to run `then`.
    pub fn start(node: &Node, first: &str, then: &str) -> Result<Pending> {
        Self::start_in("postgres", node, first, then)
    }

    fn start_in(database: &str, node: &Node, first: &str, then: &str) -> Result<Pending> {
        let session = Session::open(&node.address, database, LONG_ENOUGH)?;
        if !first.is_empty() {
            session.query(first)?;
        }
        Ok(Self::run(session, then))
    }

    /// Begins to run a statement in this session.
    pub fn run(session: Session, sql: &str) -> Pending {
        let (tell, told) = channel();
        let sql = sql.to_string();
        thread::spawn(move || {
            let answer = session.query(&sql).map(drop);
            // The server may end a session right after its answer, which takes the answer back. So a second statement
            // is run. If the scenario has failed, nobody receives the outcome any more.
            tell.send(answer.and_then(|()| session.query("SELECT 1").map(drop))).ok();
        });
        Pending(told)
    }

    /// The statement has not ended for a while.
    pub fn expect_unanswered(&self) -> Result<()> {
        self.expect_unanswered_for(A_WHILE)
    }

    /// The statement has not ended, though its [`TIMEOUT`] has passed.
    fn expect_to_outlast_timeout(&self) -> Result<()> {
        self.expect_unanswered_for(TIMEOUT + A_WHILE)
    }

    fn expect_unanswered_for(&self, time: Duration) -> Result<()> {
        match self.0.recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            answer => bail!("it was answered: {answer:?}"),
        }
    }

    /// Waits for the end of the statement.
    pub fn answer(&self) -> Result<()> {
        self.0.recv_timeout(LONG_ENOUGH).context("no answer came")?
    }
}

fn expected() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.extend([
        expect("FATAL:  terminating connection due to administrator command", "terminated by the test"),
        expect("WARNING:  acknowledged commits can be lost", "a setting of the test"),
        expect("ERROR:  lossless is", "what must be refused"),
        expect("ERROR:  *cannot run inside a transaction block", "what PostgreSQL refuses"),
    ]);
    lines
}

fn builder() -> Builder {
    Cluster::builder().sync_standbys(1).setting("max_prepared_transactions", "4")
}

/// The statement that sets this timeout of a session to [`TIMEOUT`].
fn set_timeout(setting: &str) -> String {
    format!("SET {setting} = {}", TIMEOUT.as_millis())
}

/// The backend whose commit waits for standbys.
pub fn waiting_pid(leader: &Node) -> Result<String> {
    wait_until("a commit that waits", LONG_ENOUGH, || leader.value(WAITING))
}

/// Lets WAL senders go on that were stopped.
pub fn thaw(senders: &[i32]) -> Result<()> {
    senders.iter().try_for_each(|pid| process::signal(*pid, Signal::CONT))
}

#[test]
fn lossless_cancelled_wait_shows_no_row() {
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let senders = leader.freeze_walsenders()?;
        let pending = Pending::start(leader, &set_timeout("statement_timeout"), "INSERT INTO t VALUES (1)")?;
        let pid = waiting_pid(leader)?;
        leader.value(&format!("SELECT pg_cancel_backend({pid})"))?;
        pending.expect_to_outlast_timeout()?;
        ensure!(leader.value(VISIBLE)? == "0", "a row is visible that no standby has");
        thaw(&senders)?;
        pending.answer()?;
        ensure!(leader.value(VISIBLE)? == "1", "the acknowledged row is not there");

        let senders = leader.freeze_walsenders()?;
        let pending = Pending::start(leader, "", "INSERT INTO t VALUES (2)")?;
        let pid = waiting_pid(leader)?;
        leader.value(&format!("SELECT pg_terminate_backend({pid})"))?;
        pending.expect_unanswered()?;
        ensure!(leader.value(VISIBLE)? == "1", "a row is visible that no standby has");
        thaw(&senders)?;
        // The session is terminated once its commit is done.
        let ended = pending.answer();
        leader.wait_value("the row", VISIBLE, "2", LONG_ENOUGH)?;
        if let Err(error) = ended {
            ensure!(sqlstate(&error).is_none_or(|state| state == "57P01"), "it failed otherwise: {error:#}");
        }
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// A timeout cancels the statement that it is meant for, and no commit that is already durable: neither while the
/// commit waits nor after its answer.
#[test]
fn lossless_timeouts_fail_no_commit() {
    let mut lines = expected();
    lines.push(expect("ERROR:  canceling statement due to statement timeout", "it has had its time"));
    run(test_name!(), builder(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        leader.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'one'")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let senders = leader.freeze_walsenders()?;
        let pending = Pending::start(leader, &set_timeout("statement_timeout"), "COMMIT PREPARED 'one'")?;
        waiting_pid(leader)?;
        pending.expect_to_outlast_timeout()?;
        thaw(&senders)?;
        pending.answer()?;

        // The second NOTIFY waits for a lock that the commit of the first one holds.
        let senders = leader.freeze_walsenders()?;
        let notify = "BEGIN; INSERT INTO t VALUES (2); NOTIFY t; COMMIT";
        let first = Pending::start(leader, "", notify)?;
        waiting_pid(leader)?;
        // The SELECT behind the commit must not pay for the time that the commit has waited.
        let second = Pending::start(leader, "SET lock_timeout = '50ms'", &format!("{notify}; SELECT 1"))?;
        let locked = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        wait_until("a commit that waits for another", LONG_ENOUGH, || leader.value(locked))?;
        second.expect_unanswered()?;
        thaw(&senders)?;
        first.answer()?;
        second.answer()?;
        ensure!(leader.value(VISIBLE)? == "3", "{} rows", leader.value(VISIBLE)?);

        // A statement that has several transactions is still cancelled after its timeout.
        let senders = leader.freeze_walsenders()?;
        let long = "DO $$BEGIN INSERT INTO t VALUES (3); COMMIT; INSERT INTO t VALUES (4); END$$";
        let pending = Pending::start(leader, &set_timeout("statement_timeout"), long)?;
        waiting_pid(leader)?;
        pending.expect_to_outlast_timeout()?;
        thaw(&senders)?;
        let error = pending.answer().err().context("it has had more time than it was given")?;
        ensure!(format!("{error:#}").contains("statement timeout"), "it says {error:#}");
        ensure!(leader.value(VISIBLE)? == "4", "{} rows", leader.value(VISIBLE)?);
        Ok(())
    });
}

/// PostgreSQL 17 and later. The transaction is over when its commit is written, though that waits for standbys.
#[test]
fn lossless_transaction_timeout_fails_no_commit() {
    let name = test_name!();
    require(Need::Postgres(17));
    run(name, builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        leader.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'one'")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for (statement, rows) in [("INSERT INTO t VALUES (2)", "1"), ("COMMIT PREPARED 'one'", "2")] {
            let senders = leader.freeze_walsenders()?;
            let pending = Pending::start(leader, &set_timeout("transaction_timeout"), statement)?;
            waiting_pid(leader)?;
            pending.expect_to_outlast_timeout()?;
            thaw(&senders)?;
            pending.answer()?;
            ensure!(leader.value(VISIBLE)? == rows, "{} rows after {statement}", leader.value(VISIBLE)?);
        }
        Ok(())
    });
}

/// A commit may begin before the change to synchronous standbys, and be written after it. It has to wait for a
/// standby, too, once the change has been confirmed.
#[test]
fn lossless_change_holds_for_commits_under_way() {
    let name = test_name!();
    require(Need::Disk);
    let builder = Cluster::builder().setting("allow_in_place_tablespaces", "on");
    let lines: Vec<_> = expected().into_iter().chain([IN_PLACE]).collect();
    run(name, builder, &lines, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let disk = slow_tablespace(cluster, leader)?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        // The commit empties the temporary table after it has begun, and before it is written.
        let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        for statement in [
            "SET synchronous_commit = local",
            "CREATE TEMP TABLE own (n int) ON COMMIT DELETE ROWS TABLESPACE slow",
            "BEGIN; INSERT INTO own SELECT generate_series(1, 1000); INSERT INTO t VALUES (1)",
        ] {
            session.query(statement)?;
        }
        let backend = single(session.query("SELECT pg_backend_pid()")?)?;
        disk.hang()?;
        let pending = Pending::run(session, "COMMIT");
        wait_until("the commit to hang", LONG_ENOUGH, || {
            let stat = std::fs::read_to_string(format!("/proc/{backend}/stat"))?;
            ensure!(stat.contains(") D "), "it is not held up: {stat}");
            Ok(())
        })?;
        leader.biha("SELECT biha.set_sync_standbys(1)")?;
        leader.biha("SELECT biha.set_lossless('require')")?;
        let senders = leader.freeze_walsenders()?;
        disk.thaw();
        leader.wait_value("the commit to be written", VISIBLE, "1", LONG_ENOUGH)?;
        pending.expect_unanswered()?;
        thaw(&senders)?;
        pending.answer()
    });
}

/// A fast shutdown does not wait for standbys, and acknowledges nothing that no standby has. One of the two commits
/// waits for the other, which holds the lock of NOTIFY until it is done.
#[test]
fn lossless_stop_acknowledges_nothing_alone() {
    run(test_name!(), builder(), &expected(), |cluster, figures| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let senders = leader.freeze_walsenders()?;
        let pending = Pending::start(leader, "", "BEGIN; INSERT INTO t VALUES (1); NOTIFY t; COMMIT")?;
        waiting_pid(leader)?;
        let other = Pending::start(leader, "", "BEGIN; INSERT INTO t VALUES (2); NOTIFY t; COMMIT")?;
        let locked = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        wait_until("a commit that waits for another", LONG_ENOUGH, || leader.value(locked))?;
        thread::scope(|scope| {
            let stop = scope.spawn(|| leader.stop(StopMode::Fast));
            let ended = pending.0.recv_timeout(LONG_ENOUGH);
            let other = other.0.recv_timeout(LONG_ENOUGH);
            // PostgreSQL's shutdown waits until the WAL senders have sent everything.
            thaw(&senders)?;
            stop.join().ok().context("the stop panicked")??;
            let ended = ended.context("it was left waiting, and the stop with it")?;
            let error = ended.err().context("it was acknowledged, and no standby had it")?;
            let other = other.context("the other one was left waiting")?;
            ensure!(other.is_err(), "the other one was acknowledged, and no standby had it");
            figures.note("told", sqlstate(&error).unwrap_or_else(|| error.root_cause().to_string()));
            Ok::<_, anyhow::Error>(())
        })?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// A smart shutdown waits for clients only. If a worker's commit waits for standbys that are gone, it is ended.
#[test]
fn lossless_smart_stop_waits_for_no_worker() {
    const WORKER: &str = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'autovacuum worker' AND wait_event = 'SyncRep'";
    run(test_name!(), builder().setting("autovacuum_naptime", "1s"), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int) WITH (autovacuum_analyze_threshold = 0)")?;
        leader.biha_value("SELECT biha.set_lossless('require')")?;
        let (pid, senders) = wait_until("a worker's commit that waits", LONG_ENOUGH, || {
            leader.query("INSERT INTO t SELECT * FROM generate_series(1, 1000)")?;
            let senders = leader.freeze_walsenders()?;
            let worker = wait_until("it", Duration::from_secs(3), || leader.value(WORKER));
            // The worker may have committed before the WAL senders were stopped, so this is tried again.
            worker.map(|pid| (pid, senders.clone())).inspect_err(|_| drop(thaw(&senders)))
        })?;
        let worker = pid.parse()?;
        thread::scope(|scope| {
            let stop = scope.spawn(|| leader.stop(StopMode::Smart));
            let ended = wait_for("the worker to end", LONG_ENOUGH, || !process::alive(worker));
            thaw(&senders)?;
            stop.join().ok().context("the stop panicked")??;
            ended
        })?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// PostgreSQL refuses COMMIT PREPARED in a transaction block only after biha's gate has let it pass, and a savepoint
/// catches the error. The session must react to signals as before, also after its commit, and a switchover must not
/// wait for it.
#[test]
fn lossless_refused_commit_prepared_leaves_nothing_behind() {
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for (statement, then) in [
            ("COMMIT PREPARED 'one'", None),
            ("ROLLBACK PREPARED 'one'", None),
            ("COMMIT PREPARED 'one'", Some("ROLLBACK TO s; INSERT INTO t VALUES (1); COMMIT")),
        ] {
            let (session, pid) = refused_in_savepoint(leader, statement)?;
            if let Some(then) = then {
                session.query(then)?;
            }
            leader.value(&format!("SELECT pg_terminate_backend({pid})"))?;
            let left = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
            leader.wait_value("the session's end", &left, "0", LONG_ENOUGH)?;
        }
        let (_idle, _) = refused_in_savepoint(leader, "COMMIT PREPARED 'one'")?;
        let to = cluster.others(leader.id)[0].id;
        leader.biha(&format!("SELECT biha.set_leader({to})"))?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// Opens a transaction in which a savepoint has caught the refusal of the statement. Gives the session and its
/// process id.
fn refused_in_savepoint(leader: &Node, statement: &str) -> Result<(Session, String)> {
    let session = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
    let pid = single(session.query("SELECT pg_backend_pid()")?)?;
    session.query("BEGIN; SAVEPOINT s")?;
    let error = session.query(statement).err().with_context(|| format!("{statement} was done"))?;
    ensure!(sqlstate(&error).as_deref() == Some("25001"), "{statement} was refused otherwise: {error:#}");
    Ok((session, pid))
}

/// A session may ask for less than the cluster promises. It is counted in `biha.config()`, or overruled where
/// lossless is required.
#[test]
fn lossless_require_overrules_sessions() {
    const LOSSLESS: &str = "SELECT DISTINCT lossless FROM biha.config()";
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(leader.biha_value(LOSSLESS)? == "t", "it is lossless by its numbers");
        let senders = leader.freeze_walsenders()?;
        leader.query("SET synchronous_commit = local; INSERT INTO t VALUES (0)")?;
        thaw(&senders)?;
        ensure!(leader.biha_value(LOSSLESS)? == "f", "a commit asked for less");
        leader.biha_value("SELECT biha.set_lossless('require')")?;

        let error =
            leader.biha_value("SELECT biha.set_sync_standbys(0)").err().context("it was not refused")?;
        ensure!(sqlstate(&error).as_deref() == Some("22023"), "it was refused otherwise: {error:#}");
        leader.query("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'one'")?;
        for (less, sql) in [
            ("SET synchronous_commit = remote_write", "INSERT INTO t VALUES (2)"),
            ("SET synchronous_commit = local", "BEGIN; INSERT INTO t VALUES (3); PREPARE TRANSACTION 'two'"),
            ("SET synchronous_commit = off", "COMMIT PREPARED 'one'"),
        ] {
            let senders = leader.freeze_walsenders()?;
            let pending = Pending::start(leader, less, sql)?;
            waiting_pid(leader)?;
            pending.expect_unanswered().with_context(|| sql.to_string())?;
            thaw(&senders)?;
            pending.answer().with_context(|| sql.to_string())?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
        }
        ensure!(leader.value(VISIBLE)? == "3", "{} rows", leader.value(VISIBLE)?);
        leader.query("ROLLBACK PREPARED 'two'")?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// A node that ceases to be a voter can still acknowledge commits as long as the WAL senders use the old settings. So
/// the change is confirmed only when they use the new ones.
#[test]
fn lossless_change_waits_until_the_server_has_read_it() {
    run(test_name!(), builder(), &expected(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let (out, other) = (cluster.others(leader.id)[0], cluster.others(leader.id)[1]);
        // The agent writes the settings, so while it is stopped nobody does.
        let agent = wait_process(leader, "biha agent", LONG_ENOUGH)?.pid;
        process::signal(agent, Signal::STOP)?;
        let sql = format!("SELECT biha.set_can_vote({}, false)", out.id);
        let change = Pending::start_in("biha_db", leader, "", &sql)?;
        other.wait_biha_value(
            "the configuration to have come",
            &format!("SELECT can_vote FROM biha.config() WHERE id = {}", out.id),
            "f",
            LONG_ENOUGH,
        )?;
        change.expect_unanswered()?;
        process::signal(agent, Signal::CONT)?;
        change.answer()
    });
}

/// PostgreSQL lets commits wait for standbys only once its checkpointer has read the new setting. The change must not
/// be confirmed before that.
#[test]
fn lossless_change_waits_until_the_checkpointer_has_read_it() {
    run(test_name!(), Cluster::builder().asynchronous(), &expected(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let checkpointer = wait_process(leader, "checkpointer", LONG_ENOUGH)?.pid;
        process::signal(checkpointer, Signal::STOP)?;
        let change = Pending::start_in("biha_db", leader, "", "SELECT biha.set_sync_standbys(1)")?;
        leader.wait_value(
            "synchronous standbys",
            "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'",
            "2",
            LONG_ENOUGH,
        )?;
        change.expect_unanswered()?;
        process::signal(checkpointer, Signal::CONT)?;
        change.answer()
    });
}
