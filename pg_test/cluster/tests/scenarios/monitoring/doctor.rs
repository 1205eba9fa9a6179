//! `bihactl doctor` finds nothing wrong with a healthy cluster, and names each of several faults with its node and what to
//! type.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::process::Command;
use std::thread;
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail, ensure};
use biha_cluster_tests::client::{Session, query};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LONG_ENOUGH, failover_lines, make_anew};
use crate::membership::sites::bihactl;

/// Three nodes whose WAL needs so little room that every machine has it.
fn cluster() -> Builder {
    Cluster::builder()
        .encrypted()
        .setting("max_slot_wal_keep_size", "128MB")
        .setting("wal_keep_size", "64MB")
        .setting("max_wal_size", "128MB")
}

/// What a command printed, and its exit code.
struct Said {
    code: Option<i32>,
    text: String,
}

fn doctor(cluster: &Cluster, node: &Node, options: &[&str]) -> Result<Said> {
    let mut command: Command = node.runner.command(&cluster.bihactl);
    let ended = output(command.arg("doctor").args(options))?;
    Ok(Said { code: ended.status.code(), text: both_streams(&ended) })
}

/// The findings of `bihactl doctor --json`, each with check, node and verdict, and its exit code.
fn findings(cluster: &Cluster, node: &Node, options: &[&str]) -> Result<(Vec<Value>, Option<i32>)> {
    let said = doctor(cluster, node, &[&["--json"], options].concat())?;
    let list = said.text.lines().next().unwrap_or_default();
    let list: Vec<Value> = serde_json::from_str(list).with_context(|| said.text.clone())?;
    Ok((list, said.code))
}

/// Makes the server read its files, and waits until it has.
pub fn reload(node: &Node) -> Result<()> {
    let before = node.value("SELECT pg_conf_load_time()")?;
    node.query("SELECT pg_reload_conf()")?;
    wait_until("the server to read its files", LONG_ENOUGH, || {
        ensure!(node.value("SELECT pg_conf_load_time()")? != before, "it has not");
        Ok(())
    })
}

/// The findings that are not of this verdict, as text.
fn others(findings: &[Value], verdict: &str) -> Vec<String> {
    findings.iter().filter(|finding| finding["verdict"] != verdict).map(Value::to_string).collect()
}

#[test]
fn a_healthy_cluster_is_well() {
    let lines = [expect("FATAL:  no pg_hba.conf entry for host*user ", "the referee has users of its own")];
    run(test_name!(), cluster().referee(), &lines, |cluster, figures| {
        let leader = cluster.leader()?;
        let data = leader.data.display().to_string();
        // Data that was never compared has not passed that check.
        bihactl(cluster, leader, "verify", &[])?;
        bihactl(cluster, leader, "acknowledge", &["--subject", "no_backup"])?;
        let seen = wait_until("the doctor to find nothing", LONG_ENOUGH, || {
            let (mut findings, code) = findings(cluster, leader, &["-D", &data])?;
            // This cluster has no backup whose restore could be rehearsed.
            findings.retain(|finding| finding["check"] != "rehearsal" || finding["verdict"] != "not_checked");
            let wrong = others(&findings, "ok");
            ensure!(wrong.is_empty() && code == Some(0), "exit code {code:?}: {}", wrong.join("\n"));
            Ok(findings)
        })?;
        figures.note("checks", seen.len());
        for node in cluster.servers() {
            let is_asked = |finding: &Value| finding["node"] == node.id && finding["check"] == "disk_space";
            ensure!(seen.iter().any(is_asked), "node {} was not asked", node.id);
        }
        let table = doctor(cluster, leader, &["-D", &data])?;
        let skipped = "skipped: rehearsal: no restore has been rehearsed yet: bihactl restore --verify";
        let expected = format!("{skipped}\n\n{} checks passed, 1 skipped\n", seen.len());
        ensure!(
            table.code == Some(0) && table.text == expected,
            "exit code {:?}: {}",
            table.code,
            table.text
        );
        let all = doctor(cluster, leader, &["--all", "-D", &data])?;
        ensure!(all.text.contains("leader: node 1 accepts writes"), "{}", all.text);

        // A user who may only watch learns what was not checked, which is no fault of the cluster.
        leader.biha("CREATE ROLE watcher LOGIN IN ROLE biha_monitoring")?;
        leader.biha("CREATE ROLE manager LOGIN IN ROLE \"BIHA_CLUSTER_MANAGEMENT_ROLE\"")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        for node in cluster.nodes() {
            node.prepend("pg_hba.conf", "host all watcher,manager samenet trust\n")?;
            reload(node)?;
        }
        let port = leader.address.port.to_string();
        let login = ["--host", &leader.address.host, "-p", &port, "-U", "watcher"];
        let (watched, code) = findings(cluster, leader, &login)?;
        let problems: Vec<_> = watched
            .iter()
            .filter(|finding| finding["verdict"] != "ok" && finding["verdict"] != "not_checked")
            .collect();
        ensure!(problems.is_empty() && code == Some(0), "exit code {code:?}: {problems:?}");
        let unknown = |check: &str| {
            let mut of_leader = watched.iter().filter(|finding| finding["node"] == leader.id);
            of_leader.any(|finding| finding["check"] == check && finding["verdict"] == "not_checked")
        };
        ensure!(unknown("logins") && !unknown("configuration_files"), "{watched:?}");

        // A manager sees that the followers stream.
        let (managed, code) = findings(cluster, leader, &[&login[..5], &["manager"]].concat())?;
        let mut replication = managed.iter().filter(|finding| finding["check"] == "replication");
        ensure!(code == Some(0) && replication.all(|finding| finding["verdict"] == "ok"), "{managed:?}");
        differences_are_warnings(cluster, leader)
    });
}

/// Makes a follower differ from the leader in ways that applications would notice after a failover.
fn differences_are_warnings(cluster: &Cluster, leader: &Node) -> Result<()> {
    let follower = cluster.others(leader.id)[0];
    // The role that bihactl uses has its own search_path.
    leader.query("ALTER SYSTEM SET search_path = app, public")?;
    leader.query("ALTER SYSTEM SET work_mem = '64MB'")?;
    leader.append("pg_ident.conf", "ops alice app\n")?;
    leader.prepend("postgresql.conf", "wal_level = logical\n")?;
    let latin1 = [fs::read(leader.data.join("postgresql.conf"))?, b"app.city = 'K\xf6ln'\n".to_vec()];
    fs::write(leader.data.join("postgresql.conf"), latin1.concat())?;
    reload(leader)?;
    follower.append("pg_hba.conf", "host all all 192.0.2.0/24 trust\n")?;
    let differences = [
        "app.city differs from its value on node 1",
        "search_path is not set, and \"app, public\"",
        "work_mem is \"4MB\", and \"64MB\"",
        "pg_ident.conf lacks what node 1, the leader, has: ops alice app",
        "pg_hba.conf has what node 1, the leader, lacks: host all all 192.0.2.0 255.255.255.0 trust",
    ];
    let overruled = "postgresql.conf\", line 1, has no effect: postgresql.biha.conf sets 'replica'";
    wait_said(cluster, leader, "doctor", 0, &[&differences[..], &[overruled]].concat())?;
    wait_until("a dry run to name the differences", LONG_ENOUGH, || {
        // biha may have reloaded the files since the last change.
        follower.append("pg_hba.conf", "# changed\n")?;
        let (code, text) = bihactl(cluster, leader, "switchover", &["-n", "--to", &follower.id.to_string()])?;
        let mut parts = differences.iter().chain(&["pg_hba.conf\" was modified after the last reload"]);
        ensure!(code == Some(0) && parts.all(|part| text.contains(part)), "exit code {code:?}: {text}");
        Ok(())
    })
}

/// Where and what the doctor must find, with a part of what it says of it.
type Fault = (&'static str, Option<u32>, &'static str, &'static str, &'static str);

#[test]
fn each_fault_is_named_with_its_node() {
    let name = test_name!();
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  pg_hba.conf rejects replication connection", "a follower would be refused"));
    run(name, cluster().clocks(), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        ensure!(leader.id == 1, "node {} leads", leader.id);
        let (sick, gone) = (cluster.node(2), cluster.node(3));
        leader.prepend("pg_hba.conf", "host shop app samenet scram-sha-256\n")?;
        leader.set("shared_buffers", "65MB")?;
        sick.query("ALTER SYSTEM SET max_connections = 120")?;
        // A running WAL receiver would take the jump of its clock for a leader that has fallen silent.
        sick.stop(StopMode::Fast)?;
        let now = i64::try_from(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_micros())?;
        cluster.clock(sick.id).context("it has no clock")?.set(now, 3600)?;
        sick.start()?;
        sick.query("SELECT pg_create_physical_replication_slot('left_behind', true)")?;
        let reject = format!("host replication biha_replication_user {}/32 reject\n", leader.address.host);
        sick.prepend("pg_hba.conf", &reject)?;
        reload(sick)?;
        sick.prepend("pg_hba.conf", "host all all everywhere truts\n")?;
        sick.append("postgresql.conf", "work_mem = much\n")?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        sick.query("SELECT pg_wal_replay_pause()")?;
        gone.stop(StopMode::Fast)?;

        let expected: [Fault; 11] = [
            (
                "loss_of_a_node",
                None,
                "error",
                "without node 1 or 2 no node accepts writes",
                "Bring node 3 back",
            ),
            ("server", Some(3), "error", "could not connect", "Start it on its machine"),
            ("configuration_files", Some(2), "error", "pg_hba.conf, line 1: ", "SELECT pg_reload_conf()"),
            ("configuration_files", Some(2), "error", "work_mem: ", "SELECT pg_reload_conf()"),
            ("logins", Some(2), "error", "node 1 cannot log in: ", "pg_hba.biha.conf"),
            (
                "settings",
                Some(2),
                "warning",
                "max_connections is \"120\", and \"100\"",
                "on node 1: ALTER SYSTEM SET max_connections = '120'",
            ),
            ("replication", Some(2), "warning", "replay of WAL is paused", "SELECT pg_wal_replay_resume()"),
            ("client_rules", Some(2), "warning", "host shop app samenet scram-sha-256", "Add the lines here"),
            ("slots", Some(2), "warning", "\"left_behind\"", "pg_drop_replication_slot('left_behind')"),
            ("clock", Some(2), "warning", "60 min ahead of that of node 1", "chronyc"),
            ("waiting_settings", Some(1), "warning", "shared_buffers", "bihactl restart --rolling"),
        ];
        let is = |finding: &Value, (check, node, verdict, value, advice): &Fault| {
            let has = |name: &str, part: &str| finding[name].as_str().is_some_and(|text| text.contains(part));
            (finding["check"] == *check
                && finding["node"] == serde_json::json!(node)
                && finding["verdict"] == *verdict)
                && biha_health::Code::ALL
                    .iter()
                    .any(|code| finding["code"] == code.name() && code.check() == *check)
                && has("value", value)
                && has("advice", advice)
        };
        for node in [leader, sick] {
            let online = "SELECT online FROM biha.status_v WHERE id = 3";
            node.wait_biha_value("the lost node to be missed", online, "f", LONG_ENOUGH)?;
        }
        // The files of the node that is down say who the others are.
        for node in [leader, gone] {
            let data = node.data.display().to_string();
            let (found, code) = findings(cluster, node, &["-D", &data])?;
            let problems: Vec<&Value> = found
                .iter()
                .filter(|finding| finding["verdict"] == "error" || finding["verdict"] == "warning")
                .collect();
            for fault in &expected {
                ensure!(
                    problems.iter().any(|finding| is(finding, fault)),
                    "{fault:?} is not in {problems:#?}"
                );
            }
            ensure!(problems.len() == expected.len() && code == Some(1), "exit code {code:?}: {problems:#?}");
        }
        let table = doctor(cluster, leader, &["-D", &leader.data.display().to_string()])?;
        let parts = ["\nnode 2, ", "  ERROR    configuration_files: ", "\n5 errors, 6 warnings, "];
        let missing: Vec<_> = parts.iter().filter(|part| !table.text.contains(*part)).collect();
        ensure!(missing.is_empty() && table.code == Some(1), "{missing:?} is not in:\n{}", table.text);

        sick.stop(StopMode::Fast)?;
        leader.wait_state(&["LEADER_RO"], LONG_ENOUGH)?;
        let alone = doctor(cluster, gone, &["-D", &gone.data.display().to_string()])?;
        let said = alone.text.contains("no node that answers accepts writes")
            && alone.text.contains("state: LEADER_RO");
        ensure!(said && alone.code == Some(1), "{}", alone.text);
        Ok(())
    });
}

/// Waits until the command exits with `code` and prints all of `parts`. Returns its output.
fn wait_said(cluster: &Cluster, node: &Node, command: &str, code: i32, parts: &[&str]) -> Result<String> {
    wait_until(&format!("{command} to print {parts:?}"), LONG_ENOUGH, || {
        let (exit_code, text) = bihactl(cluster, node, command, &[])?;
        ensure!(
            exit_code == Some(code) && parts.iter().all(|part| text.contains(part)),
            "exit code {exit_code:?}: {text}"
        );
        Ok(text)
    })
}

#[test]
fn the_advice_brings_writes_back() {
    let mut lines = failover_lines();
    lines.push(expect("FATAL:  remaining connection slots", "the connections are used up"));
    let builder =
        cluster().sync_standbys(2).setting("hot_standby_feedback", "on").setting("max_connections", "20");
    run(test_name!(), builder, &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let [other, away] = cluster.others(leader.id)[..] else { bail!("three nodes") };
        wait_said(cluster, other, "status", 0, &[])?;
        leader.set("default_transaction_read_only", "on")?;
        wait_said(cluster, other, "status", 1, &["clients cannot write", "postgresql.auto.conf, line "])?;
        leader.set("default_transaction_read_only", "off")?;

        // Only this session waits for replay.
        away.query("SELECT pg_wal_replay_pause()")?;
        away.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        thread::scope(|scope| {
            let commit = "SET LOCAL synchronous_commit = remote_apply; CREATE TABLE applied ()";
            let writer = scope.spawn(|| query(&leader.address, "postgres", commit, 2 * LONG_ENOUGH));
            let named = wait_said(cluster, other, "status", 1, &["have not confirmed 1 commit"]);
            away.query("SELECT pg_wal_replay_resume()")?;
            named.and(writer.join().map_err(|_| anyhow!("the writer has panicked"))?)
        })?;

        let open = |_| Session::open(&leader.address, "postgres", LONG_ENOUGH).ok();
        let sessions: Vec<Session> = (0..20).map_while(open).collect();
        wait_said(cluster, leader, "status", 0, &["connections for applications are in use"])?;
        drop(sessions);

        let slot = format!("biha_node_{}", away.id);
        let has_xmin =
            format!("SELECT xmin IS NOT NULL FROM pg_replication_slots WHERE slot_name = '{slot}'");
        leader.wait_value("the follower's feedback", &has_xmin, "t", LONG_ENOUGH)?;
        away.stop(StopMode::Fast)?;
        leader.query("SET synchronous_commit = local; CREATE TABLE written_meanwhile ()")?;
        wait_said(
            cluster,
            other,
            "status",
            1,
            &["commits wait: 1 of the 2", &format!("from node {}", away.id)],
        )?;
        wait_said(cluster, away, "status", 2, &["bihactl doctor"])?;

        // A template has replaced the file: it lacks the include line, and has a mistake.
        let is_kept = |line: &&str| !line.contains("postgresql.biha.conf");
        away.edit("postgresql.conf", |text| {
            text.lines().filter(is_kept).fold("work_mem = much\n".to_owned(), |text, line| text + line + "\n")
        })?;
        let held_back = format!("slot \"{slot}\" holds back vacuum");
        let said =
            wait_said(cluster, away, "doctor", 1, &["writes: commits wait", &held_back, "does not include"])?;
        let line =
            said.split('"').find(|part| part.starts_with("include '")).context("no line is printed")?;
        away.append("postgresql.conf", &format!("{line}\n"))?;
        wait_said(cluster, away, "doctor", 1, &["cannot start", "postgresql.conf\", line 1)"])?;
        away.edit("postgresql.conf", |text| text.replace("work_mem = much\n", ""))?;
        away.start()?;
        wait_said(cluster, other, "status", 0, &[]).map(drop)
    });
}

#[test]
fn a_follower_that_is_connected_and_receives_nothing_is_named() {
    run(test_name!(), cluster().nodes(2), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let receiver = follower.processes_titled("walreceiver").pop().context("no WAL receiver")?;
        signal(receiver.pid, Signal::STOP)?;
        leader.query("CREATE TABLE not_received ()")?;
        let (code, text) = bihactl(cluster, leader, "status", &[])?;
        signal(receiver.pid, Signal::CONT)?;
        ensure!(code == Some(0) && text.contains(&format!("node {} receives no WAL", follower.id)), "{text}");
        Ok(())
    });
}

#[test]
fn a_database_that_accepts_no_writes_is_named() {
    let builder = cluster().setting("allow_in_place_tablespaces", "on");
    let mut lines = failover_lines();
    lines.extend([
        expect("WARNING:  unexpected directory entry", "the tablespace is in place"),
        expect("FATAL:  could not access file \"missing\"", "a library for sessions is missing"),
        expect("XX001 *invalid page in block 0 of relation", "a catalog is corrupt"),
        expect("WARNING:  page verification failed", "a catalog is corrupt"),
        expect("FATAL:  could not open file*pg_filenode.map", "a file is lost"),
        expect("WARNING:  node error NODE_REMOVED", "the node is rebuilt"),
    ]);
    run(test_name!(), builder, &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let other = cluster.others(leader.id)[0];
        let write = |node: &Node, database| {
            query(&node.address, database, "CREATE TABLE t (); DROP TABLE t", LONG_ENOUGH)
        };
        leader.query("CREATE DATABASE \"Shop\"")?;
        leader
            .query("ALTER DATABASE postgres SET session_preload_libraries = plpgsql, '$libdir/plpgsql.so'")?;
        for restriction in [
            "ALLOW_CONNECTIONS false",
            "CONNECTION LIMIT 0",
            "SET default_transaction_read_only = yes",
            "SET session_preload_libraries = plpgsql, missing",
            "SET session_preload_libraries = '/etc/passwd'",
            "SET local_preload_libraries = plpgsql",
        ] {
            leader.query(&format!("ALTER DATABASE \"Shop\" {restriction}"))?;
            let said = wait_said(cluster, other, "status", 1, &["cannot write in database \"Shop\""])?;
            leader.query(said.rsplit("on the leader: ").next().context("no advice")?)?;
            wait_said(cluster, other, "status", 0, &[])?;
            write(leader, "Shop")?;
        }
        // An earlier remedy has given the database its own default, with which its clients could still write.
        leader.query("ALTER DATABASE \"Shop\" RESET ALL")?;
        leader.query("ALTER ROLE ALL SET default_transaction_read_only = on")?;
        let said = wait_said(cluster, other, "status", 1, &["is on (ALTER ROLE ALL)"])?;
        let advice = said.lines().find_map(|line| line.split_once("on the leader: ")).context("no advice")?.1;
        Session::open(&leader.address, "Shop", LONG_ENOUGH)?.query(advice)?;
        write(leader, "Shop")?;

        // A name is stored in the encoding of the database in which it was entered.
        leader.query("CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'")?;
        query(&leader.address, "latin", "ALTER DATABASE \"Shop\" RENAME TO café", LONG_ENOUGH)?;
        wait_said(cluster, other, "status", 0, &[])?;
        wait_said(cluster, other, "doctor", 0, &[])?;
        query(&leader.address, "latin", "ALTER DATABASE café RENAME TO \"Shop\"", LONG_ENOUGH)?;

        leader.query("CREATE TABLESPACE old LOCATION ''")?;
        leader.query("CREATE DATABASE history TABLESPACE old")?;
        leader.query("ALTER DATABASE history SET default_transaction_read_only = on")?;
        wait_said(cluster, other, "status", 0, &["cannot write in database \"history\""])?;
        wait_said(cluster, other, "doctor", 0, &["databases: clients cannot write in database \"history\""])?;

        let locker = Session::open(&leader.address, "Shop", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK pg_operator")?;
        wait_said(cluster, other, "status", 1, &["could not check database \"Shop\""])?;
        drop(locker);

        // The copied files are in no buffer yet. Every session reads the index on pg_class.oid.
        leader.query("CREATE DATABASE torn STRATEGY file_copy")?;
        let directory = |name: &str| {
            leader.value(&format!("SELECT 'base/' || oid FROM pg_database WHERE datname = '{name}'"))
        };
        let index = format!("{}/2662", directory("torn")?);
        OpenOptions::new().write(true).open(leader.data.join(&index))?.write_all(&[0xAB; 512])?;
        wait_said(cluster, other, "status", 1, &["database \"torn\"", &index, "bihactl repair"])?;
        let (code, text) = bihactl(cluster, other, "repair", &["--yes"])?;
        ensure!(code == Some(0), "{text}");
        wait_said(cluster, other, "status", 0, &[])?;
        write(leader, "torn")?;

        let file = format!("{}/pg_filenode.map", directory("Shop")?);
        fs::remove_file(leader.data.join(&file))?;
        wait_said(cluster, other, "doctor", 1, &["writes: ", &file, "bihactl switchover"])?;
        wait_said(cluster, other, "status", 1, &[&file])?;
        let (code, text) = bihactl(cluster, other, "switchover", &["--to", &other.id.to_string()])?;
        ensure!(code == Some(0), "{text}");
        cluster.settle()?;
        wait_said(cluster, other, "status", 0, &[])?;
        write(other, "Shop")?;
        wait_said(
            cluster,
            other,
            "doctor",
            1,
            &["databases: clients cannot connect to", &file, "bihactl reclone"],
        )?;
        ensure!(
            !bihactl(cluster, other, "doctor", &[])?.1.contains("switchover"),
            "the damaged node could become the leader"
        );
        make_anew(cluster, other, leader)?;
        wait_said(cluster, other, "doctor", 0, &[])?;
        query(&leader.address, "Shop", "SELECT 1", LONG_ENOUGH).map(drop)
    });
}

#[test]
fn the_advice_on_settings_needs_no_restart() {
    let lines = [
        expect("FATAL:  could not access file \"missing\"", "a library for sessions is missing"),
        expect("WARNING:  this server cannot start new sessions", "a library for sessions is missing"),
    ];
    run(test_name!(), cluster().setting("max_worker_processes", "8"), &lines, |cluster, _| {
        let leader = cluster.leader()?;
        let follower = cluster.others(leader.id)[0];
        let postmaster = follower.postmaster().context("no postmaster")?;
        let reload = || run_program(follower.program("pg_ctl").arg("reload").arg("-D").arg(&follower.data));
        let wait_unsaid = |finding: &str| {
            wait_until("the finding to disappear", LONG_ENOUGH, || {
                let (code, text) = bihactl(cluster, leader, "doctor", &[])?;
                ensure!(code == Some(0) && !text.contains(finding), "{text}");
                Ok(())
            })
        };
        for (line, code, finding) in [
            ("session_preload_libraries = 'missing'\n", 1, "cannot start sessions"),
            ("recovery_target_name = 'long ago'\n", 0, "the configuration files set recovery_target_name"),
        ] {
            follower.append("postgresql.conf", line)?;
            reload()?;
            wait_said(cluster, leader, "doctor", code, &[finding, "reload the configuration"])?;
            follower.edit("postgresql.conf", |text| text.replace(line, ""))?;
            reload()?;
            wait_unsaid(finding)?;
        }
        // With biha's own workers this is the number in force, so a restart would change nothing.
        follower.query("ALTER SYSTEM SET max_worker_processes = 3")?;
        reload()?;
        let is_marked = "SELECT pending_restart FROM pg_settings WHERE name = 'max_worker_processes'";
        follower.wait_value("PostgreSQL's mark", is_marked, "t", LONG_ENOUGH)?;
        wait_unsaid("wait for a restart")?;
        follower.expect_postmaster(postmaster)
    });
}

#[test]
fn a_value_in_another_encoding_hides_no_fault() {
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let node = cluster.leader()?;
        ensure!(node.biha_value("SHOW server_encoding")? == "UTF8", "the value would be valid");
        let mut file = std::fs::File::options().append(true).open(node.data.join("postgresql.conf"))?;
        std::io::Write::write_all(&mut file, b"bonjour_name = 'M\xfcnchen'\nfsync = off\n")?;
        node.restart(StopMode::Fast)?;
        cluster.settle()?;
        let said = doctor(cluster, node, &["-D", &node.data.to_string_lossy()])?;
        ensure!(said.code == Some(1) && said.text.contains("fsync is off"), "{}", said.text);
        Ok(())
    });
}
