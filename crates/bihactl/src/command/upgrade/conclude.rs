//! The steps after the decision: the start of the new version, or the return to the old version.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use biha_core::Mode;
use biha_health::upgrade_tasks::Evidence;

use super::session::{Session, named};
use super::tasks::Task;
use super::{archive, debian, install, pg_upgrade, task_list};
use crate::directory_state::upgrade::Stage;
use crate::hint::{self, bihactl};
use crate::host::tools::{Show, Tools, run_supervised};
use crate::outcome::{Advice, refused};
use crate::pause_point::pause_point;
use crate::sql::{NoAnswer, Refusal, find_leader, server_error};
use crate::{interrupt, report, ui};

/// Another node is elected if the old leader's host has been silent for this time.
const LEADER_SILENCE: Duration = Duration::from_secs(10);

impl Session<'_> {
    fn start(&mut self, tools: &Tools) -> Result<()> {
        self.peers.release_port();
        if self.host().is_locked() {
            ui::say(&format!("starting PostgreSQL {}", tools.version));
            report::record_change();
        }
        self.host().unlock_and_start(tools)
    }

    /// Returns whether a leader accepts writes, and then enables automatic failover again.
    fn unfreeze(&self) -> Result<bool> {
        let Some((mut leader, view)) = find_leader(&self.host().member_login()?)? else { return Ok(false) };
        let plan = self.journal.plan()?;
        // Service mode is the operator's by the time that a held-back node returns.
        if view.writable() && view.service_mode && !plan.keeps_service_mode && !self.args.finish {
            leader
                .batch_execute("SELECT biha.service_mode(false, true)")
                .map_err(|error| server_error(&error))?;
        }
        Ok(view.writable())
    }

    /// In service mode only the last leader stands for election without an order.
    fn await_writes(&self) -> Result<()> {
        let (plan, begin) = (self.journal.plan()?, Instant::now());
        self.retry("a leader that accepts writes", || {
            if self.unfreeze()? {
                return Ok(true);
            }
            let leader = self.peers.get(plan.leader);
            let is_silent =
                leader.command_seen.max(leader.server_seen).unwrap_or(begin).elapsed() > LEADER_SILENCE;
            let login = self.host().member_login()?;
            if !self.leads
                && is_silent
                && !self.args.finish
                && !plan.keeps_service_mode
                && self.host().mode == Mode::Regular
                && find_leader(&login)?.is_none()
            {
                let order = format!("SELECT biha.set_leader({})", self.host().id);
                login.connect()?.batch_execute(&order).map_err(|error| server_error(&error))?;
            }
            Ok(false)
        })
    }

    pub fn roll_back(&mut self) -> Result<Stage> {
        interrupt::ignore();
        let host = self.host().clone();
        if host.is_locked() {
            ui::say(&format!(
                "rolling back: {}",
                self.journal.failure.as_deref().and_then(|text| text.lines().next()).unwrap_or_default()
            ));
            // An interrupted pg_upgrade may have left the old server running.
            host.lock_and_stop()?;
            host.discard_staged()?;
        }
        host.remove_work()?;
        if self.journal.plan.is_some() {
            self.start(&host.old)?;
            if self.journal.is_sole_survivor {
                // The cluster was stopped cleanly, so the archive has nothing that this node lacks.
                let order = format!(
                    "SET biha.accept_archive_loss = on; SELECT biha.force_quorum(ARRAY[{}], 'rollback of a major upgrade')",
                    host.id
                );
                self.retry("the forced quorum", || {
                    if host.node_files()?.config.members.len() > 1 {
                        host.superuser_session("biha_db")?
                            .batch_execute(&order)
                            .map_err(|error| server_error(&error))?;
                    }
                    Ok(true)
                })?;
            }
            self.await_writes()?;
        }
        Ok(Stage::RolledBack)
    }

    pub fn report_rollback(&self) -> Result<()> {
        let text = format!("node {} remains on PostgreSQL {}", self.host().id, self.host().old.version);
        if self.args.rollback {
            ui::result(&text);
            if self.journal.is_sole_survivor {
                ui::warn(
                    "this node is now the only member; with a durability level without \"continue\", COMMITS WAIT until it has a follower",
                    &format!(
                        "Add the other nodes again, or run: SELECT biha.set_durability('node', 'continue'). Then run: {}",
                        bihactl("acknowledge")
                    ),
                );
            }
            return Ok(());
        }
        let failure = self.journal.failure.as_deref().unwrap_or("the upgrade was rolled back");
        Err(refused(failure.to_string()).hint(format!(
            "The upgrade is rolled back, and {text}. Correct the cause, and repeat the command on every host."
        )))
    }

    pub fn clear(&mut self) -> Result<Stage> {
        install::clear(self.host())?;
        Ok(Stage::Cleared)
    }

    pub fn fill(&mut self) -> Result<Stage> {
        install::fill(self.host(), self.journal.bundle.as_ref().context("the journal has no bundle")?.start)?;
        if self.host().mode == Mode::Regular {
            archive::suspend(self.host(), &self.journal.plan()?.archive)?;
        }
        if let Some(relocation) = self.host().relocation.clone() {
            debian::relocate(&relocation, &mut self.journal.host)?;
        }
        Ok(Stage::Installed)
    }

    pub fn complete(&mut self) -> Result<Stage> {
        let host = self.host().clone();
        self.start(&host.new)?;
        pause_point(&host.pgdata, "upgrade_started");
        self.await_writes()?;
        self.peers.stop_watching();
        if let Some(pause) = self.paused_at.map(|at| at.elapsed().as_secs_f64()) {
            report::set("pause_seconds", pause);
            ui::result(&format!("the cluster accepts writes again, after {pause:.1} s"));
        }
        install::remove_old(&host)?;
        let mut leads = false;
        self.retry("this node to follow the leader", || {
            let Some((_, view)) = find_leader(&host.member_login()?)? else { return Ok(false) };
            let own = view.member(host.id).context("this node is not a member")?;
            leads = view.leader == Some(own.id);
            Ok(leads || own.online && own.follows())
        })?;
        // By the time that a held-back node returns, its catalog may be far behind.
        if host.mode == Mode::Regular && !self.args.finish {
            self.store_tasks(&[self.journal.tasks.as_slice(), &[Task::base_backup()]].concat())?;
        }
        let commands = &self.journal.plan()?.archive;
        if host.mode == Mode::Regular && !commands.is_empty() {
            self.retry("the new archive's commands; WAL is not archived yet", || {
                archive::resume(&host, commands)
            })?;
        }
        interrupt::heed();
        if leads {
            ui::say("collecting statistics for the planner");
            let mut vacuumdb = pg_upgrade::client(&host, "vacuumdb", &host.superuser_login()?);
            vacuumdb.args(["--all", "--analyze-in-stages", "--no-password"]);
            vacuumdb.args((host.new.version >= 18).then_some("--missing-stats-only"));
            if let Err(error) = run_supervised(&mut vacuumdb, Show::Failure) {
                let again = host.client_line("vacuumdb").words("--all --analyze-in-stages");
                ui::warn(&format!("{error:#}"), &format!("Run: {again}"));
                let text = "collect statistics for the planner in all databases with ANALYZE";
                self.store_tasks(&[Task::shown_by("statistics", text, Evidence::Operator)])?;
            }
        }
        Ok(Stage::Done)
    }

    fn store_tasks(&self, tasks: &[Task]) -> Result<()> {
        self.retry("the leader to store the remaining tasks", || {
            task_list::store(self.host(), tasks).map(|()| true)
        })
    }

    pub fn report_success(&self) -> Result<()> {
        let host = self.host();
        report::record_change();
        report::set("pgdata", host.pgdata.display().to_string());
        ui::result(&format!(
            "node {} runs PostgreSQL {} in \"{}\"",
            host.id,
            host.new.version,
            host.pgdata.display()
        ));
        if self.leads {
            task_list::print(&self.journal);
        }
        Ok(())
    }

    /// Answers until the other hosts know the decision, because this node's server cannot tell them.
    pub fn hold_back(&self) -> Result<()> {
        self.retry("the other hosts to commit", || Ok(self.lacking(Stage::is_committed).is_empty()))?;
        let host = self.host();
        ui::result(&format!(
            "node {} is held back: it is stopped, and keeps the data of PostgreSQL {}. To upgrade it: {}",
            host.id,
            host.old.version,
            bihactl("upgrade --finish").on(&host.pgdata)
        ));
        Ok(())
    }

    /// The only copy of the old database is given up only for a working cluster.
    pub fn release(&mut self) -> Result<Stage> {
        let others = self.host().node_files()?.others().context("the cluster has no other member")?;
        match find_leader(&others) {
            // The password was rotated, which only a working cluster does. The node receives the new password after its start.
            Err(error) if NoAnswer::refusals(&error).contains(&Refusal::WrongPassword) => {}
            found => ensure!(
                found?.is_some_and(|(_, view)| view.writable()),
                "the upgraded cluster does not accept writes"
            ),
        }
        Ok(Stage::Committed)
    }

    /// The rollback after the commit point. The old version starts only when no upgraded node can start again.
    pub fn return_to_held_back(&mut self) -> Result<()> {
        let (host, plan) = (self.host().clone(), self.journal.plan()?.clone());
        let is_held_back = self.journal.stage == Stage::HeldBack;
        let Some(survivor) = plan.held_back.filter(|id| is_held_back || *id != host.id) else {
            return Err(refused("the upgrade is committed, and no node is held back").hint("Only a backup returns to the old version. If the upgrade is unfinished on a host, repeat the command there without --rollback."));
        };
        if !self.args.accept_loss {
            return Err(refused(format!(
                "the upgrade is committed, and a return to node {survivor} discards all writes since then"
            ))
            .hint("To do so, add --accept-loss on every host."));
        }
        let survivors_stage = |session: &Session| session.peers.get(survivor).stage_in(plan.attempt);
        if !is_held_back {
            if self.journal.stage != Stage::Abandoned {
                if let Some(id) =
                    host.node_files()?.config.members.keys().find(|id| !self.journal.members.contains_key(id))
                {
                    return Err(refused(format!(
                        "node {id} was added after the upgrade, and would keep running"
                    ))
                    .hint(format!("Remove it first: {}", bihactl("remove --id").arg(*id).on(&host.pgdata))));
                }
                self.retry(
                    &format!("the command on node {survivor}, which must still be held back"),
                    || Ok(survivors_stage(self) == Some(Stage::HeldBack)),
                )?;
                self.peers.serve()?;
                host.lock_and_stop()?;
                self.advance(Stage::Abandoned)?;
            }
            self.retry(&format!("node {survivor} to return"), || {
                Ok(matches!(survivors_stage(self), Some(Stage::Aborted | Stage::RolledBack)))
            })?;
            ui::result(&format!(
                "node {} is disabled. Empty its data directory, and add it to node {survivor}: {}",
                host.id,
                hint::add_node(&host.pgdata)
            ));
            return Ok(());
        }
        self.retry("the command on all other hosts", || {
            let running = self.lacking(|stage| stage == Stage::Abandoned);
            ensure!(running.is_empty(), "the new version is not disabled on {}", named(&running));
            Ok(true)
        })?;
        self.journal.is_sole_survivor = true;
        self.journal.failure =
            Some("the operator has accepted the loss of the new version's writes".to_owned());
        self.advance(Stage::Aborted)?;
        let stage = self.roll_back()?;
        self.advance(stage)?;
        self.report_rollback()
    }
}
