//! The settings that all nodes share. `CONTRIBUTING.md` tells how to add one.

mod chosen_commits;
pub mod setting_values;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::chosen_commits::ChosenCommits;
pub use self::table::*;
use crate::{
    ConfigVersion, Diagnostic, Durability, Level, LevelOrigin, MaxLoss, Millis, NodeId, Schedule, Timeline,
    WallTime, WhenUnavailable, failure,
};

/// Settings that are the same on all nodes. Times are in ms.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Settings {
    /// Period of the leader's heartbeats; at least 10.
    pub heartbeat_send_period: u32,
    /// After so many missed heartbeats a peer is UNKNOWN; at least 2.
    pub heartbeat_max_lost: u32,
    /// Number of votes that elect a leader; `None` is the majority of the voters. A number that was given when the
    /// cluster was made takes effect once there are so many voters. Until then the majority is used.
    pub nquorum: Option<u32>,
    /// Number of live nodes, the leader included, that a leader needs to accept writes; `None` is nquorum. A number
    /// that was given when the cluster was made takes effect once there are so many members.
    pub minnodes: Option<u32>,
    /// A follower that has received no WAL for this time connects again.
    pub no_wal_on_follower: u32,
    /// How many standbys a commit waits for (the k in `ANY k (...)`); 0 is asynchronous. The leader may have lowered
    /// it: [`Settings::full_sync_standbys`] is the number that was set.
    pub sync_standbys: u32,
    /// Relaxed mode: how far the leader may lower that number automatically while standbys are missing; -1 is not at all.
    pub sync_standbys_min: i32,
    /// The number that was set, while the leader has lowered it.
    pub sync_standbys_lowered_from: Option<u32>,
    /// How strictly synchronous commits are protected.
    pub lossless: Lossless,
    /// Service mode: biha changes no roles and no data directories automatically.
    pub service_mode: bool,
    /// The site whose nodes vote, and one of which leads; empty if each member's vote is its own.
    pub voting_site: String,
    /// At how many sites besides the leader's a commit must be before it is acknowledged.
    pub sync_sites: u32,
    /// The number that is in force. It is lower while sites are missing in relaxed mode, or were evicted.
    pub sync_sites_now: u32,
    /// That number was raised, and the sites may still lack commits that were acknowledged before.
    pub sync_sites_behind: bool,
    /// The level of durability from which the numbers of standbys and sites are derived.
    pub durability: Durability,
    /// Who has chosen that level.
    pub level_origin: LevelOrigin,
    /// Equals the configuration's own version if the leader that made it may transfer a vote (`node/commit/vote_transfer.rs`). Any other
    /// value means nothing, so a leader that does not know this field revokes it with each change.
    pub vote_transfer_in: Option<ConfigVersion>,
    /// The joining members whose votes relaxed mode has taken, as opposed to new members.
    pub former_voters: BTreeSet<NodeId>,
    /// The switchover and the restart that are scheduled.
    pub schedule: Schedule,
    /// The scheduled switchover with this time is skipped unless this node leads.
    pub switchover_from: Option<(WallTime, NodeId)>,
    /// Whether the connections between the members' servers are encrypted.
    pub encryption: Encryption,
    /// How much a failover may lose. With a bound, `sync_standbys` is the number of standbys that must be within it.
    pub max_loss: Option<MaxLoss>,
    /// Writers are slowed so that a follower could finish its replay within this time.
    pub max_replay_lag: Option<Millis>,
    /// The restore in place that has begun, until every member has left the discarded history.
    pub restore: Option<InPlaceRestore>,
    /// The settings of later releases by their field numbers. This node keeps them and passes them on.
    pub unknown: BTreeMap<u16, Vec<u8>>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            heartbeat_send_period: 200,
            heartbeat_max_lost: 10,
            nquorum: None,
            minnodes: None,
            no_wal_on_follower: 20_000,
            sync_standbys: 0,
            sync_standbys_min: -1,
            sync_standbys_lowered_from: None,
            lossless: Lossless::default(),
            service_mode: false,
            voting_site: String::new(),
            sync_sites: 0,
            sync_sites_now: 0,
            sync_sites_behind: false,
            durability: Durability::default(),
            level_origin: LevelOrigin::default(),
            vote_transfer_in: None,
            former_voters: BTreeSet::new(),
            schedule: Schedule::default(),
            switchover_from: None,
            encryption: Encryption::default(),
            max_loss: None,
            max_replay_lag: None,
            restore: None,
            unknown: BTreeMap::new(),
        }
    }
}

/// The timelines of a restore in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InPlaceRestore {
    /// The last timeline of the history that the restore discards.
    pub discarded: Timeline,
    /// The timeline on which the recovered copy ends.
    pub restored: Timeline,
}

/// One change of [`Settings`]. The nodes send each other these as they are. A new one comes last, is skipped by serde, and
/// travels as a numbered field (`formats/numbered.rs`).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Setting {
    /// See [`Settings::heartbeat_send_period`].
    HeartbeatSendPeriod(u32),
    /// See [`Settings::heartbeat_max_lost`].
    HeartbeatMaxLost(u32),
    /// See [`Settings::nquorum`]; `None` returns to the majority.
    Nquorum(Option<u32>),
    /// See [`Settings::minnodes`]; `None` returns to the quorum.
    Minnodes(Option<u32>),
    /// See [`Settings::no_wal_on_follower`].
    NoWalOnFollower(u32),
    /// See [`Settings::sync_standbys`].
    SyncStandbys(u32),
    /// See [`Settings::sync_standbys_min`].
    SyncStandbysMin(i32),
    /// See [`Settings::lossless`].
    Lossless(Lossless),
    /// See [`Settings::service_mode`].
    ServiceMode(bool),
    /// See [`Settings::voting_site`].
    VotingSite(String),
    /// See [`Settings::sync_sites`].
    SyncSites(u32),
    /// See [`Settings::choose_durability`]. Between nodes it is sent as a numbered field.
    Durability(Level, WhenUnavailable),
    /// See [`Settings::encryption`]. Between nodes it is sent as a numbered field.
    Encryption(Encryption),
    /// See [`Settings::choose_max_loss`]. Between nodes it is sent as a numbered field.
    MaxLoss(Option<MaxLoss>, WhenUnavailable),
    /// See [`Settings::max_replay_lag`]. Between nodes it is sent as a numbered field.
    MaxReplayLag(Option<Millis>),
}

impl Setting {
    /// Whether this change says what commits wait for without naming a level. It then replaces the default level, whose relaxed mode
    /// would weaken it.
    pub fn replaces_default_level(&self) -> bool {
        matches!(self, Setting::SyncStandbys(_) | Setting::MaxLoss(Some(_), _))
    }
}

impl Settings {
    /// Makes one change.
    pub fn set(&mut self, change: Setting) {
        if self.has_default_level() && change.replaces_default_level() {
            self.choose_durability(Level::Async, WhenUnavailable::Wait);
        }
        match change {
            Setting::HeartbeatSendPeriod(ms) => self.heartbeat_send_period = ms,
            Setting::HeartbeatMaxLost(count) => self.heartbeat_max_lost = count,
            Setting::Nquorum(count) => self.nquorum = count,
            Setting::Minnodes(count) => self.minnodes = count,
            Setting::NoWalOnFollower(ms) => self.no_wal_on_follower = ms,
            Setting::SyncStandbys(count) => {
                self.durability.standbys_overridden = self.durability.level != Level::Async;
                self.set_sync_standbys(count);
            }
            Setting::Durability(level, when) => self.choose_durability(level, when),
            Setting::Encryption(encryption) => self.encryption = encryption,
            Setting::MaxLoss(max_loss, when) => self.choose_max_loss(max_loss, when),
            Setting::MaxReplayLag(bound) => self.max_replay_lag = bound,
            Setting::SyncStandbysMin(min) => self.choose_sync_standbys_min(min),
            Setting::Lossless(lossless) => self.lossless = lossless,
            Setting::ServiceMode(on) => self.service_mode = on,
            Setting::VotingSite(site) => self.voting_site = site,
            Setting::SyncSites(count) => self.choose_sync_sites(count),
        }
    }

    /// How many standbys a commit waits for if enough of them stream: the number that was set.
    pub fn full_sync_standbys(&self) -> u32 {
        self.sync_standbys_lowered_from.map_or(self.sync_standbys, |full| full.max(self.sync_standbys))
    }

    /// Do commits wait for fewer standbys than was set, because some are missing?
    pub fn is_relaxed(&self) -> bool {
        self.sync_standbys < self.full_sync_standbys()
    }

    /// How many standbys commits wait for now, in words.
    pub fn commits_wait_for(&self) -> String {
        commits_wait_for(self.sync_standbys, self.full_sync_standbys())
    }

    /// Lets commits wait for this many standbys, and keeps in mind how many it should be.
    pub(crate) fn relax_to(&mut self, count: u32) {
        let full = self.full_sync_standbys();
        self.sync_standbys_lowered_from = Some(full).filter(|full| count < *full);
        self.sync_standbys = count;
    }

    /// Sets the number that was asked for. A lower one stays in force if standbys are missing.
    pub(crate) fn set_sync_standbys(&mut self, count: u32) {
        let in_force = if self.is_relaxed() { self.sync_standbys.min(count) } else { count };
        (self.sync_standbys, self.sync_standbys_lowered_from) = (count, None);
        self.relax_to(in_force);
    }

    /// Raises a lowered number to the minimum, if that was raised, but not above the number of standbys.
    pub(crate) fn keep_to_min(&mut self, standbys: usize) {
        let full = self.full_sync_standbys();
        let min = u32::try_from(self.sync_standbys_min).map_or(full, |min| min.min(full));
        let min = min.min(u32::try_from(standbys).unwrap_or(u32::MAX));
        if self.is_relaxed() && self.sync_standbys < min {
            self.relax_to(min);
        }
    }

    /// How long a follower waits for a heartbeat before it stands for election, in ms. Each heartbeat also
    /// carries this as the promise that its receiver gives (stickiness; Ongaro 2014, §4.2.3).
    pub fn election_timeout(&self) -> Millis {
        Millis::from(self.heartbeat_send_period) * Millis::from(self.heartbeat_max_lost)
    }

    /// The delay, in ms, between two candidates that follow each other in the ranking.
    pub(crate) fn candidate_spacing(&self) -> Millis {
        (Millis::from(self.heartbeat_send_period) / 8).clamp(10, 50)
    }

    /// For how long after its sending an acknowledged heartbeat permits the leader to commit, in ms. It is 10
    /// % less than the promise, because clocks do not run at exactly the same speed (Ongaro 2014, §6.4.1).
    pub fn lease(&self) -> Millis {
        lease_for_promise(self.election_timeout())
    }
}

/// How the connections between the members' servers are protected. A cluster passes through [`Encryption::Offer`] in both
/// directions, because no member may require TLS of a server that does not offer it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Encryption {
    /// Members use TLS only with a server for which the operator has enabled it, and do not verify that server.
    #[default]
    Off,
    /// Every server offers TLS. Members use it, but do not insist on it.
    Offer,
    /// Every server offers TLS, and members connect only with [`ENCRYPTED_CONNINFO`](crate::ENCRYPTED_CONNINFO).
    Require,
}

impl Encryption {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Encryption::Off => "off",
            Encryption::Offer => "offer",
            Encryption::Require => "require",
        }
    }

    /// Does every server offer TLS?
    pub fn is_offered(self) -> bool {
        self != Encryption::Off
    }

    /// Do the members refuse a server that they cannot verify?
    pub fn is_required(self) -> bool {
        self == Encryption::Require
    }
}

/// How biha protects acknowledged commits where replication is synchronous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Lossless {
    /// Only PostgreSQL's own synchronous replication applies.
    Off,
    /// A synchronous commit is acknowledged only when the standbys have it, even if its wait is cancelled.
    /// Sessions may still turn synchronous commit off.
    #[default]
    Warn,
    /// As [`Lossless::Warn`]. In addition, every commit is synchronous, and settings with which a commit
    /// could be lost are refused.
    Require,
}

impl Lossless {
    /// The name users write.
    pub fn name(self) -> &'static str {
        match self {
            Lossless::Off => "off",
            Lossless::Warn => "warn",
            Lossless::Require => "require",
        }
    }
}

impl std::str::FromStr for Lossless {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        let all = [Lossless::Off, Lossless::Warn, Lossless::Require];
        let found = all.into_iter().find(|lossless| lossless.name() == text);
        found.ok_or_else(|| failure!("lossless must be off, warn or require, not \"{text}\""))
    }
}

/// Says in words how many standbys commits wait for, if `full` was set.
pub fn commits_wait_for(standbys: u32, full: u32) -> String {
    let number = match standbys {
        0 => "no standby".to_owned(),
        1 => "1 standby".to_owned(),
        _ => format!("{standbys} standbys"),
    };
    if standbys < full {
        format!("commits wait for {number} instead of {full}")
    } else {
        format!("commits wait for {number} again")
    }
}

/// Says in words how many other sites commits wait for, if `full` was set.
pub fn commits_wait_for_sites(sites: u32, full: u32) -> String {
    let number = match sites {
        0 => "no other site".to_owned(),
        1 => "1 other site".to_owned(),
        _ => format!("{sites} other sites"),
    };
    let instead = if sites < full { format!(" instead of {full}") } else { String::new() };
    format!("commits wait for {number}{instead}")
}

/// The leader's lease that follows from a promise, both in ms.
pub fn lease_for_promise(promise: Millis) -> Millis {
    promise - promise.div_ceil(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_that_was_set_is_known_while_a_lower_one_is_in_force() {
        let mut settings = Settings { sync_standbys: 2, sync_standbys_min: 0, ..Settings::default() };
        for (count, relaxed) in [(1, true), (0, true), (2, false)] {
            settings.relax_to(count);
            assert_eq!((settings.sync_standbys, settings.full_sync_standbys()), (count, 2));
            assert_eq!(settings.is_relaxed(), relaxed);
        }
    }
}
