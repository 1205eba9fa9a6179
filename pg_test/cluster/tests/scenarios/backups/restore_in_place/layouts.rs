//! A restore in place works with tablespaces, referees, sites and delayed replicas, and fills no disk.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::run::{both_streams, make_directory, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::wait_for;
use biha_cluster_tests::{process, provision};
use biha_io::replaced;
use rustix::process::Signal;

use super::{DISCARDED, Mistake, RESTORED, ROWS, expect_failover, expect_rows, expect_status, restore_lines};
use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archiving, back_up};
use crate::common::{LONG_ENOUGH, expect_exit, make_leader, wait_received};
use crate::documentation::manual::{self, recipe};
use crate::documentation::recipes::delay_third_node;
use crate::membership::sites::place;
use crate::migrations::in_place_upgrade::spread_files;

fn undo_as_printed(cluster: &Cluster, leader: &Node, said: &str) -> Result<()> {
    let (_, rest) = said.split_once("To undo the restore: ").context("no command for the undo")?;
    let command = format!("{} --yes", rest.lines().next().unwrap_or_default());
    let ended = output(&mut manual::shell(cluster, leader, &command))?;
    ensure!(ended.status.success(), "{command}: {}", both_streams(&ended));
    Ok(())
}

/// A backup server that streams its WAL deletes the last file of the discarded history at its reset.
#[test]
fn the_printed_undo_needs_neither_the_archive_nor_a_backup() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.settle()?;
        let point = PausePoint::arm(leader, "restore_installed")?;
        let command = mistake.start(cluster, leader)?;
        let bihactl = point.reached()?;
        // Damaged data of a later repair must not hide the data that the restore has replaced.
        let damaged = leader.data.join(replaced::DIRECTORY).join("0002-reclone");
        make_directory(&damaged)?;
        process::signal(bihactl, Signal::CONT)?;
        let said = expect_status(cluster, command, 0)?;
        fs::remove_dir(damaged)?;
        expect_rows(cluster, RESTORED)?;
        fs::remove_dir_all(cluster.directory.join("backup"))?;
        for file in fs::read_dir(archive.path())? {
            let path = file?.path();
            if path.extension().is_none() {
                fs::remove_file(path)?;
            }
        }
        undo_as_printed(cluster, leader, &said)?;
        expect_failover(cluster, DISCARDED)
    });
}

/// Each node has its own volume at the tablespace's path, and its WAL in another directory.
#[test]
fn tablespaces_and_a_separate_wal_directory_stay_in_their_places() {
    require(Need::Mounts);
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        spread_files(cluster)?;
        let (leader, directory) = (cluster.settle()?, cluster.directory.display());
        leader.query("CREATE TABLE t TABLESPACE space AS SELECT 1 AS n")?;
        run_program(&mut manual::shell(
            cluster,
            leader,
            "pg_basebackup -U postgres -N -c fast -D backup -T $PWD/space=$PWD/backup.space",
        ))?;
        let from_backup = format!(
            "cp -a {directory}/backup/. %d && cp -a {directory}/backup.space %d.space && ln -sfn %d.space %d/pg_tblspc/*"
        );
        let mistake = Mistake::after_backup(leader, from_backup)?;
        let said = mistake.restore(cluster, leader, &["--yes"], 0)?;
        expect_rows(cluster, RESTORED)?;
        undo_as_printed(cluster, leader, &said)?;
        let places = "readlink /data/pg/pg_wal /data/pg/pg_tblspc/*; ls -d space/*restore /data/pg/pg_wal/*restore 2>/dev/null; true";
        let found = run_program(&mut manual::shell(cluster, leader, places))?;
        ensure!(found.trim() == format!("{}.wal\n{directory}/space", leader.data.display()), "{found}");
        expect_failover(cluster, DISCARDED)
    });
}

#[test]
fn a_referee_with_wal_follows_the_restored_history() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archiving(&archive, Cluster::builder().nodes(2).referee_with_wal());
    run(test_name!(), builder, &restore_lines(), |cluster, _| {
        cluster.settle()?.biha("SELECT biha.set_durability('node')")?;
        let mistake = Mistake::make(cluster)?;
        mistake.restore(cluster, cluster.settle()?, &["--yes"], 0)?;
        expect_failover(cluster, RESTORED)
    });
}

#[test]
fn two_sites_and_a_referee_go_back_together() {
    let archive = Archive::make().expect("the archive's directory");
    run(
        test_name!(),
        archiving(&archive, Cluster::builder().nodes(4).referee()),
        &restore_lines(),
        |cluster, _| {
            let leader = make_leader(cluster, 1)?;
            place(cluster, &["north", "north", "south", "south", "west"])?;
            leader.biha("SELECT biha.set_sync_sites(1)")?;
            let mistake = Mistake::make(cluster)?;
            mistake.restore(cluster, leader, &["--yes"], 0)?;
            expect_failover(cluster, RESTORED)
        },
    );
}

/// The cluster has neither a backup nor an archive.
#[test]
fn a_delayed_replica_takes_the_place_of_the_backup() {
    run(test_name!(), Cluster::builder().small_segments(), &restore_lines(), |cluster, _| {
        let [leader, delayed] = [1, 3].map(|id| cluster.node(id));
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        delay_third_node(cluster)?;
        let mistake = Mistake::after_backup(leader, String::new())?;
        wait_received(delayed, leader)?;
        let script = recipe("in-place-from-replica")
            .script()
            .replace(
                "-h db3",
                &format!("-U postgres -h {} -p {}", delayed.address.host, delayed.address.port),
            )
            .replace("2026-12-23 23:06:14+00", &mistake.time);
        let with_mistake = script.replace(&mistake.time, "yesterday noonish");
        let dry_run = output(&mut manual::shell(cluster, leader, &format!("{with_mistake} --dry-run")))?;
        ensure!(dry_run.status.code() == Some(1), "{}", both_streams(&dry_run));

        delayed.query("SELECT pg_wal_replay_pause()")?;
        let log = cluster.directory.join("restore.out");
        let mut restore =
            Running::start(&mut manual::shell(cluster, leader, &format!("{script} --yes")), &log)?;
        wait_for("the report of the pause", LONG_ENOUGH, || {
            fs::read_to_string(&log).is_ok_and(|said| said.contains("node 3 is paused"))
        })?;
        delayed.query("SELECT pg_wal_replay_resume()")?;
        ensure!(restore.0.wait()?.success(), "{}", fs::read_to_string(&log)?);
        for node in [leader, cluster.node(2)] {
            node.wait_value("the restored rows", ROWS, RESTORED, LONG_ENOUGH)?;
        }
        ensure!(delayed.value(ROWS)? == "1", "the replica has lost its delay");
        delayed.set("recovery_min_apply_delay", "0")?;
        expect_rows(cluster, RESTORED).map(drop)
    });
}

/// The backup's command writes more than the present database has.
#[test]
fn a_copy_that_would_fill_the_leaders_disk_is_deleted() {
    require(Need::Disk);
    let archive = Archive::make().expect("the archive's directory");
    run(
        test_name!(),
        archiving(&archive, Cluster::builder().nodes(1).disks()),
        &restore_lines(),
        |cluster, _| {
            let mistake = Mistake::make(cluster)?;
            let leader = cluster.settle()?;
            let endless = "i=0; while fallocate -l 16M %d/$i; do i=$((i + 1)); sleep 0.02; done".to_owned();
            let said = Mistake { from_backup: endless, time: mistake.time.clone() }.restore(
                cluster,
                leader,
                &["--yes"],
                1,
            )?;
            ensure!(said.contains("would fill the file system"), "{said}");
            ensure!(!leader.data.join("pg_biha/pgsql_tmp.restore").exists(), "the copy stays");

            let fill =
                "fallocate -l $(($(df --output=avail -B1 /data/pg | tail -1) - 40000000)) /data/pg/filler";
            run_program(&mut manual::shell(cluster, leader, fill))?;
            let said = mistake.restore(cluster, leader, &["--yes"], 1)?;
            ensure!(said.contains("for a second copy"), "{said}");
            expect_rows(cluster, DISCARDED).map(drop)
        },
    );
}

/// The backup has no biha_db, no roles of biha, and another timeline.
#[test]
fn a_cluster_goes_back_to_before_its_conversion() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(0)), &restore_lines(), |cluster, _| {
        let node = cluster.next_node()?;
        provision::plain_primary(cluster, &node)?;
        node.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let backup = back_up(cluster, &node, "backup")?;
        let mistake = Mistake::after_backup(&node, format!("cp -a {}/. %d", backup.display()))?;
        node.stop(StopMode::Fast)?;
        let mut convert = provision::bihactl(cluster, "init", &node);
        run_program(convert.args(["--convert", "-U", "postgres", "--start", "--log"]).arg(&node.log))?;
        cluster.adopt(node.clone())?;
        mistake.restore(cluster, &node, &["--yes"], 0)?;
        ensure!(node.value(ROWS)? == RESTORED, "the rows are {}", node.value(ROWS)?);
        expect_exit(cluster, &node, &["status", "--wait"], 0).map(drop)
    });
}

/// `GIGABYTES` is the size of the database, and `DURABILITY` its level. `BIHA_TEST_DIR` must have room for six copies.
#[test]
#[ignore = "measures the pause; see docs/reference/benchmarks.md"]
fn writes_pause_for_at_most_five_seconds_whatever_the_size() {
    let variable = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let (gigabytes, level) = (variable("GIGABYTES", "1"), variable("DURABILITY", "async"));
    let archive = Archive::make().expect("the archive's directory");
    let builder = Cluster::builder().encrypted().setting("restore_command", &archive.restore_command());
    let builder = archive.that_takes_all(builder).not_compared("each follower has verified its repair");
    run(test_name!(), builder, &restore_lines(), |cluster, figures| {
        let leader = cluster.settle()?;
        for part in 0..gigabytes.parse::<u32>()? * 8 {
            leader.query(&format!(
                "CREATE TABLE filler{part} WITH (fillfactor = 10) AS SELECT n, repeat('x', 700) FROM generate_series(1, 16384) n"
            ))?;
        }
        cluster.settle()?.biha(&format!("SELECT biha.set_durability('{level}')"))?;
        // The table must exist at each target, and be empty, because each application begins with the same keys.
        Oracle::start(cluster, Load::default())?.stop()?;
        leader.query("TRUNCATE oracle")?;
        make_directory(&cluster.directory.join("backup"))?;
        let mut mistake = Mistake::make(cluster)?;
        for _ in 0..variable("ROUNDS", "3").parse()? {
            cluster.settle()?;
            let (application, began) = (Oracle::start(cluster, Load::default())?, Instant::now());
            mistake.restore(cluster, leader, &["--yes"], 0)?;
            application.wait_acks(3, LONG_ENOUGH)?;
            let pause = application.stop()?.outage(began);
            figures.time("pause", pause);
            ensure!(level != "async" || pause.as_secs() < 5, "writes have paused for {pause:?}");
            expect_rows(cluster, RESTORED)?.query("DELETE FROM t WHERE n = 2; TRUNCATE oracle")?;
            mistake = Mistake::after_backup(leader, mistake.from_backup)?;
        }
        Ok(())
    });
}

/// The restore removes the tablespace's link, and its replaced data has the tablespace in pg_tblspc itself.
#[test]
fn the_printed_undo_brings_a_later_tablespace_and_needs_no_further_option() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archiving(&archive, Cluster::builder().nodes(1).setting("wal_level", "logical"));
    let mut expected = restore_lines();
    expected.push(expect("WARNING:  *subscri", "the subscription is not connected"));
    run(test_name!(), builder, &expected, |cluster, _| {
        let leader = cluster.settle()?;
        let [earlier, later] = ["earlier", "later"].map(|name| cluster.directory.join(name));
        let create = |name: &str, location: &Path| {
            make_directory(location)?;
            leader.query(&format!("CREATE TABLESPACE {name} LOCATION '{}'", location.display()))?;
            leader.query(&format!("CREATE TABLE in_{name} TABLESPACE {name} AS SELECT 1 AS n"))
        };
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let backup = back_up(cluster, leader, "backup")?;
        create("earlier", &earlier)?;
        leader.query(
            "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p WITH (connect = false, slot_name = NONE)",
        )?;
        let mistake = Mistake::after_backup(leader, format!("cp -a {}/. %d", backup.display()))?;
        create("later", &later)?;
        leader.query("SELECT pg_create_logical_replication_slot('consumer', 'pgoutput')")?;

        let said = mistake.restore(
            cluster,
            leader,
            &["--yes", "--accept=slot:consumer", "--accept=subscription:s"],
            0,
        )?;
        expect_rows(cluster, RESTORED)?;
        undo_as_printed(cluster, leader, &said)?;
        expect_rows(cluster, DISCARDED)?.query("TABLE in_earlier UNION ALL TABLE in_later")?;
        let locations = "SELECT string_agg(pg_tablespace_location(oid), ' ' ORDER BY spcname) FROM pg_tablespace WHERE spcname !~ '^pg_'";
        let found = leader.value(locations)?;
        ensure!(found == format!("{} {}", earlier.display(), later.display()), "{found}");
        Ok(())
    });
}
