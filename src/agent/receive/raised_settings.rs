//! Restarts a follower in place when its replay waits for a setting that the leader has raised
//! ([`minimum_settings`]).

use std::time::{Duration, Instant};

use biha_core::standby::{Force, Reason};
use biha_core::{Diagnostic, NodeId, NodeState, failure};

use super::force;
use crate::board::Status;
use crate::lifecycle::minimum_settings;

/// How much time a follower gives each other follower to restart before it.
const TURN: Duration = Duration::from_secs(3);
/// After a trial start that has failed, the next one is made so much later.
const NEXT_TRIAL: Duration = Duration::from_secs(60);

/// The state of the wait for a restart.
#[derive(Default)]
pub struct RaisedSettings {
    since: Option<Instant>,
    failed_at: Option<Instant>,
}

impl RaisedSettings {
    /// To be called once a second. The followers take turns, so that they are not all away at the same time.
    pub fn maintain(&mut self, status: &Status) {
        let Some(cause) = cause() else { return *self = Self::default() };
        let is_new = self.since.is_none();
        let waited = self.since.get_or_insert_with(Instant::now).elapsed();
        if let Err(obstacle) = force::permit(Force::Restart, Reason::RaisedSetting) {
            if is_new {
                pgrx::log!(
                    "replay waits for a restart, because {obstacle}: {cause}. Call biha.restart() to restart now"
                );
            }
        } else if is_due(status, waited)
            && self.failed_at.is_none_or(|at| at.elapsed() >= NEXT_TRIAL)
            && let Err(error) = force::restart(Reason::RaisedSetting, &cause)
        {
            // A node that receives WAL without replaying it is better than a server that stays down.
            pgrx::log!("did not restart for a setting that the leader has raised: {error}");
            self.failed_at = Some(Instant::now());
        }
    }
}

fn cause() -> Option<String> {
    minimum_settings::missing_for_replay()
        .map(|missing| format!("replay needs {missing}, which the leader has raised"))
}

/// Fails, and restarts the server, if a setting is too low for a promotion. PostgreSQL has paused the replay then, and shuts down as soon
/// as the pause ends.
pub fn check() -> Result<(), Diagnostic> {
    let Some(cause) = cause() else { return Ok(()) };
    let outcome = force::restart(Reason::Promotion, &cause).err();
    Err(failure!("{cause}: {}", outcome.unwrap_or_else(|| "this server restarts first".into())))
}

/// Is it this follower's turn to restart? Each one waits for those with lower numbers, and until all others are back.
fn is_due(status: &Status, waited: Duration) -> bool {
    let Some(leader) = status.leader.filter(|leader| leads_now(status, *leader)) else { return true };
    let before = status.members.iter().filter(|member| member.id < status.node && member.id != leader);
    let all_there = status.members.iter().all(|member| member.online || member.id == status.node);
    let turns = u32::try_from(before.count()).unwrap_or(0);
    // The others wait only for a limited time for a node that stays away.
    waited >= TURN * turns && (all_there || waited >= TURN * (turns + 4))
}

/// Does this member lead, and is it online?
fn leads_now(status: &Status, id: NodeId) -> bool {
    let leads = |state| matches!(state, NodeState::LeaderRw | NodeState::LeaderRo);
    status.members.iter().any(|member| member.id == id && member.online && leads(member.state))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use biha_core::Term;

    use super::*;
    use crate::board::MemberStatus;

    /// Node `node` of three, of which node 1 leads; those `away` are not heard.
    fn status(node: u32, away: &[u32]) -> Status {
        let member = |id: u32| MemberStatus {
            id: NodeId(id),
            state: if id == 1 { NodeState::LeaderRw } else { NodeState::Follower },
            last_known: NodeState::Unknown,
            online: !away.contains(&id),
            since_heard: None,
            position: None,
            round_trip: None,
            connection: None,
        };
        Status {
            node: NodeId(node),
            term: Term(2),
            leader: Some(NodeId(1)),
            members: (1..=3).map(member).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn followers_restart_one_after_the_other() {
        assert!(is_due(&status(2, &[]), Duration::ZERO));
        assert!(!is_due(&status(3, &[]), Duration::ZERO), "node 2 comes first");
        assert!(!is_due(&status(3, &[2]), TURN), "node 2 is not back");
        assert!(is_due(&status(3, &[]), TURN));
        assert!(is_due(&status(3, &[2]), 5 * TURN), "it stays away");
    }

    #[test]
    fn without_a_leader_there_is_nothing_to_wait_for() {
        assert!(is_due(&status(3, &[1]), Duration::ZERO));
    }
}
