//! The databases that the suites leave go through every operation that reads or copies data.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, pg_major, run as run_program};
use biha_cluster_tests::scenario::{Figures, run};
use biha_cluster_tests::tools::later_regression_suites;

use super::databases::{COPIES, create_all, expect_equal_dumps, expect_healthy, sql};
use super::{builder, lines};
use crate::backups::archive::{Archive, base_backup};
use crate::backups::archives::finish_file;
use crate::common::{LONG_ENOUGH, bihactl_for, expect_exit, make_leader};
use crate::migrations::in_place_upgrade::commands::{
    Commands, allow_earlier_release, change_nodes, expect_version, new_bindir,
};
use crate::repairs::wal_trimming::{expect_trimmed, stop_replication};

/// Changes a few rows of every table that no extension owns, as far as its constraints and triggers allow.
const CHANGE_ALL_TABLES: &str = r"
    DO $$ DECLARE target record; statement text; BEGIN
        FOR target IN
            SELECT c.oid::regclass AS name, min(a.attname::text) AS any_column FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
            WHERE c.relkind = 'r' AND c.oid >= 16384 AND a.attnum > 0 AND NOT a.attisdropped
                AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
            GROUP BY c.oid ORDER BY c.oid
        LOOP
            FOREACH statement IN ARRAY ARRAY[
                'UPDATE ONLY %1$s SET %2$I = %2$I WHERE ctid = ANY (ARRAY(SELECT ctid FROM ONLY %1$s LIMIT 5))',
                'DELETE FROM ONLY %1$s WHERE ctid = ANY (ARRAY(SELECT ctid FROM ONLY %1$s OFFSET 2 LIMIT 1))',
                'INSERT INTO %1$s SELECT * FROM ONLY %1$s LIMIT 2']
            LOOP
                BEGIN
                    SET CONSTRAINTS ALL IMMEDIATE;
                    EXECUTE format(statement, target.name, target.any_column);
                EXCEPTION WHEN OTHERS THEN NULL;
                END;
            END LOOP;
            COMMIT;
        END LOOP;
    END $$";

/// Prints the statements with which PostgreSQL's own test prepares the regression database of an older version for pg_upgrade.
const ADJUSTMENTS: &str = r#"
    use PostgreSQL::Test::AdjustUpgrade;
    my $statements = adjust_database_contents(PostgreSQL::Version->new($ARGV[0]), regression => 1);
    print "$_;\n" for @{ $statements->{regression} }"#;

/// Returns a statement that updates so many rows of a table.
type Update = fn(u32) -> String;

fn change_all_tables(leader: &Node) -> Result<()> {
    for database in COPIES.into_iter().chain(["contrib"]) {
        sql(leader, database, CHANGE_ALL_TABLES)?;
    }
    Ok(())
}

/// Runs bihactl, for which the exit status 4 means that it has omitted what the manual names, such as the tables of the suite's own access method.
fn expect_done(command: &mut Command) -> Result<()> {
    let ended = output(command)?;
    ensure!(
        matches!(ended.status.code(), Some(0 | 4)),
        "{command:?}: {}: {}",
        ended.status,
        both_streams(&ended)
    );
    Ok(())
}

/// Starts the crashed node, and returns what it has logged during its repair.
fn rejoin(cluster: &Cluster, crashed: &Node, after: &str) -> Result<String> {
    let mark = crashed.log_mark();
    crashed.start_unawaited()?;
    expect_healthy(cluster, after)?;
    let log = crashed.log_since(mark)?;
    ensure!(!log.contains("re-cloning"), "node {} was re-cloned after {after}", crashed.id);
    Ok(log)
}

fn switch_over(cluster: &Cluster) -> Result<()> {
    let follower = cluster.others(cluster.settle()?.id)[0];
    change_all_tables(make_leader(cluster, follower.id)?)?;
    expect_done(&mut bihactl_for(cluster, expect_healthy(cluster, "the switchover")?, &["verify"]))
}

fn recover_lost_rows_and_rewind(cluster: &Cluster, archive: &Archive) -> Result<()> {
    let old = cluster.settle()?;
    old.query("CHECKPOINT")?;
    stop_replication(cluster, old)?;
    // The follower would get a part of the WAL from the archive.
    archive.take_down()?;
    change_all_tables(old)?;
    // Without a written page, the WAL would only be trimmed.
    old.query("CHECKPOINT")?;
    old.kill_all()?;
    archive.bring_up()?;
    let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    let results = cluster.directory.join("lost");
    expect_done(&mut bihactl_for(cluster, old, &["lost", "-o", &results.to_string_lossy()]))?;
    for database in COPIES.into_iter().chain(["contrib"]) {
        let mut psql = new.program("psql");
        psql.args([
            "-X",
            "-h",
            &new.address.host,
            "-p",
            &new.address.port.to_string(),
            "-U",
            "postgres",
            "-d",
            database,
        ]);
        run_program(psql.args(["-v", "trust_owners=on", "-f"]).arg(results.join(database).join("lost.sql")))?;
    }
    let log = rejoin(cluster, old, "the rewind")?;
    ensure!(log.contains("rewinding before the restart"), "the node was not rewound");
    Ok(())
}

fn trim(cluster: &Cluster, update: Update) -> Result<()> {
    let old = cluster.settle()?;
    let mut sessions = Vec::new();
    for database in COPIES {
        let session = Session::open(&old.address, database, LONG_ENOUGH)?;
        // The update must find its catalogs in the session's cache, and no hint bit or visibility map to change.
        session.query(&update(50))?;
        sessions.push(session);
    }
    old.query("CHECKPOINT")?;
    stop_replication(cluster, old)?;
    for session in &sessions {
        session.query(&update(5))?;
    }
    old.kill_all()?;
    cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
    expect_trimmed(&rejoin(cluster, old, "the trim")?)
}

fn reclone(cluster: &Cluster) -> Result<()> {
    let leader = cluster.settle()?;
    let follower = cluster.others(leader.id)[0];
    let mark = follower.log_mark();
    expect_exit(cluster, leader, &["reclone", "--id", &follower.id.to_string(), "--yes"], 0)?;
    follower.wait_log(mark, "was replaced by a copy", LONG_ENOUGH)?;
    expect_healthy(cluster, "the re-clone").map(drop)
}

fn rehearse(cluster: &Cluster, archive: &Archive, backup: &Path) -> Result<()> {
    let leader = cluster.settle()?;
    archive.wait_for(&finish_file(leader)?)?;
    let mut command = leader.runner.command(&cluster.bihactl);
    command.args(["restore", "--verify", "-U", "postgres", "--cluster"]).arg(&leader.data);
    command.arg(format!("--from-backup=cp -a {}/. %d", backup.display()));
    expect_done(command.arg("-D").arg(cluster.directory.join("rehearsal")))
}

/// Takes the [`COPIES`] that `create` makes through all operations except the major upgrade.
pub fn go_through_operations(
    name: &str,
    builder: Builder,
    create: impl FnOnce(&Cluster, &mut Figures) -> Result<()> + Send,
    update: Update,
) {
    let archive = Archive::make().expect("the archive's directory");
    // A page that is written in the background would turn the trim into a rewind.
    let builder = builder.nodes(2).referee().setting("bgwriter_lru_maxpages", "0");
    let builder = archive.that_takes_all(builder.setting("restore_command", &archive.restore_command()));
    run(name, builder, &lines(), |cluster, figures| {
        create(cluster, figures)?;
        let backup = base_backup(cluster, expect_healthy(cluster, "the copies")?)?;
        switch_over(cluster)?;
        recover_lost_rows_and_rewind(cluster, &archive)?;
        trim(cluster, update)?;
        reclone(cluster)?;
        provision::write_magic(cluster)?;
        cluster.add_node()?;
        expect_healthy(cluster, "the addition of a node")?;
        rehearse(cluster, &archive, &backup)?;
        expect_equal_dumps(cluster)
    });
}

#[test]
#[ignore = "make soak SOAK=repairs"]
fn the_databases_go_through_every_operation() {
    let update = |rows| format!("UPDATE tenk1 SET ten = ten WHERE unique1 < {rows}");
    go_through_operations(test_name!(), builder(), |cluster, _| create_all(cluster), update);
}

/// Removes what the later version no longer supports, and gives the functions in C the later version's library.
fn prepare_for_upgrade(leader: &Node) -> Result<()> {
    let later = later_regression_suites().canonicalize()?;
    let mut perl = Command::new("perl");
    perl.arg("-I").arg(later.join("src/test/perl")).args(["-e", ADJUSTMENTS]).arg(pg_major()?.to_string());
    let adjustments = run_program(&mut perl)?;
    let libraries = later.join("libraries");
    // The installed minor release can be newer than the later version's, and then has functions that the adjustments do not know.
    let symbols = run_program(
        Command::new("nm").args(["-D", "--defined-only", "-j"]).arg(libraries.join("regress.so")),
    )?;
    let relink = format!(
        "DO $$ DECLARE function regprocedure; BEGIN
             FOR function IN SELECT oid FROM pg_proc WHERE probin LIKE '%/regress.so' AND prosrc <> ALL (string_to_array('{symbols}', E'\\n'))
             LOOP EXECUTE format('DROP FUNCTION %s', function); END LOOP;
         END $$;
         UPDATE pg_proc SET probin = regexp_replace(probin, '.*/', '{}/') WHERE probin LIKE '/%'",
        libraries.display()
    );
    for database in COPIES {
        sql(leader, database, &adjustments)?;
        sql(leader, database, &relink)?;
    }
    Ok(())
}

/// Upgrades a cluster with the [`COPIES`] to the later major version.
pub fn go_through_upgrade(cluster: &mut Cluster) -> Result<()> {
    allow_earlier_release(cluster.settle()?)?;
    cluster.settle()?;
    Commands::everywhere(cluster, &[])?.expect(0, "runs PostgreSQL")?;
    change_nodes(cluster, |node| {
        node.bindir = new_bindir();
        Ok(())
    })?;
    change_all_tables(expect_version(cluster, true)?)?;
    expect_healthy(cluster, "the upgrade")?;
    expect_equal_dumps(cluster)
}

#[test]
#[ignore = "make soak SOAK=repairs"]
fn the_databases_go_through_a_major_upgrade() {
    require(Need::LaterPostgres);
    require(Need::LaterRegressionSuites);
    run(test_name!(), builder().nodes(2), &lines(), |cluster, _| {
        create_all(cluster)?;
        prepare_for_upgrade(cluster.settle()?)?;
        go_through_upgrade(cluster)
    });
}
