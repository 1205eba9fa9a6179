//! A cluster of the previous release becomes one of this release while clients write, and goes back.

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::release::{Release, has_loaded_current};
use biha_cluster_tests::run::{find_bihactl, run as run_program};
use biha_cluster_tests::scenario::{judge, run};

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::membership::referee::Kind;

/// Node by node, by an operator who stops and starts servers, with a long time between the steps: each kind of leader has
/// followers of both releases, and both kinds win an election.
#[test]
fn nodes_of_0_7_0_and_new_ones_run_in_one_cluster() {
    let release = Release::require("0.7.0");
    let mut expected = failover_lines();
    expected.push(expect(
        "invalid configuration parameter name \"biha.",
        "the older release does not know all settings",
    ));
    expected.push(expect("WARNING:  node * has not checked the parameters", "it is down"));
    run(test_name!(), Cluster::builder().release(release), &expected, |cluster, figures| {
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
        go_back_and_forth(cluster, &oracle)?;
        let record = oracle.stop()?;
        figures.note("acknowledged", record.acks.len());
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

const LEVEL: &str = "SELECT level || ',' || when_unavailable FROM biha.durability()";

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

/// `bihactl` restarts all nodes with one command: first while the SQL objects are still those of the older
/// release, then with the new ones.
#[test]
fn one_command_upgrades_a_cluster_of_0_7_0() {
    let builder = Cluster::builder().nodes(2).referee().release(Release::require("0.7.0"));
    run(test_name!(), builder, &Kind::Voter.lines(), |cluster, figures| {
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient, ..Load::default() })?;
        for server in cluster.servers() {
            cluster.install_this_release(server.id)?;
        }
        cluster.bihactl = find_bihactl()?;
        bihactl(cluster, &["status", &format!("--wait={}", LONG_ENOUGH.as_secs())])?;
        let said = bihactl(cluster, &["doctor"])?;
        ensure!(said.matches("it runs biha 0.7.0").count() == 3, "{said}");
        ensure!(!said.contains("ALTER EXTENSION") && !said.contains("ERROR"), "{said}");
        rolling_restart(cluster)?;
        bihactl(cluster, &["status", &format!("--wait={}", LONG_ENOUGH.as_secs())])?;
        let said = bihactl(cluster, &["doctor"])?;
        ensure!(said.contains("ALTER EXTENSION biha UPDATE") && !said.contains("it runs biha"), "{said}");
        for node in cluster.nodes() {
            ensure!(has_loaded_current(node)?, "node {} does not have the new release", node.id);
        }
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let version =
            cluster.referee().biha_value("SELECT extversion FROM pg_extension WHERE extname = 'biha'")?;
        ensure!(version == env!("CARGO_PKG_VERSION"), "the referee has the objects of {version}");
        leader.biha("ALTER EXTENSION biha UPDATE")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        rolling_restart(cluster)?;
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
