//! `biha.rotate()` and `biha.rotation()`: replacing the cluster's secrets.

use std::time::{Duration, Instant};

use biha_io::secrets::{Overview, Refusal, Request, Secret};
use pgrx::prelude::*;

use super::{error_with_detail, error_with_hint, invalid, published_status, require};
use crate::board;
use crate::health::view;
use crate::pg::processes::wait;
use crate::pg::recovery;
use crate::pg::text::Text;

/// How long a member may take to report.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader may take to store the beginning of a rotation.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Begins a rotation. Returns false if the same one is in progress already.
#[pg_extern(volatile, parallel_unsafe)]
fn rotate(secret: Option<Text>, force: default!(Option<bool>, false)) -> bool {
    let secret = secret.as_deref();
    let secret = Secret::parse(require("secret", secret)).unwrap_or_else(|| {
        invalid("unrecognized secret", "Valid values are \"password\", \"certificates\", \"ca\" and \"all\".")
    });
    let request = Request { secret, force: require("force", force) };
    let refusal_in = |overview: &Overview| {
        overview.refusals.get(&secret).copied().filter(|refusal| request.is_refused_by(*refusal))
    };
    published_status();
    if recovery::in_progress() {
        refuse(Refusal::NotLeader);
    }
    let before = wait_for(READY_TIMEOUT, |overview| {
        !matches!(refusal_in(overview), Some(Refusal::NotLeader | Refusal::NoReport(_)))
    });
    match refusal_in(&before) {
        Some(Refusal::Unfinished(running)) if running == secret => return false,
        Some(refusal) => refuse(refusal),
        None => board::secrets::request(request),
    }
    let version = before.rotation.map(|rotation| rotation.version);
    let has_begun = |overview: &Overview| {
        overview.rotation.as_ref().is_some_and(|new| Some(new.version) > version && new.secret == secret)
    };
    let after = wait_for(BEGIN_TIMEOUT, |overview| has_begun(overview) || refusal_in(overview).is_some());
    match refusal_in(&after) {
        _ if has_begun(&after) => {
            let first = after.rotation.map(|rotation| rotation.version);
            wait_for(READY_TIMEOUT, |overview| {
                overview.rotation.as_ref().is_some_and(|now| now.is_distributed || Some(now.version) > first)
            });
            true
        }
        Some(refusal) => refuse(refusal),
        None => error_with_detail(
            PgSqlErrorCode::ERRCODE_IO_ERROR,
            "could not begin the rotation",
            &after.error.unwrap_or_default(),
            "Check the leader's disk. biha.rotation() shows whether the rotation has begun since.",
        ),
    }
}

/// The unfinished rotation, as this node knows it.
#[pg_extern(volatile, parallel_safe)]
fn rotation()
-> TableIterator<'static, (name!(secret, String), name!(stage, String), name!(waiting_for, Vec<i32>))> {
    published_status();
    TableIterator::new(
        view::rotation().map(|rotation| (rotation.secret, rotation.stage, rotation.waiting_for)),
    )
}

/// The overview, once it meets the condition or the timeout has passed.
fn wait_for(timeout: Duration, is_met: impl Fn(&Overview) -> bool) -> Overview {
    let start = Instant::now();
    loop {
        let is_late = start.elapsed() >= timeout;
        match board::secrets::overview() {
            Some(overview) if is_late || is_met(&overview) => return overview,
            None if is_late => error_with_hint(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "this node has not read its secrets yet",
                "Check its disk, and try again.",
            ),
            _ => wait::latch(POLL_INTERVAL),
        }
        check_for_interrupts();
    }
}

fn refuse(refusal: Refusal) -> ! {
    let (text, detail, hint) = match refusal {
        Refusal::NotLeader => error_with_hint(
            PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "secrets are rotated on a leader that accepts writes",
            "SELECT leader_id FROM biha.status_v shows which node leads.",
        ),
        Refusal::NoTls => (
            "cannot rotate secrets while biha.use_ssl is off".to_owned(),
            "The new secrets would travel unencrypted.",
            "Turn biha.use_ssl on, or change the password in pg_biha/secrets/pgsql_tmp/pgpass on every node.".to_owned(),
        ),
        Refusal::Unfinished(secret) => (
            format!("the rotation of {} is not finished", secret.noun()),
            "",
            "Start or remove the nodes for which biha.rotation() is waiting.".to_owned(),
        ),
        Refusal::NoReport(id) => (
            format!("node {id} has not reported its secrets to this leader"),
            "The password that it accepts is not known.",
            format!("Start it, or remove it: bihactl remove --id {id}"),
        ),
        Refusal::Repairing(id) => (
            format!("node {id} may be in a rewind or re-clone"),
            "It would not receive the new password, which it needs to finish.",
            format!("Wait until it is online, or remove it: bihactl remove --id {id}"),
        ),
        Refusal::ForeignCertificates(id) => (
            format!("node {id} has certificates that biha does not manage"),
            "Its settings name other files than those in pg_biha, or ca.crt and ca.key are not the authority that biha has created.",
            "Replace the certificates by hand, and reload the configuration.".to_owned(),
        ),
        Refusal::Evicted(id) => (
            format!("node {id} was evicted, and could not rejoin under a new certificate authority"),
            "",
            format!("Wait until it has rejoined, or remove it: bihactl remove --id {id}"),
        ),
        Refusal::ForcedQuorum => (
            "the certificate authority is not replaced after a forced quorum without confirmation".to_owned(),
            "The nodes that were left out could no longer learn of their removal. If they returned, they could keep a second leader.",
            "Make sure that those nodes have rejoined or can never start again. Then add force => true, or --force for bihactl.".to_owned(),
        ),
    };
    error_with_detail(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, text, detail, &hint)
}
