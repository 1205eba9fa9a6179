//! Which standbys work, that is, confirm commits or are about to. Relaxed mode and the checks of changes judge by these, and not by the
//! standbys of the configuration.

use std::collections::BTreeSet;

use crate::command::CommandError;
use crate::node::{Node, Role, invalid};
use crate::{ClusterConfig, NodeId, NodeState, Position, WhenUnavailable};

/// A standby has caught up once its WAL ends at most this many bytes before the leader's.
pub(in crate::node) const CAUGHT_UP: u64 = 16 * 1024 * 1024;

impl Node {
    /// Records a standby's report that it streams and has WAL up to `reported`.
    ///
    /// An open connection proves nothing, because a link may drop only large packets, or the receiver may hang. Progress is enough for
    /// a standby that works, so that a heavy load slows commits and does not weaken them. Any other standby must catch up first,
    /// because commits would wait for its whole backlog.
    pub(in crate::node) fn note_streaming(
        &mut self,
        id: NodeId,
        reported: Option<Position>,
        makes_progress: bool,
    ) {
        let (now, is_near, is_stalled) = (self.now, self.is_near(reported), self.is_stalled_standby(id));
        let Role::Leader(leader) = &mut self.role else { return };
        let works = match leader.streamed.contains_key(&id) {
            true => makes_progress && (is_near || !is_stalled),
            false => is_near,
        };
        if works {
            leader.streamed.insert(id, now);
        }
    }

    /// Does the position that a standby reports show new WAL, or all WAL? A referee reports only complete records, and only once a
    /// second, so its position cannot show that.
    pub(in crate::node) fn makes_progress(&self, id: NodeId, reported: Option<Position>) -> bool {
        let lsn = |position: Option<Position>| position.map(|position| position.lsn);
        lsn(reported) > lsn(self.peers.get(&id).and_then(|peer| peer.position))
            || lsn(reported) >= lsn(self.position())
            || self.is_referee(id)
    }

    /// Is WAL that ends here nearly all of this leader's WAL?
    fn is_near(&self, end: Option<Position>) -> bool {
        match (self.position(), end) {
            (Some(own), Some(end)) => own.timeline == end.timeline && end.lsn.0 + CAUGHT_UP >= own.lsn.0,
            _ => false,
        }
    }

    /// Has this standby not worked for an election timeout, or has it said that it stops?
    pub(in crate::node) fn is_stalled_standby(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        id != self.hard.node && self.now >= leader.last_streamed(id) + self.election_timeout()
    }

    /// Is this a stalled standby, without which relaxed mode would continue?
    pub(in crate::node) fn is_missing(&self, id: NodeId) -> bool {
        self.config.settings.when_unavailable() == WhenUnavailable::Continue && self.is_stalled_standby(id)
    }

    /// Does this member stream, as far as is known?
    pub(in crate::node) fn streams(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.is_live(id, self.now, self.election_timeout())
            && leader.ack(id).is_some_and(|ack| ack.streaming)
            && !self.is_missing(id)
    }

    /// Does this member stream, and have nearly all of the leader's WAL?
    pub(in crate::node) fn is_caught_up(&self, id: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_near(self.peers.get(&id).and_then(|peer| peer.position))
            && leader.ack(id).is_some_and(|ack| ack.streaming)
            && !self.is_missing(id)
    }

    /// Do as many voters stream as commits wait for in this configuration?
    pub(in crate::node) fn has_enough_standbys(&self, config: &ClusterConfig) -> bool {
        config.wal_voters().filter(|id| self.streams(*id)).count() >= config.settings.sync_standbys as usize
    }

    /// The members that confirm no commit although they receive WAL, because `synchronous_commit` is `remote_apply` and they do not
    /// replay it.
    pub fn standbys_without_replay(&self) -> BTreeSet<NodeId> {
        self.config.wal_voters().filter(|id| self.lacks_replay(*id)).collect()
    }

    fn lacks_replay(&self, id: NodeId) -> bool {
        if !self.server.commits_await_replay || self.config.settings.max_loss.is_some() {
            return false;
        }
        let is_held = match &self.role {
            Role::Leader(leader) => {
                let since = leader.ack(id).and_then(|ack| ack.replay_held_since);
                since.is_some_and(|since| self.now >= since + self.election_timeout())
            }
            _ => self.replay.announced.0.get(&id).is_some_and(|report| report.is_held),
        };
        is_held || self.is_referee(id)
    }

    /// Is this a referee whose WAL no other node could apply, because they all have the history that a restore has discarded?
    pub(in crate::node) fn is_useless_referee(&self, id: NodeId) -> bool {
        let is_restored =
            self.config.settings.restore.is_some_and(|restore| self.hard.term.0 > restore.discarded);
        is_restored && self.is_referee(id) && !self.has_data_follower()
    }

    /// Whether another voter with data is known to have WAL of this leader's timeline, so that it could fetch the rest from a referee.
    /// It need not be running. A former leader that has not returned may have WAL that only a rewind can remove.
    pub(in crate::node) fn has_data_follower(&self) -> bool {
        self.config.voters().filter(|id| *id != self.hard.node && !self.is_referee(*id)).any(|id| {
            let Some(peer) = self.peers.get(&id) else { return false };
            let is_on_timeline = peer.position.is_some_and(|end| end.timeline == self.hard.term.0);
            is_on_timeline && peer.state != NodeState::NodeError
        })
    }

    /// Would a commit that waits for this standby be confirmed once the standby has its WAL?
    pub(in crate::node) fn can_confirm(&self, id: NodeId) -> bool {
        !self.lacks_replay(id) && !self.is_useless_referee(id)
    }

    /// The voters of this configuration that should confirm commits, and do not.
    pub(in crate::node) fn failed_standbys(&self, config: &ClusterConfig) -> Vec<NodeId> {
        let others = config.wal_voters().filter(|id| *id != self.hard.node);
        others.filter(|id| self.is_stalled_standby(*id) || !self.can_confirm(*id)).collect()
    }

    /// Refuses a higher minimum that would not hold, because relaxed mode raises the number only when the standbys are back.
    fn check_minimum_holds(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        let settings = &new.settings;
        let minimum = u32::try_from(settings.sync_standbys_min).unwrap_or(settings.full_sync_standbys());
        let is_changed = settings.sync_standbys_min != self.config.settings.sync_standbys_min;
        let mut missing = self.failed_standbys(new);
        missing.extend(&settings.former_voters);
        if !is_changed || settings.sync_standbys >= minimum || missing.is_empty() {
            return Ok(());
        }
        Err(too_few_working(settings.sync_standbys as usize, minimum, &missing))
    }

    /// Refuses a change after which commits would wait for standbys that do not work, unless they wait already.
    pub(in crate::node) fn check_commits_continue(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        self.check_minimum_holds(new)?;
        let would_wait = |config: &ClusterConfig| {
            config.enforces_sync_commit() && !config.commits_continue_without(&self.failed_standbys(config))
        };
        if would_wait(&self.config) || !would_wait(new) {
            return Ok(());
        }
        let failed = self.failed_standbys(new);
        Err(too_few_working(new.max_sync_standbys() - failed.len(), new.settings.sync_standbys, &failed))
    }
}

fn too_few_working(working: usize, required: u32, failed: &[NodeId]) -> CommandError {
    let nodes: Vec<String> = failed.iter().map(|id| format!("node {id}")).collect();
    invalid(
        format!(
            "after this change commits would wait: {working} of the {required} required synchronous standbys would work"
        ),
        format!("Nothing was changed. Start or repair {} first.", nodes.join(" and ")),
    )
}
