//! How an election finds the commits that only another site has (`sync_sites.rs`).
//!
//! A quorum need not include the node that has the copy. So a candidate asks all nodes of the other sites how much WAL they have, unless
//! k + 1 + nquorum > voters already says that every quorum has every commit. It goes on without one of them only if that has been silent
//! for an election timeout, or if none of its WAL has come for so long.

use crate::event::EventKind;
use crate::message::NodeState;
use crate::{Millis, NodeId, Position};

use super::{Node, Role, Wal};

/// A candidate's wait for the holders of copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct HolderWait {
    /// Since when a quorum would vote.
    since: Millis,
    /// When it last said so.
    confirmed: Millis,
    /// The history says that the election goes on without a holder.
    given_up: bool,
}

impl Node {
    /// The members that a candidate must hear besides a quorum, because one of them may have the only copy of an acknowledged commit.
    /// Those that the last leader had missed already are not waited for.
    pub(super) fn holders_of_copies(&self) -> Vec<NodeId> {
        let config = &self.config;
        if config.version.is_forced() && !config.given_up.is_empty() {
            // The quorums of those that are left say nothing of the lost site's commits.
            let others = config.wal_members_by_site().into_values().flatten();
            return others.filter(|id| *id != self.hard.node).collect();
        }
        let is_planned = matches!(&self.role, Role::Candidate(candidate) if candidate.handover().is_some());
        if config.settings.sync_sites_now == 0
            || is_planned
            || config.enforces_sync_commit() && config.quorums_have_commits()
        {
            return Vec::new();
        }
        let was_there = |id: &NodeId| {
            let peer = self.peers.get(id);
            peer.is_some_and(|peer| !matches!(peer.state, NodeState::Unknown | NodeState::NodeError))
        };
        config
            .wal_members_at_other_sites(config.version.leader)
            .into_iter()
            .flatten()
            .filter(was_there)
            .collect()
    }

    /// A quorum would vote. Must the election still wait, because a holder of a copy has not answered, or has more WAL? Meanwhile that
    /// holder stands itself, or its WAL is fetched.
    pub(super) fn awaits_holders_of_copies(&mut self) -> bool {
        let holders = self.holders_of_copies();
        let ahead = self.fullest_of(&holders).filter(|(position, _)| Some(*position) > self.position());
        let (now, timeout, round) = (self.now, self.election_timeout(), self.voting_round_timeout());
        let (is_fetching, may_fetch) = (self.wal == Wal::Fetching, self.may_fetch());
        let Role::Candidate(candidate) = &mut self.role else { return false };
        if holders.is_empty() {
            return false;
        }
        // After a time without a quorum the holders get their whole time again: the line may have been cut, too.
        let wait = candidate.holder_wait.filter(|wait| now < wait.confirmed + timeout + round);
        let wait = wait.unwrap_or(HolderWait { since: now, confirmed: now, given_up: false });
        let silent = holders.iter().find(|id| !candidate.answered.contains(id));
        let lacking = match (ahead, silent) {
            (Some((_, id)), _) => Some(format!("the WAL of node {id} could not be fetched")),
            (None, Some(id)) => Some(format!("node {id} has not answered")),
            (None, None) => None,
        };
        let waits = is_fetching
            || lacking.is_some() && now < wait.since + timeout
            || ahead.is_some() && may_fetch && !candidate.missing_wal.was_fetched_in_vain();
        let gives_up = lacking.filter(|_| !waits && !wait.given_up);
        candidate.holder_wait =
            Some(HolderWait { confirmed: now, given_up: wait.given_up || gives_up.is_some(), ..wait });
        if let Some((position, id)) = ahead.filter(|_| waits) {
            candidate.must_read_position = true;
            // A holder that can lead has an election timeout to stand itself.
            if now >= candidate.since + timeout || !self.stands_by_itself(id) {
                self.plan_fetch(id, position);
            }
        }
        if let Some(why) = gives_up {
            let cause = format!("{why}, so acknowledged commits that only its site has may be lost");
            self.record_event(EventKind::LeaderLost, &cause, Vec::new());
        }
        waits
    }

    /// Of those of these members that are heard, the one with the most WAL.
    fn fullest_of(&self, members: &[NodeId]) -> Option<(Position, NodeId)> {
        let heard = members.iter().filter_map(|id| {
            let peer = self.peers.get(id).filter(|peer| !peer.disconnected)?;
            (self.now < peer.heard_at? + self.election_timeout()).then_some((peer.position?, *id))
        });
        heard.max()
    }
}
