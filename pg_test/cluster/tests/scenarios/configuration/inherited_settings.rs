//! Each way of making a node gives that node the leader's settings, wherever the leader has them.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::{add_command, write_magic};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, base_backup, expect_exit, failover_lines, shell};
use crate::repairs::replaced_data::reclone;

/// The settings that identify a node or its files.
const OF_THE_NODE: [&str; 11] = [
    "biha.host",
    "biha.id",
    "biha.port",
    "biha.replaced_data_bytes",
    "cluster_name",
    "config_file",
    "data_directory",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "port",
];
/// The settings that follow from the node's role.
const OF_THE_ROLE: [&str; 12] = [
    "biha.archive_behind",
    "biha.receiver_epoch",
    "biha.round_trips",
    "biha.synchronized_standby_slots",
    "default_transaction_read_only",
    "in_hot_standby",
    "primary_conninfo",
    "primary_slot_name",
    "restore_command",
    "synchronized_standby_slots",
    "transaction_read_only",
    "wal_retrieve_retry_interval",
];
/// A converted standby keeps its own files, and these settings have changed on the leader since the standby was copied.
const OF_A_CONVERTED_STANDBY: [&str; 6] = [
    "geqo_effort",
    "geqo_threshold",
    "join_collapse_limit",
    "maintenance_work_mem",
    "random_page_cost",
    "work_mem",
];

fn settings(node: &Node) -> Result<BTreeMap<String, String>> {
    let rows = node.query("SELECT name, coalesce(setting, '') FROM pg_settings")?;
    Ok(rows
        .into_iter()
        .map(|row| (row[0].clone().unwrap_or_default(), row[1].clone().unwrap_or_default()))
        .collect())
}

/// A new node applies the cluster parameters shortly after its start.
fn expect_leaders_settings(cluster: &Cluster, node: &Node, way: &str, intended: &[&str]) -> Result<()> {
    wait_until(&format!("the leader's settings after {way}"), LONG_ENOUGH / 4, || {
        let (leaders, own) = (settings(cluster.leader()?)?, settings(node)?);
        let mut differing = Vec::new();
        for name in leaders.keys().chain(own.keys()).filter(|name| leaders.get(*name) != own.get(*name)) {
            if ![&OF_THE_NODE[..], &OF_THE_ROLE, intended].concat().contains(&name.as_str()) {
                differing.push(format!("{name} is {:?} instead of {:?}", own.get(name), leaders.get(name)));
            }
        }
        ensure!(differing.is_empty(), "{differing:#?}");
        Ok(())
    })
}

fn add(cluster: &mut Cluster, node: Node, options: &[&str], intended: &[&str]) -> Result<()> {
    run_program(add_command(cluster, &node).args(options))?;
    let id = cluster.adopt(node)?.id;
    cluster.settle()?;
    expect_leaders_settings(cluster, cluster.node(id), &format!("add {options:?}"), intended)
}

#[test]
fn every_new_node_has_the_leaders_settings() {
    run(test_name!(), Cluster::builder().nodes(1).small_segments(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?.clone();
        shell(&leader, "echo 'geqo_effort = 6' >more.conf")?;
        leader.prepend(
            "postgresql.conf",
            "include 'more.conf'\ngeqo_threshold = 11\njoin_collapse_limit = 7\n",
        )?;
        leader.query("ALTER SYSTEM SET random_page_cost = 3")?;
        leader.restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?;
        cluster.add_node()?;
        let backup = cluster.directory.join("backup");
        run_program(&mut base_backup(&leader, &backup))?;
        cluster.node(2).set("temp_buffers", "16MB")?;
        cluster.node(2).set("recovery_prefetch", "off")?;

        // The follower and the backup now have outdated files.
        shell(&leader, "echo 'geqo_effort = 7' >more.conf")?;
        leader.edit("postgresql.conf", |text| {
            text.replace("geqo_threshold = 11", "maintenance_work_mem = 33MB")
                .replace("join_collapse_limit = 7", "join_collapse_limit = 6")
        })?;
        leader.append("postgresql.conf", "wal_keep_size = 900MB\n")?;
        for change in [
            "SET wal_level = logical",
            "SET max_replication_slots = 31",
            "SET work_mem = '5MB'",
            "RESET random_page_cost",
        ] {
            leader.query(&format!("ALTER SYSTEM {change}"))?;
        }
        expect_exit(
            cluster,
            &leader,
            &["settings", "set", "from_collapse_limit=5", "max_files_per_process=900"],
            0,
        )?;
        cluster.node(2).stop(StopMode::Fast)?;
        leader.restart(StopMode::Fast)?;
        cluster.node(2).start()?;
        let first = cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.set_leader(first, leader.id)?;
        leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        cluster.settle()?;
        write_magic(cluster)?;

        let from_backup = format!("--from-backup=cp -a {}/. %d", backup.display());
        for option in ["--from=2", "--from=1", &from_backup] {
            let node = cluster.next_node()?;
            add(cluster, node, &[option], &[])?;
        }
        reclone(cluster, cluster.node(3))?;
        expect_leaders_settings(cluster, cluster.node(3), "a re-clone", &[])?;

        let standby = cluster.next_node()?;
        run_program(standby.runner.command("cp").arg("-a").arg(&backup).arg(&standby.data))?;
        expect_exit(cluster, &standby, &["remove", "--force"], 0)?;
        let source = format!("host={} port={} user=postgres", leader.address.host, leader.address.port);
        standby.append(
            "postgresql.conf",
            &format!("port = {}\nprimary_conninfo = '{source}'\n", standby.address.port),
        )?;
        shell(&standby, "touch standby.signal")?;
        standby.start()?;
        standby.stop(StopMode::Fast)?;
        add(cluster, standby, &["--convert-standby"], &OF_A_CONVERTED_STANDBY)
    });
}
