//! Hosts lose their power at each step of an upgrade, and with it everything that they have not synced. The repeated commands end with one
//! version on all nodes, and without a lost row.
//!
//! The data directory, the WAL and a tablespace are on separate disks, because a sync on ext4 also commits all other changes of names.

use std::fs;

use anyhow::{Context, Result, anyhow, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::need::{Need, require};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::oracle::Oracle;
use biha_cluster_tests::pause_point::PausePoint;
use biha_cluster_tests::run::{make_directory, pg_major};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::{judges_times, wait_until};
use rustix::process::Signal;

use super::commands::{Commands, UPGRADE_TIMEOUT, change_nodes, expect_version, new_bindir, prove_upgraded};
use super::{start_clients, synchronous};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader, shell};

const ALL: [u32; 3] = [1, 2, 3];
/// No host gives up while another one restarts.
const PATIENT: [&str; 2] = ["--timeout", "300"];

/// The pause point of each node's command. Node 1 leads. A command without a point waits for those that have one, so a list of moments is
/// passed in its order.
type Moment = [Option<&'static str>; 3];

const fn leader(step: &'static str) -> Moment {
    [Some(step), None, None]
}

const fn followers(step: &'static str) -> Moment {
    [None, Some(step), Some(step)]
}

const fn all(step: &'static str) -> Moment {
    [Some(step); 3]
}

const TO_THE_NEW_VERSION: [Moment; 19] = [
    all("joined"),
    leader("frozen"),
    leader("surveyed"),
    leader("locked"),
    leader("stopped"),
    leader("linked"),
    leader("bundled"),
    followers("locked"),
    followers("linked"),
    followers("prepared"),
    leader("accepted"),
    followers("accepted"),
    all("committed"),
    all("clearing"),
    all("cleared"),
    all("filling"),
    all("installed"),
    all("started"),
    all("done"),
];
const TO_THE_OLD_VERSION: [Moment; 3] =
    [[Some("aborted"), Some("renounced"), Some("renounced")], followers("aborted"), all("rolled_back")];

/// The steps at which the old version still accepts writes.
const SERVING: [&str; 4] = ["checked", "joined", "frozen", "surveyed"];
/// The other steps at which a server may start.
const DECIDED: [&str; 3] = ["started", "done", "rolled_back"];

/// Which hosts lose their power at a moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outage {
    AllHosts,
    /// A follower and then the leader, if their commands have a pause point.
    OneHost,
}

/// The hosts with their commands.
struct Hosts<'a> {
    cluster: &'a Cluster,
    oracle: &'a Oracle,
    options: Vec<&'a str>,
    commands: Commands,
    /// The commands that wait at a pause point, by node.
    stopped: Vec<(u32, PausePoint)>,
    /// The hosts on which a command is to be typed.
    idle: Vec<u32>,
}

impl<'a> Hosts<'a> {
    fn new(cluster: &'a Cluster, oracle: &'a Oracle, options: &[&'a str]) -> Result<Hosts<'a>> {
        make_leader(cluster, 1)?;
        let options = [&PATIENT, options].concat();
        Ok(Hosts {
            cluster,
            oracle,
            options,
            commands: Commands::default(),
            stopped: Vec::new(),
            idle: ALL.into(),
        })
    }

    /// Repeats the commands that a power failure has ended, and lets the others continue.
    fn resume(&mut self) -> Result<()> {
        for id in self.idle.drain(..) {
            self.commands.start(self.cluster, self.cluster.node(id), &self.options)?;
        }
        self.stopped.drain(..).try_for_each(|(_, point)| point.release())
    }

    fn wait(&mut self, what: &str, holds: impl Fn() -> bool) -> Result<()> {
        wait_until(what, UPGRADE_TIMEOUT, || match self.commands.failure() {
            Some(outputs) => Ok(Err(anyhow!("a command has failed before {what}:\n{outputs}"))),
            None => holds().then_some(Ok(())).ok_or("not yet"),
        })?
    }

    fn advance_to(&mut self, moment: Moment) -> Result<()> {
        let mut points = Vec::new();
        for (id, step) in ALL.into_iter().zip(moment) {
            let Some(step) = step else { continue };
            points.push((id, PausePoint::arm_thread(self.cluster.node(id), &format!("upgrade_{step}"))?));
        }
        self.resume()?;
        self.wait(&format!("the steps {moment:?}"), || points.iter().all(|(_, point)| point.is_reached()))?;
        self.stopped = points;
        Ok(())
    }

    fn cut_power(&mut self, ids: &[u32]) -> Result<()> {
        ids.iter().try_for_each(|id| self.commands.kill(*id))?;
        self.stopped.retain(|(id, _)| !ids.contains(id));
        self.idle.extend(ids);
        self.cluster.cut_power(ids)
    }

    /// Cuts the power at this moment, and restarts the hosts.
    fn restart(&mut self, ids: &[u32], moment: Moment) -> Result<()> {
        self.cut_power(ids)?;
        for (id, step) in ALL.into_iter().zip(moment).filter(|(id, _)| ids.contains(id)) {
            let may_start = step.is_none_or(|step| SERVING.contains(&step) || DECIDED.contains(&step));
            ensure!(may_start || is_locked(self.cluster.node(id)), "node {id} has lost its lock");
        }
        boot(self.cluster, ids)
    }

    /// Cuts the power at each of these moments.
    fn pass(&mut self, moments: &[Moment], outage: Outage) -> Result<()> {
        moments.iter().try_for_each(|moment| {
            self.advance_to(*moment)?;
            self.strike(*moment, outage).with_context(|| format!("after a power failure at {moment:?}"))
        })
    }

    fn strike(&mut self, moment: Moment, outage: Outage) -> Result<()> {
        match outage {
            Outage::AllHosts => {
                // A file whose name is on the disk without its contents is worse than a missing file.
                ALL.iter().try_for_each(|id| self.cluster.disk(*id)?.commit_metadata())?;
                self.restart(&ALL, moment)?;
            }
            Outage::OneHost => {
                for (id, _) in [(2, moment[1]), (1, moment[0])].into_iter().filter(|(_, step)| step.is_some())
                {
                    self.restart(&[id], moment)?;
                }
            }
        }
        if moment[0].is_some_and(|step| SERVING.contains(&step)) {
            // Another leader would end the upgrade before its later steps.
            make_leader(self.cluster, 1)?;
            self.oracle.wait_acks(2, LONG_ENOUGH)?;
        }
        Ok(())
    }

    /// Waits until all commands have exited with this status and have printed `text`.
    fn finish(mut self, code: i32, text: &str) -> Result<()> {
        self.resume()?;
        self.commands.expect(code, text).map(drop)
    }
}

fn is_locked(node: &Node) -> bool {
    node.data.join("pg_biha/upgrade.lock").exists()
}

/// The version of the data directory; `None` while it has none.
fn version(node: &Node) -> Option<u32> {
    fs::read_to_string(node.data.join("PG_VERSION")).ok()?.trim().parse().ok()
}

/// Starts the servers as a service manager would, with the programs that fit their data. At most one version may run afterwards.
fn boot(cluster: &Cluster, ids: &[u32]) -> Result<()> {
    let (old, mut starting) = (pg_major()?, Vec::new());
    for node in ids.iter().map(|id| cluster.node(*id)) {
        PausePoint::clear(node)?;
        let bindir = if version(node) == Some(old) { node.bindir.clone() } else { new_bindir() };
        let node = Node { bindir, ..node.clone() };
        if is_locked(&node) {
            ensure!(node.start().is_err(), "node {} has started despite its lock", node.id);
        } else {
            // A former leader's recovery waits for the other nodes.
            node.start_unawaited()?;
            starting.push(node);
        }
    }
    starting.iter().try_for_each(|node| node.wait_answers(LONG_ENOUGH))?;
    let running = cluster.nodes().iter().filter(|node| node.postmaster().is_some());
    let versions = Vec::from_iter(running.map(version));
    ensure!(versions.windows(2).all(|pair| pair[0] == pair[1]), "the versions {versions:?} run together");
    Ok(())
}

/// Puts the WAL and a table on further disks, and starts the clients. That table gets no writes, so no checkpoint syncs its disk.
fn set_up(cluster: &mut Cluster) -> Result<Oracle> {
    let place = cluster.directory.join("space");
    make_directory(&place)?;
    for id in ALL {
        cluster.add_volume(id, "space")?;
        cluster.add_volume(id, "wal")?;
    }
    change_nodes(cluster, |node| {
        let [space, wal] = ["space", "wal"].map(|name| place.with_file_name(format!("{name}{}", node.id)));
        node.stop(StopMode::Fast)?;
        make_directory(&space.join("files"))?;
        node.runner.covers.push((space.join("files"), place.clone()));
        let (space, wal) = (space.display(), wal.display());
        shell(node, &format!("mv pg_wal '{wal}'; ln -s '{wal}/pg_wal' .; sync -f . '{wal}' '{space}'"))
            .map(drop)
    })?;
    cluster.nodes().iter().try_for_each(Node::start)?;
    let leader = cluster.settle()?;
    leader.query(&format!("CREATE TABLESPACE space LOCATION '{}'", place.display()))?;
    leader.query("CREATE TABLE far TABLESPACE space AS SELECT generate_series(1, 1000) AS n; CHECKPOINT")?;
    start_clients(cluster)
}

/// Cuts the power of all hosts after the commands have reported their result, which must then hold on all nodes.
fn expect_lasting(cluster: &Cluster, oracle: &Oracle, is_new: bool) -> Result<()> {
    cluster.cut_power(&ALL)?;
    boot(cluster, &ALL)?;
    expect_version(cluster, is_new)?;
    for id in ALL {
        let versions = fs::read_dir(cluster.directory.join(format!("space{id}/files")))?.count();
        ensure!(versions == 1, "the tablespace of node {id} has the files of {versions} versions");
        ensure!(cluster.node(id).value("SELECT sum(n) FROM far")? == "500500", "node {id} has lost rows");
    }
    oracle.wait_acks(2, LONG_ENOUGH)
}

/// The operator gives up after a power failure, when all hosts have their new databases.
fn give_up(cluster: &Cluster, oracle: &Oracle, outage: Outage) -> Result<()> {
    let mut hosts = Hosts::new(cluster, oracle, &[])?;
    hosts.pass(&[followers("prepared")], Outage::AllHosts)?;
    hosts.options.push("--rollback");
    hosts.pass(&TO_THE_OLD_VERSION, outage)?;
    hosts.finish(0, "PostgreSQL")?;
    expect_lasting(cluster, oracle, false)
}

fn upgrade(cluster: &mut Cluster, oracle: Oracle, first: &[Moment], outage: Outage) -> Result<()> {
    let mut hosts = Hosts::new(cluster, &oracle, &[])?;
    hosts.pass(&[first, &TO_THE_NEW_VERSION].concat(), outage)?;
    hosts.finish(0, "PostgreSQL")?;
    expect_lasting(cluster, &oracle, true)?;
    prove_upgraded(cluster, oracle)
}

/// pg_upgrade has started the old server, and later refuses a database that was not shut down cleanly.
fn interrupt_pg_upgrade(cluster: &Cluster, oracle: &Oracle, ids: &[u32]) -> Result<()> {
    let (mut hosts, node) = (Hosts::new(cluster, oracle, &[])?, cluster.node(1));
    hosts.advance_to(leader("stopped"))?;
    hosts.resume()?;
    let is_ready = || {
        fs::read_to_string(node.data.join("postmaster.pid"))
            .is_ok_and(|text| text.trim_end().ends_with("ready"))
    };
    hosts.wait("pg_upgrade's start of the old server", is_ready)?;
    node.signal(Signal::STOP)?;
    hosts.restart(ids, leader("stopped"))?;
    hosts.finish(1, "is rolled back")?;
    expect_lasting(cluster, oracle, false)
}

/// The leader's host is away for so long that the others elect a leader.
fn lose_the_leader(cluster: &Cluster, oracle: &Oracle, step: &'static str, cause: &str) -> Result<()> {
    let mut hosts = Hosts::new(cluster, oracle, &[])?;
    hosts.advance_to(all(step))?;
    hosts.cut_power(&[1])?;
    cluster.wait_leader_other_than(1, LONG_ENOUGH)?;
    boot(cluster, &[1])?;
    cluster.settle()?;
    hosts.resume()?;
    let said =
        wait_until("a command to fail", LONG_ENOUGH, || hosts.commands.failure().ok_or("all still run"))?;
    ensure!(said.contains(cause), "{said}");
    // Without a plan the other commands keep waiting until the failed one is repeated.
    if step != "checked" {
        hosts.finish(1, cause)?;
    }
    cluster.settle().map(drop)
}

fn hold_back(cluster: &mut Cluster, oracle: Oracle) -> Result<()> {
    let mut hosts = Hosts::new(cluster, &oracle, &["--hold-back", "3"])?;
    hosts.pass(&[[Some("committed"), Some("committed"), Some("held_back")]], Outage::AllHosts)?;
    hosts.finish(0, "PostgreSQL")?;
    oracle.wait_acks(2, LONG_ENOUGH)?;
    cluster.cut_power(&ALL)?;
    boot(cluster, &ALL)?;
    oracle.wait_acks(2, LONG_ENOUGH)?;
    let options = [PATIENT.as_slice(), &["--finish"]].concat();
    let (commands, stopped) = (Commands::default(), Vec::new());
    let mut hosts = Hosts { cluster, oracle: &oracle, options, commands, stopped, idle: vec![3] };
    for step in ["committed", "clearing", "cleared", "filling", "installed", "started"] {
        let moment = [None, None, Some(step)];
        hosts.advance_to(moment)?;
        hosts.restart(&[3], moment)?;
    }
    hosts.finish(0, "runs PostgreSQL")?;
    expect_lasting(cluster, &oracle, true)?;
    prove_upgraded(cluster, oracle)
}

/// With `BIHA_LONG=1`, two further clusters also lose single hosts, roll back, and hold a node back.
#[test]
fn an_upgrade_survives_a_power_failure_at_every_step() {
    require(Need::LaterPostgres);
    require(Need::Mounts);
    let (name, builder) = (test_name!(), synchronous().disks());
    run(name, builder.clone(), &fault_lines(), |cluster, _| {
        let oracle = set_up(cluster)?;
        upgrade(cluster, oracle, &[], Outage::AllHosts)
    });
    if !judges_times() {
        return;
    }
    run(name, builder.clone(), &fault_lines(), |cluster, _| {
        let oracle = set_up(cluster)?;
        give_up(cluster, &oracle, Outage::OneHost)?;
        interrupt_pg_upgrade(cluster, &oracle, &[1])?;
        upgrade(cluster, oracle, &[all("checked")], Outage::OneHost)
    });
    run(name, builder, &fault_lines(), |cluster, _| {
        let oracle = set_up(cluster)?;
        give_up(cluster, &oracle, Outage::AllHosts)?;
        interrupt_pg_upgrade(cluster, &oracle, &ALL)?;
        lose_the_leader(cluster, &oracle, "checked", "has become the leader")?;
        lose_the_leader(cluster, &oracle, "joined", "no longer the leader")?;
        Hosts::new(cluster, &oracle, &[])?.pass(&[all("checked")], Outage::AllHosts)?;
        hold_back(cluster, oracle)
    });
}
