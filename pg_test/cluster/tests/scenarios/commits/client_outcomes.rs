//! The list of problems agrees with what happens to clients, also for causes that no check knows.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::TcpStream;
use std::{fs, thread};

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, single, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{wait_for, wait_until};
use biha_health::Code;

use crate::common::{
    LONG_ENOUGH, expect_exit, fault_lines, listed_severity, make_leader, shell, wait_severity,
};

const INSERT: &str = "INSERT INTO t VALUES (1)";

/// Runs a statement in a new session.
fn attempt(node: &Node, user: &str, database: &str, sql: &str) -> Result<()> {
    Session::open_as(user, &node.address, database, LONG_ENOUGH)?.query(sql).map(drop)
}

fn expect_failure(result: Result<()>) -> Result<()> {
    ensure!(result.is_err(), "the client has succeeded");
    Ok(())
}

fn scenario(name: &str, body: impl FnOnce(&Cluster, &Node) -> Result<()> + Send) {
    let lines = [fault_lines(), vec![expect(" XX001 ERROR:  data_corrupted", "a client raises it")]].concat();
    run(name, Cluster::builder().nodes(1), &lines, |cluster, _| {
        let node = cluster.leader()?;
        node.query("CREATE DATABASE shop")?;
        attempt(node, "postgres", "shop", "CREATE TABLE t (n int); GRANT ALL ON t TO PUBLIC")?;
        body(cluster, node)
    });
}

#[test]
fn failures_are_reported_unless_they_are_the_clients_own() {
    scenario(test_name!(), |cluster, node| {
        node.query(
            "CREATE TABLE t (n int CHECK (n > 0)); GRANT ALL ON t TO PUBLIC; CREATE ROLE limited LOGIN CONNECTION LIMIT 0;
             CREATE ROLE reader LOGIN; ALTER ROLE reader SET default_transaction_read_only = on;
             CREATE ROLE broken LOGIN; ALTER ROLE broken SET session_preload_libraries = missing",
        )?;
        node.query(&format!(
            "CREATE EXTENSION dblink; CREATE VIEW own AS SELECT 'user=postgres host={} port={}' address;
             CREATE FUNCTION raise_corruption() RETURNS int LANGUAGE plpgsql AS 'BEGIN RAISE data_corrupted; END';
             ALTER DATABASE postgres SET statement_timeout = '1h'",
            node.address.host, node.address.port
        ))?;
        node.prepend("pg_hba.conf", "host all limited,reader,broken all trust\n")?;
        node.query("SELECT pg_reload_conf()")?;
        wait_for("the new rule", LONG_ENOUGH, || attempt(node, "reader", "postgres", "TABLE t").is_ok())?;
        // No session succeeds in template1 and no write in postgres, so these mistakes would be reported before the real fault.
        let mistakes = [
            ("scanner", "template1", INSERT),
            ("limited", "template1", INSERT),
            ("broken", "template1", INSERT),
            ("postgres", "template0", INSERT),
            ("postgres", "misspelled", INSERT),
            ("reader", "postgres", INSERT),
            ("postgres", "postgres", "INSERT INTO t VALUES (0)"),
            ("postgres", "postgres", "BEGIN READ ONLY; INSERT INTO t VALUES (1)"),
            ("postgres", "postgres", "COPY t FROM '/missing'"),
            (
                "postgres",
                "postgres",
                "CREATE TEXT SEARCH DICTIONARY d (template = simple, stopwords = missing)",
            ),
            ("postgres", "postgres", "DO $$ BEGIN INSERT INTO t VALUES (1); RAISE disk_full; END $$"),
            ("postgres", "postgres", "SELECT raise_corruption()"),
            (
                "postgres",
                "postgres",
                "DO $$ BEGIN PERFORM raise_corruption(); EXCEPTION WHEN unique_violation THEN END $$",
            ),
            (
                "postgres",
                "postgres",
                "SELECT dblink_exec('dbname=shop ' || address, 'DO $$ BEGIN RAISE disk_full; END $$') FROM own",
            ),
            ("postgres", "postgres", "CREATE FUNCTION f() RETURNS int LANGUAGE c AS 'missing'"),
            ("postgres", "postgres", "INSERT INTO t SELECT length(pg_read_file('missing'))"),
            (
                "postgres",
                "postgres",
                "INSERT INTO t SELECT 1 FROM pg_cancel_backend(pg_backend_pid()), pg_sleep(60)",
            ),
        ];
        let make_mistakes = || {
            mistakes
                .iter()
                .try_for_each(|(user, database, sql)| expect_failure(attempt(node, user, database, sql)))
        };
        let write = || attempt(node, "postgres", "shop", INSERT);

        make_mistakes()?;
        let path =
            Session::open(&node.address, "shop", LONG_ENOUGH)?.query("SELECT pg_relation_filepath('t')")?;
        let path = single(path)?;
        node.query("CHECKPOINT")?;
        shell(node, &format!("chmod 0 {path}"))?;
        wait_severity(node, Code::WritesFailing, "critical", || {
            // The transaction fails before it has tried to write.
            let transaction = "BEGIN; SELECT FROM t FOR UPDATE; DELETE FROM t; COMMIT";
            expect_failure(attempt(node, "postgres", "shop", transaction)).and_then(|()| make_mistakes())
        })?;
        let subjects = "SELECT string_agg(subject, ' ') FROM biha.problems() WHERE code IN ('writes_failing', 'statements_failing', 'database_unusable')";
        ensure!(
            node.biha_value(subjects)? == "shop",
            "{:?}",
            node.biha("SELECT detail FROM biha.problems()")?
        );
        ensure!(expect_exit(cluster, node, &["status"], 1)?.contains(&path));
        shell(node, &format!("chmod 600 {path}"))?;
        write()?;
        ensure!(listed_severity(node, Code::WritesFailing)?.is_empty());
        wait_severity(node, Code::StatementsFailing, "", || Ok(()))
    });
}

#[test]
fn a_fault_is_listed_for_reads_on_any_node_and_beside_commits() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let (leader, follower) = (cluster.settle()?, cluster.node(2));
        leader.query("CREATE TABLE t (n int); CREATE TABLE heartbeat (); CHECKPOINT")?;
        let path = leader.value("SELECT pg_relation_filepath('t')")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        follower.query("CHECKPOINT")?;
        for (node, severity, exit_status) in [(follower, "error", 0), (leader, "critical", 1)] {
            shell(node, &format!("chmod 0 {path}"))?;
            let severities = format!(
                "SELECT string_agg(severity, ' ') FROM biha.problems() WHERE code = 'statements_failing' AND node = {}",
                node.id
            );
            wait_until("the leader to list the fault", LONG_ENOUGH, || {
                expect_failure(attempt(node, "postgres", "postgres", "TABLE t"))?;
                leader.query("INSERT INTO heartbeat DEFAULT VALUES")?;
                ensure!(leader.biha_value(&severities)? == severity);
                Ok(())
            })?;
            ensure!(expect_exit(cluster, leader, &["status"], exit_status)?.contains(&path));
            shell(node, &format!("chmod 600 {path}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_policy_is_a_warning_that_can_be_acknowledged_until_no_application_is_served() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        for database in ["shop", "retired", "archive"] {
            leader.query(&format!("CREATE DATABASE {database}"))?;
            attempt(leader, "postgres", database, "CREATE TABLE t (n int)")?;
        }
        leader.query("ALTER DATABASE archive SET default_transaction_read_only = on")?;
        leader.prepend("pg_hba.conf", "host retired all all reject\n")?;
        leader.query("SELECT pg_reload_conf()")?;
        let pooled = Session::open(&leader.address, "shop", LONG_ENOUGH)?;
        let listed = "SELECT string_agg(concat_ws(' ', subject, code, severity), ', ' ORDER BY subject, code) FROM biha.problems()
                      WHERE subject IN ('retired', 'archive')";
        let wait_listed = |is_served: bool, expected: &str| {
            wait_until(expected, LONG_ENOUGH, || {
                if is_served {
                    pooled.query("TABLE t")?;
                }
                for database in ["retired", "archive"] {
                    expect_failure(attempt(leader, "postgres", database, INSERT))?;
                }
                let found = leader.biha_value(listed)?;
                ensure!(found == expected, "{found}");
                Ok(())
            })
        };
        wait_listed(
            true,
            "archive read_only warning, archive writes_failing warning, retired database_unusable warning",
        )?;
        expect_exit(cluster, leader, &["status"], 0)?;

        let output = expect_exit(cluster, leader, &["acknowledge", "--subject", "archive"], 0)?;
        ensure!(output.contains("archive") && !output.contains("retired"), "{output}");
        wait_listed(
            true,
            "archive read_only notice, archive writes_failing notice, retired database_unusable warning",
        )?;
        let doctor = expect_exit(cluster, leader, &["doctor"], 0)?;
        ensure!(doctor.contains("[database_unusable]") && !doctor.contains("[read_only]"), "{doctor}");
        ensure!(doctor.contains("[no_backup]"), "{doctor}");

        wait_listed(
            false,
            "archive read_only notice, archive writes_failing critical, retired database_unusable critical",
        )?;
        expect_exit(cluster, leader, &["acknowledge"], 0)?;
        expect_exit(cluster, leader, &["status"], 1)?;

        // The choices belong to the cluster.
        ensure!(expect_exit(cluster, leader, &["doctor"], 1)?.contains("[no_backup]"));
        expect_exit(cluster, leader, &["acknowledge", "--subject", "no_backup"], 0)?;
        let next = make_leader(cluster, 2)?;
        wait_severity(next, Code::ReadOnly, "notice", || next.biha("SELECT biha.run_checks(0)").map(drop))?;
        let doctor = expect_exit(cluster, next, &["doctor"], 0)?;
        ensure!(!doctor.contains("[no_backup]"), "{doctor}");
        Ok(())
    });
}

#[test]
fn a_timeout_of_the_database_is_an_outage_if_nothing_succeeds() {
    scenario(test_name!(), |_, node| {
        node.query("ALTER DATABASE shop SET statement_timeout = 100")?;
        let job =
            || expect_failure(attempt(node, "postgres", "shop", "INSERT INTO t SELECT 1 FROM pg_sleep(60)"));
        wait_severity(node, Code::WritesFailing, "critical", job)?;
        wait_severity(node, Code::WritesFailing, "warning", || node.query("SELECT").and_then(|_| job()))
    });
}

#[test]
fn a_read_only_default_is_judged_by_its_effect() {
    scenario(test_name!(), |cluster, node| {
        let admin = Session::open(&node.address, "biha_db", LONG_ENOUGH)?;
        admin.query("SET default_transaction_read_only = off")?;
        let check = || admin.query("SELECT biha.run_checks(0)").map(drop);
        let write = || attempt(node, "postgres", "shop", INSERT);

        // biha reloads the files half a second after it has changed server.conf, which would apply the reset below.
        let is_loaded = "SELECT pg_conf_load_time() >= modification AND now() > modification + interval '2 s'
                         FROM pg_stat_file('pg_biha/server.conf')";
        node.wait_value("the reload after the promotion", is_loaded, "t", LONG_ENOUGH)?;
        admin.query("ALTER SYSTEM SET default_transaction_read_only = on")?;
        admin.query("SELECT pg_reload_conf()")?;
        wait_severity(node, Code::ReadOnly, "critical", check)?;
        admin.query("ALTER DATABASE shop SET default_transaction_read_only = off")?;
        expect_exit(cluster, node, &["status"], 0)?;

        // Only the file loses the setting.
        admin.query("ALTER DATABASE shop RESET ALL")?;
        admin.query("ALTER SYSTEM RESET default_transaction_read_only")?;
        expect_failure(write())?;
        expect_exit(cluster, node, &["status"], 1)?;

        wait_severity(node, Code::WritesFailing, "critical", || {
            expect_failure(attempt(node, "postgres", "shop", "SELECT FROM t FOR UPDATE"))
        })?;

        // No check knows the settings of roles, but the commits refute the prediction.
        admin.query("ALTER ROLE postgres SET default_transaction_read_only = off")?;
        wait_severity(node, Code::ReadOnly, "warning", write)
    });
}

#[test]
fn a_read_that_hangs_is_reported() {
    scenario(test_name!(), |_, node| {
        // The checks try no session in a template, so only the client reads from the pipe.
        let file = node.data.join("base/1/pg_filenode.map");
        let content = fs::read(&file)?;
        shell(node, "cd base/1; mv pg_filenode.map ../../saved.map; mkfifo pg_filenode.map")?;
        thread::scope(|scope| {
            let mut pipe = OpenOptions::new().read(true).write(true).open(&file)?;
            scope.spawn(|| attempt(node, "postgres", "template1", "SELECT"));
            wait_severity(node, Code::IoStalled, "critical", || Ok(()))?;
            fs::rename(node.data.join("saved.map"), &file)?;
            anyhow::Ok(pipe.write_all(&content)?)
        })?;
        wait_severity(node, Code::IoStalled, "", || Ok(()))
    });
}

#[test]
fn a_missing_library_is_an_outage_and_a_retry_after_a_wrong_password_is_not() {
    scenario(test_name!(), |_, node| {
        let log_in = || attempt(node, "postgres", "template1", "SELECT");
        let set_rule = |method: &str| {
            node.prepend("pg_hba.conf", &format!("host template1 all all {method}\n"))?;
            node.query("SELECT pg_reload_conf()")?;
            wait_for("the new rule", LONG_ENOUGH, || {
                log_in().is_err_and(|error| sqlstate(&error).is_some() == (method == "reject"))
            })
        };
        log_in()?;
        set_rule("scram-sha-256")?;
        set_rule("reject")?;
        let trigger = "CREATE FUNCTION f() RETURNS trigger LANGUAGE C AS '$libdir/plpgsql', 'plpgsql_call_handler';
                       CREATE TRIGGER f BEFORE INSERT ON t EXECUTE FUNCTION f(); UPDATE pg_proc SET probin = 'gone' WHERE proname = 'f'";
        attempt(node, "postgres", "shop", trigger)?;
        // The error passes a utility statement and an exception handler.
        let procedure = format!("DO $$ BEGIN {INSERT}; EXCEPTION WHEN unique_violation THEN END $$");
        wait_severity(node, Code::WritesFailing, "critical", || {
            [attempt(node, "postgres", "shop", &procedure), log_in()].into_iter().try_for_each(expect_failure)
        })?;
        ensure!(listed_severity(node, Code::DatabaseUnusable)?.is_empty());
        Ok(())
    });
}

#[test]
fn failures_that_the_server_or_the_client_may_cause_are_unknown() {
    scenario(test_name!(), |cluster, node| {
        let expect_unknown = |sql: &str, cause: &str| {
            wait_severity(node, Code::CheckIncomplete, "error", || {
                expect_failure(attempt(node, "app", "shop", sql))
            })?;
            let status = expect_exit(cluster, node, &["status"], 1)?;
            ensure!(status.contains(cause), "{status}");
            ensure!(
                node.biha_value("SELECT count(*) FROM biha.problems() WHERE severity = 'critical'")? == "0",
                "{status}"
            );
            Ok(())
        };
        let recover = || {
            wait_for("a write", LONG_ENOUGH, || attempt(node, "app", "shop", INSERT).is_ok())?;
            wait_severity(node, Code::CheckIncomplete, "", || Ok(()))
        };

        node.query("CREATE ROLE app LOGIN")?;
        node.prepend("pg_hba.conf", "host all app all trust\n")?;
        node.query("SELECT pg_reload_conf()")?;
        recover()?;

        // No ident server confirms this name, as during an outage of a directory service.
        let rule = "host shop app all ident map=none\n";
        node.prepend("pg_hba.conf", rule)?;
        node.query("SELECT pg_reload_conf()")?;
        wait_for("the new rule", LONG_ENOUGH, || attempt(node, "app", "shop", "SELECT").is_err())?;
        expect_unknown("SELECT", "SQLSTATE 28000")?;
        node.edit("pg_hba.conf", |rules| rules.replace(rule, ""))?;
        node.query("SELECT pg_reload_conf()")?;
        recover()?;

        node.query("ALTER DATABASE shop SET log_min_messages = panic")?;
        expect_unknown("INSERT INTO t VALUES (1 / 0)", "log_min_messages")?;
        recover()?;
        node.query("ALTER ROLE app SET session_preload_libraries = missing")?;
        expect_unknown("SELECT", "new sessions in database")
    });
}

#[test]
fn a_lack_of_memory_is_critical_only_if_no_application_is_served() {
    scenario(test_name!(), |_, node| {
        // The limit lets PostgreSQL refuse the allocation without exhausting anything that other sessions need.
        let pooled = Session::open(&node.address, "shop", LONG_ENOUGH)?;
        let pid = single(pooled.query("SELECT pg_backend_pid()")?)?;
        shell(node, &format!("prlimit --pid {pid} --data=200000000"))?;
        let large = "INSERT INTO t SELECT length(repeat('x', 900000000 + pg_backend_pid()))";
        let write = || expect_failure(pooled.query(large).map(drop));
        wait_severity(node, Code::WritesFailing, "critical", write)?;
        wait_severity(node, Code::WritesFailing, "error", || node.query("SELECT").and_then(|_| write()))
    });
}

#[test]
fn a_revoked_connect_privilege_is_reported_after_a_restart() {
    scenario(test_name!(), |cluster, node| {
        node.query("CREATE ROLE app LOGIN; REVOKE CONNECT ON DATABASE shop FROM PUBLIC")?;
        node.prepend("pg_hba.conf", "host all app all trust\n")?;
        node.restart(StopMode::Fast)?;
        cluster.wait_leader(LONG_ENOUGH)?;
        wait_severity(node, Code::CheckIncomplete, "error", || {
            expect_failure(attempt(node, "app", "shop", INSERT))
        })?;
        ensure!(
            listed_severity(node, Code::DatabaseUnusable)?.is_empty(),
            "the role may never have had access"
        );
        node.query("GRANT CONNECT ON DATABASE shop TO app")?;
        wait_severity(node, Code::CheckIncomplete, "", || attempt(node, "app", "shop", INSERT))
    });
}

#[test]
fn a_full_server_is_an_outage_also_for_clients_that_it_has_never_admitted() {
    let builder = Cluster::builder().nodes(1).setting("max_connections", "20");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        let admin = Session::open(&node.address, "biha_db", LONG_ENOUGH)?;
        // Connections that send nothing use up the postmaster's places for child processes.
        let address = (node.address.host.as_str(), node.address.port);
        let mut silent = Vec::new();
        wait_for("the problem", LONG_ENOUGH, || {
            if attempt(node, "newcomer", "template1", "SELECT")
                .is_err_and(|error| sqlstate(&error).as_deref() != Some("53300"))
            {
                silent.extend((0..30).filter_map(|_| TcpStream::connect(address).ok()));
            }
            admin
                .query(
                    "SELECT FROM biha.problems() WHERE code = 'database_unusable' AND detail LIKE '%53300%' AND subject = ''",
                )
                .is_ok_and(|rows| !rows.is_empty())
        })
    });
}

#[test]
fn a_problem_names_no_database_that_only_a_client_has_named() {
    let builder = Cluster::builder()
        .nodes(1)
        .setting("max_connections", "30")
        .setting("superuser_reserved_connections", "25");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let node = cluster.leader()?;
        node.append("pg_hba.conf", "host all app all trust\n")?;
        node.query("CREATE ROLE app LOGIN; SELECT pg_reload_conf()")?;
        let open = |_| Session::open(&node.address, "biha_db", LONG_ENOUGH);
        let admins = (0..5).map(open).collect::<Result<Vec<_>>>()?;
        let subject = wait_until("the problem", LONG_ENOUGH, || {
            expect_failure(attempt(node, "app", "secret", "SELECT"))?;
            single(admins[0].query("SELECT subject FROM biha.problems() WHERE code = 'database_unusable'")?)
        })?;
        ensure!(subject.is_empty(), "the problem is about {subject}");
        Ok(())
    });
}
