//! What a commit waits for: one rule for synchronous standbys (`sync.rs`), relaxed mode (`relax.rs`), other sites (`sites/sync_sites.rs`)
//! and the bound on loss (`max_loss.rs`).

use serde::{Deserialize, Serialize};

use crate::settings::Lossless;
use crate::step::Output;
use crate::{Lsn, MaxLoss, NodeId, NodeState};

use crate::node::{Node, Role, SiteRule, SyncRule};

/// What must hold before a commit is acknowledged, besides the lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CommitRule {
    /// The standbys that must have flushed it.
    pub standbys: SyncRule,
    /// The other sites that must have flushed it.
    pub sites: SiteRule,
    /// The rule applies whatever a session's `synchronous_commit` says.
    pub required: bool,
    /// The standbys that must be near it, whatever a session's `synchronous_commit` says.
    pub max_loss: Option<LossRule>,
}

/// How far a commit may be ahead of the standbys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LossRule {
    /// The greatest distance.
    pub bound: MaxLoss,
    /// The standbys that must be within it.
    pub standbys: SyncRule,
}

impl LossRule {
    /// The position that enough standbys have flushed; 0 if too few are connected.
    pub fn replicated(&self, flushed: impl Fn(NodeId) -> Option<Lsn>) -> Lsn {
        let mut all: Vec<Lsn> = self.standbys.members.iter().copied().filter_map(flushed).collect();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.get((self.standbys.standbys as usize).saturating_sub(1)).copied().unwrap_or_default()
    }
}

impl Node {
    /// Divides [`Node::sync_rule`] into the standbys that must have a commit, and those that must be near it. If the cluster has too few
    /// members for a bound, commits wait as at level `node`.
    pub(in crate::node) fn standby_rules(&self) -> (SyncRule, Option<LossRule>) {
        let mut rule = self.sync_rule();
        let Some(bound) = self.max_loss_in_force().filter(|_| rule.enforced) else { return (rule, None) };
        let asynchronous = SyncRule { standbys: 0, enforced: false, ..rule.clone() };
        rule.members.retain(|id| self.is_followed_by(*id));
        (asynchronous, Some(LossRule { bound, standbys: rule }))
    }

    /// A bound that is removed applies until a quorum knows that.
    fn max_loss_in_force(&self) -> Option<MaxLoss> {
        match &self.role {
            Role::Leader(leader) if self.config.settings.full_sync_standbys() == 0 => {
                leader.change.as_ref()?.old.last()?.settings.max_loss
            }
            _ => self.config.settings.max_loss,
        }
    }

    /// Does the WAL count that this member has flushed? A member that is being re-cloned uses its slot, too, but has no usable data.
    pub(in crate::node) fn is_followed_by(&self, id: NodeId) -> bool {
        let state = self.peers.get(&id).map(|peer| peer.state);
        matches!(&self.role, Role::Leader(leader) if leader.is_live(id, self.now, self.election_timeout()))
            && matches!(state, Some(NodeState::Follower | NodeState::FollowerOffered))
    }

    /// Outputs the rule if it has changed. This precedes every opening of the gate and every answer to a user, and ends every step.
    pub(in crate::node) fn output_commit_rule(&mut self) {
        let required = self.config.settings.lossless == Lossless::Require;
        let (standbys, max_loss) = self.standby_rules();
        let rule = CommitRule { standbys, sites: self.site_rule(), required, max_loss };
        if self.commit_rule.as_ref() != Some(&rule) {
            self.outputs.push(Output::CommitRule(Box::new(rule.clone())));
            self.commit_rule = Some(rule);
        }
    }
}
