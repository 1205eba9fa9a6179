//! The site that votes (`biha.set_voting_site()`). The leader gives the nodes of that site their votes, hands over to one of them, and takes
//! the votes of the other sites, one after the other. The site's name is part of the configuration, so whoever leads continues with it, and
//! another name takes everything back.
//!
//! Each step changes one vote, so the quorums before and after it share a voter (Ongaro 2014, §4.1), and it is settled before the next one.
//! The old site can do without the new one until the hand-over. After it there is a moment in which neither can do without the other.

use crate::command::{CommandError, CommandResult, MemberSetting};
use crate::config::{ClusterConfig, Member, Mode};
use crate::event::EventKind;
use crate::{Drain, Millis, NodeId};

use crate::node::origin::Origin;
use crate::node::{Node, Role, invalid};

/// What brings the votes closer to their site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    /// This member gets a vote, or loses it.
    Vote(NodeId, bool),
    HandOver(NodeId),
}

/// How far the votes have come, as the leader remembers it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Progress {
    /// After a refusal nothing is tried before this moment.
    not_before: Millis,
    /// The refusal that was recorded last.
    told: Option<String>,
}

impl Node {
    /// Refuses a site none of whose nodes could lead.
    pub(in crate::node) fn check_voting_site(&self, config: &ClusterConfig) -> Result<(), CommandError> {
        let site = &config.settings.voting_site;
        let could_lead = |member: &Member| {
            member.site == *site && member.mode == Mode::Regular && member.can_be_leader && !member.joining
        };
        if site.is_empty() || config.members.values().any(could_lead) {
            return Ok(());
        }
        Err(invalid(
            format!("no node at site \"{site}\" may lead"),
            "biha.status_v shows the site of each node, which is set by biha.site in the node's configuration.",
        ))
    }

    /// Refuses to change a vote by hand that follows from the site.
    pub(in crate::node) fn check_vote_by_hand(
        &self,
        id: NodeId,
        setting: &MemberSetting,
    ) -> Result<(), CommandError> {
        let site = &self.config.settings.voting_site;
        let MemberSetting::CanVote(can_vote) = *setting else { return Ok(()) };
        let follows = |member: &Member| !member.site.is_empty() && (member.site == *site) != can_vote;
        if site.is_empty() || !self.config.members.get(&id).is_some_and(follows) {
            return Ok(());
        }
        Err(invalid(
            format!("site \"{site}\" is the voting site, so a node's site determines its vote"),
            "Use biha.set_voting_site() to move the votes to another site, or pass an empty string to set votes per node again.",
        ))
    }

    /// Takes the next step by which the votes and the leadership come to their site.
    pub(in crate::node) fn move_votes(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.config.settings.voting_site.is_empty()
            || self.in_service_mode()
            || self.now < leader.votes.not_before
            || !leader.is_free_to_change()
            || self.awaits_target()
        {
            return;
        }
        let mut refusal = None;
        for step in self.moves() {
            match step {
                Move::HandOver(target) => {
                    self.set_leader(Origin::VotingSite(self.hard.node), target, Drain::DEFAULT);
                    return;
                }
                Move::Vote(id, can_vote) => match self.config_with_moved_vote(id, can_vote) {
                    Ok(config) => {
                        let verb = if can_vote { "gets a" } else { "loses its" };
                        let site = &self.config.settings.voting_site;
                        let cause = format!("node {id} {verb} vote, because \"{site}\" is the voting site");
                        match self.propose(None, config, Some(cause)) {
                            Ok(()) => return,
                            Err(error) => refusal = refusal.or(Some(error)),
                        }
                    }
                    Err(error) => refusal = refusal.or(Some(error)),
                },
            }
        }
        if let Some(error) = refusal {
            self.votes_wait(&error);
        }
    }

    /// The leader's own hand-over to the site was answered.
    pub(in crate::node) fn on_votes_handed_over(&mut self, result: CommandResult) {
        if let Err(error) = result {
            self.votes_wait(&error);
        }
    }

    /// Records once why the votes go no further, and waits for an election timeout.
    fn votes_wait(&mut self, why: &CommandError) {
        let (again, why) = (self.now + self.election_timeout(), why.to_string());
        let Role::Leader(leader) = &mut self.role else { return };
        leader.votes.not_before = again;
        if leader.votes.told.as_ref() == Some(&why) {
            return;
        }
        leader.votes.told = Some(why.clone());
        let site = &self.config.settings.voting_site;
        let cause = format!("site \"{site}\" does not have all votes yet: {why}");
        self.record_event(EventKind::Config, &cause, Vec::new());
    }

    /// The steps that can be taken now, the best one first.
    fn moves(&self) -> Vec<Move> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let (me, site) = (self.hard.node, &self.config.settings.voting_site);
        let heard = |id: NodeId| id == me || leader.is_live(id, self.now, self.election_timeout());
        let members = || self.config.members.iter().map(|(id, member)| (*id, member));
        let there = || members().filter(|(_, member)| member.site == *site);
        let leads_there = there().any(|(id, _)| id == me);
        let is_ready = |id: NodeId, member: &Member| {
            heard(id) && (member.mode == Mode::Referee || self.is_caught_up(id))
        };
        if !leads_there {
            let is_fit = |id: &NodeId| there().any(|(to, member)| to == *id && is_ready(to, member));
            if let Some(target) = self.best_successor(is_fit) {
                return vec![Move::HandOver(target)];
            }
            // Until the site is back, the others must do without it. Those that have not answered a new leader yet may only be slow.
            let is_known = self.now >= leader.standbys_expected_since + self.election_timeout();
            if let Some((id, _)) = there().find(|(id, member)| is_known && member.can_vote && !heard(*id)) {
                return vec![Move::Vote(id, false)];
            }
        }
        // Before the hand-over one vote is enough, of a node that can lead.
        let is_wanted = |member: &Member| leads_there || member.mode == Mode::Regular && member.can_be_leader;
        let new = there().filter(|(id, member)| {
            !member.can_vote && !member.joining && is_wanted(member) && is_ready(*id, member)
        });
        let new: Vec<NodeId> = new.map(|(id, _)| id).collect();
        let mut old: Vec<NodeId> = members()
            .filter(|(id, member)| {
                !member.site.is_empty() && member.site != *site && member.can_vote && *id != me
            })
            .map(|(id, _)| id)
            .collect();
        old.sort_by_key(|id| (heard(*id), std::cmp::Reverse(*id)));
        let give = || new.iter().map(|id| Move::Vote(*id, true));
        let take = || old.iter().map(|id| Move::Vote(*id, false));
        // So many vote in the end. As long as some of them are away, others keep their votes.
        let wanted = members().filter(|(_, m)| m.site == *site || m.site.is_empty() && m.can_vote).count();
        let is_away =
            |(id, member): &(NodeId, &Member)| *id != me && member.is_voter() && !is_ready(*id, member);
        let voters = self.config.voters().count() - there().filter(is_away).count();
        if leads_there && voters > wanted + 1 || new.first().is_some_and(|id| self.is_full(*id)) {
            take().chain(give()).collect()
        } else if leads_there && voters > wanted {
            give().chain(take()).collect()
        } else {
            give().collect()
        }
    }

    /// Would one voter more be too many for the number of synchronous standbys, or for an explicit nquorum?
    fn is_full(&self, id: NodeId) -> bool {
        let mut larger = self.config.clone();
        larger.members.entry(id).and_modify(|member| member.can_vote = true);
        larger.derive_standbys();
        self.would_lack_commits(&larger) || larger.disjoint_quorums() && !self.config.disjoint_quorums()
    }

    /// Does every quorum have every commit now, and would it not in this configuration?
    fn would_lack_commits(&self, config: &ClusterConfig) -> bool {
        let has_commits = self.config.enforces_sync_commit() && self.config.quorums_have_commits();
        has_commits && !config.quorums_have_commits()
    }

    /// The configuration with this vote, if nothing forbids it and no acknowledged commit can get lost by it.
    fn config_with_moved_vote(&self, id: NodeId, can_vote: bool) -> Result<ClusterConfig, CommandError> {
        let config = self.config_with_member_setting(id, MemberSetting::CanVote(can_vote))?;
        self.check_lossless(&config)?;
        self.check_quorum(&config)?;
        if self.would_lack_commits(&config) {
            let voters = config.voters().count();
            return Err(invalid(
                format!("with {voters} voters, an elected leader could lack acknowledged commits"),
                "Raise biha.set_sync_standbys.",
            ));
        }
        Ok(config)
    }
}
