//! The cluster's configuration can be read as settings on every node, and a node's own configuration files can say
//! whether it may lead.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use rustix::fs::inotify;

use crate::common::{LONG_ENOUGH, failover_lines, shell};

/// Waits until each node shows this value.
fn wait_shown(cluster: &Cluster, setting: &str, wanted: &str) -> Result<()> {
    cluster.nodes().iter().try_for_each(|node| {
        let sql = format!("SELECT setting FROM pg_settings WHERE name = 'biha.{setting}'");
        node.wait_value(&format!("{setting} {wanted} on node {}", node.id), &sql, wanted, LONG_ENOUGH)
    })
}

fn can_be_leader(node: &Node) -> String {
    format!("SELECT can_be_leader FROM biha.config() WHERE id = {}", node.id)
}

#[test]
fn every_node_shows_the_configuration() {
    let expected = [expect("ERROR:  ", "what is refused")];
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let settings = [
            ("nquorum", "2"),
            ("minnodes", "2"),
            ("heartbeat_send_period", "200"),
            ("heartbeat_max_lost", "10"),
            ("no_wal_on_follower", "20000"),
            ("sync_standbys", "1"),
            ("sync_standbys_min", "0"),
            ("service_mode", "off"),
            ("lossless", "warn"),
        ];
        for (name, value) in settings {
            wait_shown(cluster, name, value)?;
            let error = cluster.node(2).query(&format!("ALTER SYSTEM SET biha.{name} = 1")).err();
            let error = error.with_context(|| format!("ALTER SYSTEM SET biha.{name} was taken"))?;
            ensure!(sqlstate(&error).as_deref() == Some("55P02"), "{name}: {error:#}");
        }
        cluster.node(3).biha_value("SELECT biha.set_heartbeat_max_lost(12)")?;
        wait_shown(cluster, "heartbeat_max_lost", "12")?;

        let sql =
            "SELECT count(*) FROM biha.monitoring() WHERE pg_state = 'Recovery' AND lag_bytes IS NOT NULL";
        cluster.leader()?.wait_biha_value("the lag of both followers", sql, "2", LONG_ENOUGH)?;
        figures.note("settings", settings.len());
        Ok(())
    });
}

#[test]
fn a_nodes_own_files_say_whether_it_may_lead() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  ", "what is refused"));
    expected.push(expect(
        "WARNING:  the value of biha.can_be_leader in this node's configuration is pending",
        "it leads",
    ));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let [second, third] = cluster.others(leader.id)[..] else {
            anyhow::bail!("there are not three nodes")
        };
        let wait = |node: &Node, wanted: &str| {
            leader.wait_biha_value("the leader to know", &can_be_leader(node), wanted, LONG_ENOUGH)
        };
        third.set("biha.can_be_leader", "off")?;
        wait(third, "f")?;
        third.wait_value("its own setting", "SHOW biha.can_be_leader", "off", LONG_ENOUGH)?;
        ensure!(third.set("biha.can_be_leader", "perhaps").is_err(), "nonsense was taken");
        third.set("biha.node_priority", "700")?;
        let priority = format!("SELECT priority FROM biha.config() WHERE id = {}", third.id);
        leader.wait_biha_value("the priority", &priority, "700", LONG_ENOUGH)?;

        // A function counts until the node starts again.
        second.biha_value(&format!("SELECT biha.set_can_be_leader({}, true)", third.id))?;
        third.set("work_mem", "5MB")?;
        third.wait_value("the reload", "SHOW work_mem", "5MB", LONG_ENOUGH)?;
        ensure!(leader.biha_value(&can_be_leader(third))? == "t", "the reload has changed it");
        third.biha_value("SELECT biha.restart()")?;
        wait(third, "f")?;
        cluster.wait_healthy(LONG_ENOUGH)?;

        // A leader must stay electable. Its setting waits until it follows.
        let mark = leader.log_mark();
        leader.set("biha.can_be_leader", "off")?;
        leader.wait_log(mark, "biha.can_be_leader in this node's configuration is pending", LONG_ENOUGH)?;
        let dry_run =
            format!("SELECT count(*) FROM biha.set_leader({}, dry_run => true) WHERE fulfilled", second.id);
        figures.note("requirements fulfilled", leader.biha_value(&dry_run)?);
        ensure!(leader.biha_value(&dry_run)? == "4", "a switchover lacks something");
        let refused =
            format!("SELECT value FROM biha.set_leader({}, dry_run => true) WHERE NOT fulfilled", third.id);
        let why = leader.biha_value(&refused)?;
        ensure!(why.contains("can_be_leader is off"), "a switchover to node {} lacks: {why}", third.id);
        cluster.set_leader(leader, second.id)?;
        second.wait_biha_value("the old leader's setting", &can_be_leader(leader), "f", LONG_ENOUGH)
    });
}

#[test]
fn a_query_of_pg_settings_does_not_search_the_data_directory() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        shell(node, "mkdir other; touch other/closed; chmod 0 other/closed")?;
        let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        inotify::add_watch(&events, node.data.join("other"), inotify::WatchFlags::OPEN)?;
        let was_opened = || rustix::io::read(&events, &mut [0; 4096]).is_ok();

        node.query("SELECT * FROM pg_settings; SHOW ALL")?;
        ensure!(!was_opened(), "the query has searched the data directory");
        let shown = node.value(
            "SELECT current_setting('biha.unreadable_files') FROM (SELECT count(*) FROM pg_settings) AS scan",
        )?;
        ensure!(shown == r#""other/closed""# && was_opened(), "{shown}");
        shell(node, "rm -rf other").map(drop)
    });
}
