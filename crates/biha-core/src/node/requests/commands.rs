//! The leader carries out users' commands: most of them make a new version of the replicated configuration.

use crate::command::{Command, CommandError, CommandResult, MemberSetting, is_valid_host, same_address};
use crate::config::{ClusterConfig, Member, Mode};
use crate::event::EventKind;
use crate::hardstate::{NodeErrorKind, RewindState};
use crate::settings::Setting;
use crate::{DoubtChange, Drain, NodeId, RepairCheck, Term, WhenUnavailable};

use crate::node::membership::config_checks::{
    check_counts, check_max_loss, check_relaxed_mode, check_synchronous, check_times, checked_priority,
    checked_site, not_a_member,
};
use crate::node::origin::Origin;
use crate::node::{Node, Role, invalid};

/// The most members that a cluster can have.
pub const MAX_MEMBERS: usize = 64;

impl Node {
    pub(in crate::node) fn on_command(&mut self, origin: Origin, command: Command) {
        if let Command::CallOff(ordered) = command {
            self.cancel_request(origin, ordered);
            return;
        }
        if self.searches_at_given_address(&command) {
            self.reply(origin, Ok(()));
            return;
        }
        let done_here = match command {
            Command::ResetNodeError => Some(self.reset_error()),
            Command::Reclone => Some(self.reclone_by_hand()),
            Command::RecloneFollower => Some(self.reclone_follower()),
            Command::ForceQuorum(ref remaining, ref reason) => Some(self.force_quorum(remaining, reason)),
            Command::AcceptLoss(ref reason) => Some(self.accept_loss(reason)),
            Command::Restore(_) if !matches!(self.role, Role::Leader(_)) => Some(Err(invalid(
                "only the leader can install a restored copy",
                "Repeat the restore on the leader's host.",
            ))),
            _ => None,
        };
        if let Some(result) = done_here {
            self.reply(origin, result);
            return;
        }
        if matches!(self.role, Role::Leader(_)) {
            self.execute(origin, command);
            return;
        }
        self.forward_command(origin, command);
    }

    /// `biha.reset_node_error()`. On a node without an error it accepts a promotion that no election had
    /// decided: by calling it the operator confirms that the WAL on this node is wanted.
    fn reset_error(&mut self) -> CommandResult {
        let kind = self.hard.error.as_ref().map(|error| error.kind);
        // Nobody relies on the earlier votes or WAL of a node that was removed and added again.
        let is_new = kind == Some(NodeErrorKind::MemoryOlder) && self.own_member().is_some_and(|m| m.joining);
        if let Some(kind) = kind.filter(|kind| kind.is_permanent() && !is_new) {
            let text = format!(
                "{} cannot be reset: this node's data is not what the other nodes rely on",
                kind.name()
            );
            return Err(invalid(text, kind.remedy()));
        }
        if let Some(kind @ NodeErrorKind::VerificationFailed) = kind
            && self.follows_with_different_data()
        {
            return Err(invalid(
                format!("{} cannot be reset: this node's data differs from the leader's", kind.name()),
                kind.remedy(),
            ));
        }
        if kind == Some(NodeErrorKind::VerificationUndecided) {
            // The session has ended the verification, but the controller may deliver this command before that news.
            self.on_repair_check(RepairCheck::accepted_by_operator());
            self.change_doubts(&DoubtChange::DeclareIntact(self.hard.node));
        }
        if self.hard.error.take().is_some() {
            self.hard.rewind = RewindState::None;
            self.hard.lower_bound = None;
            self.stream.set_starved(false);
            self.record_event(EventKind::NodeError, "the error was reset", Vec::new());
        } else {
            // The timeline is recorded as if this node had been elected to open it. A node that has another
            // timeline of the same number then reports the conflict.
            let unelected = self.hard.timelines.iter_mut().filter(|(at, entry)| !entry.is_elected(**at));
            let accepted = unelected.map(|(at, entry)| entry.term = Term(*at)).count();
            if accepted == 0 {
                return Ok(());
            }
            self.record_event(
                EventKind::NodeError,
                "a promotion without an election was accepted",
                Vec::new(),
            );
        }
        self.persist();
        Ok(())
    }

    pub(in crate::node) fn execute(&mut self, origin: Origin, command: Command) {
        let made = match command {
            Command::SetLeader(target) => {
                self.set_leader(origin, target, Drain::DEFAULT);
                return;
            }
            Command::SetLeaderWithDrain(target, drain) => {
                self.set_leader(origin, target, drain);
                return;
            }
            Command::ResetNodeError | Command::Reclone | Command::RecloneFollower => {
                self.answer_request(origin, Ok(()));
                return;
            }
            Command::ForceQuorum(..) => {
                Err(invalid("a quorum can be forced only on the node that receives the command", ""))
            }
            Command::AcceptLoss(_) => {
                Err(invalid("a loss can be accepted only on the node that receives the command", ""))
            }
            Command::CallOff(_) => {
                Err(invalid("a switchover can be canceled only on the node that receives the command", ""))
            }
            // A command may ask for what the unsettled configuration already has. It can neither be reported
            // as done nor refused as pointless before a quorum has that configuration.
            _ if self.is_changing_or_handing_over() => Err(CommandError::Busy),
            Command::Schedule(edit, cause) => {
                self.edit_schedule(origin, *edit, cause);
                return;
            }
            Command::AddNode(id, member) if origin == Origin::Address(id) => {
                self.config_with_address(id, &member)
            }
            Command::AddNode(id, member) => self.config_with_node(id, member),
            Command::Restore(restore) => self.config_with_restore(restore),
            Command::RemoveNode(id) => self.config_without_node(id),
            Command::Set(settings) => self.config_with_settings(&settings),
            Command::SetMember(id, setting) => self
                .check_vote_by_hand(id, &setting)
                .and_then(|()| self.config_with_member_setting(id, setting)),
        };
        let checked = made.and_then(|config| {
            self.check_sync_sites(&config)?;
            self.check_lossless(&config).map(|()| config)
        });
        match checked {
            Err(error) => self.answer_request(origin, Err(error)),
            Ok(config) if config == self.config => self.answer_request(origin, Ok(())),
            Ok(config) => {
                let checked = self.check_quorum(&config).and_then(|()| self.check_commits_continue(&config));
                if let Err(error) = checked.and_then(|()| self.propose(Some(origin), config, None)) {
                    self.answer_request(origin, Err(error));
                }
            }
        }
    }

    pub(in crate::node) fn is_changing_or_handing_over(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => {
                let unknown = leader.change.as_ref().is_some_and(|change| !change.is_on_quorum());
                let is_awaited =
                    leader.admission.as_ref().is_some_and(|admission| admission.origin().is_some());
                unknown || is_awaited || leader.ongoing_handover.is_some()
            }
            _ => true,
        }
    }

    pub(in crate::node) fn config_with_node(
        &self,
        id: NodeId,
        member: Member,
    ) -> Result<ClusterConfig, CommandError> {
        if let Some(known) = self.config.members.get(&id) {
            let same = known.host == member.host
                && (known.port, known.biha_port, known.mode) == (member.port, member.biha_port, member.mode);
            return if same {
                Ok(self.config.clone())
            } else {
                Err(invalid(
                    format!("node {id} is already a member of the cluster"),
                    "Choose another number, or remove that node first.",
                ))
            };
        }
        if id.0 == 0 || member.host.is_empty() || member.port == 0 || member.biha_port == 0 {
            return Err(invalid("a member needs a number above 0, a host and two ports", ""));
        }
        let mut config = self.config.clone();
        // An evicted node cannot come back once another one has its number or its address.
        if config.given_up.remove(&id).is_none() {
            config.given_up.retain(|_, node| !same_address(node, &member));
        }
        if config.members.len() + config.given_up.len() >= MAX_MEMBERS {
            return Err(invalid(
                format!("a cluster has at most {MAX_MEMBERS} members"),
                "Remove a node first: biha.remove_node().",
            ));
        }
        let mut admitted = self.config.clone();
        config.members.insert(id, Member { joining: true, ..member.clone() });
        admitted.members.insert(id, Member { joining: false, ..member });
        self.check_majority(&admitted)?;
        if admitted.settings.derives_standbys() {
            admitted.derive_standbys();
            self.check_standbys_left(&admitted)?;
        }
        if !self.guard_admission(&mut admitted) {
            self.check_lossless(&admitted)?;
        }
        Ok(config)
    }

    /// The configuration in which a member has the address and ports that it reports itself. Nothing else
    /// about it changes.
    fn config_with_address(&self, id: NodeId, its: &Member) -> Result<ClusterConfig, CommandError> {
        let mut config = self.config.clone();
        let Some(member) = config.members.get_mut(&id) else {
            return Err(not_a_member(id));
        };
        if !is_valid_host(&its.host) || its.port == 0 || its.biha_port == 0 {
            return Err(invalid("a member needs a host and two ports", ""));
        }
        member.host.clone_from(&its.host);
        (member.port, member.biha_port) = (its.port, its.biha_port);
        let taken = |(other, member): (&NodeId, &Member)| *other != id && same_address(member, its);
        match self.config.members.iter().find(|member| taken(*member)) {
            Some((other, _)) => {
                Err(invalid(format!("node {other} already has the address given for node {id}"), ""))
            }
            None => Ok(config),
        }
    }

    fn config_without_node(&self, id: NodeId) -> Result<ClusterConfig, CommandError> {
        if id == self.hard.node {
            return Err(invalid(
                format!("node {id} is the leader and cannot be removed"),
                "Make another node the leader first, with biha.set_leader.",
            ));
        }
        let mut config = self.config.clone();
        if config.members.remove(&id).or_else(|| config.given_up.remove(&id)).is_none() {
            return Err(not_a_member(id));
        }
        self.derive_standbys(&mut config);
        check_counts(&self.config, &config)?;
        self.check_standbys_left(&config)?;
        Ok(config)
    }

    pub(in crate::node) fn config_with_member_setting(
        &self,
        id: NodeId,
        setting: MemberSetting,
    ) -> Result<ClusterConfig, CommandError> {
        let mut config = self.config.clone();
        let Some(member) = config.members.get_mut(&id) else {
            return Err(not_a_member(id));
        };
        match setting {
            MemberSetting::CanBeLeader(value) => member.can_be_leader = value,
            MemberSetting::CanVote(value) => member.can_vote = value,
            MemberSetting::Priority(value) => member.priority = checked_priority(value)?,
            MemberSetting::Site(value) => member.site = checked_site(value)?,
        }
        self.derive_standbys(&mut config);
        if id == self.hard.node && !config.members.get(&id).is_some_and(Member::is_electable) {
            return Err(invalid(
                format!("node {id} leads the cluster and must stay electable"),
                "Make another node the leader first, with biha.set_leader.",
            ));
        }
        check_counts(&self.config, &config)?;
        self.check_majority(&config)?;
        self.check_standbys_left(&config)?;
        Ok(config)
    }

    fn config_with_settings(&self, changes: &[Setting]) -> Result<ClusterConfig, CommandError> {
        let mut config = self.config.clone();
        for change in changes {
            check_max_loss(&config.settings, change)?;
            config.settings.set(change.clone());
        }
        self.derive_standbys(&mut config);
        let standbys = config.max_sync_standbys();
        config.settings.keep_to_min(standbys);
        if changes.iter().any(|change| matches!(change, Setting::SyncStandbysMin(_))) {
            check_relaxed_mode(&config.settings)?;
            if config.settings.when_unavailable() == WhenUnavailable::Wait {
                config.settings.sync_sites_now =
                    config.settings.sync_sites.min(config.max_sync_sites(|_| true));
            }
        }
        if changes.iter().any(|change| matches!(change, Setting::VotingSite(_))) {
            self.check_voting_site(&config)?;
        }
        check_times(&config.settings)?;
        self.check_one_leader(&config)?;
        check_counts(&self.config, &config)?;
        // A cluster that waits for its first standby can still change its other settings.
        let sets_standbys = |change: &Setting| {
            matches!(
                change,
                Setting::SyncStandbys(_) | Setting::Durability(..) | Setting::MaxLoss(Some(_), _)
            )
        };
        if changes.iter().any(sets_standbys) || check_synchronous(&self.config).is_ok() {
            check_synchronous(&config)?;
        }
        Ok(config)
    }

    /// Answers the commands that this node has begun as leader. It no longer leads, so it will not learn what
    /// becomes of a change of the configuration.
    pub(in crate::node) fn abandon_requests(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let change = leader.change.take().and_then(|c| c.origin);
        let ended = leader.single_leader_waiter.take().map(|(origin, _)| origin);
        let ongoing = leader.ongoing_handover.take();
        let waiting = leader.give_up_admission();
        self.give_up_awaited_target(|_| true, "the leader lost its leadership meanwhile");
        if let Some(origin) = waiting {
            self.answer_request(
                origin,
                Err(CommandError::Failed("the leader lost its leadership meanwhile".to_owned())),
            );
        }
        if let Some(origin) = change {
            self.answer_request(origin, Err(CommandError::Unknown));
        }
        if let Some(origin) = ended {
            self.answer_request(origin, Ok(()));
        }
        if let Some(ongoing) = ongoing
            && ongoing.phase != crate::node::handover::HandoverPhase::Leaving
            && let Some(origin) = ongoing.origin
        {
            let error = CommandError::Failed("the leader lost its leadership meanwhile".to_owned());
            self.answer_request(origin, Err(error));
        }
    }

    /// Is this joining member still fit for the vote that it is about to get?
    pub(in crate::node) fn is_ready_for_vote(&self, id: NodeId) -> bool {
        self.streams(id) || self.config.members.get(&id).is_some_and(|member| member.mode == Mode::Referee)
    }

    /// Makes a joining member a voter once it has caught up.
    pub(in crate::node) fn admit_joining_member(&mut self, id: NodeId) {
        if !self.config.members.get(&id).is_some_and(|m| m.joining) {
            return;
        }
        let Role::Leader(leader) = &self.role else { return };
        // A leader that lacks synchronous standbys may need this member to accept writes.
        let may_admit =
            leader.is_open() || self.config.settings.is_relaxed() || self.config.enforces_sync_commit();
        if self.is_changing_or_handing_over() || !may_admit {
            return;
        }
        let mut config = self.config.clone();
        if let Some(member) = config.members.get_mut(&id) {
            member.joining = false;
        }
        let caught_up =
            matches!(config.members.get(&id), Some(m) if m.mode == Mode::Referee) || self.is_caught_up(id);
        config.derive_standbys();
        let guarded = self.guard_admission(&mut config);
        let fits = self.check_majority(&config).is_ok() && (guarded || self.check_lossless(&config).is_ok());
        if caught_up && fits {
            let votes = if config.voters().any(|voter| voter == id) { " and votes from now on" } else { "" };
            let mut cause = format!("node {id} has caught up{votes}");
            for (name, number, awaited) in [
                ("nquorum", self.config.awaited_nquorum(), config.awaited_nquorum()),
                ("minnodes", self.config.awaited_minnodes(), config.awaited_minnodes()),
            ] {
                if let (Some(number), None) = (number, awaited) {
                    cause.push_str(&format!(", so {name} {number} takes effect"));
                }
            }
            if guarded {
                self.begin_admission(id, config, cause);
                return;
            }
            // After a refusal the member stays joining, and its next acknowledgement is another attempt.
            let _ = self.propose(None, config, Some(cause));
        }
    }
}
