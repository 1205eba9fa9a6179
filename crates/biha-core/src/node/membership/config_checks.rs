//! Checks that refuse a change of the configuration before it is made.

use crate::command::{CommandError, is_valid_site, not_a_site};
use crate::config::ClusterConfig;
use crate::settings::{Lossless, Setting, Settings};
use crate::{Level, Millis, NodeId, WhenUnavailable};

use crate::node::barrier::InheritedWal;
use crate::node::{Node, Role, invalid};

/// The election timeout must be at least so many round trips, so that a leader keeps its lease when an answer is lost or late.
const ROUND_TRIPS: Millis = 3;

impl Node {
    /// Refuses to add voters if an explicit nquorum would then be no majority, and two leaders could be
    /// elected.
    pub(in crate::node) fn check_majority(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        if self.config.disjoint_quorums() || !new.disjoint_quorums() {
            return Ok(());
        }
        let (nquorum, voters) = (new.nquorum(), new.voters().count());
        Err(invalid(
            format!("nquorum {nquorum} is not a majority of {voters} voters: two leaders would be possible"),
            "Raise nquorum first, with biha.set_nquorum.",
        ))
    }

    /// Refuses to combine `max_loss` with an nquorum that allows two leaders, because all commits of one of them would be lost.
    pub(in crate::node) fn check_one_leader(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        let is_void =
            |config: &ClusterConfig| config.settings.max_loss.is_some() && config.two_leaders_possible();
        if is_void(&self.config) || !is_void(new) {
            return Ok(());
        }
        Err(invalid(
            "max_loss cannot hold while two leaders are possible",
            "A bound requires that nquorum is a majority of the voters on every member. See biha.set_nquorum and biha.set_max_loss.",
        ))
    }

    /// Refuses to remove voters if fewer standbys would be left than commits wait for. This does not apply
    /// while a new cluster still has fewer of them anyway.
    pub(in crate::node) fn check_standbys_left(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        if self.config.enforces_sync_commit() { check_synchronous(new) } else { Ok(()) }
    }

    /// With `lossless = require`, refuses a change if any acknowledged commit could be lost after it or on
    /// the way to it. The quorums must also stay as they are until enough standbys have the WAL that a new
    /// leader inherited: it was acknowledged under configurations that may not have been settled, and only
    /// the former leader knew them.
    pub(in crate::node) fn check_lossless(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        if new.settings.lossless != Lossless::Require {
            return Ok(());
        }
        let (lossless, why) = new.lossless();
        if !lossless {
            return Err(invalid(
                format!("lossless is \"require\", but with this change commits could be lost: {why}"),
                "k + 1 + nquorum must be more than the number of voters: change biha.set_sync_standbys or \
                 biha.set_nquorum first, or relax biha.set_lossless.",
            ));
        }
        let leader = match &self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        };
        let settled = leader.is_none_or(|leader| leader.inherited_wal == InheritedWal::Safe);
        if self.config.enforces_sync_commit() && !settled && !new.quorums_include_those_of(&self.config) {
            return Err(invalid(
                "too few standbys have the WAL that this leader inherited: after this change, an elected leader could lack it",
                "Wait until the leader accepts writes. If its standbys are permanently lost, lower biha.set_sync_standbys first.",
            ));
        }
        if new.settings.derives_standbys() {
            // `propose` brings the earlier commits to enough standbys first.
            return Ok(());
        }
        let required = |old: &ClusterConfig| old.settings.lossless == Lossless::Require;
        if required(&self.config) && self.config.may_lose_commits(&[], new) {
            return Err(invalid(
                "after this change, an elected leader could lack a commit that was acknowledged before",
                "Raise biha.set_sync_standbys by one first, and lower it again afterwards.",
            ));
        }
        if self.unsettled_may_lose(new, required) {
            return Err(invalid(
                "the last change is not settled: after this one, an elected leader could lack acknowledged commits",
                "Wait until the last change is settled, which takes as many standbys as commits wait for. If they are \
                 permanently lost, lower biha.set_sync_standbys first, or relax biha.set_lossless.",
            ));
        }
        Ok(())
    }

    /// Could a quorum of `new` lack a commit that was acknowledged under this configuration, or under an earlier one if
    /// the last change is not settled? Only those are asked that have `promised` to lose none.
    pub(in crate::node) fn unsettled_may_lose(
        &self,
        new: &ClusterConfig,
        promised: impl Fn(&ClusterConfig) -> bool,
    ) -> bool {
        let change = match &self.role {
            Role::Leader(leader) => leader.change.as_ref(),
            _ => None,
        };
        let mut chain = change.map_or(Vec::new(), |change| change.old.clone());
        chain.push(self.config.clone());
        let mut tails = (0..chain.len()).filter_map(|at| chain.get(at..)?.split_first());
        tails.any(|(old, later)| promised(old) && old.may_lose_commits(later, new))
    }

    /// Is the election timeout of this configuration too short for the network? Returns the figures, and the shortest that
    /// would do.
    pub(in crate::node) fn too_short_for_network(&self, config: &ClusterConfig) -> Option<(String, Millis)> {
        let Role::Leader(leader) = &self.role else { return None };
        let round_trip = leader.round_trip(config, self.hard.node)?;
        let (timeout, least) = (config.settings.election_timeout(), ROUND_TRIPS * round_trip);
        let figures = format!(
            "an election timeout of {timeout} ms is too short for a quorum that answers after {round_trip} ms"
        );
        (timeout < least).then_some((figures, least))
    }

    /// Refuses to shorten the election timeout so far that the leader would lose its lease all the time.
    fn check_network(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        if new.settings.election_timeout() >= self.election_timeout() {
            return Ok(());
        }
        let Some((figures, least)) = self.too_short_for_network(new) else { return Ok(()) };
        Err(invalid(
            figures,
            format!(
                "The timeout is heartbeat_send_period times heartbeat_max_lost, and must be at least {least} ms here: \
                 {ROUND_TRIPS} round trips. Otherwise the leader would repeatedly stop accepting writes."
            ),
        ))
    }

    /// Refuses a change if too few voters answer for it: in time, or for the new quorums. The leader would lose its
    /// lease, and could not even take the change back.
    pub(in crate::node) fn check_quorum(&self, new: &ClusterConfig) -> Result<(), CommandError> {
        self.check_network(new)?;
        let Role::Leader(leader) = &self.role else { return Ok(()) };
        let answers = |config: &ClusterConfig| leader.lease(config, self.hard.node, self.now) > self.now;
        if answers(&self.config) && !answers(new) {
            return Err(invalid(
                format!(
                    "too few voters answer for nquorum {} of {} voters",
                    new.nquorum(),
                    new.voters().count()
                ),
                "The leader could not acknowledge commits after this change. Start the other nodes first, or remove lost nodes \
                 with biha.remove_node().",
            ));
        }
        // If the configuration already allows two leaders, the remaining leader may lower nquorum to continue
        // alone.
        let rescued = self.config.disjoint_quorums() && answers(new);
        if self.config.settings.nquorum != new.settings.nquorum && !answers(&self.config) && !rescued {
            return Err(CommandError::Failed("too few voters answer to change nquorum now".to_owned()));
        }
        Ok(())
    }
}

/// Refuses a priority that is too long: a node that should never lead is better excluded with can_be_leader.
pub(in crate::node) fn checked_priority(ms: i32) -> Result<i32, CommandError> {
    if (-1..=60_000).contains(&ms) {
        return Ok(ms);
    }
    Err(invalid(
        "priority must be between 0 and 60000 ms, or -1 for none",
        "To prevent a node from leading, call biha.set_can_be_leader(id, false).",
    ))
}

/// Refuses a name that no site can have.
pub(in crate::node) fn checked_site(name: String) -> Result<String, CommandError> {
    if is_valid_site(&name) { Ok(name) } else { Err(not_a_site()) }
}

pub(in crate::node) fn check_times(settings: &Settings) -> Result<(), CommandError> {
    if !crate::HEARTBEAT_SEND_PERIODS.contains(&settings.heartbeat_send_period) {
        return Err(invalid("heartbeat_send_period must be between 10 and 60000 ms", ""));
    }
    if settings.max_replay_lag.is_some_and(|bound| !crate::REPLAY_LAG_BOUNDS.contains(&bound)) {
        return Err(invalid("max_replay_lag must be between 1s and 1h", ""));
    }
    if !crate::HEARTBEATS_LOST.contains(&settings.heartbeat_max_lost) {
        return Err(invalid("heartbeat_max_lost must be between 2 and 1000", ""));
    }
    if !crate::TIMES_WITHOUT_WAL.contains(&settings.no_wal_on_follower) {
        return Err(invalid("no_wal_on_follower must be between 1000 and 86400000 ms", ""));
    }
    Ok(())
}

/// Refuses to combine `max_loss` with synchronous replication, because one would silently weaken the other.
pub(in crate::node) fn check_max_loss(settings: &Settings, change: &Setting) -> Result<(), CommandError> {
    let is_synchronous = settings.durability.level != Level::Async
        || settings.strict_sync_standbys() > 0
        || settings.sync_sites > 0;
    let name = match change {
        Setting::MaxLoss(Some(_), _) if is_synchronous && !settings.has_default_level() => {
            return Err(invalid(
                "max_loss cannot be set while replication is synchronous",
                "To let a failover lose commits, call biha.set_durability('async') first.",
            ));
        }
        _ if settings.max_loss.is_none() => return Ok(()),
        Setting::SyncStandbys(_) => "sync_standbys",
        Setting::SyncSites(1..) => "sync_sites",
        Setting::Lossless(Lossless::Off | Lossless::Require) => "lossless",
        _ => return Ok(()),
    };
    Err(invalid(
        format!("{name} cannot be changed while max_loss is set"),
        "Replace the bound with biha.set_durability('node'), or remove it with biha.set_max_loss('off').",
    ))
}

/// Refuses a minimum of synchronous standbys that nothing could be lowered to.
pub(in crate::node) fn check_relaxed_mode(settings: &Settings) -> Result<(), CommandError> {
    let full = settings.full_sync_standbys();
    let min = settings.sync_standbys_min;
    if min == -1 || u32::try_from(min).is_ok_and(|min| min <= full) {
        return Ok(());
    }
    Err(invalid(
        format!("sync_standbys_min {min} does not fit sync_standbys {full}"),
        "The value must be at most sync_standbys (see biha.set_sync_standbys), or -1 to turn relaxed mode off.",
    ))
}

/// Refuses more synchronous standbys than there are. PostgreSQL would let every commit wait for ever.
pub(in crate::node) fn check_synchronous(config: &ClusterConfig) -> Result<(), CommandError> {
    let (standbys, wanted) = (config.max_full_sync_standbys(), config.settings.full_sync_standbys());
    if wanted as usize > standbys && config.settings.derives_standbys() {
        let (name, value) = match config.settings.max_loss {
            Some(bound) => ("max_loss", bound.to_string()),
            None => ("durability", config.settings.durability.level.name().to_owned()),
        };
        return match config.settings.when_unavailable() {
            WhenUnavailable::Continue => Ok(()),
            WhenUnavailable::Wait => Err(invalid(
                format!("{name} {value} needs {wanted} standbys with a vote, and there would be {standbys}"),
                format!(
                    "Every commit would wait for a node that does not exist. Add nodes first, or let commits continue without them: \
                     biha.set_{name}('{value}', 'continue')."
                ),
            )),
        };
    }
    if wanted as usize > standbys {
        return Err(invalid(
            format!("sync_standbys {wanted} does not fit {standbys} standbys"),
            "Every commit would wait for a node that does not exist. Add nodes first, or lower it with \
             biha.set_sync_standbys.",
        ));
    }
    Ok(())
}

/// Refuses numbers for which there are too few voters or members after a change. Those with which the cluster was
/// made may continue to wait for them.
pub(in crate::node) fn check_counts(old: &ClusterConfig, new: &ClusterConfig) -> Result<(), CommandError> {
    let (voters, members) = (new.voters().count(), new.full_members());
    let nquorum = new.awaited_nquorum().filter(|_| old.awaited_nquorum() != new.awaited_nquorum());
    if nquorum.is_some() || !(1..=voters).contains(&new.nquorum()) {
        return Err(invalid(
            format!("nquorum {} does not fit {voters} voters", nquorum.map_or(new.nquorum(), |n| n as usize)),
            "Change nquorum first, with biha.set_nquorum.",
        ));
    }
    let minnodes = new.awaited_minnodes().filter(|_| old.awaited_minnodes() != new.awaited_minnodes());
    if minnodes.is_some() || !(1..=members).contains(&new.minnodes()) {
        return Err(invalid(
            format!(
                "minnodes {} does not fit {members} nodes",
                minnodes.map_or(new.minnodes(), |n| n as usize)
            ),
            "Change minnodes first, with biha.set_minnodes.",
        ));
    }
    Ok(())
}

pub(in crate::node) fn not_a_member(id: NodeId) -> CommandError {
    invalid(format!("node {id} is not a member of the cluster"), "The view biha.nodes_v lists the members.")
}
