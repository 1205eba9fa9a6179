//! Advances one host from stage to stage. Each stage is durable before the other hosts rely on it.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow, bail};
use biha_core::NodeId;

use super::decision::{Decision, decide, may_accept};
use super::host::Host;
use super::journal::Journal;
use super::options::Upgrade;
use super::peers::{POLL_INTERVAL, Peer, Peers};
use crate::directory_state::upgrade::Stage;
use crate::outcome::{Advice, failed, refused};
use crate::pause_point::pause_point;
use crate::{interrupt, report, ui};

pub struct Session<'a> {
    pub args: &'a Upgrade,
    pub journal: Journal,
    pub peers: Peers,
    pub leads: bool,
    /// This process has run the checks, so the working directory has no remains of an interrupted step.
    pub is_fresh: bool,
    /// When this process has begun to stop the leader.
    pub paused_at: Option<Instant>,
}

/// "node 2", or "nodes 2, 3".
pub fn named(ids: &[NodeId]) -> String {
    let numbers: Vec<String> = ids.iter().map(NodeId::to_string).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, numbers.join(", "))
}

impl<'a> Session<'a> {
    pub fn new(args: &'a Upgrade, journal: Journal, leads: bool) -> Result<Session<'a>> {
        let mut peers = Peers::watch(&journal)?;
        if journal.host.is_locked() {
            peers.serve()?;
        }
        Ok(Session {
            args,
            is_fresh: journal.stage == Stage::Checked,
            journal,
            peers,
            leads,
            paused_at: None,
        })
    }

    pub fn host(&self) -> &Host {
        &self.journal.host
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.args.timeout.into())
    }

    /// Runs until the host has reached a final stage, or cannot continue.
    pub fn run(&mut self) -> Result<()> {
        let result = self.run_stages();
        report::set("stage", self.journal.stage.name());
        result
    }

    fn run_stages(&mut self) -> Result<()> {
        if self.args.rollback {
            self.withdraw(anyhow!("the operator has requested a rollback"))?;
        }
        loop {
            let stage = self.journal.stage;
            let step = match stage {
                Stage::RolledBack => return self.report_rollback(),
                _ if self.args.rollback && stage.is_committed() => return self.return_to_held_back(),
                Stage::Checked if self.leads => self.propose(),
                Stage::Checked => self.join(),
                Stage::Joined if self.leads => self.stop_leader(),
                Stage::Joined => self.prepare_follower(),
                Stage::Stopped => self.upgrade_leader(),
                Stage::Bundled => self.await_followers(),
                Stage::Prepared | Stage::Accepted | Stage::Renounced => self.vote(),
                Stage::Aborted => self.roll_back(),
                Stage::HeldBack if self.args.finish => self.release(),
                Stage::HeldBack => return self.hold_back(),
                Stage::Committed => self.clear(),
                Stage::Cleared => self.fill(),
                Stage::Installed => self.complete(),
                Stage::Done => return self.report_success(),
                Stage::Abandoned => {
                    return Err(refused("this node's data was abandoned")
                        .hint("Empty the directory, and add the node again."));
                }
            };
            match step {
                // If the journal cannot be written, the stage on disk is unknown, so a withdrawal would be unsafe.
                Ok(next) => self.advance(next)?,
                Err(error) if stage.withdrawn().is_some() => self.withdraw(error)?,
                Err(error) => {
                    let state = match stage {
                        Stage::Aborted => "The rollback is incomplete",
                        _ if stage.is_committed() => "The upgrade is committed, but incomplete on this host",
                        _ => "The outcome is undecided, so this server remains stopped",
                    };
                    return Err(failed(format!("{error:#}")).hint(format!("{state}. Correct the cause, and repeat the command on every host that has not finished.")));
                }
            }
        }
    }

    pub fn advance(&mut self, stage: Stage) -> Result<()> {
        self.journal.stage = stage;
        if stage == Stage::Aborted {
            self.journal.aborted =
                self.journal.plan.as_ref().map(|plan| plan.attempt).or(self.journal.aborted);
        }
        if stage == Stage::Accepted {
            // An exit from now on would only leave the server stopped.
            interrupt::ignore();
        }
        self.journal.write()?;
        pause_point(&self.host().pgdata, &format!("upgrade_{}", stage.name()));
        self.peers.publish(&self.journal)?;
        if self.host().is_locked() {
            report::record_change();
        }
        Ok(())
    }

    fn withdraw(&mut self, error: Error) -> Result<()> {
        let Some(stage) = self.journal.stage.withdrawn() else { return Ok(()) };
        interrupt::ignore();
        self.journal.failure =
            self.failure_elsewhere().or(Some(format!("node {}: {error:#}", self.host().id)));
        self.advance(stage)
    }

    /// The other members' stages in this attempt.
    pub fn stages(&self) -> Vec<(NodeId, Option<Stage>, Peer)> {
        let attempt = self.journal.plan.as_ref().map(|plan| plan.attempt);
        self.peers
            .all()
            .into_iter()
            .map(|(id, peer)| (id, attempt.and_then(|attempt| peer.stage_in(attempt)), peer))
            .collect()
    }

    pub fn others(&self) -> Vec<Option<Stage>> {
        self.stages().into_iter().map(|(_, stage, _)| stage).collect()
    }

    /// The other members whose stages do not meet a condition.
    pub fn lacking(&self, condition: impl Fn(Stage) -> bool) -> Vec<NodeId> {
        self.stages()
            .into_iter()
            .filter(|(_, stage, _)| !stage.is_some_and(&condition))
            .map(|(id, ..)| id)
            .collect()
    }

    fn failure_elsewhere(&self) -> Option<String> {
        let has_withdrawn =
            |stage| matches!(stage, Some(Stage::Renounced | Stage::Aborted | Stage::RolledBack));
        let (id, _, peer) = self.stages().into_iter().find(|(_, stage, _)| has_withdrawn(*stage))?;
        peer.journal?.failure.or(Some(format!("node {id} has rolled back")))
    }

    /// Sleeps between two polls before this host's vote. Fails if another host has withdrawn.
    pub fn poll(&self) -> Result<()> {
        self.failure_elsewhere()
            .map_or_else(|| interrupt::pause(POLL_INTERVAL), |failure| Err(anyhow!(failure)))
    }

    /// Fails if a member's command has not answered within the timeout, which counts from `since` at the earliest.
    pub fn expect_alive(&self, id: NodeId, since: Instant) -> Result<()> {
        if self.peers.get(id).command_seen.map_or(since, |seen| seen.max(since)).elapsed() > self.timeout() {
            bail!("the command on node {id} has not answered for {} s", self.args.timeout);
        }
        Ok(())
    }

    /// Waits for the leader's vote or for the decision.
    fn vote(&mut self) -> Result<Stage> {
        let (own, begin, plan) = (self.journal.stage, Instant::now(), self.journal.plan()?.clone());
        loop {
            let others = self.others();
            match decide(own, &others) {
                Some(Decision::Commit) => {
                    interrupt::ignore();
                    ui::say("the upgrade is committed");
                    return Ok(if plan.held_back == Some(self.host().id) {
                        Stage::HeldBack
                    } else {
                        Stage::Committed
                    });
                }
                Some(Decision::Abort) => {
                    self.journal.failure = self.journal.failure.take().or(self.failure_elsewhere());
                    return Ok(Stage::Aborted);
                }
                None if may_accept(own, &others) => return Ok(Stage::Accepted),
                None if own == Stage::Prepared => self.expect_alive(plan.leader, begin)?,
                // The other hosts may need one timeout before they vote.
                None if begin.elapsed() > 2 * self.timeout() => {
                    bail!(
                        "the decision needs the vote of {}",
                        named(&self.lacking(|stage| stage > Stage::Prepared))
                    );
                }
                None => {}
            }
            interrupt::pause(POLL_INTERVAL)?;
        }
    }

    /// Repeats a step that may fail while the servers start, until it returns true or the timeout has passed.
    pub fn retry(&self, what: &str, mut step: impl FnMut() -> Result<bool>) -> Result<()> {
        let begin = Instant::now();
        loop {
            match step() {
                Ok(true) => return Ok(()),
                result if begin.elapsed() > self.timeout() => {
                    let cause = result.err().map(|error| format!(": {error:#}")).unwrap_or_default();
                    bail!("timeout after {} s while waiting for {what}{cause}", self.args.timeout);
                }
                _ => interrupt::pause(4 * POLL_INTERVAL)?,
            }
        }
    }
}
