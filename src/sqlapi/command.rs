//! Functions that change the cluster: common settings, repairs.

use std::time::{Duration, Instant};

use biha_core::{
    ClusterConfig, Command, CommandError, CommandResult, Diagnostic, Level, Lossless, NodeErrorKind,
    RequestId, Setting, failure, is_valid_site, not_a_site,
};
use pgrx::prelude::*;

use super::forecast::heard;
use super::{error_with_hint, non_negative, published_status, require};
use crate::board;
use crate::board::verification::{RepairCheck, set_repair_check};
use crate::files::paths;
use crate::pg::processes::wait;
use crate::pg::report::ToPostgres;
use crate::pg::text::Text;
use crate::wal::footprint::Footprint;

/// How long a session waits for the controller's answer. The controller answers every command sooner than that, so the
/// user gets its answer and not this timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// For so long a command is given again while the leader makes another change, and with such pauses.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Submits a command to the controller and waits for the answer. Every failure raises an ERROR.
pub(super) fn submit(command: &Command) -> bool {
    answer(when_free(|| ask(command)))
}

/// Gives a command again while the leader is busy. It makes changes of its own, for example right after one that a user has asked
/// for, and a script cannot know when. A leader that hands over is not waited for: it would end this session.
pub(super) fn when_free(mut give: impl FnMut() -> CommandResult) -> CommandResult {
    let end = Instant::now() + BUSY_TIMEOUT;
    loop {
        let result = give();
        if result != Err(CommandError::Busy) || Instant::now() >= end || published_status().handover_has_begun
        {
            return result;
        }
        wait::latch(BUSY_RETRY_INTERVAL);
        pgrx::check_for_interrupts();
    }
}

pub(super) fn ask(command: &Command) -> CommandResult {
    let request = submit_only(command);
    let end = Instant::now() + ANSWER_TIMEOUT;
    PgTryBuilder::new(|| {
        loop {
            if let Some(result) = board::mailbox::take_answer(request) {
                return result;
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                board::mailbox::withdraw(request);
                return Err(CommandError::Unknown);
            }
            wait::latch(left.min(Duration::from_millis(500)));
            pgrx::check_for_interrupts();
        }
    })
    .catch_others(|cause| {
        board::mailbox::withdraw(request);
        cause.rethrow()
    })
    .execute()
}

/// Submits a command to the controller.
pub(super) fn submit_only(command: &Command) -> RequestId {
    // This raises an ERROR if biha does not run on this server.
    published_status();
    board::mailbox::submit(command).unwrap_or_else(|| {
        error_with_hint(
            PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
            "too many commands are waiting for biha's controller",
            "Try again in a moment.",
        )
    })
}

/// What a function returns for the controller's answer. Every failure raises an ERROR.
pub(super) fn answer(result: CommandResult) -> bool {
    match result {
        Ok(()) => true,
        Err(error) => raise(&error),
    }
}

fn raise(error: &CommandError) -> ! {
    let text = error.to_string();
    let no_leader;
    let (code, hint) = match error {
        CommandError::NoLeader => {
            no_leader = hint_without_leader();
            (PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, no_leader.as_str())
        }
        CommandError::Busy => (
            PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
            "Nothing was changed. Only one change or switchover can be made at a time; try again in a moment.",
        ),
        CommandError::Invalid { hint, .. } => {
            (PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, hint.as_str())
        }
        CommandError::Failed(_) => (
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "Nothing was changed. The function biha.history() shows what happened.",
        ),
        CommandError::Unknown => (
            PgSqlErrorCode::ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN,
            "The change may still take effect: check biha.config() and biha.status_v before you try again.",
        ),
    };
    error_with_hint(code, &text, hint)
}

/// What to do where nobody leads. In service mode the nodes elect no leader automatically.
fn hint_without_leader() -> String {
    let status = published_status();
    let best = status.config.best_candidate(&heard(&status));
    let what = match (status.config.settings.service_mode, best) {
        (false, _) => "The view biha.status_v shows the nodes; try again once there is a leader.".to_owned(),
        (true, Some(id)) => format!(
            "Service mode is on, so an operator chooses the leader. Of the nodes that answer, node {id} has the most WAL: \
             SELECT biha.set_leader({id})."
        ),
        (true, None) => {
            "Service mode is on, and no node that answers can lead: start the last leader.".to_owned()
        }
    };
    format!("Nothing was changed. {what}")
}

#[pg_extern(volatile, parallel_unsafe)]
fn reset_node_error() -> bool {
    if published_status().error.is_some_and(|error| error.kind == NodeErrorKind::VerificationUndecided) {
        // Otherwise the next start would find the same difference.
        if let Err(error) = Footprint::remove() {
            failure!("could not remove file \"{}\": {error}", paths::UNVERIFIED)
                .report(PgLogLevel::ERROR, PgSqlErrorCode::ERRCODE_IO_ERROR);
        }
        set_repair_check(RepairCheck::accepted_by_operator());
    }
    submit(&Command::ResetNodeError)
}

/// Changes common settings, and warns if acknowledged commits can be lost with the new ones, or two nodes can lead.
pub(super) fn change_settings(settings: Vec<Setting>) -> bool {
    let done = submit(&Command::Set(settings));
    let config = published_status().config;
    if config.disjoint_quorums() {
        warning!("nquorum is not above half of the voters: two leaders are possible at the same time");
    } else if config.stale_quorums {
        warning!("two leaders are possible until every member has the new nquorum");
    } else if let Some((in_force, verdict)) = config.max_loss_verdict() {
        if !in_force {
            warning!("{verdict}");
        }
    } else if config.settings.durability.level > Level::Async {
        warn_if_not_in_force(&config);
    } else if let (false, why) = config.lossless()
        && config.enforces_sync_commit()
    {
        warning!("acknowledged commits can be lost: {why}");
    }
    done
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_heartbeat_max_lost(count: Option<i32>) -> bool {
    change_settings(vec![Setting::HeartbeatMaxLost(non_negative("heartbeat_max_lost", count))])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_heartbeat_send_period(ms: Option<i32>) -> bool {
    change_settings(vec![Setting::HeartbeatSendPeriod(non_negative("heartbeat_send_period", ms))])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_no_wal_on_follower(ms: Option<i32>) -> bool {
    change_settings(vec![Setting::NoWalOnFollower(non_negative("no_wal_on_follower", ms))])
}

/// The argument of a number of nodes; `None` for 0, which restores the default.
fn node_count(name: &str, value: Option<i32>) -> Option<u32> {
    Some(non_negative(name, value)).filter(|n| *n > 0)
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_nquorum(nquorum: Option<i32>) -> bool {
    change_settings(vec![Setting::Nquorum(node_count("nquorum", nquorum))])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_minnodes(minnodes: Option<i32>) -> bool {
    change_settings(vec![Setting::Minnodes(node_count("minnodes", minnodes))])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_nquorum_and_minnodes(nquorum: Option<i32>, minnodes: Option<i32>) -> bool {
    change_settings(vec![
        Setting::Nquorum(node_count("nquorum", nquorum)),
        Setting::Minnodes(node_count("minnodes", minnodes)),
    ])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_lossless(mode: Option<Text>) -> bool {
    let mode = mode.as_deref();
    let mode: Lossless = require("mode", mode).parse().unwrap_or_else(|text: Diagnostic| {
        error_with_hint(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, text, "")
    });
    change_settings(vec![Setting::Lossless(mode)])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_voting_site(site: Option<Text>) -> bool {
    let site = site.as_deref();
    let site = require("site", site);
    if !is_valid_site(site) {
        raise(&not_a_site());
    }
    change_settings(vec![Setting::VotingSite(site.to_owned())])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_sync_standbys(count: Option<i32>) -> bool {
    change_settings(vec![Setting::SyncStandbys(non_negative("sync_standbys", count))])
}

#[pg_extern(volatile, parallel_unsafe)]
fn set_sync_sites(count: Option<i32>) -> bool {
    change_settings(vec![Setting::SyncSites(non_negative("sync_sites", count))])
}

/// Warns if the chosen level is not in force after a change.
pub(super) fn warn_if_not_in_force(config: &ClusterConfig) {
    let verdict = config.durability(None);
    // The other site receives the earlier commits within moments.
    let catches_up = config.settings.sync_sites_behind && config.has_other_site();
    // A single node is no reason for a warning at each change, if nobody has asked for more.
    let is_single = config.settings.has_default_level() && !config.can_have_standbys();
    if verdict.in_force < verdict.level && !catches_up && !is_single {
        warning!("{}", verdict.text);
    }
}
