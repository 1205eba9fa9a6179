//! Elections and replication work while others have broken the configuration files or changed the modes of biha's files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};

const UNUSABLE: &str = "WARNING:  configuration files are not usable";
const STREAMS: &str = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";

#[test]
fn a_failover_needs_no_valid_configuration_files() {
    let mut lines = failover_lines();
    lines.extend([
        expect(UNUSABLE, "the test has broken them"),
        expect("WARNING:  commented out lines", "the test has written them"),
        expect("WARNING:  password file", "the test has opened it for a moment"),
        expect("FATAL:  could not connect to the primary server", "the password file was ignored"),
    ]);
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let followers = cluster.others(leader.id);
        let (first, second) = (followers[0], followers[1]);
        let reload = |node: &Node| node.query("SELECT pg_reload_conf()").map(drop);
        let set_mode = |node: &Node, file: &str, mode| {
            fs::set_permissions(node.data.join(file), Permissions::from_mode(mode))
        };

        // A template without the include line is applied, and replication continues.
        let mark = first.log_mark();
        first.edit("postgresql.conf", |text| {
            let kept = text.lines().filter(|line| !line.contains("postgresql.biha.conf"));
            kept.chain([r#"search_path = '"it''s\\"'"#]).map(|line| format!("{line}\n")).collect()
        })?;
        reload(first)?;
        first.wait_log(mark, UNUSABLE, LONG_ENOUGH)?;
        first.wait_value(
            "biha's settings",
            "SHOW primary_slot_name",
            &format!("biha_node_{}", first.id),
            LONG_ENOUGH,
        )?;
        leader.wait_value("both followers to stream", STREAMS, "2", LONG_ENOUGH)?;

        first.append("postgresql.auto.conf", "work_mem = = 1\nprimary_conninfo = 'host=/nonexistent'\n")?;
        second.append("postgresql.conf", "work_mem = '7MB'\n")?;
        reload(second)?;
        second.wait_value("the valid change", "SHOW work_mem", "7MB", LONG_ENOUGH)?;
        let fallback = second.data.join("pg_biha/fallback.conf");
        wait_until("the change to be saved", LONG_ENOUGH, || {
            ensure!(fs::read_to_string(&fallback)?.contains("7MB"), "it is not in the fallback");
            Ok(())
        })?;
        set_mode(second, "postgresql.conf", 0o000)?;
        for node in [first, second] {
            set_mode(node, "pg_biha/secrets/pgsql_tmp/pgpass", 0o644)?;
        }
        leader.kill_all()?;
        let new = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        new.wait_value("the other node to stream", STREAMS, "1", LONG_ENOUGH)?;
        ensure!(first.value("SHOW search_path")? == r#""it's\""#, "the template's setting was lost");
        ensure!(second.value("SHOW work_mem")? == "7MB", "the last valid setting was lost");
        ensure!(second.value("SHOW config_file")?.ends_with("/postgresql.conf"), "another file is shown");

        let mark = second.log_mark();
        set_mode(second, "postgresql.conf", 0o600)?;
        second.append("postgresql.conf", "work_mem = '8MB'\n")?;
        reload(second)?;
        second.wait_log(mark, "the configuration files are usable again", LONG_ENOUGH)?;
        second.wait_value("the corrected file", "SHOW work_mem", "8MB", LONG_ENOUGH)
    });
}

/// None of these changes disturbs a running follower, but each would end its promotion, its next login or its next start.
#[test]
fn a_failover_survives_changes_that_followers_do_not_notice() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  created directory * again", "it was removed"));
    expected.push(expect("WARNING:  restored file \"pg_biha/secrets/pgsql_tmp/pgpass\"", "it was removed"));
    run(test_name!(), Cluster::builder(), &expected, |cluster, _| {
        let old = cluster.leader()?;
        for node in cluster.others(old.id) {
            node.prepend("postgresql.conf", "recovery_end_command = '/nowhere/command'\n")?;
            node.query("SELECT pg_reload_conf()")?;
            fs::remove_file(node.data.join("pg_biha/secrets/pgsql_tmp/pgpass"))?;
            fs::remove_dir(node.data.join("pg_notify"))?;
            fs::set_permissions(node.data.join("pg_wal"), Permissions::from_mode(0o500))?;
        }
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        cluster.settle()?;
        new.edit("postgresql.conf", |text| text.replace("/nowhere/command", ""))?;
        make_leader(cluster, old.id).map(drop)
    });
}
