//! The description of each cluster setting. `SHOW`, `bihactl settings`, the restore of a cluster and the reference page take it from here.

use std::ffi::CStr;
use std::fmt::Display;
use std::ops::RangeInclusive;

use super::setting_values::{integer, milliseconds, site, with_when};
use super::{ChosenCommits, Encryption, Lossless, Setting, Settings};
use crate::{ClusterConfig, Diagnostic, Level, MaxLoss, NodeId, REPLAY_LAG_BOUNDS, WhenUnavailable};

/// The valid values of `heartbeat_send_period`, in ms.
pub(crate) const HEARTBEAT_SEND_PERIODS: RangeInclusive<u32> = 10..=60_000;
/// The valid values of `heartbeat_max_lost`.
pub(crate) const HEARTBEATS_LOST: RangeInclusive<u32> = 2..=1000;
/// The valid values of `no_wal_on_follower`, in ms.
pub(crate) const TIMES_WITHOUT_WAL: RangeInclusive<u32> = 1000..=86_400_000;

/// The value of a number that follows from the members, the durability or `max_loss`. A file that had the number itself would
/// override the next durability that is written into the file.
const AUTO: &str = "auto";

/// A row of [`CLUSTER_SETTINGS`].
pub struct ClusterSetting {
    /// The name for `SHOW` and in files.
    pub name: &'static CStr,
    /// The type in `pg_settings`.
    pub kind: ValueKind,
    /// The short description in `pg_settings`.
    pub description: &'static CStr,
    /// The long description, and the hint with which ALTER SYSTEM refuses the setting.
    pub how_to_change: &'static CStr,
    /// What `SHOW` prints.
    pub in_force: fn(&ClusterConfig) -> String,
    /// `None` for a state of the cluster, which neither a file nor a restore may set.
    pub choice: Option<Choice>,
    /// The row in the table of docs/reference/configuration.md, if the setting has a function.
    pub reference: Option<ReferenceRow>,
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// An integer.
    Number,
    /// A time in milliseconds.
    Ms,
    /// Any other value.
    Text,
}

/// A value as the operator chooses it, which can differ from the value in force.
pub struct Choice {
    /// The text in a file.
    pub text: fn(&Settings) -> String,
    /// Reads that text. `None` is a number of standbys or sites that shall follow from the durability.
    pub parse: fn(&str) -> Result<Option<Setting>, Diagnostic>,
    /// How a cluster that is restored from a backup gets the value.
    pub restore: Restore,
}

/// When a restored cluster gets a setting of its predecessor.
pub enum Restore {
    /// This function copies the value from the former settings into those of the first node.
    AtOnce(fn(&mut Settings, &Settings)),
    /// A single node could not commit with the value, so the operator gets a statement for later.
    WithOtherNodes,
}

/// The columns of the reference page, in Markdown.
pub struct ReferenceRow {
    /// The default value.
    pub default: &'static str,
    /// The valid values.
    pub range: &'static str,
    /// The meaning.
    pub description: &'static str,
}

impl ClusterSetting {
    /// The name as ordinary text.
    pub fn name(&self) -> &'static str {
        self.name.to_str().unwrap_or_default()
    }

    /// The row with this name, in any case.
    pub fn named(name: &str) -> Option<&'static ClusterSetting> {
        CLUSTER_SETTINGS.iter().find(|setting| setting.name().eq_ignore_ascii_case(name))
    }
}

/// All settings that show the cluster's configuration, in the order of the reference page.
pub const CLUSTER_SETTINGS: &[ClusterSetting] = &[
    ClusterSetting {
        name: c"biha.heartbeat_send_period",
        kind: ValueKind::Ms,
        description: c"Shows how often the leader sends heartbeats.",
        how_to_change: c"biha.set_heartbeat_send_period() changes it on all nodes.",
        in_force: |config| config.settings.heartbeat_send_period.to_string(),
        choice: Some(Choice {
            text: |settings| settings.heartbeat_send_period.to_string(),
            parse: |text| Ok(Some(Setting::HeartbeatSendPeriod(milliseconds(text, HEARTBEAT_SEND_PERIODS)?))),
            restore: Restore::AtOnce(|new, former| new.heartbeat_send_period = former.heartbeat_send_period),
        }),
        reference: Some(ReferenceRow {
            default: "200 ms",
            range: "10–60,000",
            description: "The interval between the leader's heartbeats",
        }),
    },
    ClusterSetting {
        name: c"biha.heartbeat_max_lost",
        kind: ValueKind::Number,
        description: c"Shows after how many missed heartbeats another node is elected.",
        how_to_change: c"biha.set_heartbeat_max_lost() changes it on all nodes.",
        in_force: |config| config.settings.heartbeat_max_lost.to_string(),
        choice: Some(Choice {
            text: |settings| settings.heartbeat_max_lost.to_string(),
            parse: |text| Ok(Some(Setting::HeartbeatMaxLost(integer(text, HEARTBEATS_LOST)?))),
            restore: Restore::AtOnce(|new, former| new.heartbeat_max_lost = former.heartbeat_max_lost),
        }),
        reference: Some(ReferenceRow {
            default: "10",
            range: "2–1000",
            description: "The missed heartbeats in an [election timeout](#election-timeout)",
        }),
    },
    ClusterSetting {
        name: c"biha.nquorum",
        kind: ValueKind::Number,
        description: c"Shows how many votes elect a leader.",
        how_to_change: c"biha.set_nquorum() changes it on all nodes.",
        in_force: |config| config.nquorum().to_string(),
        choice: Some(Choice {
            text: |settings| or_auto(settings.nquorum),
            parse: |text| Ok(Some(Setting::Nquorum(node_count(text)?))),
            restore: Restore::AtOnce(|new, former| new.nquorum = former.nquorum),
        }),
        reference: Some(ReferenceRow {
            default: "majority of voters",
            range: "1–voters",
            description: "The votes that elect a leader and renew its lease; **half the voters or fewer [allows split brain](guarantees.md#a-quorum-below-the-majority)**",
        }),
    },
    ClusterSetting {
        name: c"biha.minnodes",
        kind: ValueKind::Number,
        description: c"Shows how many nodes must be running for the leader to accept writes.",
        how_to_change: c"biha.set_minnodes() changes it on all nodes.",
        in_force: |config| config.minnodes().to_string(),
        choice: Some(Choice {
            text: |settings| or_auto(settings.minnodes),
            parse: |text| Ok(Some(Setting::Minnodes(node_count(text)?))),
            restore: Restore::AtOnce(|new, former| new.minnodes = former.minnodes),
        }),
        reference: Some(ReferenceRow {
            default: "`nquorum`",
            range: "1–nodes",
            description: "The live nodes, including the leader, needed to accept writes; without effect below `nquorum`",
        }),
    },
    ClusterSetting {
        name: c"biha.no_wal_on_follower",
        kind: ValueKind::Ms,
        description: c"Shows after how long without WAL a follower reconnects.",
        how_to_change: c"biha.set_no_wal_on_follower() changes it on all nodes.",
        in_force: |config| config.settings.no_wal_on_follower.to_string(),
        choice: Some(Choice {
            text: |settings| settings.no_wal_on_follower.to_string(),
            parse: |text| Ok(Some(Setting::NoWalOnFollower(milliseconds(text, TIMES_WITHOUT_WAL)?))),
            restore: Restore::AtOnce(|new, former| new.no_wal_on_follower = former.no_wal_on_follower),
        }),
        reference: Some(ReferenceRow {
            default: "20,000 ms",
            range: "1000–86,400,000",
            description: "The time without WAL until a follower [repairs itself](../recover/troubleshooting.md#a-follower-receives-no-wal)",
        }),
    },
    ClusterSetting {
        name: c"biha.durability",
        kind: ValueKind::Text,
        description: c"Shows the chosen level of durability: async, node or site.",
        how_to_change: c"biha.set_durability() changes it on all nodes. biha.durability() shows whether it is in force.",
        in_force: |config| config.settings.durability.level.name().to_owned(),
        choice: Some(Choice {
            text: |settings| with_continue(settings.durability.level.name(), settings.durability.level != Level::Async, settings),
            parse: parse_durability,
            restore: Restore::AtOnce(|new, former| new.choose_durability(former.durability.level, former.when_unavailable())),
        }),
        reference: Some(ReferenceRow {
            default: "node,continue",
            range: "async, node, site",
            description: "The [durability level](../configure/durability.md)",
        }),
    },
    ClusterSetting {
        name: c"biha.sync_standbys",
        kind: ValueKind::Number,
        description: c"Shows how many standbys a commit waits for now.",
        how_to_change: c"biha.set_sync_standbys() changes it on all nodes. With biha.sync_standbys_min it is lower while standbys are missing.",
        in_force: |config| config.settings.sync_standbys.to_string(),
        choice: Some(Choice {
            text: |settings| or_auto(ChosenCommits::of(settings).standbys),
            parse: |text| Ok(unless_auto(text, count)?.map(Setting::SyncStandbys)),
            restore: Restore::WithOtherNodes,
        }),
        reference: Some(ReferenceRow {
            default: "from the level",
            range: "0–other nodes",
            description: "The followers that must have each commit on disk (`ANY k` of all voters)",
        }),
    },
    ClusterSetting {
        name: c"biha.sync_standbys_min",
        kind: ValueKind::Number,
        description: c"Shows how few standbys a commit may wait for while others are missing.",
        how_to_change: c"biha.set_sync_standbys_min() changes it on all nodes. -1 turns relaxed mode off.",
        in_force: |config| config.settings.sync_standbys_min.to_string(),
        choice: Some(Choice {
            text: |settings| or_auto(ChosenCommits::of(settings).standbys_min),
            parse: |text| Ok(unless_auto(text, minimum)?.map(Setting::SyncStandbysMin)),
            restore: Restore::WithOtherNodes,
        }),
        reference: Some(ReferenceRow {
            default: "from the level",
            range: "-1 (off) to `sync_standbys`",
            description: "The minimum in [relaxed mode](../configure/durability.md#relaxed-mode)",
        }),
    },
    ClusterSetting {
        name: c"biha.sync_sites",
        kind: ValueKind::Number,
        description: c"Shows how many sites besides the leader's must receive a commit.",
        how_to_change: c"biha.set_sync_sites() changes it on all nodes.",
        in_force: |config| config.settings.sync_sites.to_string(),
        choice: Some(Choice {
            text: |settings| or_auto(ChosenCommits::of(settings).sites),
            parse: |text| Ok(unless_auto(text, count)?.map(Setting::SyncSites)),
            restore: Restore::WithOtherNodes,
        }),
        reference: Some(ReferenceRow {
            default: "0",
            range: "0–other sites",
            description: "The [other sites](../configure/sites.md#synchronous-replication-between-sites) that must have each commit on disk",
        }),
    },
    ClusterSetting {
        name: c"biha.lossless",
        kind: ValueKind::Text,
        description: c"Shows how strictly synchronous commits are guarded.",
        how_to_change: c"biha.set_lossless() changes it on all nodes.",
        in_force: |config| config.settings.lossless.name().to_owned(),
        choice: Some(Choice {
            text: |settings| settings.lossless.name().to_owned(),
            parse: |text| Ok(Some(Setting::Lossless(text.to_ascii_lowercase().parse()?))),
            restore: Restore::AtOnce(restore_lossless),
        }),
        reference: Some(ReferenceRow {
            default: "warn",
            range: "off, warn, require",
            description: "The [enforcement of synchronous commits](../configure/durability.md#the-lossless-setting)",
        }),
    },
    ClusterSetting {
        name: c"biha.max_loss",
        kind: ValueKind::Text,
        description: c"Shows how much of the acknowledged commits an asynchronous failover may lose.",
        how_to_change: c"biha.set_max_loss() changes it on all nodes. biha.max_loss() shows whether it is in force.",
        in_force: |config| config.settings.max_loss_text(),
        choice: Some(Choice {
            text: |settings| with_continue(&settings.max_loss_text(), settings.max_loss.is_some(), settings),
            parse: parse_max_loss,
            restore: Restore::WithOtherNodes,
        }),
        reference: Some(ReferenceRow {
            default: "off",
            range: "1B–1TB, 1ms–1h",
            description: "The [bound on asynchronous loss](../configure/durability.md#bounding-asynchronous-data-loss)",
        }),
    },
    ClusterSetting {
        name: c"biha.max_replay_lag",
        kind: ValueKind::Text,
        description: c"Shows within how much time a follower shall be able to finish its replay.",
        how_to_change: c"biha.set_max_replay_lag() changes it on all nodes. biha.failover_estimate() shows the present time.",
        in_force: |config| config.settings.max_replay_lag_text(),
        choice: Some(Choice {
            text: Settings::max_replay_lag_text,
            parse: parse_max_replay_lag,
            restore: Restore::AtOnce(|new, former| new.max_replay_lag = former.max_replay_lag),
        }),
        reference: Some(ReferenceRow {
            default: "off",
            range: "1s–1h",
            description: "The [bound on the replay of the next leader](../configure/replay-lag.md#setting-a-bound)",
        }),
    },
    ClusterSetting {
        name: c"biha.service_mode",
        kind: ValueKind::Text,
        description: c"Shows whether service mode is on, which leaves roles and data directories to the operator.",
        how_to_change: c"biha.service_mode() changes it on all nodes.",
        in_force: |config| on_or_off(config.settings.service_mode),
        choice: None,
        reference: Some(ReferenceRow {
            default: "off",
            range: "",
            description: "[Service mode](../operate/maintenance.md#service-mode), set with `biha.service_mode()`",
        }),
    },
    ClusterSetting {
        name: c"biha.encryption",
        kind: ValueKind::Text,
        description: c"Shows whether replication and copies are encrypted: off, offer or require.",
        how_to_change: c"biha.set_encryption() changes it on all nodes.",
        in_force: |config| config.settings.encryption.name().to_owned(),
        choice: Some(Choice {
            text: |settings| settings.encryption.name().to_owned(),
            parse: parse_encryption,
            restore: Restore::AtOnce(|new, former| new.encryption = former.encryption),
        }),
        reference: Some(ReferenceRow {
            default: "require in a new cluster",
            range: "off, offer, require",
            description: "[Encryption](../configure/security.md#encryption); `offer` is the intermediate step",
        }),
    },
    ClusterSetting {
        name: c"biha.voting_site",
        kind: ValueKind::Text,
        description: c"Shows the site whose nodes vote and can lead.",
        how_to_change: c"biha.set_voting_site() changes it on all nodes. If empty, votes are set per node.",
        in_force: |config| config.settings.voting_site.clone(),
        choice: Some(Choice {
            text: |settings| settings.voting_site.clone(),
            parse: |text| Ok(Some(Setting::VotingSite(site(text)?))),
            restore: Restore::WithOtherNodes,
        }),
        reference: Some(ReferenceRow {
            default: "none",
            range: "a site, or `''`",
            description: "The [only site that votes](../configure/sites.md#a-standby-site-without-votes) and leads",
        }),
    },
    ClusterSetting {
        name: c"biha.sync_sites_now",
        kind: ValueKind::Number,
        description: c"Shows how many other sites a commit waits for now.",
        how_to_change: c"biha.set_sync_sites() changes it on all nodes. It is lower while sites are missing in relaxed mode, or were evicted.",
        in_force: |config| config.settings.sync_sites_now.to_string(),
        choice: None,
        reference: None,
    },
    ClusterSetting {
        name: c"biha.sync_sites_behind",
        kind: ValueKind::Text,
        description: c"Shows whether other sites may lack commits that were acknowledged before commits waited for them.",
        how_to_change: c"It is on for a while after biha.set_sync_sites(), and after a site has come back.",
        in_force: |config| on_or_off(config.settings.sync_sites_behind),
        choice: None,
        reference: None,
    },
    ClusterSetting {
        name: c"biha.given_up_nodes",
        kind: ValueKind::Text,
        description: c"Shows the nodes that were evicted with their site and may rejoin, each with its site, as JSON.",
        how_to_change: c"biha.remove_node() removes such a node permanently.",
        in_force: |config| sites_as_json(config.given_up.iter().map(|(id, node)| (*id, node.site.clone()))),
        choice: None,
        reference: None,
    },
    ClusterSetting {
        name: c"biha.sites",
        kind: ValueKind::Text,
        description: c"Shows the site of each member that has one, as JSON.",
        how_to_change: c"biha.site in the configuration files of a node sets that node's site.",
        in_force: |config| sites_as_json(config.sites()),
        choice: None,
        reference: None,
    },
];

impl Setting {
    /// The call of the function in the schema `biha` that makes this change.
    pub fn call(&self) -> String {
        match self {
            Setting::HeartbeatSendPeriod(ms) => format!("set_heartbeat_send_period({ms})"),
            Setting::HeartbeatMaxLost(count) => format!("set_heartbeat_max_lost({count})"),
            Setting::Nquorum(count) => format!("set_nquorum({})", count.unwrap_or(0)),
            Setting::Minnodes(count) => format!("set_minnodes({})", count.unwrap_or(0)),
            Setting::NoWalOnFollower(ms) => format!("set_no_wal_on_follower({ms})"),
            Setting::SyncStandbys(count) => format!("set_sync_standbys({count})"),
            Setting::SyncStandbysMin(count) => format!("set_sync_standbys_min({count})"),
            Setting::Lossless(lossless) => format!("set_lossless('{}')", lossless.name()),
            Setting::ServiceMode(is_on) => format!("service_mode({is_on})"),
            // A valid name has neither quotes nor backslashes, but the name may come from a damaged backup.
            Setting::VotingSite(site) => format!("set_voting_site('{}')", site.replace(['\'', '\\'], "")),
            Setting::SyncSites(count) => format!("set_sync_sites({count})"),
            Setting::Durability(level, when) => {
                format!("set_durability('{}', '{}')", level.name(), when.name())
            }
            Setting::Encryption(encryption) => format!("set_encryption({})", encryption.is_required()),
            Setting::MaxLoss(Some(bound), WhenUnavailable::Wait) => format!("set_max_loss('{bound}')"),
            Setting::MaxLoss(Some(bound), when) => format!("set_max_loss('{bound}', '{}')", when.name()),
            Setting::MaxLoss(None, _) => "set_max_loss('off')".to_owned(),
            Setting::MaxReplayLag(Some(ms)) => format!("set_max_replay_lag('{ms}ms')"),
            Setting::MaxReplayLag(None) => "set_max_replay_lag('off')".to_owned(),
        }
    }
}

fn on_or_off(value: bool) -> String {
    if value { "on" } else { "off" }.to_owned()
}

fn or_auto(number: Option<impl ToString>) -> String {
    number.map_or_else(|| AUTO.to_owned(), |number| number.to_string())
}

/// Appends `,continue` to a level or a bound that `applies`, if commits continue without it.
fn with_continue(value: &str, applies: bool, settings: &Settings) -> String {
    if applies && settings.when_unavailable() == WhenUnavailable::Continue {
        format!("{value},continue")
    } else {
        value.to_owned()
    }
}

/// A JSON object, or an empty text if there is no node. The name of a site needs no escapes.
fn sites_as_json(sites: impl IntoIterator<Item = (NodeId, impl Display)>) -> String {
    let fields: Vec<String> = sites.into_iter().map(|(id, site)| format!("\"{id}\":\"{site}\"")).collect();
    if fields.is_empty() { String::new() } else { format!("{{{}}}", fields.join(",")) }
}

fn unless_auto<T>(text: &str, parse: fn(&str) -> Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
    if text.eq_ignore_ascii_case(AUTO) { Ok(None) } else { parse(text).map(Some) }
}

fn count(text: &str) -> Result<u32, Diagnostic> {
    integer(text, 0..=u32::from(u16::MAX))
}

fn minimum(text: &str) -> Result<i32, Diagnostic> {
    integer(text, -1..=i32::from(u16::MAX))
}

/// The number 0 restores the default too.
fn node_count(text: &str) -> Result<Option<u32>, Diagnostic> {
    Ok(unless_auto(text, count)?.filter(|count| *count > 0))
}

fn parse_durability(text: &str) -> Result<Option<Setting>, Diagnostic> {
    let (level, when) = with_when(text)?;
    Ok(Some(Setting::Durability(level.parse()?, when)))
}

fn parse_max_loss(text: &str) -> Result<Option<Setting>, Diagnostic> {
    let (bound, when) = with_when(text)?;
    let bound = if bound.eq_ignore_ascii_case("off") { None } else { Some(bound.parse()?) };
    Ok(Some(Setting::MaxLoss(bound, when)))
}

fn parse_max_replay_lag(text: &str) -> Result<Option<Setting>, Diagnostic> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(Some(Setting::MaxReplayLag(None)));
    }
    match text.parse() {
        Ok(MaxLoss::Time(bound)) if REPLAY_LAG_BOUNDS.contains(&bound) => {
            Ok(Some(Setting::MaxReplayLag(Some(bound))))
        }
        _ => Err("The value must be off, or from 1s to 1h with the unit ms, s, min or h.".into()),
    }
}

fn parse_encryption(text: &str) -> Result<Option<Setting>, Diagnostic> {
    let encryption = match text.to_ascii_lowercase().as_str() {
        "off" => Encryption::Off,
        "offer" => Encryption::Offer,
        "require" | "on" => Encryption::Require,
        _ => return Err("The value must be require or off.".into()),
    };
    Ok(Some(Setting::Encryption(encryption)))
}

/// `require` refuses every configuration that could lose commits, such as that of a cluster that is still growing. A durability level
/// raises `off`, as it does when the operator chooses the level.
fn restore_lossless(new: &mut Settings, former: &Settings) {
    new.lossless = match former.lossless {
        Lossless::Require => Lossless::Warn,
        Lossless::Off if former.durability.level != Level::Async => Lossless::Warn,
        other => other,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every field is named, so that a new field does not compile until it is a choice or a state.
    #[test]
    fn every_choice_survives_a_file() {
        let chosen = Settings {
            heartbeat_send_period: 50,
            heartbeat_max_lost: 7,
            nquorum: Some(3),
            minnodes: Some(4),
            no_wal_on_follower: 5000,
            sync_standbys: 2,
            sync_standbys_min: 1,
            lossless: Lossless::Require,
            voting_site: "north".to_owned(),
            sync_sites: 1,
            encryption: Encryption::Require,
            max_replay_lag: Some(30_000),
            // These two exclude chosen numbers of standbys, and have their own tests.
            durability: crate::Durability::default(),
            max_loss: None,
            // These are states.
            level_origin: crate::LevelOrigin::default(),
            vote_transfer_in: None,
            former_voters: std::collections::BTreeSet::new(),
            sync_standbys_lowered_from: None,
            service_mode: false,
            sync_sites_now: 1,
            sync_sites_behind: false,
            schedule: crate::Schedule::default(),
            switchover_from: None,
            restore: None,
            unknown: std::collections::BTreeMap::new(),
        };
        let mut changes = Vec::new();
        for choice in CLUSTER_SETTINGS.iter().filter_map(|setting| setting.choice.as_ref()) {
            changes.extend((choice.parse)(&(choice.text)(&chosen)).unwrap());
        }
        changes.retain(|change| !matches!(change, Setting::Durability(..) | Setting::MaxLoss(..)));
        let mut read = Settings::default();
        changes.into_iter().for_each(|change| read.set(change));
        assert_eq!(read, chosen);
    }
}
