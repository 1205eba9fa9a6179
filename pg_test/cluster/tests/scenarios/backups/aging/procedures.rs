//! What an operator does to a cluster over the years.

use std::fs;

use anyhow::{Context, Result};
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::provision;
use biha_cluster_tests::run::{both_streams, output, run};

use super::ledger::Rows;
use super::life::{Life, acceptances};
use super::repository::{Destination, set_available, typed};
use crate::common::{LONG_ENOUGH, expect_exit};
use crate::documentation::manual::recipe;
use crate::migrations::in_place_upgrade::commands::{
    Commands, allow_earlier_release, change_nodes, new_bindir,
};

const RESTART: &str = "bihactl restart -D /data/pg --rolling --if-pending";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Procedure {
    Backup,
    Failover,
    Switchover,
    ReplaceNode,
    Rotate,
    ChangeSetting,
    SaveSettings,
    ApplySettings,
    /// The archive is unavailable across a failover.
    ArchiveOutage,
    /// Creates a database, or drops it.
    Database,
    /// Prepares a transaction, or commits it.
    Prepare,
    /// Raises or lowers limits that standbys and restores must match.
    ChangeLimits,
    RestoreInPlace,
    /// A restore in place is taken back with the command that it has printed.
    RestoreAndUndo,
    /// All nodes are lost, and a new cluster begins at an earlier point.
    RestoreLostCluster,
    OffAndOn,
    MajorUpgrade,
}

impl Procedure {
    /// Whether the repository may fail at a random moment of the procedure.
    pub fn meets_outages(self) -> bool {
        !matches!(self, Procedure::ArchiveOutage | Procedure::MajorUpgrade)
    }
}

impl Life<'_> {
    pub fn perform(&mut self, procedure: Procedure) -> Result<()> {
        let leader = self.cluster.settle()?.clone();
        let followers = self.cluster.others(leader.id);
        let follower = followers[self.random.index(followers.len())].clone();
        match procedure {
            Procedure::Backup => self.back_up(),
            Procedure::Failover => self.fail_over(&leader),
            Procedure::Switchover => self.type_on(&leader, "bihactl switchover -D /data/pg"),
            Procedure::ReplaceNode => {
                self.type_on(&leader, &format!("bihactl remove -D /data/pg --id {}", follower.id))?;
                destroy(&follower)?;
                self.add(&follower)
            }
            Procedure::Rotate => {
                let secret = ["password", "certificates"][self.random.index(2)];
                self.type_on(&leader, &format!("bihactl rotate {secret} -D /data/pg"))
            }
            Procedure::ChangeSetting => {
                self.work_mem = format!("{}MB", self.random.between(5, 99));
                self.type_on(&leader, &format!("bihactl settings set -D /data/pg work_mem={}", self.work_mem))
            }
            Procedure::SaveSettings => {
                self.saved_work_mem = Some(self.work_mem.clone());
                self.type_on(&leader, "bihactl settings show -D /data/pg --all >cluster.conf")
            }
            Procedure::ApplySettings => {
                let Some(saved) = self.saved_work_mem.clone() else {
                    return self.perform(Procedure::SaveSettings);
                };
                self.work_mem = saved;
                self.type_on(&leader, "bihactl settings apply -D /data/pg -f cluster.conf")?;
                self.restart_for_settings()
            }
            Procedure::ArchiveOutage => self.fail_over_without_archive(&leader),
            Procedure::Database => self.inventory.create_or_drop_database(&leader),
            Procedure::Prepare => self.inventory.prepare_or_commit(&leader),
            Procedure::ChangeLimits => {
                let (connections, prepared) = (self.random.between(60, 200), self.random.between(1, 9));
                let limits = format!("max_connections={connections} max_prepared_transactions={prepared}");
                self.type_on(&leader, &format!("bihactl settings set -D /data/pg {limits}"))?;
                self.restart_for_settings()
            }
            Procedure::RestoreInPlace => self.restore_in_place(&leader, false),
            Procedure::RestoreAndUndo => self.restore_in_place(&leader, true),
            Procedure::RestoreLostCluster => self.restore_lost_cluster(&leader),
            Procedure::OffAndOn => {
                self.type_on(&leader, &(recipe("off").script() + " -D /data/pg --yes"))?;
                self.ledger.wait_write()?;
                self.type_on(&leader, "bihactl on -D /data/pg --yes")
            }
            Procedure::MajorUpgrade => {
                self.restart_for_settings()?;
                self.upgrade(&self.cluster.settle()?.clone())
            }
        }
    }

    fn type_on(&self, node: &Node, command: &str) -> Result<()> {
        run(&mut typed(self.cluster, node, command)).map(drop)
    }

    /// Follows docs/operate/maintenance.md: a lower limit needs a stop of all nodes.
    fn restart_for_settings(&mut self) -> Result<()> {
        self.type_on(self.cluster.settle()?, RESTART)?;
        let leader = self.cluster.settle()?.clone();
        if leader.value("SELECT count(*) FROM pg_settings WHERE pending_restart")? == "0" {
            return Ok(());
        }
        if self.inventory.has_prepared_transaction() {
            self.inventory.prepare_or_commit(&leader)?;
            self.cluster.wait_caught_up(LONG_ENOUGH)?;
        }
        let followers = self.cluster.others(leader.id);
        followers.iter().chain([&&leader]).try_for_each(|node| node.stop(StopMode::Fast))?;
        [&leader].iter().chain(&followers).try_for_each(|node| node.start())?;
        self.type_on(self.cluster.settle()?, RESTART)
    }

    fn add(&self, node: &Node) -> Result<()> {
        provision::write_magic(self.cluster)?;
        provision::add(self.cluster, node)
    }

    fn fail_over(&mut self, leader: &Node) -> Result<()> {
        let timeline = leader.timeline()?;
        self.ledger.wait_write()?;
        leader.kill_all()?;
        self.cluster.wait_leader_other_than(leader.id, LONG_ENOUGH)?;
        if !self.is_synchronous {
            self.ledger.pause().note_possible_loss(timeline);
        }
        self.ledger.wait_write()?;
        leader.start()
    }

    fn fail_over_without_archive(&mut self, leader: &Node) -> Result<()> {
        set_available(&self.repository.directory, false)?;
        for _ in 0..2 {
            self.ledger.wait_write()?;
            leader.query("SELECT pg_switch_wal()")?;
        }
        let failed_over = self.fail_over(leader);
        set_available(&self.repository.directory, true)?;
        failed_over
    }

    fn restore_in_place(&mut self, leader: &Node, is_undone: bool) -> Result<()> {
        let Some((point, usable)) = self.random_point() else { return self.back_up() };
        // An attempt that an outage has stopped may have ended a term too.
        let command = "bihactl restore --in-place -D /data/pg --yes";
        let said = self.restore(leader, command, Destination::Beside, &point, &usable)?;
        let discarded = self.note_restore(leader, &point.rows)?;
        self.inventory.needs_new_consumers = true;
        if !is_undone {
            (self.backups, self.inventory.objects) = (point.backups, point.objects);
            return Ok(());
        }
        self.end_outage()?;
        self.ledger.wait_write()?;
        self.cluster.settle()?;
        self.archive_all()?;
        let undo =
            said.lines().find_map(|line| line.split_once("To undo the restore: ")).context("no undo")?.1;
        let first = output(&mut typed(self.cluster, leader, &format!("{undo} --yes")))?;
        if !first.status.success() {
            let said = both_streams(&first);
            let accepted = acceptances(&said).with_context(|| format!("{undo}: {said}"))?;
            self.type_on(leader, &format!("{undo} --yes{accepted}"))?;
        }
        self.note_restore(leader, &discarded).map(drop)
    }

    /// Returns the rows that the restore has replaced.
    fn note_restore(&self, leader: &Node, rows: &Rows) -> Result<Rows> {
        let history =
            fs::read_to_string(leader.data.join(format!("pg_wal/{:08X}.history", leader.timeline()?)))?;
        let restored = biha_core::wal::history::last_restored(leader.timeline()?, &history).unwrap_or(0);
        Ok(self.ledger.pause().note_restore(restored, rows))
    }

    fn restore_lost_cluster(&mut self, leader: &Node) -> Result<()> {
        let Some((point, usable)) = self.random_point() else { return self.back_up() };
        self.despite_outage(|life| life.archive_all())?;
        let (timeline, nodes) = (leader.timeline()?, self.cluster.nodes().to_vec());
        // No follower may be left to take over.
        self.cluster
            .others(leader.id)
            .into_iter()
            .chain([leader])
            .chain(&self.referee)
            .try_for_each(destroy)?;
        let first = self.cluster.node(1).clone();
        let init = provision::bihactl(self.cluster, "init", &first);
        let options = init.get_args().map(|word| word.to_string_lossy()).skip_while(|word| word != "init");
        let command = format!(
            "bihactl {} -U postgres --start --log {}",
            Vec::from_iter(options).join(" "),
            first.log.display()
        );
        self.restore(&first, &command, Destination::NewHost, &point, &usable)?;
        self.ledger.pause().note_restore(timeline, &point.rows);
        (self.backups, self.work_mem) = (point.backups, point.work_mem);
        (self.inventory.objects, self.inventory.needs_new_consumers) = (point.objects, true);
        nodes.iter().filter(|node| node.id != first.id).try_for_each(|node| self.add(node))?;
        self.referee
            .iter()
            .try_for_each(|referee| provision::add_referee(self.cluster, referee, "referee_with_wal"))
    }

    /// No backup of the old version can be restored afterwards, and the saved settings name the old archive.
    fn upgrade(&mut self, leader: &Node) -> Result<()> {
        if self.inventory.has_prepared_transaction() {
            self.inventory.prepare_or_commit(leader)?;
        }
        self.inventory.remove_consumers(leader)?;
        allow_earlier_release(leader)?;
        self.archive_all()?;
        let [archive, restore] = self.repository.begin_generation()?;
        let mut commands = Commands::default();
        for node in self.cluster.servers() {
            let options = ["--archive-command", &archive, "--restore-command", &restore];
            commands.start(self.cluster, node, if node.id == leader.id { &options } else { &[] })?;
        }
        commands.expect(0, "runs PostgreSQL")?;
        change_nodes(self.cluster, |node| {
            node.bindir = new_bindir();
            Ok(())
        })?;
        self.referee.iter_mut().chain([&mut self.look]).for_each(|node| node.bindir = new_bindir());
        self.saved_work_mem = None;
        expect_exit(self.cluster, self.cluster.settle()?, &["status", "--wait"], 0)?;
        self.back_up()
    }
}

/// The socket's lock file is lost with the host. Otherwise it could name a process that has got the same ID.
fn destroy(node: &Node) -> Result<()> {
    node.kill_all()?;
    fs::remove_file(node.data.with_file_name(format!("sockets/.s.PGSQL.{}.lock", node.address.port)))?;
    // The directory of the volume stays, because it is a mount's source.
    for entry in fs::read_dir(node.data.with_extension("space")).into_iter().flatten() {
        fs::remove_dir_all(entry?.path())?;
    }
    Ok(fs::remove_dir_all(&node.data)?)
}
