//! The commands of docs/install/moving.md lose no row, and promote no server that lacks WAL.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use biha_cluster_tests::cluster::{Cluster, Replication};
use biha_cluster_tests::network::Network;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run as run_program};
use biha_cluster_tests::scenario::run;
use biha_cluster_tests::wait::wait_until;

use crate::backups::archive::Archive;
use crate::backups::point_in_time::{archive_all, archiving, back_up};
use crate::common::{LONG_ENOUGH, fault_lines, make_leader};
use crate::documentation::manual::{self, Recipe, recipe};

const ROWS: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t SELECT generate_series(1, 100)";

/// The old server, and the three new hosts.
struct Hosts {
    old: Node,
    new: Vec<Node>,
}

impl Hosts {
    /// The page's prompt `old` has the number 0.
    fn node(&self, id: u32) -> &Node {
        self.new.iter().find(|node| node.id == id).unwrap_or(&self.old)
    }

    fn shell(&self, cluster: &Cluster, id: u32, command: &str) -> Command {
        let options = |node: &Node| format!("-h {} -p {}", node.address.host, node.address.port);
        let hosts: Vec<_> = self.new.iter().map(|node| node.address.host.clone()).collect();
        let ports: Vec<_> = self.new.iter().map(|node| node.address.port.to_string()).collect();
        let command = command
            .replace("scp 'db1:/data/pg/pg_wal/0*'", &format!("cp {}/pg_wal/0*", self.node(1).data.display()))
            .replace("-h old", &options(&self.old))
            .replace("-h db1", &options(self.node(1)))
            .replace("host=db1,db2,db3", &format!("host={} port={}", hosts.join(","), ports.join(",")));
        let mut shell = manual::shell(cluster, self.node(id), &command);
        shell.env("PGUSER", "postgres");
        shell
    }

    /// Returns the output of the last command.
    fn type_recipe(&self, cluster: &Cluster, recipe: &Recipe) -> Result<String> {
        let mut said = String::new();
        for (id, command) in recipe.commands() {
            said = run_program(&mut self.shell(cluster, id, &command))?;
            // The hosts share a directory of sockets, so each needs its own port.
            if command.starts_with("pg_basebackup") {
                let node = self.node(id);
                node.append("postgresql.conf", &format!("port = {}\n", node.address.port))?;
            }
        }
        Ok(said.trim().to_owned())
    }
}

/// The old server has an unlogged table, and the settings of an earlier restore.
fn prepare_old_server(cluster: &Cluster, hosts: &Hosts) -> Result<()> {
    let listed = || {
        let commands = recipe("move-check").commands().into_iter();
        commands
            .map(|(id, command)| run_program(&mut hosts.shell(cluster, id, &command)))
            .collect::<Result<String>>()
    };
    hosts.old.query("CREATE UNLOGGED TABLE unlogged AS SELECT 7 AS n")?;
    hosts.old.query("ALTER SYSTEM SET recovery_target_time = '2020-01-01 00:00+00'")?;
    let found = listed()?;
    for expected in ["TABLE public.unlogged", "\\connect postgres", "|recovery_target_time"] {
        ensure!(found.contains(expected), "{expected} is not in: {found}");
    }
    hosts.old.query("ALTER TABLE unlogged SET LOGGED")?;
    hosts.old.query("ALTER SYSTEM RESET recovery_target_time")?;
    let found = listed()?;
    ensure!(found.trim().is_empty(), "{found}");
    Ok(())
}

/// Why the old server cannot be promoted at once on the way back.
#[derive(Clone, Copy)]
enum Obstacle {
    PausedReplay,
    MissingWal,
}

#[test]
fn a_server_without_biha_moves_to_a_cluster_and_back() {
    move_and_return(test_name!(), Obstacle::PausedReplay);
}

#[test]
fn the_way_back_copies_the_wal_that_the_old_server_lacks() {
    move_and_return(test_name!(), Obstacle::MissingWal);
}

fn move_and_return(name: &str, obstacle: Obstacle) {
    let builder = Cluster::builder().network(Network::Namespaces).nodes(0);
    run(name, builder, &fault_lines(), |cluster, _| {
        let new = vec![cluster.next_node()?, cluster.next_node()?, cluster.next_node()?];
        let hosts = Hosts { new, old: cluster.next_node()? };
        provision::plain_primary(cluster, &hosts.old)?;
        hosts.old.query("CREATE TABLE t AS SELECT generate_series(1, 100) n")?;
        prepare_old_server(cluster, &hosts)?;
        hosts.type_recipe(cluster, &recipe("move-follow"))?;

        let (first, promotion) = (hosts.node(1), recipe("move-promote"));
        let is_early = hosts.type_recipe(cluster, &promotion).is_err();
        ensure!(is_early && first.in_recovery()?, "db1 is promoted beside a primary");
        first.query("SELECT pg_wal_replay_pause()")?;
        first.wait_value("the pause", "SELECT pg_get_wal_replay_pause_state()", "paused", LONG_ENOUGH)?;
        hosts.old.query(INSERT)?;
        hosts.type_recipe(cluster, &recipe("move-demote"))?;
        ensure!(hosts.type_recipe(cluster, &promotion)?.is_empty(), "db1 is promoted before its replay");
        first.query("SELECT pg_wal_replay_resume()")?;
        wait_until("the promotion", LONG_ENOUGH, || {
            ensure!(hosts.type_recipe(cluster, &promotion)? == "t", "db1 lacks WAL");
            Ok(())
        })?;

        hosts.type_recipe(cluster, &recipe("move-convert"))?;
        hosts.type_recipe(cluster, &recipe("move-keep-old"))?;
        for node in &hosts.new {
            cluster.adopt(node.clone())?;
        }
        make_leader(cluster, 2)?.query(INSERT)?;
        hosts.old.wait_value("the rows of another leader", ROWS, "300", LONG_ENOUGH)?;
        make_leader(cluster, 1)?.query(INSERT)?;
        hosts.old.wait_value("the rows of db1", ROWS, "400", LONG_ENOUGH)?;

        match obstacle {
            Obstacle::PausedReplay => {
                hosts.old.query("SELECT pg_wal_replay_pause()")?;
                hosts.old.wait_value(
                    "the pause",
                    "SELECT pg_get_wal_replay_pause_state()",
                    "paused",
                    LONG_ENOUGH,
                )?;
            }
            Obstacle::MissingWal => {
                hosts.old.set("primary_conninfo", "")?;
                let receivers = "SELECT count(*) FROM pg_stat_wal_receiver";
                hosts.old.wait_value("the end of the stream", receivers, "0", LONG_ENOUGH)?;
            }
        }
        first.query(INSERT)?;
        let way_back = recipe("move-back");
        ensure!(
            hosts.type_recipe(cluster, &way_back)?.is_empty(),
            "the old server is promoted before its replay"
        );
        match obstacle {
            Obstacle::PausedReplay => drop(hosts.old.query("SELECT pg_wal_replay_resume()")?),
            Obstacle::MissingWal => drop(hosts.type_recipe(cluster, &recipe("move-copy-wal"))?),
        }
        let (id, promotion) = way_back.commands().pop().unwrap_or_default();
        let of_standby = format!("pg_controldata {} >other.txt && ", hosts.node(2).data.display());
        let wrong = of_standby + &promotion.replace("control.txt", "other.txt");
        ensure!(run_program(&mut hosts.shell(cluster, id, &wrong)).is_err(), "a restartpoint is accepted");
        wait_until("the promotion of the old server", LONG_ENOUGH, || {
            ensure!(run_program(&mut hosts.shell(cluster, id, &promotion))?.trim() == "t", "it lacks WAL");
            Ok(())
        })?;
        hosts.old.query(INSERT)?;
        ensure!(hosts.old.value(ROWS)? == "600", "the old server has {} rows", hosts.old.value(ROWS)?);
        ensure!(hosts.old.value("TABLE unlogged")? == "7", "the formerly unlogged table has lost its row");
        first.start()?;
        ensure!(first.in_recovery()?, "db1 starts as a second primary");
        cluster.builder.replication = Replication::Plain;
        first.stop(StopMode::Fast)?;
        for node in &hosts.new {
            cluster.forget(node.id)?;
        }
        cluster.adopt(hosts.old).map(drop)
    });
}

/// The commands of the manual of 0.7.0.
const ARCHIVE_STANDBY: &str = "set -e
    bihactl remove -D /data/standby --force && touch /data/standby/standby.signal
    echo \"restore_command = 'cp /archive/%f %p'\" >>/data/standby/postgresql.auto.conf
    pg_ctl -D /data/standby -l /data/standby.log start";
const ARCHIVE_TAKEOVER: &str = "set -e
    pg_ctl -D /data/standby stop
    bihactl init --from-backup 'cp -a --reflink=auto /data/standby/. %d' -D /data/pg --host far --start";

#[test]
fn a_standby_of_the_archive_follows_a_switchover_and_becomes_a_cluster() {
    let archive = Archive::make().expect("the archive's directory");
    run(test_name!(), archiving(&archive, Cluster::builder().nodes(2)), &fault_lines(), |cluster, _| {
        let far = cluster.next_node()?;
        let leader = cluster.settle()?;
        leader.query("CREATE TABLE t AS SELECT generate_series(1, 100) n")?;
        leader.biha("SELECT biha.set_heartbeat_max_lost(17)")?;
        let standby = Node { data: back_up(cluster, leader, "standby")?, ..far.clone() };
        standby.append("postgresql.auto.conf", &format!("port = {}\n", far.address.port))?;
        let type_recipe = |cluster: &Cluster, script: &str| {
            let script = script
                .replace("/data/standby", &standby.data.to_string_lossy())
                .replace("cp /archive/%f %p", &archive.restore_command())
                .replace(
                    "--host far",
                    &format!("--host {} -p {} -U postgres", far.address.host, far.address.port),
                );
            let result = output(&mut manual::shell(cluster, &far, &script))?;
            ensure!(result.status.success(), "{}", both_streams(&result));
            Ok(both_streams(&result))
        };
        type_recipe(cluster, ARCHIVE_STANDBY)?;

        let leader = make_leader(cluster, 2)?;
        leader.query(INSERT)?;
        archive_all(&archive, leader)?;
        standby.wait_value("the rows of the next leader", ROWS, "200", LONG_ENOUGH)?;
        let refusal = type_recipe(cluster, ARCHIVE_TAKEOVER).err().context("two clusters accept writes")?;
        ensure!(refusal.to_string().contains("the cluster is not lost"), "{refusal}");
        std::fs::remove_dir_all(&far.data)?;
        standby.start()?;
        standby.query("SELECT pg_wal_replay_pause()")?;
        leader.query(INSERT)?;
        archive_all(&archive, leader)?;
        for id in [1, 2] {
            cluster.forget(id)?.stop(StopMode::Immediate)?;
        }
        type_recipe(cluster, ARCHIVE_TAKEOVER)?;
        let timeout = far.value("SHOW biha.heartbeat_max_lost")?;
        ensure!(timeout == "17", "the new cluster has not the lost cluster's settings: {timeout}");
        far.query(INSERT)?;
        ensure!(far.value(ROWS)? == "400", "the new cluster has {} rows", far.value(ROWS)?);
        cluster.adopt(far).map(drop)
    });
}
