//! Replaced data gives up its disk space to whatever needs it, unless it is evidence in a dispute, and nothing of it stays forever.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::http::{metric, with_http};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::lost_writes::lose;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};

use crate::common::{IN_PLACE, LONG_ENOUGH, expect_exit, fault_lines, make_leader, shell};
use crate::repairs::foreign_files::tablespace_elsewhere;
use crate::repairs::repair_source::fail_over;
use crate::repairs::replaced_data::{has_set, reclone};
use crate::verification::data_in_doubt::wait_standings;

const SET: &str = "0001-reclone";
/// The file system has about 100 MB. It holds two copies of the database, but not three.
const VOLUME_BYTES: u64 = 128 << 20;
const COPY: &str = "CREATE DATABASE staging TEMPLATE shop STRATEGY file_copy";

fn scenario(name: &str, builder: Builder, body: impl FnOnce(&Cluster, &Node) -> Result<()> + Send) {
    require(Need::Disk);
    let builder = builder
        .small_segments()
        .setting("allow_in_place_tablespaces", "on")
        .setting("biha.autowaltrim", "off");
    let more = vec![
        IN_PLACE,
        expect("the nodes hold different data", "a node is damaged"),
        expect("WARNING:  could not find out whether", "a node is away during the copy"),
        expect("disk space is low", "the volume is small"),
    ];
    run(name, builder, &[fault_lines(), more].concat(), |cluster, _| {
        let mount = cluster.add_small_volume(1, "small", VOLUME_BYTES)?;
        let link = format!("pg_tblspc/{}", tablespace_elsewhere(cluster)?);
        let (leader, node) = (make_leader(cluster, 2)?, cluster.node(1));
        node.stop(StopMode::Fast)?;
        shell(node, &format!("mv {link}/PG_* {0} && ln -sfn {0} {link}", mount.display()))?;
        node.start()?;
        cluster.settle()?;
        leader.query("CREATE DATABASE shop TABLESPACE elsewhere")?;
        client::query(&leader.address, "shop", &filler("t", 30), LONG_ENOUGH)?;
        leader.query("CHECKPOINT")?;
        cluster.settle()?;
        body(cluster, node)
    });
}

/// The mount of node 1's tablespace.
fn volume(cluster: &Cluster) -> PathBuf {
    cluster.directory.join("small1")
}

/// A table of this size in the tablespace, with little WAL.
fn filler(table: &str, megabytes: u32) -> String {
    format!(
        "CREATE TABLE {table} WITH (fillfactor = 10) TABLESPACE elsewhere AS SELECT repeat('x', 500) FROM generate_series(1, {megabytes} * 128)"
    )
}

fn wait_given_up(node: &Node, mark: u64, purpose: &str) -> Result<()> {
    node.wait_log(mark, &format!("{SET}\", because {purpose} needs the space"), LONG_ENOUGH)
}

#[test]
fn a_rewind_takes_the_space_only_if_it_needs_it() {
    scenario(test_name!(), Cluster::builder(), |cluster, node| {
        reclone(cluster, node)?;
        for (table, megabytes, stays) in [("small", 1, true), ("large", 40, false)] {
            make_leader(cluster, 1)?.query("DROP TABLE IF EXISTS only_here")?;
            let leader = fail_over(cluster, "SELECT")?;
            leader.query(&filler(table, megabytes))?;
            leader.query("CHECKPOINT")?;
            let mark = node.log_mark();
            node.start_unawaited()?;
            node.wait_log(mark, "verified this node's repair", LONG_ENOUGH)?;
            let log = node.log_since(mark)?;
            ensure!(!log.contains("re-cloning"), "the rewind has failed");
            ensure!(
                has_set(node, SET) == stays && log.contains("because the rewind needs the space") != stays,
                "{log}"
            );
        }
        Ok(())
    });
}

#[test]
fn the_replay_of_a_database_copy_takes_the_space() {
    scenario(test_name!(), Cluster::builder(), |cluster, node| {
        reclone(cluster, node)?;
        let mark = node.log_mark();
        cluster.settle()?.query(COPY)?;
        wait_given_up(node, mark, "the copy of a database")?;
        cluster.settle()?;
        ensure!(!volume(cluster).join("pgsql_tmp").exists(), "an empty directory is left");
        Ok(())
    });
}

#[test]
fn the_leaders_own_database_copy_takes_the_space() {
    scenario(test_name!(), Cluster::builder(), |cluster, node| {
        reclone(cluster, node)?;
        let mark = node.log_mark();
        make_leader(cluster, 1)?.query("CREATE ROLE owner; ALTER DATABASE shop OWNER TO owner")?;
        let session = client::Session::open(&node.address, "postgres", LONG_ENOUGH)?;
        session.query("SET ROLE owner")?;
        ensure!(
            session.query(COPY).is_err() && has_set(node, SET),
            "a refused statement has removed the data"
        );
        node.query(COPY)?;
        wait_given_up(node, mark, "the copy of a database")
    });
}

#[test]
fn the_data_stays_until_a_dispute_is_decided() {
    scenario(test_name!(), Cluster::builder().not_compared("node 1 is damaged"), |cluster, node| {
        reclone(cluster, node)?;
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE invoice AS SELECT false AS is_paid")?;
        lose(cluster, node, "invoice", "UPDATE invoice SET is_paid = true")?;
        cluster.settle()?;
        // Without a third copy, no majority decides.
        cluster.node(3).stop(StopMode::Fast)?;
        expect_exit(cluster, leader, &["verify"], 1)?;
        wait_standings(&[leader, node], r#"{"1":"disputed","2":"disputed"}"#)?;
        let refusal = leader.query(COPY).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("the copy of a database needs") && has_set(node, SET), "{refusal}");

        leader.biha("SELECT biha.declare_intact(2)")?;
        wait_standings(&[leader, node], r#"{"1":"differs"}"#)?;
        let mark = node.log_mark();
        leader.query(COPY)?;
        wait_given_up(node, mark, "the copy of a database")
    });
}

#[test]
fn a_reclone_does_not_begin_if_one_file_system_is_too_small() {
    scenario(test_name!(), Cluster::builder(), |cluster, node| {
        let leader = cluster.settle()?;
        leader.query(&filler("large", 25))?;
        cluster.settle()?;
        node.query("CHECKPOINT")?;
        leader.query("CHECKPOINT")?;
        let mark = node.log_mark();
        expect_exit(cluster, leader, &["reclone", "--id", "1", "--yes"], 0)?;
        node.wait_log(mark, &format!("are free in \"{}\"", volume(cluster).display()), LONG_ENOUGH)?;
        ensure!(!node.log_since(mark)?.contains("data.copying"), "the copy has begun");
        node.wait_value("the old data", "SELECT count(*) FROM large", "3200", LONG_ENOUGH)
    });
}

#[test]
fn the_size_is_shown_and_the_removal_of_biha_deletes_all_parts() {
    scenario(test_name!(), with_http().not_compared("node 1 has left"), |cluster, node| {
        ensure!(metric(node, "biha_replaced_data_bytes")? == 0.0);
        reclone(cluster, node)?;
        // The former database has more than 37 MB on the volume, and more than 20 MB beside the data directory.
        let bytes = wait_until("the size", LONG_ENOUGH, || {
            let bytes = metric(node, "biha_replaced_data_bytes")?;
            ensure!(bytes > 57e6, "{bytes} bytes");
            Ok(bytes)
        })?;
        let leader = cluster.settle()?;
        let status: serde_json::Value =
            serde_json::from_str(&expect_exit(cluster, leader, &["status", "--json"], 0)?)?;
        let sizes = [0, 1].map(|index| status["nodes"][index]["replaced_data_bytes"].as_f64());
        ensure!(sizes == [Some(bytes), Some(0.0)], "{status}");
        ensure!(expect_exit(cluster, leader, &["status"], 0)?.contains("MB of replaced data"));

        expect_exit(cluster, leader, &["remove", "--id", "1"], 0)?;
        node.stop(StopMode::Fast)?;
        expect_exit(cluster, node, &["remove", "--force"], 0)?;
        let left = [
            volume(cluster).join("pgsql_tmp"),
            node.data.join("pg_biha.removed/pg_biha/pgsql_tmp").join(SET),
        ];
        ensure!(left[1].parent().is_some_and(|kept| kept.exists()) && !left.iter().any(|path| path.exists()));
        Ok(())
    });
}

#[test]
fn the_part_of_a_deleted_set_on_another_mount_expires() {
    scenario(test_name!(), Cluster::builder(), |cluster, node| {
        reclone(cluster, node)?;
        // The removal of biha keeps a set in this place during a doubt.
        let aside = "pg_biha.removed/pg_biha/pgsql_tmp";
        shell(node, &format!("mkdir -p {aside} && mv pg_biha/pgsql_tmp/{SET} {aside}"))?;
        let part = volume(cluster).join("pgsql_tmp");
        shell(node, &format!("mkdir {}/biha.replaced-0", part.display()))?;
        node.set("biha.keep_replaced_data", "0")?;
        node.restart(StopMode::Fast)?;
        node.wait_log(0, "biha.replaced-0\", because it is older", LONG_ENOUGH)?;
        node.stop(StopMode::Fast)?;
        ensure!(part.exists(), "the part of a kept set was removed");

        fs::remove_dir_all(node.data.join("pg_biha.removed"))?;
        node.start()?;
        wait_for("the removal", LONG_ENOUGH, || !part.exists())
    });
}
