//! Cluster parameters reach every node, whatever happens to it, and no node applies a value with which it would not start.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::server_message;
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::write_magic;
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use serde_json::{Value, json};

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::membership::sites::bihactl;

const FILE: &str = "postgresql.cluster.conf";

/// Runs `bihactl settings` as a superuser. Returns its exit code and its output.
fn settings(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    settings_as("postgres", cluster, node, arguments)
}

fn settings_as(
    user: &str,
    cluster: &Cluster,
    node: &Node,
    arguments: &[&str],
) -> Result<(Option<i32>, String)> {
    let mut command = node.runner.command(&cluster.bihactl);
    command.arg("settings").args(arguments).args(["-U", user, "--host", &node.address.host]);
    command.args(["-p", &node.address.port.to_string()]).env("VISUAL", "sed -i s/5MB/6MB/");
    let done = output(&mut command)?;
    Ok((done.status.code(), both_streams(&done)))
}

/// The JSON of a command that must succeed.
fn answer(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Result<Value> {
    let (code, text) = settings(cluster, node, &[arguments, &["--json"]].concat())?;
    ensure!(code == Some(0), "{arguments:?}: {text}");
    text.lines().find_map(|line| serde_json::from_str(line).ok()).with_context(|| text.clone())
}

/// Runs a command that must change the parameters, and then again, which must not.
fn change(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Result<()> {
    for is_first in [true, false] {
        let answer = answer(cluster, node, arguments)?;
        ensure!(answer["changed"] == is_first, "{arguments:?}: {answer}");
    }
    Ok(())
}

fn wait_setting(node: &Node, name: &str, value: &str) -> Result<()> {
    let sql = format!("SELECT coalesce(current_setting('{name}', true), '')");
    node.wait_value(&format!("{name} on node {}", node.id), &sql, value, LONG_ENOUGH)
}

fn wait_shown(cluster: &Cluster, node: &Node, part: &str) -> Result<()> {
    wait_until(&format!("show to print {part:?}"), LONG_ENOUGH, || {
        let (_, text) = settings(cluster, node, &["show"])?;
        ensure!(text.contains(part), "{text}");
        Ok(())
    })
}

#[test]
fn parameters_are_versioned_and_follow_the_role() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  permission denied to change cluster parameters", "a manager is no superuser"));
    lines.push(expect("ERROR:  node * cannot use these parameters", "a library is missing"));
    lines.push(expect("WARNING:  configuration files are not usable", "a file has a mistake"));
    run(test_name!(), Cluster::builder().nodes(2).referee(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let as_manager =
            "SET ROLE \"BIHA_CLUSTER_MANAGEMENT_ROLE\"; SELECT biha.set_parameter('work_mem', '5MB')";
        let as_writer = "SET ROLE pg_write_all_data; INSERT INTO biha.parameter_versions (version, parameters) VALUES (1, '{}')";
        for change in [as_manager, as_writer] {
            let error = leader.biha(change).err().context(change)?;
            ensure!(sqlstate(&error).as_deref() == Some("42501"), "{error:#}");
        }
        let (code, text) = settings(cluster, follower, &["set", "shared_preload_libraries=biha,gone"])?;
        ensure!(code == Some(1) && text.contains("could not access file \"gone\""), "{text}");
        let dry_run = answer(cluster, follower, &["set", "work_mem=5MB", "--dry-run"])?;
        ensure!(
            dry_run["changed"] == false && dry_run["changes"][0]["new"] == "5MB" && dry_run["version"] == 0,
            "{dry_run}"
        );
        ensure!(cluster.servers().all(|node| !node.data.join(FILE).exists()), "a file was written");

        let note = "it's a \\ # \"note\"";
        change(cluster, follower, &["set", "Work_Mem=5MB", &format!("app.note={note}")])?;
        leader.biha("SELECT biha.set_parameter('work_mem', '7MB', 'follower')")?;
        wait_setting(follower, "work_mem", "7MB")?;
        wait_setting(follower, "app.note", note)?;
        change(cluster, leader, &["edit"])?;
        wait_setting(leader, "work_mem", "6MB")?;

        let file = cluster.directory.join("wanted.conf");
        let (_, shown) = settings(cluster, leader, &["show"])?;
        fs::write(&file, format!("max_connections = 120\r\n{shown}"))?;
        let file = file.display().to_string();
        let changes = json!([{"name": "max_connections", "role": "all", "old": null, "new": "120"}]);
        ensure!(answer(cluster, leader, &["diff", "-f", &file])? == changes, "another difference");
        change(cluster, leader, &["apply", "-f", &file])?;
        for node in [leader, follower] {
            wait_shown(cluster, leader, &format!("node {}: pending restart: max_connections", node.id))?;
        }
        for said in ["were restarted", "unchanged"] {
            cluster.settle()?;
            let (code, text) = bihactl(cluster, leader, "restart", &["--rolling", "--if-pending"])?;
            ensure!(code == Some(0) && text.contains(said), "{text}");
        }
        let (leader, follower) = (follower, leader);
        for (node, work_mem) in [(leader, "6MB"), (follower, "7MB")] {
            wait_setting(node, "max_connections", "120")?;
            wait_setting(node, "work_mem", work_mem)?;
        }

        follower.set("work_mem", "9MB")?;
        let overridden = format!("work_mem is overridden by \"{}", follower.data.display());
        wait_shown(cluster, leader, &format!("node {}: {overridden}", follower.id))?;
        let (code, text) = bihactl(cluster, leader, "doctor", &[])?;
        ensure!(text.contains(&overridden) && !text.contains("work_mem is \""), "exit code {code:?}: {text}");

        change(cluster, leader, &["reset", "work_mem"])?;
        wait_setting(leader, "work_mem", "4MB")?;
        change(cluster, leader, &["rollback", "4"])?;
        wait_setting(leader, "work_mem", "6MB")?;
        change(cluster, leader, &["import"])?;
        let imported =
            "SELECT string_agg(name, ',') FROM biha.parameters_v WHERE name IN ('port', 'wal_level')";
        ensure!(leader.biha_value(imported)? == "wal_level", "the node's own settings were imported");
        let history = answer(cluster, leader, &["history"])?;
        ensure!(history[3]["changes"] == changes && history[6]["author"] == "postgres", "{history}");
        ensure!(!cluster.referee().data.join(FILE).exists(), "the referee has the parameters");

        change(cluster, leader, &["set", "default_transaction_read_only=on"])?;
        let advice = wait_until("status to report the parameter", LONG_ENOUGH, || {
            let (_, text) = bihactl(cluster, leader, "status", &[])?;
            anyhow::Ok(text.split_once("bihactl settings ").with_context(|| text.clone())?.1.to_owned())
        })?;
        change(cluster, leader, &advice.split_whitespace().take(2).collect::<Vec<_>>())?;
        wait_setting(leader, "default_transaction_read_only", "off")?;

        // A new leader takes the values of its role even if its own files have a mistake.
        follower.query("ALTER SYSTEM RESET work_mem")?;
        follower.query("SELECT pg_reload_conf()")?;
        wait_setting(follower, "work_mem", "7MB")?;
        wait_setting(follower, "biha.parameters_version", "9")?;
        cluster.settle()?;
        follower.append("postgresql.conf", "work_mme = 1\n")?;
        cluster.set_leader(leader, follower.id)?;
        wait_setting(follower, "work_mem", "6MB")?;
        follower.edit("postgresql.conf", |text| text.replace("work_mme = 1\n", ""))?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_node_applies_only_what_it_can_start_with() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  node * cannot use these parameters", "it lacks the directory"));
    lines.push(expect("WARNING:  node * has not checked the parameters", "it is down"));
    lines.push(expect(
        "WARNING:  version * of the cluster parameters is not applied",
        "it lacks the directory",
    ));
    run(
        test_name!(),
        Cluster::builder().setting("biha.watchdog_timeout", "0"),
        &lines,
        |cluster, figures| {
            let leader = cluster.leader()?;
            let [other, away] = cluster.others(leader.id)[..] else { bail!("three nodes") };
            // Only with the collector does the server need its log directory, which one node could not create.
            away.query("ALTER SYSTEM SET log_directory = '/nowhere/log'")?;
            let collect = "SELECT biha.set_parameter('logging_collector', 'on')";
            let error = leader.biha(collect).err().context("the change was accepted")?;
            ensure!(format!("{error:#}").contains(&format!("node {} cannot use", away.id)), "{error:#}");

            away.stop(StopMode::Fast)?;
            leader.biha(&format!("SELECT biha.set_parameter('work_mem', '5MB'); {collect}"))?;
            wait_setting(other, "work_mem", "5MB")?;
            away.start()?;
            wait_shown(
                cluster,
                leader,
                &format!("node {}: version 2 is not applied: the server would not", away.id),
            )?;
            away.restart(StopMode::Fast)?;
            wait_setting(away, "work_mem", "4MB")?;
            away.set("logging_collector", "off")?;
            wait_setting(away, "work_mem", "5MB")?;
            cluster.settle()?;
            let partly_undone = "BEGIN; SELECT biha.reset_parameter('logging_collector'); \
            SAVEPOINT s; SELECT biha.reset_parameter('work_mem'); ROLLBACK TO s; COMMIT";
            leader.biha(partly_undone)?;
            for node in cluster.nodes() {
                wait_setting(node, "biha.parameters_version", "3")?;
            }

            // A crash between the two writes leaves the file without its include line.
            away.kill_all()?;
            away.wait_gone(LONG_ENOUGH)?;
            away.edit("postgresql.biha.conf", |text| {
                text.replace(&format!("include_if_exists '{FILE}'\n"), "")
            })?;
            away.start()?;
            wait_setting(away, "work_mem", "5MB")?;

            // The leader applies a version that no follower receives, so the failover loses it.
            cluster.settle()?;
            leader.stop_replicating()?;
            leader.biha("SELECT biha.set_parameter('work_mem', '6MB')")?;
            wait_setting(leader, "work_mem", "6MB")?;
            leader.kill_all()?;
            leader.wait_gone(LONG_ENOUGH)?;
            let successor = cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
            // On a very slow machine biha replaces the frozen senders first, and the version survives.
            let surviving =
                successor.biha_value("SELECT value FROM biha.parameters_v WHERE name = 'work_mem'")?;
            figures.note("work_mem after the failover", &surviving);
            leader.start_unawaited()?;
            wait_setting(leader, "work_mem", &surviving)?;

            cluster.settle()?;
            successor.biha("SELECT biha.set_parameter('shared_preload_libraries', 'biha, plpgsql')")?;
            let version = successor.biha_value("SELECT max(version) FROM biha.parameter_versions")?;
            for node in cluster.nodes() {
                wait_setting(node, "biha.parameters_version", &version)?;
            }
            cluster.settle()?;
            write_magic(cluster)?;
            let added = cluster.add_node()?.id;
            let added = cluster.node(added);
            ensure!(
                added.value("SHOW shared_preload_libraries")? == "biha, plpgsql",
                "the new node needs a restart"
            );
            Ok(())
        },
    );
}

#[test]
fn a_rule_is_not_reported_as_removed_while_a_node_has_its_own_copy() {
    const RULE: &str = "host postgres report 192.0.2.7/32 trust";
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let file = cluster.directory.join("wanted.conf").display().to_string();
        let apply = ["apply", "-f", &file];
        fs::write(&file, format!("[pg_hba]\nhost all postgres all trust\n{RULE}"))?;
        change(cluster, leader, &apply)?;
        follower.append("pg_hba.conf", &format!("{}  # imported\n", RULE.replace(' ', "\t")))?;

        fs::write(&file, "[pg_hba]\nhost all postgres all trust")?;
        let (code, said) = settings(cluster, leader, &apply)?;
        let place = format!("pg_hba.conf of node {}: {RULE}", follower.id);
        ensure!(code == Some(1) && said.contains(&place), "{said}");
        follower.edit("pg_hba.conf", |rules| {
            rules.lines().filter(|line| !line.ends_with("# imported")).collect::<Vec<_>>().join("\n")
        })?;
        change(cluster, leader, &apply)
    });
}

#[test]
fn client_rules_reach_all_nodes_and_lock_nobody_out() {
    let mut lines = failover_lines();
    lines.push(expect("ERROR:  node * cannot use these parameters", "a rule has a mistake"));
    lines.push(expect("FATAL:  *pg_hba.conf *user \"admin\"", "the rules do not admit this user at times"));
    lines.push(expect("FATAL:  password authentication failed for user \"admin\"", "initdb's rule applies"));
    lines.push(expect(
        "FATAL:  *pg_hba.conf *user \"biha_replication_user\"",
        "a rule is tried that rejects the members",
    ));
    lines.push(expect(
        "WARNING:  version * has no host rule",
        "the node may read a file that is half written",
    ));
    lines.push(expect("WARNING:  version * lacks the line", "the node may read a file that is half written"));
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        leader.query("CREATE ROLE admin LOGIN SUPERUSER")?;
        // After its crash below, the follower accepts logins as of its last restartpoint.
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        follower.query("CHECKPOINT")?;
        let read =
            |node: &Node| ["pg_hba.conf", "pg_ident.conf"].map(|name| fs::read(node.data.join(name)).ok());
        let before = read(follower);
        let file = cluster.directory.join("wanted.conf").display().to_string();
        let apply = ["apply", "-f", &file];
        for (text, reason) in
            [("[pg_hba]\nhost all all all truts", "truts"), ("[pg_ident]\nops alice", "missing entry")]
        {
            fs::write(&file, text)?;
            let (code, said) = settings(cluster, leader, &apply)?;
            ensure!(code == Some(1) && said.contains(reason), "{said}");
        }

        // The last rule would refuse the members, if their own rules did not come first.
        let reject = "host all postgres all trust\nhost all,replication all all reject";
        fs::write(&file, format!("[pg_hba]\nhost all admin all trust\n{reject}\n[pg_ident]\nops alice app"))?;
        change(cluster, leader, &apply)?;
        let wait_admitted = |node: &Node| {
            wait_until("the rule to admit its user", LONG_ENOUGH, || {
                let (code, said) = settings_as("admin", cluster, node, &["history"])?;
                ensure!(code == Some(0), "{said}");
                Ok(())
            })
        };
        for node in [leader, follower] {
            wait_admitted(node)?;
            ensure!(node.biha_value("SELECT * FROM biha.user_name_maps()")? == "ops alice app", "no map");
            let refused = "SELECT count(error) FROM biha.check_logins()";
            node.wait_biha_value("the members to log in", refused, "0", LONG_ENOUGH)?;
        }

        let version = "SELECT max(version) FROM biha.parameter_versions";
        let stored = [leader, follower].map(read);
        fs::write(&file, format!("[pg_hba]\n{reject}"))?;
        let (code, said) = settings_as("admin", cluster, leader, &apply)?;
        ensure!(code == Some(1) && said.contains("this login would be locked out"), "{said}");
        ensure!(!said.contains(", the leader") && leader.biha_value(version)? == "1", "{said}");
        ensure!([leader, follower].map(read) == stored, "the rules were not taken back");

        // A server dies while it has rules on trial that lock this user out.
        let proposer = Session::open(&leader.address, "biha_db", LONG_ENOUGH)?;
        proposer.query("BEGIN; SELECT biha.set_client_rules('pg_hba', '{host all admin all reject}')")?;
        let trial = Session::open(&follower.address, "biha_db", LONG_ENOUGH)?;
        trial.query("BEGIN; SELECT biha.try_client_rules()")?;
        ensure!(read(follower) != stored[1], "the rules are not on trial");
        follower.kill_all()?;
        follower.wait_gone(LONG_ENOUGH)?;
        drop((proposer, trial));
        follower.start_unawaited()?;
        wait_admitted(follower)?;
        wait_until("the previous rules", LONG_ENOUGH, || {
            ensure!(read(follower) == stored[1], "the files differ");
            Ok(())
        })?;
        cluster.settle()?;
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];

        // The follower admits the members' WAL receivers only by a line below the block.
        fs::write(&file, "[pg_hba]\nhost all admin,postgres all trust")?;
        change(cluster, leader, &apply)?;
        let streams = "host    replication     biha_replication_user all     scram-sha-256\n";
        wait_setting(follower, "biha.parameters_version", "2")?;
        follower.edit("pg_hba.conf", |text| text.replace(streams, "") + streams)?;
        let by_sql =
            leader.biha("SELECT biha.set_client_rules('pg_hba', '{host replication all all reject}')");
        let (_, detail, _) = by_sql.err().as_ref().and_then(server_message).unwrap_or_default();
        ensure!(detail.contains("could no longer log in"), "SQL has locked out the members: {detail}");
        fs::write(&file, format!("[pg_hba]\n{reject}\n[pg_ident]\nops alice app"))?;
        let forced = [&apply[..], &["--force", "--timeout=120"]].concat();
        let (code, said) = settings_as("admin", cluster, leader, &forced)?;
        ensure!(
            code == Some(1) && said.contains(&format!("could no longer log in to node {}", follower.id)),
            "{said}"
        );
        follower.edit("pg_hba.conf", |text| {
            text.replace(streams, "").replace("# END biha", &format!("{streams}# END biha"))
        })?;
        let (code, said) = settings_as("admin", cluster, leader, &forced)?;
        ensure!(code == Some(0) && leader.biha_value(version)? == "3", "{said}");
        wait_setting(leader, "biha.parameters_version", "3")?;

        // A template replaces the file.
        wait_setting(follower, "biha.parameters_version", "3")?;
        follower.edit("pg_hba.conf", |_| {
            String::from_utf8_lossy(before[0].as_deref().unwrap_or_default()).into()
        })?;
        follower.query("SELECT pg_reload_conf()")?;
        let restored = "SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'reject'";
        follower.wait_value("the block to be restored", restored, "1", LONG_ENOUGH)?;

        for name in ["pg_hba", "pg_ident"] {
            leader.biha(&format!("SELECT biha.set_client_rules('{name}', '{{}}')"))?;
        }
        wait_setting(follower, "biha.parameters_version", "5")?;
        ensure!(read(follower) == before, "the rules have left a trace");

        // Other nodes lack the file that the rule names, and its comment is not in UTF-8.
        wait_setting(leader, "biha.parameters_version", "5")?;
        fs::write(leader.data.join("users"), b"admin # f\xfcr mich\r\n\"all\"\r\n")?;
        leader.append("pg_hba.conf", "host shop @users \\\n 10.0.0.0/8 md5\n")?;
        leader.append("pg_ident.conf", "ops \"a b\" admin\n")?;
        change(cluster, leader, &["import", "--timeout=120"])?;
        wait_setting(follower, "biha.parameters_version", "6")?;
        let [hba, ident] =
            read(follower).map(|text| String::from_utf8_lossy(&text.unwrap_or_default()).into_owned());
        ensure!(hba.contains("\nhost shop admin,\"all\" 10.0.0.0/8 md5\n# END cluster rules"), "{hba}");
        ensure!(ident.contains("\nops \"a b\" admin\n"), "{ident}");
        Ok(())
    });
}

#[test]
fn a_node_that_refuses_a_version_takes_the_previous_values_for_its_role() {
    let lines = [
        failover_lines(),
        vec![expect("WARNING:  version 2 of the cluster parameters is not applied", "the fault")],
    ]
    .concat();
    run(test_name!(), Cluster::builder().nodes(2), &lines, |cluster, _| {
        let old = cluster.leader()?;
        let new = cluster.others(old.id)[0];
        answer(cluster, old, &["set", "--role", "leader", "work_mem=7MB"])?;
        old.biha(r#"INSERT INTO biha.parameter_versions (version, parameters) VALUES (2, '{"all": {"work_mem": "much"}}')"#)?;
        make_leader(cluster, new.id)?;
        wait_setting(new, "work_mem", "7MB")?;
        wait_setting(old, "work_mem", "4MB")
    });
}

#[test]
fn a_change_neither_disables_tls_nor_discloses_a_secret() {
    let builder = Cluster::builder()
        .nodes(1)
        .encrypted()
        .setting("shared_preload_libraries", "biha, pg_stat_statements")
        .setting("pg_stat_statements.track", "all");
    run(
        test_name!(),
        builder,
        &[expect("ERROR:  node 1 cannot use these parameters", "the file is missing")],
        |cluster, _| {
            let node = cluster.leader()?;
            let (code, text) = settings(cluster, node, &["set", "ssl_ca_file=missing.crt"])?;
            ensure!(code == Some(1) && text.contains("missing.crt"), "{text}");

            node.biha(
                "SELECT biha.set_client_rules('pg_hba', ARRAY['host shop app 192.0.2.0/24 reject # Secret'])",
            )?;
            node.set("log_min_duration_statement", "0")?;
            answer(cluster, node, &["set", "work_mem=7MB"])?;
            let log = node.log_since(0)?;
            ensure!(log.contains("apply_parameters") && !log.contains("Secret"), "the log has the rules");

            let (code, text) = bihactl(cluster, node, "rotate", &["password"])?;
            ensure!(code == Some(0), "{text}");
            node.query("CREATE EXTENSION pg_stat_statements")?;
            ensure!(
                node.query("SELECT query FROM pg_stat_statements WHERE query ~ 'SCRAM-SHA'")?.is_empty(),
                "the statistics have the verifier"
            );
            Ok(())
        },
    );
}
