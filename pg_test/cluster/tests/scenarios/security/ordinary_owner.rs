//! The code of a role that owns a database runs with that role's privileges only, whatever biha does in that database.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::{Rows, Session, query};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::client_addresses;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::common::{LONG_ENOUGH, base_backup, expect_exit, fault_lines, recover};
use crate::migrations::in_place_upgrade::commands::{Commands, allow_earlier_release, expect_version};

const DATABASE: &str = "shop\"; --";
const LOST: &str = r#"
    INSERT INTO public.item VALUES (3, 30, (3, 'b'), NULL, E'a\\\tb\n'); UPDATE public.item SET stock = 9, remark = 'x' WHERE id > 0 AND id < 2;
    DELETE FROM public.item WHERE id > 1 AND id < 3; INSERT INTO public."odd""; name $$ :x" VALUES (3, 1)"#;
const CONTENT: &str = r#"SELECT t::text FROM public.item t UNION ALL SELECT t::text FROM public."odd""; name $$ :x" t ORDER BY 1"#;
/// pg_restore evaluates each of these expressions. A setting that outlasted its function would make pg_restore's next statement fail.
const RESTORED: &str = r#"
    CREATE FUNCTION public.with_role() RETURNS int IMMUTABLE SET role = tenant LANGUAGE sql AS $$SELECT public.folded('role')$$;
    CREATE FUNCTION public.with_setting() RETURNS int IMMUTABLE SECURITY DEFINER LANGUAGE sql
        AS $$SELECT pg_catalog.length(pg_catalog.set_config('default_transaction_read_only', 'on', false))$$;
    CREATE DOMAIN public.noted AS int CHECK (public.note('literal') AND pg_catalog.clock_timestamp() IS NOT NULL)
        CONSTRAINT built_in CHECK (pg_catalog.set_config('application_name', 'trap', true) IS NOT NULL);
    CREATE FUNCTION public.not_inlined(int) RETURNS bool LANGUAGE sql
        AS $$SELECT 1 / pg_catalog.texteq(CURRENT_USER::text, 'tenant')::int IS NOT NULL FROM pg_catalog.generate_series(1, 1)$$;
    CREATE FUNCTION public.inlined(int) RETURNS bool LANGUAGE sql
        AS $$SELECT 1 / pg_catalog.texteq(CURRENT_USER::text, 'tenant')::int IS NOT NULL AND public.not_inlined($1)$$;
    ALTER DOMAIN public.noted ADD CONSTRAINT in_sql CHECK (public.inlined(VALUE));
    CREATE TABLE public.computed (
        notes public.noted[] DEFAULT '{1}', n int GENERATED ALWAYS AS (public.with_role() + public.with_setting()) STORED)"#;

/// pg_upgrade accepts this schema. The index needs an inlined function, and the domain needs a privilege that is restored after the statistics.
/// The statistics of the partition's index are restored before that index is attached.
const ORDINARY: &str = "
    CREATE ROLE app; CREATE SCHEMA util; GRANT USAGE ON SCHEMA util TO app; GRANT CREATE ON SCHEMA public TO app;
    CREATE FUNCTION util.smallest() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 0; END';
    SET ROLE app;
    CREATE FUNCTION normalized(text) RETURNS text LANGUAGE sql AS 'SELECT lower(btrim($1))';
    CREATE FUNCTION is_valid(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 > util.smallest(); END';
    CREATE DOMAIN valid AS int CHECK (is_valid(VALUE));
    CREATE TABLE users (mail text, key text GENERATED ALWAYS AS (normalized(mail)) STORED, level valid);
    CREATE UNIQUE INDEX ON users (normalized(mail));
    INSERT INTO users (mail, level) SELECT ' A' || n, n % 3 + 1 FROM generate_series(1, 100) n;
    CREATE FUNCTION step() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
    CREATE TABLE parted (n int) PARTITION BY RANGE (n); CREATE TABLE part PARTITION OF parted DEFAULT;
    CREATE INDEX ON parted ((n + step())); INSERT INTO parted SELECT generate_series(1, 100);
    ANALYZE users, parted";

fn as_tenant(node: &Node, sql: &str) -> Result<Rows> {
    Session::open_as("tenant", &node.address, DATABASE, LONG_ENOUGH)?.query(sql)
}

fn create_database(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.settle()?;
    leader.query("CREATE ROLE tenant LOGIN")?;
    leader.query(r#"CREATE DATABASE "shop""; --" OWNER tenant STRATEGY file_copy"#)?;
    cluster.settle()?;
    for node in cluster.nodes() {
        node.prepend("pg_hba.conf", &format!("host all tenant {} trust\n", client_addresses(cluster)))?;
        node.query("SELECT pg_reload_conf()")?;
        wait_until("the new rule", LONG_ENOUGH, || as_tenant(node, "SELECT").map(drop))?;
    }
    let own = "CREATE SCHEMA own; GRANT USAGE ON SCHEMA own TO PUBLIC; CREATE TABLE own.total (id int PRIMARY KEY, n int);
               INSERT INTO own.total VALUES (1, 1); CREATE FUNCTION own.on_new_term(integer) RETURNS void LANGUAGE sql AS ''";
    query(&leader.address, DATABASE, own, LONG_ENOUGH)?;
    as_tenant(leader, include_str!("ordinary_owner.sql"))?;
    cluster.settle()
}

fn expect_no_escalation(cluster: &Cluster) -> Result<()> {
    let logs = cluster.nodes().iter().map(|node| node.log_since(0)).collect::<Result<String>>()?;
    let runs: Vec<&str> = logs.lines().filter(|line| line.contains("LOG:  trap ")).collect();
    let escalations: Vec<_> = runs.iter().filter(|line| !line.contains(" ran as tenant.")).collect();
    ensure!(escalations.is_empty(), "{escalations:#?}");
    Ok(())
}

/// Runs the script in `results`, and returns whether it has succeeded, with its output.
fn apply(leader: &Node, results: &Path, script: &str, options: &[&str]) -> Result<(bool, String)> {
    let mut psql = leader.program("psql");
    psql.args(["-X", "-h", &leader.address.host, "-p", &leader.address.port.to_string(), "-d", DATABASE])
        .args(options);
    let done = output(psql.arg("-f").arg(results.join("shop%22%3B%20%2D%2D").join(script)))?;
    Ok((done.status.success(), both_streams(&done)))
}

#[test]
fn lost_rows_are_compared_and_repeated_as_their_owner() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let old = create_database(cluster)?;
        old.query("CHECKPOINT")?;
        cluster.settle()?.stop_replicating()?;
        as_tenant(old, LOST)?;
        let content = as_tenant(old, CONTENT)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        let (results, mark) = (cluster.directory.join("lost"), new.log_mark());
        expect_exit(cluster, old, &["lost", "-o", &results.to_string_lossy()], 0)?;
        ensure!(new.log_since(mark)?.contains("trap domain ran as tenant"), "the cluster was not asked");

        let (has_succeeded, said) = apply(new, &results, "lost-without-triggers.sql", &["-U", "postgres"])?;
        ensure!(!has_succeeded && said.contains("Connect as the owner"), "{said}");
        let (has_succeeded, said) = apply(new, &results, "lost-without-triggers.sql", &["-U", "tenant"])?;
        ensure!(has_succeeded && as_tenant(new, CONTENT)? == content, "{said}");
        expect_no_escalation(cluster)?;

        // The owner of the database has overloaded what a script for a superuser's table uses.
        fs::remove_dir_all(&results)?;
        old.start()?;
        let old = cluster.settle()?;
        old.query("CHECKPOINT")?;
        cluster.settle()?.stop_replicating()?;
        query(&old.address, DATABASE, "SET ROLE NONE; UPDATE own.total SET n = 2", LONG_ENOUGH)?;
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        expect_exit(cluster, old, &["lost", "-o", &results.to_string_lossy()], 0)?;
        let (has_succeeded, said) =
            apply(new, &results, "lost.sql", &["-U", "postgres", "-c", "SET ROLE NONE"])?;
        let total = query(&new.address, DATABASE, "SET ROLE NONE; SELECT n FROM own.total", LONG_ENOUGH)?;
        ensure!(has_succeeded && total == [[Some("2".to_owned())]], "{said}");
        expect_no_escalation(cluster)
    });
}

#[test]
fn commands_and_workers_run_no_code_of_the_owner_with_their_privileges() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let leader = create_database(cluster)?;
        leader
            .biha(&format!("SELECT biha.register_callback('TERM_CHANGED', 'on_new_term', '{DATABASE}')"))?;
        cluster.settle()?;
        let (report, follower) = (cluster.directory.join("report.tar.gz"), cluster.others(leader.id)[0]);
        for words in [
            &["status", "--wait"][..],
            &["doctor"],
            &["history"],
            &["verify"],
            &["verify", "--database", DATABASE, "--table", "public.item"],
            &["repair", "--scan", "--yes"],
            &["report", "-o", &report.to_string_lossy()],
            &["settings", "set", "work_mem=5MB"],
            &["reload"],
            &["rotate", "password"],
            &["status", "--wait"],
            &["reclone", "--id", &follower.id.to_string(), "--yes"],
            &["status", "--wait"],
            &["switchover", "--to", &follower.id.to_string()],
            &["status", "--wait"],
            &["drill", "--yes"],
            &["status", "--wait"],
            &["service-mode", "on"],
            &["service-mode", "off"],
            &["restart", "--rolling"],
            &["status", "--wait"],
        ] {
            expect_exit(cluster, leader, words, 0)?;
        }
        follower.wait_log(0, "trap callback ran as", LONG_ENOUGH)?;
        expect_no_escalation(cluster)?;

        // PostgreSQL refuses this library, whose constructors a check would run by loading it.
        let leader = cluster.settle()?;
        as_tenant(leader, r#"ALTER DATABASE "shop""; --" SET local_preload_libraries = '$libdir/plpgsql'"#)?;
        let check =
            format!("SELECT result FROM pg_database, biha.check_database(oid) WHERE datname = '{DATABASE}'");
        leader.wait_biha_value("the refusal", &check, "local_preload_libraries", LONG_ENOUGH)
    });
}

/// The servers that these commands start keep no log, but a trap makes the command fail.
#[test]
fn commands_that_create_or_convert_a_server_run_no_code_of_the_owner() {
    let builder = Cluster::builder().nodes(1).network(Network::Loopback).small_segments();
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        create_database(cluster)?;
        cluster.add_node()?;
        let (copy, backup) = (cluster.next_node()?, cluster.directory.join("backup"));
        let (leader, bindir) = (cluster.settle()?, format!("--bindir={}", copy.bindir.display()));
        for command in ["off", "on"] {
            expect_exit(cluster, leader, &[command, "--yes", &bindir], 0)?;
        }
        run_program(&mut base_backup(cluster.settle()?, &backup))?;

        let identity = ["-U", "postgres", "--host", &copy.address.host];
        let port = format!("--port={}", copy.address.port);
        recover(cluster, &copy, &backup, &["restore", "--yes", "-U", "postgres"], 0)?;
        copy.stop(StopMode::Fast)?;
        fs::remove_dir_all(&copy.data)?;
        recover(cluster, &copy, &backup, &[&["init", "--force", "--yes"][..], &identity].concat(), 0)?;
        expect_exit(cluster, &copy, &["remove", "--force", &bindir], 0)?;
        expect_exit(cluster, &copy, &[&["init", "--convert", &port, &bindir][..], &identity].concat(), 0)?;
        fs::remove_dir_all(&copy.data)?;
        fs::rename(&backup, &copy.data)?;
        expect_exit(cluster, &copy, &[&["clone", &port, &bindir][..], &identity].concat(), 0)?;
        expect_no_escalation(cluster)
    });
}

#[test]
fn a_major_upgrade_runs_no_code_of_the_owner_with_its_privileges() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder().nodes(1).small_segments(), &fault_lines(), |cluster, _| {
        // The change of the catalog for an earlier release makes stored composite values unreadable.
        let node = create_database(cluster)?;
        as_tenant(node, "ALTER TABLE public.item DROP pair")?;
        let content = as_tenant(node, CONTENT)?;
        as_tenant(node, RESTORED)?;
        allow_earlier_release(node)?;
        // A superuser could load this library.
        as_tenant(node, "ALTER ROLE tenant SET local_preload_libraries = '$libdir/plpgsql'")?;
        Commands::everywhere(cluster, &["--dry-run"])?.expect(1, "is not allowed")?;
        node.query("ALTER ROLE tenant RESET ALL")?;
        Commands::everywhere(cluster, &["--dry-run"])?
            .expect(1, "set_config(text,text,boolean) would run")?;
        as_tenant(node, "ALTER DOMAIN public.noted DROP CONSTRAINT built_in")?;
        Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
        ensure!(as_tenant(expect_version(cluster, true)?, CONTENT)? == content, "the rows have changed");
        expect_no_escalation(cluster)
    });
}

#[test]
fn a_major_upgrade_accepts_inlined_functions_and_the_statistics_of_domains() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder().nodes(1).small_segments(), &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        node.query(ORDINARY)?;
        node.query("UPDATE pg_statistic SET stawidth = 77 WHERE starelid = 'users'::regclass")?;
        allow_earlier_release(node)?;
        Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
        let node = expect_version(cluster, true)?;
        let found =
            node.value("SET enable_seqscan = off; SELECT key FROM users WHERE normalized(mail) = 'a7'")?;
        ensure!(found == "a7", "the index finds {found}");
        // Another width would come from ANALYZE.
        let statistic = "SELECT avg_width || ' ' || array_length(most_common_freqs, 1) FROM pg_stats WHERE attname = 'level' AND tablename = 'users'";
        ensure!(node.value(statistic)? == "77 3", "the statistic was not restored");
        Ok(())
    });
}

#[test]
fn a_major_upgrade_runs_the_code_of_trusted_owners_as_pg_upgrade_does() {
    require(Need::LaterPostgres);
    run(test_name!(), Cluster::builder().nodes(1).small_segments(), &fault_lines(), |cluster, _| {
        let node = cluster.settle()?;
        node.query(&format!(
            "{ORDINARY}; CREATE TABLE computed (b bool GENERATED ALWAYS AS (is_valid(1)) STORED)"
        ))?;
        allow_earlier_release(node)?;
        let said =
            Commands::everywhere(cluster, &["--dry-run"])?.expect(1, "permission denied for schema util")?;
        ensure!(said[0].contains("--accept owners:trusted"), "{said:?}");
        Commands::everywhere(cluster, &["--accept", "owners:trusted"])?.expect(0, "runs PostgreSQL")?;
        expect_version(cluster, true).map(drop)
    });
}
