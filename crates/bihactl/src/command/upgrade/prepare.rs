//! The steps before a host's vote. They leave the old database usable, and any failure leads to a rollback.

use std::io::stdin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use biha_core::{Mode, NodeId};
use biha_io::secret_text::SecretText;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::control_file::{Checkpoint, ControlFile};
use super::decision::may_accept;
use super::inventory::Inventory;
use super::journal::{Attempt, Journal, Plan};
use super::session::{Session, named};
use super::{archive, archive_trial, bundle, losses, pg_upgrade, preflight, proof, slots, tasks};
use crate::checks::Findings;
use crate::directory_state::upgrade::Stage;
use crate::pause_point::pause_point;
use crate::sql::server_error;
use crate::{hint, random, report, ui};

impl Session<'_> {
    /// Sleeps while the cluster still serves, and says for which hosts.
    fn await_hosts(&self, ids: &[NodeId], begin: Instant, said: &mut String) -> Result<()> {
        let text = named(ids);
        ensure!(
            begin.elapsed() < Duration::from_secs(self.args.wait.into()),
            "the command was not ready on {text} within {} s",
            self.args.wait
        );
        if *said != text {
            ui::say(&format!("waiting for the command on {text}; the cluster still accepts writes"));
            *said = text;
        }
        self.poll()
    }

    /// The leader waits until all hosts have passed their checks.
    pub fn propose(&mut self) -> Result<Stage> {
        let (begin, mut said) = (Instant::now(), String::new());
        let journals: Vec<Journal> = loop {
            let peers = self.peers.all();
            let is_ready = |journal: &Option<Journal>| {
                journal.as_ref().is_some_and(|journal| journal.stage == Stage::Checked)
            };
            let missing: Vec<NodeId> =
                peers.iter().filter(|(_, peer)| !is_ready(&peer.journal)).map(|(id, _)| *id).collect();
            if missing.is_empty() {
                break peers.into_values().filter_map(|peer| peer.journal).collect();
            }
            self.await_hosts(&missing, begin, &mut said)?;
        };
        let mut findings = Findings::default();
        let old =
            journals.iter().chain([&self.journal]).flat_map(|journal| journal.host.archive.clone()).collect();
        self.journal.plan = Some(Plan {
            attempt: Attempt(random::number()?),
            leader: self.host().id,
            held_back: self.args.hold_back.map(NodeId),
            keeps_service_mode: self.host().node_files()?.config.settings.service_mode,
            archive: archive::replacement(&mut findings, &old, self.args),
            accepted: self.args.accept.clone(),
        });
        findings.report()?;
        Ok(Stage::Joined)
    }

    /// A follower waits for the leader's plan.
    pub fn join(&mut self) -> Result<Stage> {
        let (begin, mut said) = (Instant::now(), String::new());
        let leader = self.host().node_files()?.config.version.leader;
        let proposes = |journal: &Journal| {
            let is_new =
                |plan: &Plan| plan.leader == journal.host.id && Some(plan.attempt) != self.journal.aborted;
            journal.stage == Stage::Joined && journal.plan.as_ref().is_some_and(is_new)
        };
        let proposal = loop {
            // No other host would propose.
            let has_become_leader = self.host().node_files()?.config.version.leader == self.host().id;
            ensure!(!has_become_leader, "this node has become the leader since the checks");
            match self.peers.all().into_values().filter_map(|peer| peer.journal).find(proposes) {
                Some(journal) => break journal,
                None => self.await_hosts(&[leader], begin, &mut said)?,
            }
        };
        self.journal.plan.clone_from(&proposal.plan);
        let versions = |journal: &Journal| {
            format!("PostgreSQL {} with biha {}", journal.host.new.version, journal.biha_version)
        };
        let (own, leaders) = (versions(&self.journal), versions(&proposal));
        ensure!(own == leaders, "this host would upgrade to {own}, but the leader to {leaders}");
        ensure!(self.journal.members == proposal.members, "the members have changed since the checks");
        let (plan, args) = (proposal.plan()?, self.args);
        let agrees = |name: &str, given: &Option<SecretText>| {
            given
                .as_ref()
                .is_none_or(|given| plan.archive.get(name).is_some_and(|planned| planned == given.expose()))
        };
        ensure!(
            args.hold_back.is_none_or(|id| plan.held_back == Some(NodeId(id)))
                && agrees("archive_command", &args.archive_command)
                && agrees("restore_command", &args.restore_command)
                && args.accept.iter().all(|name| plan.accepted.contains(name)),
            "--hold-back, --accept, --archive-command or --restore-command differs from the command on the leader's host"
        );
        if self.host().mode == Mode::Regular {
            let inventory = Inventory::of_old_server(self.host())?;
            let trial = archive_trial::run(self.host(), &plan.archive, &plan.accepted)?;
            self.journal.losses = [inventory.losses(self.host().id), trial].concat();
            self.journal.inventory = Some(inventory);
        }
        Ok(Stage::Joined)
    }

    /// Repeats the checks whose results may have changed, compares all nodes' inventories, and suspends elections.
    fn freeze(&mut self) -> Result<()> {
        let (host, begin) = (&self.host().clone(), Instant::now());
        while let Some(id) = self.lacking(|stage| stage == Stage::Joined).first() {
            self.expect_alive(*id, begin)?;
            self.poll()?;
        }
        host.checkpoint()?;
        slots::await_consumers(host, self.timeout(), || self.poll())?;
        let (mut findings, mut losses) = (Findings::default(), Vec::new());
        let (mut client, view) =
            preflight::check_cluster(&mut findings, &mut losses, host, self.journal.plan()?.held_back)?;
        preflight::check_obstacles(&mut findings, host, &mut host.superuser_session("biha_db")?)?;
        let inventory = Inventory::of_old_server(host)?;
        losses.extend(inventory.losses(host.id));
        for journal in self.peers.all().into_values().filter_map(|peer| peer.journal) {
            tasks::merge(&mut self.journal.tasks, journal.tasks);
            if let Some(other) = &journal.inventory {
                inventory.check_format(&mut findings, &named(&[host.id]), other, &named(&[journal.host.id]));
            }
            // A follower repeats what is replicated, and has copies of the leader's slots.
            for loss in journal.losses {
                if losses.iter().all(|known| known.name != loss.name) {
                    losses.push(loss);
                }
            }
        }
        let left = losses::judge(&mut findings, &losses, &self.journal.plan()?.accepted);
        // The last findings replace those of the first checks.
        let earlier = std::mem::replace(&mut self.journal.tasks, left);
        tasks::merge(&mut self.journal.tasks, earlier);
        findings.report()?;
        ensure!(
            view.leader().is_some_and(|leader| leader.node_id() == host.id),
            "this node is no longer the leader"
        );
        client.batch_execute("SELECT biha.service_mode(true)").map_err(|error| server_error(&error))?;
        pause_point(&host.pgdata, "upgrade_frozen");
        host.checkpoint()?;
        host.sync()?;
        self.take_last_inventory()?;
        pause_point(&host.pgdata, "upgrade_surveyed");
        self.poll()
    }

    /// Takes the inventory with which the staged server is compared. Clients may have added something since the leader has judged.
    fn take_last_inventory(&mut self) -> Result<()> {
        let inventory = Inventory::of_old_server(self.host())?;
        self.require_accepted(&inventory)?;
        self.journal.inventory = Some(inventory);
        self.journal.write()
    }

    fn require_accepted(&self, inventory: &Inventory) -> Result<()> {
        losses::require_accepted(&inventory.losses(self.host().id), &self.journal.plan()?.accepted)
    }

    /// A plan of version 0.5.0 has no inventory, and could not accept anything.
    fn check_last_slots(&self) -> Result<()> {
        match &self.journal.inventory {
            Some(inventory) => self.require_accepted(&inventory.other_slots(self.host())?),
            None => Ok(()),
        }
    }

    pub fn stop_leader(&mut self) -> Result<Stage> {
        if !self.host().is_locked() {
            self.freeze()?;
            self.journal.global_defaults = pg_upgrade::global_defaults(self.host())?;
            self.journal.write()?;
            ui::say("stopping the leader; writes pause from now on");
            self.paused_at = Some(Instant::now());
        }
        self.peers.serve()?;
        let host = self.host();
        host.lock_and_stop()?;
        pause_point(&host.pgdata, "upgrade_locked");
        // pg_upgrade starts the old server, and thereby advances the checkpoint.
        let checkpoint = ControlFile::read(&host.old, &host.pgdata)?.shutdown_checkpoint()?;
        ensure!(
            preflight::addresses(&host.node_files()?.config) == self.journal.members,
            "the members have changed since the checks"
        );
        ensure!(
            !archive::is_incomplete(host)?,
            "the old version's last WAL was not archived; see the server's log"
        );
        self.check_last_slots()?;
        self.journal.checkpoint = Some(checkpoint);
        Ok(Stage::Stopped)
    }

    pub fn upgrade_leader(&mut self) -> Result<Stage> {
        let host = self.host();
        if !self.is_fresh {
            host.lock_and_stop()?;
            host.discard_staged()?;
            host.initdb(&host.staged())?;
        }
        ui::say("running pg_upgrade");
        let begin = Instant::now();
        pg_upgrade::link(host, &self.journal.plan()?.accepted)?;
        report::set("pg_upgrade_seconds", begin.elapsed().as_secs_f64());
        if let Some(defaults) = &self.journal.global_defaults {
            pg_upgrade::restore_global_defaults(host, defaults)?;
        }
        pause_point(&host.pgdata, "upgrade_linked");
        let bundle = bundle::pack(host)?;
        host.keep_unlogged()?;
        host.sync()?;
        report::set("bundle_bytes", bundle.bytes);
        self.journal.bundle = Some(bundle);
        Ok(Stage::Bundled)
    }

    pub fn await_followers(&mut self) -> Result<Stage> {
        self.verify()?;
        let begin = Instant::now();
        while !may_accept(Stage::Bundled, &self.others()) {
            self.lacking(|stage| stage == Stage::Prepared)
                .into_iter()
                .try_for_each(|id| self.expect_alive(id, begin))?;
            self.poll()?;
        }
        Ok(Stage::Accepted)
    }

    /// Waits until the leader has reached a stage, and returns the leader's journal.
    fn await_leader(&self, wanted: Stage) -> Result<Journal> {
        let (plan, begin) = (self.journal.plan()?, Instant::now());
        loop {
            let leader = self.peers.get(plan.leader);
            match leader.stage_in(plan.attempt) {
                Some(stage) if (wanted..=Stage::Bundled).contains(&stage) => {
                    return leader.journal.context("the leader has no journal");
                }
                // While the leader's server runs, its checkpoint may take long, and nothing is lost by waiting.
                Some(Stage::Joined) if begin.elapsed().as_secs() < self.args.wait.into() => {
                    self.expect_alive(plan.leader, leader.server_seen.map_or(begin, |seen| seen.max(begin)))?;
                }
                _ => self.expect_alive(plan.leader, begin)?,
            }
            self.poll()?;
        }
    }

    /// Does the slow part of the shutdown while pg_upgrade runs on the leader.
    fn replay_to(&self, checkpoint: Checkpoint) -> Result<()> {
        let query = format!("SELECT pg_last_wal_replay_lsn() > '{}'", checkpoint.position.lsn);
        self.retry("the replay of the leader's last checkpoint", || {
            Ok(!self.host().is_running()?
                || self.host().member_login()?.connect()?.query_one(&query, &[])?.get(0))
        })?;
        if self.host().is_running()? { self.host().checkpoint() } else { Ok(()) }
    }

    pub fn prepare_follower(&mut self) -> Result<Stage> {
        let has_data = self.host().mode == Mode::Regular;
        let checkpoint =
            self.await_leader(Stage::Stopped)?.checkpoint.context("the leader has no checkpoint")?;
        ui::say("the leader has stopped, and runs pg_upgrade");
        if has_data && !self.host().is_locked() {
            self.replay_to(checkpoint)?;
            if self.host().is_running()? {
                self.take_last_inventory()?;
            }
        } else if !has_data && !self.is_fresh {
            self.host().remove_work()?;
            self.host().initdb(&self.host().staged())?;
            self.host().build_referee()?;
        }
        let leaders = self.await_leader(Stage::Bundled)?;
        let bundle = leaders.bundle.context("the leader has no bundle")?;
        // The tasks must outlast the leader's host.
        self.journal.tasks = leaders.tasks;
        self.peers.serve()?;
        let (host, leader) = (self.host(), self.journal.plan()?.leader);
        host.lock_and_stop()?;
        pause_point(&host.pgdata, "upgrade_locked");
        let copies = self.journal.inventory.as_ref().map(Inventory::slot_copies).unwrap_or_default();
        if has_data {
            ui::say("linking this node's files to the new catalogs");
            ControlFile::read(&host.old, &host.pgdata)?.expect_stopped_at(checkpoint)?;
            self.check_last_slots()?;
            host.discard_staged()?;
            host.create_directory(&host.staged().pgdata)?;
            let file = host.work(bundle::FILE);
            self.retry("the new catalogs", || {
                Ok(self.poll().is_err()
                    || self.peers.fetch_bundle(leader, bundle.bytes, &file).map(|()| true)?)
            })?;
            self.poll()?;
            bundle::unpack(host, &bundle)?;
            slots::keep_copies(host, &copies)?;
        }
        pause_point(&host.pgdata, "upgrade_linked");
        self.verify()?;
        if self.journal.plan()?.held_back == Some(host.id) {
            slots::drop_old_copies(&host.pgdata, &copies)?;
            slots::drop_old_copies(
                &host.pgdata,
                &Vec::from_iter(slots::copied(host)?.iter().map(String::as_str)),
            )?;
        }
        self.journal.bundle = Some(bundle);
        Ok(Stage::Prepared)
    }

    fn verify(&self) -> Result<()> {
        if self.args.confirm {
            self.confirm()?;
        }
        proof::verify_staged(&self.journal, self.leads)
    }

    fn confirm(&self) -> Result<()> {
        let private = self.host().start_staged()?;
        let login = private.login(self.host())?;
        for (directory, port) in &login.hosts {
            let psql = hint::client("psql", directory, *port).option("-U", &login.user);
            ui::say(&format!("the new version runs read-only: {psql}"));
        }
        ui::say("commit the upgrade? (yes/no)");
        while !matches!(poll(&mut [PollFd::new(&stdin(), PollFlags::IN)], Some(&Timespec::default())), Ok(1))
        {
            self.poll()?;
        }
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            bail!("the operator has not confirmed the upgrade");
        }
        private.stop()
    }
}
