//! Which level of durability is in force.

use std::sync::atomic::Ordering;

use biha_core::{DurabilityVerdict, Level};

use crate::board::{self, Status};

/// Why a configuration that is lossless does not protect all commits yet.
pub const CATCHING_UP: &str = "the standbys have not received all earlier commits yet";
pub const ONLY_COPY: &str =
    "a referee has removed WAL that no follower has received, so only the leader has those commits";

/// The verdict on the configuration, with what only this server knows: a change in progress, and commits that have asked for less.
pub fn verdict(status: &Status) -> DurabilityVerdict {
    let verdict = status.config.durability();
    if status.lacks_second_copy && verdict.in_force > Level::Async {
        let text =
            format!("durability {} is not in force: {ONLY_COPY}", verdict.level.max(Level::Node).name());
        return DurabilityVerdict { in_force: Level::Async, text, ..verdict };
    }
    if status.raises_durability && verdict.in_force == Level::Node {
        let text =
            format!("durability {} is not in force: {CATCHING_UP}", verdict.level.max(Level::Node).name());
        return DurabilityVerdict { in_force: Level::Async, text, ..verdict };
    }
    if let Some(bound) = status.config.settings.max_loss.filter(|_| status.raises_durability) {
        return DurabilityVerdict {
            text: format!("durability async: max_loss {bound} is not in force: {CATCHING_UP}"),
            ..verdict
        };
    }
    match lowered_commits().filter(|_| verdict.in_force > Level::Async) {
        Some(exception) => DurabilityVerdict { text: format!("{}; {exception}", verdict.text), ..verdict },
        None => verdict,
    }
}

/// Says how many commits on this server did not wait for synchronous standbys, if any.
pub fn lowered_commits() -> Option<String> {
    let count = board::commits().lowered.load(Ordering::Relaxed);
    (count > 0)
        .then(|| format!("but {count} commits since this server started asked for less (synchronous_commit)"))
}
