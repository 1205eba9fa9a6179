//! Settings that would surprise after a failover: different ones on the nodes, and those that wait for a restart.

use std::collections::BTreeSet;

use super::{Code, Judged, Problem, Subject, differences};
use crate::conf::items;
use crate::hint::bihactl;
use crate::sql::{Answer, Settings};

/// How a setting is changed.
#[derive(Clone, Copy)]
enum Change {
    /// With ALTER SYSTEM and a reload.
    Reload,
    /// With ALTER SYSTEM and a restart.
    Restart,
    /// In postgresql.biha.conf, and a restart.
    BihaConf,
}

/// Settings that should be the same on the leader and its followers, with what happens otherwise.
const SAME: [(&str, Change, &str); 13] = [
    ("max_connections", Change::Restart, "After a failover, clients may find no free connection slot."),
    ("max_worker_processes", Change::Restart, "Extensions may find no free worker after a failover."),
    ("max_prepared_transactions", Change::Restart, "Two-phase commits may be refused after a failover."),
    ("max_locks_per_transaction", Change::Restart, "Large transactions may be refused after a failover."),
    ("max_wal_senders", Change::BihaConf, "Standbys and backups may be refused after a failover."),
    ("max_replication_slots", Change::BihaConf, "Slots may be refused after a failover."),
    ("wal_level", Change::BihaConf, "Logical replication needs \"logical\" on whichever node leads."),
    (
        "archive_mode",
        Change::Restart,
        "If the next leader archives nothing, no backup can be restored past a failover. Each node also needs the archive_command, or its WAL piles up.",
    ),
    ("synchronous_commit", Change::Reload, "The durability of commits changes after a failover."),
    (
        "ssl",
        Change::Reload,
        "Clients that require TLS are refused by a leader without it. Each node needs its certificate \
         and key first.",
    ),
    (
        "TimeZone",
        Change::Reload,
        "Timestamps without a time zone are interpreted differently after a failover.",
    ),
    (
        "DateStyle",
        Change::Reload,
        "Dates such as 01/02/2026 may be interpreted differently after a failover.",
    ),
    ("default_text_search_config", Change::Reload, "Full-text searches give other results after a failover."),
];
/// The unit of shared_buffers is 8 kB.
const BUFFERS_PER_MB: i64 = 128;

fn value<'a>(settings: &'a Settings, name: &str) -> &'a str {
    settings.values.get(name).map_or("", String::as_str)
}

/// Should the leader adopt this node's value, rather than the reverse? Advice must never lower a limit, end archiving or TLS, or weaken
/// commits just because the node with the weaker value happens to lead.
fn is_stronger(name: &str, here: &str, there: &str) -> bool {
    let rank = |value: &str| match (name, value) {
        ("archive_mode" | "ssl" | "synchronous_commit", "off") | ("wal_level", "replica") => Some(0),
        ("synchronous_commit", "local") => Some(1),
        ("synchronous_commit", "remote_write") => Some(2),
        ("synchronous_commit", "remote_apply") => Some(4),
        ("archive_mode" | "ssl" | "synchronous_commit", _) | ("wal_level", "logical") => Some(3),
        _ => value.parse::<i64>().ok(),
    };
    matches!((rank(here), rank(there)), (Some(here), Some(there)) if here > there)
}

pub(super) fn same(subject: &Subject<'_>) -> Answer<Judged> {
    let (leader, facts) = subject.cluster.leader()?;
    let nodes = (subject.node.id, leader.id);
    let (own, leaders) = (subject.facts.settings.as_ref()?, facts.settings.as_ref()?);
    let specific = judge_settings(own, leaders, nodes).into_iter();
    let (own, leaders) = (&subject.facts.configuration, &facts.configuration);
    // Their advice would override a cluster parameter.
    let (reported, mut problems): (Vec<String>, Vec<Problem>) = specific
        .map(|(name, problem)| (name.to_ascii_lowercase(), problem))
        .filter(|(name, _)| !own.is_of_cluster(name) && !leaders.is_of_cluster(name))
        .unzip();
    // Any other value matters only after a failover to this node, so a replica for reports may have its own.
    if !subject.node.can_be_leader {
        return Ok(Judged {
            problems,
            ..Judged::seen("the node cannot lead, and its essential settings match the leader's")
        });
    }
    problems.extend(differences::settings(own, leaders, leader.id, &reported)?);
    Ok(Judged { problems, ..Judged::seen("the settings match the leader's") })
}

/// The differences for which there is specific advice, each with its setting. `nodes` are the numbers of this node and of the leader.
fn judge_settings(own: &Settings, leaders: &Settings, nodes: (i32, i32)) -> Vec<(&'static str, Problem)> {
    let mut problems = Vec::new();
    let mut warn = |name, text: String, advice: &str| {
        problems.push((name, super::warning(Code::SettingsDiffer, text, advice)))
    };
    let (node, leader) = nodes;
    let restart = bihactl("restart --id").arg(node);
    for (name, change, why) in SAME {
        let (here, there) = (value(own, name), value(leaders, name));
        if here == there {
            continue;
        }
        let is_more = is_stronger(name, here, there);
        let (place, wanted, restart) = match is_more {
            true => (format!("on node {leader}"), here, bihactl("restart --rolling")),
            false => ("here".to_owned(), there, restart.clone()),
        };
        let alter = format!("As superuser {place}: ALTER SYSTEM SET {name} = '{wanted}'; ");
        let how = match change {
            Change::Reload => format!("{alter}SELECT pg_reload_conf()"),
            Change::Restart => format!("{alter}then: {restart}"),
            Change::BihaConf => {
                format!("Write {name} = {wanted} into postgresql.biha.conf {place}; then: {restart}")
            }
        };
        warn(
            name,
            format!("{name} is \"{here}\", and \"{there}\" on node {leader}, the leader"),
            &format!("{why} {how}"),
        );
    }
    let libraries =
        |settings| items(value(settings, "shared_preload_libraries")).into_iter().collect::<BTreeSet<_>>();
    let missing: Vec<&str> = libraries(leaders).difference(&libraries(own)).copied().collect();
    if !missing.is_empty() {
        warn(
            "shared_preload_libraries",
            format!(
                "shared_preload_libraries lacks {}, which node {leader}, the leader, has",
                missing.join(", ")
            ),
            &format!(
                "Features that need the library fail once this node leads. Install it here, and add it \
                 to shared_preload_libraries in postgresql.biha.conf; then: {restart}"
            ),
        );
    }
    if archives(leaders) && value(own, "archive_mode") == value(leaders, "archive_mode") && !archives(own) {
        warn(
            "archive_command",
            format!("archive_command is empty, and set on node {leader}, the leader"),
            "Once this node leads it archives nothing, and keeps all WAL until its disk is full. Set archive_command here, too, \
             with ALTER SYSTEM; then: SELECT pg_reload_conf()",
        );
    }
    if value(own, "biha.http_listen").is_empty() && !value(leaders, "biha.http_listen").is_empty() {
        warn(
            "biha.http_listen",
            format!("biha.http_listen is empty, and set on node {leader}, the leader"),
            &format!(
                "Load balancers do not find this node once it leads. Set biha.http_listen in postgresql.conf here; then: {restart}"
            ),
        );
    }
    let megabytes = |settings| value(settings, "shared_buffers").parse::<i64>().unwrap_or(0) / BUFFERS_PER_MB;
    if megabytes(own) < megabytes(leaders) / 2 {
        let there = megabytes(leaders);
        warn(
            "shared_buffers",
            format!("shared_buffers is {}MB, and {there}MB on node {leader}, the leader", megabytes(own)),
            &format!(
                "Queries are slower after a failover. If this machine has enough memory, as superuser here: ALTER SYSTEM SET shared_buffers = \
                 '{there}MB'; then: {restart}"
            ),
        );
    }
    problems
}

/// Would a leader with these settings archive its WAL?
pub(super) fn archives(settings: &Settings) -> bool {
    let is_set = |name| !matches!(value(settings, name), "" | "(disabled)");
    !matches!(value(settings, "archive_mode"), "" | "off")
        && (is_set("archive_command") || is_set("archive_library"))
}

pub(super) fn waiting(subject: &Subject<'_>) -> Answer<Judged> {
    if subject.facts.configuration_errors.as_ref().is_ok_and(|errors| !errors.is_empty()) {
        // A restart must not be advised for a server that would not come back.
        return Err("its configuration files have errors".into());
    }
    let mut settings = subject.facts.settings.clone()?;
    let configuration = &subject.facts.configuration;
    settings
        .waiting
        .retain(|name| !configuration.only_seems_pending(name) && !configuration.is_from_command_line(name));
    let held_back = configuration.still_held_back().join(", ");
    settings.values.insert("biha.waiting_settings".to_owned(), held_back);
    Ok(judge_waiting(&settings))
}

fn judge_waiting(settings: &Settings) -> Judged {
    let mut judged = Judged::seen("none");
    // biha holds a lowered value back. PostgreSQL takes it for one that the next restart brings into force.
    let held = value(settings, "biha.waiting_settings");
    let waits = |name: &&String| !held.split(", ").any(|held| held.starts_with(&format!("{name} = ")));
    let changed = settings.waiting.iter().filter(waits).map(String::as_str);
    let (ignored, waiting): (Vec<&str>, Vec<&str>) =
        changed.partition(|name| name.starts_with("recovery_target"));
    if !ignored.is_empty() {
        judged.warn(
            Code::SettingOverridden,
            format!("the configuration files set {}", ignored.join(", ")),
            "A member must replay all of the leader's WAL. Remove these settings, and reload the configuration. A restart does not help.",
        );
    }
    if !waiting.is_empty() {
        judged.warn(
            Code::SettingPending,
            format!("new values wait for a restart: {}", waiting.join(", ")),
            format!(
                "Otherwise they take effect in the middle of a failover. Choose the moment yourself: {}",
                bihactl("restart --rolling")
            ),
        );
    }
    if !held.is_empty() {
        judged.warn(
            Code::SettingPending,
            format!("lower values are not applied yet: {held}"),
            "A standby needs at least the value that the last leader had. If the leader has the lower value now, restart this \
             node. Otherwise stop all nodes, the leader last, and start them again; then restart the followers once more. \
             To keep the higher value instead, set it on this node.",
        );
    }
    judged
}

pub(super) fn crash_safety(subject: &Subject<'_>) -> Answer<Judged> {
    Ok(judge_crash_safety(subject.facts.settings.as_ref()?))
}

fn judge_crash_safety(settings: &Settings) -> Judged {
    let off = |name| value(settings, name) == "off";
    let mut judged = Judged::seen("set correctly");
    let set =
        |name: &str| format!("As superuser here: ALTER SYSTEM SET {name} = on; SELECT pg_reload_conf()");
    for (name, why) in [
        ("fsync", "A crash of the machine destroys this node's data, and commits that it has acknowledged."),
        ("full_page_writes", "A crash may corrupt pages, and pg_rewind refuses to rewind a former leader."),
    ] {
        if off(name) {
            judged.fail(Code::CrashSafetyOff, format!("{name} is off"), format!("{why} {}", set(name)));
        }
    }
    if off("restart_after_crash") {
        judged.warn(
            Code::CrashSafetyOff,
            "restart_after_crash is off",
            format!("This node stays down when one of its processes crashes. {}", set("restart_after_crash")),
        );
    }
    if off("data_checksums") && off("wal_log_hints") {
        judged.warn(
            Code::CrashSafetyOff,
            "there are neither data checksums nor wal_log_hints",
            "After a failover this node cannot be rewound, and must be re-cloned. Set wal_log_hints = \
             on in postgresql.biha.conf, and restart the server.",
        );
    } else if off("data_checksums") {
        judged.warn(Code::CrashSafetyOff, "data checksums are off",
            "Corrupt pages are mostly not detected, and so not repaired. After a crash as the leader, this node usually needs crash recovery \
             and a rewind, which take several times as long as trimming its WAL. docs/recover/corrupt-pages.md enables checksums with one switchover.");
    }
    judged
}

#[cfg(test)]
mod tests {
    use biha_health::Severity;

    use super::*;

    fn settings(values: &[(&str, &str)]) -> Settings {
        let values = values.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Settings { values: values.collect(), waiting: Vec::new() }
    }

    fn judge(own: &Settings, leaders: &Settings) -> Judged {
        let problems = judge_settings(own, leaders, (2, 1)).into_iter().map(|(_, problem)| problem);
        Judged { problems: problems.collect(), ..Judged::seen("") }
    }

    fn values(judged: &Judged) -> Vec<&str> {
        judged.problems.iter().map(|problem| problem.detail.as_str()).collect()
    }

    #[test]
    fn what_differs_from_the_leader_is_named_with_both_values() {
        let leader = settings(&[
            ("max_connections", "200"),
            ("shared_preload_libraries", "biha, pg_stat_statements"),
            ("archive_mode", "on"),
            ("archive_command", "cp %p /archive/%f"),
            ("shared_buffers", "16384"),
        ]);
        assert_eq!(judge(&leader, &leader).problems, []);
        let mut other = leader.clone();
        for (name, value) in [
            ("max_connections", "100"),
            ("shared_preload_libraries", "biha"),
            ("archive_command", ""),
            ("shared_buffers", "8191"),
            ("work_mem", "1"),
        ] {
            other.values.insert(name.to_owned(), value.to_owned());
        }
        let judged = judge(&other, &leader);
        assert_eq!(
            values(&judged),
            [
                "max_connections is \"100\", and \"200\" on node 1, the leader",
                "shared_preload_libraries lacks pg_stat_statements, which node 1, the leader, has",
                "archive_command is empty, and set on node 1, the leader",
                "shared_buffers is 63MB, and 128MB on node 1, the leader",
            ]
        );
        let advice = |judged: &Judged| judged.problems[0].remedy.clone();
        assert!(
            advice(&judged)
                .ends_with("here: ALTER SYSTEM SET max_connections = '200'; then: bihactl restart --id 2")
        );
        let judged = judge(&leader, &other);
        assert!(advice(&judged).ends_with(
            "on node 1: ALTER SYSTEM SET max_connections = '200'; then: bihactl restart --rolling"
        ));
    }

    #[test]
    fn the_weaker_value_is_never_advised() {
        for (name, weak, strong) in [
            ("archive_mode", "off", "on"),
            ("ssl", "off", "on"),
            ("wal_level", "replica", "logical"),
            ("synchronous_commit", "local", "on"),
        ] {
            for (here, there) in [(weak, strong), (strong, weak)] {
                let judged = judge(&settings(&[(name, here)]), &settings(&[(name, there)]));
                let advice = judged.problems[0].remedy.replace('\'', "");
                assert!(advice.contains(&format!("{name} = {strong}")), "{advice}");
                assert_eq!(advice.contains("on node 1"), here == strong, "{advice}");
            }
        }
    }

    #[test]
    fn a_value_that_biha_holds_back_does_not_wait_for_the_next_restart() {
        assert_eq!(judge_waiting(&settings(&[])).problems, []);
        let mut own = settings(&[("biha.waiting_settings", "max_connections = 50 (runs with 100)")]);
        own.waiting = vec!["max_connections".to_owned()];
        assert_eq!(
            values(&judge_waiting(&own)),
            ["lower values are not applied yet: max_connections = 50 (runs with 100)"]
        );
        own.waiting.push("shared_buffers".to_owned());
        assert_eq!(values(&judge_waiting(&own))[0], "new values wait for a restart: shared_buffers");
    }

    #[test]
    fn what_a_crash_destroys_is_an_error() {
        let mut own = settings(&[("fsync", "on"), ("full_page_writes", "on"), ("data_checksums", "on")]);
        own.values.insert("wal_log_hints".to_owned(), "off".to_owned());
        assert_eq!(judge_crash_safety(&own).problems, []);
        for (name, verdict) in [
            ("fsync", Severity::Error),
            ("full_page_writes", Severity::Error),
            ("restart_after_crash", Severity::Warning),
            ("data_checksums", Severity::Warning),
        ] {
            let mut own = own.clone();
            own.values.insert(name.to_owned(), "off".to_owned());
            let judged = judge_crash_safety(&own);
            assert_eq!(judged.problems.len(), 1, "{judged:?}");
            assert_eq!(judged.problems[0].severity, verdict, "{name}");
        }
    }
}
