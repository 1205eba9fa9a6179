//! `max_connections` and four other settings, which on a standby must be at least as high as on the primary whose WAL
//! it replays.
//!
//! The control file has the values that are needed. Each start of a member is a standby's, so with lower values in its
//! configuration files it would not start again. Instead it runs with the values that are needed, and reports that its
//! own are waiting. If a leader has raised one of these settings, a follower replays that from the WAL: PostgreSQL then
//! updates the control file and pauses the replay, and the agent restarts the follower in place.

use std::ffi::{CStr, CString};

use biha_core::protocol_texts::waiting_setting;
use pgrx::{GucContext, GucFlags, GucRegistry, GucSetting, PgLogLevel};

use crate::lifecycle::messages::report;
use crate::pg::{control, recovery, settings};

/// Names of the settings, in the order of [`control::ControlFile::limits`].
const NAMES: [&CStr; 5] = [
    c"max_connections",
    c"max_worker_processes",
    c"max_wal_senders",
    c"max_prepared_transactions",
    c"max_locks_per_transaction",
];

/// The setting that shows which values are waiting.
const WAITING: &CStr = c"biha.waiting_settings";
static WAITING_SETTINGS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

/// Defines `biha.waiting_settings`. To be called in `_PG_init`.
pub fn register() {
    GucRegistry::define_string_guc(
        WAITING,
        c"Shows the settings whose configured values are pending because a standby needs higher values.",
        c"Empty if there are none.",
        &WAITING_SETTINGS,
        GucContext::Internal,
        GucFlags::DISALLOW_IN_FILE,
    );
}

/// Raises the settings that are lower than this server needs. To be called in `_PG_init` of the postmaster, as they
/// determine the size of shared memory.
pub fn raise() {
    let mut waiting = Vec::new();
    for (name, configured, needed) in too_low() {
        settings::set_at_start(name, &needed.to_string());
        waiting.push(waiting_setting(&name.to_string_lossy(), &configured.to_string(), &needed.to_string()));
    }
    settings::set_read_only(WAITING, &waiting.join(", "));
}

/// The settings that are lower in the configuration files than a standby needs, for the log. To be called before
/// [`raise`].
pub fn lowered() -> Vec<String> {
    too_low()
        .iter()
        .map(|(name, configured, _)| format!("{} = {configured}", name.to_string_lossy()))
        .collect()
}

/// The settings that are lower than a standby needs here: name, value, and the value that is needed.
fn too_low() -> Vec<(&'static CStr, i32, i32)> {
    let Some(file) = control::read() else { return Vec::new() };
    let all = NAMES.into_iter().zip(file.limits).map(|(name, needed)| (name, value(name), needed));
    all.filter(|(_, value, needed)| value < needed).collect()
}

fn value(name: &CStr) -> i32 {
    settings::get(name).and_then(|value| value.parse().ok()).unwrap_or(i32::MAX)
}

/// Warns of values that are waiting. To be called when the server starts.
pub fn report_waiting() {
    let waiting = settings::get(WAITING).unwrap_or_default();
    if !waiting.is_empty() {
        report(
            PgLogLevel::WARNING,
            format!("settings are pending: {waiting}"),
            Some(
                "A standby needs at least the values of the last leader. Lower values take effect when all nodes are stopped, \
                 the leader last, and started again.",
            ),
        );
    }
}

/// A setting that is too low for the replay to continue, with the value that is needed.
pub fn missing_for_replay() -> Option<String> {
    if !recovery::in_progress() {
        return None;
    }
    let (name, _, needed) = too_low().into_iter().next()?;
    Some(format!("{} = {needed}", name.to_string_lossy()))
}
