//! `biha.reclone()` and `biha.reclone_follower()`: replace this node's database with a new copy.

use biha_core::{Command, NodeState};
use pgrx::prelude::*;

use super::command::submit;
use super::forecast::heard;
use super::{error_with_detail, error_with_hint, published_status};
use crate::agent::handover;

#[pg_extern(volatile, parallel_unsafe)]
fn reclone() -> bool {
    submit(&Command::Reclone)
}

/// Also re-clones a follower that has no error. It is no overload, because `GRANT … ON FUNCTION biha.reclone` needs a unique name.
#[pg_extern(volatile, parallel_unsafe)]
fn reclone_follower() -> bool {
    let status = published_status();
    if status.members.iter().any(|member| member.id == status.node && member.state == NodeState::Follower) {
        if status.config.settings.schedule.jobs().iter().any(|job| job.progress.is_some()) {
            error_with_hint(
                PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
                "a scheduled restart or switchover is in progress",
                "Wait until biha.scheduled_v no longer shows it.",
            );
        }
        let mut members = heard(&status);
        members.retain(|member| member.state != NodeState::NodeError);
        let losses = status.config.losses(&members, status.impairment);
        if let Some((_, loss)) = losses.iter().find(|(id, loss)| *id == status.node && !loss.writes) {
            error_with_detail(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "the cluster would not accept writes while this node is re-cloned",
                &format!("Without this node, {}.", loss.text),
                "Start the members that are down, or add a node first.",
            );
        }
        // The agent checks this as well, but only after the caller has been answered.
        if let Err(reason) = handover::check_files() {
            error_with_hint(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, reason, "Nothing was changed.");
        }
    }
    submit(&Command::RecloneFollower)
}
