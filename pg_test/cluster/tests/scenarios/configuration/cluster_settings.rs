//! `bihactl settings` shows, compares and changes biha's cluster settings together with the parameters.

use std::fs;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines};
use crate::documentation::manual;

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

        let edited = first.replace("'node,continue'", "'node'\nwork_mem = 5MB")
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
        let expected = r#"node wait 1 300 {"2":"south"}"#;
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

/// Types a command line on a node's host, and returns its output.
fn typed(cluster: &Cluster, node: &Node, line: &str, code: i32) -> Result<String> {
    let ended = output(&mut manual::shell(cluster, node, line))?;
    ensure!(ended.status.code() == Some(code), "{line}: {}: {}", ended.status, both_streams(&ended));
    Ok(both_streams(&ended))
}

#[test]
fn a_saved_file_outlasts_a_node_and_its_mistakes_are_named() {
    let mut lines = fault_lines();
    lines
        .push(expect("ERROR:  unrecognized configuration parameter \"wrok_mem\"", "diff asks for this name"));
    lines.push(expect(
        "ERROR:  invalid configuration parameter name \"biha.durabilty\"",
        "diff asks for this name",
    ));
    run(test_name!(), Cluster::builder().nodes(1), &lines, |cluster, _| {
        let leader = cluster.node(1);
        let path = cluster.directory.join("cluster.conf");
        let with_file = |command: &str, text: &str, code| {
            fs::write(&path, text)?;
            settings(cluster, leader, &format!("{command} -f {}", path.display()), code)
        };
        settings(cluster, leader, "set work_mem=5MB", 0)?;
        let saved = settings(cluster, leader, "show --all", 0)?;
        let of_larger_cluster = format!("{saved}\n[Node 2]\nbiha.node_priority = 7\n");
        settings(cluster, leader, "set biha.heartbeat_max_lost=500", 0)?;
        for command in ["diff", "apply"] {
            let said = with_file(command, &of_larger_cluster, 0)?;
            ensure!(
                said.contains("[node 2] is ignored") && said.contains("- biha.heartbeat_max_lost = '500'"),
                "{said}"
            );
        }
        ensure!(
            settings(cluster, leader, "show --all", 0)? == saved,
            "the file has not restored the setting"
        );
        settings(cluster, leader, "set --node 2 biha.node_priority=7", 1)?;

        let said = with_file("apply", &format!("{saved}work_mem = 6MB"), 1)?;
        ensure!(said.contains("put a line [all] before it"), "{said}");
        let rule = "host all app 192.0.2.0/24 scram-sha-256\n";
        let said = with_file("diff", &format!("{saved}{rule}"), 2)?;
        ensure!(said.contains("put a line [pg_hba] before it"), "{said}");
        let said = with_file("apply --dry-run", &format!("[pg_hba]\n{rule}"), 0)?;
        ensure!(said.contains("has no cluster parameters, so all"), "{said}");
        let said = with_file("apply --dry-run", "work_mem = 6MB", 0)?;
        ensure!(!said.contains("are removed"), "{said}");
        let said = settings(cluster, leader, "reset --role follower work_mem", 0)?;
        ensure!(said.contains("settings reset --role all work_mem"), "{said}");
        // A former name, an application's name and a parameter that only superusers may read are no mistakes.
        let known = "sort_mem = 1MB\napp.note = a\nssl_ciphers = HIGH\nshared_preload_libraries = biha\n";
        with_file("diff", known, 0)?;
        let said = with_file("diff", &format!("{known}wrok_mem = 1MB\nbiha.durabilty = node"), 1)?;
        ensure!(said.contains("these parameters: biha.durabilty, wrok_mem\n"), "{said}");

        let edit = |editor: &str, code| {
            typed(cluster, leader, &format!("VISUAL=\"{editor}\" bihactl settings edit -D /data/pg"), code)
        };
        edit("sed -i -e /node_priority/s/-1/9/ -e '\\$a lock_timeout = 1h'", 0)?;
        let shown = settings(cluster, leader, "show --all", 0)?;
        ensure!(
            shown.contains("biha.node_priority = '9'") && shown.contains("lock_timeout = '1h'"),
            "{shown}"
        );
        let said = edit("bihactl settings set -D /data/pg biha.heartbeat_max_lost=400; true", 1)?;
        ensure!(said.contains("have changed meanwhile"), "{said}");
        ensure!(
            leader.value("SHOW biha.heartbeat_max_lost")? == "400",
            "the edited file has undone another change"
        );

        // script(1) provides a terminal.
        for (apply, answer, code, is_kept) in [
            ("true | bihactl settings apply -D /data/pg -f -", "no", 1, true),
            ("echo biha.lossless = warn | bihactl settings apply -D /data/pg -f -", "no", 1, true),
            ("bihactl settings apply -D /data/pg -f /dev/null", "no", 1, true),
            ("bihactl settings apply -D /data/pg -f /dev/null", "yes", 0, false),
        ] {
            typed(cluster, leader, &format!("echo {answer} | script -qec '{apply}' /dev/null"), code)?;
            ensure!(
                settings(cluster, leader, "show", 0)?.contains("work_mem") == is_kept,
                "the answer {answer} was ignored"
            );
        }
        settings(cluster, leader, "set work_mem=5MB", 0)?;
        with_file("apply", "", 0)?;
        ensure!(
            !settings(cluster, leader, "show", 0)?.contains("work_mem"),
            "a script cannot apply an empty file"
        );
        Ok(())
    });
}

#[test]
fn everyday_mistakes_get_a_hint() {
    let mut lines = fault_lines();
    lines.push(expect("ERROR:  ", "the names are wrong"));
    run(test_name!(), Cluster::builder().nodes(1), &lines, |cluster, _| {
        let leader = cluster.node(1);
        for (line, code, hint) in [
            ("set biha.durabilty=node", 1, "the cluster setting biha.durability."),
            ("set heartbeat_send_period=50", 1, "the cluster setting biha.heartbeat_send_period."),
            ("set --node 1 biha.priority=100", 1, "the cluster setting biha.node_priority."),
            ("set --node db1 biha.site=north", 2, "the column ID"),
            ("reset work_mm", 0, "work_mm is not set"),
            ("set max_connections=30", 0, "Stop all nodes"),
        ] {
            let said = settings(cluster, leader, line, code)?;
            ensure!(said.contains(hint) && !said.contains("--if-pending"), "{line}: {said}");
        }
        let said = settings(cluster, leader, "set work_mem=much", 1)?;
        ensure!(!said.contains("Perhaps"), "{said}");
        let said = typed(cluster, leader, "bihactl status -D /nonexistent", 2)?;
        ensure!(said.contains("omit -D"), "{said}");
        Ok(())
    });
}

#[test]
fn a_change_finds_its_way_to_a_superuser_on_the_leader() {
    let mut lines = fault_lines();
    lines.push(expect("FATAL:  pg_hba.conf rejects connection", "a route is closed"));
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let (leader, follower) = (cluster.node(1), cluster.node(2));
        let set_rule = |rule: &str, is_in_force: &dyn Fn() -> bool| {
            leader.edit("pg_hba.conf", |rules| {
                let others = rules.lines().filter(|line| !line.ends_with("# closed"));
                others.fold(format!("{rule} # closed\n"), |text, line| text + line + "\n")
            })?;
            typed(cluster, leader, "pg_ctl -D /data/pg reload", 0)?;
            wait_for("the rule to be in force", LONG_ENOUGH, is_in_force)
        };

        set_rule("host all postgres all reject", &|| leader.query("SELECT").is_err())?;
        let said = typed(cluster, follower, "bihactl settings set -D /data/pg \"app.note=it's\"", 1)?;
        let (_, hint) = said.split_once("that it names: ").with_context(|| said.clone())?;
        typed(cluster, leader, hint, 0)?;

        set_rule("local all all reject", &|| leader.query("SELECT").is_ok())?;
        typed(cluster, leader, "psql -c SELECT postgres", 2)?;
        settings(cluster, leader, "set work_mem=7MB", 0)?;
        settings(cluster, leader, "set -U postgres lock_timeout=1h", 0)?;
        let values = "SELECT concat_ws(' ', current_setting('app.note'), current_setting('work_mem'), current_setting('lock_timeout'))";
        follower.wait_value("the parameters", values, "it's 7MB 1h", LONG_ENOUGH)?;
        set_rule("", &|| typed(cluster, leader, "psql -c SELECT postgres", 0).is_ok())
    });
}
