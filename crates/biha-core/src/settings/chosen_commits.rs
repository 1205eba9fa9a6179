//! The settings about commits, reduced to what the operator has chosen.

use crate::{Level, MaxLoss, Settings, WhenUnavailable};

/// What commits wait for, as the operator has chosen it. A number is `None` if it follows from the level or the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChosenCommits {
    /// The durability level.
    pub level: Level,
    /// The bound on asynchronous loss.
    pub max_loss: Option<MaxLoss>,
    /// What commits do while the level or the bound cannot be kept.
    pub when: WhenUnavailable,
    /// `biha.sync_standbys`.
    pub standbys: Option<u32>,
    /// `biha.sync_standbys_min`.
    pub standbys_min: Option<i32>,
    /// `biha.sync_sites`.
    pub sites: Option<u32>,
}

impl ChosenCommits {
    /// The choices from which these settings follow.
    pub fn of(settings: &Settings) -> ChosenCommits {
        let (level, max_loss) = (settings.durability.level, settings.max_loss);
        let is_chosen = match level {
            Level::Async => max_loss.is_none() && settings.full_sync_standbys() > 0,
            Level::Node | Level::Site => settings.durability.standbys_overridden,
        };
        let standbys = is_chosen.then(|| settings.full_sync_standbys());
        let when = settings.when_unavailable();
        let derived = ChosenCommits { level, max_loss, when, standbys, standbys_min: None, sites: None };
        ChosenCommits {
            standbys_min: Some(settings.sync_standbys_min).filter(|min| *min != derived.effective_min()),
            sites: Some(settings.sync_sites).filter(|sites| *sites != derived.effective_sites()),
            ..derived
        }
    }

    /// The value of `biha.sync_standbys_min` that results.
    pub fn effective_min(self) -> i32 {
        let is_derived = self.level != Level::Async || self.max_loss.is_some();
        self.standbys_min.unwrap_or(if is_derived && self.when == WhenUnavailable::Continue { 0 } else { -1 })
    }

    /// The value of `biha.sync_sites` that results.
    pub fn effective_sites(self) -> u32 {
        self.sites.unwrap_or(u32::from(self.level == Level::Site))
    }
}
