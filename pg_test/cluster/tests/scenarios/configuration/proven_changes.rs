//! A change of the cluster parameters proves itself on a running server, or is undone.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, make_leader, shell};

fn wait_setting(node: &Node, name: &str, value: &str) -> Result<()> {
    node.wait_value(name, &format!("SHOW {name}"), value, LONG_ENOUGH)
}

#[test]
fn values_that_lock_the_members_out_are_refused() {
    run(test_name!(), Cluster::builder().encrypted().sync_standbys(1), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        // A server starts with this certificate, but SCRAM's channel binding cannot use it.
        let create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=db -keyout new.key -out new.crt";
        cluster.nodes().iter().try_for_each(|node| shell(node, create).map(drop))?;
        let mark = leader.log_mark();
        let said = expect_exit(
            cluster,
            leader,
            &["settings", "set", "ssl=on", "ssl_cert_file=new.crt", "ssl_key_file=new.key"],
            1,
        )?;
        ensure!(said.contains("the members cannot log in"), "{said}");
        ensure!(
            !leader.log_since(mark)?.contains("changed to \"new.crt\""),
            "the leader has tried the values"
        );
        ensure!(leader.biha_value("SELECT count(*) FROM biha.parameter_versions")? == "0");
        leader.kill_all()?;
        cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?.query("CREATE TABLE confirmed ()").map(drop)
    });
}

#[test]
fn a_rollback_needs_no_leader() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        for value in ["work_mem=5MB", "work_mem=6MB"] {
            expect_exit(cluster, leader, &["settings", "set", value], 0)?;
        }
        expect_exit(cluster, leader, &["service-mode", "on"], 0)?;
        leader.stop(StopMode::Fast)?;
        let followers = cluster.others(leader.id);
        expect_exit(cluster, followers[0], &["settings", "rollback", "1"], 0)?;
        followers.iter().try_for_each(|node| wait_setting(node, "work_mem", "5MB"))?;

        leader.start()?;
        for node in cluster.nodes() {
            node.wait_biha_value(
                "the stored rollback",
                "SELECT version FROM biha.parameter_status()",
                "3",
                LONG_ENOUGH,
            )?;
            wait_setting(node, "work_mem", "5MB")?;
        }
        expect_exit(cluster, leader, &["settings", "set", "work_mem=7MB"], 0)?;
        cluster.nodes().iter().try_for_each(|node| wait_setting(node, "work_mem", "7MB"))
    });
}

#[test]
fn a_rolling_restart_stops_at_a_node_that_no_longer_answers_http() {
    run(test_name!(), with_http(), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        // PostgreSQL can use an encrypted key, but the HTTP server cannot.
        let encrypt =
            "openssl pkey -in pg_biha/secrets/pgsql_tmp/node.key -aes128 -passout pass:word -out locked.key";
        cluster.nodes().iter().try_for_each(|node| shell(node, encrypt).map(drop))?;
        let tls = [
            "ssl=on",
            "ssl_cert_file=pg_biha/node.crt",
            "ssl_key_file=locked.key",
            "ssl_passphrase_command=echo word",
            "biha.http_ssl=on",
        ];
        let started = || -> Result<Vec<String>> {
            cluster.nodes().iter().map(|node| node.value("SELECT pg_postmaster_start_time()")).collect()
        };
        let before = started()?;
        expect_exit(cluster, leader, &[&["settings", "set"], &tls[..]].concat(), 0)?;
        let said = expect_exit(cluster, leader, &["restart", "--rolling"], 1)?;
        ensure!(said.contains("HTTP"), "{said}");
        let answers = |node| http::status(node, "/health").is_ok_and(|status| status == 200);
        wait_for("plain HTTP", LONG_ENOUGH, || cluster.nodes().iter().all(answers))?;
        ensure!(cluster.settle()?.id == leader.id);
        ensure!(
            started()?.iter().filter(|time| !before.contains(time)).count() == 1,
            "more than one node was restarted"
        );
        Ok(())
    });
}

/// Adds a library to the cluster parameters, calls `meanwhile`, and restarts the follower without that library. Returns the follower.
fn lose_library(cluster: &Cluster, meanwhile: impl FnOnce(&Node) -> Result<()>) -> Result<&Node> {
    let leader = cluster.settle()?;
    let follower = cluster.others(leader.id)[0];
    let library = cluster.directory.join("library.so");
    fs::copy(
        leader.value("SELECT setting || '/dict_snowball.so' FROM pg_config WHERE name = 'PKGLIBDIR'")?,
        &library,
    )?;
    expect_exit(
        cluster,
        leader,
        &["settings", "set", &format!("shared_preload_libraries=biha, {}", library.display())],
        0,
    )?;
    meanwhile(leader)?;
    fs::remove_file(library)?;
    follower.stop(StopMode::Fast)?;
    follower.start_unawaited().map(|()| follower)
}

#[test]
fn a_server_that_does_not_start_returns_to_the_previous_values() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let follower = lose_library(cluster, |leader| {
            leader.biha("SELECT biha.service_mode(true)")?;
            leader.restart(StopMode::Fast)?;
            leader.wait_state(&["LEADER_RW"], LONG_ENOUGH).map(drop)
        })?;
        let refusal = "SELECT count(*) FROM biha.parameter_status() WHERE refused_version = 1";
        follower.wait_biha_value("the refusal", refusal, "1", LONG_ENOUGH)?;
        // The leader runs with the library, so the change stays until the operator withdraws it.
        expect_exit(cluster, cluster.settle()?, &["settings", "rollback", "0"], 0)?;
        follower.wait_biha_value("the end of the refusal", refusal, "0", LONG_ENOUGH)?;
        ensure!(!cluster.leader()?.log_since(0)?.contains("need a restart are rolled back"));
        Ok(())
    });
}

#[test]
fn values_with_which_a_start_fails_are_withdrawn_from_all_nodes() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let follower = lose_library(cluster, |leader| {
            expect_exit(cluster, leader, &["settings", "set", "work_mem=5MB"], 0).map(drop)
        })?;
        for node in cluster.nodes() {
            wait_setting(node, "biha.parameters_version", "3")?;
            let file = fs::read_to_string(node.data.join("postgresql.cluster.conf"))?;
            ensure!(file.contains("work_mem") && !file.contains("library.so"), "{file}");
        }
        // A rolling restart that is in progress must still stop, and the next rolling restart must not.
        let objection = "SELECT count(*) FROM biha.check_service() WHERE part = 'parameters'";
        ensure!(follower.biha_value(objection)? == "1");
        follower.restart(StopMode::Fast)?;
        follower.wait_biha_value("the end of the objection", objection, "0", LONG_ENOUGH)
    });
}

#[test]
fn two_nodes_restart_with_a_lowered_limit() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        expect_exit(cluster, leader, &["settings", "set", "max_connections=80"], 0)?;
        expect_exit(cluster, leader, &["restart", "--rolling", "--if-pending", "--allow-pause"], 0).map(drop)
    });
}

#[test]
fn a_scheduled_switchover_is_skipped_once_its_leader_has_moved() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        make_leader(cluster, 1)?.biha("SELECT biha.schedule_switchover_from(1, now() + '15 s')")?;
        let leader = make_leader(cluster, 2)?;
        let term = leader.own_status()?.term;
        leader.wait_biha_value(
            "the scheduled time",
            "SELECT count(*) FROM biha.scheduled_v",
            "0",
            LONG_ENOUGH,
        )?;
        ensure!(cluster.settle()?.own_status()?.term == term, "the leader has moved again");
        Ok(())
    });
}

#[test]
fn a_restore_has_the_parameters_of_the_time_that_it_reaches() {
    run(test_name!(), Cluster::builder().nodes(2).small_segments(), &fault_lines(), |cluster, _| {
        let restored = cluster.next_node()?;
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        expect_exit(cluster, leader, &["settings", "set", "--role", "follower", "work_mem=256MB"], 0)?;
        let restore = crate::commits::lost_rows::back_up(cluster, follower)?;
        expect_exit(cluster, leader, &["settings", "set", "timezone=Asia/Tokyo"], 0)?;
        leader.query("SELECT pg_switch_wal()")?;
        let (fetch, port) =
            (format!("cp {}/pg_wal/%f %p", leader.data.display()), restored.address.port.to_string());
        expect_exit(
            cluster,
            &restored,
            &["restore", "--yes", "--from-backup", &restore, "--restore-command", &fetch, "-p", &port],
            0,
        )?;
        restored.stop(StopMode::Fast)?;
        for (name, value) in [("work_mem", "4096"), ("timezone", "Asia/Tokyo")] {
            let found =
                run_program(restored.program("postgres").args(["-C", name, "-D"]).arg(&restored.data))?;
            ensure!(found.trim() == value, "{name} is {found}");
        }
        Ok(())
    });
}

#[test]
fn a_value_that_harms_only_a_leader_is_undone_on_all_nodes() {
    require(Need::Network);
    require(Need::PacketQueue);
    run(test_name!(), Cluster::builder().sync_standbys(1), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        // No reply can arrive within the timeout.
        cluster.network()?.put_far(leader.id, 5)?;
        let said = expect_exit(
            cluster,
            leader,
            &["settings", "set", "--timeout", "120", "wal_sender_timeout=1"],
            1,
        )?;
        ensure!(said.contains("rolled back"), "{said}");
        for node in cluster.nodes() {
            node.wait_value("the stored rollback", "SHOW biha.parameters_version", "2", LONG_ENOUGH)?;
            ensure!(node.value("SHOW wal_sender_timeout")? == "1min");
        }
        Ok(())
    });
}
