//! A standby that is no member neither confirms commits nor blocks changes, although it has a member's name.

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::process;
use biha_cluster_tests::provision;
use biha_cluster_tests::scenario::run;
use rustix::process::Signal;

use crate::commits::lossless::{Pending, thaw, waiting_pid};
use crate::common::{LONG_ENOUGH, fault_lines};

#[test]
fn a_plain_copy_with_a_members_name_does_not_count() {
    run(test_name!(), Cluster::builder().sync_standbys(1), &fault_lines(), |cluster, _| {
        let copy = cluster.next_node()?;
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE t (n int)")?;
        provision::copy_as_standby(leader, &copy)?;
        copy.append("postgresql.auto.conf", "shared_preload_libraries = ''\ncluster_name = 'biha_node_2'\n")?;
        // Through a temporary slot it gets WAL that no member has yet.
        copy.append("postgresql.auto.conf", "primary_slot_name = ''\nwal_receiver_create_temp_slot = on\n")?;
        copy.start()?;
        let outside = "FROM pg_stat_replication WHERE usename = 'postgres' AND state = 'streaming'";
        let shown = format!("SELECT string_agg(application_name || ' ' || sync_state, ',') {outside}");
        leader.wait_value("the copy's stream", &shown, "biha_node_2 async", LONG_ENOUGH)?;
        // Each WAL sender reads the settings again, and the copy's sender has done so once it has sent later WAL.
        leader.set("work_mem", "5MB")?;
        leader.query("CREATE TABLE after_reload ()")?;
        copy.wait_value("the table", "SELECT to_regclass('after_reload') IS NOT NULL", "t", LONG_ENOUGH)?;
        ensure!(leader.value(&shown)? == "biha_node_2 async", "the copy counts after a reload");

        let senders = leader.freeze_walsenders()?;
        process::signal(leader.value(&format!("SELECT pid {outside}"))?.parse()?, Signal::CONT)?;
        let pending = Pending::start(leader, "", "INSERT INTO t VALUES (1)")?;
        waiting_pid(leader)?;
        copy.wait_value("the row on the copy", "SELECT count(*) FROM t", "1", LONG_ENOUGH)?;
        pending.expect_unanswered()?;
        thaw(&senders)?;
        pending.answer()?;

        leader.biha("SELECT biha.set_sync_standbys(2)")?;
        ensure!(leader.value("SHOW biha.sync_standbys")? == "2");
        copy.kill_all()
    });
}

#[test]
fn a_plain_copy_does_not_get_a_members_slot() {
    const REFUSAL: &str = "replication slot \"biha_node_2\" is reserved for node 2";
    let mut expected = fault_lines();
    expected.push(expect(REFUSAL, "the copy requests it"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let copy = cluster.next_node()?;
        let (leader, member) = (cluster.node(1), cluster.node(2));
        provision::copy_as_standby(leader, &copy)?;
        copy.append(
            "postgresql.auto.conf",
            "shared_preload_libraries = ''\nprimary_slot_name = 'biha_node_2'\n",
        )?;
        member.stop(StopMode::Fast)?;
        copy.start()?;
        copy.wait_log(0, REFUSAL, LONG_ENOUGH)?;
        member.start()?;
        cluster.settle()?;
        copy.kill_all()
    });
}
