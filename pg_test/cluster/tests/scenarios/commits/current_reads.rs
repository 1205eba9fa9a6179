//! An application reads neither from a replaced leader as if it were current, nor rows that the cluster has discarded.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::{output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, fault_lines};

const READ: &str = "SELECT max(n) FROM t";

fn create_application(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.leader()?;
    leader.query(
        "CREATE ROLE app LOGIN REPLICATION; CREATE ROLE monitor LOGIN IN ROLE pg_monitor;
         CREATE TABLE t AS SELECT 1 AS n; GRANT ALL ON t TO PUBLIC",
    )?;
    for node in cluster.nodes() {
        node.prepend("pg_hba.conf", "host all app,monitor samenet trust\n")?;
        node.query("SELECT pg_reload_conf()")?;
    }
    cluster.settle()
}

fn open(node: &Node, user: &str) -> Result<Session> {
    Session::open_as(user, &node.address, "postgres", LONG_ENOUGH)
}

fn expect_refusal<T>(what: &str, result: Result<T>) -> Result<()> {
    let error = result.err().with_context(|| format!("{what} was not refused"))?;
    ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{what}: {error:#}");
    Ok(())
}

fn psql(node: &Node, attributes: &str) -> std::process::Command {
    let (host, port) = (&node.address.host, node.address.port);
    let conninfo =
        format!("host={host} port={port} user=app dbname=postgres target_session_attrs={attributes}");
    let mut command = node.program("psql");
    command.args(["-XAtq", &conninfo, "-c", READ]);
    command
}

#[test]
fn a_replaced_leader_serves_only_clients_that_accept_older_rows() {
    run(test_name!(), with_http(), &fault_lines(), |cluster, _| {
        let old = create_application(cluster)?;
        let (application, transaction, monitor) =
            (open(old, "app")?, open(old, "app")?, open(old, "monitor")?);
        transaction.query(&format!("BEGIN; {READ}"))?;
        cluster.partition(old.id)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.query("INSERT INTO t VALUES (2)")?;

        expect_refusal("a query", application.query(READ))?;
        expect_refusal("a query in a transaction", transaction.query(READ))?;
        ensure!(
            single(monitor.query(READ)?)? == "1" && old.value(READ)? == "1",
            "an administrator is refused"
        );
        for attributes in ["primary", "read-write", "any replication=database"] {
            ensure!(!output(&mut psql(old, attributes))?.status.success(), "libpq takes it for {attributes}");
        }
        for attributes in ["any", "prefer-standby", "read-only"] {
            ensure!(run_program(&mut psql(old, attributes))?.trim() == "1", "{attributes} gets no rows");
        }
        ensure!(http::status(old, "/read-only")? == 200 && http::status(old, "/primary")? == 503);

        cluster.heal()?;
        cluster.settle()?;
        ensure!(single(open(old, "app")?.query(READ)?)? == "2", "the follower lacks the new row");
        Ok(())
    });
}

#[test]
fn a_loss_of_the_quorum_ends_no_connection() {
    run(test_name!(), with_http(), &fault_lines(), |cluster, _| {
        let leader = create_application(cluster)?;
        let application = open(leader, "app")?;
        let followers = cluster.others(leader.id);
        followers.iter().try_for_each(|node| node.kill_all())?;
        leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
        wait_until("the lease to end", LONG_ENOUGH, || expect_refusal("a query", application.query(READ)))?;
        let latecomer = open(leader, "app")?;
        ensure!(single(latecomer.query(READ)?)? == "1");

        followers.iter().try_for_each(|node| node.start())?;
        leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        for session in [application, latecomer] {
            session.query(READ)?;
            session.query("INSERT INTO t VALUES (2)")?;
        }
        Ok(())
    });
}

#[test]
fn a_former_leader_shows_no_rows_that_may_be_discarded() {
    run(test_name!(), with_http().asynchronous(), &fault_lines(), |cluster, _| {
        let old = create_application(cluster)?;
        old.stop_replicating()?;
        old.query("INSERT INTO t VALUES (99); CHECKPOINT")?;
        cluster.partition(old.id)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        new.query("INSERT INTO t VALUES (2)")?;
        expect_refusal("a login without the quorum", open(old, "app"))?;

        old.kill_all()?;
        old.start()?;
        old.wait_value("its own row", READ, "99", LONG_ENOUGH)?;
        expect_refusal("a login after the restart", open(old, "app"))?;
        ensure!(http::status(old, "/replica")? == 503 && http::status(old, "/read-only")? == 503);

        cluster.heal()?;
        let first_answer =
            wait_until("the node to serve readers", LONG_ENOUGH, || single(open(old, "app")?.query(READ)?))?;
        ensure!(first_answer != "99", "a reader has seen the discarded row");
        cluster.settle().map(drop)
    });
}
