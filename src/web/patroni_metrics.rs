//! The part of `/metrics` that has Patroni's names, for dashboards and alerts that were made for Patroni.

use std::fmt::Write;

use serde_json::Value;

use super::patroni::LIKE;
use super::snapshot::Snapshot;

/// Builds the text. `node` is what `/patroni` says.
pub fn text(seen: &Snapshot, node: &Value) -> String {
    let flag = |is: bool| u64::from(is);
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let seconds = |us: Option<i64>| us.and_then(|us| u64::try_from(us / 1_000_000).ok()).unwrap_or(0);
    // 4.1.5 is 40105.
    let version = LIKE.split('.').fold(0, |version, part| version * 100 + part.parse().unwrap_or(0));
    let wal = &node["xlog"];
    let metrics = [
        ("version", "The Patroni version whose API biha emulates.", version),
        ("postgres_running", "1 if the server accepts connections.", flag(node["state"] == "running")),
        (
            "postmaster_start_time",
            "When the server was started, since 1970.",
            seconds(Some(seen.server.started)),
        ),
        ("primary", "1 while this node accepts writes.", flag(node["role"] == "primary")),
        ("standby_leader", "0: biha has no standby clusters.", 0),
        ("replica", "1 if this node is a follower.", flag(node["role"] == "replica")),
        ("sync_standby", "1 if every commit waits for this node.", flag(node["sync_standby"] == true)),
        (
            "quorum_standby",
            "1 if each commit waits for some of several followers, of which this node is one.",
            flag(node["quorum_standby"] == true),
        ),
        (
            "xlog_location",
            "End of the WAL that a leader has written; 0 on a follower.",
            number(&wal["location"]),
        ),
        ("xlog_received_location", "End of the WAL that a follower has.", number(&wal["received_location"])),
        (
            "xlog_replayed_location",
            "End of the WAL that a follower has replayed.",
            number(&wal["replayed_location"]),
        ),
        (
            "xlog_replayed_timestamp",
            "Commit time of the last replayed transaction, since 1970.",
            seconds(seen.server.replayed_commit.filter(|_| seen.server.in_recovery)),
        ),
        ("xlog_paused", "1 if an operator has paused the replay.", flag(wal["paused"] == true)),
        (
            "postgres_streaming",
            "1 if this node receives WAL.",
            flag(node["replication_state"] == "streaming"),
        ),
        (
            "postgres_in_archive_recovery",
            "1 if this node is a follower and receives no WAL.",
            flag(node["replication_state"] == "in archive recovery"),
        ),
        ("postgres_server_version", "The server's version.", number(&node["server_version"])),
        ("postgres_timeline", "The server's timeline.", number(&node["timeline"])),
        ("cluster_unlocked", "1 if this node knows no leader.", flag(node["cluster_unlocked"] == true)),
        (
            "dcs_last_seen",
            "When this node last had contact with the cluster, since 1970.",
            number(&node["dcs_last_seen"]),
        ),
        ("pending_restart", "1 if changed settings need a restart.", flag(node["pending_restart"] == true)),
        ("failsafe_mode_is_active", "0: biha has no external store that could fail.", 0),
        (
            "postgres_state",
            "5 if the server accepts connections, and 6 while it starts.",
            if node["state"] == "running" { 5 } else { 6 },
        ),
        ("is_paused", "1 while service mode is on.", flag(node["pause"] == true)),
    ];
    let label = |name: &str| biha_io::quote::label_value(node["patroni"][name].as_str().unwrap_or_default());
    let labels = format!("scope=\"{}\",name=\"{}\"", label("scope"), label("name"));
    let mut text = String::new();
    for (name, help, value) in metrics {
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "# HELP patroni_{name} {help}\n# TYPE patroni_{name} gauge\npatroni_{name}{{{labels}}} {value}"
        );
    }
    text
}
