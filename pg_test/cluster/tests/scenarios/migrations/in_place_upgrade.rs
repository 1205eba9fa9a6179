//! `bihactl upgrade`, from the installed PostgreSQL to the newest version.

pub mod commands;
mod faults;
mod logical;
mod losses;
mod power_failures;
mod tasks;

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::lost_writes;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{make_directory, pg_bindir, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use self::commands::{
    Commands, allow_earlier_release, change_nodes, expect_version, new_bindir, prove_upgraded,
};
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader};
use crate::documentation::manual;

const PAGE: &str = include_str!("../../../../../docs/operate/major-upgrade.md");

fn synchronous() -> Builder {
    Cluster::builder().network(Network::Namespaces).sync_standbys(1).small_segments()
}

/// Starts clients, whose table must exist before the leader is made ready for the upgrade.
fn start_clients(cluster: &Cluster) -> Result<Oracle> {
    let leader = make_leader(cluster, 1)?;
    let oracle = Oracle::start(
        cluster,
        Load { workers: 2, rate: Some(10), failover_retry: Duration::from_millis(100), ..Load::default() },
    )?;
    oracle.wait_acks(5, LONG_ENOUGH)?;
    allow_earlier_release(leader)?;
    Ok(oracle)
}

fn typed(cluster: &Cluster, node: &Node, command: &str) -> Result<String> {
    run_program(&mut manual::shell(cluster, node, command))
}

/// Gives each node a tablespace volume and a separate WAL directory, and restarts it with an option on its command line.
pub fn spread_files(cluster: &mut Cluster) -> Result<()> {
    let place = cluster.directory.join("space");
    make_directory(&place)?;
    change_nodes(cluster, |node| {
        make_directory(&node.data.with_extension("space"))?;
        node.runner.covers.push((node.data.with_extension("space"), place.clone()));
        node.stop(StopMode::Fast)
    })?;
    for node in cluster.nodes() {
        typed(cluster, node, "mv /data/pg/pg_wal /data/pg.wal && ln -s /data/pg.wal /data/pg/pg_wal")?;
        node.start_with_setting("work_mem=5MB")?;
    }
    cluster.settle()?.query(&format!("CREATE TABLESPACE space LOCATION '{}'", place.display())).map(drop)
}

/// Recovers a backup with PostgreSQL's defaults, and returns the rows of the table `marks`.
fn restore(cluster: &mut Cluster, name: &str, bindir: std::path::PathBuf) -> Result<String> {
    let node = Node { bindir, ..cluster.next_node()? };
    let (directory, port) = (cluster.directory.display(), node.address.port);
    fs::rename(cluster.directory.join(format!("{name}.backup")), &node.data)?;
    node.edit("postgresql.conf", |_| {
        format!(
            "port = {port}\nlisten_addresses = '*'\nunix_socket_directories = ''\nhot_standby = off\nrestore_command = 'cp {directory}/{name}/%f %p'\n"
        )
    })?;
    typed(cluster, &node, "rm -f /data/pg/standby.signal && touch /data/pg/recovery.signal")?;
    node.start()?;
    node.wait_answers(LONG_ENOUGH)?;
    let marks = node.value("SELECT string_agg(mark, ' ' ORDER BY mark DESC) FROM marks");
    node.stop(StopMode::Immediate).and(marks)
}

fn back_up(cluster: &Cluster, leader: &Node, name: &str) -> Result<()> {
    typed(
        cluster,
        leader,
        &format!("pg_basebackup -N -c fast -D {name}.backup -T $PWD/space=$PWD/{name}.space"),
    )?;
    leader.query(&format!("INSERT INTO marks VALUES ('{name}')")).map(drop)
}

#[test]
fn the_documented_commands_keep_data_settings_and_backups() {
    const SCHEMA: &str = "CREATE TABLE marks (mark text); CREATE UNLOGGED TABLE scratch (n int PRIMARY KEY); CREATE SEQUENCE counter START 42;
        CREATE TABLE far (n int PRIMARY KEY, body text) TABLESPACE space;
        INSERT INTO far SELECT n, repeat(md5(n::text), n) FROM generate_series(1, 1000) n;
        INSERT INTO scratch VALUES (7); ALTER ROLE ALL SET search_path = public, other; SELECT lo_from_bytea(7, 'large'), nextval('counter')";
    const CONTENTS: &str = "SELECT concat(md5(string_agg(body, '' ORDER BY n)), lo_get(7), current_setting('search_path'), current_setting('work_mem'), current_setting('lock_timeout')) FROM far";
    const CONFIG: &str = "SELECT jsonb_agg(c ORDER BY id) FROM biha.config() c";
    require(Need::LaterPostgres);
    require(Need::Mounts);
    run(
        test_name!(),
        synchronous().encrypted().setting("archive_mode", "on"),
        &fault_lines(),
        |cluster, figures| {
            spread_files(cluster)?;
            let (leader, directory) = (make_leader(cluster, 1)?, cluster.directory.display().to_string());
            typed(
                cluster,
                leader,
                "mkdir old new && createdb 'Odd = name' && bihactl settings set -D /data/pg lock_timeout=1h \
            archive_command=\"cp %p $PWD/old/%f\" restore_command=\"cp $PWD/old/%f %p\"",
            )?;
            leader.query(SCHEMA)?;
            leader.query("VACUUM far")?;
            leader.biha("SELECT biha.set_can_be_leader(3, false)")?;
            back_up(cluster, leader, "old")?;
            let oracle = start_clients(cluster)?;
            let (contents, config) = (leader.value(CONTENTS)?, leader.biha_value(CONFIG)?);
            let identity = |node: &Node| {
                let file = node.data.join(node.value("SELECT pg_relation_filepath('marks')")?);
                anyhow::Ok((fs::metadata(file)?.ino(), fs::read(node.data.join("pg_biha/node.crt"))?))
            };
            cluster.wait_caught_up(LONG_ENOUGH)?;
            let identities = cluster.nodes().iter().map(identity).collect::<Result<Vec<_>>>()?;

            let mut commands = Commands::default();
            for (id, command) in manual::commands(PAGE, "## Upgrading") {
                let command = command
                    .replace("/usr/lib/postgresql/18/bin", &new_bindir().to_string_lossy())
                    .replace("/archive/18", &format!("{directory}/new"));
                let node = cluster.node(id);
                if command.contains("--dry-run") {
                    ensure!(
                        typed(cluster, node, &command)?.contains("writes will pause for about") == (id == 1)
                    );
                    expect_version(cluster, false)?;
                } else if command.starts_with("bihactl upgrade") {
                    commands.spawn(
                        cluster,
                        node,
                        &mut manual::shell(cluster, node, &format!("exec {command}")),
                    )?;
                } else {
                    let said = std::mem::take(&mut commands).expect(0, "runs PostgreSQL")?.concat();
                    said.lines().filter(|line| line.ends_with(" s")).for_each(|line| figures.note("", line));
                    typed(cluster, node, &command)?;
                }
            }
            for (node, before) in cluster.nodes().iter().zip(identities) {
                ensure!(identity(node)? == before, "node {} was copied", node.id);
                ensure!(
                    node.value(CONTENTS)? == contents && node.biha_value(CONFIG)? == config,
                    "node {} has changed",
                    node.id
                );
                ensure!(
                    fs::read_dir(node.data.with_extension("space"))?.count() == 1
                        && node.data.join("pg_wal").is_symlink()
                );
            }
            ensure!(leader.value("TABLE scratch")? == "7", "the unlogged table has lost its row");
            ensure!(leader.value("INSERT INTO scratch VALUES (nextval('counter')) RETURNING n > 42")? == "t");
            Commands::everywhere(cluster, &[])?.expect(0, "unchanged")?;
            back_up(cluster, &Node { bindir: new_bindir(), ..leader.clone() }, "new")?;
            prove_upgraded(cluster, oracle)?;

            let last = cluster.leader()?.value(
                "INSERT INTO marks VALUES ('failover'); COMMIT; SELECT pg_walfile_name(pg_switch_wal())",
            )?;
            wait_for("the new archive", LONG_ENOUGH, || cluster.directory.join("new").join(&last).exists())?;
            ensure!(restore(cluster, "old", pg_bindir()?)? == "old");
            ensure!(restore(cluster, "new", new_bindir())? == "old new failover");
            Ok(())
        },
    );
}

#[test]
fn a_dry_run_names_the_obstacles() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder()
        .nodes(1)
        .setting("wal_level", "logical")
        .setting("archive_command", "true")
        .setting("db_user_namespace", "off");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (node, bindir) = (cluster.settle()?, new_bindir().display().to_string());
        let pid = node.postmaster().context("the server runs")?;
        node.query("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")?;
        node.query(
            "CREATE ROLE app; ALTER ROLE app SET session_preload_libraries = adminpack;
             CREATE EXTENSION old_snapshot; CREATE COLLATION aged (provider = icu, locale = 'de', version = '1.0');
             CREATE TABLE words (word text COLLATE aged PRIMARY KEY)",
        )?;
        let dry_run = |more: &[&str], code| {
            expect_exit(
                cluster,
                node,
                &[&["upgrade", "--dry-run", "--to-bindir", &bindir], more].concat(),
                code,
            )
        };
        let said = dry_run(&["--hold-back", "1"], 1)?;
        for named in [
            "slot \"feed\"",
            "$libdir/old_snapshot",
            "words_pkey",
            "adminpack",
            "db_user_namespace",
            "--archive-command",
            "cannot be held back",
        ] {
            ensure!(said.contains(named), "{named} is missing in: {said}");
        }
        node.edit("postgresql.conf", |text| text.replace("db_user_namespace = 'off'", ""))?;
        // pg_upgrade --check does not notice that this column no longer exists.
        node.query("SELECT pg_drop_replication_slot('feed'); DROP EXTENSION old_snapshot; DROP ROLE app; CREATE VIEW old AS SELECT buffers_backend FROM pg_stat_bgwriter")?;
        allow_earlier_release(node)?;
        let options = ["--accept-collation-changes", "--archive-command", ""];
        let said = dry_run(&options, 1)?;
        ensure!(said.contains("buffers_backend"), "{said}");
        node.expect_postmaster(pid)?;
        expect_version(cluster, false)?.query("DROP VIEW old")?;
        Commands::everywhere(cluster, &options)?.expect(0, "words_pkey")?;
        expect_version(cluster, true).map(drop)
    });
}

#[test]
fn a_known_difference_prevents_the_upgrade() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        lost_writes::damage(cluster, cluster.node(3))?;
        let (leader, bindir) = (cluster.leader()?, new_bindir().display().to_string());
        expect_exit(cluster, leader, &["verify", "--table", "invoice"], 1)?;
        let said = expect_exit(cluster, leader, &["upgrade", "--to-bindir", &bindir], 1)?;
        ensure!(said.contains("bihactl: node 3 has data that differs"), "{said}");
        expect_version(cluster, false).map(drop)
    });
}

/// Upgrades nodes 1 and 2, and writes a row with each version.
fn hold_back(cluster: &Cluster) -> Result<()> {
    let leader = make_leader(cluster, 1)?;
    leader.query("CREATE TABLE marks AS SELECT 'old' AS mark")?;
    allow_earlier_release(leader)?;
    Commands::everywhere(cluster, &["--hold-back", "3", "--archive-command", "true"])?
        .expect(0, "changed")?;
    leader.query("INSERT INTO marks VALUES ('new')")?;
    ensure!(cluster.node(3).start().is_err(), "the old version has started");
    expect_exit(cluster, cluster.node(3), &["off", "--yes"], 1).map(drop)
}

#[test]
fn a_held_back_node_joins_later() {
    require(Need::LaterPostgres);
    run(test_name!(), synchronous(), &fault_lines(), |cluster, _| {
        let oracle = start_clients(cluster)?;
        hold_back(cluster)?;
        expect_exit(cluster, cluster.node(1), &["switchover"], 0)?;
        cluster.node(2).biha("SELECT biha.rotate('password')")?;
        cluster.node(2).wait_biha_value(
            "the new password",
            "SELECT stage || waiting_for::text FROM biha.rotation()",
            "change_password{3}",
            LONG_ENOUGH,
        )?;
        let said = typed(cluster, cluster.node(3), "! bihactl status -D /data/pg")?;
        let hint = said.lines().find_map(|line| line.split_once("To upgrade it: ")).context("no hint")?;
        typed(cluster, cluster.node(3), hint.1)?;
        cluster.node(3).wait_value(
            "the new archive",
            "SELECT reset_val FROM pg_settings WHERE name = 'archive_command'",
            "true",
            LONG_ENOUGH,
        )?;
        expect_exit(
            cluster,
            cluster.node(1),
            &["upgrade", "--rollback", "--accept-loss", "--timeout", "5"],
            2,
        )?;
        prove_upgraded(cluster, oracle)
    });
}

#[test]
fn a_held_back_node_returns_only_after_the_others_are_disabled() {
    require(Need::LaterPostgres);
    run(test_name!(), synchronous(), &fault_lines(), |cluster, _| {
        hold_back(cluster)?;
        let added = Node { bindir: new_bindir(), ..cluster.next_node()? };
        run_program(provision::bihactl(cluster, "add", &added).args([
            "--mode",
            "referee",
            "--no-network-check",
        ]))?;
        let said = expect_exit(cluster, cluster.node(1), &["upgrade", "--rollback", "--accept-loss"], 1)?;
        ensure!(said.contains("node 4 was added"), "{said}");
        cluster.node(1).biha("SELECT biha.remove_node(4)")?;
        let survivor = cluster.node(3);
        expect_exit(cluster, survivor, &["upgrade", "--rollback"], 1)?;
        expect_exit(cluster, survivor, &["upgrade", "--rollback", "--accept-loss", "--timeout", "5"], 2)?;
        ensure!(survivor.start().is_err(), "both versions run");
        Commands::everywhere(cluster, &["--rollback", "--accept-loss"])?.expect(0, "changed")?;
        survivor.query("INSERT INTO marks VALUES ('again')")?;
        ensure!(survivor.value("SELECT string_agg(mark, ' ') FROM marks")? == "old again");
        for node in cluster.others(3) {
            ensure!(
                node.postmaster().is_none() && Node { bindir: new_bindir(), ..node.clone() }.start().is_err(),
                "both versions run"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "a benchmark"]
fn writes_pause_for_pg_upgrade_and_five_seconds() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder().sync_standbys(1).encrypted(), &fault_lines(), |cluster, figures| {
        let gigabytes: u64 = env::var("GIGABYTES").map_or(Ok(1), |text| text.parse())?;
        let leader = make_leader(cluster, 1)?;
        // Each row takes a page of its own, so that the files grow without much WAL.
        leader.query(
            "CREATE TABLE big (n int PRIMARY KEY, filler char(500) DEFAULT '') WITH (fillfactor = 10)",
        )?;
        for part in 0..gigabytes * 4 {
            leader.query(&format!("INSERT INTO big SELECT {part} * 32768 + generate_series(1, 32768)"))?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
        }
        figures.note("size", leader.value("SELECT pg_size_pretty(pg_relation_size('big'))")?);
        let (oracle, begin) = (start_clients(cluster)?, Instant::now());
        let said = Commands::everywhere(cluster, &["--json"])?.expect(0, "runs PostgreSQL")?;
        oracle.wait_acks(5, LONG_ENOUGH)?;
        let pause = oracle.stop()?.outage(begin);
        let report: serde_json::Value = serde_json::from_str(said[0].lines().last().unwrap_or_default())?;
        let alone =
            Duration::from_secs_f64(report["pg_upgrade_seconds"].as_f64().context("no time is reported")?);
        figures.time("pause", pause);
        figures.time("pg_upgrade", alone);
        ["forecast_seconds", "bundle_bytes"].into_iter().for_each(|name| figures.note(name, &report[name]));
        for node in cluster.nodes() {
            let last =
                node.value(&format!("SELECT length(filler) FROM big WHERE n = {}", gigabytes << 17))?;
            ensure!(last == "0", "node {} lacks the last segment", node.id);
        }
        ensure!(pause < alone + Duration::from_secs(5), "the pause is too long");
        Ok(())
    });
}
