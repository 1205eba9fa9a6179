//! A difference that a comparison has found is cluster state, and restricts the node until a re-clone, a comparison or an operator ends it.

use std::fs;

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::http::{self, with_http};
use biha_cluster_tests::lost_writes::{damage, is_intact};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;

use crate::common::{
    LONG_ENOUGH, base_backup, diverge, expect_exit, fault_lines, make_anew, make_leader, recover, shell,
};

pub fn wait_standings(nodes: &[&Node], wanted: &str) -> Result<()> {
    nodes.iter().try_for_each(|node| {
        node.wait_value("the standings", "SHOW biha.data_standings", wanted, LONG_ENOUGH)
    })
}

fn verify(cluster: &Cluster, node: &Node, code: i32) -> Result<()> {
    expect_exit(cluster, node, &["verify"], code).map(drop)
}

fn reclone(cluster: &Cluster, node: &Node) -> Result<()> {
    let mark = node.log_mark();
    expect_exit(cluster, node, &["reclone", "--id", &node.id.to_string(), "--yes"], 0)?;
    node.wait_log(mark, "was replaced by a copy", LONG_ENOUGH)?;
    cluster.settle().map(drop)
}

#[test]
fn a_follower_that_differs_neither_serves_nor_leads_nor_supplies_data() {
    run(test_name!(), with_http(), &fault_lines(), |cluster, _| {
        let [first, damaged, third] = [1, 2, 3].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        verify(cluster, third, 1)?;
        wait_standings(&[first, damaged, third], r#"{"2":"differs"}"#)?;
        wait_for("the refusal of readers", LONG_ENOUGH, || {
            matches!(http::status(damaged, "/replica"), Ok(503))
        })?;
        let said = expect_exit(cluster, first, &["switchover", "--to", "2"], 1)?;
        ensure!(said.contains("node 2 has data that differs") && said.contains("--force"), "{said}");
        ensure!(
            first.biha("SELECT biha.repair_block('pg_class', 'main', 0)").is_err(),
            "a page was repaired"
        );
        damaged.wait_log(0, "its data is in doubt", LONG_ENOUGH)?;
        first.query("CHECKPOINT")?;
        reclone(cluster, third)?;
        ensure!(is_intact(third)?, "the follower that differs was copied");

        cluster.nodes().iter().try_for_each(Node::kill_all)?;
        cluster.nodes().iter().try_for_each(Node::start)?;
        let old = cluster.settle()?;
        ensure!(old.id != damaged.id, "the node that differs leads after a restart");
        old.kill_all()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        ensure!(is_intact(new)?, "the node that differs leads after a failover");
        old.start()?;
        cluster.settle()?;
        let said = expect_exit(cluster, new, &["status"], 0)?;
        ensure!(said.contains("data_differs") && said.contains("bihactl reclone --id 2"), "{said}");

        reclone(cluster, damaged)?;
        wait_standings(&[first, damaged, third], "{}")?;
        wait_for("readers", LONG_ENOUGH, || matches!(http::status(damaged, "/replica"), Ok(200)))?;
        verify(cluster, new, 0)
    });
}

#[test]
fn an_absent_node_learns_of_a_dispute_and_a_third_copy_decides_it() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let [first, damaged, third] = [1, 2, 3].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        third.stop(StopMode::Fast)?;
        verify(cluster, first, 1)?;
        third.start()?;
        cluster.settle()?;
        make_leader(cluster, third.id)?;
        wait_standings(&[first, damaged, third], r#"{"1":"disputed","2":"disputed"}"#)?;
        // Each node reports its own problem, and first has to hear that the others follow the new leader.
        wait_until("the remedy", LONG_ENOUGH, || {
            let said = expect_exit(cluster, third, &["status"], 1)?;
            ensure!(
                said.contains("CRITICAL data_differs")
                    && said.contains("To compare the nodes: bihactl verify"),
                "{said}"
            );
            Ok(())
        })?;

        // A partial comparison ends no doubt. A new node with the same ID starts without the doubt.
        cluster.settle()?;
        expect_exit(cluster, third, &["verify", "--database", "biha_db"], 0)?;
        wait_standings(&[third], r#"{"1":"disputed","2":"disputed"}"#)?;
        verify(cluster, third, 1)?;
        wait_standings(&[first, damaged, third], r#"{"2":"differs"}"#)?;
        make_anew(cluster, third, damaged)?;
        cluster.settle()?;
        wait_standings(&[first, damaged, third], "{}")
    });
}

#[test]
fn a_leader_in_doubt_overwrites_no_node() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let [intact, damaged] = [1, 2].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        verify(cluster, intact, 1)?;
        wait_standings(&[intact, damaged, cluster.referee()], r#"{"1":"disputed","2":"disputed"}"#)?;
        diverge(intact, 1)?;
        intact.query("UPDATE invoice SET id = -id")?;
        intact.kill_all()?;
        cluster.wait_leader_other_than(intact.id, LONG_ENOUGH)?.query("CHECKPOINT")?;
        // The node must learn of the doubt from the others in time.
        fs::remove_file(intact.data.join("pg_biha/incidents.json"))?;
        intact.start_unawaited()?;
        intact.wait_log(0, "it is not rewound, because", LONG_ENOUGH)?;
        ensure!(
            wait_until("the rows", LONG_ENOUGH, || is_intact(intact))?,
            "the only intact copy was overwritten"
        );

        // The operator chooses the intact copy, and gives up what the other node has written since.
        ensure!(intact.biha_value("SELECT biha.declare_intact(1)")? == "t");
        wait_standings(&[intact, damaged], r#"{"2":"differs"}"#)?;
        let said = expect_exit(cluster, intact, &["reclone", "--id", "1", "--yes"], 1)?;
        ensure!(said.contains("the leader must not be copied"), "{said}");
        damaged.stop(StopMode::Fast)?;
        expect_exit(cluster, intact, &["switchover", "--to", "1", "--force", "--reason", "it is intact"], 3)?;
        damaged.start()?;
        cluster.settle()?;
        reclone(cluster, damaged)?;
        ensure!(is_intact(intact)? && is_intact(damaged)?, "the acknowledged updates are lost");
        verify(cluster, intact, 0)
    });
}

/// Such a re-clone begins before the node's controller runs.
#[test]
fn neither_a_new_node_nor_a_start_after_a_broken_rewind_copies_a_leader_in_doubt() {
    run(test_name!(), Cluster::builder(), &fault_lines(), |cluster, _| {
        let new = cluster.next_node()?;
        let [first, damaged, third] = [1, 2, 3].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        make_leader(cluster, damaged.id)?;
        cluster.settle()?;
        verify(cluster, first, 1)?;
        wait_standings(&[first, damaged, third], r#"{"2":"differs"}"#)?;
        third.stop(StopMode::Fast)?;
        first.query("SELECT pg_wal_replay_pause()")?;
        provision::write_magic(cluster)?;
        let refusal =
            provision::add(cluster, &new).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("the leader must not be copied"), "{refusal}");
        first.query("SELECT pg_wal_replay_resume()")?;

        shell(third, "touch biha.stub")?;
        third.start_unawaited()?;
        third.wait_log(0, "could not re-clone this node: node 2 has data that differs", LONG_ENOUGH)?;
        cluster.set_leader(damaged, first.id)?;
        cluster.settle()?;
        ensure!(is_intact(third)?, "the leader that differs was copied");
        reclone(cluster, damaged)
    });
}

#[test]
fn a_copy_is_discarded_if_its_source_comes_into_doubt() {
    run(test_name!(), Cluster::builder().nodes(2), &fault_lines(), |cluster, _| {
        let new = cluster.next_node()?;
        let [intact, damaged] = [1, 2].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        provision::write_magic(cluster)?;
        let (mut command, said) = (provision::add_command(cluster, &new), cluster.directory.join("add.out"));
        let mut add = Running::start(command.args(["--from", "2", "-O", "--max-rate=5M"]), &said)?;
        wait_for("the copy", LONG_ENOUGH, || new.data.join("base").exists())?;
        add.signal(Signal::STOP)?;
        expect_exit(cluster, intact, &["verify", "--table", "invoice"], 1)?;
        add.signal(Signal::CONT)?;
        let (status, said) = (add.0.wait()?, fs::read_to_string(said)?);
        ensure!(status.code() == Some(1) && said.contains("node 2 must not be copied"), "{status}: {said}");
        ensure!(
            !new.data.join("base").exists()
                && intact.biha_value("SELECT count(*) FROM biha.config()")? == "2"
        );
        Ok(())
    });
}

#[test]
fn a_doubt_is_durable_and_stays_with_backups_and_a_removed_directory() {
    run(test_name!(), Cluster::builder().nodes(2).small_segments(), &fault_lines(), |cluster, _| {
        let new = cluster.next_node()?;
        let [intact, damaged] = [1, 2].map(|id| cluster.node(id));
        damage(cluster, damaged)?;
        let earlier = cluster.directory.join("earlier");
        run_program(&mut base_backup(damaged, &earlier))?;
        // A result counts as recorded only when the file is written.
        wait_until("an obstacle to writes", LONG_ENOUGH, || {
            shell(intact, "mkdir pg_biha/incidents.json.tmp")
        })?;
        expect_exit(cluster, intact, &["verify", "--table", "invoice"], 1)?;
        ensure!(intact.log_since(0)?.contains("the result is not recorded yet"), "no warning was given");
        shell(intact, "rmdir pg_biha/incidents.json.tmp")?;
        wait_standings(&[damaged], r#"{"1":"disputed","2":"disputed"}"#)?;
        ensure!(damaged.biha_value("SELECT biha.declare_intact(1)")? == "t");

        let backup = cluster.directory.join("backup");
        run_program(&mut base_backup(damaged, &backup))?;
        provision::write_magic(cluster)?;
        let expect_refusal = |node: &Node, option: &str| {
            let ended = output(provision::add_command(cluster, node).arg(option))?;
            let said = both_streams(&ended);
            ensure!(
                ended.status.code() == Some(1) && said.contains("node 2 has data that differs"),
                "{said}"
            );
            Ok(())
        };
        wait_standings(&[intact], r#"{"2":"differs"}"#)?;
        expect_refusal(&new, &format!("--from-backup=cp -a {}/. %d", earlier.display()))?;
        fs::remove_dir_all(&new.data)?;
        let said = recover(cluster, &new, &backup, &["restore", "--yes", "-U", "postgres"], 0)?;
        new.stop(StopMode::Immediate)?;
        ensure!(said.contains("node 2 has data that differs"), "{said}");

        expect_exit(cluster, intact, &["remove", "--id", "2"], 0)?;
        damaged.stop(StopMode::Fast)?;
        expect_exit(cluster, damaged, &["remove", "--force"], 0)?;
        expect_refusal(damaged, "--convert-standby")
    });
}

#[test]
fn a_file_that_cannot_be_opened_is_found_beside_a_dispute_and_without_a_follower() {
    run(test_name!(), Cluster::builder().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let [leader, damaged] = [1, 2].map(|id| cluster.node(id));
        let file = leader.value("CREATE TABLE closed (); SELECT pg_relation_filepath('closed')")?;
        damage(cluster, damaged)?;
        shell(leader, &format!("chmod 400 {file}"))?;
        let said = expect_exit(cluster, leader, &["verify", "--database", "postgres"], 1)?;
        ensure!(said.contains("no permission") && !said.contains("bihactl reclone --id"), "{said}");
        damaged.stop(StopMode::Fast)?;
        let said = expect_exit(cluster, leader, &["verify", "--table", "closed"], 1)?;
        ensure!(said.contains("no permission"), "{said}");
        Ok(())
    });
}

#[test]
fn a_node_that_has_missed_a_term_waits_for_its_leader() {
    run(test_name!(), Cluster::builder().asynchronous().nodes(2).referee(), &fault_lines(), |cluster, _| {
        let [stale, last] = [1, 2].map(|id| cluster.node(id));
        cluster.settle()?.kill_all()?;
        cluster
            .wait_leader_other_than(stale.id, LONG_ENOUGH)?
            .query("CREATE TABLE t AS SELECT generate_series(1, 1000)")?;
        last.kill_all()?;
        // Only the configuration tells the restarted referee of that term.
        cluster.referee().kill_all()?;
        cluster.referee().start()?;
        stale.start()?;
        stale.wait_log(
            0,
            "the election waits: node 2 has led a whole term without this node",
            LONG_ENOUGH,
        )?;
        let said = expect_exit(cluster, stale, &["status"], 1)?;
        ensure!(said.contains("has led a whole term") && said.contains("--force"), "{said}");
        last.start()?;
        // Either node can win now, because a candidate fetches the WAL that it lacks.
        let first = cluster.settle()?;
        let second = if first.id == stale.id { last } else { stale };
        ensure!(first.value("SELECT count(*) FROM t")? == "1000");
        ensure!(second.value("SELECT count(*) FROM t")? == "1000");

        // A node that has followed takes over automatically, and an operator can give up a term.
        first.kill_all()?;
        cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?.query("DROP TABLE t")?;
        second.kill_all()?;
        cluster.referee().restart(StopMode::Immediate)?;
        let mark = first.log_mark();
        first.start()?;
        let waits = format!("the election waits: node {} has led a whole term without this node", second.id);
        first.wait_log(mark, &waits, LONG_ENOUGH)?;
        expect_exit(cluster, first, &["switchover", "--force", "--reason", "the leader has burned"], 3)?;
        second.start()?;
        ensure!(cluster.settle()?.id == first.id && second.value("SELECT count(*) FROM t")? == "1000");
        Ok(())
    });
}
