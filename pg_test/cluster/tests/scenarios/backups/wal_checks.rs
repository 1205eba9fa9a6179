//! `bihactl verify-wal` finds nothing wrong with the WAL that nodes and their archive have after a change of leader, and finds each
//! file that is missing or damaged.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::Archive;
use crate::commits::lost_acknowledged_wal::WAL_LOST;
use crate::common::{LONG_ENOUGH, expect_exit, failover_lines};

/// Has a leader fill some files with records. Gives the last of them.
fn write(leader: &Node) -> Result<String> {
    leader.query("CREATE TABLE IF NOT EXISTS t (n int)")?;
    let mut last = String::new();
    for _ in 0..3 {
        leader.query("INSERT INTO t SELECT generate_series(1, 10000)")?;
        last = leader.value("SELECT pg_walfile_name(pg_switch_wal())")?;
    }
    leader.query("INSERT INTO t VALUES (1)")?;
    Ok(last)
}

/// The exit status is this one, and these words are said.
fn verify(cluster: &Cluster, node: &Node, archive: &Path, status: i32, words: &[&str]) -> Result<()> {
    let mut command = node.runner.command(&cluster.bihactl);
    let fetch = format!("cp {}/%f %p", archive.display());
    let done = output(command.args(["verify-wal", "--restore-command", &fetch, "-D"]).arg(&node.data))?;
    let said = both_streams(&done);
    ensure!(done.status.code() == Some(status), "node {}, {:?}: {said}", node.id, done.status);
    for text in words {
        ensure!(said.contains(text), "node {} does not say \"{text}\": {said}", node.id);
    }
    Ok(())
}

/// Changes some bytes in the middle of a record.
fn damage(file: &Path) -> Result<()> {
    let file = OpenOptions::new().write(true).open(file).with_context(|| file.display().to_string())?;
    Ok(file.write_all_at(&[0x55; 64], 100_000)?)
}

#[test]
fn missing_and_damaged_wal_is_found_before_a_restore_needs_it() {
    let archive = Archive::make().expect("the archive's directory");
    run(
        test_name!(),
        archive.that_takes_all(Cluster::builder()),
        &[failover_lines(), vec![WAL_LOST]].concat(),
        |cluster, _| {
            let old = cluster.leader()?;
            let before = write(old)?;
            let leader = cluster.others(old.id)[0];
            cluster.set_leader(old, leader.id)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            let after = write(leader)?;
            archive.wait_for(&after)?;
            cluster.wait_caught_up(LONG_ENOUGH)?;
            for node in cluster.nodes() {
                verify(cluster, node, archive.path(), 0, &["the archive: sound from"])?;
            }
            let follower = cluster.others(leader.id)[0];
            follower.stop(StopMode::Fast)?;
            verify(cluster, follower, archive.path(), 0, &["the archive: sound from"])?;

            damage(&follower.data.join("pg_wal").join(&after))?;
            fs::remove_file(archive.path().join(&before))?;
            damage(&archive.path().join(&after))?;
            let missing = format!("the archive: {before} is missing");
            let (own, archived) =
                (format!("pg_wal\": {after}: error in"), format!("the archive: {after}: error in"));
            let words = [own.as_str(), missing.as_str(), archived.as_str()];
            verify(cluster, follower, archive.path(), 1, &words)?;
            // The follower has replayed the damaged file already.
            follower.start()?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            let mut doctor = follower.runner.command(&cluster.bihactl);
            let said = both_streams(&output(doctor.args(["doctor", "-D"]).arg(&follower.data))?);
            ensure!(said.contains(&own), "doctor does not show the result: {said}");
            Ok(())
        },
    );
}

#[test]
fn an_archive_passes_only_as_far_as_it_was_checked() {
    let archive = Archive::make().expect("the archive's directory");
    let builder =
        archive.that_takes_all(Cluster::builder().nodes(2).small_segments().setting("wal_keep_size", "0"));
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        let archive_more = || {
            let last = write(leader)?;
            leader.wait_value(
                "the archiver",
                "SELECT last_archived_wal FROM pg_stat_archiver",
                &last,
                LONG_ENOUGH,
            )?;
            cluster.wait_caught_up(LONG_ENOUGH).map(|()| last)
        };
        let (place, aside) = (archive.path(), cluster.directory.join("aside"));
        let first = archive_more()?;
        ensure!(expect_exit(cluster, leader, &["verify-wal"], 1)?.contains("no restore_command is set"));
        expect_exit(cluster, leader, &["verify-wal", "--no-archive"], 0)?;

        fs::rename(place.join(&first), &aside)?;
        let missing = format!("{first} are missing, although they count as archived");
        verify(cluster, leader, place, 1, &[&missing])?;
        wait_until("the leader's report", LONG_ENOUGH, || verify(cluster, follower, place, 1, &[&missing]))?;
        fs::rename(&aside, place.join(&first))?;
        verify(cluster, leader, place, 0, &[])?;

        let lost = archive_more()?;
        wait_until("the removal of the node's WAL", LONG_ENOUGH, || {
            archive_more()?;
            leader.query("CHECKPOINT")?;
            let oldest = leader.value("SELECT min(name) FROM pg_ls_waldir() WHERE length(name) = 24")?;
            ensure!(oldest > lost, "the node still has {oldest}");
            Ok(())
        })?;
        fs::remove_file(place.join(&lost))?;
        for _ in 0..2 {
            verify(cluster, leader, place, 1, &[&format!("{lost} is missing")])?;
        }

        // The files before the gap expire with their backup.
        for file in fs::read_dir(place)? {
            let name = file?.file_name();
            if name.len() == lost.len() && *name < *lost.as_str() {
                fs::remove_file(place.join(name))?;
            }
        }
        verify(cluster, leader, place, 0, &[])
    });
}
