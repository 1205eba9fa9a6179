//! `bihactl restore --in-place` takes a whole cluster back to a point in time, and keeps everything but the data.

mod interruptions;
mod layouts;

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::{self, Session};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::process;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{judges_times, wait_until};
use biha_health::Code;
use rustix::process::Signal;

use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archive_all, archiving, back_up};
use crate::common::{LONG_ENOUGH, bihactl_for, expect_exit, fault_lines, make_leader, wait_severity};
use crate::documentation::manual::{self, recipe};

const ROWS: &str = "SELECT string_agg(n::text, ',' ORDER BY n) FROM t";
/// The rows at the target, and those of the history that the restore discards.
pub const RESTORED: &str = "1,2";
const DISCARDED: &str = "2,3";

/// Log lines of scenarios with a restore in place.
pub fn restore_lines() -> Vec<Expected> {
    // PostgreSQL gives this message no SQLSTATE of its own, so it looks like an internal error.
    let refused = expect(
        " XX000 ERROR:  requested starting point * is not in this server's history",
        "the restored leader can be back before a follower has stopped its WAL receiver",
    );
    [fault_lines(), vec![refused]].concat()
}

/// A backup, and the time before a mistake.
pub struct Mistake {
    /// The command that restores the backup.
    pub from_backup: String,
    pub time: String,
}

impl Mistake {
    pub fn make(cluster: &Cluster) -> Result<Mistake> {
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let backup = back_up(cluster, leader, "backup")?;
        Mistake::after_backup(leader, format!("cp -a {}/. %d", backup.display()))
    }

    fn after_backup(leader: &Node, from_backup: String) -> Result<Mistake> {
        leader.query("INSERT INTO t VALUES (2)")?;
        let time = leader.value("SELECT clock_timestamp()")?;
        leader.query("DELETE FROM t WHERE n = 1; INSERT INTO t VALUES (3)")?;
        Ok(Mistake { from_backup, time })
    }

    fn words(&self) -> [&str; 6] {
        ["restore", "--in-place", "--from-backup", &self.from_backup, "--target-time", &self.time]
    }

    fn command(&self, cluster: &Cluster, node: &Node) -> Command {
        bihactl_for(cluster, node, &[&self.words()[..], &["--yes"]].concat())
    }

    fn start(&self, cluster: &Cluster, node: &Node) -> Result<Running> {
        Running::start(&mut self.command(cluster, node), &output_file(cluster))
    }

    pub fn restore(&self, cluster: &Cluster, node: &Node, more: &[&str], code: i32) -> Result<String> {
        expect_exit(cluster, node, &[&self.words()[..], more].concat(), code)
    }
}

fn output_file(cluster: &Cluster) -> PathBuf {
    cluster.directory.join("restore.out")
}

fn expect_status(cluster: &Cluster, mut command: Running, code: i32) -> Result<String> {
    let status = wait_until("the command to end", LONG_ENOUGH, || command.0.try_wait()?.context("it runs"))?;
    let said = std::fs::read_to_string(output_file(cluster))?;
    ensure!(status.code() == Some(code), "{status}: {said}");
    Ok(said)
}

pub fn expect_rows<'a>(cluster: &'a Cluster, rows: &str) -> Result<&'a Node> {
    let leader = cluster.settle()?;
    for node in cluster.nodes() {
        let found = node.value(ROWS)?;
        ensure!(found == rows, "node {} has the rows {found} instead of {rows}", node.id);
    }
    Ok(leader)
}

fn expect_failover(cluster: &Cluster, rows: &str) -> Result<()> {
    let old = expect_rows(cluster, rows)?;
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    old.start()?;
    expect_rows(cluster, rows).map(drop)
}

#[test]
fn the_cluster_goes_back_keeps_its_settings_and_can_undo_the_step() {
    const KEPT: &str = "SELECT concat((SELECT jsonb_agg(c ORDER BY id) FROM biha.config() c), (SELECT jsonb_agg(c) FROM biha.callbacks c),
        (SELECT jsonb_agg(v ORDER BY version) FROM biha.parameter_versions v), current_setting('work_mem'))";
    let archive = Archive::make().expect("the archive's directory");
    run(
        test_name!(),
        archiving(&archive, Cluster::builder().encrypted()),
        &restore_lines(),
        |cluster, figures| {
            let application = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
            let mistake = Mistake::make(cluster)?;
            let leader = make_leader(cluster, 2)?;
            expect_exit(cluster, leader, &["settings", "set", "work_mem=7MB"], 0)?;
            leader.query("CREATE DATABASE later")?;
            leader.biha(
                "INSERT INTO biha.callbacks (type, func, database) VALUES ('NODE_ADDED', 'f', 'postgres')",
            )?;
            let (kept, discarded) = (cluster.settle()?.biha_value(KEPT)?, leader.timeline()?);

            let began = Instant::now();
            let typed = |name, replaced: &str, value: &str| {
                let script: String = name;
                let script = script
                    .replace("pg 20261223T010000", "pg latest")
                    .replace("barman restore --get-wal pg latest %d", &mistake.from_backup)
                    .replace(replaced, value);
                let ended = output(&mut manual::shell(cluster, leader, &format!("{script} --yes")))?;
                ensure!(ended.status.success(), "{}", both_streams(&ended));
                Ok(both_streams(&ended))
            };
            let said = typed(recipe("in-place").script(), "2026-12-23 23:06:14+00", &mistake.time)?;
            eprintln!("{said}");
            ensure!(
                said.contains("these databases: later")
                    && said.contains(&format!("--target-timeline {discarded}")),
                "{said}"
            );
            application.wait_acks(3, LONG_ENOUGH)?;
            let pause = application.stop()?.outage(began);
            figures.time("pause", pause);
            ensure!(!judges_times() || pause.as_secs() < 5, "writes have paused for {pause:?}");
            expect_rows(cluster, RESTORED)?;
            for node in cluster.nodes() {
                ensure!(
                    node.biha_value(KEPT)? == kept,
                    "node {} has other settings: {}",
                    node.id,
                    node.biha_value(KEPT)?
                );
            }
            // The intended loss is no problem, and the missing backup is one until it is taken.
            leader.wait_biha_value(
                "the report",
                "SELECT string_agg(code, ' ') FROM biha.problems()",
                "backup_needed",
                LONG_ENOUGH,
            )?;
            let refusal = mistake.restore(cluster, leader, &["--yes"], 1)?;
            ensure!(refusal.contains("restored to this target already"), "{refusal}");
            mistake.restore(cluster, leader, &["--yes", "--if-not-exists"], 0)?;
            back_up(cluster, leader, "after")?;
            wait_severity(cluster.node(3), Code::BackupNeeded, "", || Ok(()))?;

            typed(
                recipe("in-place-undo").script(),
                "--target-timeline 3",
                &format!("--target-timeline {discarded}"),
            )?;
            expect_failover(cluster, DISCARDED)?;
            archive_all(&archive, cluster.leader()?)?;
            let rehearsal = cluster.directory.join("rehearsal");
            biha_cluster_tests::run::make_directory(&rehearsal)?;
            let mut rehearse = leader.runner.command(&cluster.bihactl);
            rehearse.args(["restore", "--verify", "-U", "postgres", "--from-backup", &mistake.from_backup]);
            run_program(rehearse.arg("-D").arg(rehearsal).arg("--cluster").arg(&leader.data)).map(drop)
        },
    );
}

/// With the password of the target, no follower could connect, and no commit would complete.
#[test]
fn a_synchronous_cluster_goes_back_to_before_a_rotation() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, figures| {
        cluster.settle()?.biha("SELECT biha.set_durability('node')")?;
        let application = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
        let mistake = Mistake::make(cluster)?;
        expect_exit(cluster, cluster.settle()?, &["rotate", "password"], 0)?;
        let began = Instant::now();
        let mut command = mistake.command(cluster, cluster.settle()?);
        let report: serde_json::Value = serde_json::from_slice(&output(command.arg("--json"))?.stdout)?;
        ensure!(report["restored_timeline"].as_u64() > report["discarded_timeline"].as_u64(), "{report}");
        application.wait_acks(3, LONG_ENOUGH)?;
        figures.time("pause", application.stop()?.outage(began));
        ensure!(cluster.settle()?.biha_value("SELECT in_force FROM biha.durability()")? == "node");
        expect_failover(cluster, RESTORED)
    });
}

#[test]
fn a_refused_restore_changes_nothing() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let (leader, term) = (cluster.settle()?, cluster.leader()?.timeline()?);
        let follower = cluster.others(leader.id)[0];
        let refused = |mistake: &Mistake, node: &Node, more: &[&str], text: &str| {
            let said = mistake.restore(cluster, node, more, 1)?;
            ensure!(said.contains(text), "not \"{text}\": {said}");
            Ok(())
        };
        refused(&mistake, follower, &["--yes"], "this node does not lead")?;
        refused(&mistake, leader, &[], "add --yes")?;
        mistake.restore(cluster, leader, &["--dry-run"], 0)?;
        ensure!(!leader.data.join("pg_biha/pgsql_tmp.restore").exists(), "a check has left a directory");
        for (time, text) in [
            ("2001-01-01", "Name an older backup"),
            ("2999-01-01", "the WAL ends at"),
            ("noon", "is not a time"),
        ] {
            refused(
                &Mistake { time: time.to_owned(), from_backup: mistake.from_backup.clone() },
                leader,
                &["--yes"],
                text,
            )?;
        }
        let foreign =
            Mistake { from_backup: "initdb -N -U postgres %d".to_owned(), time: mistake.time.clone() };
        refused(&foreign, leader, &["--yes"], "belongs to another cluster")?;
        leader.query("SELECT pg_create_physical_replication_slot('feed', true)")?;
        leader.query("CREATE SUBSCRIPTION orders CONNECTION '' PUBLICATION orders WITH (connect = false)")?;
        refused(&mistake, leader, &["--yes", "--accept=subscription:orders"], "--accept slot:feed")?;
        refused(&mistake, leader, &["--yes", "--accept=slot:feed"], "--accept subscription:orders")?;
        let accepted = ["--yes", "--accept=slot:feed", "--accept=subscription:orders"];
        archive.take_down()?;
        refused(&mistake, leader, &[&accepted[..], &["--timeout=2"]].concat(), "has not archived")?;
        archive.bring_up()?;
        archive_all(&archive, leader)?;
        follower.stop(StopMode::Fast)?;
        leader.wait_biha_value(
            "the absence",
            "SELECT count(*) FROM biha.status_v WHERE online",
            "2",
            LONG_ENOUGH,
        )?;
        refused(&mistake, leader, &accepted, "does not follow the leader")?;
        follower.start()?;
        ensure!(expect_rows(cluster, DISCARDED)?.timeline()? == term, "the leader was restarted");
        mistake.restore(cluster, leader, &accepted, 0)?;
        expect_rows(cluster, RESTORED).map(drop)
    });
}

#[test]
fn the_operator_queries_the_copy_and_declines() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(1)), &restore_lines(), |cluster, _| {
        let mistake = Mistake::make(cluster)?;
        let leader = cluster.leader()?;
        for (answer, code, rows) in [("no", 1, DISCARDED), ("yes", 0, RESTORED)] {
            // The operator's side of the terminal waits for the question, and uses the printed command.
            let script = format!(
                r#"cd /data/pg; rm -f screen; touch screen
                {{ until grep -q '(yes/no)' screen; do sleep 0.1; done
                  psql=$(sed -n 's/^to query the copy: //p' screen | tr -d '\r')
                  $psql -XAtc "{ROWS}" -c 'DROP TABLE t' >seen 2>&1; echo {answer}
                }} | script -qfec "bihactl restore --in-place -D /data/pg --from-backup '{}' --target-time '{}'" screen"#,
                mistake.from_backup, mistake.time
            );
            let ended = output(&mut manual::shell(cluster, leader, &script))?;
            ensure!(ended.status.code() == Some(code), "{}", both_streams(&ended));
            let seen = std::fs::read_to_string(leader.data.join("seen"))?;
            ensure!(seen.starts_with(RESTORED) && seen.contains("read-only transaction"), "{seen}");
            ensure!(!leader.data.join("pg_biha/pgsql_tmp.restore/data").exists(), "the copy stays");
            expect_rows(cluster, rows)?;
        }
        Ok(())
    });
}

#[test]
fn the_followers_take_turns_and_serve_no_discarded_rows() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder()), &restore_lines(), |cluster, _| {
        let [leader, first, second] = [1, 2, 3].map(|id| cluster.node(id));
        leader.query("CREATE ROLE app LOGIN; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO app")?;
        let mistake = Mistake::make(cluster)?;
        second.prepend("pg_hba.conf", "host all app all trust\n")?;
        second.query("SELECT pg_reload_conf()")?;
        cluster.settle()?;
        let reader = || Session::open_as("app", &second.address, "postgres", LONG_ENOUGH);
        let earlier = wait_until("the reader's login", LONG_ENOUGH, reader)?;
        ensure!(client::single(earlier.query(ROWS)?)? == DISCARDED);

        let rewind = PausePoint::arm(first, "rewind-prepared")?;
        let command = mistake.start(cluster, leader)?;
        let postmaster = rewind.reached()?;
        let is_waiting =
            "SELECT count(*) > 0 FROM biha.history() WHERE cause LIKE '%it is rewound after node 2'";
        second.wait_biha_value("the second follower to wait", is_waiting, "t", LONG_ENOUGH)?;
        leader.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        leader.query("CREATE TABLE written_meanwhile ()")?;
        let read_anew = || reader().and_then(|session| client::single(session.query(ROWS)?));
        for attempt in [earlier.query(ROWS).and_then(client::single), read_anew()] {
            ensure!(attempt.is_err(), "a reader has got {attempt:?}");
        }
        // The restart leaves the leader without a quorum. Writes stop anyway then, so the node may be rewound at once.
        second.restart(StopMode::Fast)?;
        if let Ok(rows) = read_anew() {
            ensure!(rows == RESTORED, "a reader has got {rows} after the restart");
        }
        process::signal(postmaster, Signal::CONT)?;
        expect_status(cluster, command, 0)?;
        expect_rows(cluster, RESTORED)?;
        ensure!(client::single(reader()?.query(ROWS)?)? == RESTORED);
        Ok(())
    });
}

/// The backup's configuration does not track commit timestamps.
#[test]
fn the_copy_keeps_commit_timestamps_and_announces_prepared_transactions() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = Cluster::builder().nodes(1).setting("max_prepared_transactions", "1");
    run(test_name!(), archiving(&archive, builder), &restore_lines(), |cluster, _| {
        const TIMESTAMP: &str = "SELECT coalesce(pg_xact_commit_timestamp(xmin)::text, 'none') FROM tracked";
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let from_backup = format!("cp -a {}/. %d", back_up(cluster, leader, "backup")?.display());
        leader.set("track_commit_timestamp", "on")?;
        leader.restart(StopMode::Fast)?;
        cluster.settle()?.query("CREATE TABLE tracked AS SELECT 1")?;
        let timestamp = leader.value(TIMESTAMP)?;
        leader.query("BEGIN; CREATE TABLE pending (); PREPARE TRANSACTION 'payment'")?;
        let mistake = Mistake::after_backup(leader, from_backup)?;
        leader.query("COMMIT PREPARED 'payment'")?;
        let said = mistake.restore(cluster, leader, &["--yes"], 0)?;
        ensure!(said.contains("transaction 'payment' in database \"postgres\" was prepared"), "{said}");
        ensure!(
            timestamp != "none" && leader.value(TIMESTAMP)? == timestamp,
            "the timestamp {timestamp} is lost"
        );
        leader.query("ROLLBACK PREPARED 'payment'").map(drop)
    });
}
