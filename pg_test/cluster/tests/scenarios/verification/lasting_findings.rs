//! A check without a result is reported, and a finding stays until a later check clears it.

use std::fs::OpenOptions;
use std::io::Write;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;
use biha_health::Code;
use rustix::process::Signal;

use crate::common::{
    LONG_ENOUGH, expect_exit, fault_lines, listed_severity, shell, wait_process, wait_severity,
};

/// Runs the checks with a session in the next database.
fn check(node: &Node) -> Result<()> {
    ensure!(!node.biha("SELECT biha.run_checks(1)")?.is_empty(), "the checks have not run");
    Ok(())
}

#[test]
fn a_check_without_a_result_does_not_pass() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        // The worker's session must not keep its database from being copied.
        check(node)?;
        node.query("CREATE DATABASE shop TEMPLATE biha_db")?;
        let locker = Session::open(&node.address, "shop", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK pg_class")?;
        wait_severity(node, Code::CheckIncomplete, "error", || check(node))?;
        // It would now be the other database's turn.
        check(node)?;
        ensure!(listed_severity(node, Code::CheckIncomplete)? == "error");
        drop(locker);
        wait_severity(node, Code::CheckIncomplete, "", || check(node))?;

        let worker = wait_process(node, "biha checks", LONG_ENOUGH)?.pid;
        process::stop(worker)?;
        wait_severity(node, Code::CheckIncomplete, "error", || Ok(()))?;
        for command in ["status", "doctor"] {
            ensure!(expect_exit(cluster, node, &[command], 1)?.contains("\"biha checks\" hangs"));
        }
        [Signal::TERM, Signal::CONT].into_iter().try_for_each(|signal| process::signal(worker, signal))?;
        wait_severity(node, Code::CheckIncomplete, "", || check(node))
    });
}

#[test]
fn the_trial_start_decides_on_the_configuration() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        node.append("pg_hba.conf", "hostssl all all 192.0.2.1/32 scram-sha-256\n")?;
        ensure!(node.biha_value("SELECT count(*) FROM biha.configuration_errors()")? == "1");
        expect_exit(cluster, node, &["doctor"], 0)?;
        for line in
            ["shared_preload_libraries = 'biha, misspelled'\n", "ssl = on\nssl_cert_file = 'missing.crt'\n"]
        {
            node.append("postgresql.auto.conf", line)?;
            wait_severity(node, Code::ConfigurationError, "error", || check(node))?;
            node.edit("postgresql.auto.conf", |text| text.replace(line, ""))?;
            wait_severity(node, Code::ConfigurationError, "", || check(node))?;
        }
        Ok(())
    });
}

#[test]
fn a_removed_file_or_a_changed_mode_causes_a_trial_start() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let libraries = node.value("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
        shell(
            node,
            &format!(
                r#"
            mkdir conf.d; echo 'ssl = on' >conf.d/1.conf; echo 'ssl = off' >conf.d/2.conf; echo "include_dir 'conf.d'" >>postgresql.conf
            cp '{libraries}/dict_snowball.so' other.so; echo "shared_preload_libraries = 'biha, $PWD/other'" >>postgresql.auto.conf"#
            ),
        )?;
        node.restart(StopMode::Fast)?;
        wait_severity(cluster.settle()?, Code::ConfigurationError, "", || check(node))?;
        for (fault, remedy) in [
            ("mv conf.d/2.conf gone", "mv gone conf.d/2.conf"),
            ("mv other.so gone", "mv gone other.so"),
            ("chmod 777 .", "chmod 700 ."),
        ] {
            for (command, severity) in [(fault, "error"), (remedy, "")] {
                shell(node, command)?;
                wait_severity(node, Code::ConfigurationError, severity, || check(node)).context(command)?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_query_of_doctor_that_fails_is_an_error() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        expect_exit(cluster, node, &["doctor"], 0)?;
        node.biha("UPDATE pg_proc SET probin = 'gone' WHERE proname = 'check_logins'")?;
        ensure!(expect_exit(cluster, node, &["doctor"], 1)?.contains("[check_incomplete]"));
        Ok(())
    });
}

#[test]
fn an_unusable_database_is_remembered_across_a_restart() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        node.query("CREATE DATABASE shop")?;
        node.query("ALTER DATABASE shop SET session_preload_libraries = missing")?;
        wait_severity(node, Code::DatabaseUnusable, "critical", || check(node))?;
        // The list is published before the file is written.
        check(node)?;
        node.restart(StopMode::Fast)?;
        cluster.settle()?;
        wait_for("a run without further databases", LONG_ENOUGH, || {
            node.biha("SELECT biha.run_checks(0)").is_ok_and(|rows| !rows.is_empty())
        })?;
        ensure!(!listed_severity(node, Code::DatabaseUnusable)?.is_empty());
        node.query("ALTER DATABASE shop RESET ALL")?;
        wait_severity(node, Code::DatabaseUnusable, "", || check(node))
    });
}

#[test]
fn a_corrupt_page_is_remembered_across_a_restart() {
    let lines = [fault_lines(), vec![expect(" XX001 *page", "the scenario corrupts a page")]].concat();
    run(test_name!(), Cluster::builder().nodes(1), &lines, |cluster, _| {
        let node = cluster.leader()?;
        node.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let file = node.data.join(node.value("SELECT pg_relation_filepath('t')")?);
        node.stop(StopMode::Fast)?;
        OpenOptions::new().write(true).open(file)?.write_all(&[0xAB; 512])?;
        node.start()?;
        ensure!(cluster.settle()?.query("TABLE t").is_err());
        node.restart(StopMode::Fast)?;
        wait_severity(node, Code::CorruptPages, "error", || check(node))?;
        cluster.settle()?.query("DROP TABLE t")?;
        wait_severity(node, Code::CorruptPages, "", || check(node))
    });
}
