//! Random combinations of everyday activity on three nodes, while an application writes: `bihactl status` passes, and no node lists a
//! critical problem. `SEED=` and `STATES=` change the run.

use std::collections::VecDeque;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use super::variable;
use crate::common::{LONG_ENOUGH, bihactl_for};
use crate::compatibility::postgres_suites::suite::Suite;
use crate::compatibility::postgres_suites::{builder, lines};

/// Clients repeat their statements for this long, which is more than failures need in order to count as lasting.
const DURATION: Duration = Duration::from_millis(4500);
const PAUSE: Duration = Duration::from_millis(300);

/// Only the application commits in `shop`. Nothing succeeds in the databases of the clients that misbehave.
const DATABASES: [&str; 9] =
    ["shop", "work", "reports", "quiet", "archive", "retired", "timed", "regression", "isolation_regression"];
const CONTENT: &str = "CREATE TABLE t (n int CHECK (n > 0)); GRANT ALL ON t TO PUBLIC";

/// A client that repeats its statements, each time in a new session.
#[derive(Debug)]
struct Client {
    database: &'static str,
    statements: &'static [&'static str],
    /// The SQLSTATE with which the client must fail at least once; `None` if it must succeed at least once.
    error: Option<&'static str>,
    is_on_follower: bool,
    sessions: usize,
}

const fn works(database: &'static str, statements: &'static [&'static str]) -> Client {
    Client { database, statements, error: None, is_on_follower: false, sessions: 1 }
}

const fn fails(database: &'static str, error: &'static str, statements: &'static [&'static str]) -> Client {
    Client { error: Some(error), ..works(database, statements) }
}

const REPORT: &[&str] = &[
    "SET max_parallel_workers_per_gather = 4; SET min_parallel_table_scan_size = 0; SET parallel_setup_cost = 0",
    "SELECT count(pg_sleep(0.002)) FROM big",
];
const CLIENTS: &[Client] = &[
    Client { sessions: 3, ..works("reports", REPORT) },
    Client { sessions: 3, is_on_follower: true, ..works("reports", REPORT) },
    works("work", &["VACUUM FULL"]),
    works("postgres", &["VACUUM FULL pg_database, pg_authid, pg_db_role_setting"]),
    works("biha_db", &["VACUUM FULL", "REINDEX SYSTEM biha_db"]),
    works("work", &["REINDEX SYSTEM work", "ANALYZE"]),
    works("work", &["VACUUM FREEZE", "CHECKPOINT"]),
    works("postgres", &["DROP DATABASE IF EXISTS copy WITH (FORCE)", "CREATE DATABASE copy"]),
    works(
        "work",
        &[
            "CREATE TABLE IF NOT EXISTS m AS SELECT generate_series(1, 20000) n",
            "CREATE INDEX CONCURRENTLY ON m (n)",
            "BEGIN; ALTER TABLE m ALTER n TYPE bigint; SELECT pg_sleep(1); DROP TABLE m; COMMIT",
        ],
    ),
    fails("quiet", "58P01", &["CREATE FUNCTION f() RETURNS int LANGUAGE c AS 'missing'"]),
    fails("quiet", "58P01", &["LOAD 'missing'"]),
    fails("quiet", "58P01", &["INSERT INTO t SELECT length(pg_read_file('missing'))"]),
    fails("quiet", "53100", &["COPY (SELECT generate_series(1, 100000)) TO '/dev/full'"]),
    fails("quiet", "XX001", &["DO $$ BEGIN INSERT INTO t VALUES (1); RAISE data_corrupted; END $$"]),
    fails("quiet", "23514", &["INSERT INTO t VALUES (0)"]),
    fails(
        "quiet",
        "57014",
        &["INSERT INTO t SELECT 1 FROM pg_cancel_backend(pg_backend_pid()), pg_sleep(5)"],
    ),
    fails("quiet", "57014", &["SET statement_timeout = 20; INSERT INTO t SELECT 1 FROM pg_sleep(5)"]),
    fails(
        "quiet",
        "57P01",
        &["INSERT INTO t SELECT 1 FROM pg_terminate_backend(pg_backend_pid()), pg_sleep(5)"],
    ),
    fails(
        "quiet",
        "53400",
        &["SET temp_file_limit = 0; SET work_mem = 64; SELECT generate_series(1, 100000) ORDER BY random()"],
    ),
    Client {
        sessions: 2,
        ..fails("quiet", "55P03", &["BEGIN; SET lock_timeout = 50; LOCK t; SELECT pg_sleep(0.7); ROLLBACK"])
    },
    Client { is_on_follower: true, ..fails("quiet", "25006", &["INSERT INTO t VALUES (1)"]) },
    fails("misspelled", "3D000", &[]),
    fails("archive", "25006", &["INSERT INTO t VALUES (1)"]),
    fails("retired", "55000", &[]),
    fails("timed", "57014", &["INSERT INTO t SELECT 1 FROM pg_sleep(5)"]),
];

impl Client {
    fn attempt(&self, node: &Node) -> Result<()> {
        let session = Session::open(&node.address, self.database, LONG_ENOUGH)?;
        self.statements.iter().try_for_each(|statement| session.query(statement).map(drop))
    }

    /// Returns whether the client has had the expected result. Other activities can make single attempts fail.
    fn repeat(&self, node: &Node) -> bool {
        let (began, mut is_as_expected) = (Instant::now(), false);
        while began.elapsed() < DURATION {
            is_as_expected |= match self.attempt(node) {
                Ok(()) => self.error.is_none(),
                Err(error) => self.error.is_some() && sqlstate(&error).as_deref() == self.error,
            };
            sleep(PAUSE);
        }
        is_as_expected
    }
}

/// The groups of a suite that have not run yet.
struct Remaining {
    suite: Suite,
    groups: VecDeque<Vec<String>>,
}

fn prepare(cluster: &Cluster, leader: &Node) -> Result<()> {
    for database in DATABASES {
        leader.query(&format!("CREATE DATABASE {database} TEMPLATE template0"))?;
        if !database.contains("regression") {
            Session::open(&leader.address, database, LONG_ENOUGH)?.query(CONTENT)?;
        }
    }
    let big = "CREATE TABLE big AS SELECT n, repeat('x', 1000)::char(1000) FROM generate_series(1, 2000) n; ANALYZE big";
    Session::open(&leader.address, "reports", LONG_ENOUGH)?.query(big)?;
    leader.query(
        "ALTER DATABASE archive SET default_transaction_read_only = on; ALTER DATABASE retired ALLOW_CONNECTIONS false;
         ALTER DATABASE timed SET statement_timeout = 200; ALTER DATABASE quiet SET statement_timeout = '1h'",
    )?;
    cluster.settle().map(drop)
}

/// What would wake an operator now.
fn alarms(cluster: &Cluster, leader: &Node) -> Result<Vec<String>> {
    let status = output(&mut bihactl_for(cluster, leader, &["status"]))?;
    let mut alarms = Vec::from_iter((!status.status.success()).then(|| both_streams(&status)));
    for node in cluster.nodes() {
        let mut rows = Vec::new();
        // A conflict with recovery can end any query on a follower.
        wait_for("the list of problems", LONG_ENOUGH, || {
            let answer =
                node.biha("SELECT code || ': ' || detail FROM biha.problems() WHERE severity = 'critical'");
            answer.map(|answer| rows = answer).is_ok()
        })?;
        alarms.extend(rows.into_iter().flatten().flatten());
    }
    Ok(alarms)
}

/// Runs the clients and a group of a suite concurrently. Returns the alarms, and the number of clients with the expected result.
fn play(
    cluster: &Cluster,
    clients: &[&'static Client],
    group: Option<(&Suite, Vec<String>)>,
) -> Result<(Vec<String>, usize)> {
    let leader = cluster.node(1);
    let mut tests = group.map(|(suite, group)| suite.start(cluster, leader, &[group])).transpose()?;
    thread::scope(|scope| {
        let start = |client: &&'static Client| {
            let (client, node) = (*client, if client.is_on_follower { cluster.node(2) } else { leader });
            Vec::from_iter((0..client.sessions).map(|_| scope.spawn(move || client.repeat(node))))
        };
        let running: Vec<_> = clients.iter().map(start).collect();
        let application = Session::open(&leader.address, "shop", LONG_ENOUGH)?;
        let mut found = Vec::new();
        loop {
            let has_ended = running.iter().flatten().all(|thread| thread.is_finished())
                && tests.as_mut().is_none_or(|tests| tests.has_ended());
            application.query("INSERT INTO t VALUES (1)").context("the application")?;
            found.extend(alarms(cluster, leader)?);
            if has_ended {
                break;
            }
            sleep(PAUSE);
        }
        if let Some(tests) = &mut tests {
            tests.finish()?;
        }
        let mut as_expected = 0;
        for threads in running {
            let results: Result<Vec<bool>, _> = threads.into_iter().map(|thread| thread.join()).collect();
            as_expected +=
                usize::from(results.map_err(|_| anyhow!("a client has panicked"))?.contains(&true));
        }
        Ok((found, as_expected))
    })
}

#[test]
fn everyday_activity_raises_no_alarm() -> Result<()> {
    let (seed, states): (u64, usize) = (variable("SEED", 1)?, variable("STATES", 200)?);
    let builder = builder().setting("autovacuum", "on").setting("log_recovery_conflict_waits", "on");
    let expected = [
        lines(),
        vec![
            expect(" XX001 ERROR:  data_corrupted", "a client raises it"),
            expect(" XX000 ERROR:  ", "concurrent maintenance meets catalogs that change"),
        ],
    ]
    .concat();
    run(test_name!(), builder, &expected, |cluster, figures| {
        prepare(cluster, cluster.settle()?)?;
        let mut suites = Vec::new();
        for suite in [Suite::regression(), Suite::isolation()] {
            let suite = suite.with_initial_superuser().after_crashes();
            suites.push(Remaining { groups: suite.schedule()?.into(), suite });
        }
        let mut random = Random::new(seed);
        let (mut false_alarms, mut drawn, mut as_expected, mut groups) = (0, 0, 0, 0);
        for number in 1..=states {
            let clients =
                Vec::from_iter((0..=random.index(3)).map(|_| &CLIENTS[random.index(CLIENTS.len())]));
            // The isolation suite has five times as many groups.
            let Remaining { suite, groups: remaining } = &mut suites[usize::from(random.index(6) > 0)];
            let group = remaining.pop_front();
            eprintln!("{number}: {group:?}, {clients:?}");
            groups += usize::from(group.is_some());
            let (alarms, right) = play(cluster, &clients, group.map(|group| (&*suite, group)))?;
            if let Some(first) = alarms.first() {
                eprintln!("{number}: FALSE ALARM: {first}");
                false_alarms += 1;
            }
            drawn += clients.len();
            as_expected += right;
        }
        let counts = format!(
            "{states}, with {groups} groups of tests, {as_expected} of {drawn} clients with the expected result, and {false_alarms} false alarms"
        );
        figures.note("states", &counts);
        ensure!(false_alarms == 0 && as_expected * 10 >= drawn * 9, "{counts}; SEED={seed} repeats the run");
        ensure!(cluster.settle()?.id == 1, "the leader has changed");
        Ok(())
    });
    Ok(())
}
