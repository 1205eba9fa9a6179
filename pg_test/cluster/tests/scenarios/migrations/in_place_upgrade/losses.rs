//! An upgrade loses nothing that the operator has not accepted by name.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::plain_primary;
use biha_cluster_tests::run::pg_major;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use biha_health::Code;

use super::commands::{Commands, allow_earlier_release, expect_version};
use super::faults::expect_rollback;
use super::{PAGE, typed};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader, wait_severity};
use crate::documentation::manual;
use crate::security::secrets_in_commands::{MARKER, expect_no_marker};

fn expect_named(said: &[String], names: &[&str]) -> Result<()> {
    let missing = names.iter().find(|name| !said[0].contains(**name));
    missing.map_or(Ok(()), |name| anyhow::bail!("{name} is missing in: {}", said[0]))
}

/// Changes the files of node 2 while that node is stopped.
fn change_follower(cluster: &Cluster, change: impl FnOnce(&Node) -> Result<()>) -> Result<()> {
    let follower = cluster.node(2);
    cluster.node(1).query("CHECKPOINT")?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    follower.stop(StopMode::Fast)?;
    change(follower)?;
    follower.start()?;
    cluster.settle()?;
    make_leader(cluster, 1).map(drop)
}

#[test]
fn each_host_proves_its_own_files_and_slots() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder().nodes(2).small_segments().setting("wal_log_hints", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (leader, follower) = (make_leader(cluster, 1)?, cluster.node(2));
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 1000) AS n; CREATE ROLE app")?;
        leader.query("VACUUM (FREEZE, ANALYZE) t")?;
        let file = follower.data.join(leader.value("SELECT pg_relation_filepath('t')")?);
        allow_earlier_release(leader)?;

        change_follower(cluster, |node| {
            typed(cluster, node, "pg_checksums -N --disable /data/pg").map(drop)
        })?;
        follower.query("SELECT pg_create_physical_replication_slot('local', true)")?;
        let said = Commands::everywhere(cluster, &[])?.expect(1, "is 1 on node 1, but 0 on node 2")?;
        expect_named(&said, &["--accept slot:local"])?;
        ensure!(!said[0].contains("writes pause from now on"), "{}", said[0]);

        let accepted = ["--accept", "slot:local"];
        change_follower(cluster, |node| {
            typed(cluster, node, "pg_checksums -N --enable /data/pg")?;
            Ok(OpenOptions::new().write(true).open(&file)?.write_all_at(b"damage", 8000)?)
        })?;
        Commands::everywhere(cluster, &accepted)?.expect(1, "cannot read this node's tables")?;
        expect_version(cluster, false)?;
        make_leader(cluster, 1)?.query("TRUNCATE t; INSERT INTO t VALUES (7)")?;
        allow_earlier_release(leader)?;

        let said = Commands::everywhere(cluster, &accepted)?.expect(0, "runs PostgreSQL")?;
        expect_named(&said, &["create replication slot \"local\" again"])?;
        expect_version(cluster, true)?;
        ensure!(follower.value("TABLE t")? == "7");
        Ok(())
    });
}

#[test]
fn what_appears_after_the_checks_rolls_back() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder().nodes(1).small_segments(), &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        allow_earlier_release(node)?;
        expect_rollback(cluster, 1, "surveyed", "--accept slot:late", |_| {
            node.query("SELECT pg_create_physical_replication_slot('late')").map(drop)
        })?;
        node.query("SELECT pg_drop_replication_slot('late')")?;
        node.query("CREATE ROLE app; ALTER ROLE app SET work_mem = '5MB'")?;
        expect_rollback(cluster, 1, "surveyed", "subscription:postgres/late has appeared", |_| {
            node.query("ALTER ROLE app SET work_mem = '6MB'")?;
            node.query("CREATE SUBSCRIPTION late CONNECTION '' PUBLICATION p WITH (connect = false)")
                .map(drop)
        })?;
        let said = fs::read_to_string(cluster.directory.join("upgrade1.out"))?;
        expect_named(&[said], &["setting:all/app/work_mem has another value"])
    });
}

#[test]
fn origins_timestamps_and_open_problems_need_an_acceptance() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder().nodes(1).small_segments().setting("track_commit_timestamp", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        node.set("max_slot_wal_keep_size", "1MB")?;
        node.set("wal_keep_size", "0")?;
        node.query(
            "SELECT pg_replication_origin_create('etl'), pg_create_physical_replication_slot('idle', true)",
        )?;
        wait_severity(node, Code::SlotDestroyed, "warning", || {
            node.query("SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal(); CHECKPOINT").map(drop)
        })?;
        node.query("SELECT pg_drop_replication_slot('idle')")?;
        // A dump writes this list with other quotes and spaces, which is no difference.
        node.query("CREATE ROLE app; SELECT set_config('search_path', '$user,\"public\"', true); ALTER ROLE app SET search_path FROM CURRENT")?;
        allow_earlier_release(node)?;

        let names = ["origin:etl", "commits:timestamps", "problem:slot_destroyed"];
        let said = Commands::everywhere(cluster, &[])?.expect(1, "To upgrade anyway")?;
        names.iter().try_for_each(|name| expect_named(&said, &[&format!("--accept {name}")]))?;
        // The footprint of a repair would restrict the node again at each start.
        fs::write(node.data.join("pg_biha/unverified.json"), "")?;
        let accepted = names.map(|name| ["--accept", name]).concat();
        let said = Commands::everywhere(cluster, &accepted)?.expect(0, "runs PostgreSQL")?;
        expect_named(&said, &["origin \"etl\"", "slot_destroyed"])?;
        let path = expect_version(cluster, true)?
            .value("SELECT rolconfig[1] FROM pg_roles WHERE rolname = 'app'")?;
        ensure!(node.biha_value("SELECT state FROM biha.repair_verification()")? == "not needed");
        ensure!(path == "search_path=\"$user\", public", "{path}");
        Ok(())
    });
}

#[test]
fn the_new_archive_is_tried_and_the_old_one_is_recognized() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder().nodes(1).small_segments().setting("archive_mode", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (node, directory) = (cluster.settle()?, cluster.directory.display());
        typed(
            cluster,
            node,
            "mkdir old new other && ln -s old link && bihactl settings set -D /data/pg archive_command=\"cp %p $PWD/old/%f\"",
        )?;
        Commands::everywhere(cluster, &["--archive-command", &format!("cp %p {directory}/new/%f")])?
            .expect(1, "--accept archive:unknown")?;
        typed(cluster, node, "bihactl settings set -D /data/pg restore_command=\"cp $PWD/old/%f %p\"")?;
        let last = node.value("CREATE TABLE t (); COMMIT; SELECT pg_walfile_name(pg_switch_wal())")?;
        node.wait_value(
            "the archive",
            &format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver"),
            "t",
            LONG_ENOUGH,
        )?;
        for (store, fetch, cause, name) in [
            ("link", "link", "already finds", "--accept archive:shared"),
            ("missing", "missing", "No such file", "--accept archive:untested"),
            ("new", "other", "does not return", "--accept archive:untested"),
            ("link", "new", "the old restore_command finds", "--accept archive:shared"),
        ] {
            let mut old = fs::read_dir(cluster.directory.join("old"))?.flatten();
            ensure!(
                old.all(|file| file.path().extension().is_none_or(|end| end != "backup")),
                "the trial has used the old archive"
            );
            let (store, fetch) = (
                format!("KEY={MARKER} LC_ALL=C cp %p {directory}/{store}/%f"),
                format!("KEY={MARKER} cp {directory}/{fetch}/%f %p"),
            );
            let options = ["--archive-command", &store, "--restore-command", &fetch];
            let said = Commands::everywhere(cluster, &options)?.expect(1, cause)?;
            expect_named(&said, &[name])?;
            expect_no_marker("the upgrade", &said.concat())?;
        }
        expect_version(cluster, false).map(drop)
    });
}

fn in_shop(node: &Node, sql: &str) -> Result<client::Rows> {
    client::query(&node.address, "shop", sql, LONG_ENOUGH)
}

/// Waits until the table has each number from 1 to `count` exactly once.
fn wait_rows(node: &Node, table: &str, count: u32) -> Result<()> {
    let query = format!("SELECT count(*) || ' ' || count(DISTINCT n) FROM {table}");
    wait_until(&format!("the rows of {table}"), LONG_ENOUGH, || {
        let found = client::single(in_shop(node, &query)?)?;
        ensure!(found == format!("{count} {count}"), "{found}");
        Ok(())
    })
}

/// The commands of a procedure in the manual, before and after the upgrade.
fn procedure(heading: &str, first_after: &str) -> Result<(Vec<String>, Vec<String>)> {
    let mut before = Vec::from_iter(manual::commands(PAGE, heading).into_iter().map(|(_, command)| command));
    let after =
        before.split_off(before.iter().position(|line| line.contains(first_after)).context("no such step")?);
    Ok((before, after))
}

#[test]
fn the_documented_procedures_replicate_every_row_once() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder().nodes(1).small_segments().setting("wal_level", "logical");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let other = cluster.next_node()?;
        plain_primary(cluster, &other)?;
        other.append("postgresql.conf", "wal_level = logical\nwal_retrieve_retry_interval = 200ms\n")?;
        other.restart(StopMode::Fast)?;
        let node = cluster.settle()?;
        node.prepend("pg_hba.conf", "local shop app trust\n")?;
        node.query("SELECT pg_reload_conf()")?;
        let address =
            |node: &Node| format!("host={} port={} user=postgres", node.address.host, node.address.port);
        for server in [node, &other] {
            server.query("CREATE DATABASE shop TEMPLATE template0 ENCODING UTF8 LOCALE 'C.UTF-8' LOCALE_PROVIDER icu ICU_LOCALE 'en-US'")?;
            in_shop(
                server,
                "CREATE TABLE orders (n int); CREATE TABLE feed (n int);
                CREATE PUBLICATION orders FOR TABLE orders; CREATE PUBLICATION feed FOR TABLE feed",
            )?;
        }
        in_shop(node, "CREATE ROLE app LOGIN; GRANT INSERT ON feed TO app; CREATE TABLE words (body text); INSERT INTO words VALUES ('ΟΔΟΣ');
            CREATE INDEX words_index ON words USING gin (to_tsvector('simple', body))")?;
        for (server, source, name) in [(node, &other, "orders"), (&other, node, "feed")] {
            in_shop(source, &format!("INSERT INTO {name} VALUES (1)"))?;
            in_shop(
                server,
                &format!(
                    "CREATE SUBSCRIPTION {name} CONNECTION '{} dbname=shop' PUBLICATION {name}",
                    address(source)
                ),
            )?;
            wait_rows(server, name, 1)?;
            in_shop(source, &format!("INSERT INTO {name} VALUES (2)"))?;
            wait_rows(server, name, 2)?;
        }
        let publish = |n: u32| in_shop(&other, &format!("INSERT INTO orders VALUES ({n})"));
        let write =
            |n: u32| typed(cluster, node, &format!("psql -U app -d shop -c 'INSERT INTO feed VALUES ({n})'"));
        let type_all = |commands: &[String]| {
            commands.iter().try_for_each(|line| {
                typed(cluster, node, &line.replace("host=publisher", &address(&other))).map(drop)
            })
        };
        let (unsubscribe, subscribe) = procedure("## Subscriptions", "CREATE SUBSCRIPTION")?;
        let (mut lock_out, admit) = procedure("## Logical slots", "pg_create_logical_replication_slot")?;
        let drop_slot = lock_out.split_off(lock_out.len() - 1);

        // Without the remote position, the publisher would send this row again.
        publish(3)?;
        wait_rows(node, "orders", 3)?;
        type_all(&unsubscribe[..1])?;
        publish(4)?;
        let said = Commands::everywhere(cluster, &[])?.expect(1, "--accept indexes:shop")?;
        if pg_major()? < 17 {
            expect_named(&said, &["subscription \"orders\" would lose", "writes must stop"])?;
        }
        expect_named(&said, &["words_index"])?;
        type_all(&unsubscribe[1..])?;
        write(3)?;
        type_all(&lock_out)?;
        in_shop(&other, "ALTER SUBSCRIPTION feed DISABLE")?;
        node.wait_value(
            "the consumer's end",
            "SELECT active FROM pg_replication_slots WHERE slot_name = 'feed'",
            "f",
            LONG_ENOUGH,
        )?;
        type_all(&drop_slot)?;
        ensure!(write(4).is_err(), "a row is written without a slot");

        allow_earlier_release(node)?;
        // The two installations may have different versions of ICU.
        let options = ["--accept", "indexes:shop", "--accept-collation-changes"];
        Commands::everywhere(cluster, &options)?.expect(0, "REINDEX INDEX: public.words_index")?;
        ensure!(write(4).is_err(), "a row is written without a slot");
        publish(5)?;
        type_all(&admit)?;
        write(4)?;
        in_shop(&other, "ALTER SUBSCRIPTION feed ENABLE")?;
        type_all(&subscribe)?;
        publish(6)?;
        wait_rows(node, "orders", 6)?;
        wait_rows(&other, "feed", 4)?;
        other.stop(StopMode::Immediate)
    });
}
