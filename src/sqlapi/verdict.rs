//! Which level of durability is in force, as several SQL functions report it.

use std::sync::atomic::Ordering;

use biha_core::{ClusterConfig, Level, Verdict};
use pgrx::warning;

use crate::board::{self, Status};

/// Why a configuration that is lossless does not protect all commits yet.
pub(super) const CATCHING_UP: &str = "the standbys have not received all earlier commits yet";

/// The verdict on the configuration, with what only this server knows: a change in progress, and commits that have asked for less.
pub(super) fn verdict(status: &Status) -> Verdict {
    let verdict = status.config.durability();
    if status.raises_durability && verdict.in_force == Level::Node {
        let text =
            format!("durability {} is not in force: {CATCHING_UP}", verdict.level.max(Level::Node).name());
        return Verdict { in_force: Level::Async, text, ..verdict };
    }
    if let Some(bound) = status.config.settings.max_loss.filter(|_| status.raises_durability) {
        return Verdict {
            text: format!("durability async: max_loss {bound} is not in force: {CATCHING_UP}"),
            ..verdict
        };
    }
    match lowered_commits().filter(|_| verdict.in_force > Level::Async) {
        Some(exception) => Verdict { text: format!("{}; {exception}", verdict.text), ..verdict },
        None => verdict,
    }
}

/// Says how many commits on this server did not wait for synchronous standbys, if any.
pub(super) fn lowered_commits() -> Option<String> {
    let count = board::commits().lowered.load(Ordering::Relaxed);
    (count > 0)
        .then(|| format!("but {count} commits since this server started asked for less (synchronous_commit)"))
}

/// Warns if the chosen level is not in force after a change.
pub(super) fn warn_if_not_in_force(config: &ClusterConfig) {
    let verdict = config.durability();
    // The other site receives the earlier commits within moments.
    let catches_up = config.settings.sync_sites_behind && config.has_other_site();
    if verdict.in_force < verdict.level && !catches_up {
        warning!("{}", verdict.text);
    }
}
