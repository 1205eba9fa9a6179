//! The names and values of the cluster settings, as the operator reads and writes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::Result;
use biha_core::setting_values::{milliseconds, site};
use biha_core::{CLUSTER_SETTINGS, ClusterSetting};
use biha_core::{
    ClusterConfig, Diagnostic, Encryption, Member, MemberSetting, Mode, NodeId, Setting, Settings, failure,
};
use serde_json::{Value, json};

use crate::conf::{Role, setting_line};
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};
use crate::ui;

pub const DURABILITY: &str = "biha.durability";
pub const LOSSLESS: &str = "biha.lossless";
pub const MAX_LOSS: &str = "biha.max_loss";
pub const SYNC_SITES: &str = "biha.sync_sites";
pub const SYNC_STANDBYS: &str = "biha.sync_standbys";
pub const SYNC_STANDBYS_MIN: &str = "biha.sync_standbys_min";
const SERVICE_MODE: &str = "biha.service_mode";

/// The settings that an operator can choose.
fn of_cluster(settings: &Settings) -> Vec<(&'static str, String)> {
    let text = |setting: &ClusterSetting| Some((setting.name(), (setting.choice.as_ref()?.text)(settings)));
    CLUSTER_SETTINGS.iter().filter_map(text).collect()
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

/// The value that `reset` gives a setting of the cluster or of a node; `None` for any other name.
fn default_value(name: &str, is_of_node: bool) -> Option<String> {
    let defaults = match is_of_node {
        true => of_node(&Member::new("", 0, 0, Mode::Regular), true),
        false => {
            // These are the defaults of a new cluster.
            let mut settings = Settings { encryption: Encryption::Require, ..Settings::default() };
            settings.apply_default_level();
            of_cluster(&settings)
        }
    };
    defaults.into_iter().find_map(|(own, value)| own.eq_ignore_ascii_case(name).then_some(value))
}

/// The cluster setting that was probably meant by this other name, which lacks the prefix or has a typing error.
pub fn similar_setting(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let stem = name.strip_prefix("biha.").unwrap_or(&name);
    let settings = of_cluster(&Settings::default())
        .into_iter()
        .chain(of_node(&Member::new("", 0, 0, Mode::Regular), true));
    let distance = |setting: &str| {
        let own = setting.trim_start_matches("biha.");
        strsim::damerau_levenshtein(stem, own)
            .min(strsim::damerau_levenshtein(stem, own.trim_start_matches("node_")))
    };
    let nearest = settings.map(|(setting, _)| setting).min_by_key(|setting| distance(setting))?;
    (distance(nearest) <= 2 && nearest != name).then_some(nearest)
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

    /// The sections of all nodes, each after an empty line.
    pub fn text_of_nodes(&self) -> String {
        let nodes: BTreeSet<NodeId> = self.0.keys().filter_map(|(node, _)| *node).collect();
        nodes.into_iter().map(|id| format!("\n[node {id}]\n{}", self.text(Some(id)))).collect()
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
    /// The settings come from a file, which may have been saved when the cluster had other members.
    is_file: bool,
}

impl Wanted {
    pub fn of_file() -> Wanted {
        Wanted { is_file: true, ..Wanted::default() }
    }

    /// These settings without a file's sections for nodes that are no members. It warns of each such section.
    pub fn for_members(&self, config: &ClusterConfig) -> Wanted {
        let mut wanted = self.clone();
        if !self.is_file {
            return wanted;
        }
        let absent = wanted.of_nodes.extract_if(.., |(id, _), _| !config.members.contains_key(id));
        let absent: BTreeSet<NodeId> = absent.map(|((id, _), _)| id).collect();
        for id in absent {
            ui::warn(
                &format!(
                    "the section [node {id}] is ignored, because that node is not a member of the cluster"
                ),
                "Delete the section, or apply the file again after you have added the node.",
            );
        }
        wanted
    }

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
                Some(id) => self.not_of_one_node(id, &name),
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

    fn not_of_one_node(&self, id: NodeId, name: &str) -> Diagnostic {
        let for_all = match self.is_file {
            true => format!(
                "Its line is in the section [node {id}]. To set it for all nodes, put a line [all] before it."
            ),
            false => "To set it for all nodes, omit --node.".to_owned(),
        };
        let error = failure!("{name} cannot be set for one node")
            .detail("A node has biha.can_be_leader, biha.can_vote, biha.node_priority and biha.site.")
            .hint(for_all);
        if is_cluster_setting(name) {
            return error;
        }
        error.hint("To give one node its own value of a parameter, use ALTER SYSTEM on that node.")
    }
}

fn parse_common(name: &str, value: &str) -> Result<Option<Setting>, Diagnostic> {
    let choice = ClusterSetting::named(name).and_then(|setting| setting.choice.as_ref());
    (choice.ok_or("This setting cannot be changed.")?.parse)(value)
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
