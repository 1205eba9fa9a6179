//! The manual's recipes for emergencies achieve their purpose when they are typed as the pages show them.

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::Node;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::run;

use crate::archive::{Archive, base_backup};
use crate::common::{LONG_ENOUGH, fault_lines, freeze_other_walsenders, wait_received};
use crate::manual::{commands, shell, statements};

const BACKUPS: &str = include_str!("../../../../docs/backups.md");
const DISASTER_RECOVERY: &str = include_str!("../../../../docs/disaster-recovery.md");
const READ_REPLICAS: &str = include_str!("../../../../docs/read-replicas.md");

fn type_on(cluster: &Cluster, node: &Node, command: &str) -> Result<String> {
    run_program(shell(cluster, node, command).env("PGUSER", "postgres")).with_context(|| command.to_owned())
}

#[test]
fn deleted_rows_come_back_and_later_rows_stay() {
    let archive = Archive::make().expect("the archive's directory");
    let builder =
        Cluster::builder().nodes(1).small_segments().setting("restore_command", &archive.restore_command());
    run(test_name!(), archive.that_takes_all(builder), &fault_lines(), |cluster, _| {
        let look = cluster.next_node()?;
        let leader = cluster.settle()?;
        leader.query(
            "CREATE TABLE orders (id serial PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, item int)",
        )?;
        let insert =
            |rows: u32| leader.query(&format!("INSERT INTO orders (item) SELECT generate_series(1, {rows})"));
        let backup = base_backup(cluster, leader)?;
        insert(1000)?;
        let time = leader.value("SELECT now()")?;
        leader.query("DELETE FROM orders WHERE id <= 100; UPDATE orders SET item = 0 WHERE id = 101")?;
        insert(500)?;
        archive.wait_for(&leader.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;

        let typed =
            commands(BACKUPS, "## Point-in-time recovery").into_iter().try_for_each(|(_, command)| {
                let command = command
                    .replace("barman restore --get-wal pg latest", &format!("cp -a {}/.", backup.display()))
                    .replace("/data/look", &format!("{} -U postgres", look.data.display()))
                    .replace("5999", &look.address.port.to_string())
                    .replace("2026-12-23 23:06:14+00", &time)
                    .replace("shop", "postgres");
                type_on(cluster, leader, &command).map(drop)
            });
        look.quit();
        typed?;
        insert(1)?;
        let found = leader.value("SELECT (count(*), max(id), max(n), min(item))::text FROM orders")?;
        ensure!(found == "(1501,1501,1501,0)", "rows, keys and the later update: {found}");
        Ok(())
    });
}

#[test]
fn the_survivor_with_all_commits_becomes_the_new_cluster() {
    let builder = Cluster::builder().small_segments().not_compared("the cluster is given up");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let [lost, behind, paused] = [1, 2, 3].map(|id| cluster.node(id));
        lost.query("CREATE TABLE t (n int)")?;
        lost.biha("SELECT biha.set_durability('node')")?;
        cluster.settle()?.biha("SELECT biha.service_mode(true)")?;
        cluster.settle()?;
        paused.query("SELECT pg_wal_replay_pause()")?;
        paused.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        lost.query("INSERT INTO t SELECT generate_series(1, 100)")?;
        behind.wait_value("the first rows", "SELECT count(*) FROM t", "100", LONG_ENOUGH)?;
        freeze_other_walsenders(lost, paused)?;
        lost.query("INSERT INTO t SELECT generate_series(1, 900)")?;
        lost.kill_all()?;

        let recipe = commands(DISASTER_RECOVERY, "### If biha cannot run on the survivors");
        let position = |node| {
            let printed = type_on(cluster, node, &recipe[0].1)?;
            let (timeline, lsn) = printed.trim().split_once('|').context("no position")?;
            anyhow::Ok((timeline.to_owned(), lsn.parse::<u64>()?))
        };
        ensure!(position(paused)? > position(behind)?, "the recipe chooses the node that lacks commits");
        for (_, command) in &recipe[1..] {
            type_on(cluster, paused, &command.replace("--convert", "--convert -U postgres"))?;
        }
        ensure!(paused.value("SELECT count(*) FROM t")? == "1000", "acknowledged rows are lost");
        ensure!(
            paused.value("SELECT (current_setting('biha.id'), current_setting('biha.durability'))::text")?
                == "(4,node)"
        );
        Ok(())
    });
}

#[test]
fn a_cluster_with_a_delayed_replica_fails_over() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let [old, next, delayed] = [1, 2, 3].map(|id| cluster.node(id));
        old.query("CREATE TABLE t AS SELECT 1 AS n")?;
        for statement in statements(READ_REPLICAS, "## Delayed replicas") {
            cluster.settle()?.biha(statement)?;
        }
        cluster.settle()?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        delayed.wait_value("the delay", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)?;
        old.query("DELETE FROM t")?;
        [next, delayed].iter().try_for_each(|node| wait_received(node, old))?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        next.query("INSERT INTO t VALUES (2)")?;
        wait_received(delayed, next)?;
        ensure!(delayed.value("TABLE t")? == "1", "the replica has lost its delay");
        Ok(())
    });
}
