//! A follower with `biha.flw_ro` off refuses clients, and sends them on to the next server of their list. It lets in those who look
//! after the cluster, and takes everybody as soon as it leads.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, server_message, sqlstate};
use biha_cluster_tests::http::{status, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines};

/// Users of an application, one with a password, and one who watches the servers.
const ROLES: &str = "CREATE ROLE app LOGIN; CREATE ROLE shop LOGIN PASSWORD 'secret';
                     CREATE ROLE watcher LOGIN IN ROLE biha_monitoring";
/// How all servers let them in.
const RULES: &str = "host all app,watcher samenet trust\nhost all shop samenet scram-sha-256\n";

/// What a server answers that libpq finds by itself.
fn psql(node: &Node, conninfo: &str, sql: &str) -> Result<String> {
    let conninfo = format!("{conninfo} user=shop password=secret");
    Ok(run_program(node.program("psql").args([&conninfo, "-XAtc", sql]))?.trim().to_owned())
}

/// The checks by which load balancers find readers, and one by which they do not.
fn checks(node: &Node) -> Result<[u16; 4]> {
    Ok([
        status(node, "/replica")?,
        status(node, "/read-only")?,
        status(node, "/quorum")?,
        status(node, "/readiness")?,
    ])
}

#[test]
fn a_follower_refuses_clients_and_takes_them_once_it_leads() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  this node refuses clients while it is a follower", "what this is about"));
    run(test_name!(), with_http(), &expected, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let [closed, open] = cluster.others(leader.id)[..] else {
            anyhow::bail!("there are not three nodes")
        };
        leader.query(ROLES)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            node.prepend("pg_hba.conf", RULES)?;
            node.query("SELECT pg_reload_conf()")?;
        }
        let enter = |user: &str, node: &Node, database: &str| {
            Session::open_as(user, &node.address, database, LONG_ENOUGH)
        };
        let mut before = None;
        wait_until("the new rules", LONG_ENOUGH, || {
            before = Some(enter("app", closed, "postgres")?);
            anyhow::Ok(())
        })?;
        let before = before.context("no session")?;
        before.query("SELECT 1")?;
        ensure!(checks(closed)? == [200; 4], "{:?}", checks(closed)?);

        closed.set("biha.flw_ro", "off")?;
        wait_until("the end of the session", LONG_ENOUGH, || {
            let error = before.query("SELECT 1").err().context("it goes on")?;
            ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{error:#}");
            Ok(())
        })?;
        let error = enter("app", closed, "postgres").err().context("a client was let in")?;
        let (_, detail, hint) = server_message(&error).with_context(|| format!("{error:#}"))?;
        ensure!(sqlstate(&error).as_deref() == Some("57P03"), "{error:#}");
        ensure!(detail.ends_with(&format!("Node {} is the leader.", leader.id)), "{detail}");
        ensure!(
            hint.contains(&format!("node {} at {}:{}", leader.id, leader.address.host, leader.address.port)),
            "{hint}"
        );

        // The others find another server, whichever they look for.
        let list = format!(
            "host={},{} port={},{} dbname=postgres",
            closed.address.host, leader.address.host, closed.address.port, leader.address.port
        );
        for wanted in ["any", "read-write", "prefer-standby"] {
            let found = psql(leader, &format!("{list} target_session_attrs={wanted}"), "SHOW biha.id")?;
            ensure!(found == leader.id.to_string(), "{wanted} leads to node {found}");
        }
        let readers = leader.biha_value("SELECT biha.conninfo('postgres', readers => true)")?;
        let found = psql(leader, &readers, "SHOW biha.id")?;
        ensure!(found == open.id.to_string(), "readers come to node {found}");
        ensure!(checks(closed)? == [503, 503, 503, 200], "{:?}", checks(closed)?);
        ensure!(checks(open)? == [200; 4], "{:?}", checks(open)?);

        for (user, database) in [("postgres", "postgres"), ("watcher", "postgres"), ("app", "biha_db")] {
            enter(user, closed, database)?
                .query("SELECT 1")
                .with_context(|| format!("{user} in {database}"))?;
        }
        let address = ["-h", &closed.address.host, "-p", &closed.address.port.to_string(), "-U", "postgres"];
        run_program(closed.program("pg_dump").args(address).arg("postgres"))?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        cluster.set_leader(leader, closed.id)?;
        closed.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        enter("app", closed, "postgres")?.query("CREATE TEMPORARY TABLE t (a int)")?;
        Ok(())
    });
}
