//! A key in a shell command or a password in a connection string appears in no output and in no record that the nodes share.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::release::Release;
use biha_cluster_tests::run::{both_streams, is_root, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use biha_health::Code;

use crate::backups::archive::base_backup;
use crate::backups::archives::finish_file;
use crate::backups::owed_wal::wait_subjects;
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, wait_recorded, wait_severity};

pub const MARKER: &str = "made-up-key-4711";

pub fn expect_no_marker(place: &str, text: &str) -> Result<()> {
    let leak = text.lines().find(|line| line.contains(MARKER));
    ensure!(leak.is_none(), "{place} shows the key: {leak:?}");
    Ok(())
}

fn fail_rehearsal(cluster: &Cluster, leader: &Node) -> Result<String> {
    let scratch = Node { data: cluster.directory.join("rehearsal"), ..leader.clone() };
    let backup = format!("--from-backup=KEY={MARKER} false %d");
    let member = format!("--cluster={}", leader.data.display());
    let said = expect_exit(cluster, &scratch, &["restore", "--verify", &backup, &member], 1)?;
    wait_subjects(leader, Code::RehearsalFailed, "restore rehearsal")?;
    Ok(said)
}

/// `bihactl run` takes the backup's command and the password from its environment.
fn fail_start_of_container(cluster: &Cluster, leader: &Node) -> Result<String> {
    let mut command = leader.runner.command(&cluster.bihactl);
    command.env("PATH", format!("{}:/usr/bin:/bin", leader.bindir.display()));
    command.env("PGDATA", cluster.directory.join("container"));
    command.env("BIHA_NODES", format!("{}:{}", leader.address.host, leader.address.port + 5));
    command.envs([("BIHA_NODE_ID", "1"), ("BIHA_LEADER_PORT", "off"), ("BIHA_FOLLOWER_PORT", "off")]);
    command.env("BIHA_HTTP_LISTEN", format!("{}:{}", leader.address.host, leader.address.port + 7));
    command
        .env("POSTGRES_PASSWORD", MARKER)
        .env("BIHA_FROM_BACKUP", format!("KEY={MARKER} sh -c 'exit 47' %d"));
    let said = both_streams(&output(command.arg("run"))?);
    ensure!(said.contains("exit status: 47"), "the backup's command has not run: {said}");
    Ok(said)
}

/// Searches what a monitoring role can read, and the files that hold the shared records.
fn search_records(node: &Node) -> Result<()> {
    for sql in [
        "SHOW biha.backup_state",
        "SELECT p::text FROM biha.problems() p",
        "SELECT h::text FROM biha.history() h",
        "SELECT s::text FROM biha.status_v s",
    ] {
        expect_no_marker(sql, &format!("{:?}", node.biha(sql)?))?;
    }
    for file in ["pg_biha/incidents.json", "pg_biha/biha.history"] {
        expect_no_marker(file, &String::from_utf8_lossy(&fs::read(node.data.join(file))?))?;
    }
    Ok(())
}

/// Each command line has a secret in one or more options. Most of the commands fail, because errors are the likeliest leaks.
fn command_lines(cluster: &Cluster, leader: &Node) -> Result<Vec<String>> {
    let (member, place) = (leader.data.display(), cluster.directory.join("new"));
    let new = format!("-D {} -p {}", place.display(), leader.address.port + 5);
    let node = format!("{new} --host {}", leader.address.host);
    let (host, port) = (&leader.address.host, leader.address.port);
    let conninfo = format!("'host={host} port={port} user=postgres password={MARKER}'");
    let unreachable = format!("'postgresql://postgres:{MARKER}@{host}:1/postgres'");
    let failing = format!("'KEY={MARKER} false %d'");
    let broken = format!("'KEY={MARKER} /nowhere %f %p'");
    let lacking = format!("'KEY={MARKER} false %f %p'");
    let backup = format!("'KEY={MARKER} cp -a {}/. %d'", base_backup(cluster, leader)?.display());
    Ok(vec![
        format!("status -d {conninfo}"),
        format!("status -d {unreachable}"),
        format!("switchover --to 9 -d {conninfo}"),
        format!("generate haproxy -d {conninfo}"),
        format!("doctor -d {conninfo}"),
        format!("doctor -D {member} --json"),
        format!("history -D {member}"),
        format!("init {node} --convert --conninfo {unreachable}"),
        format!("init {node} --from-backup {failing} --restore-command {broken} --dry-run"),
        format!("init {node} --from-backup {failing}"),
        format!("add {node} -I 9 --use-leader {unreachable}"),
        format!("add {node} -I 9 --magic-string {MARKER}"),
        format!("add {node} -I 9 --use-leader {conninfo} --from-backup {failing} --no-network-check"),
        format!("restore {new} --from-backup {failing} --json"),
        format!("restore {new} -U postgres --from-backup {backup} --restore-command {broken}"),
        format!("restore {new} -U postgres --from-backup {backup} --restore-command {lacking}"),
        format!(
            "restore --verify -D {0}/scratch -U postgres --from-backup {backup} --cluster {conninfo} --json",
            cluster.directory.display()
        ),
        format!("verify-wal -D {member} --restore-command {broken}"),
        format!("verify-wal -D {member}"),
        format!(
            "lost -D {member} -o {0}/lost --from-backup {failing} --restore-command {broken}",
            cluster.directory.display()
        ),
        format!(
            "upgrade -D {member} --to-bindir /nowhere --dry-run --archive-command {broken} --restore-command {broken}"
        ),
    ])
}

#[test]
fn no_output_and_no_shared_record_has_the_text_of_a_command() {
    let mut builder = with_http().nodes(2).small_segments().setting("archive_mode", "on");
    for setting in ["archive_command", "restore_command", "biha.event_command"] {
        builder = builder.setting(setting, &format!("KEY={MARKER} false"));
    }
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        leader.set("biha.fence_command", &format!("KEY={MARKER} false"))?;
        finish_file(leader)?;
        wait_severity(leader, Code::ArchiveFailing, "error", || Ok(()))?;
        wait_recorded(leader, "event_command")?;
        for line in command_lines(cluster, leader)? {
            let script = format!("exec \"$0\" {line} </dev/null");
            // root is refused, with a hint that repeats the command.
            let shells = [Some(leader.runner.command("sh")), is_root().then(|| Command::new("sh"))];
            for mut shell in shells.into_iter().flatten() {
                shell.env("PATH", format!("{}:/usr/bin:/bin", leader.bindir.display()));
                let said = both_streams(&output(shell.args(["-c", &script]).arg(&cluster.bihactl))?);
                ensure!(!said.contains("Usage:"), "bihactl {line}: {said}");
                expect_no_marker(&format!("bihactl {line}"), &said)?;
            }
        }
        expect_no_marker("bihactl run", &fail_start_of_container(cluster, leader)?)?;
        expect_no_marker("the rehearsal", &fail_rehearsal(cluster, leader)?)?;
        let state = leader.value("SHOW biha.backup_state")?;
        ensure!(state.contains("the backup's command (exit status 1)"), "{state}");

        leader.query("CREATE ROLE app")?;
        let settings = "SET SESSION AUTHORIZATION app; SELECT setting FROM pg_settings";
        let visible = Session::open(&leader.address, "postgres", LONG_ENOUGH)?.query(settings)?;
        // PostgreSQL itself shows these two settings to every role.
        let leaks = visible.iter().filter(|row| format!("{row:?}").contains(MARKER)).count();
        ensure!(leaks <= 2, "a role without privileges can read {leaks} commands");
        for node in cluster.nodes() {
            wait_subjects(node, Code::RehearsalFailed, "restore rehearsal")?;
            search_records(node)?;
            for path in ["/", "/status", "/ui", "/problems", "/cluster", "/metrics", "/history", "/config"] {
                expect_no_marker(path, &http::ask(http::address(node)?, "GET", path)?.body)?;
            }
        }
        let report = cluster.directory.join("report.tar.gz").display().to_string();
        expect_exit(cluster, leader, &["report", "-o", &report], 0)?;
        expect_no_marker("the report", &run_program(Command::new("tar").args(["-xOf", &report]))?)
    });
}

#[test]
fn the_upgrade_removes_the_command_that_0_6_0_has_recorded() {
    let builder = Cluster::builder().nodes(2).release(Release::require("0.6.0"));
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        // The acknowledgment copies the text into the history.
        let leader = cluster.settle()?;
        fail_rehearsal(cluster, leader)?;
        leader.biha("SELECT biha.acknowledge_lost_commits()")?;
        let events = format!("SELECT count(*) > 0 FROM biha.history() WHERE cause LIKE '%{MARKER}%'");
        leader.wait_biha_value("the key in the history", &events, "t", LONG_ENOUGH)?;
        fail_rehearsal(cluster, leader)?;
        for node in cluster.nodes() {
            wait_until("the key in the old record", LONG_ENOUGH, || {
                ensure!(
                    fs::read_to_string(node.data.join("pg_biha/incidents.json"))?.contains(MARKER),
                    "it is not there"
                );
                Ok(())
            })?;
        }
        for node in cluster.nodes() {
            node.stop(StopMode::Fast)?;
            cluster.install_this_release(node.id)?;
        }
        cluster.nodes().iter().try_for_each(Node::start)?;
        cluster.wait_healthy(LONG_ENOUGH)?.biha("ALTER EXTENSION biha UPDATE")?;
        cluster.settle()?;
        for node in cluster.nodes() {
            wait_until("the removal of the key", LONG_ENOUGH, || search_records(node))?;
            wait_subjects(node, Code::RehearsalFailed, "restore rehearsal")?;
        }
        Ok(())
    });
}
