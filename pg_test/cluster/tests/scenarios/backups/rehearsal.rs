//! `bihactl restore --verify` passes a good backup while clients write, and finds a bad backup or archive.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_health::Code;
use rustix::process::Signal;
use serde_json::Value;

use crate::backups::archive::{Archive, REFUSED, base_backup};
use crate::backups::archives::finish_file;
use crate::backups::owed_wal::wait_subjects;
use crate::common::{LONG_ENOUGH, bihactl_for, fault_lines, make_leader, shell};
use crate::documentation::manual::{self, recipe};
use crate::documentation::recipes::without_barman;

fn with_archive(name: &str, builder: Builder, body: fn(&Cluster, &Archive) -> Result<()>) {
    let archive = Archive::make().expect("the archive's directory");
    let builder = builder.small_segments().setting("restore_command", &archive.restore_command());
    let builder = archive.that_takes_all(builder.setting("max_prepared_transactions", "2"));
    run(name, builder, &[fault_lines(), REFUSED.to_vec()].concat(), |cluster, _| body(cluster, &archive));
}

/// Runs the manual's command. The backup's command ends with `damage`, in the restored directory.
fn rehearse(
    cluster: &Cluster,
    archive: &Archive,
    backup: &Path,
    damage: &str,
    result: &str,
) -> Result<Value> {
    let scratch = cluster.directory.join("rehearsal");
    let script = without_barman(&recipe("rehearsal").script(), backup, archive)
        .replace("%d'", &format!("%d && cd %d && {damage}'"))
        .replace("/var/tmp/rehearsal", &scratch.display().to_string());
    let ended = output(&mut manual::shell(cluster, cluster.node(1), &(script + " -U postgres --json")))?;
    let report: Value = serde_json::from_slice(&ended.stdout).with_context(|| both_streams(&ended))?;
    let is_expected = report["result"] == result && ended.status.code() == Some((result != "equal").into());
    ensure!(is_expected && report["recorded"] == true, "{}: {}", ended.status, both_streams(&ended));
    ensure!(fs::read_dir(scratch)?.next().is_none(), "the copy is left");
    Ok(report)
}

#[test]
fn a_good_backup_is_equal_whatever_the_cluster_has_changed_since() {
    with_archive(test_name!(), Cluster::builder().nodes(2), |cluster, archive| {
        let first = cluster.settle()?;
        for table in ["updated", "vacuumed", "dropped", "rewritten", "open", "prepared"] {
            first.query(&format!("CREATE TABLE {table} (id serial PRIMARY KEY, n int); INSERT INTO {table} (n) SELECT generate_series(1, 1000)"))?;
        }
        first.query("BEGIN; DELETE FROM prepared; PREPARE TRANSACTION 'p'")?;
        let load = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
        let (backup, leader) = (base_backup(cluster, first)?, make_leader(cluster, 2)?);
        let open = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        open.query("BEGIN; SELECT FROM open FOR KEY SHARE; SAVEPOINT s; UPDATE open SET n = 0")?;
        finish_file(leader)?;
        leader.wait_value("the archive", "SHOW biha.archive_behind", "0", 2 * LONG_ENOUGH)?;
        // The archive ends within a record of several segments.
        leader.query("SELECT pg_logical_emit_message(true, 'test', repeat('x', 2500000))")?;
        archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_current_wal_lsn() - 1048576)")?)?;
        // The archiver is slow. A failure would fail the rehearsal.
        let archiver = leader.processes_titled("archiver").pop().context("no archiver")?.pid;
        process::signal(archiver, Signal::STOP)?;
        open.query("COMMIT")?;
        for statement in [
            "COMMIT PREPARED 'p'",
            "UPDATE updated SET n = nextval('updated_id_seq'); DELETE FROM vacuumed; DROP TABLE dropped",
            "VACUUM vacuumed",
            "VACUUM FULL rewritten, pg_class",
        ] {
            leader.query(statement)?;
        }
        let archived = fs::read_dir(archive.path())?.count();
        let report = rehearse(cluster, archive, &backup, "true", "equal")?;
        let counts = ["equal_pages", "changed_pages", "lost_bytes", "lost_seconds", "recovery_seconds"];
        ensure!(counts.iter().all(|name| report[name].as_f64() > Some(0.0)), "{report}");
        ensure!(fs::read_dir(archive.path())?.count() == archived, "the rehearsal has changed the archive");
        load.stop()?;
        process::signal(archiver, Signal::CONT)?;
        let said = both_streams(&output(&mut bihactl_for(
            cluster,
            make_leader(cluster, 1)?,
            &["doctor", "--json"],
        ))?);
        ensure!(said.contains("the last restore rehearsal"), "{said}");
        Ok(())
    });
}

#[test]
fn a_bad_backup_or_archive_is_a_problem_until_a_rehearsal_succeeds() {
    with_archive(test_name!(), Cluster::builder().nodes(1), |cluster, archive| {
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE stale AS SELECT 1 AS n; CREATE TABLE missing AS SELECT 1")?;
        let file = |table| leader.value(&format!("SELECT pg_relation_filepath('{table}')"));
        let (stale, missing) = (file("stale")?, file("missing")?);
        leader.query("CHECKPOINT")?;
        let old = cluster.directory.join("old").display().to_string();
        shell(leader, &format!("mkdir {old} && cp --parents {stale} pg_xact/0000 {old}"))?;
        leader.query("UPDATE stale SET n = 2")?;
        let backup = base_backup(cluster, leader)?;
        let last = finish_file(leader).and_then(|_| finish_file(leader))?;
        let is_reported = format!(
            "SELECT pg_walfile_name('0/0'::pg_lsn + (current_setting('biha.backup_state')::json ->> 'archived')::numeric - 1) >= '{last}'"
        );
        leader.wait_value("the leader's report", &is_reported, "t", LONG_ENOUGH)?;

        let found = rehearse(
            cluster,
            archive,
            &backup,
            &format!("cp -r {old}/* . && rm {missing}"),
            "different",
        )?["findings"]
            .to_string();
        for text in
            ["public.stale", "page is older", "public.missing", "the file is missing", "the status differs"]
        {
            ensure!(found.contains(text), "{text}: {found}");
        }
        wait_subjects(leader, Code::RehearsalFailed, "restore rehearsal")?;
        leader.query("INSERT INTO stale VALUES (3); TABLE missing")?;
        let found = rehearse(
            cluster,
            archive,
            &backup,
            &format!("cp -r {old}/base . && truncate -s 0 {missing}"),
            "different",
        )?;
        ensure!(
            found["findings"].to_string().matches("lacks changes from before the backup").count() == 2,
            "{found}"
        );
        rehearse(cluster, archive, &backup, "false", "failed")?;
        let (archived, hidden) = (archive.path().join(last), archive.path().join("hidden"));
        fs::rename(&archived, &hidden)?;
        for reason in ["the cluster has archived up to", "WAL is missing in the archive"] {
            let report = rehearse(cluster, archive, &backup, "true", "failed")?;
            ensure!(report["detail"].to_string().contains(reason), "{report}");
            archive.wait_for(&finish_file(leader)?)?;
        }
        fs::rename(hidden, archived)?;
        // A container has this setting on its command line.
        leader.query("BEGIN; DELETE FROM stale; PREPARE TRANSACTION 'p'")?;
        archive.wait_for(&finish_file(leader)?)?;
        rehearse(cluster, archive, &backup, "sed -i /^max_prepared/d *.conf", "equal")?;
        wait_subjects(leader, Code::RehearsalFailed, "")
    });
}
