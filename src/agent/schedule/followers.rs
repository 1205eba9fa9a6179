//! What the leader's status tells of the other members.

use biha_core::{Millis, Mode, NodeId, NodeState, Position};

use super::next::JobError;
use crate::board::{MemberStatus, Status};
use crate::pg::clock;

pub fn member(status: &Status, id: NodeId) -> Option<&MemberStatus> {
    status.members.iter().find(|member| member.id == id)
}

fn receives_wal(status: &Status, id: NodeId) -> bool {
    status.config.members.get(&id).is_some_and(|member| member.mode != Mode::Referee)
}

/// Is this member the leader, or a healthy follower or referee?
pub fn is_well(status: &Status, id: NodeId) -> bool {
    let state = if receives_wal(status, id) { NodeState::Follower } else { NodeState::Referee };
    id == status.node
        || status.active_followers.contains(&id)
            && !status.probe_failures.contains_key(&id)
            && member(status, id).is_some_and(|member| member.state == state)
            && status.config.members.get(&id).is_some_and(|member| !member.joining)
}

pub fn require_well(status: &Status, id: NodeId) -> Result<(), JobError> {
    if !status.config.members.contains_key(&id) {
        return Err(JobError::Final(format!("node {id} is no longer a member of the cluster")));
    }
    match is_well(status, id) {
        true => Ok(()),
        false => Err(JobError::Temporary(format!("node {id} does not follow the leader"))),
    }
}

/// What a member must reach after its restart, before another server may be restarted.
#[derive(Clone, Copy)]
pub struct Goal {
    /// When its new server was first seen (CLOCK_BOOTTIME ms). Earlier reports may be those of the old server.
    since: Millis,
    /// The end of the leader's WAL at that time.
    position: Option<Position>,
}

impl Goal {
    pub fn now(status: &Status) -> Goal {
        Goal { since: clock::boottime(), position: member(status, status.node).and_then(|own| own.position) }
    }

    pub fn is_reached_by(self, status: &Status, id: NodeId) -> bool {
        let Some(member) = member(status, id) else { return false };
        let is_fresh = member.since_heard.is_some_and(|ms| status.published.saturating_sub(ms) > self.since);
        id == status.node || is_fresh && (!receives_wal(status, id) || member.position >= self.position)
    }
}
