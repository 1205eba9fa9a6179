//! A consumer of WAL, such as a backup server, finds its replication slot on each leader, and goes on there without a gap.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::process::signal;
use biha_cluster_tests::run::{make_directory, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::tools::Running;
use biha_cluster_tests::wait::{poll_servers, wait_until};
use rustix::process::Signal;

use crate::backups::owed_wal::hold_fetch;
use crate::common::{LONG_ENOUGH, failover_lines, fault_lines, make_leader, wait_process};
use crate::membership::referee::Kind;
use crate::membership::sites::{bihactl, give_up_north, place};

/// Where the consumer's slot begins.
const RESTART: &str = "SELECT coalesce(restart_lsn, '0/0') FROM pg_replication_slots WHERE slot_name = 'w'";

/// How long the followers get no WAL.
const WITHOUT_WAL: Duration = Duration::from_secs(3);

/// A cluster that keeps WAL for nobody who has no slot.
fn builder() -> Builder {
    let sizes = [("wal_keep_size", "0"), ("max_wal_size", "64MB"), ("min_wal_size", "32MB")];
    // A vacuum would write WAL at times of its own.
    sizes
        .into_iter()
        .fold(Cluster::builder(), |builder, (name, size)| builder.setting(name, size))
        .setting("autovacuum", "off")
}

fn received(cluster: &Cluster) -> PathBuf {
    cluster.directory.join("received")
}

/// pg_receivewal through the slot "w" of whoever leads. If it loses the leader, it looks for the next one.
fn receive(cluster: &Cluster) -> Result<Running> {
    let addresses = cluster.addresses();
    let list = |of: fn(&biha_cluster_tests::client::Address) -> String| {
        addresses.iter().map(of).collect::<Vec<_>>().join(",")
    };
    let leader = format!(
        "host={} port={} user=postgres connect_timeout=2 target_session_attrs=read-write",
        list(|address| address.host.clone()),
        list(|address| address.port.to_string())
    );
    receive_from(cluster, &["-S", "w", "-d", &leader])
}

/// pg_receivewal with these options for its source.
fn receive_from(cluster: &Cluster, source: &[&str]) -> Result<Running> {
    make_directory(&received(cluster))?;
    // It runs beside a node, whose death it survives.
    let mut program = cluster.node(1).program("pg_receivewal");
    program.args(source).arg("-D").arg(received(cluster));
    Running::start(&mut program, &cluster.directory.join("receive.log"))
}

/// The numbers of the whole segments that were received, on whatever timeline.
fn whole_segments(cluster: &Cluster) -> Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(received(cluster))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.len() == 24 {
            let part = |range: std::ops::Range<usize>| u64::from_str_radix(&name[range], 16);
            numbers.insert((part(8..16)? << 8) + part(16..24)?);
        }
    }
    Ok(numbers)
}

/// Fills some segments, and returns the number of the last one.
fn fill(leader: &Node, segments: u32) -> Result<u64> {
    let mut last = 0;
    for _ in 0..segments {
        leader.query("SELECT pg_logical_emit_message(false, 'test', repeat('x', 100000))")?;
        let end = "SELECT ((pg_switch_wal() - '0/1'::pg_lsn - 1) / (16 * 1024 * 1024))::bigint";
        last = leader.value(end)?.parse()?;
    }
    Ok(last)
}

/// Waits until the consumer has all up to this segment, with none missing.
fn wait_received(cluster: &Cluster, last: u64) -> Result<()> {
    wait_until("the consumer to have all WAL", LONG_ENOUGH, || {
        let numbers = whole_segments(cluster)?;
        let log = || fs::read_to_string(cluster.directory.join("receive.log")).unwrap_or_default();
        ensure!(numbers.contains(&last), "it has {numbers:?} and lacks {last}: {}", log());
        Ok(())
    })?;
    let numbers = whole_segments(cluster)?;
    let whole = numbers.iter().zip(numbers.iter().skip(1)).all(|(one, next)| one + 1 == *next);
    ensure!(whole, "there is a gap: {numbers:?}");
    Ok(())
}

/// Waits until every follower's copy is where the leader's slot is.
fn wait_copied(cluster: &Cluster, leader: &Node) -> Result<()> {
    for node in cluster.others(leader.id) {
        poll_servers("the slot to be copied", LONG_ENOUGH, || {
            let (own, leaders) = (node.query(RESTART)?, leader.query(RESTART)?);
            ensure!(own == leaders, "node {} has {own:?}, the leader {leaders:?}", node.id);
            Ok(())
        })?;
    }
    Ok(())
}

/// Makes the slot "w". Until the followers have it, they may remove WAL that it keeps on the leader.
fn make_slot(cluster: &Cluster, leader: &Node) -> Result<()> {
    leader.value("SELECT pg_create_physical_replication_slot('w', true)")?;
    wait_copied(cluster, leader)
}

#[test]
fn a_backup_server_goes_on_at_each_leader() {
    run(test_name!(), builder().setting("max_slot_wal_keep_size", "5GB"), &failover_lines(), |cluster, _| {
        let first = cluster.leader()?;
        make_slot(cluster, first)?;
        let mut consumer = receive(cluster)?;
        wait_received(cluster, fill(first, 2)?)?;
        // Killed while it makes a file, it would refuse that file afterwards.
        consumer.signal(Signal::INT)?;
        consumer.0.wait()?;

        // While the consumer is away, every node would remove the WAL that it lacks, if there was no slot.
        fill(first, 6)?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        wait_copied(cluster, first)?;
        for node in cluster.nodes() {
            let ready =
                "SELECT ready AND kept_bytes > 0 AND NOT active FROM biha.kept_slots() WHERE name = 'w'";
            ensure!(node.biha_value(ready)? == "t", "the consumer could not go on at node {}", node.id);
            let needless =
                format!("SELECT redo_lsn - ({RESTART}) > 4 * 16 * 1024 * 1024 FROM pg_control_checkpoint()");
            // A follower's CHECKPOINT does nothing until it has replayed that of the leader.
            wait_until("a checkpoint after that WAL", LONG_ENOUGH, || {
                node.query("CHECKPOINT")?;
                ensure!(node.value(&needless)? == "t", "node {} needs that WAL itself", node.id);
                Ok(())
            })?;
        }
        let forecast = "SELECT seconds_left > 0 AND budget_bytes = pg_size_bytes(current_setting('max_slot_wal_keep_size')) \
                        FROM biha.kept_slots()";
        first.wait_biha_value("a forecast", forecast, "t", LONG_ENOUGH)?;
        for command in ["status", "doctor"] {
            let (_, text) = bihactl(cluster, first, command, &[])?;
            ensure!(text.contains("and is lost in"), "{text}");
        }
        first.kill_all()?;
        let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        let _consumer = receive(cluster)?;
        wait_received(cluster, fill(second, 1)?)?;

        // The former leader's slot is a copy now. So the consumer can go back.
        first.start()?;
        first.wait_state(&["FOLLOWER"], LONG_ENOUGH)?;
        for (from, to) in [(second, first), (first, second)] {
            // A former leader has its slot before it streams again, and a switchover waits only a second for that.
            let streams = format!(
                "SELECT state FROM pg_stat_replication WHERE application_name = 'biha_node_{}'",
                to.id
            );
            from.wait_value("the next leader to stream", &streams, "streaming", LONG_ENOUGH)?;
            wait_copied(cluster, from)?;
            cluster.set_leader(from, to.id)?;
            to.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;
            wait_received(cluster, fill(to, 1)?)?;
        }

        // Nothing is written after the last whole segment, so the next timeline begins where that ends. PostgreSQL has nothing to
        // stream to a consumer that asks there for more of the old one.
        let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'";
        signal(second.value(writer)?.parse()?, Signal::STOP)?;
        // The first one after a promotion may still be under way.
        second.query("CHECKPOINT")?;
        let last = fill(second, 1)?;
        wait_received(cluster, last)?;
        second.kill_all()?;
        let third = cluster.wait_leader_other_than(second.id, LONG_ENOUGH)?;
        let history = format!("pg_wal/{:08X}.history", third.timeline()?);
        let history = fs::read_to_string(third.data.join(history))?;
        let fork = history.lines().last().and_then(|line| line.split('\t').nth(1)).context("no fork")?;
        ensure!(fork.ends_with("000000"), "the timeline begins at {fork}");
        wait_received(cluster, fill(third, 1)?)
    });
}

#[test]
fn a_recloned_node_reports_when_a_backup_server_can_resume() {
    run(test_name!(), builder(), &fault_lines(), |cluster, _| {
        let (leader, cloned) = (make_leader(cluster, 1)?, cluster.node(2));
        make_slot(cluster, leader)?;
        let mut consumer = receive(cluster)?;
        wait_received(cluster, fill(leader, 1)?)?;
        consumer.signal(Signal::INT)?;
        consumer.0.wait()?;
        fill(leader, 2)?;
        // A copy begins at the last checkpoint of its source, which may be the other follower.
        leader.query("CHECKPOINT")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let mark = cloned.log_mark();
        hold_fetch(cloned, true)?;
        cloned.biha("SELECT biha.reclone_follower()")?;
        cloned.wait_log(mark, "the data directory was replaced", LONG_ENOUGH)?;
        let ready = "SELECT ready FROM biha.kept_slots() WHERE name = 'w' AND restart_lsn IS NOT NULL";
        cloned.wait_biha_value("a copy that is not ready", ready, "f", LONG_ENOUGH)?;
        let reported = "SELECT count(*) FROM biha.problems() WHERE code = 'slot_not_ready'";
        leader.wait_biha_value("the problem to be reported", reported, "1", LONG_ENOUGH)?;

        hold_fetch(cloned, false)?;
        cloned.wait_biha_value("the copy to be ready", ready, "t", LONG_ENOUGH)?;
        leader.wait_biha_value("the problem to end", reported, "0", LONG_ENOUGH)?;
        make_leader(cluster, cloned.id)?;
        let _consumer = receive(cluster)?;
        wait_received(cluster, fill(cloned, 1)?)
    });
}

/// The followers get no WAL for a while, and then the leader is lost. PostgreSQL would refuse a consumer that has more WAL than the
/// next leader.
#[test]
fn a_backup_server_has_no_wal_that_the_next_leader_lacks() {
    run(test_name!(), builder().asynchronous(), &failover_lines(), |cluster, _| {
        let first = cluster.leader()?;
        make_slot(cluster, first)?;
        let _consumer = receive(cluster)?;
        wait_received(cluster, fill(first, 1)?)?;
        // If the next timeline began where a segment ends, pg_receivewal could not go on: PostgreSQL has nothing to stream there.
        first.query("SELECT pg_logical_emit_message(true, 'biha', 'more')")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        let senders = "SELECT pid FROM pg_stat_replication WHERE application_name LIKE 'biha%'";
        for row in first.query(senders)? {
            signal(row[0].as_deref().context("no process")?.parse()?, Signal::STOP)?;
        }
        let lost = fill(first, 3)?;
        sleep(WITHOUT_WAL);
        ensure!(!whole_segments(cluster)?.contains(&lost), "the consumer has what no follower has");
        first.kill_all()?;
        let second = cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        wait_received(cluster, fill(second, 1)?)
    });
}

/// Waits until this server's WAL sender has WAL for the consumer beyond this position, and fails if the consumer has received it.
fn expect_withheld(server: &Node, end: &str) -> Result<()> {
    let sender = "FROM pg_stat_replication WHERE application_name = 'pg_receivewal'";
    let waits = format!(
        "SELECT count(*) {sender} AND sent_lsn > '{end}' AND pid IN (SELECT pid FROM pg_stat_activity WHERE wait_event = 'Extension')"
    );
    server.wait_value("WAL to be withheld from the consumer", &waits, "1", LONG_ENOUGH)
}

/// The referee would elect the other node although that was down. So the consumer waits for that node, also while the leader shuts down,
/// and the shutdown ends nevertheless.
#[test]
fn a_backup_server_waits_for_an_absent_node_that_can_be_elected() {
    run(test_name!(), builder().asynchronous().nodes(2).referee(), &Kind::Voter.lines(), |cluster, _| {
        let (first, second) = (make_leader(cluster, 1)?, cluster.node(2));
        first.value("SELECT pg_create_physical_replication_slot('w', true)")?;
        second.wait_biha_value(
            "the copy",
            "SELECT count(*) FROM biha.kept_slots() WHERE ready",
            "1",
            LONG_ENOUGH,
        )?;
        let _consumer = receive(cluster)?;
        wait_received(cluster, fill(first, 1)?)?;
        second.stop(StopMode::Fast)?;
        let absent = "SELECT state FROM biha.status_v WHERE id = 2";
        first.wait_biha_value("node 2 to be missed", absent, "UNKNOWN", LONG_ENOUGH)?;
        let end = first.value("SELECT pg_current_wal_flush_lsn()")?;
        let lost = fill(first, 2)?;
        expect_withheld(first, &end)?;

        // A base backup does not continue at the next leader, so it does not wait.
        let mut backup = first.program("pg_basebackup");
        backup.args(["-h", &first.address.host, "-p", &first.address.port.to_string(), "-U", "postgres"]);
        run_program(backup.args(["-c", "fast", "--no-sync", "-D"]).arg(cluster.directory.join("backup")))?;

        first.stop(StopMode::Fast)?;
        ensure!(!whole_segments(cluster)?.contains(&lost), "the consumer has WAL that node 2 lacks");
        second.start()?;
        let blocked = "SELECT count(*) FROM biha.missing_wal() WHERE state = 'blocked'";
        second.wait_biha_value("the election to wait for node 1", blocked, "1", LONG_ENOUGH)?;
        second.biha("SELECT biha.accept_loss('node 1 stays down')")?;
        second.wait_state(&["LEADER_RW"], LONG_ENOUGH)?;

        // Node 1 has missed this whole term, so it loses its vote until it has caught up.
        wait_received(cluster, fill(second, 1)?)?;
        let mark = second.log_mark();
        first.start()?;
        second.wait_log(mark, "node 1 has caught up and votes", LONG_ENOUGH)
    });
}

/// A follower without a vote has WAL that no voter but the leader has.
#[test]
fn a_follower_sends_no_wal_that_the_next_leader_could_lack() {
    run(test_name!(), builder().nodes(3).referee(), &Kind::Voter.lines(), |cluster, _| {
        let (leader, source) = (make_leader(cluster, 1)?, cluster.node(3));
        leader.biha("SELECT biha.set_can_be_leader(3, false)")?;
        leader.biha("SELECT biha.set_can_vote(3, false)")?;
        let port = source.address.port.to_string();
        source.value("SELECT pg_create_physical_replication_slot('own', true)")?;
        let _consumer =
            receive_from(cluster, &["-S", "own", "-h", &source.address.host, "-p", &port, "-U", "postgres"])?;
        wait_received(cluster, fill(leader, 1)?)?;
        let voter = leader
            .value("SELECT pid FROM pg_stat_replication WHERE application_name = 'biha_node_2'")?
            .parse()?;
        signal(voter, Signal::STOP)?;
        let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;
        let last = fill(leader, 2)?;
        expect_withheld(source, &end)?;
        ensure!(!whole_segments(cluster)?.contains(&last), "the consumer has WAL that node 2 lacks");
        signal(voter, Signal::CONT)?;
        wait_received(cluster, last)
    });
}

/// Commits wait for another site: only the leader's own site gets WAL for a while, and is then given up.
#[test]
fn a_backup_server_has_no_wal_that_the_other_site_lacks() {
    let mut expected = failover_lines();
    expected.push(expect("WARNING:  commits that only node * had are lost", "the command says so"));
    expected.push(expect("WARNING:  durability node is not in force", "only one node is left"));
    run(test_name!(), builder(), &expected, |cluster, _| {
        let first = make_leader(cluster, 1)?;
        place(cluster, &["north", "north", "south"])?;
        first.biha("SELECT biha.set_sync_sites(1)")?;
        make_slot(cluster, first)?;
        let _consumer = receive(cluster)?;
        wait_received(cluster, fill(first, 1)?)?;
        first.query("SELECT pg_logical_emit_message(true, 'biha', 'more')")?;
        cluster.wait_caught_up(LONG_ENOUGH)?;
        wait_copied(cluster, first)?;
        let of = |node| format!("FROM pg_stat_replication WHERE application_name = 'biha_node_{node}'");
        signal(first.value(&format!("SELECT pid {}", of(3)))?.parse()?, Signal::STOP)?;
        fill(first, 3)?;
        let has_all = format!("SELECT replay_lsn >= pg_current_wal_flush_lsn() {}", of(2));
        first.wait_value("north to have all", &has_all, "t", LONG_ENOUGH)?;
        // One segment more than north had, so that the consumer can have it from south only.
        wait_received(cluster, fill(give_up_north(cluster)?, 4)?)
    });
}

/// What somebody drops on the leader goes everywhere, and what somebody makes on a follower stays there.
#[test]
fn a_slot_is_dropped_with_the_leaders() {
    run(test_name!(), builder(), &failover_lines(), |cluster, _| {
        let leader = cluster.leader()?;
        let [one, other] = cluster.others(leader.id)[..] else { unreachable!("three nodes") };
        let slots =
            "SELECT coalesce(string_agg(slot_name, ' ' ORDER BY slot_name), '') FROM pg_replication_slots
                     WHERE slot_name NOT LIKE 'biha%'";
        let wait_slots = |node: &Node, wanted| node.wait_value("its slots", slots, wanted, LONG_ENOUGH);
        one.value("SELECT pg_create_physical_replication_slot('cascade', true)")?;
        other.set("biha.keep_slots", "x*, other")?;
        for name in ["w", "xyz"] {
            leader.value(&format!("SELECT pg_create_physical_replication_slot('{name}')"))?;
        }
        wait_slots(one, "cascade w xyz")?;
        wait_slots(other, "xyz")?;
        leader.value("SELECT pg_drop_replication_slot('w')")?;
        wait_slots(one, "cascade xyz")?;
        other.set("biha.keep_slots", "")?;
        wait_slots(other, "")?;
        wait_slots(leader, "xyz")
    });
}

#[test]
fn a_followers_own_slot_stays_its_own_after_it_has_led() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let first = cluster.settle()?;
        let owner = cluster.others(first.id)[0];
        let create =
            |name| owner.query(&format!("SELECT pg_create_physical_replication_slot('{name}', true)"));
        create("backup")?;
        create("reports")?;
        make_leader(cluster, owner.id)?;
        owner.query(
            "SELECT pg_drop_replication_slot('backup'), pg_create_physical_replication_slot('backup', true)",
        )?;
        let slots = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name !~ '^biha'";
        first.wait_value("the copy of the leader's slot alone", slots, "backup", LONG_ENOUGH)?;
        make_leader(cluster, first.id)?.query("SELECT pg_drop_replication_slot('backup')")?;
        owner.wait_value("the local slot alone", slots, "reports", LONG_ENOUGH)?;

        // Once the cluster has a slot of that name, the other nodes must keep their copies.
        first.query("SELECT pg_create_physical_replication_slot('reports', true)")?;
        first.query("SELECT pg_create_physical_replication_slot('shared', true)")?;
        owner.wait_value("the leader's slots", slots, "reports shared", LONG_ENOUGH)?;
        make_leader(cluster, owner.id)?.query("SELECT pg_drop_replication_slot('shared')")?;
        first.wait_value("the remaining copy", slots, "reports", LONG_ENOUGH)
    });
}

#[test]
fn a_followers_own_slot_stays_its_own_after_a_crash_and_a_promotion() {
    run(test_name!(), Cluster::builder(), &failover_lines(), |cluster, _| {
        let (first, owner, third) = (cluster.settle()?, cluster.node(2), cluster.node(3));
        first.biha("SELECT biha.set_can_be_leader(3, false)")?;
        cluster.settle()?;
        // The agent does not see the slot while another node leads.
        signal(wait_process(owner, "biha agent", LONG_ENOUGH)?.pid, Signal::STOP)?;
        owner.query("SELECT pg_create_physical_replication_slot('reports', true)")?;
        owner.kill_all()?;
        first.kill_all()?;
        owner.start()?;
        cluster.wait_leader_other_than(first.id, LONG_ENOUGH)?;
        owner.query("SELECT pg_create_physical_replication_slot('shared', true)")?;
        let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots WHERE slot_name !~ '^biha'";
        third.wait_value("the copy of the leader's slot alone", slots, "shared", LONG_ENOUGH)?;
        first.start_unawaited()?;
        cluster.settle().map(drop)
    });
}
