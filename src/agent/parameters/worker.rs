//! The worker "biha parameters": it reads the table, makes a trial start, updates this node's files, and has the server reload.
//!
//! Every node makes this trial itself, because it may have been down when the leader asked the members.

use std::path::Path;
use std::time::Duration;

use biha_core::{Diagnostic, failure};
use pgrx::bgworkers::BackgroundWorker;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, spi};

use super::refusal::Refusal;
use super::table::{self, Version};
use super::trial_lock::Lock;
use super::value_trial::{self, Failure};
use super::{own_role, restart_trial, try_start, withdrawal};
use crate::board::parameters::{self as board, ParameterWorkerEnd};
use crate::files::cluster_rules::{self, Update};
use crate::files::probation::Probation;
use crate::files::{cluster_conf, paths};
use crate::members::role::DATABASE;
use crate::pg::report::ToPostgres;
use crate::pg::sessions::database_worker;
use crate::pg::task::Task;
use crate::pg::{recovery, settings, xact, xlog};
use crate::settings::guc;
use crate::settings::parameters::{Parameters, Role};

/// How long it waits for the end of a trial of client rules.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The worker's main function.
pub fn main() {
    database_worker::connect(DATABASE, None, Task::Parameters.timeout());
    settings::set_for_session(c"lock_timeout", c"2s");
    // Both conditions must be tested before the snapshot is taken with which the table is read.
    let has_replayed_all = !recovery::in_progress() || recovery::awaits_wal();
    let is_uncommitted = BackgroundWorker::transaction(|| board::is_uncommitted(xact::is_in_progress));
    let read = || spi::Result::Ok((table::newest()?, table::rolled_back()?));
    match BackgroundWorker::transaction(read) {
        Ok((newest, None)) => {
            let outcome = update(&newest, has_replayed_all);
            withdrawal::announce(&newest);
            if withdrawal::due(&newest).is_some() && !store_rollback(withdrawal::store) {
                return;
            }
            board::report(if is_uncommitted { ParameterWorkerEnd::Uncommitted } else { outcome });
        }
        // Without an outcome the agent starts the next worker soon, until a leader has stored the rollback.
        Ok((_, Some(earlier))) => {
            update(&earlier, true);
            store_rollback(table::store_rollback);
        }
        Err(error) => log!("could not read biha.parameter_versions: {error}"),
    }
}

/// Returns whether this node could run the transaction.
fn store_rollback(store: fn() -> spi::Result<()>) -> bool {
    crate::board::gate().is_open()
        && BackgroundWorker::transaction(store)
            .inspect_err(|error| log!("could not store the rollback of the cluster parameters: {error}"))
            .is_ok()
}

fn update(version: &Version, has_replayed_all: bool) -> ParameterWorkerEnd {
    // After a crash a standby opens before it has replayed all that it had replayed earlier. Otherwise a lower number means
    // that a failover has lost the change.
    if version.number < guc::PARAMETERS_VERSION.get() && !has_replayed_all {
        return ParameterWorkerEnd::Behind;
    }
    let is_unused = version.number == 0 && !Path::new(paths::CLUSTER_CONF).exists();
    let outcome = match if is_unused { Ok(ParameterWorkerEnd::Unused) } else { apply(version) } {
        Ok(ParameterWorkerEnd::Uncommitted) => return ParameterWorkerEnd::Uncommitted,
        Ok(outcome) => outcome,
        Err(refusal) => {
            report(&refusal);
            if let Err(error) = keep_previous(version.number) {
                log!("could not apply the previous cluster parameters for this role: {error}");
            }
            return ParameterWorkerEnd::Refused;
        }
    };
    if let Err(error) = Refusal::remove() {
        log!("could not remove file {error}");
    }
    outcome
}

fn apply(version: &Version) -> Result<ParameterWorkerEnd, Refusal> {
    let refusal =
        |reason: Diagnostic| Refusal { version: version.number, reason: reason.into(), harmful: None };
    let parameters = version.parameters.as_ref().map_err(|reason| refusal(Diagnostic::of(reason)))?;
    // The row may have been inserted without biha's functions.
    parameters.check().map_err(|invalid| refusal(invalid.message.into()))?;
    let Some(lock) = Lock::acquire(LOCK_TIMEOUT).map_err(refusal)? else {
        return Ok(ParameterWorkerEnd::Uncommitted);
    };
    let (retries, harmful) =
        (board::take_retry_request(), Some(crc32c::crc32c(parameters.to_json().as_bytes())));
    restart_trial::conclude(retries).map_err(|error| refusal(Diagnostic::of(error)))?;
    if let Some(last) =
        Refusal::read().filter(|last| !retries && (last.version, last.harmful) == (version.number, harmful))
    {
        return Err(last);
    }

    let text = text_of(version.number, parameters, own_role());
    let is_tried = switch_role(version.number, parameters).map_err(refusal)?;
    let mut outcome = ParameterWorkerEnd::Applied;
    if !is_tried || !cluster_rules::updates(parameters).map_err(refusal)?.is_empty() {
        try_start(parameters).map_err(refusal)?;
        match value_trial::adopt(&lock, &text) {
            Ok(()) => install_version(version.number, parameters, &text).map_err(refusal)?,
            Err(Failure::Harmful(reason)) if undo_everywhere(version.number, &reason) => {
                return Ok(ParameterWorkerEnd::Uncommitted);
            }
            Err(Failure::Harmful(reason)) => {
                return Err(Refusal { harmful, ..refusal(failure!("with these parameters {reason}")) });
            }
            Err(Failure::Interrupted(_)) => return Ok(ParameterWorkerEnd::Uncommitted),
            Err(Failure::NotTried(reason)) => return Err(refusal(reason.into())),
        }
    } else if version.number != guc::PARAMETERS_VERSION.get() {
        xlog::signal_postmaster(libc::SIGHUP);
        outcome = ParameterWorkerEnd::Unloaded;
    }
    match restart_trial::failed(&cluster_conf::text(0, &parameters.all))
        .as_ref()
        .and_then(Probation::objection)
    {
        Some(reason) => {
            Err(refusal(failure!("the values that need a restart were taken back, because {reason}")))
        }
        None => Ok(outcome),
    }
}

/// Some values harm only a leader, so the followers have accepted them, and the next leader would use them. Returns whether this node
/// leads, and has requested the previous version for the whole cluster.
fn undo_everywhere(number: i32, reason: &str) -> bool {
    let previous = guc::PARAMETERS_VERSION.get();
    if recovery::in_progress() || previous >= number {
        return false;
    }
    let stored_at = || {
        let time = table::changed_at().ok()?;
        time.filter(|_| table::newest().is_ok_and(|newest| newest.number == number))
    };
    let Some(replaces) = BackgroundWorker::transaction(stored_at) else { return false };
    pgrx::warning!(
        "version {number} of the cluster parameters is rolled back on all nodes, because with it {reason}"
    );
    crate::board::incidents::request_rollback(replaces, previous);
    true
}

/// The text of this node's file. It keeps the previous values in place of values that have failed after a restart.
fn text_of(number: i32, parameters: &Parameters, role: Role) -> String {
    let text = cluster_conf::text(number, &parameters.of(role));
    match restart_trial::failed(&text) {
        Some(failed) => cluster_conf::replace(&text, &failed.new, &failed.previous),
        None => text,
    }
}

/// The rule files are read again, so that an edit during the trial is not lost. The version is written last, because it tells others
/// that the rules are in force.
fn install_version(number: i32, parameters: &Parameters, text: &str) -> Result<(), Diagnostic> {
    cluster_rules::updates(parameters)?.iter().try_for_each(Update::install)?;
    restart_trial::begin(&cluster_conf::text(number, &parameters.all))
        .map_err(|error| failure!("could not write file \"{}\": {error}", paths::PROBATION))?;
    install(number, text)
}

/// After a refusal, the version in force must still follow the node's role.
fn keep_previous(refused: i32) -> Result<(), Diagnostic> {
    let number = guc::PARAMETERS_VERSION.get();
    if !(1..refused).contains(&number) {
        return Ok(());
    }
    let previous = BackgroundWorker::transaction(|| table::numbered(number)).map_err(Diagnostic::of)?;
    switch_role(number, &previous.parameters?).map(drop)
}

/// Installs the values for the present role if this version is installed for either role, and returns whether it is.
///
/// The trial covers both roles. It is not repeated at a failover, where a fault that has nothing to do with the parameters
/// would leave the new leader with a follower's values.
fn switch_role(number: i32, parameters: &Parameters) -> Result<bool, Diagnostic> {
    let text_of = |role| text_of(number, parameters, role);
    let is_tried = Role::BOTH.into_iter().any(|role| cluster_conf::is_installed(&text_of(role)));
    let text = text_of(own_role());
    if is_tried && !cluster_conf::is_installed(&text) {
        install(number, &text)?;
    }
    Ok(is_tried)
}

fn install(number: i32, text: &str) -> Result<(), Diagnostic> {
    cluster_conf::install(text).map_err(|error| failure!("could not write the parameters: {error}"))?;
    log!("applying version {number} of the cluster parameters");
    xlog::signal_postmaster(libc::SIGHUP);
    Ok(())
}

/// Warns once of each refused version.
fn report(refusal: &Refusal) {
    let Refusal { version, reason, .. } = refusal;
    let is_new = Refusal::read().is_none_or(|last| last.version != *version);
    if let Err(error) = refusal.write() {
        log!("could not write file \"{}\": {error}", paths::REFUSED_PARAMETERS);
    }
    if is_new {
        let text =
            format!("version {version} of the cluster parameters is not applied on this node: {reason}");
        Diagnostic::new(text).detail("This node keeps its previous parameters.").hint("Change the parameter for the cluster, or override it here with ALTER SYSTEM and run \"bihactl reload\".").report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR);
    }
}
