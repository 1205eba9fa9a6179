//! What applications would find changed after a failover: settings, pg_hba.conf and pg_ident.conf that differ from the leader's.

use std::collections::BTreeSet;

use biha_pgdata::paths;

use super::{Code, Judged, Problem, Subject, parameters};
use crate::conf::{is_per_node, items};
use crate::hint::{Placeholder, bihactl};
use crate::sql::{Answer, Configuration, MEMBER_USER, Origin};

/// How many lines a finding quotes at most.
const MAX_LINES: usize = 3;
/// biha changes the value in force with the node's role, so only the operator's lines can be compared.
const CHANGED_BY_BIHA: [&str; 2] = ["restore_command", "default_transaction_read_only"];
const RELOAD: &str = "then, as superuser: SELECT pg_reload_conf()";

/// All differences of a node from the leader, as far as both servers have answered.
pub fn between(own: &Configuration, leaders: &Configuration, leader: i32) -> Vec<String> {
    let problems = [settings(own, leaders, leader, &[]), rules(own, leaders, leader)];
    let problems = problems.into_iter().chain([parameters::compare(own, leaders)]);
    let problems = problems.flatten().flatten().chain(unloaded_files(own));
    problems.map(|problem| problem.detail).collect()
}

/// The settings that differ, except for a node's own and those that were `reported` already.
pub(super) fn settings(
    own: &Configuration,
    leaders: &Configuration,
    leader: i32,
    reported: &[String],
) -> Answer<Vec<Problem>> {
    let (own_settings, leader_settings) = (own.settings.as_ref()?, leaders.settings.as_ref()?);
    // Values that a server computes follow from those that are configured.
    let configured = own_settings.iter().chain(leader_settings);
    let configured = configured.filter(|(_, setting)| setting.origin != Origin::Server).map(|(name, _)| name);
    let in_files = [own, leaders].into_iter().flat_map(|node| node.lines.iter().flatten());
    let names: BTreeSet<&String> = configured.chain(in_files.map(|line| &line.name)).collect();

    let mut problems = Vec::new();
    for name in names.into_iter().filter(|name| !is_per_node(name) && !reported.contains(name)) {
        // A cluster parameter may depend on the role, and has a check of its own.
        if own.is_of_cluster(name) || leaders.is_of_cluster(name) {
            continue;
        }
        let in_force = own_settings.get(name).zip(leader_settings.get(name));
        let values = match in_force {
            Some((here, there))
                if ![here.origin, there.origin].contains(&Origin::Session)
                    && !CHANGED_BY_BIHA.contains(&name.as_str()) =>
            {
                Some((Some(here.value.as_str()), Some(there.value.as_str())))
            }
            _ => in_file(own, name).zip(in_file(leaders, name)),
        };
        let Some((here, there)) = values else { continue };
        if here.map(items) == there.map(items) {
            continue;
        }
        // Commands, and parameters that only an application knows, may contain passwords.
        let text = if in_force.is_none() || name.ends_with("_command") {
            format!("{name} differs from its value on node {leader}, the leader")
        } else {
            let shown =
                |value: Option<&str>| value.map_or("not set".to_owned(), |value| format!("\"{value}\""));
            format!("{name} is {}, and {} on node {leader}, the leader", shown(here), shown(there))
        };
        problems.push(super::warning(
            Code::SettingsDiffer,
            text,
            format!(
                "The value changes at a failover. Unless that is intended, set the same value on all nodes: {}",
                bihactl("settings set").arg(Placeholder::Assignment)
            ),
        ));
    }
    Ok(problems)
}

/// The value in the operator's files, if they have one; `None` if the files are not known.
fn in_file<'a>(node: &'a Configuration, name: &str) -> Option<Option<&'a str>> {
    let mut lines = node.lines.as_ref().ok()?.iter().filter(|line| !line.file.ends_with(paths::SERVER_CONF));
    Some(lines.rfind(|line| line.name == name).map(|line| line.value.as_str()))
}

pub(super) fn client_rules(subject: &Subject<'_>) -> Answer<Judged> {
    let (leader, facts) = subject.cluster.leader()?;
    let problems = rules(&subject.facts.configuration, &facts.configuration, leader.id)?;
    Ok(Judged { problems, ..Judged::seen("the same as the leader's") })
}

fn rules(own: &Configuration, leaders: &Configuration, leader: i32) -> Answer<Vec<Problem>> {
    let (here, there) = (remote(own.rules.as_ref()?), remote(leaders.rules.as_ref()?));
    let mut problems = compare("pg_hba.conf", &here, &there, leader);
    let common = |rules: &[&str], others: &[&str]| -> Vec<String> {
        let others: BTreeSet<_> = others.iter().collect();
        rules.iter().filter(|rule| others.contains(rule)).map(|rule| (*rule).to_owned()).collect()
    };
    let mut pairs = common(&here, &there).into_iter().zip(common(&there, &here));
    if let Some((first, second)) = pairs.find(|(here, there)| here != there) {
        problems.push(super::warning(
            Code::ClientRulesDiffer,
            format!(
                "pg_hba.conf has \"{first}\" before \"{second}\", and node {leader}, the leader, after it"
            ),
            format!("The first rule that matches a client is used. Give the lines the same order; {RELOAD}"),
        ));
    }
    // Older SQL objects do not show the maps. The order of their lines has no effect.
    if let (Ok(here), Ok(there)) = (&own.maps, &leaders.maps) {
        let [here, there] = [here, there].map(|maps| maps.iter().map(String::as_str).collect::<Vec<_>>());
        problems.extend(compare("pg_ident.conf", &here, &there, leader));
    }
    Ok(problems)
}

/// The lines that only one of two files has.
fn compare(file: &str, here: &[&str], there: &[&str], leader: i32) -> Vec<Problem> {
    let missing = only_in(there, here).map(|lines| {
        super::warning(
            Code::ClientRulesDiffer,
            format!("{file} lacks what node {leader}, the leader, has: {lines}"),
            format!(
                "Those lines no longer apply to clients once this node leads. Add the lines here; {RELOAD}"
            ),
        )
    });
    let extra = only_in(here, there).map(|lines| {
        super::warning(
            Code::ClientRulesDiffer,
            format!("{file} has what node {leader}, the leader, lacks: {lines}"),
            format!(
                "This node admits or refuses other clients than the leader. Remove the lines here, or add them there; {RELOAD}"
            ),
        )
    });
    missing.into_iter().chain(extra).collect()
}

fn only_in(lines: &[&str], others: &[&str]) -> Option<String> {
    let others: BTreeSet<_> = others.iter().collect();
    let only: Vec<&str> = lines.iter().copied().filter(|line| !others.contains(line)).collect();
    let (named, rest) = only.split_at(only.len().min(MAX_LINES));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    (!only.is_empty()).then(|| named.join("; ") + &more)
}

/// The rules for clients on other machines, in order. Local rules belong to each machine, and a repeated rule never matches.
fn remote(rules: &[String]) -> Vec<&str> {
    let is_remote = |rule: &&str| {
        let words: Vec<&str> = rule.split(' ').collect();
        !matches!(words[..], ["local", ..] | [_, _, MEMBER_USER, ..] | [_, _, _, "127.0.0.1" | "::1", ..])
    };
    let mut seen = BTreeSet::new();
    rules.iter().map(String::as_str).filter(is_remote).filter(|rule| seen.insert(*rule)).collect()
}

pub(super) fn unloaded_files(own: &Configuration) -> impl Iterator<Item = Problem> {
    own.unloaded_files.iter().flatten().map(|file| {
        super::warning(
            Code::SettingPending,
            format!("\"{file}\" was modified after the last reload"),
            format!(
                "The change takes effect at the next reload, which a failover causes. Review it; {RELOAD}"
            ),
        )
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::conf::Source;
    use crate::sql::{ParameterStatus, Setting};

    /// A server with these settings in force, and these lines as (file, name, value).
    pub fn server(settings: &[(&str, &str, Origin)], lines: &[(&str, &str, &str)]) -> Configuration {
        let settings = settings.iter().map(|(name, value, origin)| {
            (
                (*name).to_owned(),
                Setting { value: (*value).to_owned(), origin: *origin, differs_from_files: false },
            )
        });
        let lines = lines.iter().zip(1..).map(|((file, name, value), line)| Source {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
            file: file.into(),
            line,
        });
        Configuration {
            settings: Ok(settings.collect()),
            lines: Ok(lines.collect()),
            rules: Ok(Vec::new()),
            maps: Ok(Vec::new()),
            unloaded_files: Ok(Vec::new()),
            parameters: Ok(ParameterStatus::default()),
            held_back: String::new(),
        }
    }

    fn with_rules(rules: &[&str]) -> Configuration {
        Configuration { rules: Ok(rules.iter().map(|rule| (*rule).to_owned()).collect()), ..server(&[], &[]) }
    }

    #[test]
    fn configured_settings_are_compared_and_secrets_are_not_shown() {
        let node = |work_mem, port, lines: &[_]| {
            let settings = [
                ("work_mem", work_mem, Origin::File),
                ("wal_buffers", work_mem, Origin::Server),
                ("port", port, Origin::File),
                ("search_path", "pg_catalog", Origin::Session),
                ("restore_command", port, Origin::File),
            ];
            server(&settings, lines)
        };
        let own = node("4MB", "1", &[("/d/pg_biha/server.conf", "restore_command", "")]);
        let leaders =
            node("64MB", "2", &[("/d/a.conf", "search_path", "app"), ("/d/a.conf", "app.key", "x")]);
        assert_eq!(
            between(&own, &leaders, 1),
            [
                "app.key differs from its value on node 1, the leader",
                "search_path is not set, and \"app\" on node 1, the leader",
                "work_mem is \"4MB\", and \"64MB\" on node 1, the leader",
            ]
        );
        let unknown = Configuration { lines: Err("not allowed".into()), ..own };
        assert_eq!(between(&unknown, &leaders, 1).len(), 1, "only work_mem can be compared");
    }

    #[test]
    fn rules_for_other_machines_are_compared_both_ways_and_in_order() {
        let (allow, reject) = ("host all all 10.0.0.0 255.0.0.0 scram-sha-256", "host all all all reject");
        let leaders = with_rules(&[
            "local all all peer",
            "host all all 127.0.0.1 255.255.255.255 trust",
            "host biha_db biha_replication_user all scram-sha-256",
            allow,
            reject,
        ]);
        assert_eq!(between(&with_rules(&[allow, allow, reject]), &leaders, 1), [""; 0]);
        assert_eq!(
            between(&with_rules(&[reject, allow]), &leaders, 1),
            [format!("pg_hba.conf has \"{reject}\" before \"{allow}\", and node 1, the leader, after it")]
        );
        assert_eq!(
            between(&with_rules(&["a", "b", "c", "d", allow]), &leaders, 1),
            [
                format!("pg_hba.conf lacks what node 1, the leader, has: {reject}"),
                "pg_hba.conf has what node 1, the leader, lacks: a; b; c and 1 more".to_owned(),
            ]
        );
    }
}
