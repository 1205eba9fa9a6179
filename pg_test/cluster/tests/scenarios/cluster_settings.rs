//! `bihactl settings` shows, compares and changes biha's cluster settings together with the parameters.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines};

fn settings(cluster: &Cluster, node: &Node, line: &str, code: i32) -> Result<String> {
    expect_exit(cluster, node, &Vec::from_iter(["settings"].into_iter().chain(line.split(' '))), code)
}

#[test]
fn one_file_holds_every_setting() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        let path = cluster.directory.join("cluster.conf");
        let with_file = |command: &str, text: &str, code| {
            fs::write(&path, text)?;
            settings(cluster, leader, &format!("{command} -f {}", path.display()), code)
        };
        let first = settings(cluster, follower, "show --all", 0)?;
        let with_setters = "SELECT string_agg(name, ' ') FROM pg_settings WHERE name ^@ 'biha.' AND context = 'internal' \
                            AND to_regproc('biha.set_' || substr(name, 6)) IS NOT NULL";
        for name in leader.biha_value(with_setters)?.split(' ') {
            ensure!(first.contains(&format!("\n{name} = ")), "{name} is missing: {first}");
        }
        ensure!(with_file("diff", &first, 0)?.trim().is_empty(), "the file differs from its cluster");

        let edited = first.replace("'async'", "'node,continue'\nwork_mem = 5MB")
            + "\n[node 2]\nbiha.node_priority = 300\nbiha.site = south\n[all]\nbiha.max_replay_lag = 1min\n";
        let said = with_file("diff", &edited, 0)?;
        ensure!(said.contains("+ [node 2] biha.site = 'south'") && said.contains("+ work_mem"), "{said}");
        with_file("apply --dry-run", &edited, 0)?;
        with_file("apply", &format!("{edited}biha.nquorum = 3"), 1)?;
        with_file("apply", &format!("{edited}work_mem = much"), 1)?;
        ensure!(settings(cluster, leader, "show --all", 0)? == first, "a refused file has changed something");

        with_file("apply -U postgres", &edited, 0)?;
        let in_force = "SELECT concat_ws(' ', level, when_unavailable, sync_standbys, priority, current_setting('biha.sites')) \
                        FROM biha.durability(), biha.config() WHERE id = 2";
        let expected = r#"node continue 1 300 {"2":"south"}"#;
        ensure!(leader.biha_value(in_force)? == expected, "{}", leader.biha_value(in_force)?);
        ensure!(with_file("apply --json", &edited, 0)?.contains(r#""changed":false"#));
        // This is a file of a release that had only parameters.
        with_file("apply", "work_mem = 6MB", 0)?;
        ensure!(leader.biha_value(in_force)? == expected, "a setting was reset");

        // The members' role suffices, and PGUSER names the superuser for a parameter.
        leader.query("CREATE ROLE boss LOGIN SUPERUSER")?;
        leader.prepend("pg_hba.conf", "local all boss trust\n")?;
        leader.query("SELECT pg_reload_conf()")?;
        for (node, assignment) in [(follower, "biha.durability=async"), (leader, "work_mem=7MB")] {
            let mut command = node.runner.command(&cluster.bihactl);
            run_program(
                command.args(["settings", "set", assignment, "-D"]).arg(&node.data).env("PGUSER", "boss"),
            )?;
        }
        ensure!(settings(cluster, leader, "history", 0)?.contains("by boss"), "PGUSER was ignored");
        settings(cluster, leader, "reset --node 2 biha.node_priority", 0)?;
        ensure!(leader.biha_value(in_force)? == r#"async wait 0 -1 {"2":"south"}"#);

        // Only the leader knows that too few voters answer for the second change.
        settings(cluster, leader, "set --node 2 biha.can_vote=off", 0)?;
        follower.stop(StopMode::Fast)?;
        let is_online = "SELECT online FROM biha.status_v WHERE id = 2";
        leader.wait_biha_value("the end of node 2", is_online, "f", LONG_ENOUGH)?;
        let said = with_file(
            "apply",
            "work_mem = 8MB\n[node 1]\nbiha.node_priority = 5\n[node 2]\nbiha.can_vote = on",
            1,
        )?;
        ensure!(
            said.contains(
                "Applied before this error: the cluster parameters, biha.node_priority = '5' for node 1."
            ) && said.contains("Still to be applied: biha.can_vote = 'on' for node 2."),
            "{said}"
        );
        Ok(())
    });
}

#[test]
fn a_new_node_does_not_inherit_a_site() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        settings(cluster, cluster.node(1), "set --node 1 biha.site=north", 0)?;
        let inherited =
            cluster.add_node()?.value("SELECT count(*) FROM pg_file_settings WHERE name = 'biha.site'")?;
        ensure!(inherited == "0", "the new node's files name a site");
        Ok(())
    });
}
