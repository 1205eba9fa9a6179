//! The worker "biha parameters": it reads the table, makes a trial start, updates this node's files, and has the server reload.
//!
//! Every node makes this trial itself, because it may have been down when the leader asked the members.

use std::path::Path;
use std::time::Duration;

use pgrx::bgworkers::BackgroundWorker;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode, log, pg_guard, pg_sys};

use super::refusal::Refusal;
use super::rule_trial::Lock;
use super::table::{self, Version};
use super::{own_role, try_start};
use crate::board::parameters::{self as board, Outcome};
use crate::files::cluster_rules::{self, Update};
use crate::files::{cluster_conf, paths};
use crate::members::role::DATABASE;
use crate::pg::{database_worker, recovery, settings, xact, xlog};
use crate::settings::guc;
use crate::settings::parameters::{Parameters, Role};

/// How long the worker may take, including the trial start.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long it waits for the end of a trial of client rules.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The worker's main function.
#[pg_guard]
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn biha_parameters_main(_argument: pg_sys::Datum) {
    database_worker::connect(DATABASE, None, TIMEOUT);
    settings::set_for_session(c"lock_timeout", c"2s");
    // Both conditions must be tested before the snapshot is taken with which the table is read.
    let has_replayed_all = !recovery::in_progress() || recovery::awaits_wal();
    let is_uncommitted = BackgroundWorker::transaction(|| board::is_uncommitted(xact::is_in_progress));
    match BackgroundWorker::transaction(table::newest) {
        Ok(version) => {
            let outcome = update(&version, has_replayed_all);
            board::report(if is_uncommitted { Outcome::Uncommitted } else { outcome });
        }
        Err(error) => log!("could not read biha.parameter_versions: {error}"),
    }
}

fn update(version: &Version, has_replayed_all: bool) -> Outcome {
    // After a crash a standby opens before it has replayed all that it had replayed earlier. Otherwise a lower number means
    // that a failover has lost the change.
    if version.number < guc::PARAMETERS_VERSION.get() && !has_replayed_all {
        return Outcome::Behind;
    }
    let is_unused = version.number == 0 && !Path::new(paths::CLUSTER_CONF).exists();
    let outcome = match if is_unused { Ok(Outcome::Unused) } else { apply(version) } {
        Ok(Outcome::Uncommitted) => return Outcome::Uncommitted,
        Ok(outcome) => outcome,
        Err(reason) => {
            report(&Refusal { version: version.number, reason });
            if let Err(error) = keep_previous(version.number) {
                log!("could not apply the previous cluster parameters for this role: {error}");
            }
            return Outcome::Refused;
        }
    };
    if let Err(error) = Refusal::remove() {
        log!("could not remove file {error}");
    }
    outcome
}

fn apply(version: &Version) -> Result<Outcome, String> {
    let parameters = version.parameters.as_ref()?;
    // The row may have been inserted without biha's functions.
    parameters.check().map_err(|invalid| invalid.message)?;
    let Some(_lock) = Lock::acquire(LOCK_TIMEOUT)? else { return Ok(Outcome::Uncommitted) };
    let text = cluster_conf::text(version.number, &parameters.of(own_role()));
    let is_tried = switch_role(version.number, parameters)?;
    if !is_tried || !cluster_rules::updates(parameters)?.is_empty() {
        try_start(parameters)?;
        // The files are read again, so that an edit during the trial is not lost. The version is written last, because it tells
        // others that the rules are in force.
        cluster_rules::updates(parameters)?.iter().try_for_each(Update::install)?;
        install(version.number, &text)?;
    } else if version.number != guc::PARAMETERS_VERSION.get() {
        xlog::signal_postmaster(libc::SIGHUP);
        return Ok(Outcome::Unloaded);
    }
    Ok(Outcome::Applied)
}

/// After a refusal, the version in force must still follow the node's role.
fn keep_previous(refused: i32) -> Result<(), String> {
    let number = guc::PARAMETERS_VERSION.get();
    if !(1..refused).contains(&number) {
        return Ok(());
    }
    let previous = BackgroundWorker::transaction(|| table::numbered(number)).map_err(|e| e.to_string())?;
    switch_role(number, &previous.parameters?).map(drop)
}

/// Installs the values for the present role if this version is installed for either role, and returns whether it is.
///
/// The trial covers both roles. It is not repeated at a failover, where a fault that has nothing to do with the parameters
/// would leave the new leader with a follower's values.
fn switch_role(number: i32, parameters: &Parameters) -> Result<bool, String> {
    let text_of = |role| cluster_conf::text(number, &parameters.of(role));
    let is_tried = Role::BOTH.into_iter().any(|role| cluster_conf::is_installed(&text_of(role)));
    let text = text_of(own_role());
    if is_tried && !cluster_conf::is_installed(&text) {
        install(number, &text)?;
    }
    Ok(is_tried)
}

fn install(number: i32, text: &str) -> Result<(), String> {
    cluster_conf::install(text).map_err(|error| format!("could not write the parameters: {error}"))?;
    log!("applying version {number} of the cluster parameters");
    xlog::signal_postmaster(libc::SIGHUP);
    Ok(())
}

/// Warns once of each refused version.
fn report(refusal: &Refusal) {
    let Refusal { version, reason } = refusal;
    let is_new = Refusal::read().is_none_or(|last| last.version != *version);
    if let Err(error) = refusal.write() {
        log!("could not write file \"{}\": {error}", paths::REFUSED_PARAMETERS);
    }
    if is_new {
        let text =
            format!("version {version} of the cluster parameters is not applied on this node: {reason}");
        ErrorReport::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text, "biha")
            .set_detail("This node keeps its previous parameters.")
            .set_hint(
                "Change the parameter for the cluster, or override it here with ALTER SYSTEM and reload.",
            )
            .report(PgLogLevel::WARNING);
    }
}
