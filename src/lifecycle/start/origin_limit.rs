//! Raises the limit on replication origins if replay needs more origins than this server allows.
//!
//! Unlike the other limits of a standby, this limit is not in the WAL. Replay fails at the first origin that does not fit, at every start and
//! on all followers at once, so the leader would lose its quorum.

use biha_io::record::{self, Class, Record};
use pgrx::PgLogLevel;

use crate::files::paths;
use crate::lifecycle::messages::{log, report, warn_could_not};
use crate::pg::{compat, settings};

/// PostgreSQL's highest value (`MAX_BACKENDS`).
const HIGHEST: u32 = 0x3FFFF;
/// The limit is doubled, but becomes at least this number.
const LEAST: u32 = 16;

/// If the file is lost, replay fails once more, and the limit is raised again.
const RECORD: Record<u32> = Record::with_format(
    paths::ORIGIN_LIMIT,
    Class::Cache,
    |limit| Ok(format!("{limit}\n").into_bytes()),
    record::decode_value,
);

fn current() -> u32 {
    settings::get(compat::ORIGIN_LIMIT).and_then(|value| value.parse().ok()).unwrap_or(HIGHEST)
}

fn recorded() -> Option<u32> {
    RECORD.load_or_set_aside().unwrap_or_default()
}

/// To be called in the exiting postmaster after replay has lacked an origin. Returns whether the next start has a higher limit.
pub fn record_higher() -> bool {
    let higher = current().saturating_mul(2).clamp(LEAST, HIGHEST);
    if higher <= current() {
        return false;
    }
    log(&format!("replay needs more replication origins, so their limit is raised to {higher}"), None);
    let written = RECORD.store(&higher);
    written.inspect_err(|error| warn_could_not("record the limit on replication origins", error)).is_ok()
}

/// Applies the recorded limit, unless the configuration has caught up with that limit. To be called in `_PG_init`.
pub fn raise() {
    if let Some(limit) = recorded().filter(|limit| *limit > current()) {
        settings::set_at_start(compat::ORIGIN_LIMIT, &limit.to_string());
    }
}

/// Warns if the recorded limit is in force. To be called when the server starts.
pub fn report_raised() {
    let Some(limit) = recorded().filter(|limit| *limit == current()) else { return };
    let text = format!(
        "parameter \"{}\" is raised to {limit}, because replay has needed that",
        compat::ORIGIN_LIMIT.to_string_lossy()
    );
    let hint = format!(
        "Give the parameter the leader's value on all nodes, and then remove the file \"{}\".",
        paths::ORIGIN_LIMIT
    );
    report(PgLogLevel::WARNING, text, Some(&hint));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_released_format() {
        let content = "32\n";
        assert_eq!(RECORD.rewritten(content).unwrap(), content);
    }
}
