//! What only the leader could carry out, and replay could not, is refused.

use std::{fs, thread};

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_cluster_tests::client::{server_message, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, give_to_server_user, output};
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines};

/// A path that is in another file system for each server, though all are on one machine: their working directory.
const FAST: &str = "/proc/self/cwd/fast";

/// Mounts the new disk on a node's machine.
fn mount(node: &Node) -> Result<()> {
    let directory = node.data.join("fast");
    fs::create_dir(&directory)?;
    give_to_server_user(&directory)
}

/// The statement fails before it has done anything. Gives DETAIL.
fn refused(leader: &Node, statement: &str) -> Result<String> {
    let Err(error) = leader.query(statement) else { bail!("{statement} was carried out") };
    ensure!(sqlstate(&error).as_deref() == Some("55000"), "{statement}: {error:#}");
    Ok(server_message(&error).context("no message")?.1)
}

#[test]
fn a_tablespace_needs_a_directory_on_every_node() {
    let expected = [
        expect("ERROR:  this node could not replay that", "the leader has asked"),
        expect("ERROR:  other nodes of the cluster could not replay this statement", "refused"),
        expect("WARNING:  could not find out whether all nodes", "one node is away"),
        expect("WARNING:  replay waits: directory", "it is back, and has no directory"),
        expect("walreceiver*FATAL:  ", "a follower stops"),
    ];
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let others = cluster.others(leader.id);
        let create = format!("CREATE TABLESPACE fast LOCATION '{FAST}'");
        mount(leader)?;
        mount(others[0])?;
        let detail = refused(leader, &create)?;
        let expected = format!("Node {}: directory \"{FAST}\" does not exist.", others[1].id);
        ensure!(detail == expected, "{detail}");
        let place = cluster.directory.join("common");
        fs::create_dir(&place)?;
        give_to_server_user(&place)?;
        let detail = refused(leader, &format!("CREATE TABLESPACE common LOCATION '{}'", place.display()))?;
        ensure!(detail.contains(&format!("the same one as that of node {}", leader.id)), "{detail}");
        ensure!(fs::read_dir(&place)?.next().is_none(), "something was left behind");
        leader.query("ALTER ROLE postgres SET allow_in_place_tablespaces = on")?;
        let detail = refused(leader, "CREATE TABLESPACE here LOCATION ''")?;
        ensure!(detail.contains("allow_in_place_tablespaces is off"), "{detail}");

        // A node that is away cannot be asked. It waits when it is back, and the others go on.
        others[1].stop(StopMode::Fast)?;
        leader.wait_biha_value(
            "the node to be missed",
            &format!("SELECT online FROM biha.status_v WHERE id = {}", others[1].id),
            "f",
            LONG_ENOUGH,
        )?;
        leader.query(&create)?;
        leader.query("CREATE TABLE there TABLESPACE fast AS SELECT generate_series(1, 1000) n")?;
        others[1].start()?;
        let waits = "SELECT current_setting('biha.replay_waits_for') LIKE '%does not exist'";
        others[1].wait_value("its replay to wait", waits, "t", LONG_ENOUGH)?;
        leader.query("INSERT INTO there SELECT generate_series(1, 1000)")?;
        mount(others[1])?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        ensure!(others[1].value("SELECT count(*) FROM there")? == "2000", "rows are missing");
        ensure!(others[1].value("SHOW biha.replay_waits_for")?.is_empty(), "it still says that it waits");

        // A restored dump makes a tablespace anew right after it has dropped it, and replay is a little behind.
        leader.query("DROP TABLE there")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        others.iter().try_for_each(|node| node.query("SELECT pg_wal_replay_pause()").map(drop))?;
        leader.query("DROP TABLESPACE fast")?;
        thread::scope(|scope| {
            let made = scope.spawn(|| leader.query(&create));
            let asked = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'CALL biha.wait_for_lsn%'";
            let waits = others[0].wait_value("the question", asked, "1", LONG_ENOUGH);
            others.iter().try_for_each(|node| node.query("SELECT pg_wal_replay_resume()").map(drop))?;
            waits?;
            made.join().map_err(|_| anyhow!("the statement panicked"))??;
            cluster.wait_caught_up(LONG_ENOUGH)
        })?;
        Ok(())
    });
}

#[test]
fn a_node_whose_replay_waits_does_not_lead() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  could not find out whether all nodes", "one node is away"));
    expected.push(expect("WARNING:  replay waits: directory", "it is back, and has no directory"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let [waiting, ready] = cluster.others(leader.id)[..] else { bail!("no three nodes") };
        // The one that waits stands first.
        leader.biha_value(&format!("SELECT biha.set_priority({}, 500)", ready.id))?;
        mount(leader)?;
        mount(ready)?;
        waiting.stop(StopMode::Fast)?;
        leader.query(&format!("CREATE TABLESPACE fast LOCATION '{FAST}'"))?;
        waiting.start()?;
        waiting.wait_value(
            "its replay to wait",
            "SELECT current_setting('biha.replay_waits_for') <> ''",
            "t",
            LONG_ENOUGH,
        )?;
        let mut doctor = leader.runner.command(&cluster.bihactl);
        let said = output(doctor.args(["doctor", "-D"]).arg(&leader.data))?;
        let said = both_streams(&said);
        ensure!(said.contains("replication: replay waits: directory"), "{said}");
        cluster.wait_healthy(LONG_ENOUGH)?;
        let mark = waiting.log_mark();
        leader.kill_all()?;
        waiting.wait_log(mark, "the promotion failed: replay waits", LONG_ENOUGH)?;
        ensure!(
            cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?.id == ready.id,
            "the wrong node leads"
        );
        mount(waiting)?;
        leader.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)
    });
}
