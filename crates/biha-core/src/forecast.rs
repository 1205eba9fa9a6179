//! What would happen if a member were lost now, by the rules of elections. This is for people to read; no decision
//! depends on it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::settings::{commits_wait_for, commits_wait_for_sites};
use crate::{
    ClusterConfig, Impairment, Millis, Mode, NodeId, NodeState, Position, Shortfall, Standing,
    WhenUnavailable, WriteNeeds,
};

/// A member as it was last heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The member.
    pub id: NodeId,
    /// Its state; `Unknown` if it is not heard from.
    pub state: NodeState,
    /// End of its WAL, as it last said.
    pub position: Option<Position>,
    /// How far its data is trusted.
    pub standing: Standing,
    /// It would leave the election to a follower that replays faster.
    pub is_slow: bool,
    /// It would confirm commits as a synchronous standby: its stream works, and so does its replay if commits wait for that.
    pub confirms: bool,
}

/// The synchronous standbys of a leader that has too few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingStandbys {
    /// How many work.
    pub working: u32,
    /// How many the leader needs.
    pub needed: u32,
    /// Whether `sync_standbys_min` forbids the leader to continue with those that work.
    pub is_below_minimum: bool,
}

/// The chances of a member to lead next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chance {
    /// The member.
    pub id: NodeId,
    /// 1 for the member that would lead next, 2 for the one after it; `None` for a member that cannot lead.
    pub place: Option<usize>,
    /// Bytes of WAL that the leader has and this member has not, if both are known.
    pub behind: Option<u64>,
    /// The rule that decides this.
    pub why: String,
}

/// What a loss would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Would the cluster accept writes after it?
    pub writes: bool,
    /// The leader after it, if there were one.
    pub leader: Option<NodeId>,
    /// Bytes of WAL that could be lost.
    pub bytes: u64,
    /// The same in words.
    pub text: String,
}

/// One of the things that a switchover needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// What it is about.
    pub name: &'static str,
    /// How it is now.
    pub value: String,
    /// Is it fulfilled?
    pub fulfilled: bool,
}

impl Requirement {
    /// The name of the row which says that a change of leader empties these tables. It is always fulfilled.
    pub const UNLOGGED_TABLES: &str = "unlogged tables";
}

/// A member that has so many bytes of WAL to replay, or fewer, accepts writes a fraction of a second after it was elected.
pub const REPLAYED_SOON: u64 = 16 * 1024 * 1024;

/// The order of candidates: the most WAL, then the last leader's site, then the lowest priority, then the lowest number.
pub(crate) type Rank = (Reverse<Option<Position>>, bool, i64, NodeId);

impl ClusterConfig {
    /// A member's place in the order of candidates.
    pub(crate) fn rank(&self, id: NodeId, position: Option<Position>) -> Rank {
        let priority = self.members.get(&id).map_or(-1, |member| member.priority);
        let priority = if priority < 0 { i64::MAX } else { i64::from(priority) };
        (Reverse(position), self.is_far(id), priority, id)
    }

    /// The members that could follow the leader, the next one first, and then those that could not.
    pub fn successors(&self, heard: &[Heard]) -> Vec<Chance> {
        let leader = heard.iter().find(|member| member.state.is_leader());
        let mut others: Vec<&Heard> = heard.iter().filter(|member| !member.state.is_leader()).collect();
        let led = leader.is_some();
        others.sort_by_key(|member| {
            (
                self.obstacle(member, led).is_some(),
                member.standing,
                member.is_slow,
                self.rank(member.id, member.position),
            )
        });
        let mut chances: Vec<Chance> = Vec::new();
        for (index, member) in others.iter().enumerate() {
            let obstacle = self.obstacle(member, led).or_else(|| self.left_to_operator(member.id));
            let before = index.checked_sub(1).and_then(|index| others.get(index));
            chances.push(Chance {
                id: member.id,
                place: obstacle.is_none().then_some(index + 1),
                behind: leader.and_then(|leader| behind(leader, member)),
                why: obstacle.unwrap_or_else(|| self.why_in_this_place(before.copied(), member)),
            });
        }
        chances
    }

    /// In service mode no member takes over automatically, and neither does one whose site is behind.
    fn left_to_operator(&self, id: NodeId) -> Option<String> {
        if self.is_site_behind(id) {
            return Some(
                "commits were acknowledged without a copy at its site: it takes over only with --force"
                    .to_owned(),
            );
        }
        let why = format!("service mode is on: it takes over only by SELECT biha.set_leader({id})");
        self.settings.service_mode.then_some(why)
    }

    /// The member that an operator does best to choose where nobody leads: that with the most WAL, preferably a verified one.
    pub fn best_candidate(&self, heard: &[Heard]) -> Option<NodeId> {
        let able = heard.iter().filter(|member| self.obstacle(member, false).is_none());
        able.min_by_key(|member| (member.standing, self.rank(member.id, member.position)))
            .map(|member| member.id)
    }

    /// Why a member cannot lead, if it cannot. With `led` there is a leader, and only who follows it can be the next.
    fn obstacle(&self, heard: &Heard, led: bool) -> Option<String> {
        let Some(member) = self.members.get(&heard.id) else { return Some("it is not a member".to_owned()) };
        if heard.state == NodeState::Unknown {
            Some("it is not responding".to_owned())
        } else if member.mode != Mode::Regular {
            Some("it is a referee".to_owned())
        } else if member.joining {
            Some("it has not caught up since it was added or lost".to_owned())
        } else if !member.is_electable() {
            let setting = if member.can_vote { "can_be_leader" } else { "can_vote" };
            Some(format!("{setting} is off"))
        } else {
            use NodeState::{Candidate, Follower, FollowerOffered, Forming};
            let waits = !led && matches!(heard.state, FollowerOffered | Forming | Candidate);
            (heard.state != Follower && !waits).then(|| format!("it is {}", heard.state.name()))
        }
    }

    fn why_in_this_place(&self, before: Option<&Heard>, member: &Heard) -> String {
        let Some(before) = before else { return "no other candidate comes before it".to_owned() };
        let priority = |heard: &Heard| self.rank(heard.id, heard.position).2;
        if member.standing > before.standing && member.standing.is_in_doubt() {
            member.standing.describe(member.id)
        } else if member.standing > before.standing {
            "its last repair is not verified".to_owned()
        } else if member.is_slow && !before.is_slow {
            "its replay would exceed max_replay_lag".to_owned()
        } else if before.position != member.position {
            format!("it has less WAL than node {}", before.id)
        } else if self.is_far(before.id) != self.is_far(member.id) {
            format!("it has as much WAL as node {}, which is at the leader's site", before.id)
        } else if priority(before) != priority(member) {
            format!("it has as much WAL as node {}, which has priority", before.id)
        } else {
            format!("it has as much WAL as node {}, which has the lower number", before.id)
        }
    }

    /// What the loss of each member that is heard from would do now. `impairment` is that of the [`DurabilityVerdict`](crate::DurabilityVerdict).
    pub fn losses(&self, heard: &[Heard], impairment: Option<Impairment>) -> Vec<(NodeId, Loss)> {
        let alive = heard.iter().filter(|member| member.state != NodeState::Unknown);
        alive.map(|member| (member.id, self.loss(|id| id == member.id, heard, impairment))).collect()
    }

    /// What the loss of each site would do now: of all its members at once.
    pub fn site_losses(&self, heard: &[Heard], impairment: Option<Impairment>) -> Vec<(String, Loss)> {
        let sites = self.sites();
        let names: BTreeSet<&String> = sites.values().collect();
        let loss = |name: &String| self.loss(|id| sites.get(&id) == Some(name), heard, impairment);
        names.into_iter().map(|name| (name.clone(), loss(name))).collect()
    }

    /// What would come of the loss of the members that are `lost`.
    fn loss(&self, lost: impl Fn(NodeId) -> bool, heard: &[Heard], impairment: Option<Impairment>) -> Loss {
        let left: Vec<&Heard> =
            heard.iter().filter(|member| !lost(member.id) && member.state != NodeState::Unknown).collect();
        let leader = heard.iter().find(|member| member.state.is_leader());
        let leads = leader.is_some_and(|leader| lost(leader.id));
        if let Some(cause @ (Impairment::OnlyCopy | Impairment::OnlyReferees)) = impairment.filter(|_| leads)
        {
            let text = format!("no node can lead: {}", cause.reason());
            return Loss { writes: false, leader: None, bytes: 0, text };
        }
        let next = match leads {
            true => {
                let mut chances = self.successors(heard).into_iter();
                chances.find(|chance| chance.place.is_some() && !lost(chance.id))
            }
            false => None,
        };
        let new_leader =
            if leads { next.as_ref().map(|next| next.id) } else { leader.map(|leader| leader.id) };
        let confirms = |id: &NodeId| left.iter().any(|member| member.id == *id && member.confirms);
        let (confirming, missing): (Vec<NodeId>, Vec<NodeId>) =
            self.wal_voters().filter(|id| Some(*id) != new_leader).partition(confirms);
        let (standbys, wanted) = (confirming.len(), self.settings.sync_standbys as usize);
        let relaxes = standbys < wanted && self.commits_continue_without(&missing);
        let sites = self.max_sync_sites(|id| left.iter().any(|member| member.id == id));
        let lacks_sites = sites < self.settings.sync_sites_now;
        // No more than the leader's site is lost here, and an election asks the other ones for their copies.
        let has_copies = self.has_site_copies() && impairment.is_none();
        let keeps_all = self.lossless().0 && impairment.is_none() || has_copies;
        let all = self.write_needs();
        let needs = WriteNeeds {
            sync_standbys: 0,
            sync_sites: if self.settings.when_unavailable() == WhenUnavailable::Wait {
                all.sync_sites
            } else {
                0
            },
            ..all
        };
        let running = self.contributions(new_leader, |id| left.iter().any(|member| member.id == id));
        let lacks_standbys = self.enforces_sync_commit() && standbys < wanted && !relaxes;
        let shortfall = match needs.unmet_by(&running) {
            None | Some(Shortfall::Sites(..)) if lacks_standbys => {
                Some(Shortfall::Standbys(standbys, wanted))
            }
            shortfall => shortfall,
        };
        let has_quorum = !matches!(shortfall, Some(Shortfall::Votes(..)));
        let obstacle = match shortfall {
            _ if leader.is_none() => Some("there is no leader now".to_owned()),
            Some(Shortfall::Votes(left, needed)) => {
                Some(format!("{left} of the {needed} votes that a leader needs would be left"))
            }
            _ if new_leader.is_none() && self.settings.service_mode => {
                Some("service mode is on, so automatic failover is suspended".to_owned())
            }
            _ if new_leader.is_none() => Some("no other member can lead".to_owned()),
            Some(Shortfall::Nodes(left, needed)) => {
                Some(format!("{left} nodes would be left, and minnodes is {needed}"))
            }
            Some(Shortfall::Standbys(left, needed)) => Some(match self.settings.max_loss {
                Some(_) => format!("{left} followers would be left, and max_loss needs {needed}"),
                None => format!("{left} synchronous standbys would be left, and sync_standbys is {needed}"),
            }),
            Some(Shortfall::Sites(left, _)) => Some(format!(
                "{left} other sites would be left, and sync_sites is {}",
                self.settings.sync_sites
            )),
            None => None,
        };
        let bound = self.settings.max_loss.filter(|_| self.quorums_limit_loss() && impairment.is_none());
        let bytes = match &next {
            Some(next) if !keeps_all => next.behind.unwrap_or(0),
            _ => 0,
        };
        let mut text = match (&obstacle, new_leader) {
            (Some(obstacle), _) if leads && has_copies => {
                format!("no node accepts writes: {obstacle}; another site has every acknowledged commit")
            }
            (Some(obstacle), _) => format!("no node accepts writes: {obstacle}"),
            (None, Some(next)) if leads && keeps_all => {
                format!("node {next} takes over, and nothing is lost")
            }
            (None, Some(next)) if leads => match bound {
                Some(bound) => format!("node {next} takes over, and at most {bound} of commits are lost"),
                None => {
                    format!("node {next} takes over, and the last commits that it has not received are lost")
                }
            },
            (None, _) => "writes continue".to_owned(),
        };
        if obstacle.is_none() && relaxes {
            let full = self.settings.full_sync_standbys();
            let standbys = u32::try_from(standbys).unwrap_or(full);
            text.push_str(&format!(", after a pause: then {}", commits_wait_for(standbys, full)));
        }
        if obstacle.is_none() && lacks_sites {
            let then = if relaxes { "and" } else { "after a pause: then" };
            text.push_str(&format!(", {then} {}", commits_wait_for_sites(sites, self.settings.sync_sites)));
        }
        Loss { writes: obstacle.is_none(), leader: new_leader.filter(|_| has_quorum), bytes, text }
    }

    /// `None` unless the leader has a quorum, but accepts no writes for lack of synchronous standbys.
    pub fn missing_standbys(&self, heard: &[Heard]) -> Option<MissingStandbys> {
        let state = |id: &NodeId| heard.iter().find(|member| member.id == *id).map(|member| member.state);
        let has_quorum = self.is_quorum(|id| state(id).is_some_and(|state| state != NodeState::Unknown));
        let is_read_only = heard.iter().any(|member| member.state == NodeState::LeaderRo);
        let works = |id: &NodeId| {
            heard
                .iter()
                .any(|member| member.id == *id && member.state == NodeState::Follower && member.confirms)
        };
        let working = u32::try_from(self.wal_voters().filter(works).count()).unwrap_or(u32::MAX);
        let needed = self.settings.sync_standbys;
        let is_below_minimum =
            u32::try_from(self.settings.sync_standbys_min).ok().is_none_or(|min| working < min);
        let missing = MissingStandbys { working, needed, is_below_minimum };
        (is_read_only && has_quorum && self.enforces_sync_commit() && working < needed).then_some(missing)
    }

    /// What a switchover to `target` needs, as far as every member knows it. Where nobody leads it is an election.
    pub fn switchover_requirements(&self, heard: &[Heard], target: NodeId) -> Vec<Requirement> {
        let leader = heard.iter().find(|member| member.state.is_leader());
        let state = |member: &Heard| format!("node {} is {}", member.id, member.state.name());
        let found = heard.iter().find(|member| member.id == target);
        let obstacle = match found {
            None => Some(format!("node {target} is not a member of the cluster")),
            Some(member) if member.state.is_leader() => None,
            Some(member) => {
                self.obstacle(member, leader.is_some()).map(|why| format!("node {target} cannot lead: {why}"))
            }
        };
        let able = Requirement {
            name: "the target can lead",
            fulfilled: obstacle.is_none(),
            value: obstacle.or_else(|| found.map(state)).unwrap_or_default(),
        };
        let Some(leader) = leader else { return vec![self.enough_votes(heard), able] };
        let pause = self.pause_of_switchover(heard, leader.id, target);
        let pause = pause.filter(|_| able.fulfilled && leader.id != target);
        let able = Requirement {
            value: able.value + &pause.map(|pause| format!("; {pause}")).unwrap_or_default(),
            ..able
        };
        vec![
            Requirement {
                name: "the leader accepts writes",
                value: state(leader),
                fulfilled: leader.state == NodeState::LeaderRw,
            },
            able,
        ]
    }

    /// Why nobody could write until the old leader has restarted, if `target` took over now. The old leader votes as soon as
    /// its server is back.
    fn pause_of_switchover(&self, heard: &[Heard], leader: NodeId, target: NodeId) -> Option<String> {
        let there = |id: &NodeId| {
            *id != leader && heard.iter().any(|member| member.id == *id && member.state != NodeState::Unknown)
        };
        let sync_standbys =
            if self.enforces_sync_commit() { self.settings.sync_standbys as usize } else { 0 };
        let needs = WriteNeeds { sync_standbys, ..self.write_needs() };
        let left = match needs.unmet_by(&self.contributions(Some(target), |id| there(&id)))? {
            Shortfall::Votes(left, needed) => format!("{left} of the {needed} votes that it needs"),
            Shortfall::Nodes(left, needed) => format!("{left} nodes, and minnodes is {needed}"),
            Shortfall::Standbys(left, needed) => {
                format!("{left} synchronous standbys, and sync_standbys is {needed}")
            }
            Shortfall::Sites(left, needed) => format!("{left} other sites, and sync_sites is {needed}"),
        };
        Some(format!("writes would pause until node {leader} has restarted: without it there are {left}"))
    }

    /// Are there enough voters to elect a leader?
    fn enough_votes(&self, heard: &[Heard]) -> Requirement {
        let away =
            |id: &NodeId| heard.iter().any(|member| member.id == *id && member.state == NodeState::Unknown);
        let there = self.voters().filter(|id| !away(id)).count();
        Requirement {
            name: "a quorum can elect a leader",
            value: format!(
                "there is no leader now; {there} of {} voters answer, and {} votes are needed",
                self.voters().count(),
                self.nquorum()
            ),
            fulfilled: there >= self.nquorum(),
        }
    }

    /// After how many ms another node would accept writes if the leader were lost without a trace. `promotion` is how long a
    /// promotion takes.
    pub fn failover_time(&self, place: usize, promotion: Millis) -> Millis {
        let spacing = self.settings.candidate_spacing() * (place.saturating_sub(1) as Millis);
        self.settings.election_timeout() + spacing + promotion
    }
}

fn behind(leader: &Heard, member: &Heard) -> Option<u64> {
    let (leader, member) = (leader.position?, member.position?);
    Some(leader.lsn.0.saturating_sub(member.lsn.0))
}

#[cfg(test)]
mod tests {
    use crate::{Lsn, Member};

    use super::*;

    fn member() -> Member {
        Member::new("db", 5432, 5433, Mode::Regular)
    }

    fn heard(id: u32, state: NodeState, lsn: u64) -> Heard {
        Heard {
            id: NodeId(id),
            state,
            standing: Standing::Trusted,
            is_slow: false,
            confirms: true,
            position: Some(Position { timeline: 1, lsn: Lsn(lsn) }),
        }
    }

    /// Node 1 leads, and the others follow with these ends of their WAL.
    fn cluster(followers: &[u64]) -> (ClusterConfig, Vec<Heard>) {
        let mut all = vec![heard(1, NodeState::LeaderRw, 100)];
        all.extend((2..).zip(followers).map(|(id, lsn)| heard(id, NodeState::Follower, *lsn)));
        let members = all.iter().map(|heard| (heard.id, member())).collect();
        (ClusterConfig { members, ..ClusterConfig::default() }, all)
    }

    fn places(config: &ClusterConfig, heard: &[Heard]) -> Vec<(u32, Option<usize>)> {
        config.successors(heard).iter().map(|chance| (chance.id.0, chance.place)).collect()
    }

    fn change(config: &mut ClusterConfig, id: u32, change: impl Fn(&mut Member)) {
        config.members.entry(NodeId(id)).and_modify(change);
    }

    #[test]
    fn the_member_with_the_most_wal_leads_next() {
        let (mut config, mut all) = cluster(&[90, 95, 95, 100]);
        assert_eq!(places(&config, &all), [(5, Some(1)), (3, Some(2)), (4, Some(3)), (2, Some(4))]);
        let told = config.successors(&all);
        assert_eq!(told[0].behind, Some(0));
        assert_eq!(told[2].why, "it has as much WAL as node 3, which has the lower number");
        assert_eq!((told[3].behind, &*told[3].why), (Some(10), "it has less WAL than node 4"));

        change(&mut config, 4, |member| member.priority = 0);
        change(&mut config, 5, |member| member.can_be_leader = false);
        all[1].state = NodeState::Unknown;
        assert_eq!(places(&config, &all), [(4, Some(1)), (3, Some(2)), (5, None), (2, None)]);
        let why: Vec<String> = config.successors(&all).into_iter().map(|chance| chance.why).collect();
        assert_eq!(why[2..], ["can_be_leader is off", "it is not responding"]);
    }

    #[test]
    fn what_a_switchover_lacks_is_named() {
        let (mut config, mut all) = cluster(&[100, 100]);
        change(&mut config, 3, |member| member.can_be_leader = false);
        let lacks = |config: &ClusterConfig, all: &[Heard], target: u32| -> Vec<String> {
            let all = config.switchover_requirements(all, NodeId(target)).into_iter();
            all.filter(|requirement| !requirement.fulfilled).map(|requirement| requirement.value).collect()
        };
        assert_eq!(lacks(&config, &all, 2), [""; 0]);
        assert_eq!(lacks(&config, &all, 1), [""; 0], "it leads already");
        assert_eq!(lacks(&config, &all, 3), ["node 3 cannot lead: can_be_leader is off"]);
        assert_eq!(lacks(&config, &all, 4), ["node 4 is not a member of the cluster"]);
        all[0].state = NodeState::LeaderRo;
        assert_eq!(lacks(&config, &all, 2), ["node 1 is LEADER_RO"]);
    }

    #[test]
    fn a_switchover_that_needs_the_old_leader_says_so() {
        let (mut config, mut all) = cluster(&[100, 100]);
        let able = |config: &ClusterConfig, all: &[Heard]| {
            let found = config.switchover_requirements(all, NodeId(2)).pop().expect("the last one");
            assert!(found.fulfilled, "{found:?}");
            found.value
        };
        assert_eq!(able(&config, &all), "node 2 is FOLLOWER");
        config.settings.minnodes = Some(3);
        let pause =
            "node 2 is FOLLOWER; writes would pause until node 1 has restarted: without it there are ";
        assert_eq!(able(&config, &all), format!("{pause}2 nodes, and minnodes is 3"));
        all[2].state = NodeState::Unknown;
        assert_eq!(able(&config, &all), format!("{pause}1 of the 2 votes that it needs"));
    }

    #[test]
    fn without_a_leader_a_switchover_is_an_election() {
        let (mut config, mut all) = cluster(&[100, 120]);
        all[0].state = NodeState::Unknown;
        (all[1].state, all[2].state) = (NodeState::FollowerOffered, NodeState::Forming);
        let of = |config: &ClusterConfig, all: &[Heard]| {
            let all = config.switchover_requirements(all, NodeId(2)).into_iter();
            all.map(|requirement| (requirement.value, requirement.fulfilled)).collect::<Vec<_>>()
        };
        let votes = "there is no leader now; 2 of 3 voters answer, and 2 votes are needed".to_owned();
        assert_eq!(of(&config, &all), [(votes, true), ("node 2 is FOLLOWER_OFFERED".to_owned(), true)]);
        assert_eq!(config.best_candidate(&all), Some(NodeId(3)));
        change(&mut config, 3, |member| member.can_be_leader = false);
        assert_eq!(config.best_candidate(&all), Some(NodeId(2)));
        all[2].state = NodeState::Unknown;
        assert!(!of(&config, &all)[0].1, "one vote is too few");
    }

    #[test]
    fn in_service_mode_nobody_takes_over() {
        let (mut config, all) = cluster(&[100, 100]);
        config.settings.service_mode = true;
        let places = places(&config, &all);
        assert_eq!(places, [(2, None), (3, None)]);
        let why = &config.successors(&all)[0].why;
        assert_eq!(why, "service mode is on: it takes over only by SELECT biha.set_leader(2)");
        let writes: Vec<bool> = config.losses(&all, None).iter().map(|(_, loss)| loss.writes).collect();
        assert_eq!(writes, [false, true, true]);
        let text = &config.losses(&all, None)[0].1.text;
        assert_eq!(text, "no node accepts writes: service mode is on, so automatic failover is suspended");
    }

    #[test]
    fn the_loss_of_any_node_of_three_can_be_borne() {
        let (config, all) = cluster(&[100, 80]);
        let losses = config.losses(&all, None);
        assert!(losses.iter().all(|(_, loss)| loss.writes && loss.leader.is_some()), "{losses:?}");
        assert_eq!((losses[0].1.leader, losses[1].1.leader), (Some(NodeId(2)), Some(NodeId(1))));
    }

    #[test]
    fn a_lost_standby_pauses_writes_in_relaxed_mode() {
        let (mut config, all) = cluster(&[100, 100]);
        config.settings.sync_standbys = 2;
        let text = |config: &ClusterConfig| config.losses(&all, None)[2].1.text.clone();
        assert_eq!(
            text(&config),
            "no node accepts writes: 1 synchronous standbys would be left, and sync_standbys is 2"
        );
        config.settings.sync_standbys_min = 1;
        assert_eq!(
            text(&config),
            "writes continue, after a pause: then commits wait for 1 standby instead of 2"
        );
        config.settings.sync_standbys = 1;
        config.settings.sync_standbys_min = 0;
        change(&mut config, 2, |member| member.mode = Mode::Referee);
        assert!(text(&config).contains("then commits wait for no standby instead of 1"));
    }

    #[test]
    fn what_stops_the_writes_is_named() {
        let text = |config: &ClusterConfig, all: &[Heard], lost: usize| {
            let loss = config.losses(all, None)[lost].1.clone();
            assert!(!loss.writes, "{loss:?}");
            loss.text
        };
        let (two, all) = cluster(&[100]);
        assert_eq!(
            text(&two, &all, 1),
            "no node accepts writes: 1 of the 2 votes that a leader needs would be left"
        );
        let (mut three, all) = cluster(&[100, 100]);
        three.settings.minnodes = Some(3);
        assert_eq!(text(&three, &all, 1), "no node accepts writes: 2 nodes would be left, and minnodes is 3");
        three.settings.minnodes = None;
        change(&mut three, 2, |member| member.can_be_leader = false);
        change(&mut three, 3, |member| member.mode = Mode::Referee);
        assert_eq!(text(&three, &all, 0), "no node accepts writes: no other member can lead");
    }

    #[test]
    fn a_site_is_lost_as_a_whole() {
        let (mut config, all) = cluster(&[100, 100, 90, 90]);
        let result = |config: &ClusterConfig| -> Vec<(String, bool, Option<u32>)> {
            let losses = config.site_losses(&all, None).into_iter();
            losses.map(|(site, loss)| (site, loss.writes, loss.leader.map(|id| id.0))).collect()
        };
        assert_eq!(result(&config), [], "nobody has said where the nodes are");
        for id in 1..=5 {
            change(&mut config, id, |member| {
                member.site = if id <= 2 { "north" } else { "south" }.to_owned()
            });
        }
        let (north, south) = ("north".to_owned(), "south".to_owned());
        assert_eq!(result(&config), [(north.clone(), true, Some(3)), (south.clone(), false, None)]);
        change(&mut config, 5, |member| member.site.clear());
        assert_eq!(
            result(&config),
            [(north, true, Some(3)), (south, true, Some(1))],
            "node 5 is in a third place"
        );
    }
}
