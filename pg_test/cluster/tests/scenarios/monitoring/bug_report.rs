//! `bihactl report` collects what explains a fault, and no secret.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, shell};

/// Puts secrets into the settings, the rules, the log and the history, and returns them with biha's own secrets.
fn plant_secrets(cluster: &Cluster, leader: &Node) -> Result<Vec<String>> {
    let settings = [
        "archive_command=TOKEN=hunter1 false --to s3://id:hunter2@bucket %p hunter3",
        "ssl_passphrase_command=echo hunter4",
        "app.key=hunter5",
        "log_statement=all",
    ];
    expect_exit(cluster, leader, &[&["settings", "set"], &settings[..]].concat(), 0)?;
    leader.query("CREATE ROLE app PASSWORD 'hunter6'; ALTER ROLE app PASSWORD\n$$leader vacuum table$$; SELECT pg_switch_wal(), 4111111111111111")?;
    leader
        .query("CREATE SUBSCRIPTION s CONNECTION 'password=hunter7' PUBLICATION p WITH (connect = false)")?;
    ensure!(leader.query("SELECT 'hunter8'::int").is_err());
    ensure!(leader.query("CREATE TABLE cards (n bigint UNIQUE); INSERT INTO cards VALUES (4111111111111111), (4111111111111111)").is_err());
    leader.append(
        "pg_hba.conf",
        "host x x 192.0.2.1/32 ldap ldapserver=192.0.2.2 ldapbasedn=x ldapbindpasswd=hunter9\n",
    )?;
    leader.wait_log(0, "The failed archive command was", LONG_ENOUGH)?;

    let mut secrets = ["hunter", "leader vacuum table", "4111111111111111"].map(str::to_owned).to_vec();
    secrets.push(leader.biha_value("SELECT biha.get_magic_string()")?);
    secrets.push(leader.value("SELECT right(rolpassword, 40) FROM pg_authid WHERE rolname = 'app'")?);
    secrets.extend(
        shell(leader, "cd pg_biha/secrets/pgsql_tmp; sed -sn 2p *.key; grep -h : *pass* | sed 's/.*://'")?
            .lines()
            .map(str::to_owned),
    );
    secrets[3..].iter().try_for_each(|secret| {
        leader.query(&format!("DO $$ BEGIN RAISE LOG 'it is {secret}'; END $$")).map(drop)
    })?;
    Ok(secrets)
}

#[test]
fn the_archive_has_no_secret() {
    let builder = Cluster::builder().encrypted().setting("archive_mode", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        let secrets = plant_secrets(cluster, leader)?;
        cluster.node(3).stop(StopMode::Fast)?;
        leader.wait_biha_value(
            "the problems",
            "SELECT count(*) FROM biha.problems() WHERE code = 'member_offline'",
            "1",
            LONG_ENOUGH,
        )?;
        let archive = cluster.directory.join("report.tar.gz").display().to_string();
        let report = |options: &[&str], secrets: &[String]| {
            expect_exit(cluster, leader, &[&["report", "-o", &archive], options].concat(), 0)?;
            let content = run_program(Command::new("tar").args(["-xOf", &archive]))?;
            let leak = content.lines().find(|line| secrets.iter().any(|secret| line.contains(secret)));
            ensure!(leak.is_none(), "{leak:?}");
            Ok(content)
        };
        ensure!(report(&["--full-log"], &secrets)?.contains("archive command failed with exit code 1"));
        expect_exit(cluster, leader, &["report", "-o", &archive], 1)?;
        fs::remove_file(&archive)?;

        let values =
            ["98765.43", "23/11/1987", "mark.day@example.com", "5500005555555559"].map(str::to_owned);
        for value in &values {
            ensure!(
                leader
                    .query(&format!("DO $$ BEGIN RAISE LOG 'value {value}'; PERFORM '{value}'::int; END $$"))
                    .is_err()
            );
        }
        report(&[], &[&secrets[..], &values].concat())?;

        run_program(Command::new("tar").args(["-xf", &archive, "-C"]).arg(&cluster.directory))?;
        for (file, text) in [
            ("node1/server.log", "archive command failed with exit code %d"),
            ("node1/problems.json", "member_offline"),
            ("node2/settings.json", "max_connections"),
            ("node2/versions.json", "PostgreSQL"),
            ("node3/missing.txt", "could not connect"),
            ("history.json", "CONFIG"),
            ("doctor.json", "archive_failing"),
        ] {
            let found = fs::read_to_string(cluster.directory.join("biha-report").join(file))?;
            ensure!(found.contains(text), "{file} lacks \"{text}\": {found}");
        }
        Ok(())
    });
}

#[test]
fn an_invalid_rule_does_not_reveal_its_password() {
    run(test_name!(), Cluster::builder().nodes(1), &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        node.append(
            "pg_hba.conf",
            "host x x 192.0.2.1/32 ldap ldapserver=192.0.2.2 ldapbasedn=x ldapbindpasswd=two hunter\n",
        )?;
        ensure!(node.value("SELECT max(error) FROM pg_hba_file_rules")?.contains("hunter"));
        for said in
            [expect_exit(cluster, node, &["doctor"], 1)?, node.biha_value("SELECT biha.check_start()")?]
        {
            ensure!(said.contains("pg_hba.conf") && !said.contains("hunter"), "{said}");
        }
        Ok(())
    });
}
