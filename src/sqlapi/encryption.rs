//! `biha.set_encryption()`: begins or ends the encryption of replication and copies, in steps that lock no member out.
//!
//! An interrupted call leaves [`Encryption::Offer`], which works with members in either other state. The next call continues from there.

use std::time::{Duration, Instant};

use biha_core::{Command, Diagnostic, Encryption, Mode, NodeId, Setting, failure};
use pgrx::prelude::*;

use super::command::submit;
use super::{error_with_detail, published_status, require};
use crate::files::paths;
use crate::members::call::{Member, Waiter};
use crate::members::logins;
use crate::members::request::Statements;
use crate::pg::processes::wait;
use crate::pg::report::ToPostgres;

/// How long a member may take to answer, or to apply a step.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const USES_TLS: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

/// The member at which a step has failed, and the reason.
type Obstacle = (NodeId, String);

#[pg_extern(volatile, parallel_unsafe)]
fn set_encryption(enable: Option<bool>) -> bool {
    let enable = require("enable", enable);
    let before = published_status().config.settings.encryption;
    match (before, enable) {
        (Encryption::Require, true) | (Encryption::Off, false) => {}
        (_, true) => turn_on(before),
        (_, false) => turn_off(),
    }
    true
}

fn turn_on(before: Encryption) {
    if let Err((id, why)) =
        no_evicted_node().and_then(|()| for_each_member(|id, _| await_true(id, "SELECT true")))
    {
        refuse(format!("node {id} could not be queried"), &why, "Start it or remove it, and repeat this.");
    }
    change(Encryption::Offer);
    let verified = for_each_member(|id, mode| {
        await_true(id, USES_TLS)?;
        logins::test(Member::encrypted(id, logins::NAME), mode, MEMBER_TIMEOUT, Waiter::Session)
            .map_err(Diagnostic::of)
    });
    if let Err((id, why)) = verified {
        change(before);
        refuse(
            format!("node {id} does not accept an encrypted and verified login"),
            &why,
            "Its pg_hba.conf must admit biha_replication_user over TLS with scram-sha-256, and its certificate must be signed with \
             RSA or ECDSA. Its log shows why a certificate was not loaded.",
        );
    }
    change(Encryption::Require);
    if let Err((id, why)) = await_everywhere(Encryption::Require) {
        warn(
            format!("node {id} has not confirmed that it requires encryption"),
            &why,
            "It does when it hears from the leader.",
        );
    }
}

/// The first step needs no login, so it also helps if the members cannot verify each other any more.
fn turn_off() {
    change(Encryption::Offer);
    // A node that still requires TLS could not finish an interrupted re-clone, during which it learns of no change.
    match no_evicted_node().and_then(|()| await_everywhere(Encryption::Offer)).and_then(|()| rules_that_need_tls()) {
        Ok(rules) if rules.is_empty() => change(Encryption::Off),
        Ok(rules) => Diagnostic::new("encryption is no longer required, but the servers still offer TLS because client rules need it").detail(format!("These rules require TLS. {}", rules.join(" "))).hint("Change these rules, or give the servers their own certificates and turn \"ssl\" on. Then repeat this.").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST),
        Err((id, why)) => warn(
            format!("encryption is no longer required, but the servers still offer it for node {id}"),
            &why,
            "Repeat this when that node is back.",
        ),
    }
}

/// A sentence for each node whose rules require TLS, which the node offers only because biha supplies the certificate.
fn rules_that_need_tls() -> Result<Vec<String>, Obstacle> {
    let query = format!(
        "SELECT string_agg(rule, '; ') FROM biha.client_rules() WHERE rule ~ '^hostssl |^hostnossl .* reject( |$)' AND current_setting('ssl_cert_file') = '{}'",
        paths::TLS_FILES[0].to_string_lossy()
    );
    let mut found = Vec::new();
    for_each_member(|id, mode| {
        if mode == Mode::Regular {
            let rules = ask(id, &query)?;
            found.extend(
                rules.lines().filter(|line| !line.is_empty()).map(|line| format!("Node {id}: {line}.")),
            );
        }
        Ok(())
    })?;
    Ok(found)
}

/// Changes the setting, and waits until this node's connection strings follow it.
fn change(encryption: Encryption) {
    submit(&Command::Set(vec![Setting::Encryption(encryption)]));
    wait_for(|| published_status().config.settings.encryption == encryption);
}

fn no_evicted_node() -> Result<(), Obstacle> {
    let evicted = published_status().config.given_up.into_keys().next();
    evicted.map_or(Ok(()), |id| Err((id, "It was evicted with its site, and may rejoin.".to_owned())))
}

fn await_everywhere(encryption: Encryption) -> Result<(), Obstacle> {
    let query = format!("SELECT current_setting('biha.encryption') = '{}'", encryption.name());
    for_each_member(|id, _| await_true(id, &query))
}

/// Includes this node. A referee without WAL neither makes nor accepts the members' connections.
fn for_each_member(mut step: impl FnMut(NodeId, Mode) -> Result<(), Diagnostic>) -> Result<(), Obstacle> {
    let mut members =
        published_status().config.members.into_iter().filter(|(_, member)| member.mode != Mode::Referee);
    members.try_for_each(|(id, member)| step(id, member.mode).map_err(|why| (id, why.into())))
}

/// Repeats a query until it returns true, each time in a new session. A failed login ends the wait.
fn await_true(member: NodeId, query: &str) -> Result<(), Diagnostic> {
    let end = Instant::now() + MEMBER_TIMEOUT;
    while Instant::now() < end {
        if ask(member, query)? == "t" {
            return Ok(());
        }
        wait::latch(POLL_INTERVAL);
        pgrx::check_for_interrupts();
    }
    Err(failure!("It has not applied the change within {} s.", MEMBER_TIMEOUT.as_secs()))
}

fn ask(member: NodeId, query: &str) -> Result<String, Diagnostic> {
    let member = Member::with_id(member, "biha_set_encryption").map_err(Diagnostic::of)?;
    member.call(&Statements(&[query]), MEMBER_TIMEOUT, Waiter::Session).map_err(Diagnostic::of)
}

/// The wait must not delay a cancel or a shutdown.
fn wait_for(mut holds: impl FnMut() -> bool) {
    wait::until(MEMBER_TIMEOUT, || {
        pgrx::check_for_interrupts();
        holds()
    });
}

fn refuse(text: String, detail: &str, hint: &str) -> ! {
    error_with_detail(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, text, detail, hint)
}

fn warn(text: String, detail: &str, hint: &str) {
    Diagnostic::new(text)
        .detail(detail)
        .hint(hint)
        .report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING);
}
