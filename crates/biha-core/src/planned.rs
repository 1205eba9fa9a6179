//! The rules of planned restarts and switchovers that bihactl shares with the leader, which carries out scheduled ones.

use std::collections::BTreeMap;

use crate::protocol_texts::parse_waiting_setting;
use crate::{NodeId, REPLAYED_SOON, Standing};

/// A follower that could be the target of a switchover.
#[derive(Clone, Copy, Debug)]
pub struct Successor {
    /// The follower.
    pub id: NodeId,
    /// How far its data is trusted.
    pub standing: Standing,
    /// It is at another site than the leader.
    pub is_far: bool,
    /// Bytes of the leader's WAL that it has not received, if known.
    pub lag: Option<i64>,
    /// Bytes of the leader's WAL that it has not replayed, if known.
    pub replay_lag: Option<i64>,
}

impl Successor {
    /// The lowest rank could accept writes soonest: a follower that has replayed nearly all WAL, then one of the leader's site, then
    /// the one with the least lag, and of several the one with the lowest number. The standing counts before all that.
    pub fn rank(self) -> impl Ord {
        let to_replay =
            self.replay_lag.filter(|bytes| u64::try_from(*bytes).is_ok_and(|n| n > REPLAYED_SOON));
        (self.standing, to_replay.unwrap_or(0), self.is_far, self.lag.unwrap_or(i64::MAX), self.id)
    }
}

/// The background workers that biha needs at the same time: the controller, the agent, the web worker, the workers for checks and for
/// events, and one for short tasks.
pub const OWN_WORKERS: u32 = 6;

/// The bytes of WAL that a node retains for an absent member, unless `max_slot_wal_keep_size` is set.
pub const MEMBER_WAL_LIMIT: u64 = 5 << 30;

/// The `max_worker_processes` with which a member runs. From PostgreSQL's default on, the number is the administrator's.
pub fn effective_workers(configured: u32) -> u32 {
    configured.saturating_add(OWN_WORKERS).min(8).max(configured)
}

/// A setting with which a server runs.
#[derive(Clone, Copy, Debug)]
pub struct RunningSetting<'a> {
    /// As SHOW prints it.
    pub value: &'a str,
    /// `pg_settings.pending_restart`.
    pub differs_from_files: bool,
    /// The command line overrides the files, also after a restart in place.
    pub is_from_command_line: bool,
}

/// What tells whether a restart would change a server's settings. Names are in lower case. Values matter only for the settings that
/// begin with `max_`.
#[derive(Clone, Debug)]
pub struct StartSettings<'a> {
    /// The settings in force.
    pub running: BTreeMap<&'a str, RunningSetting<'a>>,
    /// The last value of each setting in the configuration files; `None` if these could not be read.
    pub in_files: Option<BTreeMap<&'a str, &'a str>>,
    /// `biha.waiting_settings`.
    pub held_back: &'a str,
}

impl<'a> StartSettings<'a> {
    /// The value with which the files would start the server, if a standby needed no higher one.
    fn next_value(&self, name: &str) -> Option<String> {
        let value = *self.in_files.as_ref()?.get(name)?;
        let workers = value.parse().ok().filter(|_| name == "max_worker_processes");
        Some(workers.map_or_else(|| value.to_owned(), |number| effective_workers(number).to_string()))
    }

    /// Does PostgreSQL show this setting as waiting for a restart although nothing is left to do?
    pub fn only_seems_pending(&self, name: &str) -> bool {
        match self.next_value(name) {
            Some(next) => {
                name == "max_worker_processes"
                    && self.running.get(name).is_some_and(|running| running.value == next)
            }
            // PostgreSQL keeps the mark when a line is removed that was added after the start.
            None => self.in_files.is_some() && name.starts_with("recovery_target"),
        }
    }

    /// The entries of `biha.waiting_settings`, which dates from the server's start, without those that the files no longer ask for.
    pub fn still_held_back(&self) -> Vec<&'a str> {
        let is_current = |entry: &&str| {
            let Some((name, configured)) = parse_waiting_setting(entry) else { return false };
            let has_default = || self.running.get(name).is_some_and(|setting| !setting.differs_from_files);
            self.in_files.is_none()
                || self.next_value(name).map_or_else(has_default, |next| next == configured)
        };
        self.held_back.split(", ").filter(is_current).collect()
    }

    /// The settings that a restart of this server would change.
    pub fn pending_restart(&self) -> Vec<&'a str> {
        // biha has refused these values at the last start, because a standby needs higher ones.
        let held_back = self.still_held_back();
        let pending = self.running.iter().filter(|(name, setting)| {
            setting.differs_from_files
                && !setting.is_from_command_line
                && !name.starts_with("recovery_target")
                && !held_back
                    .iter()
                    .any(|entry| parse_waiting_setting(entry).is_some_and(|(held, _)| held == **name))
                && !self.only_seems_pending(name)
        });
        pending.map(|(name, _)| *name).collect()
    }
}
