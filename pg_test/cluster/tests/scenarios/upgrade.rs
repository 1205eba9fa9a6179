//! A cluster of an earlier release becomes one of this release while clients write, and goes back.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{Session, query, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::proxy::Proxy;
use biha_cluster_tests::release::{Release, has_loaded_current};
use biha_cluster_tests::run::{find_bihactl, run as run_program};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, make_leader};

/// Is the first release older than the second?
fn is_before(version: &str, other: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> { version.split('.').flat_map(str::parse).collect() };
    numbers(version) < numbers(other)
}

fn expect_refused(node: &Node, call: &str, state: &str) -> Result<()> {
    let error = node.biha(&format!("SELECT biha.{call}")).err();
    ensure!(error.as_ref().and_then(sqlstate).as_deref() == Some(state), "{call} was not refused: {error:?}");
    Ok(())
}

/// Node by node, by an operator who stops and starts servers, with a long time between the steps: each kind of leader has
/// followers of both releases, and both kinds win an election.
fn mixed_cluster(name: &str, version: &str) {
    let release = Release::require(version);
    let mut expected = failover_lines();
    expected.push(expect(
        "invalid configuration parameter name \"biha.",
        "the older release does not know all settings",
    ));
    expected.push(expect("ERROR:  node * which a level of durability needs", "it runs the older release"));
    expected.push(expect("ERROR:  node * which encryption needs", "it runs the older release"));
    expected.push(expect("ERROR:  node * which max_replay_lag needs", "it runs the older release"));
    expected.push(expect("ERROR:  node * which max_loss needs", "it runs the older release"));
    expected.push(expect("WARNING:  node * has not checked the parameters", "it is down"));
    expected.push(expect("ERROR:  node * without cluster parameters", "it runs the older release"));
    expected.push(expect("ERROR:  node * rotat", "it runs the older release"));
    expected.push(expect("ERROR:  node * which a schedule needs", "it runs the older release"));
    run(name, Cluster::builder().release(release), &expected, |cluster, figures| {
        let ids: Vec<u32> = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient: ids, ..Load::default() })?;
        ensure!(!has_loaded_current(cluster.leader()?)?, "the cluster does not begin with the older release");
        let first = cluster.leader()?.id;
        for id in cluster.others(first).iter().map(|node| node.id).collect::<Vec<_>>() {
            cluster.install_this_release(id)?;
            cluster.node(id).restart(StopMode::Fast)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            // The old node hands over to a new one, and takes over from it.
            for to in [id, first] {
                cluster.set_leader(cluster.node(id), to)?;
                ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == to, "another node leads than node {to}");
                oracle.wait_acks(50, LONG_ENOUGH)?;
            }
        }
        let upgraded = cluster.others(first)[0].id;
        cluster.set_leader(cluster.node(first), upgraded)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        leader.biha("ALTER EXTENSION biha UPDATE")?;
        expect_newer_features_refused(leader, version)?;
        ensure!(
            leader.biha_value(LEVEL)? == "async,wait",
            "the level has changed before the last node's upgrade"
        );
        cluster.set_leader(leader, first)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        // A switchover restarts the old leader, with what is installed by then.
        cluster.install_this_release(first)?;
        cluster.set_leader(cluster.node(first), upgraded)?;
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            ensure!(has_loaded_current(node)?, "node {} does not have the new release", node.id);
            node.wait_biha_value("the default level", LEVEL, "node,continue", LONG_ENOUGH)?;
        }
        let events =
            "SELECT count(*) FROM biha.history() WHERE cause LIKE '%the cluster now has the default%'";
        leader.wait_biha_value("the event", events, "1", LONG_ENOUGH)?;
        leader.biha("SELECT biha.schedule_restart('2999-01-01'), biha.cancel_scheduled('restart')")?;
        cluster.settle()?;
        // Earlier releases cannot read a configuration with a level.
        if !is_before(version, "0.4.0") {
            go_back_and_forth(cluster, &oracle)?;
        }
        let record = oracle.stop()?;
        figures.note("acknowledged", record.acks.len());
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

const LEVEL: &str = "SELECT level || ',' || when_unavailable FROM biha.durability()";

/// The leader refuses what a member of this version could not read.
fn expect_newer_features_refused(leader: &Node, version: &str) -> Result<()> {
    if is_before(version, "0.4.0") {
        for (call, state) in [
            ("set_parameter('work_mem', '5MB')", "55000"),
            ("schedule_switchover('2999-01-01')", "22023"),
            ("set_encryption(true)", "22023"),
            ("rotate('password')", "55000"),
            ("set_max_loss('1MB')", "22023"),
            ("set_durability('node')", "22023"),
        ] {
            expect_refused(leader, call, state)?;
        }
    }
    if is_before(version, "0.5.0") {
        expect_refused(leader, "set_max_replay_lag('2s')", "22023")?;
    }
    Ok(())
}

/// What this release has written is read by the older one, which also leads with it.
fn go_back_and_forth(cluster: &Cluster, oracle: &Oracle) -> Result<()> {
    let leader = cluster.leader()?;
    let back = cluster.others(leader.id)[0];
    back.stop(StopMode::Fast)?;
    leader.biha("SELECT biha.set_parameter('work_mem', '5MB')")?;
    cluster.install_older_release(back.id)?;
    back.start()?;
    cluster.settle()?;
    cluster.set_leader(back, back.id)?;
    ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == back.id, "another node leads");
    oracle.wait_acks(50, LONG_ENOUGH)?;
    cluster.install_this_release(back.id)?;
    cluster.set_leader(back, leader.id)?;
    back.wait_value("the cluster parameter", "SHOW work_mem", "5MB", LONG_ENOUGH)?;
    back.wait_biha_value("the level", LEVEL, "node,continue", LONG_ENOUGH)
}

#[test]
fn nodes_of_0_1_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.1.0");
}

#[test]
fn nodes_of_0_2_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.2.0");
}

#[test]
fn nodes_of_0_3_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.3.0");
}

#[test]
fn nodes_of_0_4_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.4.0");
}

#[test]
fn nodes_of_0_5_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.5.0");
}

#[test]
fn nodes_of_0_6_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.6.0");
}

#[test]
fn nodes_of_0_7_0_and_new_ones_run_in_one_cluster() {
    mixed_cluster(test_name!(), "0.7.0");
}

/// A leader of 0.4.0 cannot answer a verification. The rewound node says so, and serves readers meanwhile.
#[test]
fn a_rewind_beside_an_older_leader_is_verified_after_the_upgrade() {
    let name = test_name!();
    let release = Release::require("0.4.0");
    let mut expected = failover_lines();
    expected.push(expect("42883 ERROR:  function biha.verify_step", "the extension is not updated yet"));
    run(name, with_http().release(release), &expected, |cluster, _| {
        let id = cluster.others(cluster.leader()?.id)[0].id;
        cluster.install_this_release(id)?;
        cluster.node(id).restart(StopMode::Fast)?;
        let node = make_leader(cluster, id)?.clone();
        diverge(&node, 1000)?;
        node.kill_all()?;
        let leader = cluster.wait_leader_other_than(id, LONG_ENOUGH)?;
        ensure!(!has_loaded_current(leader)?, "the leader has the new release");
        let (leader, mark) = (leader.id, node.log_mark());
        node.start_unawaited()?;
        node.wait_log(mark, "rewinding before the restart in place", LONG_ENOUGH)?;
        node.wait_log(mark, "not verified", LONG_ENOUGH)?;
        let recorded = "SELECT count(*) > 0 FROM biha.history() h WHERE h::text LIKE '%not verified%'";
        node.wait_biha_value("the event", recorded, "t", LONG_ENOUGH)?;
        wait_for("the node to take readers", LONG_ENOUGH, || {
            http::status(&node, "/replica").is_ok_and(|status| status == 200)
        })?;
        ensure!(node.value("SELECT to_regclass('only_here') IS NULL")? == "t", "the lost table is there");

        let third = cluster.others(id).iter().find(|node| node.id != leader).context("no third node")?.id;
        cluster.install_this_release(third)?;
        cluster.node(third).restart(StopMode::Fast)?;
        cluster.install_this_release(leader)?;
        make_leader(cluster, third)?.biha("ALTER EXTENSION biha UPDATE")?;
        cluster.settle()?;
        let state = "SELECT state FROM biha.repair_verification()";
        node.wait_biha_value("the verification", state, "verified", LONG_ENOUGH)
    });
}

/// Nodes of this release have no stream of reports, so the proxy polls them.
#[test]
fn the_proxy_follows_nodes_of_0_3_0() {
    let name = test_name!();
    let release = Release::require("0.3.0");
    run(name, with_http().release(release), &failover_lines(), |cluster, _| {
        let proxy = Proxy::start(cluster, &cluster.nodes()[..1], &[])?;
        proxy.wait_metric("ready_followers", 2)?;
        let old = cluster.leader()?;
        let session = Session::open(&proxy.leader(), "postgres", LONG_ENOUGH)?;
        cluster.silence(old.id)?;
        ensure!(session.query("SELECT 1").is_err(), "a silent node has answered");
        proxy.wait_metric("terminated_connections_total{port=\"leader\"}", 1)?;
        proxy.wait_metric("leader", cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?.id.into())?;
        query(&proxy.leader(), "postgres", "CREATE TABLE written ()", LONG_ENOUGH)?;
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        proxy.wait_metric("ready_followers", 2)
    });
}

#[test]
fn one_command_upgrades_a_cluster_of_0_1_0() {
    upgrade_with_one_command(test_name!(), "0.1.0");
}

#[test]
fn one_command_upgrades_a_cluster_of_0_3_0() {
    upgrade_with_one_command(test_name!(), "0.3.0");
}

#[test]
fn one_command_upgrades_a_cluster_of_0_4_0() {
    upgrade_with_one_command(test_name!(), "0.4.0");
}

#[test]
fn one_command_upgrades_a_cluster_of_0_5_0() {
    upgrade_with_one_command(test_name!(), "0.5.0");
}

#[test]
fn one_command_upgrades_a_cluster_of_0_6_0() {
    upgrade_with_one_command(test_name!(), "0.6.0");
}

#[test]
fn one_command_upgrades_a_cluster_of_0_7_0() {
    upgrade_with_one_command(test_name!(), "0.7.0");
}

/// `bihactl` restarts all nodes with one command: first while the SQL objects are still those of the older
/// release, then with the new ones.
fn upgrade_with_one_command(name: &str, version: &str) {
    let release = Release::require(version);
    run(name, Cluster::builder().release(release), &failover_lines(), |cluster, figures| {
        let ids: Vec<u32> = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient: ids.clone(), ..Load::default() })?;
        for id in ids {
            cluster.install_this_release(id)?;
        }
        cluster.bihactl = find_bihactl()?;
        // Servers of the older release can be checked, too, as far as they have what is asked.
        bihactl(cluster, &["status", &format!("--wait={}", LONG_ENOUGH.as_secs())])?;
        let said = bihactl(cluster, &["doctor"])?;
        ensure!(said.contains("ALTER EXTENSION biha UPDATE") && !said.contains("ERROR"), "{said}");
        if is_before(version, "0.4.0") {
            let refusal =
                bihactl(cluster, &["switchover", "--drain", "5"]).err().context("--drain was ignored")?;
            ensure!(format!("{refusal:#}").contains("does not support --drain"), "{refusal:#}");
        }
        let said = rolling_restart(cluster)?;
        // Only the first release cannot restart a follower.
        ensure!(said.contains("each node leads for a moment") == (version == "0.1.0"), "{said}");
        for node in cluster.nodes() {
            ensure!(has_loaded_current(node)?, "node {} does not have the new release", node.id);
        }
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        // A function that the update makes anew works before, and keeps its grants.
        ensure!(leader.biha_value("SELECT type FROM biha.error_details()")? == "NO_ERROR", "another answer");
        leader.biha(
            "CREATE ROLE \"A Watcher\"; GRANT EXECUTE ON FUNCTION biha.error_details() TO \"A Watcher\"",
        )?;
        leader.biha("ALTER EXTENSION biha UPDATE")?;
        let granted = "SELECT has_function_privilege('A Watcher', 'biha.error_details()', 'EXECUTE')";
        ensure!(leader.biha_value(granted)? == "t", "the update has taken a grant away");
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let said = rolling_restart(cluster)?;
        ensure!(!said.contains("each node leads for a moment"), "{said}");
        cluster.wait_healthy(LONG_ENOUGH)?;
        let record = oracle.stop()?;
        figures.note("acknowledged", record.acks.len());
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

fn rolling_restart(cluster: &Cluster) -> Result<String> {
    bihactl(cluster, &["restart", "--rolling"])
}

fn bihactl(cluster: &Cluster, action: &[&str]) -> Result<String> {
    let node = cluster.node(1);
    let mut command = node.runner.command(&cluster.bihactl);
    run_program(command.args(action).arg("-D").arg(&node.data))
}

/// Each server is another process image afterwards, the leader is another node, and a setting that waited is in force.
#[test]
fn a_rolling_restart_brings_a_setting_into_force() {
    let mut expected = failover_lines();
    expected.push(expect("ERROR:  only a follower can be restarted", "the leader refuses"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, figures| {
        let started = "SELECT pg_postmaster_start_time()";
        let before: Vec<String> =
            cluster.nodes().iter().map(|node| node.value(started)).collect::<Result<_>>()?;
        let pids: Vec<Option<i32>> = cluster.nodes().iter().map(Node::postmaster).collect();
        let old = cluster.leader()?;
        ensure!(old.biha("SELECT biha.restart()").is_err(), "a leader restarts itself");
        let oracle = Oracle::start(cluster, Load::default())?;
        for node in cluster.nodes() {
            node.append("postgresql.conf", "shared_buffers = '65MB'\n")?;
        }
        let said = rolling_restart(cluster)?;
        let record = oracle.stop()?;
        for (node, before) in cluster.nodes().iter().zip(before) {
            ensure!(node.value(started)? != before, "node {} was not restarted: {said}", node.id);
            ensure!(node.value("SHOW shared_buffers")? == "65MB", "node {} has the old setting", node.id);
        }
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id != old.id, "the old leader leads");
        ensure!(pids == cluster.nodes().iter().map(Node::postmaster).collect::<Vec<_>>(), "other processes");
        figures.time("longest pause of writes", record.outage(record.started));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}
