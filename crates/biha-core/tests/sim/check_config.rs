//! Checks S6: every later leader has each change of the configuration that a user was told of.
//!
//! The versions alone do not show that, because a later leader always has a higher one. So the checks
//! remember from which version each one was made.

use biha_core::*;

use super::check::Checks;
use super::{Cluster, Host, Rule};

impl Checks {
    /// Records a command that changes the configuration, and where it was given.
    pub(super) fn asked(&mut self, request: RequestId, command: &Command, leads: bool) {
        if !matches!(
            command,
            Command::SetLeader(_) | Command::SetLeaderWithDrain(..) | Command::ResetNodeError
        ) {
            self.asked.insert(request, leads);
        }
    }

    /// Was `new` made from `old`, directly or over other versions?
    fn descends(&self, new: ConfigVersion, old: ConfigVersion) -> bool {
        let mut version = new;
        while version != old {
            match self.made_of.get(&version) {
                Some(before) => version = *before,
                None => return false,
            }
        }
        true
    }
}

impl Cluster {
    /// Checks a configuration that is about to be written.
    pub(super) fn check_new_config(&mut self, id: NodeId, config: &ClusterConfig) {
        self.check_places(id, config);
        let disk = &self.hosts[&id].disk;
        let leads = self.hosts[&id]
            .controller
            .as_ref()
            .is_some_and(|node| node.state().is_leader() && node.hard().term == config.version.term);
        if config.disjoint_quorums() && !disk.config.disjoint_quorums() && config.version.term > Term(0) {
            if leads && config.settings.nquorum == disk.config.settings.nquorum {
                let text = format!("n{id} makes two leaders possible without anybody's wish: {config:?}");
                self.checks.violation(Rule::S1, text);
            }
            // A user has asked for an nquorum that allows two leaders.
            self.checks.two_leaders = true;
        }
        let disk = &self.hosts[&id].disk;
        // A removal does not wait for all members, so it is not known which of them still use the old
        // version.
        if leads && self.checks.two_leaders && config.members.len() < disk.config.members.len() {
            self.checks.spoiled = true;
        }
        // The last leader may transfer a vote without leading.
        let transfers_vote = config.version.leader == id
            && disk.config.settings.vote_transfer_in == Some(disk.config.version)
            && config.version.term == disk.config.version.term
            && config.version > disk.config.version;
        if leads || transfers_vote {
            let known = self.checks.made_of.insert(config.version, disk.config.version);
            if known.is_some_and(|known| known != disk.config.version) {
                let text = format!("n{id} makes version {:?} a second time", config.version);
                self.checks.violation(Rule::S6, text);
            }
        }
    }

    /// A user is told that a command given at the leader itself is done.
    pub(super) fn check_reply(&mut self, id: NodeId, request: RequestId, result: &CommandResult) {
        if self.checks.asked.get(&request) == Some(&true) && result.is_ok() {
            self.check_settled(id);
        }
    }

    /// The leader reports a command as done, so its configuration must not be lost from here on.
    pub(super) fn check_settled(&mut self, id: NodeId) {
        let config = &self.host(id).disk.config;
        let version = config.version;
        if self.checks.two_leaders && !config.two_leaders_possible() {
            self.judge_again(version);
        }
        if self.checks.settled.last() != Some(&version) {
            self.checks.settled.push(version);
        }
    }

    /// A user was told that two leaders are impossible again. From here on S1 and S2 are checked again,
    /// unless one term had two leaders.
    fn judge_again(&mut self, version: ConfigVersion) {
        if self.checks.spoiled {
            return;
        }
        let elects = |host: &&Host| {
            let config = &host.disk.config;
            config.disjoint_quorums() && config.members.contains_key(&host.id)
        };
        let two: Vec<_> = self.hosts.values().filter(elects).collect();
        let newest = two.iter().map(|host| host.disk.config.version).max();
        if newest.is_some_and(|newest| newest > version && !self.checks.descends(version, newest)) {
            // The command was answered by a leader that has been replaced.
            return;
        }
        match two.iter().find(|host| !self.checks.descends(version, host.disk.config.version)) {
            Some(host) => {
                let text =
                    format!("one leader is possible at most, but n{} has {:?}", host.id, host.disk.config);
                self.checks.violation(Rule::S6, text);
            }
            None => {
                // Until then a lease may last that a quorum of the old configuration had granted.
                let promises = self.hosts.values().map(|host| host.disk.hard.longest_promise);
                self.checks.leases_end = self.now + promises.max().unwrap_or(0);
                self.checks.two_leaders = false;
                self.checks.judged_again += 1;
                self.checks.settled.clear();
            }
        }
    }

    /// Checks that a new leader has every change that users were told of in earlier terms.
    pub(super) fn check_configuration(&mut self, id: NodeId, term: Term) {
        let own = self.host(id).disk.config.version;
        let lost = |old: &&ConfigVersion| old.term < term && !self.checks.descends(own, **old);
        if let Some(lost) = self.checks.settled.iter().find(lost) {
            let text = format!("n{id} leads term {term} with {own:?}, which does not come of {lost:?}");
            self.checks.violation(Rule::S6, text);
        }
    }
}
