//! A sample of the sequences of two faults and one operation that the simulation `resumption` enumerates. The forecast of each fault must be
//! right, no operation may stop commits, and the printed remedy must end an outage. `SEED=` and `SEQUENCES=` change the sample.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::client::query;
use biha_cluster_tests::cluster::{Builder, Cluster};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::{Load, Oracle};
use biha_cluster_tests::provision::magic_file;
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::output;
use biha_cluster_tests::scenario::{judge, run};
use biha_cluster_tests::wait::poll_servers;

use super::variable;
use crate::common::{LONG_ENOUGH, bihactl_for, expect_exit, expect_no_loss, fault_lines};

/// A commit that is not acknowledged within this time is taken to wait for good. It is several election timeouts.
const OUTAGE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Shape {
    Nodes(u32),
    WithReferee(u32),
    WithWalReferee(u32),
    /// Two nodes at each of two sites, and a referee with WAL at a third.
    Sites,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed(u32),
    Stopped(u32),
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Start(u32),
    Remove(u32),
    Add,
    SwitchOver,
}

#[derive(Clone, Copy, Debug)]
struct Sequence {
    shape: Shape,
    when_unavailable: &'static str,
    faults: [Fault; 2],
    operation: Operation,
}

impl Shape {
    fn builder(self) -> Builder {
        let builder = Cluster::builder().heartbeat(100, 10);
        match self {
            Shape::Nodes(nodes) => builder.nodes(nodes),
            Shape::WithReferee(nodes) => builder.nodes(nodes).referee(),
            Shape::WithWalReferee(nodes) => builder.nodes(nodes).referee_with_wal(),
            Shape::Sites => builder.nodes(4).referee_with_wal(),
        }
    }

    fn members(self) -> u32 {
        match self {
            Shape::Nodes(nodes) => nodes,
            Shape::WithReferee(nodes) | Shape::WithWalReferee(nodes) => nodes + 1,
            Shape::Sites => 5,
        }
    }
}

impl Sequence {
    fn of_seed(seed: u64) -> Sequence {
        let shapes = [
            Shape::Nodes(2),
            Shape::Nodes(3),
            Shape::Nodes(4),
            Shape::Nodes(5),
            Shape::WithReferee(2),
            Shape::WithReferee(4),
            Shape::WithWalReferee(2),
            Shape::WithWalReferee(4),
            Shape::Sites,
        ];
        let mut random = Random::new(seed);
        let shape = shapes[random.index(shapes.len())];
        let mut ids: Vec<u32> = (1..=shape.members()).collect();
        random.shuffle(&mut ids);
        let (first, second) = (ids[0], ids[1]);
        let faults =
            [[Fault::Killed(first), Fault::Stopped(second)], [Fault::Stopped(first), Fault::Killed(second)]];
        let operations = [
            Operation::Start(first),
            Operation::Start(second),
            Operation::Remove(first),
            Operation::Add,
            Operation::SwitchOver,
        ];
        Sequence {
            shape,
            when_unavailable: ["continue", "wait"][random.index(2)],
            faults: faults[random.index(faults.len())],
            operation: operations[random.index(operations.len())],
        }
    }
}

fn member(cluster: &Cluster, id: u32) -> Result<&Node> {
    cluster.servers().find(|server| server.id == id).with_context(|| format!("no member {id}"))
}

fn running_nodes(cluster: &Cluster) -> impl Iterator<Item = &Node> {
    cluster.nodes().iter().filter(|node| node.postmaster().is_some())
}

/// Returns the node that has acknowledged a commit.
fn commit(cluster: &Cluster) -> Result<&Node> {
    let leader = cluster.leader()?;
    query(
        &leader.address,
        "postgres",
        "SELECT txid_current(), pg_logical_emit_message(true, '', '')",
        OUTAGE,
    )?;
    Ok(leader)
}

fn wait_commit(cluster: &Cluster) -> Result<&Node> {
    poll_servers("an acknowledged commit", LONG_ENOUGH, || commit(cluster))
}

/// Waits until a data node reports that writes have stopped, and returns that node, its remedy and the command that belongs to it.
fn wait_remedy(cluster: &Cluster) -> Result<(&Node, String, String)> {
    let sql = "SELECT remedy, coalesce(command, '') FROM biha.problems() WHERE code IN ('no_leader', 'commits_waiting')";
    poll_servers("a report of the outage", LONG_ENOUGH, || {
        let node = running_nodes(cluster).next().context("no data node runs")?;
        match node.biha(sql)?.first().map(Vec::as_slice) {
            Some([Some(remedy), Some(command)]) => Ok((node, remedy.clone(), command.clone())),
            _ => bail!("node {} reports none", node.id),
        }
    })
}

/// Waits until the leader has noticed which members are down, and returns its forecast of whether writes continue without this member.
fn forecast(cluster: &Cluster, id: u32) -> Result<bool> {
    let running = cluster.servers().filter(|server| server.postmaster().is_some()).count();
    let leader = wait_commit(cluster)?;
    let online = "SELECT count(*) FROM biha.status_v WHERE online";
    leader.wait_biha_value("the leader to notice the fault", online, &running.to_string(), LONG_ENOUGH)?;
    Ok(leader.biha_value(&format!("SELECT takes_writes FROM biha.resilience() WHERE lost_id = {id}"))? == "t")
}

fn operate(cluster: &mut Cluster, operation: Operation, writes: bool) -> Result<()> {
    if let Operation::Start(id) = operation {
        return member(cluster, id)?.start();
    }
    let Ok(leader) = cluster.leader() else { return Ok(()) };
    // Any operation may be refused, but a refusal must change nothing.
    let succeeds =
        |words: &[&str]| output(&mut bihactl_for(cluster, leader, words)).map(|ended| ended.status.success());
    match operation {
        Operation::Remove(id) if cluster.nodes().iter().any(|node| node.id == id) => {
            let is_removed = succeeds(&["remove", "--id", &id.to_string()])?;
            let is_listed = leader.status()?.iter().any(|member| member.id == id);
            ensure!(is_removed != is_listed, "the exit code of the removal is wrong");
            if is_removed {
                cluster.forget(id)?;
                cluster.clear_away(id)?;
            }
        }
        Operation::SwitchOver => {
            if let Some(target) = running_nodes(cluster).find(|node| node.id != leader.id) {
                succeeds(&["switchover", "--to", &target.id.to_string()])?;
            }
        }
        // Without a quorum no node can be added.
        _ if writes => {
            fs::write(magic_file(&cluster.directory), leader.biha_value("SELECT biha.get_magic_string()")?)?;
            cluster.add_node()?;
        }
        _ => {}
    }
    Ok(())
}

/// Does what the remedy says: it lowers the number of standbys, or starts the nodes that it names.
fn apply_remedy(cluster: &Cluster) -> Result<()> {
    let (node, remedy, command) = wait_remedy(cluster)?;
    let printed = format!("{remedy} {command}");
    eprintln!("    node {} advises: {printed}", node.id);
    if let Some((_, setting)) = printed.rsplit_once("bihactl settings set ") {
        return expect_exit(cluster, node, &["settings", "set", setting.trim()], 0).map(drop);
    }
    let (_, named) =
        printed.split_once("Start node ").with_context(|| format!("no usable remedy: {printed}"))?;
    let words = named.split([' ', ',']).filter(|word| !["", "and"].contains(word));
    words.map_while(|word| word.parse().ok()).try_for_each(|id| member(cluster, id)?.start_if_down())
}

fn play(cluster: &mut Cluster, sequence: Sequence) -> Result<()> {
    let mut level = "node";
    if let Shape::Sites = sequence.shape {
        level = "site";
        cluster
            .servers()
            .zip(["a", "a", "b", "b", "c"])
            .try_for_each(|(server, site)| server.set("biha.site", site))?;
        let placed = "SELECT bool_and(site IS NOT NULL) FROM biha.status_v";
        cluster.node(1).wait_biha_value("the sites of all members", placed, "t", LONG_ENOUGH)?;
    }
    cluster
        .settle()?
        .biha(&format!("SELECT biha.set_durability('{level}', '{}')", sequence.when_unavailable))?;
    cluster.settle()?;
    let oracle = Oracle::start(cluster, Load::default())?;

    let mut writes = true;
    for fault in sequence.faults {
        let (Fault::Killed(id) | Fault::Stopped(id)) = fault;
        writes = writes && forecast(cluster, id)?;
        match fault {
            Fault::Killed(_) => member(cluster, id)?.kill_all()?,
            Fault::Stopped(_) => member(cluster, id)?.stop(StopMode::Fast)?,
        }
        if writes {
            wait_commit(cluster).with_context(|| format!("writes were to continue after {fault:?}"))?;
        } else if running_nodes(cluster).next().is_some() {
            wait_remedy(cluster).with_context(|| format!("writes were to stop after {fault:?}"))?;
            ensure!(commit(cluster).is_err(), "writes continue after {fault:?}, against the forecast");
        }
    }
    operate(cluster, sequence.operation, writes)?;
    if writes {
        wait_commit(cluster).context("the operation has stopped commits")?;
    } else if running_nodes(cluster).next().is_some()
        && poll_servers("commits to resume", OUTAGE * 2, || commit(cluster)).is_err()
    {
        apply_remedy(cluster)?;
        wait_commit(cluster).context("the remedy has not ended the outage")?;
    }
    cluster.servers().try_for_each(Node::start_if_down)?;
    expect_no_loss(&judge(cluster, &oracle.stop()?)?)
}

#[test]
fn two_faults_and_an_operation() -> Result<()> {
    let first: u64 = variable("SEED", 1)?;
    for seed in first..first + variable("SEQUENCES", 20)? {
        let sequence = Sequence::of_seed(seed);
        eprintln!("SEED={seed}: {sequence:?}");
        run(test_name!(), sequence.shape.builder(), &fault_lines(), |cluster, _| play(cluster, sequence));
    }
    Ok(())
}
