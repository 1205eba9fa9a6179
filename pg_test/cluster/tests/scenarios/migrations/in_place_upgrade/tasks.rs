//! Each task that an upgrade leaves is a problem until the task is done.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;
use biha_health::Code;

use super::commands::{Commands, allow_earlier_release, change_nodes, expect_version, new_bindir};
use super::typed;
use crate::backups::owed_wal::wait_subjects;
use crate::common::{LONG_ENOUGH, base_backup, expect_exit, fault_lines, make_leader};
use crate::repairs::replaced_data::reclone;

const DATABASE: &str = "café = 'shop'";
const SCHEMA: &str = "CREATE EXTENSION hstore VERSION '1.4';
    CREATE COLLATION aged (provider = icu, locale = 'de', version = '1.0');
    CREATE COLLATION older (provider = icu, locale = 'fr', version = '1.0');
    CREATE TABLE words (word varchar(9) COLLATE aged PRIMARY KEY, body text COLLATE \"C\"); INSERT INTO words VALUES ('a', 'ΟΔΟΣ');
    CREATE INDEX first ON words USING gin (to_tsvector('simple', body));
    CREATE INDEX second ON words USING gist (to_tsvector('simple', body));
    CREATE TABLE parts (word text COLLATE older) PARTITION BY RANGE (word)";

fn in_shop(node: &Node, sql: &str) -> Result<()> {
    client::query(&node.address, DATABASE, sql, LONG_ENOUGH).map(drop)
}

/// Repeats the leader's checks, and compares the kinds of the open tasks.
fn expect_open(leader: &Node, kinds: &str) -> Result<()> {
    let query = "SELECT coalesce(string_agg(substring(subject FROM '/([a-z]+)'), ' ' ORDER BY subject), '') FROM biha.problems()
                 WHERE code = 'upgrade_task'
                 HAVING (SELECT skipped IS NULL FROM biha.run_checks(0) WHERE name = 'upgrade_tasks')";
    // The first query may read the list before the checks have run.
    leader.biha(query)?;
    leader.wait_biha_value("the open tasks", query, kinds, LONG_ENOUGH)
}

#[test]
fn the_remaining_tasks_are_problems_until_they_are_done() {
    require(Need::LaterPostgres);
    let builder = Cluster::builder()
        .small_segments()
        .setting("archive_mode", "on")
        .setting("wal_level", "logical")
        .setting("hot_standby_feedback", "on");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let first = make_leader(cluster, 1)?;
        first.query(&format!(
            "CREATE DATABASE \"{DATABASE}\" TEMPLATE template0 ENCODING UTF8 LOCALE 'C.UTF-8' LOCALE_PROVIDER icu ICU_LOCALE 'en-US'"
        ))?;
        in_shop(first, SCHEMA)?;
        cluster.node(2).query("SELECT pg_create_physical_replication_slot('local')")?;
        expect_exit(cluster, first, &["settings", "set", "archive_command=true old"], 0)?;
        allow_earlier_release(first)?;
        let mark = cluster.node(2).log_mark();
        let indexes = format!("--accept=indexes:{DATABASE}");
        let options = [
            &indexes,
            "--accept=slot:local",
            "--accept=archive:unknown",
            "--archive-command=true",
            "--accept-collation-changes",
        ];
        let said = Commands::everywhere(cluster, &options)?.expect(0, "runs PostgreSQL")?;
        change_nodes(cluster, |node| {
            node.bindir = new_bindir();
            Ok(())
        })?;

        // The follower has the new value once for its trial, and returns to the stored value afterwards.
        let log = cluster.node(2).log_since(mark)?;
        ensure!(!log.contains("changed to \"true old\""), "the new version has used the old archive");

        let mut updates = said[0].lines().filter_map(|line| line.split_once("update an extension: "));
        let (_, update) =
            updates.find(|(_, command)| command.contains("hstore")).context("no update is named")?;
        let all = "backup collation collation extension indexes slot";
        let first = expect_version(cluster, true)?;
        in_shop(first, "ALTER EXTENSION hstore UPDATE TO '1.5'")?;
        expect_open(first, all)?;
        typed(cluster, cluster.node(1), &format!("unset PGHOST PGPORT; {update}"))?;

        // Neither a change of leader nor biha's own base backup ends a task.
        let leader = make_leader(cluster, 2)?;
        reclone(cluster, cluster.node(1))?;
        in_shop(leader, "REINDEX INDEX first; ALTER TABLE words ALTER word TYPE varchar(99) COLLATE aged")?;
        expect_open(leader, "backup collation collation indexes slot")?;
        let report = expect_exit(cluster, cluster.node(1), &["doctor"], 1)?;
        ensure!(
            report.contains("(left: public.second)") && report.contains("(left: public.words_pkey)"),
            "{report}"
        );
        expect_exit(cluster, cluster.node(1), &["status"], 0)?;

        in_shop(leader, "REINDEX INDEX CONCURRENTLY second")?;
        in_shop(leader, "REINDEX INDEX words_pkey")?;
        leader.query("SELECT pg_create_physical_replication_slot('local')")?;
        run_program(&mut base_backup(leader, &cluster.directory.join("backup")))?;
        expect_open(leader, "collation")?;

        // Only the operator can judge the partition bounds.
        leader.query("SELECT pg_drop_replication_slot('local')")?;
        let remedy = leader.biha_value("SELECT remedy FROM biha.problems() WHERE code = 'upgrade_task'")?;
        expect_exit(cluster, leader, &["acknowledge"], 0)?;
        expect_open(leader, "collation")?;
        let (_, command) = remedy.split_once(", run: ").context("the remedy has no command")?;
        typed(cluster, cluster.node(1), &format!("{command} -D /data/pg"))?;
        expect_open(leader, "")?;
        wait_subjects(cluster.node(1), Code::UpgradeTask, "")
    });
}
