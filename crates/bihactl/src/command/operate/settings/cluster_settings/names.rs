//! The names and values of the cluster settings, as the operator reads and writes them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use anyhow::Result;
use biha_core::{
    ClusterConfig, Diagnostic, Encryption, Level, MaxLoss, Member, MemberSetting, Mode, NodeId,
    REPLAY_LAG_BOUNDS, Setting, Settings, WhenUnavailable, failure, is_valid_site, not_a_site,
};
use serde_json::{Value, json};

use crate::conf::{Role, setting_line};
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};

pub const DURABILITY: &str = "biha.durability";
pub const LOSSLESS: &str = "biha.lossless";
pub const MAX_LOSS: &str = "biha.max_loss";
pub const SYNC_SITES: &str = "biha.sync_sites";
pub const SYNC_STANDBYS: &str = "biha.sync_standbys";
pub const SYNC_STANDBYS_MIN: &str = "biha.sync_standbys_min";
const SERVICE_MODE: &str = "biha.service_mode";

/// The value of a number that follows from the members, the durability or `max_loss`. A file that had the number itself would
/// override the next durability that is written into the file.
const AUTO: &str = "auto";

/// What commits wait for, as the operator has chosen it. A number is `None` if it follows from the level or the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commits {
    pub level: Level,
    pub max_loss: Option<MaxLoss>,
    pub when: WhenUnavailable,
    pub standbys: Option<u32>,
    pub standbys_min: Option<i32>,
    pub sites: Option<u32>,
}

impl Commits {
    pub fn of(settings: &Settings) -> Commits {
        let (level, max_loss) = (settings.durability.level, settings.max_loss);
        let is_chosen = match level {
            Level::Async => max_loss.is_none() && settings.full_sync_standbys() > 0,
            Level::Node | Level::Site => settings.durability.standbys_overridden,
        };
        let standbys = is_chosen.then(|| settings.full_sync_standbys());
        let when = settings.when_unavailable();
        let derived = Commits { level, max_loss, when, standbys, standbys_min: None, sites: None };
        Commits {
            standbys_min: Some(settings.sync_standbys_min).filter(|min| *min != derived.effective_min()),
            sites: Some(settings.sync_sites).filter(|sites| *sites != derived.effective_sites()),
            ..derived
        }
    }

    pub fn effective_min(self) -> i32 {
        let is_derived = self.level != Level::Async || self.max_loss.is_some();
        self.standbys_min.unwrap_or(if is_derived && self.when == WhenUnavailable::Continue { 0 } else { -1 })
    }

    pub fn effective_sites(self) -> u32 {
        self.sites.unwrap_or(u32::from(self.level == Level::Site))
    }
}

/// Every field is named, so that a new setting does not compile until it is shown or an exception.
fn of_cluster(settings: &Settings) -> Vec<(&'static str, String)> {
    let Settings {
        heartbeat_send_period,
        heartbeat_max_lost,
        nquorum,
        minnodes,
        no_wal_on_follower,
        lossless,
        voting_site,
        encryption,
        max_replay_lag: _,
        // `Commits` has these.
        durability: _,
        max_loss: _,
        sync_standbys: _,
        sync_standbys_min: _,
        sync_sites: _,
        // These are states, which a file must not restore.
        sync_standbys_lowered_from: _,
        sync_sites_now: _,
        sync_sites_behind: _,
        service_mode: _,
        schedule: _,
        switchover_from: _,
        // This release does not know their names.
        unknown: _,
    } = settings;
    let commits = Commits::of(settings);
    let when =
        |applies: bool| if applies && commits.when == WhenUnavailable::Continue { ",continue" } else { "" };
    vec![
        (DURABILITY, format!("{}{}", commits.level.name(), when(commits.level != Level::Async))),
        ("biha.encryption", encryption.name().to_owned()),
        ("biha.heartbeat_max_lost", heartbeat_max_lost.to_string()),
        ("biha.heartbeat_send_period", heartbeat_send_period.to_string()),
        (LOSSLESS, lossless.name().to_owned()),
        (MAX_LOSS, format!("{}{}", settings.max_loss_text(), when(commits.max_loss.is_some()))),
        ("biha.max_replay_lag", settings.max_replay_lag_text()),
        ("biha.minnodes", or_auto(*minnodes)),
        ("biha.no_wal_on_follower", no_wal_on_follower.to_string()),
        ("biha.nquorum", or_auto(*nquorum)),
        (SYNC_SITES, or_auto(commits.sites)),
        (SYNC_STANDBYS, or_auto(commits.standbys)),
        (SYNC_STANDBYS_MIN, or_auto(commits.standbys_min)),
        ("biha.voting_site", voting_site.clone()),
    ]
}

/// `with_vote` is false if the voting site decides the vote.
fn of_node(member: &Member, with_vote: bool) -> Vec<(&'static str, String)> {
    let Member { can_be_leader, can_vote, priority, site, mode, host: _, port: _, biha_port: _, joining: _ } =
        member;
    let on_off = |is_on: &bool| if *is_on { "on" } else { "off" }.to_owned();
    let lines = [
        (*mode == Mode::Regular).then(|| ("biha.can_be_leader", on_off(can_be_leader))),
        with_vote.then(|| ("biha.can_vote", on_off(can_vote))),
        Some(("biha.node_priority", priority.to_string())),
        Some(("biha.site", site.clone())),
    ];
    lines.into_iter().flatten().collect()
}

fn or_auto(number: Option<impl ToString>) -> String {
    number.map_or_else(|| AUTO.to_owned(), |number| number.to_string())
}

/// The value that `reset` gives a setting of the cluster or of a node; `None` for any other name.
fn default_value(name: &str, is_of_node: bool) -> Option<String> {
    let defaults = match is_of_node {
        true => of_node(&Member::new("", 0, 0, Mode::Regular), true),
        // That is the default of a new cluster.
        false => of_cluster(&Settings { encryption: Encryption::Require, ..Settings::default() }),
    };
    defaults.into_iter().find_map(|(own, value)| own.eq_ignore_ascii_case(name).then_some(value))
}

/// Does the cluster's configuration hold this setting, which therefore is no cluster parameter?
pub fn is_cluster_setting(name: &str) -> bool {
    name.eq_ignore_ascii_case(SERVICE_MODE)
        || default_value(name, false).or(default_value(name, true)).is_some()
}

/// All settings of a configuration as text, by node and name. Those of the whole cluster have no node.
#[derive(Debug, PartialEq, Eq)]
pub struct Shown(BTreeMap<(Option<NodeId>, &'static str), String>);

impl Shown {
    pub fn of(config: &ClusterConfig) -> Shown {
        let common = of_cluster(&config.settings).into_iter().map(|(name, value)| ((None, name), value));
        let own = config.members.iter().flat_map(|(id, member)| {
            let with_vote = config.settings.voting_site.is_empty() || member.site.is_empty();
            of_node(member, with_vote).into_iter().map(|(name, value)| ((Some(*id), name), value))
        });
        Shown(common.chain(own).collect())
    }

    fn section(&self, node: Option<NodeId>) -> impl Iterator<Item = (&'static str, &String)> {
        self.0.iter().filter(move |((own, _), _)| *own == node).map(|((_, name), value)| (*name, value))
    }

    /// The lines for the whole cluster, or for one node.
    pub fn text(&self, node: Option<NodeId>) -> String {
        self.section(node).map(|(name, value)| setting_line(name, value)).collect()
    }

    pub fn json(&self, node: Option<NodeId>) -> Value {
        json!(self.section(node).collect::<BTreeMap<_, _>>())
    }

    /// The settings that both have, with different values.
    pub fn differences_to(&self, new: &Shown) -> Vec<Difference> {
        let differences = self.0.iter().filter_map(|(&(node, name), old)| {
            let new = new.0.get(&(node, name)).filter(|new| *new != old)?;
            Some(Difference { node, name, old: old.clone(), new: new.clone() })
        });
        differences.collect()
    }
}

/// A setting that changes.
#[derive(Debug)]
pub struct Difference {
    node: Option<NodeId>,
    name: &'static str,
    old: String,
    new: String,
}

impl Difference {
    pub fn json(&self) -> Value {
        let node = self.node.map(|id| id.0);
        json!({"name": self.name, "role": Role::All.name(), "node": node, "old": self.old, "new": self.new})
    }

    /// The new value, for a sentence.
    pub fn assignment(&self) -> String {
        let node = self.node.map(|id| format!(" for node {id}")).unwrap_or_default();
        format!("{}{node}", setting_line(self.name, &self.new).trim_end())
    }
}

/// The lines that are removed and added, as diff prints them.
impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let section = self.node.map(|id| format!("[node {id}] ")).unwrap_or_default();
        let [old, new] = [&self.old, &self.new].map(|value| setting_line(self.name, value));
        write!(f, "- {section}{old}+ {section}{}", new.trim_end())
    }
}

/// The settings that the operator has named. All others keep their values.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// By name. `None` is a number of standbys or sites that shall follow from the durability.
    pub of_cluster: BTreeMap<String, Option<Setting>>,
    pub of_nodes: BTreeMap<(NodeId, String), MemberSetting>,
}

impl Wanted {
    pub fn is_empty(&self) -> bool {
        self.of_cluster.is_empty() && self.of_nodes.is_empty()
    }

    /// Checks and adds a value; `None` is the setting's default.
    pub fn set(&mut self, role: Role, node: Option<NodeId>, name: &str, value: Option<&str>) -> Result<()> {
        let name = name.to_ascii_lowercase();
        if role != Role::All {
            return Err(refused(format!("{name} cannot depend on a node's role")));
        }
        let Some(default) = default_value(&name, node.is_some()) else {
            return Err(refused(match node {
                _ if name == SERVICE_MODE => failure!("{name} is a state, and not a setting")
                    .hint(format!("To begin it: {}", bihactl("service-mode on")))
                    .hint(format!("To end it: {}", bihactl("service-mode off"))),
                None => failure!("each node has its own value of {name}")
                    .hint("Name the node with --node ID, or in a file with a line [node ID]."),
                Some(_) => failure!("{name} cannot be set for one node").hint(
                    "A node has biha.can_be_leader, biha.can_vote, biha.node_priority and \
                     biha.site. To give a node its own value of a parameter, use ALTER SYSTEM there.",
                ),
            }));
        };
        let value = value.unwrap_or(&default);
        let invalid = |why: Diagnostic| {
            refused(format!("invalid value for {name}: \"{value}\"")).detail(why.to_string())
        };
        match node {
            Some(id) => {
                drop(self.of_nodes.insert((id, name.clone()), parse_own(&name, value).map_err(invalid)?))
            }
            None => drop(self.of_cluster.insert(name.clone(), parse_common(&name, value).map_err(invalid)?)),
        }
        Ok(())
    }
}

fn parse_common(name: &str, value: &str) -> Result<Option<Setting>, Diagnostic> {
    let is = |word: &str| value.eq_ignore_ascii_case(word);
    let count = || integer(value, 0..=u32::from(u16::MAX));
    let of_nodes =
        || if is(AUTO) { Ok(None) } else { count().map(|count| Some(count).filter(|count| *count > 0)) };
    Ok(Some(match name {
        SYNC_SITES | SYNC_STANDBYS | SYNC_STANDBYS_MIN if is(AUTO) => return Ok(None),
        SYNC_SITES => Setting::SyncSites(count()?),
        SYNC_STANDBYS => Setting::SyncStandbys(count()?),
        SYNC_STANDBYS_MIN => Setting::SyncStandbysMin(integer(value, -1..=i32::from(u16::MAX))?),
        DURABILITY => {
            let (level, when) = with_when(value)?;
            Setting::Durability(level.parse()?, when)
        }
        MAX_LOSS => {
            let (bound, when) = with_when(value)?;
            Setting::MaxLoss((!bound.eq_ignore_ascii_case("off")).then(|| bound.parse()).transpose()?, when)
        }
        LOSSLESS => Setting::Lossless(value.to_ascii_lowercase().parse()?),
        "biha.encryption" => Setting::Encryption(match value.to_ascii_lowercase().as_str() {
            "off" => Encryption::Off,
            "offer" => Encryption::Offer,
            "require" | "on" => Encryption::Require,
            _ => return Err("The value must be require or off.".into()),
        }),
        "biha.heartbeat_max_lost" => Setting::HeartbeatMaxLost(integer(value, 2..=1000)?),
        "biha.heartbeat_send_period" => Setting::HeartbeatSendPeriod(milliseconds(value, 10..=60_000)?),
        "biha.max_replay_lag" => Setting::MaxReplayLag(match value.parse() {
            _ if is("off") => None,
            Ok(MaxLoss::Time(bound)) if REPLAY_LAG_BOUNDS.contains(&bound) => Some(bound),
            _ => {
                return Err("The value must be off, or from 1s to 1h with the unit ms, s, min or h.".into());
            }
        }),
        "biha.minnodes" => Setting::Minnodes(of_nodes()?),
        "biha.no_wal_on_follower" => Setting::NoWalOnFollower(milliseconds(value, 1000..=86_400_000)?),
        "biha.nquorum" => Setting::Nquorum(of_nodes()?),
        "biha.voting_site" => Setting::VotingSite(site(value)?),
        _ => return Err("This setting cannot be changed.".into()),
    }))
}

fn parse_own(name: &str, value: &str) -> Result<MemberSetting, Diagnostic> {
    let boolean = || -> Result<bool, Diagnostic> {
        match value.to_ascii_lowercase().as_str() {
            "on" | "true" | "yes" | "1" => Ok(true),
            "off" | "false" | "no" | "0" => Ok(false),
            _ => Err("The value must be on or off.".into()),
        }
    };
    Ok(match name {
        "biha.can_be_leader" => MemberSetting::CanBeLeader(boolean()?),
        "biha.can_vote" => MemberSetting::CanVote(boolean()?),
        "biha.node_priority" => MemberSetting::Priority(milliseconds(value, -1..=60_000)?),
        "biha.site" => MemberSetting::Site(site(value)?),
        _ => return Err("This setting cannot be changed.".into()),
    })
}

/// Splits `VALUE[,wait|continue]`.
fn with_when(text: &str) -> Result<(&str, WhenUnavailable), Diagnostic> {
    let (value, when) = text.split_once(',').unwrap_or((text, WhenUnavailable::Wait.name()));
    Ok((value.trim(), when.trim().parse()?))
}

fn site(text: &str) -> Result<String, Diagnostic> {
    if is_valid_site(text) { Ok(text.to_owned()) } else { Err(not_a_site().to_string().into()) }
}

fn within<T>(number: Option<i64>, range: &RangeInclusive<T>) -> Option<T>
where
    T: TryFrom<i64> + PartialOrd,
{
    T::try_from(number?).ok().filter(|number| range.contains(number))
}

fn integer<T>(text: &str, range: RangeInclusive<T>) -> Result<T, Diagnostic>
where
    T: TryFrom<i64> + PartialOrd + fmt::Display,
{
    within(text.parse().ok(), &range)
        .ok_or_else(|| failure!("The value must be an integer from {} to {}.", range.start(), range.end()))
}

/// Accepts the units with which SHOW prints a time.
fn milliseconds<T>(text: &str, range: RangeInclusive<T>) -> Result<T, Diagnostic>
where
    T: TryFrom<i64> + PartialOrd + fmt::Display,
{
    const UNITS: [(&str, i64); 6] =
        [("", 1), ("ms", 1), ("s", 1000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let number = UNITS.into_iter().find_map(|(unit, factor)| {
        text.strip_suffix(unit)?.trim_end().parse::<i64>().ok()?.checked_mul(factor)
    });
    within(number, &range)
        .ok_or_else(|| failure!("The value must be from {} to {} ms.", range.start(), range.end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shown_setting_can_be_set() {
        let mut wanted = Wanted::default();
        for (name, value) in of_cluster(&Settings::default()) {
            wanted.set(Role::All, None, name, Some(&value)).expect(name);
        }
        for (name, value) in of_node(&Member::new("h", 1, 2, Mode::Regular), true) {
            wanted.set(Role::All, Some(NodeId(1)), name, Some(&value)).expect(name);
        }
        assert!(!is_cluster_setting("biha.verify_interval") && is_cluster_setting("BIHA.Durability"));
    }

    #[test]
    fn a_time_may_have_a_unit() {
        assert_eq!(
            ["200", "2s", "1 min"].map(|text| milliseconds(text, 10..=60_000)),
            [Ok(200), Ok(2000), Ok(60_000)]
        );
    }

    #[test]
    fn mistakes_are_refused() {
        for (node, name, value) in [
            (None, DURABILITY, "node,perhaps"),
            (None, "biha.heartbeat_send_period", "9"),
            (None, "biha.no_wal_on_follower", "9223372036854775807d"),
            (None, "biha.nquorum", "-1"),
            (None, "biha.max_replay_lag", "1MB"),
            (None, "biha.voting_site", "a'b"),
            (None, "biha.site", "north"),
            (None, SERVICE_MODE, "on"),
            (Some(NodeId(1)), DURABILITY, "node"),
            (Some(NodeId(1)), "biha.can_vote", "perhaps"),
        ] {
            assert!(Wanted::default().set(Role::All, node, name, Some(value)).is_err(), "{name} = {value}");
        }
        assert!(Wanted::default().set(Role::Leader, None, DURABILITY, Some("node")).is_err());
    }
}
