//! The manual's recipes achieve their purpose when they are typed as the pages show them.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle, rows_of};
use biha_cluster_tests::provision::{self, write_magic};
use biha_cluster_tests::run::{output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::{Archive, base_backup};
use crate::common::{LONG_ENOUGH, expect_exit, fault_lines, freeze_other_walsenders, wait_received};
use crate::documentation::manual::{recipe, shell};

fn type_on(cluster: &Cluster, node: &Node, command: &str) -> Result<String> {
    run_program(shell(cluster, node, command).env("PGUSER", "postgres")).with_context(|| command.to_owned())
}

fn start_application(cluster: &Cluster) -> Result<Oracle> {
    let application = Oracle::start(cluster, Load { workers: 1, rate: Some(20), ..Load::default() })?;
    application.wait_acks(3, LONG_ENOUGH).map(|()| application)
}

/// The application writes on this leader, which has all of its replicated rows.
fn expect_writes(application: Oracle, leader: &Node) -> Result<()> {
    application.set_hosts(vec![leader.address.clone()]);
    application.wait_acks(3, LONG_ENOUGH)?;
    let verdict = application.stop()?.judge(&rows_of(leader)?);
    verdict.expect_one_leader().and(verdict.expect_replicated_kept())
}

fn expect_failover(cluster: &Cluster, application: Oracle) -> Result<()> {
    let old = cluster.settle()?;
    old.kill_all()?;
    expect_writes(application, cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?)
}

/// Replaces Barman by a directory with a base backup, and by the archive.
pub fn without_barman(script: &str, backup: &Path, archive: &Archive) -> String {
    script
        .replace("barman restore --get-wal pg latest", &format!("cp -a {}/.", backup.display()))
        .replace("ssh barman@backup barman get-wal -P pg %f > %p", &archive.restore_command())
}

#[test]
fn a_lost_cluster_is_restored_gets_nodes_from_the_backup_and_fails_over() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = archive.that_takes_all(Cluster::builder().nodes(1).small_segments());
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (application, lost) = (start_application(cluster)?, cluster.settle()?);
        let backup = base_backup(cluster, lost)?;
        application.wait_acks(3, LONG_ENOUGH)?;
        let archived = rows_of(lost)?;
        archive.wait_for(&lost.value("SELECT pg_walfile_name(pg_switch_wal())")?)?;
        lost.kill_all()?;
        application.stop()?;
        cluster.clear_away(1)?;
        cluster.forget(1)?;

        let mut application = None;
        for block in [recipe("all-nodes-lost"), recipe("add-from-backup"), recipe("add-from-backup")] {
            let node = cluster.next_node()?;
            let options = provision::bihactl(cluster, "", &node);
            let options = Vec::from_iter(
                options.get_args().map(|word| word.to_string_lossy()).skip_while(|word| !word.is_empty()),
            )
            .join(" ");
            let script = without_barman(&block.script(), &backup, &archive)
                .replace("-D /data/pg --host db1", &format!("{options} -U postgres"))
                .replace("-D /data/pg -I 4 --host db4 --magic-file magic", &options);
            type_on(cluster, &node, &format!("{script} --log {}", node.log.display()))?;
            let node = cluster.adopt(node)?;
            if application.is_none() {
                let restored = rows_of(node)?;
                ensure!(archived.iter().all(|row| restored.contains(row)), "archived rows are lost");
                node.query("DROP TABLE oracle")?;
                application = Some(start_application(cluster)?);
            }
            write_magic(cluster)?;
        }
        expect_failover(cluster, application.context("no application")?)
    });
}

#[test]
fn the_application_continues_after_the_loss_of_the_majority() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let (application, survivor) = (start_application(cluster)?, cluster.node(3));
        cluster.others(survivor.id).into_iter().try_for_each(Node::kill_all)?;
        survivor.wait_biha_value(
            "the loss",
            "SELECT count(*) FROM biha.status_v WHERE online",
            "1",
            LONG_ENOUGH,
        )?;
        type_on(cluster, survivor, &recipe("majority-lost").script())?;
        expect_writes(application, survivor)
    });
}

#[test]
fn the_application_writes_while_biha_is_off_and_a_removed_node_keeps_the_rows() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let (application, old) = (start_application(cluster)?, cluster.settle()?);
        type_on(cluster, old, &(recipe("off").script() + " -D /data/pg --yes"))?;
        application.wait_acks(3, LONG_ENOUGH)?;
        let written = rows_of(old)?;
        type_on(cluster, old, "bihactl on -D /data/pg --yes")?;
        expect_failover(cluster, application)?;

        old.start()?;
        cluster.settle()?.biha(&format!("SELECT biha.remove_node({})", old.id))?;
        old.wait_biha_value(
            "the removal",
            "SELECT type FROM biha.error_details()",
            "NODE_REMOVED",
            LONG_ENOUGH,
        )?;
        old.stop(StopMode::Fast)?;
        type_on(cluster, old, &recipe("remove-node").script())?;
        old.start()?;
        let kept = rows_of(old)?;
        ensure!(
            old.in_recovery()? && written.iter().all(|row| kept.contains(row)),
            "the removed node lacks rows"
        );
        old.stop(StopMode::Fast)
    });
}

#[test]
fn deleted_rows_come_back_and_later_rows_stay() {
    let archive = Archive::make().expect("the archive's directory");
    let builder = Cluster::builder().small_segments().setting("restore_command", &archive.restore_command());
    run(test_name!(), archive.that_takes_all(builder), &fault_lines(), |cluster, _| {
        let (look, application) = (cluster.next_node()?, start_application(cluster)?);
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

        let script = without_barman(
            &recipe("deleted-rows").script().replace("5999", &look.address.port.to_string()),
            &backup,
            &archive,
        )
        .replace("/data/look", &format!("{} -U postgres", look.data.display()))
        .replace("2026-12-23 23:06:14+00", &time)
        .replace("shop", "postgres");
        let typed = type_on(cluster, leader, &script);
        look.quit();
        typed?;
        insert(1)?;
        let found = leader.value("SELECT (count(*), max(id), max(n), min(item))::text FROM orders")?;
        ensure!(found == "(1501,1501,1501,0)", "rows, keys and the later update: {found}");
        expect_failover(cluster, application)
    });
}

#[test]
fn the_survivor_with_all_commits_becomes_the_new_cluster() {
    let builder = Cluster::builder().small_segments().not_compared("the cluster is given up");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let [lost, behind, paused] = [1, 2, 3].map(|id| cluster.node(id));
        lost.query("CREATE TABLE t (n int)")?;
        let application = start_application(cluster)?;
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
        let written = application.stop()?;

        let position = |node| {
            let printed = type_on(cluster, node, &recipe("survivor-position").script())?;
            let (timeline, lsn) = printed.trim().split_once('|').context("no position")?;
            anyhow::Ok((timeline.to_owned(), lsn.parse::<u64>()?))
        };
        ensure!(position(paused)? > position(behind)?, "the recipe chooses the node that lacks commits");
        for (_, command) in recipe("survivor-cluster").commands() {
            type_on(cluster, paused, &command.replace("--convert", "--convert -U postgres"))?;
        }
        ensure!(paused.value("SELECT count(*) FROM t")? == "1000", "acknowledged rows are lost");
        ensure!(
            paused.value("SELECT (current_setting('biha.id'), current_setting('biha.durability'))::text")?
                == "(4,node)"
        );
        written.judge(&rows_of(paused)?).expect_nothing_lost()
    });
}

/// Makes node 3 a delayed replica, as the manual says.
pub fn delay_third_node(cluster: &Cluster) -> Result<()> {
    for (id, command) in recipe("delayed-replica").commands() {
        cluster.settle()?;
        type_on(cluster, cluster.node(id), &command)?;
    }
    cluster.node(3).wait_value("the delay", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)
}

#[test]
fn doctor_accepts_a_replicas_own_settings_while_it_cannot_lead() {
    run(test_name!(), Cluster::builder(), &[], |cluster, _| {
        for (id, command) in recipe("reporting-replica").commands() {
            type_on(cluster, cluster.node(id), &command)?;
        }
        cluster.node(3).wait_value("the reload", "SHOW max_standby_streaming_delay", "-1", LONG_ENOUGH)?;
        for (can_lead, is_reported) in [("off", false), ("on", true)] {
            let setting = format!("biha.can_be_leader={can_lead}");
            expect_exit(cluster, cluster.settle()?, &["settings", "set", "--node", "3", &setting], 0)?;
            let said = expect_exit(cluster, cluster.settle()?, &["doctor"], 0)?;
            ensure!(said.contains("max_standby_streaming_delay is") == is_reported, "{setting}: {said}");
        }
        Ok(())
    });
}

#[test]
fn the_plugin_for_nagios_tells_a_degraded_cluster_from_an_outage() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let leader = cluster.settle()?;
        fs::write(cluster.directory.join("check_biha"), include_str!("../../../../../examples/check_biha"))?;
        let await_result = |ignored: &str, code, beginning: &str| {
            let command = format!("BIHA_IGNORE='{ignored}' sh check_biha -D /data/pg");
            wait_until(beginning, LONG_ENOUGH, || {
                let ended = output(&mut shell(cluster, leader, &command))?;
                let said = String::from_utf8_lossy(&ended.stdout);
                ensure!(
                    ended.status.code() == Some(code) && said.starts_with(beginning),
                    "{}: {said}",
                    ended.status
                );
                Ok(())
            })
        };
        await_result("", 0, "BIHA OK")?;
        let followers = cluster.others(leader.id);
        followers[0].stop(StopMode::Fast)?;
        await_result("", 1, "BIHA WARNING: member_offline no_redundancy")?;
        await_result("member_offline", 1, "BIHA WARNING: no_redundancy")?;
        await_result("member_offline no_redundancy", 0, "BIHA OK")?;
        let said = expect_exit(cluster, leader, &["acknowledge", "--subject", "member_offline"], 0)?;
        ensure!(said.contains("any other problem ends with its cause"), "{said}");
        followers[1].stop(StopMode::Fast)?;
        await_result("member_offline no_redundancy no_leader", 2, "BIHA CRITICAL: ")?;
        leader.stop(StopMode::Fast)?;
        await_result("", 2, "BIHA CRITICAL: bihactl: ")?;
        cluster.nodes().iter().try_for_each(Node::start_unawaited)?;
        cluster.settle().map(drop)
    });
}

#[test]
fn a_cluster_with_a_delayed_replica_fails_over() {
    run(test_name!(), Cluster::builder().small_segments(), &fault_lines(), |cluster, _| {
        let [old, next, delayed] = [1, 2, 3].map(|id| cluster.node(id));
        old.query("CREATE TABLE t AS SELECT 1 AS n")?;
        let application = start_application(cluster)?;
        delay_third_node(cluster)?;
        old.query("DELETE FROM t")?;
        expect_exit(cluster, old, &["status", "--wait"], 0)?;
        [next, delayed].iter().try_for_each(|node| wait_received(node, old))?;
        old.kill_all()?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        next.query("INSERT INTO t VALUES (2)")?;
        wait_received(delayed, next)?;
        ensure!(delayed.value("TABLE t")? == "1", "the replica has lost its delay");
        expect_writes(application, next)
    });
}
