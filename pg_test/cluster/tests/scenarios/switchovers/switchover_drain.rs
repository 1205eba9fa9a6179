//! A switchover lets open transactions finish and holds new ones, and it names the sessions that outlast its drain.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::thread::{self, Scope, ScopedJoinHandle};

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_cluster_tests::client::{Rows, Session, server_message, single, sqlstate};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_for, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, failover_lines};

const CLIENTS: u32 = 4;

/// The scenarios stop the agent, whose thread probes the disks. The drain must not depend on the statistics.
fn builder() -> Builder {
    Cluster::builder().setting("biha.watchdog_timeout", "0").setting("track_activities", "off")
}

fn expected_lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  the switchover was aborted", "by the operator, or by a fault"));
    lines.push(expect("ERROR:  canceling statement due to statement timeout", "it was held"));
    lines
}

fn session(node: &Node) -> Result<Session> {
    Session::open(&node.address, "postgres", LONG_ENOUGH)
}

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread has panicked"))?
}

/// Runs `bihactl switchover --json`, and returns its exit status, its object and its standard error.
fn bihactl(cluster: &Cluster, node: &Node, options: &str) -> Result<(i32, Value, String)> {
    let mut command = node.runner.command(&cluster.bihactl);
    command.args(["switchover", "--json", "--timeout", "120", "-D"]).arg(&node.data).args(options.split(' '));
    let ended = output(&mut command)?;
    let object = serde_json::from_slice(&ended.stdout).with_context(|| both_streams(&ended))?;
    Ok((ended.status.code().unwrap_or(-1), object, String::from_utf8_lossy(&ended.stderr).into_owned()))
}

/// What the clients of [`under_load`] have seen.
#[derive(Default)]
struct Counts {
    committed: AtomicU32,
    /// Transactions that failed after their first write.
    aborted: AtomicU32,
}

/// Runs transactions of three messages on whichever node leads. A client is in a transaction nearly all the time.
fn write(cluster: &Cluster, counts: &Counts, stop: &AtomicBool) -> Result<()> {
    while !stop.load(SeqCst) {
        let client = wait_until("a leader", LONG_ENOUGH, || session(cluster.leader()?))?;
        while !stop.load(SeqCst) && client.query("BEGIN; INSERT INTO halves VALUES (1)").is_ok() {
            let rest = ["INSERT INTO halves SELECT 2 FROM pg_sleep(0.05)", "COMMIT"];
            if rest.iter().any(|sql| client.query(sql).is_err()) {
                counts.aborted.fetch_add(1, SeqCst);
                break;
            }
            counts.committed.fetch_add(1, SeqCst);
        }
    }
    Ok(())
}

/// Calls `switch` with the round and the leader while clients write, until it returns false. Checks that exactly the acknowledged
/// transactions are stored.
fn under_load(cluster: &Cluster, switch: impl Fn(u32, &Node, &Counts) -> Result<bool>) -> Result<Counts> {
    cluster.leader()?.query("CREATE TABLE halves (half int)")?;
    let (counts, stop) = (Counts::default(), AtomicBool::new(false));
    let rounds = || {
        for round in 0.. {
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            let wanted = counts.committed.load(SeqCst) + 2 * CLIENTS;
            wait_for("the clients to write", LONG_ENOUGH, || counts.committed.load(SeqCst) >= wanted)?;
            if !switch(round, leader, &counts)? {
                break;
            }
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(|| write(cluster, &counts, &stop))).collect();
        let switched = rounds();
        stop.store(true, SeqCst);
        clients.into_iter().try_for_each(join).and(switched)
    })?;
    let (stored, committed) =
        (cluster.settle()?.value("SELECT count(*) FROM halves")?, counts.committed.load(SeqCst));
    ensure!(stored == (2 * committed).to_string(), "{stored} rows of {committed} transactions");
    Ok(counts)
}

/// The drain is long, because a busy machine may need longer than the default for any transaction.
fn no_transaction_is_aborted(cluster: &Cluster) -> Result<()> {
    let rounds = if judges_times() { 20 } else { 2 };
    let counts = under_load(cluster, |round, leader, _| {
        let others = cluster.others(leader.id);
        if round == rounds {
            return Ok(false);
        } else if round % 2 == 0 {
            let (status, object, _) =
                bihactl(cluster, leader, &format!("--drain 100 --to {}", others[0].id))?;
            ensure!(status == 0 && object.get("sessions").is_none(), "{object}");
        } else {
            others[0].biha(&format!("SELECT * FROM biha.switchover({}, '100 s')", others[1].id))?;
        }
        Ok(true)
    })?;
    let aborted = counts.aborted.into_inner();
    ensure!(aborted == 0, "{aborted} transactions were aborted");
    Ok(())
}

/// How many rows a client has inserted, and the error that has stopped it.
type Inserted = (u32, Option<anyhow::Error>);

/// A switchover whose agent has stopped just before the hold. A transaction that begins now is open during the hold.
struct BeforeHold<'scope> {
    agent: i32,
    call: ScopedJoinHandle<'scope, Result<Rows>>,
}

impl<'scope> BeforeHold<'scope> {
    fn reach(scope: &'scope Scope<'scope, '_>, leader: &'scope Node, target: u32) -> Result<Self> {
        let point = PausePoint::arm(leader, "switchover-hold")?;
        let sql = format!("SELECT * FROM biha.switchover({target}, '600 s', 'cancel')");
        let call = scope.spawn(move || leader.biha(&sql));
        Ok(BeforeHold { agent: point.reached()?, call })
    }

    /// Lets the hold begin, and returns once it holds a client that inserts rows until it fails or `stop` is set.
    fn hold(
        &self,
        scope: &'scope Scope<'scope, '_>,
        leader: &'scope Node,
        stop: &'scope AtomicBool,
    ) -> Result<ScopedJoinHandle<'scope, Result<Inserted>>> {
        let client = session(leader)?;
        let pid = single(client.query("SELECT pg_backend_pid()")?)?;
        signal(self.agent, Signal::CONT)?;
        let inserting = scope.spawn(move || {
            let mut rows = 0;
            while !stop.load(SeqCst) {
                match client.query("INSERT INTO held SELECT 'new' FROM pg_sleep(0.01)") {
                    Ok(_) => rows += 1,
                    Err(error) => return Ok((rows, Some(error))),
                }
            }
            Ok((rows, None))
        });
        let waits = format!("SELECT wait_event_type FROM pg_stat_activity WHERE pid = {pid}");
        leader.wait_biha_value("a new transaction to be held", &waits, "Extension", LONG_ENOUGH)?;
        Ok(inserting)
    }
}

fn rows_in_held(node: &Node, kind: &str) -> Result<u32> {
    Ok(node.value(&format!("SELECT count(*) FROM held WHERE kind = '{kind}'"))?.parse()?)
}

/// Calls `fault` with the agent's process ID during a hold that an open transaction keeps up, and checks that the hold ends and nothing is
/// aborted. Returns the error of the switchover, which is canceled afterwards if the fault has not done that.
fn interrupt_hold(leader: &Node, target: u32, fault: impl FnOnce(i32) -> Result<()>) -> Result<String> {
    leader.query("DROP TABLE IF EXISTS held; CREATE TABLE held (kind text)")?;
    let (open, stop) = (session(leader)?, AtomicBool::new(false));
    thread::scope(|scope| {
        let switchover = BeforeHold::reach(scope, leader, target)?;
        open.query("BEGIN; INSERT INTO held VALUES ('open')")?;
        let inserting = switchover.hold(scope, leader, &stop);
        stop.store(true, SeqCst);
        let inserting = inserting?;
        fault(switchover.agent)?;
        let (rows, error) = join(inserting)?;
        ensure!(error.is_none(), "the held client failed: {error:?}");
        leader.biha(&format!("SELECT biha.set_leader({})", leader.id))?;
        signal(switchover.agent, Signal::CONT)?;
        let Err(error) = join(switchover.call) else { bail!("the switchover was done") };
        open.query("COMMIT")?;
        ensure!(
            (rows_in_held(leader, "open")?, rows_in_held(leader, "new")?) == (1, rows),
            "rows are missing"
        );
        Ok(server_message(&error).context("no message")?.0)
    })
}

fn a_canceled_switchover_releases_the_held(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let impatient = session(leader)?;
    impatient.query("SET statement_timeout = '1 s'")?;
    let message = interrupt_hold(leader, cluster.others(leader.id)[0].id, |_| {
        let error = impatient.query("BEGIN").err().context("BEGIN was not held")?;
        ensure!(sqlstate(&error).as_deref() == Some("57014"), "{error:#}");
        cluster.set_leader(leader, leader.id)
    })?;
    ensure!(message.ends_with("it was canceled"), "{message}");
    Ok(())
}

/// A procedure waits for the advisory lock of a session that is held, and then commits twice.
fn the_open_finish_and_the_held_execute_nothing(cluster: &Cluster) -> Result<()> {
    const PROCEDURE: &str = "DO $$ BEGIN PERFORM pg_advisory_xact_lock(1); COMMIT; \
        INSERT INTO held VALUES ('open'); COMMIT; PERFORM pg_sleep(0.1); INSERT INTO held VALUES ('open'); END $$";
    let leader = cluster.settle()?;
    let target = cluster.others(leader.id)[0];
    leader.query("TRUNCATE held")?;
    let (owner, stop) = (session(leader)?, AtomicBool::new(false));
    owner.query("SELECT pg_advisory_lock(1)")?;
    let (rows, error) = thread::scope(|scope| {
        let switchover = BeforeHold::reach(scope, leader, target.id)?;
        let procedure = scope.spawn(|| leader.query(PROCEDURE));
        let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        leader.wait_biha_value("the procedure to wait", waits, "1", LONG_ENOUGH)?;
        let inserting = switchover.hold(scope, leader, &stop).inspect_err(|_| stop.store(true, SeqCst))?;
        owner.query("SELECT pg_advisory_unlock(1)")?;
        join(procedure)?;
        let terminated = join(switchover.call)?;
        ensure!(terminated.is_empty(), "the switchover has terminated {terminated:?}");
        join(inserting)
    })?;
    let error = error.context("the held client got no error")?;
    ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{error:#}");
    ensure!(cluster.settle()?.id == target.id, "another node leads than asked for");
    let stored = (rows_in_held(target, "open")?, rows_in_held(target, "new")?);
    ensure!(stored == (2, rows), "{stored:?} rows are stored, and {rows} new ones were acknowledged");
    Ok(())
}

fn a_session_in_the_way_is_named(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let (target, mark) = (cluster.others(leader.id)[0], leader.log_mark());
    let forgotten = session(leader)?;
    forgotten.query("SET application_name = 'night \"job\"'")?;
    let pid: i64 =
        single(forgotten.query("BEGIN; INSERT INTO held VALUES ('forgotten'); SELECT pg_backend_pid()")?)?
            .parse()?;
    let name =
        format!(r#"pid {pid} (user "postgres", database "postgres", application "night \"job\"", open for "#);
    let expect_named = |options: &str, wanted_status: i32| {
        let (status, object, printed) = bihactl(cluster, leader, &format!("--to {} {options}", target.id))?;
        let listed = object["sessions"].as_array().is_some_and(|sessions| {
            sessions.iter().any(|session| session["pid"] == pid && session["application"] == "night \"job\"")
        });
        ensure!(
            status == wanted_status && listed && printed.contains(&name),
            "{options}: {object} {printed}"
        );
        Ok(object)
    };
    expect_named("--dry-run", 0)?;

    ensure!(expect_named("--drain 0.2 --on-drain-timeout cancel", 1)?["changed"] == false);
    let forwarded = target.biha(&format!("SELECT * FROM biha.switchover({}, '0.2 s', 'cancel')", target.id));
    let error = forwarded.err().context("the switchover was not canceled")?;
    let (message, detail, _) = server_message(&error).context("no message")?;
    ensure!(
        message.ends_with("did not finish within 0.2 s") && detail.contains(&name),
        "{message}: {detail}"
    );
    leader.wait_log(mark, &format!("the switchover is canceled because of {name}"), LONG_ENOUGH)?;
    forgotten.query("SELECT 1")?;

    expect_named("--drain 0.2", 0)?;
    leader.wait_log(mark, &format!("the switchover no longer waits for {name}"), LONG_ENOUGH)?;
    ensure!(forgotten.query("COMMIT").is_err(), "the transaction has survived its server");
    ensure!(rows_in_held(cluster.settle()?, "forgotten")? == 0, "its row is stored");
    Ok(())
}

#[test]
fn a_switchover_aborts_only_what_outlasts_its_drain() {
    run(test_name!(), builder(), &expected_lines(), |cluster, _| {
        no_transaction_is_aborted(cluster)?;
        a_canceled_switchover_releases_the_held(cluster)?;
        the_open_finish_and_the_held_execute_nothing(cluster)?;
        a_session_in_the_way_is_named(cluster)
    });
}

/// This also shows that the load of the other scenario would notice a drain that does not work.
#[test]
fn without_a_drain_transactions_are_aborted() {
    run(test_name!(), builder(), &expected_lines(), |cluster, _| {
        let switch = |round: u32, leader: &Node, counts: &Counts| {
            if counts.aborted.load(SeqCst) > 0 {
                return Ok(false);
            }
            ensure!(round < 10, "no transaction was aborted in {round} switchovers");
            let (status, object, _) = bihactl(cluster, leader, "--drain 0")?;
            ensure!(status == 0, "{object}");
            Ok(true)
        };
        under_load(cluster, switch).map(drop)
    });
}

#[test]
fn a_hold_ends_without_the_agent_and_without_the_target() {
    run(test_name!(), builder(), &expected_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let target = cluster.others(leader.id)[0];
        interrupt_hold(leader, target.id, |agent| signal(agent, Signal::STOP))?;
        cluster.settle()?;
        let message = interrupt_hold(leader, target.id, |_| target.kill_all())?;
        ensure!(message.ends_with("the target does not answer"), "{message}");
        target.start()?;
        ensure!(cluster.settle()?.id == leader.id, "another node leads");
        Ok(())
    });
}

#[test]
fn bihactl_notices_the_successor_of_a_frozen_target() {
    let mut lines = expected_lines();
    lines.push(expect("ERROR:  node * became leader instead", "the target is frozen"));
    // The command keeps the target in its promotion until it is frozen.
    let builder = builder().setting("recovery_end_command", "if rm delay; then sleep 9; fi");
    run(test_name!(), builder, &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let target = cluster.others(leader.id)[0];
        let delay = target.data.join("delay");
        std::fs::write(&delay, "")?;
        let mut command = leader.runner.command(&cluster.bihactl);
        command
            .args(["switchover", "--timeout", "55", "--to", &target.id.to_string(), "-D"])
            .arg(&leader.data);
        let said = thread::scope(|scope| {
            let switchover = scope.spawn(|| output(&mut command));
            wait_until("the promotion", LONG_ENOUGH, || {
                let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'bihactl'";
                ensure!(!delay.exists() && target.value(sql)? != "0", "bihactl does not wait at the target");
                Ok(())
            })?;
            target.freeze()?;
            join(switchover).map(|ended| both_streams(&ended))
        })?;
        target.kill_all()?;
        ensure!(said.contains("became the leader instead"), said);
        Ok(())
    });
}

/// Some clients begin the next transaction in the message that commits the last one, and are thus never outside of a transaction.
#[test]
fn a_begin_that_follows_a_commit_is_not_in_the_way() {
    run(test_name!(), builder(), &expected_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let client = session(leader)?;
        let switchover = || leader.biha("SELECT biha.switchover(2, '200 ms', 'cancel')");
        client.query("BEGIN; COMMIT; BEGIN; CREATE TABLE chained ()")?;
        ensure!(switchover().is_err(), "a transaction with a statement was not waited for");
        client.query("COMMIT; BEGIN")?;
        switchover()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?.query("TABLE chained").map(drop)
    });
}
