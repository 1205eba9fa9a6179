//! Nodes that are added at the same time join one after the other, and a node that the members cannot reach is
//! refused, with the reason, before anything is copied.

use std::thread;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::client::Session;
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision::{self, add_command};
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{poll_servers, wait_until};

use crate::common::{LONG_ENOUGH, failover_lines, fault_lines};

#[test]
fn three_nodes_are_added_together() {
    let builder = Cluster::builder().nodes(1);
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let nodes = (0..3).map(|_| cluster.next_node()).collect::<Result<Vec<Node>>>()?;
        let cluster = &*cluster;
        let added = thread::scope(|scope| {
            let add = |node| scope.spawn(move || run_program(&mut add_command(cluster, node)).map(drop));
            let threads: Vec<_> = nodes.iter().map(add).collect();
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a thread panicked")?)
        });
        let joined = added.and_then(|()| {
            poll_servers("four voters that stream", LONG_ENOUGH, || {
                let leader = cluster.leader()?;
                let voters = "SELECT count(*) FROM biha.config() WHERE can_vote AND NOT joining";
                let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
                let found = (leader.biha_value(voters)?, leader.value(streams)?);
                ensure!(found == ("4".to_owned(), "3".to_owned()), "voters, streams: {found:?}");
                Ok(())
            })
        });
        nodes.iter().try_for_each(Node::kill_all)?;
        joined
    });
}

#[test]
fn a_copy_outlasts_a_missing_locale_and_has_the_settings_of_its_source() {
    let builder = Cluster::builder().nodes(1).setting("tcp_keepalives_idle", "300");
    run(test_name!(), builder, &fault_lines(), |cluster, _| {
        let (node, leader) = (cluster.next_node()?, cluster.settle()?.clone());
        leader.append("postgresql.biha.conf", "wal_keep_size = 64MB\n")?;
        leader.set("wal_keep_size", "96MB")?;
        let locale = "lc_monetary = 'xx_XX'\n";
        leader.append("postgresql.conf", locale)?;
        leader.query("UPDATE pg_database SET datctype = 'yy_YY' WHERE datname = 'template0'")?;
        let added = output(&mut add_command(cluster, &node))?;
        let text = both_streams(&added);
        ensure!(
            text.contains("\"yy_YY\", which this machine lacks")
                && text.matches("machine lacks").count() == 1,
            "{text}"
        );
        ensure!(
            !added.status.success() && text.contains("xx_XX") && text.contains("the copy is complete"),
            "{text}"
        );
        [&leader, &node]
            .iter()
            .try_for_each(|node| node.edit("postgresql.conf", |text| text.replace(locale, "")))?;
        cluster.adopt(node)?.start()?;
        cluster.settle()?;
        ensure!(cluster.node(2).value("SHOW wal_keep_size")? == "96MB", "the value of ALTER SYSTEM is lost");

        // The local node is reached through its Unix-domain socket, and the other node with TCP.
        leader.set("tcp_keepalives_count", "7")?;
        wait_until("doctor to name only the real difference", LONG_ENOUGH, || {
            let said = both_streams(&output(
                leader.runner.command(&cluster.bihactl).args(["doctor", "-D"]).arg(&leader.data),
            )?);
            ensure!(said.contains("tcp_keepalives_count") && !said.contains("tcp_keepalives_idle"), "{said}");
            Ok(())
        })
    });
}

/// PostgreSQL lets nobody into a new standby while such a transaction is open.
#[test]
fn a_node_joins_while_a_transaction_has_many_subtransactions() {
    run(test_name!(), Cluster::builder().nodes(2), &failover_lines(), |cluster, _| {
        let node = cluster.next_node()?;
        let leader = cluster.leader()?;
        leader.query("CREATE TABLE batch (n int)")?;
        let batch = Session::open(&leader.address, "postgres", LONG_ENOUGH)?;
        batch.query("BEGIN")?;
        let rows = "FOR n IN 1..100 LOOP BEGIN INSERT INTO batch VALUES (n); EXCEPTION WHEN others THEN NULL; END; END LOOP";
        batch.query(&format!("DO $$ BEGIN {rows}; END $$"))?;
        // A copy of the leader begins with a new checkpoint, and so within this transaction.
        let from = format!("--from={}", leader.id);
        let added = output(add_command(cluster, &node).args(["--timeout=10", &from]))?;
        let text = both_streams(&added);
        let joined = || {
            ensure!(added.status.success() && text.contains("does not accept connections yet"), "{text}");
            let streams = format!(
                "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND application_name = 'biha_node_{}'",
                node.id
            );
            ensure!(leader.value(&streams)? == "1", "it does not stream: {text}");
            batch.query("COMMIT")?;
            node.wait_value("the rows of the batch", "SELECT count(*) FROM batch", "100", LONG_ENOUGH)
        };
        let joined = joined();
        node.kill_all()?;
        joined
    });
}

/// A new node is copied from a follower, or from the leader with a word about the reason.
#[test]
fn a_follower_is_copied_to_spare_the_leader() {
    let mut expected = failover_lines();
    expected.push(expect("WAL generated with full_page_writes=off", "so this follower cannot be copied"));
    let builder = Cluster::builder().nodes(2).setting("wal_keep_size", "0");
    run(test_name!(), builder, &expected, |cluster, _| {
        let leader = cluster.leader()?.clone();
        let follower = cluster.others(leader.id)[0].clone();
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 1000) AS n")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let says = |cluster: &Cluster, node: &Node, options: &[&str], code, words: &str| {
            let added = output(add_command(cluster, node).args(options))?;
            let text = both_streams(&added);
            ensure!(added.status.code() == Some(code) && text.contains(words), "not \"{words}\": {text}");
            Ok(())
        };
        let name = format!("--from={}", follower.id);

        follower.query("SELECT pg_wal_replay_pause()")?;
        let node = cluster.next_node()?;
        let why = "it does not replay WAL now";
        says(cluster, &node, &["--dry-run"], 0, &format!("no follower can be: node {}: {why}", follower.id))?;
        says(cluster, &node, &[&name], 1, &format!("node {} cannot be copied: {why}", follower.id))?;
        says(cluster, &node, &["--from=9"], 1, "node 9 is not a member")?;
        ensure!(!node.data.exists(), "there is a data directory");
        follower.query("SELECT pg_wal_replay_resume()")?;

        // Only the copy itself meets this.
        leader.set("full_page_writes", "off")?;
        // The checkpointer writes the change into the WAL when it gets to it, and does not flush it.
        let logged = "CHECKPOINT; SELECT full_page_writes FROM pg_control_checkpoint()";
        leader.wait_value("the change to be in the WAL", logged, "f", LONG_ENOUGH)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let instead = format!("copying the leader, because node {} could not be copied", follower.id);
        says(cluster, &node, &[], 0, &instead)?;
        cluster.adopt(node)?;
        leader.set("full_page_writes", "on")?;
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;

        let node = cluster.next_node()?;
        says(cluster, &node, &[&name], 0, &format!("copying node {}", follower.id))?;
        let node = cluster.adopt(node)?;
        node.wait_value("the rows", "SELECT count(*) FROM t", "1000", LONG_ENOUGH)
    });
}

/// `bihactl add` fails with exit code 1 and these words, and leaves neither a member nor a data directory.
fn expect_refused(cluster: &Cluster, node: &Node, words: &[String]) -> Result<()> {
    let refused = output(&mut add_command(cluster, node))?;
    let text = both_streams(&refused);
    ensure!(refused.status.code() == Some(1), "it was not refused: {text}");
    words.iter().try_for_each(|word| {
        ensure!(text.contains(word), "\"{word}\" is missing in: {text}");
        Ok(())
    })?;
    let known = cluster.leader()?.biha_value("SELECT count(*) FROM biha.config()")?;
    ensure!(known == cluster.nodes().len().to_string(), "the members are {known}");
    ensure!(!node.data.exists(), "there is a data directory");
    Ok(())
}

#[test]
fn a_node_that_is_not_reached_is_refused_before_the_copy() {
    let builder = Cluster::builder().nodes(2).network(Network::Namespaces);
    run(test_name!(), builder, &failover_lines(), |cluster, _| {
        let mut node = cluster.next_node()?;
        let (leader, other) = {
            let leader = cluster.leader()?.id;
            (leader, cluster.others(leader)[0].id)
        };
        // A firewall between the new machine and a follower.
        cluster.network()?.cut(other, node.id)?;
        expect_refused(cluster, &node, &[format!("this machine does not reach node {other}")])?;
        cluster.heal()?;

        // The option --host names another machine.
        let own = std::mem::replace(&mut node.address.host, cluster.node(other).address.host.clone());
        let words = [leader, other].map(|id| format!("node {id} does not reach this machine"));
        expect_refused(cluster, &node, &words)?;
        node.address.host = own;
        cluster.join(node)?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}

/// The primary has no free slot and too few WAL senders, and the last standby has not replayed biha's roles.
#[test]
fn standbys_that_have_passed_their_dry_runs_are_converted() {
    let mut expected = failover_lines();
    expected.push(expect("FATAL:  password authentication failed", "the delayed standby lacks the role"));
    expected.push(expect("FATAL:  database \"biha_db\" does not exist", "it also lacks the database"));
    expected.push(expect(
        "WARNING:  hot standby is not possible",
        "a limit rises before the standby's conversion",
    ));
    run(test_name!(), Cluster::builder().nodes(0), &expected, |cluster, _| {
        let [primary, second, delayed] = [cluster.next_node()?, cluster.next_node()?, cluster.next_node()?];
        provision::plain_primary(cluster, &primary)?;
        primary.stop(StopMode::Fast)?;
        primary.append("postgresql.conf", "max_wal_senders = 5\n")?;
        primary.start()?;
        provision::plain_standby(&primary, &second)?;
        provision::plain_standby(&primary, &delayed)?;
        delayed.set("recovery_min_apply_delay", "1h")?;
        delayed.wait_value("the delay", "SHOW recovery_min_apply_delay", "1h", LONG_ENOUGH)?;
        primary.query(
            "SELECT pg_create_physical_replication_slot('consumer_' || n) \
             FROM generate_series(1 + (SELECT count(*) FROM pg_replication_slots), 10) n",
        )?;
        primary.query("CREATE TABLE first (); CREATE UNLOGGED TABLE scratch AS SELECT 7")?;
        primary.query("CREATE TABLE backlog AS SELECT repeat('x', 1000) FROM generate_series(1, 20000)")?;
        let nodes = [
            (primary, "init", "--convert"),
            (second, "add", "--convert-standby"),
            (delayed, "add", "--convert-standby"),
        ];
        for (node, action, option) in &nodes {
            let mut dry_run = node.runner.command(&cluster.bihactl);
            dry_run.args([
                action,
                option,
                "--dry-run",
                "--host",
                &node.address.host,
                "-I",
                &node.id.to_string(),
                "-D",
            ]);
            let done = output(dry_run.arg(&node.data))?;
            let said = both_streams(&done);
            ensure!(done.status.success(), "{said}");
            ensure!(said.contains("max_wal_senders rises to 10") == (node.id == 1), "{said}");
            ensure!(said.contains("this standby is delayed") == (node.id == 3), "{said}");
        }
        let mut said = String::new();
        for (node, action, option) in nodes {
            let done = output(provision::bihactl(cluster, action, &node).arg(option))?;
            said = both_streams(&done);
            ensure!(done.status.success(), "{said}");
            cluster.adopt(node)?;
        }
        ensure!(said.contains("until its recovery_min_apply_delay has passed"), "{said}");
        cluster.node(3).set("recovery_min_apply_delay", "0")?;
        let kept = cluster.wait_healthy(LONG_ENOUGH)?.value("TABLE scratch")?;
        ensure!(kept == "7", "the conversion has changed an unlogged table");
        Ok(())
    });
}

#[test]
fn a_converted_standby_loses_the_options_that_override_biha() {
    run(test_name!(), Cluster::builder().nodes(0), &failover_lines(), |cluster, _| {
        let (primary, standby) = (cluster.next_node()?, cluster.next_node()?);
        provision::plain_primary(cluster, &primary)?;
        provision::plain_standby(&primary, &standby)?;
        standby.stop(StopMode::Fast)?;
        standby.start_with_setting("max_replication_slots=4 -c work_mem=7MB")?;
        for (node, action, option) in
            [(primary, "init", "--convert"), (standby.clone(), "add", "--convert-standby")]
        {
            run_program(provision::bihactl(cluster, action, &node).arg(option))?;
            cluster.adopt(node)?;
        }
        ensure!(
            standby.value("SHOW max_replication_slots")? == "11" && standby.value("SHOW work_mem")? == "7MB"
        );
        Ok(())
    });
}
