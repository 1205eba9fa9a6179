//! A follower that was away until the leader had removed WAL that it needs reports that, and can be made anew with
//! `bihactl add` under its own number. Where an archive has that WAL, the follower comes back by itself.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::StopMode;
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{base_directory, make_directory};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_until};

use crate::common::{LONG_ENOUGH, keeps_little_wal, left_behind, left_behind_lines};
use crate::verification::verified_repairs::inject;

#[test]
fn a_follower_whose_wal_is_removed_says_so() {
    run(
        test_name!(),
        keeps_little_wal().setting("biha.autoreclone", "off"),
        &left_behind_lines(),
        |cluster, figures| {
            let away = left_behind(cluster)?;
            let leader = cluster.leader()?;
            away.start()?;
            away.wait_state(&["NODE_ERROR"], LONG_ENOUGH)?;
            let kind = away.biha_value("SELECT type FROM biha.error_details()")?;
            ensure!(kind == "WAL_REMOVED", "the error is {kind}");
            figures.note("hint", away.biha_value("SELECT what_to_do FROM biha.error_details()")?);
            leader.biha_value(&format!("SELECT biha.remove_node({})", away.id))?;
            away.kill_all()?;
            fs::remove_dir_all(&away.data)?;
            provision::add(cluster, away)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            cluster.wait_caught_up(LONG_ENOUGH)
        },
    );
}

/// By default PostgreSQL limits no slot, and biha only those of the members.
#[test]
fn an_absent_member_loses_its_wal_and_a_consumer_does_not() {
    let builder = Cluster::builder().small_segments().setting("wal_keep_size", "0");
    run(test_name!(), builder, &left_behind_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        leader.biha_value("SELECT biha.set_no_wal_on_follower(1000)")?;
        ensure!(leader.value("SHOW max_slot_wal_keep_size")? == "-1", "all slots are limited");
        leader.query("SELECT pg_create_physical_replication_slot('consumer', true)")?;
        let away = cluster.others(leader.id)[0];
        away.stop(StopMode::Fast)?;
        let file = leader.value("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")?;
        let limits: Vec<_> = cluster
            .others(away.id)
            .into_iter()
            .map(|node| inject(node, "little-member-wal"))
            .collect::<Result<_>>()?;
        let write =
            || leader.query("SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal(); CHECKPOINT");
        let is_released = format!(
            "SELECT pg_walfile_name(restart_lsn) > '{file}' FROM pg_replication_slots WHERE slot_name = 'biha_node_{}'",
            away.id
        );
        wait_until("the member's slot to advance", LONG_ENOUGH, || {
            write()?;
            ensure!(leader.value(&is_released)? == "t", "it keeps the WAL");
            Ok(())
        })?;
        write()?;
        let path = leader.data.join("pg_wal").join(&file);
        ensure!(path.exists(), "the consumer has lost its WAL");

        leader.query("SELECT pg_drop_replication_slot('consumer')")?;
        wait_until("the removal of the WAL", LONG_ENOUGH, || {
            write()?;
            ensure!(!path.exists(), "it is still there");
            Ok(())
        })?;
        limits.iter().try_for_each(fs::remove_file)?;
        let mark = away.log_mark();
        away.start_unawaited()?;
        away.wait_log(mark, "re-cloning this node", LONG_ENOUGH)?;
        cluster.settle().map(drop)
    });
}

/// The follower's slot on the leader, which had lost WAL, keeps WAL for it again.
///
/// Meanwhile a server that was restored from a backup has archived into the same place. The follower does not take its timeline for
/// the cluster's, and the next leader does not take its timeline's number.
#[test]
fn a_follower_that_is_back_from_the_archive_has_a_slot() {
    let archive = base_directory().join(format!("biha-archive-{}", std::process::id()));
    make_directory(&archive).expect("the archive's directory");
    let place = archive.display();
    let builder = keeps_little_wal()
        .setting("archive_mode", "on")
        .setting("archive_command", &format!("test -f {place}/%f || cp %p {place}/%f"))
        .setting("restore_command", &format!("cp {place}/%f %p"));
    let mut lines = left_behind_lines();
    lines.push(expect("cp: cannot stat", "the archive does not have it"));
    lines.push(expect("another server archives into the same place", "the leader may notice it"));
    run(test_name!(), builder, &lines, |cluster, figures| {
        let away = left_behind(cluster)?;
        let leader = cluster.leader()?;
        leader.biha_value("SELECT biha.set_no_wal_on_follower(60000)")?;
        let own = leader.timeline()?;
        let file = |timeline: u32| format!("{timeline:08X}.history");
        let history = fs::read_to_string(leader.data.join("pg_wal").join(file(own))).unwrap_or_default();
        let fork = leader.value("SELECT pg_current_wal_lsn()")?;
        fs::write(
            archive.join(file(own + 1)),
            format!("{history}{own}\t{fork}\tno recovery target specified\n"),
        )?;
        let (since, mark) = (Instant::now(), away.log_mark());
        away.start()?;
        let slot = format!(
            "SELECT active AND wal_status <> 'lost' FROM pg_replication_slots WHERE slot_name = 'biha_node_{}'",
            away.id
        );
        poll_servers("the follower to stream through its slot", LONG_ENOUGH, || {
            ensure!(leader.value(&slot)? == "t", "it does not: {:?}", away.own_status()?);
            Ok(())
        })?;
        figures.time("it streams after", since.elapsed());
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        // PostgreSQL would go over to the newest timeline of which it gets a history file.
        let log = away.log_since(mark)?;
        let set: Vec<&str> =
            log.lines().filter(|line| line.contains("\"restore_command\" changed to \"c")).collect();
        ensure!(!set.is_empty() && set.iter().all(|line| line.contains("*) false;; esac")), "{set:?}");
        away.wait_log(mark, &format!("the archive has timeline {}", own + 1), LONG_ENOUGH)?;
        cluster.set_leader(leader, away.id)?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        let opened = away.timeline()?;
        ensure!(opened > own + 1, "timeline {opened} was opened twice");
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
    fs::remove_dir_all(&archive).expect("the archive is there");
}
