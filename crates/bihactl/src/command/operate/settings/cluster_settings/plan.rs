//! The single changes that lead to the wanted settings, in an order that the leader accepts.
//!
//! The leader has no dry run, and checks each change when it is made. So the checks that need only the configuration are made here
//! too, which keeps a mistake in a file from leaving half of the file applied. The leader's decision remains the final one.

use std::collections::VecDeque;

use anyhow::Result;
use biha_core::ChosenCommits;
use biha_core::{
    ClusterConfig, Diagnostic, Encryption, Level, Lossless, Member, MemberSetting, Mode, NodeId, Setting,
    Settings, WhenUnavailable, failure,
};

use super::names::{
    DURABILITY, Difference, LOSSLESS, MAX_LOSS, SYNC_SITES, SYNC_STANDBYS, SYNC_STANDBYS_MIN, Shown, Wanted,
};
use crate::hint::bihactl;
use crate::outcome::{Advice, refused};

/// One change of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Cluster(Setting),
    Node(NodeId, MemberSetting),
}

/// The steps, each with the configuration that it leaves.
#[derive(Debug)]
pub struct Plan {
    pub before: ClusterConfig,
    pub steps: Vec<(Step, ClusterConfig)>,
}

impl Plan {
    pub fn new(before: ClusterConfig, leader: Option<NodeId>, wanted: &Wanted) -> Result<Plan> {
        let refuse = |why: Diagnostic| refused(why).hint("Nothing was changed.");
        let wanted = &wanted.for_members(&before);
        let mut queues = queues(&before, wanted).map_err(refuse)?;
        let mut plan = Plan { before, steps: Vec::new() };
        loop {
            queues.retain(|queue| !queue.is_empty());
            let mut first_obstacle = None;
            let next = queues.iter_mut().find_map(|queue| {
                let after = after(plan.result(), queue.front()?);
                match obstacle(plan.result(), queue.front()?, &after, leader) {
                    Some(why) => {
                        first_obstacle.get_or_insert(why);
                        None
                    }
                    None => Some((queue.pop_front()?, after)),
                }
            });
            match (next, first_obstacle) {
                (Some(step), _) => plan.steps.push(step),
                (None, Some(why)) => return Err(refuse(why.into())),
                (None, None) => break,
            }
        }
        check_votes(plan.result(), wanted).map_err(refuse)?;
        Ok(plan)
    }

    pub fn result(&self) -> &ClusterConfig {
        self.steps.last().map_or(&self.before, |(_, after)| after)
    }

    pub fn differences(&self) -> Vec<Difference> {
        Shown::of(&self.before).differences_to(&Shown::of(self.result()))
    }
}

/// The steps that change something. Those of one queue depend on their order, and an earlier queue is preferred.
fn queues(config: &ClusterConfig, wanted: &Wanted) -> Result<Vec<VecDeque<Step>>, Diagnostic> {
    let now = &config.settings;
    let mut single = Vec::new();
    for ((id, _), setting) in &wanted.of_nodes {
        if !config.members.contains_key(id) {
            return Err(failure!("node {id} is not a member of the cluster"));
        }
        single.push(Step::Node(*id, setting.clone()));
    }
    let of_commits = [DURABILITY, LOSSLESS, MAX_LOSS, SYNC_SITES, SYNC_STANDBYS, SYNC_STANDBYS_MIN];
    let others = wanted.of_cluster.iter().filter(|(name, _)| !of_commits.contains(&name.as_str()));
    single.extend(others.filter_map(|(_, setting)| setting.clone().map(Step::Cluster)));
    single.retain(|step| Shown::of(&after(config, step)) != Shown::of(config));
    // A voting site can move the leadership, which ends the session. A shorter timeout follows a longer one, so that the
    // election timeout is never below both the old and the new one.
    let is_last = |step: &Step| matches!(step, Step::Cluster(Setting::VotingSite(site)) if !site.is_empty());
    single.sort_by_key(|step| after(config, step).settings.election_timeout() < now.election_timeout());
    let (last, single): (Vec<_>, Vec<_>) = single.into_iter().partition(is_last);
    let commits = commit_changes(now, wanted)?.into_iter().map(Step::Cluster).collect();
    let alone = |steps: Vec<Step>| steps.into_iter().map(|step| VecDeque::from([step]));
    Ok(alone(single).chain([commits]).chain(alone(last)).collect())
}

fn replaces_default_level(now: &Settings, wanted: &Wanted) -> bool {
    now.has_default_level() && wanted.of_cluster.values().flatten().any(Setting::replaces_default_level)
}

/// As its function does, a level or a bound ends the overrides that are not named with it.
fn wanted_commits(now: &Settings, wanted: &Wanted) -> Result<ChosenCommits, Diagnostic> {
    let mut base = if replaces_default_level(now, wanted) { Settings::default() } else { now.clone() };
    match wanted.of_cluster.get(SYNC_SITES) {
        Some(Some(Setting::SyncSites(count))) => base.choose_sync_sites(*count),
        Some(_) => base.choose_sync_sites(0),
        None => {}
    }
    let mut goal = ChosenCommits::of(&base);
    if let Some(&Some(Setting::Durability(level, when))) = wanted.of_cluster.get(DURABILITY) {
        // Level `async` does not remove a bound.
        if level != Level::Async || goal.max_loss.is_none() {
            goal = ChosenCommits {
                level,
                max_loss: None,
                when,
                standbys: None,
                standbys_min: None,
                sites: None,
            };
        }
    }
    if let Some(&Some(Setting::MaxLoss(max_loss, when))) = wanted.of_cluster.get(MAX_LOSS)
        && max_loss.or(goal.max_loss).is_some()
    {
        goal = ChosenCommits { max_loss, when, standbys_min: None, ..goal };
    }
    // The number has replaced the default level, and a reset must not leave the cluster asynchronous.
    let resets_number = goal.standbys.is_some() && wanted.of_cluster.get(SYNC_STANDBYS) == Some(&None);
    if resets_number && goal.level == Level::Async && goal.effective_sites() == 0 {
        goal =
            ChosenCommits { level: Level::Node, when: WhenUnavailable::Continue, standbys_min: None, ..goal };
    }
    for (name, setting) in &wanted.of_cluster {
        match (name.as_str(), setting) {
            (_, Some(Setting::SyncStandbys(count))) => goal.standbys = Some(*count),
            (_, Some(Setting::SyncStandbysMin(count))) => goal.standbys_min = Some(*count),
            (_, Some(Setting::SyncSites(count))) => goal.sites = Some(*count),
            (SYNC_STANDBYS, None) => goal.standbys = None,
            (SYNC_STANDBYS_MIN, None) => goal.standbys_min = None,
            (SYNC_SITES, None) => goal.sites = None,
            _ => {}
        }
    }
    goal.standbys = goal.standbys.filter(|count| *count > 0 || goal.level != Level::Async);
    let is_synchronous = goal.level != Level::Async || goal.standbys.is_some() || goal.effective_sites() > 0;
    if goal.max_loss.is_some() && is_synchronous {
        return Err(failure!(
            "{MAX_LOSS} cannot be set while replication is synchronous: set {DURABILITY} to async, or {MAX_LOSS} to off"
        ));
    }
    Ok(goal)
}

/// Only what differs is set, because choosing a level again would end the overrides for a moment.
fn commit_changes(now: &Settings, wanted: &Wanted) -> Result<Vec<Setting>, Diagnostic> {
    let goal = wanted_commits(now, wanted)?;
    let lossless = match wanted.of_cluster.get(LOSSLESS) {
        Some(Some(Setting::Lossless(lossless))) => Some(*lossless),
        _ => None,
    };
    let (mut settings, mut changes) = (now.clone(), Vec::new());
    let mut add = |change: Setting, is_needed: &dyn Fn(&Settings, ChosenCommits) -> bool| {
        if is_needed(&settings, ChosenCommits::of(&settings)) {
            change_settings(&mut settings, &change);
            changes.push(change);
        }
    };
    add(Setting::Lossless(Lossless::Warn), &|now, _| {
        now.lossless == Lossless::Require && lossless.is_some_and(|lossless| lossless != Lossless::Require)
    });
    add(Setting::MaxLoss(None, WhenUnavailable::Wait), &|_, now| {
        now.max_loss.is_some() && goal.max_loss.is_none() && goal.level == Level::Async
    });
    // A named level must be recorded as chosen if the default would otherwise replace it, or be replaced by the other changes.
    let names_level = wanted.of_cluster.contains_key(DURABILITY);
    add(Setting::Durability(goal.level, goal.when), &|settings, now| {
        if replaces_default_level(settings, wanted) {
            return goal.level != Level::Async || goal == ChosenCommits::of(&Settings::default());
        }
        names_level && settings.lacks_chosen_level() && goal == now
            || names_level && settings.has_default_level() && goal.effective_sites() > 0
            || now.level != goal.level
            || goal.level != Level::Async && goal.standbys.is_none() && now.standbys.is_some()
    });
    add(Setting::SyncStandbys(goal.standbys.unwrap_or(0)), &|_, now| now.standbys != goal.standbys);
    add(Setting::SyncSites(goal.effective_sites()), &|now, _| now.sync_sites != goal.effective_sites());
    add(Setting::MaxLoss(goal.max_loss, goal.when), &|_, now| now.max_loss != goal.max_loss);
    add(Setting::SyncStandbysMin(goal.effective_min()), &|now, _| {
        now.sync_standbys_min != goal.effective_min()
    });
    if let Some(lossless) = lossless {
        add(Setting::Lossless(lossless), &|now, _| now.lossless != lossless);
    }
    Ok(changes)
}

fn change_settings(settings: &mut Settings, change: &Setting) {
    settings.set(change.clone());
    // The plan concerns the chosen number, and not a lower number that is in force while standbys are missing.
    if let Setting::SyncStandbys(count) = *change {
        settings.sync_standbys = count;
        settings.sync_standbys_lowered_from = None;
    }
}

fn after(config: &ClusterConfig, step: &Step) -> ClusterConfig {
    let mut config = config.clone();
    match step {
        Step::Cluster(change) => change_settings(&mut config.settings, change),
        Step::Node(id, change) => {
            config.members.entry(*id).and_modify(|member| match change.clone() {
                MemberSetting::CanBeLeader(can) => member.can_be_leader = can,
                MemberSetting::CanVote(can) => member.can_vote = can,
                MemberSetting::Priority(ms) => member.priority = ms,
                MemberSetting::Site(site) => member.site = site,
            });
        }
    }
    config.derive_standbys();
    config
}

/// Why the leader would refuse this step. A fault that the configuration has already is none, as in a cluster that still grows.
fn obstacle(old: &ClusterConfig, step: &Step, new: &ClusterConfig, leader: Option<NodeId>) -> Option<String> {
    let settings = &new.settings;
    let could_lead = |member: &Member| {
        member.site == settings.voting_site && member.mode == Mode::Regular && member.can_be_leader
    };
    let of_step = match step {
        Step::Node(id, _)
            if Some(*id) == leader && !new.members.get(id).is_some_and(Member::is_electable) =>
        {
            Some(format!(
                "node {id} leads the cluster and must stay electable; first run: {}",
                bihactl("switchover")
            ))
        }
        Step::Node(..) if new.disjoint_quorums() && !old.disjoint_quorums() => Some(format!(
            "biha.nquorum {} would be no majority of {} voters, which allows split brain",
            new.nquorum(),
            new.voters().count()
        )),
        Step::Cluster(Setting::SyncStandbysMin(min))
            if i64::from(*min) > settings.full_sync_standbys().into() =>
        {
            Some(format!(
                "{SYNC_STANDBYS_MIN} {min} exceeds {SYNC_STANDBYS} {}",
                settings.full_sync_standbys()
            ))
        }
        Step::Cluster(Setting::Lossless(Lossless::Off | Lossless::Require))
            if settings.max_loss.is_some() =>
        {
            Some(format!("{LOSSLESS} must be warn while {MAX_LOSS} is set"))
        }
        Step::Cluster(Setting::Encryption(Encryption::Offer)) => Some(
            "biha.encryption must be require or off, because offer is only the step between them".to_owned(),
        ),
        Step::Cluster(Setting::VotingSite(site))
            if !site.is_empty() && !new.members.values().any(could_lead) =>
        {
            Some(format!("no node at site \"{site}\" may lead"))
        }
        _ => None,
    };
    of_step.or_else(|| {
        faults(old).into_iter().zip(faults(new)).find_map(|(old, new)| new.filter(|_| old.is_none()))
    })
}

/// For each rule that a configuration must satisfy, how this one violates it.
fn faults(config: &ClusterConfig) -> [Option<String>; 5] {
    let settings = &config.settings;
    let exceeding = |name: &str, number: Option<u32>, limit: usize, what: &str| {
        let number = number.filter(|number| *number as usize > limit)?;
        Some(format!("{name} {number} exceeds the number of {what}, which is {limit}"))
    };
    let commits = ChosenCommits::of(settings);
    let is_derived = commits.standbys.is_none();
    let awaited =
        (!is_derived || commits.when == WhenUnavailable::Wait).then(|| settings.full_sync_standbys());
    let with_wal = config.members.values().filter(|member| member.can_vote && member.mode != Mode::Referee);
    let (is_lossless, why) = config.lossless();
    [
        exceeding("biha.nquorum", settings.nquorum, config.voters().count(), "voters"),
        exceeding("biha.minnodes", settings.minnodes, config.members.len(), "nodes"),
        exceeding(SYNC_STANDBYS, awaited, with_wal.count().saturating_sub(1), "standbys with a vote")
            .map(|text| format!("every commit would wait for a node that does not exist: {text}")),
        (settings.lossless == Lossless::Require && !is_lossless)
            .then(|| format!("{LOSSLESS} would be require, but commits could be lost: {why}")),
        (settings.max_loss.is_some() && config.disjoint_quorums())
            .then(|| format!("{MAX_LOSS} cannot hold unless biha.nquorum is a majority of the voters")),
    ]
}

/// The leader would change such a vote back.
fn check_votes(config: &ClusterConfig, wanted: &Wanted) -> Result<(), Diagnostic> {
    let voting_site = config.settings.voting_site.as_str();
    let contradicting = wanted.of_nodes.iter().find(|((id, _), setting)| {
        let site = config.site_of(*id);
        !voting_site.is_empty()
            && !site.is_empty()
            && **setting == MemberSetting::CanVote(site != voting_site)
    });
    contradicting.map_or(Ok(()), |((id, _), _)| {
        Err(failure!("\"{voting_site}\" is the voting site, which determines the vote of node {id}: omit its biha.can_vote"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conf::{Parameters, Role};

    fn cluster(nodes: u32) -> ClusterConfig {
        let members = (1..=nodes).map(|id| (NodeId(id), Member::new("h", 1, 2, Mode::Regular))).collect();
        let mut config = ClusterConfig { members, ..ClusterConfig::default() };
        config.settings.choose_durability(Level::Async, WhenUnavailable::Wait);
        config
    }

    #[test]
    fn another_choice_replaces_the_default_level_without_an_asynchronous_step() {
        let mut default = cluster(3);
        default.settings.apply_default_level();
        default.derive_standbys();
        assert_eq!(steps(&default, &Shown::of(&default).text(None)), []);
        assert_eq!(steps(&default, "biha.sync_standbys = 2"), [Step::Cluster(Setting::SyncStandbys(2))]);
        for file in [
            "biha.durability = async",
            "biha.sync_standbys = 0",
            "biha.sync_standbys = 1",
            "biha.max_loss = 1MB",
            "biha.durability = 'node,continue'\nbiha.sync_standbys = 2",
            "biha.durability = 'node,continue'\nbiha.sync_sites = 1",
            "biha.durability = node\nbiha.sync_sites = 1",
        ] {
            assert_eq!(changed(&default, file).settings, changed(&cluster(3), file).settings, "{file}");
        }
    }

    #[test]
    fn a_reset_of_sync_standbys_does_not_end_synchronous_replication() {
        let mut wanted = Wanted::default();
        wanted.set(Role::All, None, SYNC_STANDBYS, None).expect("a setting");
        let reset = |config: ClusterConfig| {
            let plan = Plan::new(config, Some(NodeId(1)), &wanted).expect("a plan");
            ChosenCommits::of(&plan.result().settings)
        };
        let default = ChosenCommits::of(&changed(&cluster(3), "biha.durability = 'node,continue'").settings);
        assert_eq!(reset(changed(&cluster(3), "biha.sync_standbys = 2")), default);
        assert_eq!(reset(cluster(3)).level, Level::Async);
    }

    #[test]
    fn sync_sites_suspends_only_the_relaxed_mode_of_the_default_level() {
        let mut default = cluster(3);
        default.settings.apply_default_level();
        default.derive_standbys();
        let strict = changed(&default, "biha.sync_sites = 1");
        assert_eq!((strict.settings.sync_standbys, strict.settings.sync_standbys_min), (1, -1));
        assert_eq!(changed(&strict, "biha.sync_sites = 0").settings, default.settings);
        let chosen = changed(&changed(&default, "biha.sync_standbys_min = -1"), "biha.sync_sites = 1");
        assert_eq!(changed(&chosen, "biha.sync_sites = 0").settings.sync_standbys_min, -1);
    }

    #[test]
    fn async_is_recorded_as_chosen_in_a_cluster_of_an_earlier_version() {
        let earlier = ClusterConfig { settings: Settings::default(), ..cluster(3) };
        assert_eq!(changed(&earlier, "biha.durability = async").settings, cluster(3).settings);
    }

    fn plan(config: &ClusterConfig, text: &str) -> Result<Plan> {
        let (parameters, of_nodes) = Parameters::parse_with_nodes(text)?;
        let mut wanted = Wanted::default();
        for (name, value) in parameters.of(Role::All) {
            wanted.set(Role::All, None, name, Some(value))?;
        }
        for (id, name, value) in &of_nodes {
            wanted.set(Role::All, Some(*id), name, Some(value))?;
        }
        Plan::new(config.clone(), Some(NodeId(1)), &wanted)
    }

    fn changed(config: &ClusterConfig, text: &str) -> ClusterConfig {
        plan(config, text).expect(text).result().clone()
    }

    fn steps(config: &ClusterConfig, text: &str) -> Vec<Step> {
        plan(config, text).expect(text).steps.into_iter().map(|(step, _)| step).collect()
    }

    #[test]
    fn the_file_of_any_cluster_leads_from_any_other_to_that_cluster() {
        let clusters = [
            "",
            "biha.durability = node",
            "biha.durability = 'site,continue'\nbiha.sync_sites = 2",
            "biha.durability = node\nbiha.sync_standbys = 2\nbiha.sync_standbys_min = 1",
            "biha.durability = node\nbiha.lossless = off",
            "biha.sync_standbys = 1\nbiha.lossless = require",
            "biha.sync_standbys = 2\nbiha.sync_standbys_min = 0",
            "biha.max_loss = '1MB,continue'",
            "biha.max_loss = 2s\nbiha.nquorum = 2\nbiha.heartbeat_send_period = 1s",
        ]
        .map(|text| changed(&cluster(3), text));
        for to in &clusters {
            let file = Shown::of(to).text(None);
            assert_eq!(steps(to, &file), [], "{file}");
            // Under `require` the leader refuses the way through level `async`.
            let is_barred = |from: &ClusterConfig| {
                to.settings.lossless == Lossless::Require && from.settings.lossless == Lossless::Require
            };
            for from in clusters.iter().filter(|from| !is_barred(from)) {
                assert_eq!(changed(from, &file).settings, to.settings, "{file}");
            }
        }
    }

    #[test]
    fn a_level_in_an_edited_file_is_not_overridden_by_the_other_lines() {
        let file = Shown::of(&cluster(3)).text(None).replace("'async'", "'node'");
        assert_eq!(
            steps(&cluster(3), &file),
            [Step::Cluster(Setting::Durability(Level::Node, WhenUnavailable::Wait))]
        );
    }

    #[test]
    fn commits_stay_synchronous_while_their_number_of_standbys_changes() {
        let before = changed(&cluster(3), "biha.sync_standbys = 1");
        let file = "biha.durability = async\nbiha.sync_standbys = 2";
        assert_eq!(steps(&before, file), [Step::Cluster(Setting::SyncStandbys(2))]);
        assert_eq!(steps(&before, "biha.max_loss = off"), []);
    }

    #[test]
    fn the_election_timeout_does_not_dip() {
        for (period, lost) in [(1000, 2), (20, 100)] {
            let file = format!("biha.heartbeat_send_period = {period}\nbiha.heartbeat_max_lost = {lost}");
            let plan = plan(&cluster(3), &file).expect("valid");
            assert!(plan.steps.iter().all(|(_, after)| after.settings.election_timeout() >= 2000), "{file}");
        }
    }

    #[test]
    fn a_step_waits_for_the_one_that_permits_it() {
        let before = changed(&cluster(3), "biha.sync_standbys = 2");
        assert_eq!(
            steps(&before, "biha.sync_standbys = 1\n[node 3]\nbiha.can_vote = off"),
            [Step::Cluster(Setting::SyncStandbys(1)), Step::Node(NodeId(3), MemberSetting::CanVote(false))]
        );
    }

    #[test]
    fn what_the_leader_would_refuse_is_refused_beforehand() {
        for file in [
            "biha.nquorum = 4",
            "biha.minnodes = 4",
            "biha.sync_standbys = 3",
            "biha.sync_standbys_min = 1",
            "biha.lossless = require",
            "biha.durability = node\nbiha.max_loss = 1MB",
            "biha.max_loss = 1MB\nbiha.nquorum = 1",
            "biha.encryption = offer",
            "biha.voting_site = north",
            "biha.voting_site = a\n[node 1]\nbiha.site = a\n[node 2]\nbiha.site = b\nbiha.can_vote = on",
            "[node 1]\nbiha.can_be_leader = off",
            "[node 4]\nbiha.node_priority = 1",
        ] {
            assert!(plan(&cluster(3), file).is_err(), "{file}");
        }
        assert!(plan(&cluster(1), "biha.durability = node").is_err());
    }
}
