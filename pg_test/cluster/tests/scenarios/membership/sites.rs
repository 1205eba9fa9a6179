//! Nodes at two sites: when the leader is lost, another node of its site takes over. An operator has the other site lead, and has it
//! go on alone when the first one is lost.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::logs::expect;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::Node;
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::process::{self, signal};
use biha_cluster_tests::provision::{add_command, write_magic};
use biha_cluster_tests::run::{both_streams, output, run as run_command};
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::{poll_servers, wait_for, wait_until};

use rustix::process::Signal;

use crate::common::{LONG_ENOUGH, failover_lines};
use crate::documentation::procedures::type_row;
use crate::repairs::rewind_interrupted::{Moment, judge_others, rewind_until};

/// This command on the node's machine. Returns its exit status, and what it wrote.
pub fn bihactl(
    cluster: &Cluster,
    node: &Node,
    name: &str,
    options: &[&str],
) -> Result<(Option<i32>, String)> {
    let mut command = node.runner.command(&cluster.bihactl);
    let done = output(command.arg(name).arg("-D").arg(&node.data).args(options))?;
    Ok((done.status.code(), both_streams(&done)))
}

/// Says of the first servers where they are, and waits until all know it.
pub fn place(cluster: &Cluster, sites: &[&str]) -> Result<()> {
    cluster.servers().zip(sites).try_for_each(|(node, site)| node.set("biha.site", site))?;
    let known = "SELECT string_agg(site, ' ' ORDER BY id) FROM biha.status_v";
    let knows =
        |node: &Node| node.wait_biha_value("the sites of all nodes", known, &sites.join(" "), LONG_ENOUGH);
    cluster.nodes().iter().try_for_each(knows)
}

/// Waits until all nodes know that these vote, and that nobody is joining.
pub fn wait_votes(cluster: &Cluster, voters: &str) -> Result<()> {
    let votes = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM biha.config() WHERE can_vote OR joining";
    cluster.nodes().iter().try_for_each(|node| node.wait_biha_value("the votes", votes, voters, LONG_ENOUGH))
}

/// Nodes 1 and 2 are lost, and node 3 goes on alone as site south. Returns that one.
pub fn give_up_north(cluster: &Cluster) -> Result<&Node> {
    let south = cluster.node(3);
    cluster.others(south.id).into_iter().try_for_each(Node::kill_all)?;
    let online = "SELECT count(*) FROM biha.status_v WHERE online";
    south.wait_biha_value("north to be missed", online, "1", LONG_ENOUGH)?;
    type_row(cluster, south, "the site with the majority is lost")?;
    Ok(south)
}

#[test]
fn the_leaders_own_site_comes_first() {
    let mut expected = failover_lines();
    expected.extend([
        expect("ERROR:  ", "what is refused"),
        expect("WARNING:  commits that only node * had are lost", "the command says so"),
    ]);
    run(test_name!(), Cluster::builder().nodes(2), &expected, |cluster, figures| {
        for (node, site) in cluster.nodes().iter().zip(["a", "b"]) {
            ensure!(node.set("biha.site", "this is no name").is_err(), "nonsense was taken");
            node.set("biha.site", site)?;
        }
        write_magic(cluster)?;
        let third = cluster.next_node()?;
        run_command(add_command(cluster, &third).args(["--site", "b", "--no-network-check"]))?;
        cluster.adopt(third)?;
        let sites = "SELECT string_agg(site, ' ' ORDER BY id) FROM biha.status_v";
        for node in cluster.nodes() {
            node.wait_biha_value("the sites of all nodes", sites, "a b b", LONG_ENOUGH)?;
        }
        cluster.wait_healthy(LONG_ENOUGH)?;

        let third = cluster.node(3);
        cluster.set_leader(cluster.leader()?, third.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        let measured =
            "SELECT string_agg(id::text, ' ' ORDER BY id) FROM biha.status_v WHERE round_trip < '10 s'";
        third.wait_biha_value("the round trips", measured, "1 2", LONG_ENOUGH)?;
        let why = "it has as much WAL as node 2, which is at the leader's site";
        third.wait_biha_value(
            "the forecast",
            "SELECT why FROM biha.explain_failover() WHERE id = 1",
            why,
            LONG_ENOUGH,
        )?;

        // On a busy machine the other site may come first now and then. Without sites node 1 would always do so.
        let mut next = third;
        for crash in 1..=5 {
            third.kill_postmaster()?;
            next = cluster.wait_leader_other_than(third.id, LONG_ENOUGH)?;
            third.wait_gone(LONG_ENOUGH)?;
            third.start()?;
            cluster.wait_healthy(LONG_ENOUGH)?;
            figures.note("crashes", crash);
            if next.id == 2 {
                break;
            }
            cluster.set_leader(next, third.id)?;
            cluster.wait_healthy(LONG_ENOUGH)?;
        }
        ensure!(next.id == 2, "the other site leads after each crash");

        let first = cluster.node(1);
        let (code, text) = bihactl(cluster, next, "switchover", &["--to-site", "a"])?;
        ensure!(code == Some(0) && text.contains("node 1 is the leader and accepts writes"), "{text}");
        cluster.wait_healthy(LONG_ENOUGH)?;
        let forced = ["--to-site", "a", "--force", "--reason", "site b burned"];
        let (code, text) = bihactl(cluster, first, "switchover", &forced)?;
        ensure!(code == Some(1) && text.contains("the other nodes are not lost: node 2"), "{text}");
        [next, third].into_iter().try_for_each(Node::kill_all)?;
        let alone = "SELECT count(*) FROM biha.status_v WHERE online";
        first.wait_biha_value("the others to be missed", alone, "1", LONG_ENOUGH)?;
        let if_needed = [&forced[..], &["--if-needed"]].concat();
        let (code, text) = bihactl(cluster, first, "switchover", &if_needed)?;
        ensure!(code == Some(0) && text.contains("node 1 continues without node 2, 3"), "{text}");
        first.query("CREATE TABLE written_alone (n int)")?;
        let (code, text) = bihactl(cluster, first, "switchover", &[&if_needed[..], &["--json"]].concat())?;
        ensure!(code == Some(0) && text.contains(r#""changed":false"#), "{text}");
        type_row(cluster, first, "a node of the lost site will not return")?;
        let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots";
        first.wait_value("WAL to be kept for the other one only", slots, "biha_node_2", LONG_ENOUGH)?;
        let (_, text) = bihactl(cluster, first, "status", &[])?;
        ensure!(text.contains("node 2 was evicted") && !text.contains("node 3"), "{text}");
        first.query("SELECT pg_create_physical_replication_slot('barman')")?;
        let (_, text) = bihactl(cluster, first, "doctor", &[])?;
        ensure!(text.contains("timeline numbers were skipped") && text.contains("--target-tli"), "{text}");
        Ok(())
    });
}

/// The node at the other end of the line.
const FAR: u32 = 3;
/// How long a packet takes to the far site, in ms.
const LINE: u64 = 15;
/// How long the link is cut. The WAL receiver's timeout is 5 s, and a transfer must not have the same.
const BREAK: Duration = Duration::from_secs(8);

/// Waits until `member` receives its WAL from `source`, and the leader keeps none for it that it has.
pub fn wait_cascade(cluster: &Cluster, source: u32, member: u32) -> Result<()> {
    let streams = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND application_name = 'biha_node_{member}'"
    );
    let what = format!("node {member} to receive from node {source}");
    poll_servers(&what, LONG_ENOUGH, || {
        let streaming = cluster.node(source).value(&streams)?;
        ensure!(streaming == "1", "{streaming} streams");
        Ok(())
    })?;
    let leader = cluster.leader()?;
    let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;
    let slot = format!(
        "SELECT restart_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = 'biha_node_{member}'"
    );
    wait_until("the leader's slot to move on", LONG_ENOUGH, || {
        leader.value("SELECT pg_switch_wal()")?;
        ensure!(leader.value(&slot)? == "t", "it keeps older WAL");
        Ok(())
    })
}

/// The second site has no votes. One command gives it the votes and the leadership, and another one takes them back, while clients write.
/// The site without votes gets the WAL once.
#[test]
fn the_votes_move_with_the_leadership() {
    run(test_name!(), Cluster::builder().nodes(4), &failover_lines(), |cluster, figures| {
        place(cluster, &["north", "north", "south", "south"])?;
        type_row(cluster, cluster.leader()?, "giving one site all votes")?;
        wait_votes(cluster, "1 2")?;
        wait_cascade(cluster, 3, 4)?;
        let topology =
            "SELECT string_agg(concat_ws(' ', id, site, wal_source), ', ' ORDER BY id) FROM biha.topology_v";
        let paths = match cluster.leader()?.id {
            1 => "1 north, 2 north 1, 3 south 1, 4 south 3",
            _ => "1 north 2, 2 north, 3 south 2, 4 south 3",
        };
        for node in [cluster.leader()?, cluster.node(4)] {
            node.wait_biha_value("the relay in biha.topology_v", topology, paths, LONG_ENOUGH)?;
        }
        let (code, text) = bihactl(cluster, cluster.node(4), "status", &[])?;
        ensure!(code == Some(0) && text.contains("WAL from node 3"), "{text}");
        let (_, text) = bihactl(cluster, cluster.node(4), "doctor", &[])?;
        ensure!(text.contains("checks") && !text.contains("does not stream"), "{text}");
        let oracle = Oracle::start(cluster, Load::default())?;
        for (site, voters, source, member) in [("south", "3 4", 1, 2), ("north", "1 2", 3, 4)] {
            let asked = Instant::now();
            let text = match site {
                "south" => type_row(cluster, cluster.node(4), "switchover to the other site")?,
                _ => type_row(cluster, cluster.node(4), "failback to the first site")?,
            };
            ensure!(text.contains("is the leader and accepts writes"), "{text}");
            wait_votes(cluster, voters)?;
            let leader = cluster.wait_healthy(LONG_ENOUGH)?;
            ensure!(voters.contains(&leader.id.to_string()), "node {} leads", leader.id);
            figures.time(&format!("votes and leadership at site {site} after"), asked.elapsed());
            oracle.wait_acks(100, LONG_ENOUGH)?;
            wait_cascade(cluster, source, member)?;
        }
        // Who loses its source gets another one, and the old one again when that is back.
        let (source, member) = (cluster.node(3), cluster.node(4));
        source.kill_all()?;
        let lost = Instant::now();
        let leader = cluster.leader()?;
        let end = leader.value("SELECT pg_current_wal_flush_lsn()")?;
        let has_more = format!("SELECT pg_last_wal_receive_lsn() > '{end}'::pg_lsn + 1000");
        poll_servers("the leader to send instead", LONG_ENOUGH, || {
            ensure!(member.value(&has_more)? == "t", "it receives nothing");
            Ok(())
        })?;
        figures.time("a lost source is replaced after", lost.elapsed());
        source.start()?;
        wait_cascade(cluster, source.id, member.id)?;
        let record = oracle.stop()?;
        figures.time("longest pause of writes", record.outage(record.started));
        judge(cluster, &record)?.expect_nothing_lost()
    });
}

/// For some seconds nothing passes between this node and the others.
fn break_line(cluster: &Cluster, far: u32) -> Result<()> {
    let (network, others) = (cluster.network()?, cluster.nodes().iter().map(|node| node.id));
    let others: Vec<u32> = others.filter(|id| *id != far).collect();
    others.iter().try_for_each(|other| network.cut(far, *other))?;
    sleep(BREAK);
    others.iter().try_for_each(|other| network.mend(far, *other))
}

/// The line between the sites is slow, and breaks for some seconds while the far node is rewound, and again while a new one is copied there.
/// Both go on where they were.
#[test]
fn a_break_of_the_line_costs_neither_a_rewind_nor_a_copy() {
    let name = test_name!();
    require(Need::Network);
    require(Need::PacketQueue);
    run(name, Cluster::builder(), &failover_lines(), |cluster, figures| {
        cluster.set_leader(cluster.leader()?, FAR)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        cluster.network()?.put_far(FAR, LINE)?;

        let (far, rewind, oracle) = rewind_until(cluster, Moment::Copying)?;
        let mark = far.log_mark();
        signal(rewind, Signal::CONT)?;
        break_line(cluster, far.id)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        ensure!(!far.log_since(mark)?.contains("re-cloning"), "the rewind became a copy");
        judge_others(cluster, oracle, figures)?;

        write_magic(cluster)?;
        let new = cluster.next_node()?;
        cluster.network()?.put_far(new.id, LINE)?;
        let mut command = add_command(cluster, &new);
        let mut adding = command.args(["--no-network-check", "--backup-options=--max-rate=10M"]).spawn()?;
        let copies =
            || process::descendants(adding.id().cast_signed()).iter().any(|p| p.command == "pg_basebackup");
        wait_for("a new node to copy the cluster", LONG_ENOUGH, copies)?;
        break_line(cluster, new.id)?;
        ensure!(adding.wait()?.success(), "the copy did not outlast the break");
        cluster.adopt(new)?;
        cluster.wait_healthy(LONG_ENOUGH)?;
        Ok(())
    });
}
