//! A command that fails says nothing about the archive, and a command that succeeds may have discarded the file.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use biha_health::Code;

use crate::backups::archive::{Archive, REFUSED};
use crate::backups::archives::finish_file;
use crate::backups::owed_wal::wait_subjects;
use crate::common::{LONG_ENOUGH, base_backup, expect_exit, failover_lines, fault_lines, recover, shell};

const UNCONFIRMED: &str = "SELECT current_setting('biha.backup_state')::json ->> 'unconfirmed_files'";
const UNBROKEN_SINCE: &str = "SELECT current_setting('biha.backup_state')::json ->> 'unbroken_since'";

fn wait_unconfirmed(leader: &Node) -> Result<()> {
    leader.wait_value("unconfirmed files", &format!("SELECT ({UNCONFIRMED}) <> '0'"), "t", LONG_ENOUGH)
}

fn write_file(leader: &Node) -> Result<String> {
    leader.query("INSERT INTO t SELECT generate_series(1, 100)")?;
    finish_file(leader)
}

/// A `restore_command` that fails with `status` for `requests` requests, from the first request for `file` on.
fn with_outage(archive: &Archive, file: &str, requests: u32, status: u8) -> Result<String> {
    let (directory, log) = (archive.path().display(), archive.path().join("outage"));
    if log.exists() {
        fs::remove_file(&log)?;
    }
    let log = log.display();
    Ok(format!(
        "--restore-command=if [ %f = {file} ] || [ -e {log} ]; then echo >>{log}; [ $(wc -l <{log}) -gt {requests} ] || exit {status}; fi; \
         cp {directory}/%f %p"
    ))
}

/// Status 1 is that of `cp`, which does not distinguish an outage from a missing file. The last file is followed by no other, whose presence
/// would show the gap.
#[test]
fn a_restore_does_not_take_an_outage_for_the_end_of_the_archive() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().nodes(1).small_segments());
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?.clone();
        leader.query("CREATE TABLE t (i int)")?;
        let backup = cluster.directory.join("backup");
        run_program(&mut base_backup(&leader, &backup))?;
        let first = write_file(&leader)?;
        leader.restart(StopMode::Fast)?;
        let history = format!("{:08X}.history", cluster.wait_leader(LONG_ENOUGH)?.timeline()?);
        write_file(&leader)?;
        let last = write_file(&leader)?;
        archive.wait_for(&last)?;
        let copy = cluster.next_node()?;
        let restore = |outage: String, code| {
            recover(
                cluster,
                &copy,
                &backup,
                &["restore", "--username=postgres", "--timeout=5", "--yes", &outage],
                code,
            )
        };
        let expect_all_rows = || {
            let mut psql = copy.program("psql");
            psql.args([
                "-XAtq",
                "-h",
                "127.0.0.1",
                "-U",
                "postgres",
                &format!("--port={}", copy.address.port),
            ]);
            let rows = run_program(psql.args(["-c", "SELECT count(*) FROM t"]));
            copy.kill_all()?;
            fs::remove_dir_all(&copy.data)?;
            ensure!(rows?.trim() == "300", "rows are missing");
            Ok(())
        };
        for (file, requests, status) in [(&last, 1, 1), (&history, 70, 1), (&first, 4, 103)] {
            restore(with_outage(&archive, file, requests, status)?, 0)?;
            expect_all_rows()?;
        }
        // The outage begins with the first request.
        let said = restore(with_outage(&archive, "%f", 4, 1)?, 0)?;
        ensure!(!said.contains("what was written later may be missing"), "{said}");
        expect_all_rows()?;
        let said = restore(with_outage(&archive, &last, u32::MAX, 1)?, 2)?;
        ensure!(said.contains(&format!("it is unknown whether the archive has {last}")), "{said}");
        let said = restore(with_outage(&archive, &last, 0, 1)?, 0)?;
        ensure!(said.contains("resuming with the copy"), "{said}");
        expect_all_rows()?;

        let said = expect_exit(
            cluster,
            &leader,
            &["verify-wal", "--from", &first, &with_outage(&archive, &last, 2, 1)?],
            0,
        )?;
        ensure!(said.contains(&format!("the archive: sound from {first} to {last}")), "{said}");
        Ok(())
    });
}

/// Like pgBackRest beyond `archive-push-queue-max`, the command reports success for the files that are marked to be dropped.
fn dropping(archive: &Archive) -> Builder {
    let directory = archive.path().display();
    let command = format!(
        "test -f {directory}/%f.drop || {{ test ! -f {directory}/down && cp %p {directory}/%f.new && mv {directory}/%f.new {directory}/%f; }}"
    );
    Cluster::builder()
        .nodes(2)
        .small_segments()
        .setting("archive_mode", "on")
        .setting("archive_command", &command)
}

/// Completes four files during an outage, and has those with these indexes dropped.
fn outage(leader: &Node, archive: &Archive, dropped: &[usize]) -> Result<Vec<String>> {
    // The leader says nothing about files from before its first look at the archive.
    leader.wait_value(
        "the unbroken period",
        &format!("SELECT ({UNBROKEN_SINCE}) IS NOT NULL"),
        "t",
        LONG_ENOUGH,
    )?;
    archive.wait_for(&finish_file(leader)?)?;
    leader.wait_value("the report", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
    let failures = leader.value("SELECT failed_count FROM pg_stat_archiver")?;
    archive.take_down()?;
    let files: Vec<String> = (0..4).map(|_| finish_file(leader)).collect::<Result<_>>()?;
    leader.wait_value(
        "a failure",
        &format!("SELECT failed_count > {failures} FROM pg_stat_archiver"),
        "t",
        LONG_ENOUGH,
    )?;
    for index in dropped {
        fs::write(archive.path().join(format!("{}.drop", files[*index])), "")?;
    }
    archive.bring_up()?;
    archive.wait_for(&finish_file(leader)?)?;
    leader.wait_value("the report", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
    Ok(files)
}

#[test]
fn files_that_were_archived_after_an_outage_are_confirmed() {
    let archive = Archive::make().expect("the archive's directory");
    let mut lines = [failover_lines(), REFUSED.to_vec()].concat();
    lines.push(expect("WARNING:  the archive has a gap: it lacks", "the tool has dropped files"));
    run(test_name!(), dropping(&archive), &lines, |cluster, _| {
        let leader = cluster.settle()?;
        let since = || leader.value(UNBROKEN_SINCE);
        outage(leader, &archive, &[])?;
        wait_unconfirmed(leader)?;
        let (before, said) = (since()?, expect_exit(cluster, leader, &["status"], 0)?);
        ensure!(said.contains("WAL files are unconfirmed"), "{said}");
        leader.prepend("postgresql.conf", &format!("restore_command = '{}'\n", archive.restore_command()))?;
        leader.wait_value("the confirmation", UNCONFIRMED, "0", LONG_ENOUGH)?;
        ensure!(since()? == before, "a harmless outage has ended the unbroken period");
        wait_subjects(leader, Code::ArchiveGap, "")?;

        let files = outage(leader, &archive, &[1, 2])?;
        wait_subjects(leader, Code::ArchiveGap, &files[1])?;
        let detail = leader.biha_value("SELECT detail FROM biha.problems() WHERE code = 'archive_gap'")?;
        ensure!(detail.contains(&format!("to \"{}\"", files[2])), "{detail}");
        leader.wait_value("the confirmation", UNCONFIRMED, "0", LONG_ENOUGH)?;
        ensure!(since()? != before, "the unbroken period spans the gap");
        Ok(())
    });
}

#[test]
fn unconfirmed_files_that_have_expired_are_no_gap() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), dropping(&archive), &[failover_lines(), REFUSED.to_vec()].concat(), |cluster, _| {
        let leader = cluster.settle()?;
        let files = outage(leader, &archive, &[])?;
        wait_unconfirmed(leader)?;
        for entry in fs::read_dir(archive.path())? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.len() == files[1].len() && name <= files[1] {
                fs::remove_file(archive.path().join(name))?;
            }
        }
        leader.prepend("postgresql.conf", &format!("restore_command = '{}'\n", archive.restore_command()))?;
        leader.wait_value("the confirmation", UNCONFIRMED, "0", LONG_ENOUGH)?;
        wait_subjects(leader, Code::ArchiveGap, "")
    });
}

/// The archive's command overwrites files, as pgBackRest does with history files.
#[test]
fn a_placeholder_replaces_no_archived_history_file() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().small_segments());
    run(test_name!(), builder, &[fault_lines(), REFUSED.to_vec()].concat(), |cluster, _| {
        let survivor = cluster.others(cluster.settle()?.id)[0];
        survivor.stop(StopMode::Fast)?;
        let mut histories = Vec::new();
        for _ in 0..2 {
            cluster.leader()?.restart(StopMode::Fast)?;
            let name = format!("{:08X}.history", cluster.wait_leader(LONG_ENOUGH)?.timeline()?);
            archive.wait_for(&name)?;
            histories.push(archive.path().join(name));
        }
        let (real, unused) = (&histories[0], &histories[1]);
        let content = fs::read(real)?;
        cluster.others(survivor.id).into_iter().try_for_each(Node::kill_all)?;
        survivor
            .prepend("postgresql.conf", &format!("restore_command = '{}'\n", archive.restore_command()))?;
        let mark = survivor.log_mark();
        survivor.start()?;
        let number = u32::from_str_radix(&unused.file_stem().unwrap_or_default().to_string_lossy(), 16)?;
        survivor.wait_log(mark, &format!("the archive has timeline {number}"), LONG_ENOUGH)?;
        // This number is then skipped as well, and does need a placeholder.
        fs::remove_file(unused)?;
        let force = format!("SELECT biha.force_quorum(ARRAY[{}], 'fire')", survivor.id);
        wait_until("the forced quorum", LONG_ENOUGH, || survivor.biha(&force))?;
        survivor.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        wait_for("the placeholder", LONG_ENOUGH, || unused.exists())?;
        survivor.wait_value("a complete archive", "SHOW biha.archive_behind", "0", LONG_ENOUGH)?;
        ensure!(
            shell(survivor, &format!("cat {}", unused.display()))?.contains("nobody led"),
            "no placeholder"
        );
        ensure!(fs::read(real)? == content, "the archived history file was replaced");
        Ok(())
    });
}

/// The command needs what an asynchronous tool needs, and marks the queue that it is given.
#[test]
fn doctor_tries_the_archive_command_as_the_archiver_would_run_it() {
    let archive = Archive::make().expect("the archive's directory");
    let directory = archive.path().display();
    let command = format!(
        "test -f $(dirname %p)/archive_status/%f.ready && cp %p {directory}/%f && echo $PGBACKREST_SPOOL_PATH >>{directory}/queues"
    );
    let builder = Cluster::builder()
        .nodes(1)
        .small_segments()
        .setting("archive_mode", "on")
        .setting("archive_command", &command);
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        finish_file(leader)?;
        leader.wait_value(
            "the archiver",
            "SELECT archived_count > 0 FROM pg_stat_archiver",
            "t",
            LONG_ENOUGH,
        )?;
        let report = expect_exit(cluster, leader, &["doctor"], 0)?;
        ensure!(
            !report.contains("archive_command fails") && !report.contains("archive_cleanup_command"),
            "{report}"
        );
        let queues = fs::read_to_string(archive.path().join("queues"))?;
        ensure!(
            queues.lines().any(|queue| queue.ends_with("/spool")),
            "the trial has used the server's queue"
        );
        leader.set("archive_cleanup_command", "true")?;
        leader.wait_value("the setting", "SHOW archive_cleanup_command", "true", LONG_ENOUGH)?;
        let report = expect_exit(cluster, leader, &["doctor"], 0)?;
        ensure!(report.contains("archive_cleanup_command is set on node 1"), "{report}");
        Ok(())
    });
}
