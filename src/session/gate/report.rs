//! The errors with which the gate refuses a statement or a commit.

use std::sync::atomic::Ordering::Relaxed;

use biha_core::{Diagnostic, NodeId};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::board::{self, Status, counts};
use crate::pg::processes::postmaster;
use crate::pg::report::ToPostgres;
use crate::pg::{process, recovery, xact};

const NO_LEADER: &str = "No leader is known now; try again when one has been elected.";

const NOBODY_CHOSEN: &str =
    "No leader is known now, and service mode is on: an operator must choose one with biha.set_leader().";

/// Refuses a commit.
///
/// The SQLSTATE is 40000 (transaction_rollback): the transaction was certainly rolled back and may be run again. 40001
/// and 40P01 would say that this may be done at once and on this server, and 40003 that the outcome is unknown.
pub fn refuse_commit(command: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_TRANSACTION_ROLLBACK;
    xact::forget_origin_position();
    refuse_write(code, command)
}

/// Refuses a statement before it has done anything.
pub fn refuse_statement(command: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION;
    // After an error in a subtransaction the transaction may still commit, and then needs its position.
    if !xact::in_subtransaction() {
        xact::forget_origin_position();
    }
    refuse_write(code, command)
}

fn refuse_write(code: PgSqlErrorCode, command: &str) -> ! {
    counts::count_refusal();
    raise(code, format!("cannot execute {command}: this node does not accept writes now"))
}

/// Refuses a statement that would read from a leader that may have been replaced. Several pools discard a connection at this SQLSTATE.
pub fn refuse_read() -> ! {
    let message = "this node cannot confirm that it is still the leader".to_owned();
    raise(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, message)
}

/// Ends the session of a client that may not read here.
///
/// At this SQLSTATE, 57P03 (cannot_connect_now), libpq and other drivers try the next host of their connection string. At
/// any other one libpq gives up.
pub fn refuse_reader() -> ! {
    let why = match board::gate().has_doubtful_rows.load(Relaxed) {
        true => "This node may have rows that the cluster has discarded.",
        false => "On this node biha.flw_ro is off.",
    };
    if !recovery::in_progress() {
        Diagnostic::new("this node refuses clients while it has no quorum")
            .detail(why)
            .hint("Connect to another node, or try again later.")
            .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW);
    }
    let leader = board::gate().leader.load(Relaxed);
    let status = board::status();
    Diagnostic::new("this node refuses clients while it is a follower")
        .detail(match leader {
            0 => why.to_owned(),
            id => format!("{why} Node {id} is the leader."),
        })
        .hint(match status.as_ref().is_some_and(|status| status.node.0 == leader) {
            true => "This node is about to accept clients; try again.".to_owned(),
            false => hint(status.as_ref(), leader),
        })
        .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW);
    unreachable!("a FATAL error ends the process")
}

/// Ends the session of a held transaction, if this leader is handing over.
///
/// PostgreSQL would end it with 57P01 (admin_shutdown), after which a client cannot know whether its statement was committed. 57P03
/// (cannot_connect_now) says that nothing was executed.
pub fn refuse_held_if_leaving() {
    let Some(status) = board::status().filter(|status| status.hands_over_to.is_some()) else { return };
    Diagnostic::new("terminating connection because of a switchover")
        .detail("The statement was not executed, and can be retried on the new leader.")
        .hint(hint(Some(&status), status.node.0))
        .report(PgLogLevel::FATAL, PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW);
}

fn raise(code: PgSqlErrorCode, message: String) -> ! {
    let (detail, hint) = explain_refusal().unwrap_or_else(|missing| {
        (missing.to_owned(), "Connect to another node, or try again later.".to_owned())
    });
    // Such a worker exits in any case. After an ERROR it would first try to disable a subscription that has `disable_on_error`.
    let level = if process::is_builtin_worker() { PgLogLevel::FATAL } else { PgLogLevel::ERROR };
    Diagnostic::new(message).detail(detail).hint(hint).report(level, code);
    unreachable!("an ERROR does not return")
}

/// Warns that the session ends because its commit is durable on this node, but must not be confirmed.
pub fn warn_unacknowledged() {
    warn_of_commit(
        "terminating connection because this node lost its leadership during a commit",
        "The transaction has committed locally, but another node may have become leader without it.",
    );
}

/// As [`warn_unacknowledged`], for a commit that has waited for other sites in vain.
pub fn warn_not_at_other_sites() {
    warn_of_commit(
        "terminating connection while its commit waits for another site",
        "The transaction has committed locally, but it may be lost with this site.",
    );
}

/// As [`warn_unacknowledged`], for a commit that is further ahead of the followers than `max_loss` allows.
pub fn warn_beyond_max_loss() {
    warn_of_commit(
        "terminating connection while its commit waits for followers to come within max_loss",
        "The transaction has committed locally, but it may be lost with this node.",
    );
}

fn warn_of_commit(text: &'static str, detail: &str) {
    counts::count_unacknowledged();
    Diagnostic::new(text)
        .detail(detail)
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN);
}

/// The DETAIL and HINT that follow from the published status, or the reason why that status is not current.
fn explain_refusal() -> Result<(String, String), &'static str> {
    const NO_CONTROLLER: &str = "biha's controller is not ready on this node.";
    let gate = board::gate();
    if postmaster::has_died() {
        return Err("The postmaster of this node has exited.");
    }
    let status = board::status().ok_or(NO_CONTROLLER)?;
    let hint = hint(Some(&status), gate.leader.load(Relaxed));
    let is_running = gate.incarnation.load(Relaxed) != 0 && gate.controller_alive.is_held();
    match status.members.iter().find(|member| member.id == status.node) {
        Some(own) if is_running => Ok((
            format!("Node {} is {} in term {}.", own.id, own.state.name(), gate.term.load(Relaxed)),
            hint,
        )),
        // The controller leaves during a switchover, whose target is still the right place.
        _ if status.hands_over_to.is_some() => Ok((NO_CONTROLLER.to_owned(), hint)),
        _ => Err(NO_CONTROLLER),
    }
}

/// Where writes are accepted. `leader` is the one that this node knows, or 0.
fn hint(status: Option<&Status>, leader: u32) -> String {
    let Some(status) = status else { return NO_LEADER.to_owned() };
    let place = |id: NodeId| {
        status.config.members.get(&id).map(|member| format!("node {id} at {}:{}", member.host, member.port))
    };
    if leader != status.node.0 {
        let nobody = if status.config.settings.service_mode { NOBODY_CHOSEN } else { NO_LEADER };
        let known = place(NodeId(leader));
        return known.map_or(nobody.to_owned(), |place| format!("Connect to the leader, {place}."));
    }
    match (status.hands_over_to.and_then(place), status.missing_standbys()) {
        (Some(place), _) => format!("Leadership is moving to {place}; connect there."),
        (None, Some(biha_core::MissingStandbys { working, needed, is_below_minimum })) => {
            let remedy = match is_below_minimum {
                true => format!(
                    ", or after this statement in biha_db: SELECT biha.set_sync_standbys_min({working})"
                ),
                false => String::new(),
            };
            format!(
                "The leader has {working} of the {needed} required synchronous standbys; it accepts writes when it has them{remedy}."
            )
        }
        (None, None) => {
            "The leader does not reach enough nodes; it accepts writes again when it does.".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use biha_core::{ClusterConfig, Member, Mode, Term};

    use super::*;

    fn status(hands_over_to: Option<u32>) -> Status {
        let member = |id: u16| {
            let member = Member::new(format!("host{id}"), 5430 + id, 5440 + id, Mode::Regular);
            (NodeId(id.into()), member)
        };
        Status {
            node: NodeId(1),
            term: Term(4),
            config: ClusterConfig { members: [1, 2].map(member).into(), ..ClusterConfig::default() },
            handover_has_begun: hands_over_to.is_some(),
            hands_over_to: hands_over_to.map(NodeId),
            ..Status::default()
        }
    }

    #[test]
    fn the_hint_says_where_writes_go() {
        let no_quorum = "The leader does not reach enough nodes; it accepts writes again when it does.";
        for (hands_over_to, leader, expected) in [
            (None, 0, NO_LEADER),
            (None, 1, no_quorum),
            (None, 2, "Connect to the leader, node 2 at host2:5432."),
            (None, 3, NO_LEADER),
            (Some(2), 1, "Leadership is moving to node 2 at host2:5432; connect there."),
        ] {
            assert_eq!(hint(Some(&status(hands_over_to)), leader), expected, "{hands_over_to:?} {leader}");
        }
        assert_eq!(hint(None, 2), NO_LEADER);
        let mut status = status(None);
        status.config.settings.service_mode = true;
        assert_eq!(hint(Some(&status), 0), NOBODY_CHOSEN);
    }
}
