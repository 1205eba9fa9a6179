//! The commands of docs/install/patroni-migration.md, with a real Patroni. `make test EXTRA=patroni` runs these scenarios.

mod deployment;
mod fields;
mod https;
mod slow_restart;

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster, Replication};
use biha_cluster_tests::entry_points::{HAPROXY, local};
use biha_cluster_tests::http;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::oracle::{Load, Oracle, rows_of};
use biha_cluster_tests::run::{both_streams, output};
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{judges_times, wait_for, wait_until};

use self::deployment::{Deployment, file_of};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader};
use crate::documentation::manual;

const PAGE: &str = include_str!("../../../../../docs/install/patroni-migration.md");
const STRICT: &str = "synchronous_mode: true, synchronous_mode_strict: true";
const ACCEPT: &str = " --accept synchronous";
const CONTINUE: &str = " --durability node,continue";
/// How long an operator takes for a command where times are judged. Patroni's leader key expires meanwhile.
const TYPING: Duration = Duration::from_secs(60);

fn hosts() -> Builder {
    require(Need::External("patroni".into()));
    require(Need::Program("etcd".into()));
    require(Need::Program("haproxy".into()));
    Cluster::builder().network(Network::Namespaces).nodes(0)
}

/// Writes through HAProxy during the work, requires every acknowledged row on every node, and returns the longest pause.
fn under_load(cluster: &Cluster, work: impl FnOnce(&Oracle) -> Result<()>) -> Result<Duration> {
    let oracle =
        Oracle::start(cluster, Load { hosts: vec![local(HAPROXY)], rate: Some(20), ..Load::default() })?;
    let start = Instant::now();
    work(&oracle)?;
    oracle.wait_acks(5, LONG_ENOUGH)?;
    let record = oracle.stop()?;
    cluster.wait_caught_up(LONG_ENOUGH)?;
    cluster.nodes().iter().try_for_each(|node| record.judge(&rows_of(node)?).expect_nothing_lost())?;
    Ok(record.outage(start))
}

/// Acts as the consumers of the permanent slots until all copies are usable.
fn consume_slots(cluster: &Cluster) -> Result<()> {
    let advance = "CHECKPOINT; SELECT pg_replication_slot_advance(name, pg_current_wal_lsn()) FROM unnest('{backup,events}'::name[]) name";
    wait_until("usable copies of the slots", LONG_ENOUGH, || {
        cluster.node(1).query(advance)?;
        let ready = "SELECT count(*) FROM biha.kept_slots() WHERE ready";
        cluster
            .nodes()
            .iter()
            .try_for_each(|node| node.wait_biha_value("the copies", ready, "2", Duration::from_secs(2)))
    })
}

/// In [`conversion`], the position of the command that pauses Patroni. The three dry runs precede it, and the conversions follow.
const PAUSE: usize = 3;

/// The commands of the conversion, with further options for `bihactl init`.
fn conversion(options: &str) -> Vec<(u32, String)> {
    let mut commands = manual::commands(PAGE, "## Converting the cluster");
    for (_, command) in commands.iter_mut().filter(|(_, command)| command.starts_with("bihactl init")) {
        command.push_str(options);
    }
    commands
}

fn migrate(
    cluster: &mut Cluster,
    patroni: &mut Deployment,
    options: &str,
    figures: &mut Figures,
) -> Result<()> {
    let pause = under_load(cluster, |oracle| {
        for (id, command) in conversion(options) {
            if command.starts_with("bihactl status") {
                consume_slots(cluster)?;
            }
            let said = patroni.type_command(cluster, id, &command)?;
            ensure!(!said.contains("never-printed"), "a password is printed");
            if command.contains("--dry-run") {
                ensure!(
                    said.contains("postgresql.callbacks") && !cluster.node(1).data.join("pg_biha").exists()
                );
            } else if judges_times() && command.contains("patroni") {
                sleep(TYPING);
            }
            oracle.wait_acks(5, LONG_ENOUGH)?;
        }
        Ok(())
    })?;
    figures.time("longest pause", pause);
    ensure!(pause <= Duration::from_secs(3) || !judges_times(), "writes have paused for {pause:?}");
    expect_converted(cluster, patroni)
}

fn expect_converted(cluster: &mut Cluster, patroni: &mut Deployment) -> Result<()> {
    cluster.builder.replication = Replication::Biha;
    consume_slots(cluster)?;
    let leader = cluster.settle()?;
    let slots = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name !~ '^biha_node_'";
    for (node, work_mem) in cluster.nodes().iter().zip(["5MB", "5MB", "9MB"]) {
        node.wait_value("the cluster parameters", "SHOW biha.cluster_name", "shop", LONG_ENOUGH)?;
        node.wait_value("only the permanent slots", slots, "backup events", LONG_ENOUGH)?;
        for (query, wanted) in [
            ("SHOW work_mem", work_mem),
            ("SHOW max_connections", "120"),
            ("SHOW shared_preload_libraries", "biha, pg_stat_statements"),
            ("SELECT count(*) FROM pg_settings WHERE source = 'command line' OR pending_restart", "0"),
            ("SELECT count(*) FROM pg_hba_file_rules WHERE user_name = '{replicator}'", "1"),
        ] {
            ensure!(node.value(query)? == wanted, "node {}: {query}: {}", node.id, node.value(query)?);
        }
    }
    let members = leader.biha_value("SELECT string_agg(CASE WHEN can_be_leader THEN priority::text ELSE 'never' END, ' ' ORDER BY id) FROM biha.config()")?;
    ensure!(members == "1000 500 never", "{members}");
    patroni.wait_check(cluster.node(2), "/replica?tag_zone=east")?;
    ensure!(
        http::status(cluster.node(2), "/replica?tag_zone=west")? == 503
            && http::status(cluster.node(3), "/replica")? == 503
    );

    let before = fs::read(leader.data.join("postgresql.conf"))?;
    patroni.start_patroni(cluster, leader)?;
    wait_for("every Patroni to have exited", LONG_ENOUGH, || {
        patroni.patronis.values_mut().all(|process| matches!(process.0.try_wait(), Ok(Some(_))))
    })?;
    ensure!(
        fs::read(leader.data.join("postgresql.conf"))? == before,
        "Patroni has changed a member's configuration"
    );
    Ok(())
}

fn expect_standbys(cluster: &Cluster, wanted: &str) -> Result<()> {
    let found = cluster.leader()?.value(
        "SELECT current_setting('biha.sync_standbys') || ' ' || current_setting('biha.sync_standbys_min')",
    )?;
    ensure!(found == wanted, "sync_standbys and sync_standbys_min are {found}");
    Ok(())
}

#[test]
fn an_asynchronous_cluster_is_converted_and_fails_over() {
    run(test_name!(), hosts(), &fault_lines(), |cluster, figures| {
        let mut patroni = Deployment::start(cluster, "")?;
        let patronis_names = fields::names(cluster)?;
        migrate(cluster, &mut patroni, "", figures)?;
        fields::expect_all_but_the_listed(cluster, &patronis_names)?;
        expect_standbys(cluster, "1 0")?;
        let oracle =
            Oracle::start(cluster, Load { hosts: vec![local(HAPROXY)], rate: Some(20), ..Load::default() })?;
        cluster.node(1).kill_all()?;
        let next = cluster.wait_leader_other_than(1, LONG_ENOUGH)?;
        oracle.wait_acks(20, LONG_ENOUGH)?;
        ensure!(
            next.id == 2
                && next.value("SELECT count(*) > 0 FROM pg_logical_slot_peek_changes('events', NULL, 1)")?
                    == "t"
        );
        oracle.stop()?.judge(&rows_of(next)?).expect_nothing_lost()
    });
}

#[test]
fn a_synchronous_cluster_is_converted_and_returns_to_patroni() {
    run(test_name!(), hosts(), &fault_lines(), |cluster, figures| {
        let mut patroni = Deployment::start(cluster, STRICT)?;
        patroni.wait_check(cluster.node(2), "/sync")?;
        let refusal = output(&mut patroni.shell(cluster, 1, &conversion("")[0].1))?;
        ensure!(refusal.status.code() == Some(1) && both_streams(&refusal).contains(CONTINUE), "{refusal:?}");
        // The primary's Patroni learns of the synchronous standby in its next cycle.
        wait_until("the refusal", LONG_ENOUGH, || {
            let refusal =
                output(&mut patroni.shell(cluster, 1, &conversion(CONTINUE)[0].1.replace(ACCEPT, "")))?;
            let said = both_streams(&refusal);
            ensure!(
                refusal.status.code() == Some(1)
                    && said.contains("db2 would pass /quorum instead of /sync")
                    && said.contains(ACCEPT),
                "{said}"
            );
            Ok(())
        })?;
        migrate(cluster, &mut patroni, CONTINUE, figures)?;
        expect_standbys(cluster, "1 -1")?;
        make_leader(cluster, 2)?;
        make_leader(cluster, 1)?;

        let mut commands = manual::commands(PAGE, "## Returning to Patroni");
        let of_third = |(id, command): &(u32, String)| *id == 3 || command.ends_with("--id 3");
        let repeated: Vec<_> = commands
            .iter()
            .filter(|line| of_third(line))
            .map(|(id, command)| ((*id).min(2), command.replace("--id 3", "--id 2")))
            .collect();
        let end = commands.iter().rposition(of_third).context("no commands for db3")? + 1;
        commands.splice(end..end, repeated);
        cluster.builder.replication = Replication::Plain;
        let pause = under_load(cluster, |oracle| {
            commands.iter().try_for_each(|(id, command)| {
                patroni.type_command(cluster, *id, command).and_then(|_| oracle.wait_acks(5, LONG_ENOUGH))
            })
        })?;
        figures.time("on the way back", pause);
        patroni.wait_check(cluster.node(2), "/sync")?;
        patroni.type_command(
            cluster,
            1,
            "patronictl -c /etc/patroni.yml switchover --candidate db2 --force",
        )?;
        patroni.wait_check(cluster.node(2), "/primary")
    });
}

/// The cluster's rules would admit a user whom the second node rejects.
fn expect_own_rules_refused(cluster: &Cluster, patroni: &Deployment, conversion: &str) -> Result<()> {
    const RULE: &str = "host all app all reject";
    let (node, file) = (cluster.node(2), file_of(cluster.node(2)));
    let original = fs::read_to_string(&file)?;
    fs::write(&file, original.replace("\npostgresql:\n", &format!("\npostgresql:\n  pg_hba: [{RULE}]\n")))?;
    node.append("pg_hba.conf", &format!("{RULE}\n"))?;
    let said = both_streams(&output(&mut patroni.shell(cluster, 2, conversion))?);
    ensure!(said.contains("has its own postgresql.pg_hba"), "{said}");
    fs::write(file, original)?;
    node.edit("pg_hba.conf", |rules| rules.replace(RULE, ""))
}

/// `dry_run` is the command for the second node, whose primary is not converted yet.
fn expect_dry_run_to_find_obstacles(cluster: &Cluster, patroni: &Deployment, dry_run: &str) -> Result<()> {
    let (node, file) = (cluster.node(2), file_of(cluster.node(2)));
    let original = fs::read_to_string(&file)?;
    let address = format!("connect_address: {}:{}\n", node.address.host, node.address.port);
    let translated = original.replace(&address, &format!("connect_address: {}:15432\n", node.address.host));
    let own_rules =
        original.replace("\npostgresql:\n", "\npostgresql:\n  pg_hba: [host all app all reject]\n");
    node.append("pg_hba.conf", "host all app all reject\n")?;
    for (text, host, code, expected) in [
        (&translated, "--host db2", 0, "connect_address has port 15432"),
        (&translated, "--host 127.0.0.9", 1, "which \"127.0.0.9\" does not offer"),
        (&translated, "--host 127.0.0.9 --accept port", 0, "accepted: Patroni's postgresql.connect_address"),
        (&own_rules, "--host db2", 1, "--accept client-rules"),
        (&own_rules, "--host db2 --accept client-rules", 0, "has its own postgresql.pg_hba"),
    ] {
        fs::write(&file, text)?;
        let result = output(&mut patroni.shell(cluster, 2, &dry_run.replace("--host db2", host)))?;
        let said = both_streams(&result);
        ensure!(result.status.code() == Some(code) && said.contains(expected), "{}: {said}", result.status);
    }
    fs::write(file, original)?;
    node.edit("pg_hba.conf", |rules| rules.replace("host all app all reject\n", ""))
}

#[test]
fn a_refused_conversion_changes_nothing_and_a_killed_conversion_is_finished() {
    run(test_name!(), hosts(), &fault_lines(), |cluster, _| {
        let mode = "synchronous_mode: quorum, synchronous_node_count: 2, synchronous_mode_strict: true";
        let mut patroni = Deployment::start(cluster, mode)?;
        let commands = conversion(CONTINUE);
        let (pause, conversions) = (&commands[PAUSE].1, &commands[PAUSE + 1..PAUSE + 4]);
        let (own, copy) = (file_of(cluster.node(1)), cluster.directory.join("copy.yml"));
        fs::copy(&own, &copy)?;
        for (file, reason) in
            [(&own, "not paused"), (&copy, "no Patroni process"), (&file_of(cluster.node(2)), "data_dir")]
        {
            let result = output(&mut patroni.shell(
                cluster,
                1,
                &conversions[0].1.replace("/etc/patroni.yml", &file.to_string_lossy()),
            ))?;
            ensure!(
                result.status.code() == Some(1) && both_streams(&result).contains(reason),
                "{}",
                both_streams(&result)
            );
        }
        ensure!(fs::read(&own)? == fs::read(&copy)? && http::status(cluster.node(1), "/primary")? == 200);
        expect_dry_run_to_find_obstacles(cluster, &patroni, &commands[1].1)?;
        for (limit, is_refused) in [(130, true), (120, false)] {
            patroni.type_command(
                cluster,
                1,
                &format!("patronictl -c /etc/patroni.yml edit-config --force -q -p max_connections={limit}"),
            )?;
            wait_for("the plan to follow the pending restart", LONG_ENOUGH, || {
                output(&mut patroni.shell(cluster, 1, &commands[0].1))
                    .is_ok_and(|plan| both_streams(&plan).contains("130 waits for a restart") == is_refused)
            })?;
        }
        patroni.type_command(cluster, 1, pause)?;
        under_load(cluster, |_| {
            for ((id, command), moment) in
                conversions.iter().zip(["/pg_biha\"", "checking the configuration", "waiting until node"])
            {
                if *id == 2 {
                    expect_own_rules_refused(cluster, &patroni, command)?;
                }
                let log = cluster.directory.join(format!("killed{id}.out"));
                let killed =
                    Running::start(&mut patroni.shell(cluster, *id, &format!("exec {command}")), &log)?;
                wait_for(moment, LONG_ENOUGH, || {
                    fs::read_to_string(&log).is_ok_and(|said| said.contains(moment))
                })?;
                drop(killed);
                // The first command may have finished before the signal arrived.
                patroni.type_command(cluster, *id, &format!("{command} --if-not-exists"))?;
            }
            Ok(())
        })?;
        expect_converted(cluster, &mut patroni)?;
        // Patroni's strict mode requires only one standby, so the cluster must survive the loss of a node.
        expect_standbys(cluster, "2 1")?;
        cluster.node(3).kill_all()?;
        cluster.node(1).query("CREATE TABLE without_third_node ()").map(drop)
    });
}
