//! `biha.set_durability()` and `biha.durability()`: what an acknowledged commit survives.

use std::str::FromStr;
use std::sync::atomic::Ordering;

use biha_core::{ClusterConfig, Level, Setting, Verdict};
use pgrx::prelude::*;

use super::command::change_settings;
use super::{invalid, published_status, require};
use crate::board::{self, Status};

#[pg_extern(volatile, parallel_unsafe)]
fn set_durability(level: Option<&str>, when_unavailable: default!(Option<&str>, "'wait'")) -> bool {
    change_settings(vec![Setting::Durability(
        choice("level", level),
        choice("when_unavailable", when_unavailable),
    )])
}

fn choice<T: FromStr<Err = String>>(name: &str, value: Option<&str>) -> T {
    let hint = "For example: biha.set_durability('node'), or biha.set_durability('site', 'continue').";
    require(name, value).parse().unwrap_or_else(|text: String| invalid(text, hint))
}

#[pg_extern(volatile, parallel_safe)]
fn durability() -> TableIterator<
    'static,
    (name!(level, String), name!(when_unavailable, String), name!(in_force, String), name!(verdict, String)),
> {
    let Verdict { level, when_unavailable, in_force, text } = verdict(&published_status());
    TableIterator::once((
        level.name().to_owned(),
        when_unavailable.name().to_owned(),
        in_force.name().to_owned(),
        text,
    ))
}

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
