//! A forced quorum: the operator says that a majority is lost for good, and that the other members continue without it.
//!
//! No quorum has agreed to this, so it is outside of Raft's rules: if the lost members still live, they can elect a
//! leader of their own. Therefore it is refused while any of them is heard. When they are heard again later, each is
//! told of its removal, and a leader among them gives way: the operator's configuration has a higher
//! [epoch](crate::ConfigVersion::epoch) than all that they could have made. Those with a site then come back by
//! themselves (`eviction.rs`).

use std::collections::BTreeSet;

use crate::command::{CommandError, CommandResult};
use crate::config::{ClusterConfig, Member, Mode};
use crate::event::EventKind;
use crate::message::Message;
use crate::settings::Lossless;
use crate::{Level, NodeId, WhenUnavailable};

use super::config_checks::not_a_member;
use crate::node::{Node, Role, invalid};

impl Node {
    /// Makes the members in `remaining` the whole cluster. They elect a leader automatically then.
    pub(in crate::node) fn force_quorum(
        &mut self,
        remaining: &BTreeSet<NodeId>,
        reason: &str,
    ) -> CommandResult {
        self.check_remaining(remaining)?;
        let mut config = self.config_of(remaining);
        let lost: Vec<String> =
            self.config.members.keys().filter(|id| !remaining.contains(id)).map(NodeId::to_string).collect();
        let mut cause = match lost.is_empty() {
            true => format!("the quorum was forced: {reason}"),
            false => format!("the quorum was forced without node {}: {reason}", lost.join(", ")),
        };
        let could_lead = |id: &NodeId| self.config.members.get(id).is_some_and(|member| member.can_be_leader);
        let may_lead = config.members.iter().filter(|(id, member)| member.can_be_leader && !could_lead(id));
        for (id, _) in may_lead {
            cause.push_str(&format!("; node {id} may lead from now on"));
        }
        let given_up = self.nodes_evicted_by(&config);
        if !given_up.is_empty() {
            config.given_up.extend(given_up);
            self.leave_terms_out();
        }
        self.reserve_restored_timeline();
        self.config.version.begin_epoch();
        if matches!(self.role, Role::Leader(_)) {
            self.start_change(None, config);
        } else {
            config.version = self.next_version();
            self.adopt_config(config.clone());
            for to in self.other_members() {
                self.send(to, Message::Config(Box::new(config.clone())));
            }
        }
        self.record_event(EventKind::Config, &cause, Vec::new());
        Ok(())
    }

    /// A newer configuration has arrived. A leader keeps its own, which it publishes again. But it leads no more where an
    /// operator has forced a quorum meanwhile, or where the others have gone on without it: its leadership ends then, and
    /// this returns true, as it does for everybody who does not lead.
    pub(in crate::node) fn gives_way_to(&mut self, from: NodeId, newer: &ClusterConfig) -> bool {
        if !matches!(self.role, Role::Leader(_)) {
            return true;
        }
        let forced = newer.version.epoch > self.config.version.epoch;
        if !forced && newer.members.contains_key(&self.hard.node) {
            return false;
        }
        self.set_gate(0);
        let text = match forced {
            true => format!("node {from} reports that an operator has forced a quorum"),
            false => format!("node {from} knows of the removal of this node"),
        };
        self.record_event(EventKind::Demoted, &text, Vec::new());
        self.become_follower();
        true
    }

    fn check_remaining(&self, remaining: &BTreeSet<NodeId>) -> Result<(), CommandError> {
        let (members, view) = (&self.config.members, self.view());
        let online = |id: &NodeId| view.members.iter().any(|member| member.id == *id && member.online);
        if let Some(stranger) = remaining.iter().find(|id| !members.contains_key(id)) {
            return Err(not_a_member(*stranger));
        }
        if !remaining.contains(&self.hard.node) {
            let hint = "Run the command on one of the surviving nodes.";
            return Err(invalid(
                format!("node {}, which received the command, is not among the listed nodes", self.hard.node),
                hint,
            ));
        }
        let can_lead = |(id, member): (&NodeId, &Member)| remaining.contains(id) && member.is_electable();
        let waits = self.awaited_wal().is_some_and(|wal| wal.needs_operator());
        if self.config.is_quorum(|id| remaining.contains(id)) && members.iter().any(can_lead) && !waits {
            let hint =
                "They elect a leader automatically. The view biha.status_v shows what prevents the election.";
            return Err(invalid("these nodes are a quorum already", hint));
        }
        if let Some(alive) = members.keys().find(|id| !remaining.contains(id) && online(id)) {
            let hint = "Add the node to the list, or stop its server first. Otherwise it could continue as a second leader.";
            return Err(invalid(format!("node {alive} is not lost: it answers"), hint));
        }
        if let Some(away) = remaining.iter().find(|id| !online(id)) {
            let hint = "Omit the node if it is permanently lost. Otherwise start it first.";
            return Err(invalid(format!("node {away} does not answer"), hint));
        }
        if !self.config_of(remaining).members.values().any(Member::is_electable) {
            return Err(invalid("none of these nodes can lead", "At least one must have data."));
        }
        Ok(())
    }

    /// The configuration with these members alone. Settings that need more of them return to their defaults.
    fn config_of(&self, remaining: &BTreeSet<NodeId>) -> ClusterConfig {
        let mut config = ClusterConfig { stale_quorums: false, ..self.config.clone() };
        config.members.retain(|id, _| remaining.contains(id));
        (config.settings.nquorum, config.settings.minnodes) = (None, None);
        // Relaxed mode may have taken the vote of the only one that has data, because it lacks the last commits. The
        // others are lost for good, so it is the best that there is.
        if !config.members.values().any(Member::is_electable) {
            config.members.values_mut().for_each(|member| member.joining = false);
        }
        // Nor is anybody else left if those with data may not lead, as in a second data centre.
        if !config.members.values().any(Member::is_electable) {
            let with_data = config.members.values_mut().filter(|member| member.mode == Mode::Regular);
            with_data.for_each(|member| (member.can_vote, member.can_be_leader) = (true, true));
        }
        // If the site that votes is lost, this one votes from now on. Otherwise its nodes would lose their votes again.
        let voting_site = &mut config.settings.voting_site;
        if !voting_site.is_empty() && !config.members.values().any(|member| member.site == *voting_site) {
            *voting_site = self.own_member().map_or(String::new(), |own| own.site.clone());
        }
        let standbys = u32::try_from(config.max_sync_standbys()).unwrap_or(u32::MAX);
        let full = config.settings.full_sync_standbys().min(standbys);
        (config.settings.sync_standbys, config.settings.sync_standbys_lowered_from) = (full, None);
        config.derive_standbys();
        // A chosen level is not lowered unless the operator has said that commits continue without it.
        let sites = config.max_sync_sites(|_| true);
        let settings = &mut config.settings;
        if settings.durability.level == Level::Site && settings.when_unavailable() == WhenUnavailable::Wait {
            settings.sync_sites_behind |= sites < settings.sync_sites_now;
        } else {
            settings.sync_sites_now = settings.sync_sites_now.min(sites);
        }
        if config.settings.lossless == Lossless::Require && !config.lossless().0 {
            config.settings.lossless = Lossless::Warn;
        }
        config
    }
}
