//! Durability: one choice of what an acknowledged commit survives. The numbers of standbys and sites follow from it.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ClusterConfig, Diagnostic, Lossless, NodeId, Settings};

/// What an acknowledged commit survives. The variants are sent as they are, so a new one comes last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Level {
    /// Planned operations. A failover may lose the last commits.
    #[default]
    Async,
    /// The loss of any one node.
    Node,
    /// The loss of any one site.
    Site,
}

/// What commits do while too few nodes or sites are available for the level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum WhenUnavailable {
    /// They wait.
    #[default]
    Wait,
    /// They are acknowledged with fewer copies. No node that is known to lack them is elected.
    Continue,
}

/// The level that an operator has chosen, as the configuration stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Durability {
    /// The level.
    pub level: Level,
    /// `biha.set_sync_standbys()` was called since, so that number is not derived any more.
    pub standbys_overridden: bool,
}

/// Who has chosen the level. The variants are stored as they are, so a new one comes last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LevelOrigin {
    /// The cluster was created before version 0.8.0, and not all members have been upgraded yet.
    #[default]
    Unrecorded,
    /// Nobody has, so the cluster has the default level.
    Default,
    /// An operator.
    Operator,
}

/// Why commits are less durable than the configuration says. Only the leader can tell, and it informs the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Impairment {
    /// The default of `synchronous_commit` for the leader, a database or a role does not wait for standbys.
    LoweredDefault,
    /// A referee has removed acknowledged commits that no follower has received.
    OnlyCopy,
    /// The durability was raised, and standbys may still lack commits that were acknowledged before.
    CatchingUp,
    /// Referees have the second copy, but no other node with data is known to be able to apply it.
    OnlyReferees,
}

impl Impairment {
    /// The reason as a clause.
    pub fn reason(self) -> &'static str {
        match self {
            Impairment::LoweredDefault => {
                "synchronous_commit is below on for the leader, a database or a role, so their commits wait for no standby"
            }
            Impairment::OnlyCopy => {
                "a referee has removed WAL that no follower has received, so only the leader has those commits"
            }
            Impairment::CatchingUp => "the standbys have not received all earlier commits yet",
            Impairment::OnlyReferees => {
                "no other node with data is known to be able to apply a referee's WAL"
            }
        }
    }
}

/// How durable commits are now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurabilityVerdict {
    /// The level that was chosen.
    pub level: Level,
    /// What commits do while that level cannot be had.
    pub when_unavailable: WhenUnavailable,
    /// The level that the present members and settings give.
    pub in_force: Level,
    /// The same as a sentence, with the reason.
    pub text: String,
    /// The reason, if it does not lie in the configuration.
    pub impairment: Option<Impairment>,
}

impl Level {
    /// The name users write.
    pub fn name(self) -> &'static str {
        match self {
            Level::Async => "async",
            Level::Node => "node",
            Level::Site => "site",
        }
    }
}

impl FromStr for Level {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        let found = [Level::Async, Level::Node, Level::Site]
            .into_iter()
            .find(|level| level.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| Diagnostic::new("the level of durability must be async, node or site"))
    }
}

impl WhenUnavailable {
    /// The name users write.
    pub fn name(self) -> &'static str {
        match self {
            WhenUnavailable::Wait => "wait",
            WhenUnavailable::Continue => "continue",
        }
    }
}

impl FromStr for WhenUnavailable {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        let found = [WhenUnavailable::Wait, WhenUnavailable::Continue]
            .into_iter()
            .find(|when| when.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| {
            "while a level of durability is unavailable, commits must either wait or continue".into()
        })
    }
}

impl Settings {
    /// Chooses a level, and ends all overrides. [`ClusterConfig::derive_standbys`] must follow.
    pub fn choose_durability(&mut self, level: Level, when: WhenUnavailable) {
        self.level_origin = LevelOrigin::Operator;
        // Tools apply the level repeatedly, and must not remove a bound by that. A higher level replaces the bound.
        if level == Level::Async && self.max_loss.is_some() {
            return;
        }
        self.max_loss = None;
        let continues = level != Level::Async && when == WhenUnavailable::Continue;
        self.durability = Durability { level, standbys_overridden: false };
        self.sync_standbys_min = if continues { 0 } else { -1 };
        self.sync_sites = u32::from(level == Level::Site);
        self.sync_sites_now = self.sync_sites;
        if level == Level::Async {
            (self.sync_standbys, self.sync_standbys_lowered_from) = (0, None);
        } else if self.lossless == Lossless::Off {
            self.lossless = Lossless::Warn;
        }
    }

    /// Sets the level of a cluster whose operator has chosen none. [`ClusterConfig::derive_standbys`] must follow.
    pub fn apply_default_level(&mut self) {
        self.choose_durability(Level::Node, WhenUnavailable::Continue);
        self.level_origin = LevelOrigin::Default;
    }

    /// Whether the cluster has the default level because nobody has chosen what commits wait for.
    pub fn has_default_level(&self) -> bool {
        self.is_based_on_default() && self.sync_standbys_min == 0
    }

    /// Whether nobody has chosen a level, although `sync_sites` may be set. A leader of version 0.7.0 changes the level without changing
    /// its origin.
    pub fn is_based_on_default(&self) -> bool {
        self.level_origin == LevelOrigin::Default
            && self.durability == Durability { level: Level::Node, standbys_overridden: false }
    }

    /// Sets `sync_sites`. The relaxed mode of the default level would also continue without the other sites, so it is suspended for as
    /// long as commits wait for any.
    pub fn choose_sync_sites(&mut self, count: u32) {
        if self.is_based_on_default() && (count == 0) != (self.sync_sites == 0) {
            self.sync_standbys_min = if count == 0 { 0 } else { -1 };
        }
        (self.sync_sites, self.sync_sites_now) = (count, count);
    }

    /// Sets `sync_standbys_min`. No later change of another setting overrules that choice.
    pub(crate) fn choose_sync_standbys_min(&mut self, min: i32) {
        if self.level_origin == LevelOrigin::Default {
            self.level_origin = LevelOrigin::Operator;
        }
        self.sync_standbys_min = min;
    }

    /// Whether these settings of a version before 0.8.0 are asynchronous for lack of a choice. Those versions do not record whether
    /// `async` was chosen.
    pub fn lacks_chosen_level(&self) -> bool {
        self.level_origin == LevelOrigin::Unrecorded
            && self.durability.level == Level::Async
            && self.full_sync_standbys() == 0
            && self.sync_sites == 0
            && self.max_loss.is_none()
    }

    /// What commits do while standbys or sites are missing.
    pub fn when_unavailable(&self) -> WhenUnavailable {
        if self.sync_standbys_min < 0 { WhenUnavailable::Wait } else { WhenUnavailable::Continue }
    }

    /// Does the number of synchronous standbys follow from the level, or from `max_loss`, and the members?
    pub(crate) fn derives_standbys(&self) -> bool {
        self.max_loss.is_some()
            || self.durability.level != Level::Async && !self.durability.standbys_overridden
    }
}

impl ClusterConfig {
    /// The number of synchronous standbys that the chosen level needs; `None` if the number is not derived.
    pub(crate) fn derived_standbys(&self) -> Option<u32> {
        if !self.settings.derives_standbys() {
            return None;
        }
        let mut whole = self.clone();
        if self.settings.is_relaxed() {
            // Those that have lost their votes in relaxed mode come back.
            whole.members.values_mut().for_each(|member| member.joining = false);
        }
        // A commit must be on a member of every quorum, and on a second disk. At level `site` that disk may have no vote.
        let for_quorums = whole.voters().count().saturating_sub(whole.nquorum());
        let for_disks =
            usize::from(self.settings.durability.level != Level::Site || whole.max_sync_standbys() > 0);
        u32::try_from(for_quorums.max(for_disks)).ok()
    }

    /// Sets the number of synchronous standbys that the chosen level needs with these members.
    pub fn derive_standbys(&mut self) {
        let Some(count) = self.derived_standbys() else { return };
        let available = u32::try_from(self.max_sync_standbys()).unwrap_or(u32::MAX);
        self.settings.set_sync_standbys(count);
        let in_force = match self.settings.when_unavailable() {
            WhenUnavailable::Continue => self.settings.sync_standbys,
            // `sync_sites` only suspends the default level's relaxed mode. Nobody has chosen to wait for a standby that does not exist.
            WhenUnavailable::Wait if self.settings.is_relaxed() || self.settings.is_based_on_default() => {
                count
            }
            WhenUnavailable::Wait => return,
        };
        // Commits cannot wait for a member that relaxed mode has left without a vote, or that does not exist.
        self.settings.relax_to(in_force.min(available));
    }

    /// Does every quorum have every acknowledged commit, whatever an election waits for?
    pub(crate) fn quorums_are_lossless(&self) -> bool {
        self.quorums_limit_loss() && self.settings.max_loss.is_none()
    }

    /// Does every quorum have every acknowledged commit, apart from those that `max_loss` allows it to lack?
    pub(crate) fn quorums_limit_loss(&self) -> bool {
        self.quorums_have_commits() && (self.enforces_sync_commit() || self.settings.is_relaxed())
    }

    /// Does another site than the leader's have every acknowledged commit?
    pub(crate) fn has_site_copies(&self) -> bool {
        self.settings.sync_sites_now > 0 && !self.settings.sync_sites_behind
    }

    /// Has the last leader acknowledged commits without the site of this member, although they were to have a copy there?
    pub(crate) fn is_site_behind(&self, id: NodeId) -> bool {
        self.settings.sync_sites > 0
            && !self.has_site_copies()
            && !self.site_of(id).is_empty()
            && self.is_far(id)
            && !self.quorums_are_lossless()
    }

    /// Do members at two sites or more store WAL?
    pub fn has_other_site(&self) -> bool {
        self.max_sync_sites(|_| true) > 0
    }

    /// Whether another member than the leader could ever confirm commits.
    pub fn can_have_standbys(&self) -> bool {
        self.members.values().filter(|member| member.becomes_wal_voter()).count() > 1
    }

    /// How durable commits are now. This is the only judgment, from which all reports follow.
    pub fn durability(&self, impairment: Option<Impairment>) -> DurabilityVerdict {
        let verdict = self.configured_durability();
        let Some(impairment) = impairment else { return verdict };
        let subject = match self.settings.max_loss {
            Some(bound) => format!("durability async: max_loss {bound}"),
            None if verdict.in_force == Level::Async => return verdict,
            // The other site has its own copy of earlier commits.
            None if verdict.in_force == Level::Site && impairment == Impairment::CatchingUp => {
                return verdict;
            }
            None => format!("durability {}", verdict.level.max(Level::Node).name()),
        };
        let text = format!("{subject} is not in force: {}", impairment.reason());
        DurabilityVerdict { in_force: Level::Async, text, impairment: Some(impairment), ..verdict }
    }

    /// How durable commits are according to the members and the settings.
    fn configured_durability(&self) -> DurabilityVerdict {
        let (level, when_unavailable) = (self.settings.durability.level, self.settings.when_unavailable());
        let (lossless, why) = self.lossless();
        let has_sites = self.has_other_site();
        let in_force = if self.has_site_copies() && has_sites && !self.two_leaders_possible() {
            Level::Site
        } else if lossless && self.enforces_sync_commit() {
            Level::Node
        } else {
            Level::Async
        };
        let settings = &self.settings;
        let why = match in_force {
            Level::Site => "acknowledged commits survive the loss of any one site".to_owned(),
            _ if level == Level::Site && self.two_leaders_possible() => why,
            _ if level == Level::Site && !has_sites => {
                "the cluster has nodes at fewer than two sites".to_owned()
            }
            _ if level == Level::Site && settings.sync_sites == 0 => {
                "biha.set_sync_sites(0) overrides it".to_owned()
            }
            _ if level == Level::Site && settings.sync_sites_now == 0 => {
                "commits continue without a copy at another site".to_owned()
            }
            _ if level == Level::Site => "the other site has not received all earlier commits yet".to_owned(),
            Level::Node => "acknowledged commits survive the loss of any one node".to_owned(),
            Level::Async if settings.max_loss.is_some() => why,
            Level::Async if level == Level::Async => "a failover can lose the last commits".to_owned(),
            Level::Async if self.max_full_sync_standbys() == 0 => {
                "the cluster has no standby with a vote".to_owned()
            }
            Level::Async if settings.is_relaxed() => settings.commits_wait_for(),
            Level::Async if settings.durability.standbys_overridden => {
                format!("biha.set_sync_standbys() overrides it: {why}")
            }
            Level::Async => why,
        };
        let text = match in_force < level {
            true => format!("durability {} is not in force: {why}", level.name()),
            false => format!("durability {}: {why}", in_force.name()),
        };
        DurabilityVerdict { level, when_unavailable, in_force, text, impairment: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, Mode};

    /// A letter for each member: its site, or r for a referee.
    fn config(members: &str, level: Level, when: WhenUnavailable) -> ClusterConfig {
        let member = |letter: char| match letter {
            'r' => Member::new("db", 5432, 5433, Mode::Referee),
            site => Member { site: site.to_string(), ..Member::new("db", 5432, 5433, Mode::Regular) },
        };
        let members = (1..).map(NodeId).zip(members.chars().map(member)).collect();
        let mut config = ClusterConfig { members, ..ClusterConfig::default() };
        config.settings.choose_durability(level, when);
        config.derive_standbys();
        config
    }

    #[test]
    fn the_derived_number_of_standbys_gives_the_level() {
        for (members, standbys) in
            [("aa", 1), ("aar", 1), ("aaa", 1), ("aaaa", 1), ("aaaaa", 2), ("aaaar", 2), ("aaaaaaa", 3)]
        {
            let config = config(members, Level::Node, WhenUnavailable::Wait);
            assert_eq!(
                (config.settings.sync_standbys, config.durability(None).in_force),
                (standbys, Level::Node),
                "{members}"
            );
        }
        assert_eq!(
            config("aabbr", Level::Site, WhenUnavailable::Wait).durability(None).in_force,
            Level::Site
        );
    }

    #[test]
    fn only_a_chosen_level_makes_the_last_member_wait_beside_sync_sites() {
        let chosen = config("aab", Level::Node, WhenUnavailable::Wait);
        let mut default = chosen.clone();
        default.settings.apply_default_level();
        for (mut config, standbys) in [(chosen, 1), (default, 0)] {
            config.settings.choose_sync_sites(1);
            config.derive_standbys();
            assert_eq!(config.settings.sync_standbys, 1);
            config.members.retain(|id, _| *id == NodeId(3));
            config.derive_standbys();
            assert_eq!(config.settings.sync_standbys, standbys);
        }
    }

    #[test]
    fn a_level_that_cannot_be_had_is_not_lowered_silently() {
        let waits = config("a", Level::Node, WhenUnavailable::Wait);
        let continues = config("a", Level::Node, WhenUnavailable::Continue);
        assert_eq!((waits.settings.sync_standbys, continues.settings.sync_standbys), (1, 0));
        for config in [waits, continues] {
            assert_eq!(
                config.durability(None).text,
                "durability node is not in force: the cluster has no standby with a vote"
            );
        }
        let verdict = config("aaa", Level::Site, WhenUnavailable::Wait).durability(None);
        assert_eq!(verdict.in_force, Level::Node);
        assert_eq!(
            verdict.text,
            "durability site is not in force: the cluster has nodes at fewer than two sites"
        );
    }
}
