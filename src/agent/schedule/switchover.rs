//! The decisions of a scheduled switchover.

use biha_core::{JobStep, Member, NodeId, Successor, WallTime};

use super::followers::{is_well, member, require_well};
use super::next::{Decision, JobError, Next};
use super::servers;
use crate::board::Status;
use crate::pg::wal::overview;

pub fn begin(status: &Status, at: WallTime, to: Option<NodeId>) -> Decision {
    if let Some((_, leader)) =
        status.config.settings.switchover_from.filter(|(time, leader)| *time == at && *leader != status.node)
    {
        return Err(JobError::Final(format!("node {leader} is no longer the leader")));
    }
    let target = match to {
        None => ready_soonest(status)?,
        Some(id) if id == status.node => {
            return Err(JobError::Final(format!("node {id} is the leader already")));
        }
        Some(id) => {
            require_well(status, id)?;
            if !status.config.members.get(&id).is_some_and(Member::is_electable) {
                return Err(JobError::Final(format!("node {id} has can_be_leader or can_vote off")));
            }
            id
        }
    };
    let event = format!("the scheduled switchover to node {target} begins");
    Ok(Next::Record { remaining: Vec::new(), step: Some(step_to(status, target)), event: Some(event) })
}

/// The outcome of a switchover that an earlier worker has begun. It is never attempted again.
pub fn conclude(status: &Status, target: NodeId) -> Decision {
    match status.node {
        leader if leader == target => Ok(Next::Done(format!("node {leader} is the leader"))),
        leader => Err(JobError::Final(format!("node {leader} is the leader instead of node {target}"))),
    }
}

/// The step in which this leader hands over.
pub fn step_to(status: &Status, target: NodeId) -> JobStep {
    JobStep { node: status.node, server_start: overview::read().started, successor: Some(target) }
}

/// The follower that could accept writes soonest.
pub fn ready_soonest(status: &Status) -> Result<NodeId, JobError> {
    let electable = status.config.members.iter().filter(|(_, member)| member.is_electable());
    let fit: Vec<NodeId> =
        electable.map(|(id, _)| *id).filter(|id| *id != status.node && is_well(status, *id)).collect();
    let replay_lags = if fit.len() > 1 { servers::replay_lags(status.node) } else { Default::default() };
    let end = |id| i64::try_from(member(status, id)?.position?.lsn.0).ok();
    let successor = |id: NodeId| Successor {
        id,
        standing: status.standing(id),
        is_far: status.config.site_of(id) != status.config.site_of(status.node),
        lag: end(status.node).zip(end(id)).map(|(own, its)| (own - its).max(0)),
        replay_lag: replay_lags.get(&id).copied(),
    };
    let best = fit.into_iter().min_by_key(|id| successor(*id).rank());
    best.ok_or_else(|| JobError::Temporary("there is no follower that could lead".to_owned()))
}
