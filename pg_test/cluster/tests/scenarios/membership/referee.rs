//! Two nodes and a referee survive the loss of any one of the three, and no partition makes two leaders.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::http;
use biha_cluster_tests::logs::{Expected, expect};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::run as run_program;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::verdict::{LoadRecord, Verdict};

use crate::common::{LONG_ENOUGH, expect_little_lost, expect_lost_within_lease, failover_lines};

/// The two kinds of referee. A cluster with either passes the same scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It only votes.
    Voter,
    /// It also receives WAL. Each commit waits for it or the other data node, so none may be lost.
    WithWal,
}

impl Kind {
    /// Two data nodes and the referee.
    pub fn cluster(self) -> Builder {
        let nodes = Cluster::builder().nodes(2);
        match self {
            Kind::Voter => nodes.referee(),
            Kind::WithWal => nodes.referee_with_wal().sync_standbys(1),
        }
    }

    fn mode(self) -> &'static str {
        match self {
            Kind::Voter => "referee",
            Kind::WithWal => "referee_with_wal",
        }
    }

    /// The state of a referee that takes part. One that receives WAL follows the leader.
    fn state(self) -> &'static str {
        match self {
            Kind::Voter => "REFEREE",
            Kind::WithWal => "FOLLOWER",
        }
    }

    /// Log lines that the faults may cause.
    pub fn lines(self) -> Vec<Expected> {
        let mut lines = failover_lines();
        lines
            .push(expect("specified neither primary_conninfo nor restore_command", "so it is for a referee"));
        if self == Kind::WithWal {
            lines.push(expect(
                "unexpected EOF on standby connection",
                "pg_receivewal is killed before a vote",
            ));
            lines.push(expect("could not receive data from client: Connection reset by peer", "likewise"));
        }
        lines
    }

    /// Waits until the cluster is whole: both data nodes, and the referee, which has all WAL that it should have.
    fn wait_whole(self, cluster: &Cluster) -> Result<&Node> {
        let leader = cluster.wait_healthy(LONG_ENOUGH)?;
        match self {
            Kind::Voter => {
                let state = format!("SELECT state FROM biha.status_v WHERE id = {}", cluster.referee().id);
                leader.wait_biha_value("the referee to be heard", &state, "REFEREE", LONG_ENOUGH)?;
            }
            Kind::WithWal => wait_receives_all(cluster)?,
        }
        Ok(leader)
    }

    /// Fails if more was lost than this cluster may lose. Of one without synchronous replication `lost` says that.
    fn judge(
        self,
        cluster: &Cluster,
        oracle: Oracle,
        lost: fn(&Verdict) -> Result<()>,
    ) -> Result<LoadRecord> {
        let record = oracle.stop()?;
        let verdict = judge(cluster, &record)?;
        match self {
            Kind::Voter => lost(&verdict)?,
            Kind::WithWal => verdict.expect_nothing_lost()?,
        }
        Ok(record)
    }
}

/// The follower of two nodes with data.
pub fn follower(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.leader()?.id;
    cluster.others(leader).pop().context("no follower")
}

/// Waits until the referee has all WAL that the leader has written by now, as the cluster shows it.
pub fn wait_receives_all(cluster: &Cluster) -> Result<()> {
    let leader = cluster.wait_leader(LONG_ENOUGH)?;
    let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;
    let id = cluster.referee().id;
    let has_it = format!("SELECT flush_lsn::pg_lsn >= '{end}' FROM biha.monitoring() WHERE id = {id}");
    leader.wait_biha_value("the referee to have all WAL", &has_it, "t", LONG_ENOUGH)
}

/// Shows what a referee says of itself, what it refuses, and how small it is.
#[test]
fn a_referee_votes_and_serves_nobody() {
    let builder =
        Kind::Voter.cluster().network(Network::Namespaces).setting("biha.http_listen", http::LISTEN);
    let mut expected = failover_lines();
    expected.extend([
        expect("ERROR:  node 3 cannot become leader", "it is asked to lead"),
        expect("ERROR:  cannot execute CREATE * in a read-only transaction", "it is written to"),
    ]);
    run(test_name!(), builder, &expected, |cluster, figures| {
        let (leader, referee) = (cluster.leader()?, cluster.referee());
        let own = referee.own_status()?;
        ensure!((own.state.as_str(), own.leader) == ("REFEREE", Some(leader.id)), "{own:?}");
        let votes =
            "SELECT string_agg(concat_ws(' ', id, mode, nquorum, minnodes, can_vote), ', ' ORDER BY id)
            FROM biha.config()";
        for node in cluster.servers() {
            let config = node.biha_value(votes)?;
            ensure!(config == "1 regular 2 2 t, 2 regular 2 2 t, 3 referee 2 2 t", "{config}");
            let slots = node.value("SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE '%_3'")?;
            ensure!(slots == "0", "node {} keeps WAL for the referee", node.id);
        }
        for what in ["biha.history()", "biha.nodes_v"] {
            ensure!(
                referee.biha_value(&format!("SELECT count(*) > 0 FROM {what}"))? == "t",
                "{what} is empty"
            );
        }
        for (path, expected) in [
            ("/primary", 503),
            ("/replica", 503),
            ("/read-only", 503),
            ("/async", 503),
            ("/health", 200),
            ("/liveness", 200),
            ("/readiness", 200),
            ("/patroni", 200),
        ] {
            let status = http::status(referee, path)?;
            ensure!(status == expected, "{path} answers {status}");
        }
        let pause = referee.value("SHOW wal_retrieve_retry_interval")?;
        ensure!(pause == "1d", "it looks for WAL every {pause}, and logs that each time");
        let refused = |node: &Node, sql: &str, why: &str| {
            let error = format!("{:#}", node.biha_value(sql).err().context("it was not refused")?);
            ensure!(error.contains(why), "{sql}: {error}");
            anyhow::Ok(())
        };
        refused(referee, "SELECT biha.set_leader(3)", "cannot become leader")?;
        refused(referee, "CREATE TABLE t ()", "read-only")?;
        refused(referee, "CREATE DATABASE app", "read-only")?;

        let bihactl = |action: &[&str]| {
            let mut command = referee.runner.command(&cluster.bihactl);
            run_program(command.args(action).arg("-D").arg(&referee.data))
        };
        let table = bihactl(&["status"])?;
        ensure!(table.contains(" 3     REFEREE "), "{table}");
        let haproxy = bihactl(&["config", "haproxy"])?;
        ensure!(haproxy.contains("biha_node_2") && !haproxy.contains("biha_node_3"), "{haproxy}");
        let prometheus = bihactl(&["config", "prometheus"])?;
        ensure!(prometheus.contains(&referee.address.host), "{prometheus}");

        let disk = run_program(Command::new("du").args(["-sk"]).arg(&referee.data))?;
        let disk: u32 = disk.split_whitespace().next().context("du says nothing")?.parse()?;
        let memory: u64 = referee.processes().iter().map(|process| process.memory()).sum::<Result<u64>>()?;
        figures.note("disk", format!("{} MB", disk / 1024));
        figures.note("memory", format!("{} MB", memory / 1024));
        ensure!(
            disk < 60 * 1024 && memory < 30 * 1024,
            "too large: {disk} kB on disk, {memory} kB of memory"
        );
        Ok(())
    });
}

/// The leader crashes, then the next one does. A switchover follows.
fn survives_crashes(name: &str, kind: Kind) {
    run(name, kind.cluster(), &kind.lines(), |cluster, figures| {
        for _ in 0..2 {
            let old = cluster.leader()?;
            let oracle = Oracle::start(cluster, Load::default())?;
            oracle.wait_acks(100, LONG_ENOUGH)?;
            let fault = Instant::now();
            old.kill_postmaster()?;
            cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
            // The survivor and the referee are a quorum, so writes go on with one node down.
            oracle.wait_acks(200, LONG_ENOUGH)?;
            old.wait_gone(LONG_ENOUGH)?;
            old.start()?;
            kind.wait_whole(cluster)?;
            let record = kind.judge(cluster, oracle, expect_little_lost)?;
            figures.time("outage", record.outage(fault));
        }
        let (leader, target) = (cluster.leader()?, follower(cluster)?);
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let start = Instant::now();
        cluster.set_leader(leader, target.id)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(kind.wait_whole(cluster)?.id == target.id, "another node leads");
        let record = oracle.stop()?;
        figures.time("switchover", record.outage(start));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn a_referee_elects_the_survivor_of_a_crash() {
    survives_crashes(test_name!(), Kind::Voter);
}

#[test]
fn a_referee_with_wal_elects_the_survivor_of_a_crash() {
    survives_crashes(test_name!(), Kind::WithWal);
}

/// The leader stops doing anything, and wakes up when another one leads.
fn survives_a_freeze(name: &str, kind: Kind) {
    run(name, kind.cluster(), &kind.lines(), |cluster, figures| {
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        old.freeze()?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH);
        old.thaw()?;
        let new = new?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(kind.wait_whole(cluster)?.id == new.id, "the frozen leader led again");
        let record = kind.judge(cluster, oracle, expect_little_lost)?;
        figures.time("outage", record.outage(fault));
        Ok(())
    });
}

#[test]
fn a_referee_elects_the_other_of_a_frozen_leader() {
    survives_a_freeze(test_name!(), Kind::Voter);
}

#[test]
fn a_referee_with_wal_elects_the_other_of_a_frozen_leader() {
    survives_a_freeze(test_name!(), Kind::WithWal);
}

fn survives_partitions(name: &str, kind: Kind) {
    run(name, kind.cluster().network(Network::Namespaces), &kind.lines(), |cluster, figures| {
        // The leader is gone without a word, for clients, too.
        let old = cluster.leader()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        cluster.silence(old.id)?;
        cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        cluster.heal()?;
        kind.wait_whole(cluster)?;
        let record = kind.judge(cluster, oracle, expect_little_lost)?;
        figures.time("outage", record.outage(fault));

        // The leader is cut off from both others, and not from its clients. So it has WAL that the next leader lacks, and is
        // rewound.
        let old = cluster.leader()?;
        let patient = cluster.nodes().iter().map(|node| node.id).collect();
        let oracle = Oracle::start(cluster, Load { patient, ..Load::default() })?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        cluster.partition(old.id)?;
        let new = cluster.wait_leader_other_than(old.id, LONG_ENOUGH)?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        ensure!(old.own_status()?.state != "LEADER_RW", "the cut-off leader still thinks it may write");
        cluster.heal()?;
        ensure!(kind.wait_whole(cluster)?.id == new.id, "the healed leader led again");
        let rewound = format!(
            "SELECT count(*) > 0 FROM biha.history() WHERE event = 'REWIND' AND node_id = {} AND term >= {}",
            old.id,
            new.own_status()?.term
        );
        new.wait_biha_value("the rewind to be in the history", &rewound, "t", LONG_ENOUGH)?;
        kind.judge(cluster, oracle, expect_lost_within_lease).map(drop)
    });
}

#[test]
fn a_referee_elects_the_survivor_of_a_partition() {
    survives_partitions(test_name!(), Kind::Voter);
}

#[test]
fn a_referee_with_wal_elects_the_survivor_of_a_partition() {
    survives_partitions(test_name!(), Kind::WithWal);
}

/// While the referee hears the leader, a follower that does not is no reason for another leader.
#[test]
fn a_referee_keeps_a_cut_off_follower_from_leading() {
    let builder = Kind::Voter.cluster().asynchronous().network(Network::Namespaces);
    let mut expected = failover_lines();
    expected
        .push(expect("replication slot * is active for PID", "the cut connection's walsender still waits"));
    run(test_name!(), builder, &expected, |cluster, figures| {
        let leader = cluster.leader()?;
        let before = leader.own_status()?;
        let cut_off = follower(cluster)?;
        let oracle = Oracle::start(cluster, Load::default())?;
        let fault = Instant::now();
        cluster.network()?.cut(leader.id, cut_off.id)?;
        cut_off.wait_state(&["CANDIDATE"], LONG_ENOUGH)?;
        oracle.wait_acks(600, LONG_ENOUGH)?;
        ensure!(cut_off.own_status()?.state != "LEADER_RW", "two leaders");
        cluster.heal()?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(leader.own_status()? == before, "the leader or its term changed");
        let record = oracle.stop()?;
        figures.time("longest pause", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

fn starts_in_any_order(name: &str, kind: Kind) {
    run(name, kind.cluster(), &kind.lines(), |cluster, _| {
        for (kill, order) in [(false, [2, 0, 1]), (true, [1, 0, 2])] {
            let oracle = Oracle::start(cluster, Load::default())?;
            oracle.wait_acks(100, LONG_ENOUGH)?;
            let servers: Vec<&Node> = cluster.servers().collect();
            let end = |node: &&Node| if kill { node.kill_all() } else { node.stop(StopMode::Fast) };
            let ended: Result<()> = servers.iter().try_for_each(end);
            let record = oracle.stop()?;
            ended?;
            order.iter().try_for_each(|index: &usize| servers[*index].start())?;
            judge(cluster, &record)?.expect_nothing_lost()?;
            kind.wait_whole(cluster)?;
        }
        Ok(())
    });
}

#[test]
fn a_cluster_with_a_referee_starts_in_any_order() {
    starts_in_any_order(test_name!(), Kind::Voter);
}

#[test]
fn a_cluster_with_a_referee_with_wal_starts_in_any_order() {
    starts_in_any_order(test_name!(), Kind::WithWal);
}

/// The two nodes go on without the referee, and take it back, also when its disk was lost.
fn takes_its_referee_back(name: &str, kind: Kind) {
    // The server that `bihactl add` makes and starts has its socket where PostgreSQL puts it. On loopback no other
    // cluster has the same port, and so none has the same socket.
    let builder = kind.cluster().network(Network::Loopback);
    run(name, builder, &kind.lines(), |cluster, figures| {
        let (leader, referee) = (cluster.leader()?, cluster.referee());
        let before = leader.own_status()?;
        let oracle = Oracle::start(cluster, Load::default())?;
        oracle.wait_acks(100, LONG_ENOUGH)?;
        let fault = Instant::now();
        referee.kill_all()?;
        oracle.wait_acks(200, LONG_ENOUGH)?;
        referee.start()?;
        // The leader may still show the state from before the crash.
        referee.wait_state(&[kind.state()], LONG_ENOUGH)?;
        kind.wait_whole(cluster)?;
        leader.biha_value(&format!("SELECT biha.remove_node({})", referee.id))?;
        referee.kill_all()?;
        fs::remove_dir_all(&referee.data)?;
        provision::write_magic(cluster)?;
        // As an operator does it, with the check of the network.
        run_program(provision::add_command(cluster, referee).args(["--mode", kind.mode()]))?;
        let voters = "SELECT count(*) FROM biha.config() WHERE can_vote AND NOT joining";
        ensure!(leader.biha_value(voters)? == "3", "the new referee is no voter yet");
        oracle.wait_acks(200, LONG_ENOUGH)?;
        kind.wait_whole(cluster)?;
        ensure!(leader.own_status()? == before, "the leader or its term changed");
        let record = oracle.stop()?;
        figures.time("longest pause", record.outage(fault));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

#[test]
fn a_referee_is_lost_and_made_anew() {
    takes_its_referee_back(test_name!(), Kind::Voter);
}

#[test]
fn a_referee_with_wal_is_lost_and_made_anew() {
    takes_its_referee_back(test_name!(), Kind::WithWal);
}

#[test]
fn a_rolling_restart_has_its_place_for_a_referee() {
    run(test_name!(), Kind::Voter.cluster(), &failover_lines(), |cluster, figures| {
        let started = "SELECT pg_postmaster_start_time()";
        let before: Vec<String> = cluster.servers().map(|node| node.value(started)).collect::<Result<_>>()?;
        let (old, referee) = (cluster.leader()?, cluster.referee());
        let oracle = Oracle::start(cluster, Load::default())?;
        let mut command = referee.runner.command(&cluster.bihactl);
        run_program(command.args(["restart", "--rolling", "-D"]).arg(&referee.data))?;
        let record = oracle.stop()?;
        for (node, before) in cluster.servers().zip(before) {
            ensure!(node.value(started)? != before, "node {} was not restarted", node.id);
        }
        ensure!(cluster.wait_healthy(LONG_ENOUGH)?.id != old.id, "the old leader leads");
        figures.time("longest pause of writes", record.outage(record.started));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// A data directory that is taken for the other kind of node does not take part.
#[test]
fn a_referee_and_a_data_node_are_not_mistaken_for_each_other() {
    let mut expected = failover_lines();
    expected.extend([
        expect("FATAL:  biha cannot take part in the cluster: this data directory", "what this is about"),
        expect(
            "could not revoke the permissions of other users: \"pg_biha/referee\"",
            "this test's user made it",
        ),
    ]);
    run(test_name!(), Kind::Voter.cluster(), &expected, |cluster, _| {
        let (referee, data_node) = (cluster.referee(), follower(cluster)?);
        let mark = |node: &Node| node.data.join("pg_biha/referee");
        let refuses = |node: &Node, why: &str| {
            let end_of_log = node.log_mark();
            node.start()?;
            node.wait_log(end_of_log, why, LONG_ENOUGH)?;
            node.stop(StopMode::Fast)
        };
        referee.stop(StopMode::Fast)?;
        fs::remove_file(mark(referee))?;
        refuses(referee, "was made for a data node, but the cluster's node 3 is a referee")?;
        fs::write(mark(referee), "")?;
        referee.start()?;
        referee.wait_state(&["REFEREE"], LONG_ENOUGH)?;

        data_node.stop(StopMode::Fast)?;
        fs::write(mark(data_node), "")?;
        refuses(data_node, "was made for a referee, but the cluster's node")?;
        fs::remove_file(mark(data_node))?;
        data_node.start()?;
        cluster.wait_healthy(LONG_ENOUGH).map(drop)
    });
}
