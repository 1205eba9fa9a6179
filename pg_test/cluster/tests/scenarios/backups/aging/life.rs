//! The cluster with its model, and the checks that follow each procedure.

use std::collections::BTreeSet;
use std::fs;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use biha_cluster_tests::cluster::Cluster;
use biha_cluster_tests::node::{Node, StopMode};
use biha_cluster_tests::random::Random;
use biha_cluster_tests::run::{both_streams, output, run};
use biha_cluster_tests::wait::wait_until;

use super::inventory::{self, Inventory, LOSSES, OBJECTS, TIME_ZONE};
use super::ledger::{Ledger, Rows, rows_of};
use super::procedures::Procedure;
use super::repository::{Destination, Repository, Tool, set_available, typed};
use crate::common::{LONG_ENOUGH, expect_exit, make_leader};
use crate::documentation::manual::recipe;
use crate::migrations::in_place_upgrade::commands::change_nodes;

/// A point in time to which the cluster can return.
#[derive(Clone)]
pub struct Point {
    /// The time in the cluster's time zone, with its offset.
    pub time: String,
    pub objects: String,
    pub rows: Rows,
    pub work_mem: String,
    /// The backups that lie in the history of this point.
    pub backups: BTreeSet<String>,
}

pub struct Life<'a> {
    pub cluster: &'a mut Cluster,
    pub repository: Repository,
    pub ledger: Ledger,
    pub inventory: Inventory,
    pub referee: Option<Node>,
    pub random: Random,
    pub is_synchronous: bool,
    /// The host of the restores that only check a point.
    pub look: Node,
    pub points: Vec<Point>,
    /// The backups that lie in the cluster's present history.
    pub backups: BTreeSet<String>,
    /// The cluster parameter that the operator changes, and its value in the saved file.
    pub work_mem: String,
    pub saved_work_mem: Option<String>,
    /// The thread that makes the repository fail.
    outage: Option<JoinHandle<Result<()>>>,
    pub restored_points: u32,
    pub refused_backups: u32,
    pub repetitions: u32,
}

impl<'a> Life<'a> {
    pub fn begin(cluster: &'a mut Cluster, tool: Tool, seed: u64) -> Result<Life<'a>> {
        let (look, publisher) = (cluster.next_node()?, cluster.next_node()?);
        change_nodes(cluster, |node| {
            inventory::mount_tablespace(node)?;
            node.stop(StopMode::Fast)
        })?;
        cluster.nodes().iter().try_for_each(Node::start)?;
        // The set-up of the repository restarts the nodes.
        let parameters =
            format!("bihactl settings set -D /data/pg timezone={TIME_ZONE} max_prepared_transactions=2");
        run(&mut typed(cluster, cluster.settle()?, &parameters))?;
        let is_synchronous = !seed.is_multiple_of(3);
        let level = if is_synchronous { "node" } else { "async" };
        cluster.settle()?.biha(&format!("SELECT biha.set_durability('{level}')"))?;
        let repository = Repository::set_up(cluster, tool)?;
        let inventory = Inventory::create(cluster, publisher)?;
        let referee = cluster.servers().nth(cluster.nodes().len()).cloned();
        let leader = cluster.settle()?;
        let (ledger, work_mem) =
            (Ledger::start(leader, cluster.addresses())?, leader.value("SHOW work_mem")?);
        let mut life = Life {
            cluster,
            repository,
            ledger,
            inventory,
            referee,
            random: Random::new(!seed),
            is_synchronous,
            look,
            points: Vec::new(),
            backups: BTreeSet::new(),
            work_mem,
            saved_work_mem: None,
            outage: None,
            restored_points: 0,
            refused_backups: 0,
            repetitions: 0,
        };
        life.back_up()?;
        life.compare()?;
        Ok(life)
    }

    pub fn step(&mut self, procedure: Procedure) -> Result<()> {
        let (delay, length) = (self.random.below(3000), self.random.between(200, 3000));
        if self.random.below(4) == 0 && procedure.meets_outages() {
            eprintln!("  the repository fails after {delay} ms, for {length} ms");
            let directory = self.repository.directory.clone();
            self.outage = Some(thread::spawn(move || {
                // These pauses are the fault.
                thread::sleep(Duration::from_millis(delay));
                set_available(&directory, false)?;
                thread::sleep(Duration::from_millis(length));
                set_available(&directory, true)
            }));
        }
        let performed = self.perform(procedure);
        self.end_outage()?;
        performed?;
        self.repository.expire()?;
        self.compare().context("the comparison with the model")?;
        self.check_random_point().context("the restore of a retained point")?;
        self.satisfy_doctor().context("the doctor")
    }

    /// Returns whether there was an outage.
    pub fn end_outage(&mut self) -> Result<bool> {
        let Some(thread) = self.outage.take() else { return Ok(false) };
        thread.join().ok().context("the outage has panicked")?.map(|()| true)
    }

    /// Repeats an action once if the repository has failed meanwhile.
    pub fn despite_outage<T>(&mut self, action: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        match action(self) {
            Err(_) if self.end_outage()? => {
                self.repetitions += 1;
                self.archive_all().ok();
                action(self)
            }
            result => result,
        }
    }

    /// Also wakes an archiver that pauses after a failure.
    pub fn archive_all(&self) -> Result<()> {
        let leader = self.cluster.leader()?;
        leader.query("SELECT pg_current_xact_id()")?;
        let last = leader.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        let waiting = format!(
            "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name !~ 'done$' AND left(name, 24) <= '{last}'"
        );
        leader.wait_value("the archiver", &waiting, "0", LONG_ENOUGH)
    }

    pub fn back_up(&mut self) -> Result<()> {
        let name = self.despite_outage(|life| {
            let leader = life.cluster.settle()?;
            life.repository.back_up(life.cluster, leader)
        })?;
        self.backups.insert(name);
        Ok(())
    }

    /// Compares every node with the model, and notes the present as a point.
    fn compare(&mut self) -> Result<()> {
        self.ledger.wait_write()?;
        self.inventory.check(self.cluster, self.cluster.settle()?)?;
        let mut model = self.ledger.pause();
        let leader = self.cluster.settle()?;
        let rows = rows_of(leader)?;
        model.compare(&rows)?;
        for node in self.cluster.nodes() {
            ensure!(rows_of(node)? == rows, "node {} has other rows than the leader", node.id);
            node.wait_value("the cluster parameter", "SHOW work_mem", &self.work_mem, LONG_ENOUGH)?;
        }
        let level = leader.value("SHOW biha.durability")?;
        ensure!((level == "node") == self.is_synchronous, "the durability is {level}");
        let time = leader.value("SELECT clock_timestamp()")?;
        self.points.push(Point {
            time,
            objects: self.inventory.objects.clone(),
            rows,
            work_mem: self.work_mem.clone(),
            backups: self.backups.clone(),
        });
        Ok(())
    }

    /// A point for which a backup is retained, and the newest such backup.
    pub fn random_point(&mut self) -> Option<(Point, String)> {
        let usable = |point: &Point| {
            self.repository.backups.iter().rfind(|name| point.backups.contains(*name)).cloned()
        };
        let mut retained =
            Vec::from_iter(self.points.iter().filter_map(|point| Some((point.clone(), usable(point)?))));
        let number = self.random.draw();
        (!retained.is_empty()).then(|| retained.swap_remove((number % retained.len() as u64) as usize))
    }

    /// Runs a command that restores a point, first with the backup that the manual's command chooses. Follows the hints of a refusal, and
    /// returns the output.
    pub fn restore(
        &mut self,
        node: &Node,
        command: &str,
        destination: Destination,
        point: &Point,
        usable: &String,
    ) -> Result<String> {
        eprintln!("  {} to {}", command.split(" -D").next().unwrap_or_default(), point.time);
        let (mut named, mut accepted) = (None, String::new());
        for _ in 0..8 {
            let from_backup = self.repository.command(named, destination)?;
            // A backup tool that gets the time would read it in its own zone.
            let time =
                if from_backup.contains("%t") { &point.time } else { point.time.trim_end_matches("+05:45") };
            let script = format!("{command} --from-backup '{from_backup}' --target-time '{time}'{accepted}");
            let ended = output(&mut typed(self.cluster, node, &script))?;
            let said = both_streams(&ended);
            if ended.status.success() {
                return Ok(said);
            } else if self.end_outage()? {
                self.repetitions += 1;
                self.archive_all().ok();
            } else if let Some((_, statement)) =
                said.lines().find_map(|line| line.split_once("is archived: "))
            {
                run(&mut typed(self.cluster, self.cluster.leader()?, statement))?;
                self.archive_all()?;
            } else if let Some((_, removal)) =
                said.lines().find_map(|line| line.split_once("run this and repeat the command: "))
            {
                run(&mut typed(self.cluster, node, removal))?;
            } else if let Some(more) = acceptances(&said).filter(|more| !accepted.contains(more)) {
                accepted += &more;
            } else if named.is_none() && is_wrong_backup(&said) {
                self.refused_backups += 1;
                named = Some(usable);
            } else {
                bail!("{script}: {said}");
            }
        }
        bail!("the hints do not lead to a restore")
    }

    fn check_random_point(&mut self) -> Result<()> {
        let Some((point, usable)) = self.random_point() else { return Ok(()) };
        let look = self.look.clone();
        // Without its configuration the server uses the machine's directory for sockets, which other tests share.
        let command =
            format!("bihactl restore -D /data/pg -U postgres -p {}", 10_000 + std::process::id() % 10_000);
        let said = self.restore(&look, &command, Destination::Beside, &point, &usable)?;
        let psql = said.lines().find_map(|line| line.split_once("To connect: ")).context("no psql")?.1;
        let query = |database: &str, sql: &str| {
            run(&mut typed(self.cluster, &look, &format!("{psql} -XAt -d {database} -c '{sql}'")))
        };
        let [rows, work_mem, objects, scratch] =
            ["SELECT id FROM ledger", "SHOW work_mem", OBJECTS, "INSERT INTO scratch DEFAULT VALUES"]
                .map(|sql| query("postgres", sql));
        let marks = point.objects.contains("extra").then(|| query("extra", "SELECT n FROM marks"));
        look.stop(StopMode::Immediate)?;
        marks.transpose().and(scratch)?;
        let (work_mem, objects) = (work_mem?.trim().to_owned(), objects?.trim().to_owned());
        ensure!(objects == point.objects, "the objects are {objects} instead of {}", point.objects);
        let rows = rows?.lines().map(str::parse).collect::<Result<Rows, _>>()?;
        let differences = Vec::from_iter(rows.symmetric_difference(&point.rows));
        ensure!(differences.is_empty(), "these rows differ at {}: {differences:?}", point.time);
        ensure!(
            work_mem == point.work_mem,
            "work_mem is {work_mem} instead of {} at {}",
            point.work_mem,
            point.time
        );
        self.restored_points += 1;
        Ok([look.data.with_extension("space"), look.data].iter().try_for_each(fs::remove_dir_all)?)
    }

    /// Applies the remedies of the problems that the procedures may cause. Any other problem must end by itself.
    fn satisfy_doctor(&mut self) -> Result<()> {
        let mut has_backed_up = false;
        wait_until("doctor to pass", LONG_ENOUGH, || {
            let leader = self.cluster.leader()?.clone();
            let ended = output(&mut typed(self.cluster, &leader, "bihactl doctor -D /data/pg"))?;
            // The test advances its slot without a connection.
            let codes: Vec<String> = leader
                .biha("SELECT code FROM biha.problems() WHERE code <> 'slot_unused'")?
                .into_iter()
                .flatten()
                .flatten()
                .collect();
            let has = |wanted: &[&str]| codes.iter().any(|code| wanted.contains(&code.as_str()));
            if has(&["backup_needed", "upgrade_task"]) && !std::mem::replace(&mut has_backed_up, true) {
                self.back_up()?;
                self.repository.expire()?;
            } else if has(&["lost_commits"])
                && !self.is_synchronous
                && !has(&["archive_gap", "backup_needed"])
            {
                expect_exit(self.cluster, &leader, &["acknowledge"], 0)?;
            } else if has(&["archive_failing"]) {
                self.archive_all()?;
            }
            ensure!(ended.status.success() && codes.is_empty(), "{codes:?}: {}", both_streams(&ended));
            Ok(())
        })
    }

    /// Compares the nodes' pages, and removes biha as the manual says.
    pub fn leave(self) -> Result<()> {
        let leader = make_leader(self.cluster, 1)?;
        expect_exit(self.cluster, self.cluster.settle()?, &["verify"], 0)?;
        for (id, command) in recipe("remove-cluster").commands() {
            let host = self.cluster.servers().find(|server| server.id == id).context("no such host")?;
            run(&mut typed(self.cluster, host, &command)).context(command)?;
        }
        self.ledger.wait_write()?;
        let mut model = self.ledger.pause();
        model.compare(&rows_of(leader)?)?;
        ensure!(leader.value("SHOW work_mem")? == self.work_mem, "the server has lost the cluster parameter");
        self.archive_all_without_biha(leader)?;
        self.inventory.publisher.stop(StopMode::Fast)
    }

    fn archive_all_without_biha(&self, server: &Node) -> Result<()> {
        let last = server.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        server.wait_value(
            "the archiver",
            &format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver"),
            "t",
            LONG_ENOUGH,
        )
    }
}

/// The options that a refusal asks for, as far as the operator expects those losses.
pub fn acceptances(said: &str) -> Option<String> {
    let options = LOSSES.map(|loss| format!(" --accept {loss}"));
    Some(String::from_iter(options.into_iter().filter(|option| said.contains(option.trim()))))
        .filter(|text| !text.is_empty())
}

/// bihactl asks for another backup, or pgBackRest has none that ends a whole second before the target.
fn is_wrong_backup(said: &str) -> bool {
    ["Name an older backup", "Name a backup that", "unable to find backup set"]
        .iter()
        .any(|text| said.contains(text))
}
