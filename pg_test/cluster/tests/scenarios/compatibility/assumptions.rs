//! State of PostgreSQL that a promotion or a repair must not get wrong. docs/internals/postgresql-traps.md classifies all of that state.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::process::{signal, stop};
use biha_cluster_tests::provision::plain_primary;
use biha_cluster_tests::run::{pg_major, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines, fault_lines, make_leader, shell, wait_process};
use crate::consumers::logical_slots::make_logical;

const TRAPS: &str = include_str!("../../../../../docs/internals/postgresql-traps.md");

/// The names that the first column of the table under this heading lacks.
fn unclassified(heading: &str, names: Vec<String>) -> Result<Vec<String>> {
    let section =
        TRAPS.split("\n## ").find(|section| section.starts_with(heading)).context("no such heading")?;
    let first_column: String = section.lines().filter_map(|line| line.split('|').nth(1)).collect();
    Ok(names.into_iter().filter(|name| !first_column.contains(&format!("`{name}`"))).collect())
}

/// The entries of a directory that have fixed names, with this prefix.
fn entries(data: &Path, prefix: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(data.join(prefix))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with(|first: char| first.is_ascii_digit())
            && !name.contains("biha")
            && !name.ends_with(".conf")
        {
            names.push(format!("{prefix}{name}"));
        }
    }
    Ok(names)
}

#[test]
fn every_kind_of_process_and_every_entry_is_classified() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let headers = run_program(Command::new(std::env::var("PG_CONFIG")?).arg("--includedir-server"))?;
        let header = fs::read_to_string(Path::new(headers.trim()).join("miscadmin.h"))?;
        let (_, enumeration) = header.split_once("typedef enum BackendType").context("no BackendType")?;
        let constants = enumeration.lines().take_while(|line| !line.starts_with('}')).map(str::trim);
        let kinds =
            constants.filter(|line| line.starts_with("B_")).filter_map(|line| line.split([',', ' ']).next());
        let kinds: Vec<String> = kinds.map(str::to_owned).collect();
        ensure!(kinds.iter().any(|kind| kind == "B_STARTUP"), "the header was not understood: {kinds:?}");
        let unknown = unclassified("Processes", kinds)?;
        ensure!(unknown.is_empty(), "these kinds of processes are not classified: {unknown:?}");

        let node = cluster.leader()?;
        node.query("CHECKPOINT")?;
        let mut names = Vec::new();
        for prefix in ["", "global/", "pg_logical/", "pg_multixact/", "pg_wal/"] {
            names.extend(entries(&node.data, prefix)?);
        }
        let unknown = unclassified("The data directory", names)?;
        ensure!(unknown.is_empty(), "these entries are not classified: {unknown:?}");
        Ok(())
    });
}

/// The transaction with the first ID of a page of pg_subtrans writes no WAL, so no follower creates that page.
#[test]
fn savepoints_work_after_a_failover_at_a_page_boundary() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let old = cluster.settle()?;
        old.query("CREATE TABLE t (i int)")?;
        let open = Session::open(&old.address, "postgres", LONG_ENOUGH)?;
        open.query("BEGIN")?;
        // The probe's commits take IDs too.
        wait_until("the first ID of a page", LONG_ENOUGH, || {
            open.query("ROLLBACK")?;
            open.query("DO $$ BEGIN SET synchronous_commit = off; WHILE txid_current() % 2048 <> 2046 LOOP COMMIT; END LOOP; END $$")?;
            open.query("SELECT txid_current()")?;
            ensure!(
                single(open.query("BEGIN; SELECT txid_current() % 2048")?)? == "0",
                "another transaction has that ID"
            );
            Ok(())
        })?;
        old.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("BEGIN; SAVEPOINT s; INSERT INTO t VALUES (1); COMMIT").map(drop)
    });
}

#[test]
fn followers_replay_more_origins_than_their_settings_allow() {
    let limit = if pg_major().expect("PostgreSQL is installed") < 18 {
        "max_replication_slots"
    } else {
        "max_active_replication_origins"
    };
    let mut lines = failover_lines();
    lines.extend([
        expect("startup 53400 FATAL:  could not find free replication state", "the limit is too low"),
        expect("WARNING:  parameter * is raised to", "the limit is too low"),
    ]);
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        leader.set(limit, "40")?;
        leader.restart(StopMode::Fast)?;
        let postmaster = follower.postmaster();
        make_leader(cluster, leader.id)?.query(
            "SELECT pg_replication_origin_create('o' || i), pg_replication_origin_advance('o' || i, '0/1') FROM generate_series(1, 30) i",
        )?;
        let origins = "SELECT count(*) FROM pg_replication_origin_status";
        follower.wait_value("all origins", origins, "30", LONG_ENOUGH)?;
        ensure!(follower.postmaster() == postmaster, "the follower has not restarted in place");
        make_leader(cluster, follower.id).map(drop)
    });
}

#[test]
fn a_refused_commit_neither_advances_an_origin_nor_disables_a_subscription() {
    run(test_name!(), Cluster::builder().nodes(2).heartbeat(100, 10), &fault_lines(), |cluster, _| {
        let publisher = cluster.next_node()?;
        plain_primary(cluster, &publisher)?;
        publisher.append("postgresql.conf", "wal_level = logical\n")?;
        publisher.restart(StopMode::Fast)?;
        publisher.query("CREATE TABLE t (i int); CREATE PUBLICATION p FOR TABLE t")?;
        let (leader, follower) = (make_leader(cluster, 1)?, cluster.node(2));
        leader.query("CREATE TABLE t (i int)")?;
        let source = format!(
            "host={} port={} user=postgres dbname=postgres",
            publisher.address.host, publisher.address.port
        );
        leader.query(&format!("CREATE SUBSCRIPTION s CONNECTION '{source}' PUBLICATION p WITH (disable_on_error, copy_data = false)"))?;
        publisher.query("INSERT INTO t VALUES (1)")?;
        leader.wait_value("the first row", "SELECT count(*) FROM t", "1", LONG_ENOUGH)?;
        let mut clients = Vec::new();
        for (origin, refused) in [("a", "COMMIT"), ("b", "INSERT INTO t VALUES (-2)")] {
            leader.query(&format!("SELECT pg_replication_origin_create('{origin}')"))?;
            let client = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
            client.query(&format!("SELECT pg_replication_origin_session_setup('{origin}')"))?;
            client.query(
                "BEGIN; INSERT INTO t VALUES (-1); SELECT pg_replication_origin_xact_setup('0/100', now())",
            )?;
            clients.push((client, refused));
        }

        let mark = leader.log_mark();
        follower.stop(StopMode::Fast)?;
        leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
        for (client, refused) in clients {
            ensure!(client.query(refused).is_err(), "a leader without a quorum has accepted {refused}");
            client.query("ROLLBACK")?;
            let progress = "SELECT coalesce(pg_replication_origin_session_progress(false), '0/0')";
            let progress = single(client.query(progress)?)?;
            ensure!(
                progress == "0/0",
                "after {refused} the origin has passed a transaction that was rolled back"
            );
        }
        publisher.query("INSERT INTO t VALUES (2)")?;
        leader.wait_log(mark, "FATAL:  cannot execute COMMIT", LONG_ENOUGH)?;
        follower.start()?;
        cluster.settle()?.wait_value("the second row", "SELECT count(*) FROM t", "2", LONG_ENOUGH)?;
        cluster.leader()?.query("DROP SUBSCRIPTION s")?;
        publisher.kill_all()
    });
}

/// The crash comes before the postmaster has passed the request on.
#[test]
fn a_request_for_a_promotion_does_not_survive_a_crash() {
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        let follower = cluster.others(cluster.settle()?.id)[0];
        let (postmaster, mark) = (follower.postmaster().context("no server")?, follower.log_mark());
        stop(postmaster)?;
        signal(wait_process(follower, "startup", LONG_ENOUGH)?.pid, Signal::STOP)?;
        shell(follower, "touch promote")?;
        follower.kill_titled("checkpointer")?;
        signal(postmaster, Signal::CONT)?;
        follower.wait_log(mark, "reinitializing", LONG_ENOUGH)?;
        cluster.settle()?;
        ensure!(!follower.log_since(mark)?.contains("received promote request"), "the follower was promoted");
        Ok(())
    });
}

/// Before 17.10 and 18.4 the promotion waits for a worker whose query the frozen leader never answers.
#[test]
fn no_promotion_waits_for_the_synchronization_of_slots() {
    require(Need::Postgres(17));
    let builder = Cluster::builder()
        .nodes(1)
        .setting("hot_standby_feedback", "on")
        .setting("sync_replication_slots", "on");
    let mut lines = fault_lines();
    lines.push(expect("slotsync worker XX000 ERROR:  could not fetch failover", "the leader is lost"));
    run(test_name!(), builder, &lines, |cluster, _| {
        make_logical(cluster)?;
        let old = make_leader(cluster, 1)?;
        let sessions = "SELECT pid FROM pg_stat_activity WHERE usename = 'biha_replication_user' AND query ~ 'WHERE failover'";
        old.wait_value("the workers", &format!("SELECT count(*) FROM ({sessions}) s"), "2", LONG_ENOUGH)?;
        for row in old.query(sessions)? {
            stop(row[0].as_deref().context("no process")?.parse()?)?;
        }
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'slotsync worker' AND wait_event ~* '^libpq'";
        for node in cluster.others(old.id) {
            wait_until("the worker's query", LONG_ENOUGH, || {
                // The reload ends the worker's sleep.
                node.query("SELECT pg_reload_conf()")?;
                ensure!(node.value(waits)? == "1", "the worker does not wait");
                Ok(())
            })?;
        }
        old.freeze()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(!new.log_since(0)?.contains("recovery did not end"), "a promotion has failed");
        old.kill_all()
    });
}
