//! What a restored cluster takes over from the configuration that its backup has stored.

use std::path::Path;

use biha_core::{CLUSTER_SETTINGS, Restore, Setting, WhenUnavailable};
use biha_core::{ClusterConfig, Level, LevelOrigin, Member, Mode, NodeId, Schedule, Settings};

use crate::hint::{Placeholder, bihactl};
use crate::sql::mode_name;
use crate::{report, ui};

/// The settings of the first node. The states of the lost cluster, and the settings of later releases, are not restored.
pub fn restored(former: &Settings) -> Settings {
    let mut settings = Settings::default();
    for choice in CLUSTER_SETTINGS.iter().filter_map(|setting| setting.choice.as_ref()) {
        if let Restore::AtOnce(copy) = choice.restore {
            copy(&mut settings, former);
        }
    }
    settings
}

/// Whether the first node gets the lost cluster's level instead of the default. Other choices of what commits wait for replace the default
/// once the other nodes exist.
pub fn keeps_level(former: &Settings) -> bool {
    match former.durability.level {
        Level::Async => {
            former.level_origin == LevelOrigin::Operator && synchronous_changes(former).is_empty()
        }
        Level::Node | Level::Site => !former.is_based_on_default(),
    }
}

/// The changes that restore the remaining synchronous settings.
fn synchronous_changes(former: &Settings) -> Vec<Setting> {
    if former.max_loss.is_some() {
        let when =
            if former.sync_standbys_min < 0 { WhenUnavailable::Wait } else { WhenUnavailable::Continue };
        return vec![Setting::MaxLoss(former.max_loss, when)];
    }
    let first = restored(former);
    let standbys = former.full_sync_standbys();
    let mut changes = Vec::new();
    if former.durability.standbys_overridden || former.durability.level == Level::Async && standbys > 0 {
        changes.push(Setting::SyncStandbys(standbys));
    }
    if former.sync_standbys_min != first.sync_standbys_min {
        changes.push(Setting::SyncStandbysMin(former.sync_standbys_min));
    }
    if former.sync_sites != first.sync_sites {
        changes.push(Setting::SyncSites(former.sync_sites));
    }
    if former.lossless != first.lossless {
        changes.push(Setting::Lossless(former.lossless));
    }
    changes
}

/// The statements that restore what needs the other nodes. `keeps_durability` is false if the options have chosen another level.
pub fn statements(former: &ClusterConfig, keeps_durability: bool) -> Vec<String> {
    let site = &former.settings.voting_site;
    let mut calls = Vec::from_iter((!site.is_empty()).then(|| Setting::VotingSite(site.clone()).call()));
    for (id, member) in former.members.iter().filter(|(_, member)| member.mode == Mode::Regular) {
        // The voting site decides the votes.
        calls.extend((!member.can_vote && site.is_empty()).then(|| format!("set_can_vote({id}, false)")));
        calls.extend((!member.can_be_leader).then(|| format!("set_can_be_leader({id}, false)")));
    }
    if keeps_durability {
        calls.extend(synchronous_changes(&former.settings).iter().map(Setting::call));
    }
    calls.iter().map(|call| format!("SELECT biha.{call};")).collect()
}

/// The command that recreates a member in this directory.
fn add_command(id: NodeId, member: &Member, pgdata: &Path) -> String {
    let Member { host, port, biha_port, mode, priority, site, can_be_leader: _, can_vote: _, joining: _ } =
        member;
    bihactl("add")
        .on(pgdata)
        .option("-I", id)
        .option("--host", host)
        .option("-p", *port)
        .optional("-P", (port.checked_add(1) != Some(*biha_port)).then_some(*biha_port))
        .optional("--mode", (*mode != Mode::Regular).then(|| mode_name(*mode)))
        .optional("--site", (!site.is_empty()).then_some(site))
        .optional("--priority", (*priority >= 0).then_some(*priority))
        .words("--start")
        .option("--magic-string", Placeholder::MagicString)
        .to_string()
}

/// Prints the commands that recreate the other nodes. `first` is the node that exists.
pub fn tell_nodes(former: &ClusterConfig, first: NodeId, pgdata: &Path) {
    let others = former.members.iter().chain(&former.given_up).filter(|(id, _)| **id != first);
    let commands: Vec<String> = others.map(|(id, member)| add_command(*id, member, pgdata)).collect();
    if !commands.is_empty() {
        ui::say(
            "the lost cluster had other nodes. To recreate each of them, on its machine, in an empty directory:",
        );
        commands.iter().for_each(|command| ui::say(&format!("  {command}")));
    }
    report::set("add_commands", commands);
}

/// Tells the operator what the new cluster has, and how to restore the rest.
pub fn tell(former: &ClusterConfig, now: &Settings, pgdata: &Path, keeps_durability: bool) {
    ui::note(&format!(
        "the new cluster has durability {}, encryption {} and an election timeout of {} ms; to show all settings: {}",
        now.durability.level.name(),
        now.encryption.name(),
        now.election_timeout(),
        bihactl("settings show --all").on(pgdata)
    ));
    let settings = &former.settings;
    for (was_set, what) in [
        (settings.service_mode, "service mode"),
        (settings.schedule != Schedule::default(), "scheduled operations"),
        (!settings.unknown.is_empty(), "settings of a later version of biha"),
    ] {
        if was_set {
            ui::note(&format!("the former cluster had {what}, which the new cluster has not"));
        }
    }
    let statements = statements(former, keeps_durability);
    if !statements.is_empty() {
        ui::warn(
            "some settings of the former cluster need the other nodes, and are not in force yet",
            &format!("When the other nodes are added, run in biha_db: {}", statements.join(" ")),
        );
    }
    report::set("statements", statements);
}

#[cfg(test)]
mod tests {
    use biha_core::{Lossless, MaxLoss, WhenUnavailable};

    use super::*;

    fn cluster(settings: Settings) -> ClusterConfig {
        ClusterConfig { settings, ..ClusterConfig::default() }
    }

    #[test]
    fn a_level_and_the_timeouts_need_no_statement() {
        let mut former = Settings { heartbeat_max_lost: 30, nquorum: Some(3), ..Settings::default() };
        former.choose_durability(Level::Site, WhenUnavailable::Continue);
        assert_eq!(restored(&former), former);
        assert_eq!(statements(&cluster(Settings { sync_standbys: 1, ..former }), true), [""; 0]);
    }

    #[test]
    fn only_a_chosen_level_replaces_the_default() {
        let mut former = Settings::default();
        assert!(!keeps_level(&former), "the default of version 0.7.0");
        former.apply_default_level();
        assert!(!keeps_level(&former));
        let mut with_sites = former.clone();
        with_sites.set(Setting::SyncSites(1));
        assert!(!keeps_level(&with_sites), "a strict level would keep the first node from committing");
        former.set(Setting::SyncStandbys(1));
        assert!(!keeps_level(&former), "the default protects commits until the statement is run");
        for level in [Level::Async, Level::Node] {
            former.choose_durability(level, WhenUnavailable::Continue);
            assert!(keeps_level(&former), "{level:?}");
        }
    }

    #[test]
    fn a_level_without_lossless_needs_a_statement() {
        let mut former = Settings::default();
        former.choose_durability(Level::Node, WhenUnavailable::Wait);
        former.lossless = Lossless::Off;
        assert_eq!(restored(&former).lossless, Lossless::Warn);
        assert!(statements(&cluster(former), true).contains(&"SELECT biha.set_lossless('off');".to_owned()));
    }

    #[test]
    fn what_a_single_node_cannot_have_becomes_a_statement() {
        let lowered = Settings {
            sync_standbys: 1,
            sync_standbys_lowered_from: Some(2),
            sync_standbys_min: 1,
            lossless: Lossless::Require,
            ..Settings::default()
        };
        let asynchronous = Settings { level_origin: LevelOrigin::Operator, ..Settings::default() };
        assert_eq!(restored(&lowered), asynchronous);
        assert_eq!(
            statements(&cluster(lowered.clone()), true),
            [
                "SELECT biha.set_sync_standbys(2);",
                "SELECT biha.set_sync_standbys_min(1);",
                "SELECT biha.set_lossless('require');"
            ]
        );
        assert_eq!(statements(&cluster(lowered), false), [""; 0]);
        let mut bounded = Settings { voting_site: "north".into(), ..Settings::default() };
        bounded.choose_max_loss(Some(MaxLoss::Time(2000)), WhenUnavailable::Continue);
        assert_eq!(restored(&bounded), asynchronous);
        assert_eq!(
            statements(&cluster(bounded), true),
            ["SELECT biha.set_voting_site('north');", "SELECT biha.set_max_loss('2s', 'continue');"]
        );
    }
}
