//! biha is taken out of a cluster, and put back, with one command each.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Output, Stdio};

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::with_http;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, expect_exit, failover_lines, fault_lines};
use crate::documentation::manual;

fn lines() -> Vec<Expected> {
    let mut lines = failover_lines();
    lines.push(expect("could not open configuration file \"*KEPT DOWN", "a server that is kept down"));
    lines.push(expect(
        "ERROR:  biha is not running on this server",
        "a server without biha is asked for its view",
    ));
    lines.push(expect("FATAL:  configuration file \"*\" contains errors", "the same"));
    lines.push(expect(
        "WARNING:  configuration files are not usable: * must include",
        "\"bihactl off\" removes the include just before it stops the server",
    ));
    lines
}

fn bihactl(cluster: &Cluster, node: &Node, words: &[&str]) -> Result<Output> {
    output(node.runner.command(&cluster.bihactl).args(words).arg("-D").arg(&node.data))
}

fn done(cluster: &Cluster, node: &Node, words: &[&str]) -> Result<String> {
    let output = bihactl(cluster, node, words)?;
    let said = both_streams(&output);
    ensure!(output.status.success(), "{words:?} on node {}: {said}", node.id);
    Ok(said)
}

/// Kills the command with SIGKILL once it has begun to change the node's files, and repeats it.
fn done_at_second_try(cluster: &Cluster, node: &Node, words: &[&str]) -> Result<String> {
    let settings = || fs::read(node.data.join("postgresql.biha.conf"));
    let before = settings()?;
    let mut command = node.runner.command(&cluster.bihactl);
    let mut child = command.args(words).arg("-D").arg(&node.data).stdin(Stdio::null()).spawn()?;
    let changed =
        wait_for("the command to change files", LONG_ENOUGH, || settings().is_ok_and(|now| now != before));
    child.kill()?;
    child.wait()?;
    changed?;
    done(cluster, node, words)
}

/// The command changes nothing, and says this.
fn refused(cluster: &Cluster, node: &Node, words: &[&str], why: &str) -> Result<()> {
    let output = bihactl(cluster, node, words)?;
    let said = both_streams(&output);
    ensure!(output.status.code() == Some(1) && said.contains(why), "{words:?} on node {}: {said}", node.id);
    Ok(())
}

fn write(node: &Node, n: u32) -> Result<()> {
    node.query(&format!("INSERT INTO kept VALUES ({n})")).map(drop)
}

fn expect_plain(node: &Node) -> Result<()> {
    ensure!(!node.in_recovery()?, "node {} is a standby", node.id);
    ensure!(node.processes_titled(": biha ").is_empty(), "biha is loaded on node {}", node.id);
    Ok(())
}

fn expect_rows(cluster: &Cluster, rows: &str) -> Result<()> {
    let sum = "SELECT string_agg(n::text, ' ' ORDER BY n) FROM kept";
    cluster.nodes().iter().try_for_each(|node| node.wait_value("the rows", sum, rows, LONG_ENOUGH))
}

#[test]
fn what_was_written_without_biha_comes_back() {
    run(test_name!(), Cluster::builder().encrypted().sync_standbys(1), &lines(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let [second, third] = cluster.others(leader.id)[..] else { bail!("three nodes") };
        leader.query("CREATE TABLE kept (n int)")?;
        write(leader, 1)?;
        refused(cluster, leader, &["off"], "--yes")?;
        done(cluster, leader, &["off", "--dry-run"])?;
        write(leader, 2)?;
        done_at_second_try(cluster, leader, &["off", "--yes"])?;
        expect_plain(leader)?;
        write(leader, 3)?;
        leader.restart(StopMode::Fast)?;
        write(leader, 4)?;
        ensure!(second.in_recovery()? && third.in_recovery()?, "another node takes writes, too");
        refused(cluster, third, &["status"], &format!("Node {} accepts writes without biha", leader.id))?;
        // Any advice but `bihactl on` would lead to a second server that accepts writes.
        for (node, command) in [(leader, "doctor"), (third, "doctor"), (third, "status")] {
            let said = both_streams(&bihactl(cluster, node, &[command])?);
            let is_harmful = said.contains("bihactl switchover") || said.contains("service-mode off");
            ensure!(said.contains("bihactl on") && !is_harmful, "{command}: {said}");
        }
        refused(cluster, third, &["service-mode", "off"], "accepts writes without biha")?;

        done_at_second_try(cluster, leader, &["on", "--yes"])?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another node leads");
        write(leader, 5)?;
        expect_rows(cluster, "1 2 3 4 5")?;
        ensure!(leader.value("SHOW biha.service_mode")? == "off", "no other node would take over");

        // Meanwhile somebody chooses another leader: only one of the two histories can go on.
        done(cluster, leader, &["off", "--yes"])?;
        write(leader, 6)?;
        refused(
            cluster,
            third,
            &["switchover", "--to", &second.id.to_string()],
            "accepts writes without biha",
        )?;
        cluster.set_leader(third, second.id)?;
        second.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
        write(second, 7)?;
        refused(cluster, leader, &["on", "--yes"], "would be discarded")?;
        expect_plain(leader)?;
        done(cluster, leader, &["on", "--yes", "--discard"])?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == second.id, "another node leads");
        expect_rows(cluster, "1 2 3 4 5 7")
    });
}

/// A killed command leaves its pg_ctl running. Here that pg_ctl always gets ahead of the pg_ctl of the repeated command.
#[test]
fn a_repeated_command_accepts_the_work_of_an_earlier_pg_ctl() {
    let mut expected = lines();
    expected.push(expect("FATAL:  lock file \"postmaster.pid\" already exists", "the second start"));
    run(test_name!(), Cluster::builder().nodes(1), &expected, |cluster, _| {
        let (node, bindir) = (cluster.settle()?, cluster.directory.join("twice"));
        fs::create_dir(&bindir)?;
        for program in fs::read_dir(&node.bindir)? {
            let program = program?;
            if program.file_name() != "pg_ctl" {
                symlink(program.path(), bindir.join(program.file_name()))?;
            }
        }
        let real = node.bindir.join("pg_ctl").display().to_string();
        let script =
            format!("#!/bin/sh\ncase $1 in start | stop) '{real}' \"$@\" ;; esac\nexec '{real}' \"$@\"\n");
        fs::write(bindir.join("pg_ctl"), script)?;
        fs::set_permissions(bindir.join("pg_ctl"), fs::Permissions::from_mode(0o755))?;
        let bindir = format!("--bindir={}", bindir.display());

        node.query("CREATE TABLE kept (n int)")?;
        done(cluster, node, &["off", "--yes", &bindir])?;
        expect_plain(node)?;
        write(node, 1)?;
        done(cluster, node, &["on", "--yes", &bindir])?;
        cluster.settle()?;
        write(node, 2)?;
        expect_rows(cluster, "1 2")
    });
}

/// Where the nodes cannot agree any more, each server is told on its own machine.
#[test]
fn the_other_server_is_kept_down() {
    run(test_name!(), Cluster::builder().nodes(2), &lines(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let other = cluster.others(leader.id)[0];
        leader.query("CREATE TABLE kept (n int)")?;
        done(cluster, other, &["off", "--yes"])?;
        other.wait_gone(LONG_ENOUGH)?;
        ensure!(other.start().is_err(), "node {} runs", other.id);
        done(cluster, leader, &["off", "--yes"])?;
        expect_plain(leader)?;
        write(leader, 1)?;
        refused(cluster, other, &["on", "--yes"], "is running without biha")?;
        // The leader needs the other node, which may start now.
        let on_briefly = ["on", "--yes", "--timeout", "1"];
        // On a busy machine, the timeout can already expire during the server's start.
        ensure!(!bihactl(cluster, leader, &on_briefly)?.status.success(), "a node leads alone");
        leader.wait_answers(LONG_ENOUGH)?;
        refused(cluster, leader, &on_briefly, "on the other machines")?;
        done(cluster, other, &["on", "--yes"])?;
        done(cluster, leader, &["on", "--yes"])?;
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id == leader.id, "another node leads");
        expect_rows(cluster, "1")
    });
}

/// The application needs TLS, and the configuration still names a synchronous standby from before the conversion.
#[test]
fn applications_commit_after_every_exit() {
    run(test_name!(), Cluster::builder().encrypted().sync_standbys(1), &fault_lines(), |cluster, _| {
        let leader = cluster.node(1);
        leader.query("CREATE ROLE app LOGIN; CREATE TABLE kept (n int); GRANT ALL ON kept TO app")?;
        leader.prepend("pg_hba.conf", "hostssl postgres app all trust\nhostnossl all app all reject\n")?;
        leader.prepend("postgresql.conf", "synchronous_standby_names = 'former'\n")?;
        leader.set("ssl", "off")?;
        let insert = format!(
            "timeout 60 psql -h {} -U app -c 'INSERT INTO kept VALUES (1)' postgres",
            leader.address.host
        );
        let application_commits = || run_program(&mut manual::shell(cluster, leader, &insert));

        let said = done(cluster, leader, &["off", "--dry-run"])?;
        ensure!(
            said.contains("requires TLS: hostssl postgres app all")
                && said.contains("requires TLS: hostnossl all app all"),
            "{said}"
        );
        leader.query("ALTER SYSTEM RESET ssl")?;

        let said = done(cluster, leader, &["encryption", "off"])?;
        ensure!(
            said.contains("hostssl postgres app")
                && said.contains("hostnossl all app")
                && leader.value("SHOW biha.encryption")? == "offer",
            "{said}"
        );
        application_commits()?;

        ensure!(done(cluster, leader, &["off", "--yes"])?.contains("accepts writes"));
        application_commits()?;
        done(cluster, leader, &["on", "--yes"])?;
        cluster.settle()?;
        ensure!(!leader.data.join("server.biha.key").exists(), "a copy of the key is left");

        for (id, command) in manual::recipe("remove-cluster").commands() {
            run_program(&mut manual::shell(cluster, cluster.node(id), &command))?;
        }
        manual::recipe("remove-traces").text.lines().try_for_each(|line| leader.query(line).map(drop))?;
        expect_plain(leader)?;
        application_commits().map(drop)
    });
}

/// `ssl = off` in postgresql.auto.conf ends TLS together with biha, although a rule requires TLS.
#[test]
fn an_exit_that_locks_applications_out_is_no_success() {
    run(test_name!(), Cluster::builder().nodes(1).encrypted(), &fault_lines(), |cluster, _| {
        let node = cluster.node(1);
        node.prepend("pg_hba.conf", "hostssl postgres app all trust\n")?;
        node.set("ssl", "off")?;
        let said = expect_exit(cluster, node, &["off", "--yes", "--json"], 1)?;
        ensure!(
            said.contains(r#""changed":true"#) && said.contains("requires TLS, but ssl is off"),
            "{said}"
        );
        expect_plain(node)?;
        done(cluster, node, &["on", "--yes"])?;
        node.stop(StopMode::Fast)?;
        let said = expect_exit(cluster, node, &["remove"], 1)?;
        ensure!(said.contains("biha is removed, BUT the rule"), "{said}");
        Ok(())
    });
}

#[test]
fn the_client_rules_outlast_the_last_traces_and_a_new_conversion() {
    run(test_name!(), with_http().nodes(1), &lines(), |cluster, _| {
        let (node, rule) = (cluster.settle()?, "host postgres app all scram-sha-256");
        let typed = |command: &str| output(&mut manual::shell(cluster, node, command));
        let has_rule = || anyhow::Ok(fs::read_to_string(node.data.join("pg_hba.conf"))?.contains(rule));
        node.biha(&format!("SELECT biha.set_client_rules('pg_hba', '{{{rule}}}')"))?;
        wait_for("the rule", LONG_ENOUGH, || has_rule().unwrap_or(false))?;
        node.stop(StopMode::Fast)?;
        let said = done(cluster, node, &["remove"])?;
        ensure!(said.contains("no longer answer health checks"), "{said}");
        node.start()?;
        node.query("DROP DATABASE biha_db")?;
        node.stop(StopMode::Fast)?;
        let converted = typed(&format!(
            "bihactl init --convert -D /data/pg --host db1 --biha-port {}",
            node.control_port
        ))?;
        ensure!(converted.status.success(), "{}", both_streams(&converted));
        node.start()?;
        cluster.settle()?;
        done(cluster, node, &["settings", "set", "work_mem=5MB"])?;
        ensure!(has_rule()?, "an unrelated change has deleted the rule");
        Ok(())
    });
}
