//! What this node's own configuration files say of it (`biha.can_be_leader` and the like) gets into the cluster's
//! configuration.
//!
//! The leader is asked for a value when the node starts, and when the value changes in the files. A function that changes it
//! later, on any node, holds until then.

use crate::Millis;
use crate::command::{Command, CommandError, CommandResult, MemberSetting};
use crate::config::Member;
use crate::step::Output;

use crate::node::origin::Origin;
use crate::node::{Node, Role};

/// How long to wait before a refused change is asked for again, in ms. A leader, for one, must stay electable until
/// another node leads.
const RETRY_INTERVAL: Millis = 5_000;
/// How long to wait at least, and so much longer at most, if the leader was busy, in ms. Many nodes may ask it at once, and
/// it makes one change at a time.
const BUSY_RETRY_INTERVAL: Millis = 200;

/// The settings that wait to be taken over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct OwnSettings {
    /// What the configuration files said when they were read last.
    read: Vec<MemberSetting>,
    waiting: Vec<MemberSetting>,
    /// The one that the leader was asked for, as long as it has not answered.
    asked: Option<MemberSetting>,
    next_attempt: Millis,
    /// The refusal that the operator was told last.
    told: Option<String>,
}

impl OwnSettings {
    /// Takes note of what the configuration files say now. What has not changed since the last time stays as the
    /// cluster has it.
    pub(in crate::node) fn note(&mut self, now: Vec<MemberSetting>) {
        let new: Vec<MemberSetting> =
            now.iter().filter(|setting| !self.read.contains(setting)).cloned().collect();
        let is_same_kind = |one: &MemberSetting, other: &MemberSetting| {
            std::mem::discriminant(one) == std::mem::discriminant(other)
        };
        self.waiting.retain(|old| now.contains(old) && !new.iter().any(|new| is_same_kind(old, new)));
        self.waiting.extend(new);
        self.read = now;
        self.next_attempt = 0;
    }

    /// When a refused change is asked for again.
    pub(in crate::node) fn deadline(&self, now: Millis) -> Millis {
        let waits = self.asked.is_none() && !self.waiting.is_empty() && now < self.next_attempt;
        if waits { self.next_attempt } else { Millis::MAX }
    }
}

impl Node {
    /// Asks the leader for what the configuration files say and the cluster's configuration does not.
    pub(in crate::node) fn tick_own_settings(&mut self) {
        if self.own_settings.waiting.is_empty() {
            return;
        }
        let version = self.config.version;
        let leader = self.known_leader.as_ref().filter(|leader| self.heard_leader() == Some(leader.id));
        let is_current = matches!(self.role, Role::Leader(_))
            || leader.is_some_and(|leader| leader.heartbeat.config == version);
        let Some(configured) = self.config.members.get(&self.hard.node).filter(|member| !member.joining)
        else {
            return;
        };
        let own = &mut self.own_settings;
        // What the configuration says now may not last: the next leader may lack what a lost one changed, and what this node
        // has asked for is on its way.
        if !is_current || own.asked.is_some() {
            return;
        }
        own.waiting.retain(|setting| !is_in_force(setting, configured));
        if self.now < own.next_attempt {
            return;
        }
        own.asked = own.waiting.first().cloned();
        if let Some(setting) = own.asked.clone() {
            let id = self.hard.node;
            self.on_command(Origin::OwnSetting(id), Command::SetMember(id, setting));
        }
    }

    /// Takes the leader's answer, and tells the operator of a refusal that is new.
    pub(in crate::node) fn on_own_setting_answered(&mut self, result: CommandResult) {
        let pause = match &result {
            Ok(()) => 0,
            Err(CommandError::Invalid { .. }) => RETRY_INTERVAL,
            Err(_) => BUSY_RETRY_INTERVAL + self.jitter.below(BUSY_RETRY_INTERVAL),
        };
        let own = &mut self.own_settings;
        let Some(setting) = own.asked.take() else { return };
        own.next_attempt = self.now + pause;
        // The next one is tried first when this one is refused again and again.
        if own.waiting.first() == Some(&setting) {
            own.waiting.rotate_left(1);
        }
        if let Err(CommandError::Invalid { text, hint }) = result
            && own.told.as_ref() != Some(&text)
        {
            own.told = Some(text.clone());
            let text =
                format!("the value of {} in this node's configuration is pending: {text}", name(&setting));
            self.outputs.push(Output::Warning { text, hint });
        }
    }
}

fn is_in_force(setting: &MemberSetting, configured: &Member) -> bool {
    match setting {
        MemberSetting::CanBeLeader(value) => configured.can_be_leader == *value,
        MemberSetting::CanVote(value) => configured.can_vote == *value,
        MemberSetting::Priority(value) => configured.priority == *value,
        MemberSetting::Site(value) => configured.site == *value,
    }
}

fn name(setting: &MemberSetting) -> &'static str {
    match setting {
        MemberSetting::CanBeLeader(_) => "biha.can_be_leader",
        MemberSetting::CanVote(_) => "biha.can_vote",
        MemberSetting::Priority(_) => "biha.node_priority",
        MemberSetting::Site(_) => "biha.site",
    }
}
