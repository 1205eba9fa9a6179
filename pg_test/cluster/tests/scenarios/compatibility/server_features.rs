//! biha works with the server's own settings and features, and does not take them away.

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Session, sqlstate};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::scenario::run;

use crate::common::{LONG_ENOUGH, failover_lines, make_leader};
use crate::membership::sites::bihactl;

fn succeed(cluster: &Cluster, node: &Node, command: &str, options: &[&str]) -> Result<String> {
    let (code, text) = bihactl(cluster, node, command, options)?;
    ensure!(code == Some(0), "{command} has failed: {text}");
    Ok(text)
}

#[test]
fn reserved_connections_leave_no_restart_pending() {
    run(
        test_name!(),
        Cluster::builder().setting("superuser_reserved_connections", "10"),
        &[],
        |cluster, _| {
            let text = succeed(cluster, cluster.settle()?, "restart", &["--rolling", "--if-pending"])?;
            ensure!(text.contains("no setting waits for a restart"), "{text}");
            Ok(())
        },
    );
}

#[test]
fn transaction_timeout_does_not_end_bihas_sessions() {
    require(Need::Postgres(17));
    run(test_name!(), Cluster::builder().nodes(2), &[], |cluster, _| {
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 30000)")?;
        leader.query("ALTER DATABASE biha_db SET transaction_timeout = '1s'")?;
        succeed(cluster, leader, "verify", &["--table", "t", "--max-rate", "256kB"])?;
        let setting = "SELECT 'transaction_timeout=0' = ANY (rolconfig) FROM pg_roles WHERE rolname = 'biha_replication_user'";
        ensure!(leader.value(setting)? == "t", "the timeout would end pg_rewind");
        Ok(())
    });
}

#[test]
fn text_survives_a_database_that_is_not_utf8() {
    let lines = [expect("22023 ERROR:  ", "an invalid argument")];
    run(
        test_name!(),
        Cluster::builder().nodes(2).initdb("--encoding=LATIN1 --locale=C"),
        &lines,
        |cluster, _| {
            let leader = cluster.settle()?;
            leader.biha(
                r#"SELECT biha.apply_parameters('{"pg_hba": ["host shop app 192.0.2.0/24 reject # Büro"]}')"#,
            )?;
            leader.biha("SELECT biha.set_client_rules('pg_ident', ARRAY['map jörg app'])")?;
            let stored = leader
                .biha_value("SELECT parameters FROM biha.parameter_versions ORDER BY version DESC LIMIT 1")?;
            ensure!(stored.contains("Büro") && stored.contains("jörg"), "{stored}");
            let refusal = leader.biha("SELECT biha.set_durability('größte')").err();
            ensure!(refusal.as_ref().and_then(sqlstate).as_deref() == Some("22023"), "{refusal:?}");

            leader.query(r#"ALTER DATABASE template1 RENAME TO "büro"; CREATE UNLOGGED TABLE "maß" ()"#)?;
            succeed(cluster, leader, "verify", &["--database", "büro", "--table", "pg_am"])?;
            let name = leader.biha_value(
                "SELECT relation FROM biha.verify(tables => ARRAY['maß']) WHERE result <> 'equal'",
            )?;
            ensure!(name.contains("maß"), "the relation is named {name}");
            Ok(())
        },
    );
}

#[test]
fn autovacuum_learns_of_its_backlog_after_a_switchover() {
    let builder =
        Cluster::builder().nodes(2).setting("autovacuum_naptime", "1s").setting("biha.autoanalyze", "off");
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let old = cluster.leader()?;
        old.set("autovacuum", "off")?;
        old.query("CREATE TABLE bloated AS SELECT generate_series(1, 20000) n; CREATE TABLE unchanged AS TABLE bloated")?;
        old.query("VACUUM (FREEZE, ANALYZE) bloated, unchanged")?;
        old.query("CREATE TABLE loaded AS TABLE bloated")?;
        old.query("VACUUM FREEZE loaded")?;
        old.query("DELETE FROM bloated WHERE n % 2 = 0")?;
        let new = make_leader(cluster, cluster.others(old.id)[0].id)?;
        let tables = |counter| {
            format!(
                "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_stat_user_tables WHERE {counter} > 0"
            )
        };
        new.query("CREATE TABLE fresh AS SELECT generate_series(1, 100)")?;
        new.wait_value("a round of autovacuum", &tables("autoanalyze_count"), "fresh", LONG_ENOUGH)?;
        let locker = Session::open(&new.address, "postgres", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK TABLE bloated")?;
        new.set("biha.autoanalyze", "on")?;
        new.wait_value("the first pass", &tables("autoanalyze_count"), "fresh loaded", LONG_ENOUGH)?;
        drop(locker);
        new.wait_value("the vacuum", &tables("autovacuum_count"), "bloated", LONG_ENOUGH)?;
        ensure!(
            new.value(&tables("autoanalyze_count"))? == "bloated fresh loaded",
            "an unchanged table was analyzed"
        );
        Ok(())
    });
}

#[test]
fn a_callback_with_a_latin1_name_is_called_although_its_table_was_locked() {
    const CANCELED: &str = "ERROR:  canceling statement";
    let builder = Cluster::builder().nodes(1).initdb("--encoding=LATIN1 --locale=C");
    run(test_name!(), builder, &[expect(CANCELED, "the lock")], |cluster, _| {
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE calls (id int); GRANT ALL ON calls TO PUBLIC")?;
        leader.query("CREATE FUNCTION zähle(int, text, int) RETURNS void LANGUAGE sql AS 'INSERT INTO calls VALUES ($1)'")?;
        leader.biha("SELECT biha.register_callback('NODE_ADDED', 'zähle', 'postgres')")?;
        let locker = Session::open(&leader.address, "biha_db", LONG_ENOUGH)?;
        locker.query("BEGIN; LOCK TABLE biha.callbacks")?;
        cluster.add_node()?;
        let leader = cluster.leader()?;
        leader.wait_log(0, CANCELED, LONG_ENOUGH)?;
        drop(locker);
        leader.wait_value("the call", "SELECT count(*) FROM calls", "1", LONG_ENOUGH)
    });
}

#[test]
fn a_reload_cannot_limit_the_wal_that_a_stopping_leader_sends() {
    require(Need::Postgres(19));
    run(test_name!(), Cluster::builder().nodes(1), &[], |cluster, _| {
        let leader = cluster.leader()?;
        leader.append("postgresql.conf", "wal_sender_shutdown_timeout = 0\n")?;
        leader.set("work_mem", "5MB")?;
        leader.wait_value("the reload", "SHOW work_mem", "5MB", LONG_ENOUGH)?;
        ensure!(leader.value("SHOW wal_sender_shutdown_timeout")? == "-1", "the timeout is in force");
        Ok(())
    });
}
