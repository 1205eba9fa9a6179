//! biha leaves the background workers, the replay and the log to the applications.

use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines};

const PARALLEL_WORKERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'parallel worker'";
const REPORT: &str = "SET max_parallel_workers_per_gather = 8; SET parallel_setup_cost = 0; SELECT count(pg_sleep(1)) FROM big";

/// Runs a check while a query uses as many parallel workers as it can get.
fn beside_report(node: &Node, check: impl FnOnce() -> Result<()>) -> Result<()> {
    node.query("CREATE TABLE big WITH (parallel_workers = 8) AS SELECT generate_series(1, 100000) n")?;
    thread::scope(|scope| {
        scope.spawn(|| Session::open(&node.address, "postgres", LONG_ENOUGH)?.query(REPORT));
        let result = check();
        node.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")?;
        result
    })
}

#[test]
fn a_new_cluster_leaves_the_parallel_workers_to_queries() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        beside_report(node, || {
            node.wait_value("all parallel workers", PARALLEL_WORKERS, "8", LONG_ENOUGH)?;
            let doctor = expect_exit(cluster, node, &["doctor"], 0)?;
            ensure!(!doctor.contains("[check_incomplete]") && !doctor.contains("[workers_low]"), "{doctor}");
            Ok(())
        })?;
        // The administrator's value applies wherever it stands.
        node.edit("postgresql.conf", |text| text.replacen('\n', "\nmax_worker_processes = 23\n", 1))?;
        node.restart(StopMode::Fast)?;
        ensure!(cluster.settle()?.value("SHOW max_worker_processes")? == "23");
        Ok(())
    });
}

#[test]
fn parallel_queries_raise_no_alarm_if_they_take_all_workers() {
    let builder = Cluster::builder().nodes(1).setting("max_worker_processes", "8");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let doctor = expect_exit(cluster, node, &["doctor"], 0)?;
        ensure!(doctor.contains("[workers_low]") && doctor.contains("max_worker_processes=14"), "{doctor}");
        beside_report(node, || {
            wait_until("clients' successes to answer the check", LONG_ENOUGH, || {
                // A short task of biha may have had a worker when the first query began.
                let further = Session::open(&node.address, "postgres", Duration::from_secs(1))?;
                drop(further.query(REPORT));
                node.query("SELECT")?;
                let status = expect_exit(cluster, node, &["status"], 0)?;
                ensure!(status.contains("WARNING check_incomplete"), "{status}");
                Ok(())
            })
        })
    });
}

/// A session waits for a lock that replay holds, while replay waits for the snapshot of that session.
#[test]
fn only_sessions_of_applications_can_hold_up_replay() {
    let builder = Cluster::builder()
        .nodes(2)
        .setting("hot_standby_feedback", "off")
        .setting("max_standby_streaming_delay", "-1");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        leader.query("CREATE TABLE locked (); CREATE TABLE t AS SELECT 1 n")?;
        let locker = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        let take_snapshot = |name: &str| -> Result<_> {
            let session = Session::open(&follower.address, "postgres", LONG_ENOUGH)?;
            session.query(&format!(
                "SET application_name = '{name}'; BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t"
            ))?;
            Ok(session)
        };
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let (own, of_application) = (take_snapshot("bihactl")?, take_snapshot("shop")?);
        let pid = single(of_application.query("SELECT pg_backend_pid()")?)?;
        leader.query("DELETE FROM t")?;
        locker.query("BEGIN; LOCK locked")?;
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        thread::scope(|scope| {
            let own = scope.spawn(move || own.query("TABLE locked"));
            scope.spawn(move || of_application.query("TABLE locked"));
            let waiting =
                "SELECT string_agg(application_name, ' ' ORDER BY application_name) FROM pg_stat_activity
                           WHERE wait_event = 'relation'";
            follower.wait_value("both sessions to wait", waiting, "bihactl shop", LONG_ENOUGH)?;
            leader.query("VACUUM t")?;
            locker.query("COMMIT")?;
            let result = follower.wait_value("the end of bihactl's statement", waiting, "shop", LONG_ENOUGH);
            follower.query(&format!("SELECT pg_terminate_backend({pid})"))?;
            result?;
            let error = own.join().map_err(|_| anyhow!("the client has panicked"))?.err();
            ensure!(error.as_ref().and_then(sqlstate).as_deref() == Some("57014"), "{error:?}");
            cluster.wait_caught_up(LONG_ENOUGH)
        })
    });
}

#[test]
fn bihactl_ends_its_sessions_without_a_reset() {
    // Without TLS the server takes a closed socket for an ordinary end.
    run(test_name!(), Cluster::builder().nodes(2).encrypted(), &[], |cluster, _| {
        let leader = cluster.settle()?;
        let marks = Vec::from_iter(cluster.nodes().iter().map(|node| (node, node.log_mark())));
        for _ in 0..5 {
            for command in ["status", "doctor", "history"] {
                expect_exit(cluster, leader, &[command], 0)?;
            }
        }
        for (node, mark) in marks {
            let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'bihactl'";
            node.wait_value("the end of the sessions", sessions, "0", LONG_ENOUGH)?;
            let log = node.log_since(mark)?;
            ensure!(!log.contains(" 08006 "), "{log}");
        }
        Ok(())
    });
}
