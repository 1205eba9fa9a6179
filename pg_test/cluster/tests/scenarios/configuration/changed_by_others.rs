//! The members go on following each other, whatever others change in roles, databases and the server's environment.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, bail, ensure};
use biha_cluster_tests::client::sqlstate;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::{LEADER_GONE, expect};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_for;

use crate::common::{LONG_ENOUGH, diverge, failover_lines, make_anew};

/// What clean-ups, rules and restored dumps do.
const CHANGES: [&str; 5] = [
    "ALTER DATABASE biha_db SET default_transaction_read_only = on; \
     ALTER ROLE biha_replication_user NOREPLICATION",
    "ALTER ROLE biha_replication_user NOLOGIN PASSWORD 'of another cluster'",
    "DO $$ BEGIN EXECUTE 'ALTER ROLE biha_replication_user VALID UNTIL ''2020-01-01''' ; END $$",
    "REVOKE \"BIHA_REPLICATION_ROLE\" FROM biha_replication_user",
    "ALTER ROLE biha_replication_user RESET ALL",
];
const LOSSES: [&str; 4] = [
    "DROP DATABASE biha_db WITH (FORCE)",
    "ALTER DATABASE biha_db RENAME TO old",
    "ALTER DATABASE biha_db ALLOW_CONNECTIONS false",
    "DROP ROLE IF EXISTS somebody, \"BIHA_REPLICATION_ROLE\"",
];
const LOSSES_IN_BIHA_DB: [&str; 3] = [
    "DROP EXTENSION biha CASCADE",
    "DROP SCHEMA IF EXISTS nobodys, biha CASCADE",
    "ALTER SCHEMA biha RENAME TO old",
];

/// libpq's variables for the administrator's own programs.
const ENVIRONMENT: [(&str, &str); 7] = [
    ("PGPASSWORD", "mine"),
    ("PGSSLROOTCERT", "pg_biha/node.crt"),
    ("PGCHANNELBINDING", "require"),
    ("PGREQUIREAUTH", "gss"),
    ("PGSERVICE", "nowhere"),
    ("PGHOSTADDR", "127.0.0.9"),
    ("PGTARGETSESSIONATTRS", "standby"),
];

/// Makes a server's certificate as PostgreSQL's manual does, which has version 1.
pub const NEW_CERTIFICATE: &str = "umask 077 && openssl req -new -nodes -subj /CN=biha -newkey rsa:2048 -keyout server.key -out server.csr &&
    openssl x509 -req -in server.csr -signkey server.key -days 2 -out server.crt";
const PUT_BACK: &str = "WARNING:  restored the cluster's entries in";

/// Every login that a failover could need works.
fn expect_logins(node: &Node) -> Result<()> {
    let failed = "SELECT coalesce(string_agg(error, ', '), 'none') FROM biha.check_logins()";
    node.wait_biha_value("logins to all others", failed, "none", LONG_ENOUGH)
}

/// The manual's procedure, followed at once by a change of leader, after which every member has to log in again.
#[test]
fn a_new_password_is_applied_as_soon_as_the_leaders_file_has_it() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  password authentication failed", "a probe logs in between the changes"));
    expected.push(expect("WARNING:  node error NODE_REMOVED", "a node is rebuilt"));
    run(test_name!(), Cluster::builder().sync_standbys(1), &expected, |cluster, _| {
        let old = cluster.leader()?;
        let new = cluster.others(old.id)[0];
        let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'biha_replication_user'";
        let is_changed = format!("SELECT ({verifier}) <> '{}'", old.value(verifier)?);
        for node in cluster.others(old.id).into_iter().chain([old]) {
            node.edit("pg_biha/secrets/pgsql_tmp/pgpass", |_| {
                "# changed\r\n*:*:*:biha_replication_user:a\\:b\\\\c\r\n".to_owned()
            })?;
        }
        new.wait_value("the role's new password", &is_changed, "t", LONG_ENOUGH)?;
        cluster.set_leader(old, new.id)?;
        cluster.settle()?;
        new.query("CREATE TABLE acknowledged ()")?;
        // The magic string has the password, too.
        make_anew(cluster, new, old)?;
        cluster.settle()?;
        expect_logins(old)
    });
}

#[test]
fn members_log_in_whatever_others_change() {
    let name = test_name!();
    require(Need::Program("openssl".into()));
    let expected = [
        expect("ERROR:  *is needed by the biha cluster", "refused"),
        expect("FATAL:  ", "a follower may log in before the leader has put its role right"),
        expect("WARNING:  password file", "the test has opened it for a moment"),
        expect(PUT_BACK, "the test has removed them"),
    ];
    run(name, Cluster::builder(), &[&expected[..], &LEADER_GONE].concat(), |cluster, _| {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        let lost = LOSSES.map(|loss| (loss, leader.query(loss)));
        let lost_there = LOSSES_IN_BIHA_DB.map(|loss| (loss, leader.biha(loss)));
        for (loss, answer) in lost.into_iter().chain(lost_there) {
            let Err(error) = answer else { bail!("{loss} was carried out") };
            ensure!(sqlstate(&error).as_deref() == Some("55006"), "{loss}: {error:#}");
        }
        // In another database it is nobody's business.
        leader.query("CREATE EXTENSION biha")?;
        leader.query("DROP EXTENSION biha")?;
        let follower = cluster.others(leader.id)[0];
        for change in CHANGES {
            let mark = leader.log_mark();
            leader.query(change)?;
            leader.wait_log(mark, "restored what the members need", LONG_ENOUGH)?;
        }
        expect_logins(follower)?;
        // A configuration tool writes its own pg_hba.conf, which knows nothing of the cluster.
        let mark = leader.log_mark();
        leader.edit("pg_hba.conf", |lines| {
            lines.lines().filter(|line| !line.contains("biha")).map(|line| format!("{line}\n")).collect()
        })?;
        leader.query("SELECT pg_reload_conf()")?;
        expect_logins(follower)?;
        leader.wait_log(mark, PUT_BACK, LONG_ENOUGH)?;

        // From now on the leader lets members in by TLS only, and the follower's user has the certificate of another authority.
        leader.edit("pg_hba.conf", |lines| {
            let own = |line: &str| line.contains("biha_replication_user");
            let line =
                |line: &str| if own(line) { line.replace("host ", "hostssl ") } else { line.to_owned() };
            lines.lines().map(|text| line(text) + "\n").collect()
        })?;
        run_program(leader.runner.command("sh").args(["-c", NEW_CERTIFICATE]).current_dir(&leader.data))?;
        leader.append("postgresql.conf", "ssl = on\n")?;
        leader.query("SELECT pg_reload_conf()")?;
        let home = cluster.directory.join("home");
        fs::create_dir_all(home.join(".postgresql"))?;
        fs::copy(follower.data.join("pg_biha/node.crt"), home.join(".postgresql/root.crt"))?;

        follower.stop(StopMode::Fast)?;
        let secret = follower.data.join("pg_biha/secrets/pgsql_tmp/pgpass");
        fs::set_permissions(&secret, Permissions::from_mode(0o660))?;
        let mut other = follower.clone();
        other.runner.environment.extend(ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned())));
        other.runner.environment.push(("HOME".to_owned(), home.display().to_string()));
        other.start()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let doctor =
            output(follower.runner.command(&cluster.bihactl).args(["doctor", "-D"]).arg(&follower.data))?;
        let said = both_streams(&doctor);
        ensure!(
            said.contains("checks passed") && !said.contains("could not connect"),
            "bihactl speaks no TLS: {said}"
        );
        ensure!(fs::metadata(&secret)?.permissions().mode() & 0o777 == 0o600, "others can read the password");
        expect_logins(follower)?;
        // A restart in place has the same environment.
        cluster.set_leader(leader, follower.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        // A session's own connections, as those of postgres_fdw, must still check their servers.
        follower.query("COPY (SELECT) TO PROGRAM 'cat; test $PGSSLROOTCERT && test $PGCHANNELBINDING'")?;
        cluster.set_leader(follower, leader.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        expect_logins(follower)
    });
}

#[test]
fn deleted_history_files_are_restored() {
    let lines = [failover_lines(), vec![expect("WARNING:  *, which had been removed", "the fault")]].concat();
    run(test_name!(), Cluster::builder(), &lines, |cluster, _| {
        let old = cluster.settle()?;
        let name = format!("pg_wal/{:08X}.history", old.timeline()?);
        for node in cluster.nodes() {
            // Once this directory is back, the agent has checked its files on this timeline.
            for _ in 0..2 {
                fs::remove_dir(node.data.join("pg_snapshots"))?;
                wait_for("a check of the files", LONG_ENOUGH, || node.data.join("pg_snapshots").exists())?;
            }
            fs::remove_file(node.data.join(&name))?;
        }
        wait_for("the files", LONG_ENOUGH, || {
            cluster.nodes().iter().all(|node| node.data.join(&name).exists())
        })?;
        diverge(old, 100)?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        old.start()?;
        cluster.settle()?;
        ensure!(!old.log_since(0)?.contains("re-cloning"), "the node could not be rewound");
        Ok(())
    });
}
