//! The node and the cluster as JSON. Fields that mean the same as Patroni's have its names, so that what reads those can
//! read these; what is biha's own is in the object "biha".

use std::io;

use biha_core::{EventKind, HistoryEntry, Lsn, NodeId, NodeState, Task};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::facts::Pending;
use super::health::replication_state;
use super::snapshot::{Snapshot, Standby};
use crate::board::MemberStatus;
use crate::pg::clock;
use crate::wal::history;

/// The version of Patroni whose answers these are like. Monitoring plugins decide by it which words they expect: before 3.0.4, for one,
/// a follower was "running" also while it was streaming.
pub const LIKE: &str = "4.1.5";

/// Patroni's value for a position or a lag that it does not know.
const UNKNOWN: &str = "unknown";

/// This node, as the body of every health check. Only a node whose gate is open calls itself a primary.
pub fn node(seen: &Snapshot, is_open: bool) -> Value {
    let server = &seen.server;
    let role = match (is_open, server.in_recovery) {
        (true, _) => "primary",
        _ if seen.node().is_some_and(|id| seen.is_referee(id)) => "referee",
        (false, true) => "replica",
        // The server is out of recovery, but may not confirm commits.
        (false, false) => "fenced",
    };
    let wal = match (server.in_recovery, server.written, server.replayed) {
        (false, Some(written), _) => json!({ "location": written.lsn.0 }),
        (_, written, replayed) => json!({
            "received_location": written.map(|position| position.lsn.0),
            "replayed_location": replayed.map(|position| position.lsn.0),
            "replayed_timestamp": server.replayed_commit.map(time),
            "paused": server.replay_paused,
        }),
    };
    let mut node = json!({
        "state": if server.accepts_sessions { "running" } else { "starting" },
        "postmaster_start_time": time(server.started),
        "role": role,
        "server_version": seen.facts.version,
        "xlog": wal,
        "timeline": server.written.map(|position| position.timeline),
        "database_system_identifier": seen.system.to_string(),
        "dcs_last_seen": last_contact(seen, is_open),
        "patroni": { "version": LIKE, "scope": seen.facts.cluster_name() },
        "biha": {
            "version": env!("CARGO_PKG_VERSION"),
            "node": seen.node(),
            "state": seen.state(is_open).name(),
            "term": seen.status.as_ref().map(|status| status.term),
            "leader": seen.status.as_ref().and_then(|status| status.leader),
            "service_mode": in_service_mode(seen),
        },
    });
    note_pause(&mut node, seen);
    note_schedule(&mut node, seen, seen.node());
    if seen.status.as_ref().is_none_or(|status| status.leader.is_none()) {
        node["cluster_unlocked"] = json!(true);
    }
    for (name, value) in &seen.facts.tags {
        node["tags"][name] = value.parse().map_or_else(|_| json!(value), Value::Bool);
    }
    if !seen.facts.pending.is_empty() {
        let reason = |pending: &Pending| {
            (pending.name.clone(), json!({ "old_value": pending.old, "new_value": pending.new }))
        };
        node["pending_restart"] = json!(true);
        node["pending_restart_reason"] = Value::Object(seen.facts.pending.iter().map(reason).collect());
    }
    if is_open {
        node["biha"]["lease_ms"] = json!(seen.status.as_ref().map(|status| status.config.settings.lease()));
    }
    if server.in_recovery {
        node["replication_state"] = json!(replication_state(seen));
        if let Some(end) = server.sender_end.filter(|_| server.streaming) {
            node["latest_end_lsn"] = json!(end.0);
        }
        match seen.node().map(|id| seen.standby(id)) {
            Some(Standby::Synchronous) => node["sync_standby"] = json!(true),
            Some(Standby::Quorum) => node["quorum_standby"] = json!(true),
            Some(Standby::Asynchronous) | None => {}
        }
    }
    if let Some(id) = seen.node() {
        node["patroni"]["name"] = json!(id.server_name());
    }
    if let Some(error) = seen.status.as_ref().and_then(|status| status.error.as_ref()) {
        node["biha"]["error"] = json!({
            "type": error.kind.name(),
            "message": error.text,
            "what_to_do": error.kind.remedy(),
        });
    }
    node
}

/// Adds the members to which this node sends WAL to [`node`]. The snapshot must have current details.
pub fn note_replication(shown: &mut Value, seen: &Snapshot) {
    let mut replication = Vec::new();
    for (&id, member) in seen.status.iter().flat_map(|status| &status.config.members) {
        let Some(sender) = seen.sender_of(id) else { continue };
        let (sync_state, sync_priority) = match seen.standby(id) {
            Standby::Synchronous | Standby::Quorum if !seen.server.in_recovery => ("quorum", 1),
            _ => ("async", 0),
        };
        let state = match (sender.is_stopping, sender.is_streaming) {
            (true, _) => "stopping",
            (false, true) => "streaming",
            (false, false) => "catchup",
        };
        replication.push(json!({
            "usename": biha_io::passfile::MEMBER_ROLE,
            "application_name": id.server_name(),
            "client_addr": member.host,
            "state": state,
            "sync_state": sync_state,
            "sync_priority": sync_priority,
        }));
    }
    if !replication.is_empty() {
        shown["replication"] = json!(replication);
    }
}

/// When this node last had contact with the cluster, in seconds since 1970; 0 if it never had. A leader that may confirm writes has it now.
fn last_contact(seen: &Snapshot, is_open: bool) -> i64 {
    let members = seen.status.iter().flat_map(|status| &status.members);
    let silence = members.filter_map(|member| seen.silence(member)).min();
    let silence = if is_open { Some(0) } else { silence };
    silence.and_then(|ms| i64::try_from(ms).ok()).map_or(0, |ms| (seen.at / 1000 - ms) / 1000)
}

/// All members as this node sees them: `/cluster`.
pub fn cluster(seen: &Snapshot, is_open: bool) -> Value {
    let Some(status) = &seen.status else {
        return json!({ "members": [], "scope": seen.facts.cluster_name() });
    };
    let members = status.members.iter().map(|member| self::member(seen, member, is_open));
    let (term, leader, service_mode) = (status.term, status.leader, in_service_mode(seen));
    let mut cluster = json!({
        "members": members.collect::<Vec<_>>(),
        "scope": seen.facts.cluster_name(),
        "biha": { "term": term, "leader": leader, "service_mode": service_mode },
    });
    note_pause(&mut cluster, seen);
    note_schedule(&mut cluster, seen, None);
    cluster
}

fn in_service_mode(seen: &Snapshot) -> bool {
    seen.status.as_ref().is_some_and(|status| status.config.settings.service_mode)
}

/// Patroni has this field only while a cluster is paused, which is its name for service mode.
fn note_pause(shown: &mut Value, seen: &Snapshot) {
    if in_service_mode(seen) {
        shown["pause"] = json!(true);
    }
}

/// Patroni shows a scheduled switchover for the cluster (`member` is `None`), and a scheduled restart for each member that awaits it.
fn note_schedule(shown: &mut Value, seen: &Snapshot, member: Option<NodeId>) {
    let Some(status) = &seen.status else { return };
    for job in status.config.settings.schedule.jobs() {
        let at = clock::format_utc(job.at, 'T');
        let remains = |id| job.progress.as_ref().is_none_or(|progress| progress.remaining.contains(&id));
        match (job.task, member) {
            (Task::Switchover { to }, None) => {
                shown["scheduled_switchover"] = json!({ "at": at });
                for (field, id) in [("from", status.leader), ("to", to)] {
                    if let Some(id) = id {
                        shown["scheduled_switchover"][field] = json!(id.server_name());
                    }
                }
            }
            (Task::Restart { if_pending, node }, Some(id))
                if node.is_none_or(|node| node == id) && remains(id) =>
            {
                shown["scheduled_restart"] = json!({ "schedule": at });
                if if_pending {
                    shown["scheduled_restart"]["restart_pending"] = json!(true);
                }
            }
            _ => {}
        }
    }
}

fn member(seen: &Snapshot, member: &MemberStatus, is_open: bool) -> Value {
    let state = seen.state_of(member);
    let leads = if Some(member.id) == seen.node() { is_open } else { state == NodeState::LeaderRw };
    let role = match seen.standby(member.id) {
        _ if leads => "leader",
        _ if seen.is_referee(member.id) => "referee",
        Standby::Synchronous => "sync_standby",
        Standby::Quorum => "quorum_standby",
        Standby::Asynchronous => "replica",
    };
    let mut shown = json!({
        "name": member.id.server_name(),
        "role": role,
        "state": patroni_state(state, seen.streams(member)),
        "timeline": member.position.map(|position| position.timeline),
        "biha": {
            "node": member.id,
            "state": state.name(),
            "last_known_state": member.last_known.name(),
            "online": seen.is_online(member),
            "last_heard_ms": seen.silence(member),
        },
    });
    if let Some(place) = seen.status.as_ref().and_then(|status| status.config.members.get(&member.id)) {
        (shown["host"], shown["port"]) = (json!(place.host), json!(place.port));
    }
    note_schedule(&mut shown, seen, Some(member.id));
    if !leads {
        let received = member.position.map(|position| position.lsn);
        let replayed = seen.replayed_by(member.id);
        let replay_lag =
            seen.leader_end().zip(replayed).map(|(end, replayed)| end.0.saturating_sub(replayed.0));
        let positions = [
            ("", received, seen.lag_of(member)),
            ("receive_", received, seen.lag_of(member)),
            ("replay_", replayed, replay_lag),
        ];
        for (prefix, lsn, lag) in positions {
            shown[format!("{prefix}lsn")] =
                json!(lsn.as_ref().map_or_else(|| UNKNOWN.to_owned(), Lsn::to_string));
            shown[format!("{prefix}lag")] = lag.map_or_else(|| json!(UNKNOWN), |lag| json!(lag));
        }
    }
    if let Some(url) = api_url(seen, member.id) {
        shown["api_url"] = json!(url);
    }
    shown
}

/// A member's `/patroni`, if the member uses this node's HTTP port and protocol. Another member on this node's host cannot do that.
fn api_url(seen: &Snapshot, id: NodeId) -> Option<String> {
    let status = seen.status.as_ref()?;
    let host = &status.config.members.get(&id)?.host;
    let mut others = status.config.members.iter().filter(|(other, _)| **other != id);
    if id != status.node && others.any(|(_, other)| other.host == *host) {
        return None;
    }
    let scheme = if seen.facts.uses_https { "https" } else { "http" };
    let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    Some(format!("{scheme}://{host}:{}/patroni", seen.facts.http_port?))
}

/// The word that Patroni has for a member's state.
fn patroni_state(state: NodeState, streams: bool) -> &'static str {
    match state {
        NodeState::Follower if streams => "streaming",
        NodeState::PreStartup | NodeState::Startup => "starting",
        NodeState::NodeError => "node error",
        NodeState::Unknown => "unknown",
        _ => "running",
    }
}

/// The cluster's settings: `/config`. As long as nobody changes them, the text stays the same: plugins compare it.
pub fn config(seen: &Snapshot) -> Option<Value> {
    let settings = &seen.status.as_ref()?.config.settings;
    let (period, standbys) = (settings.heartbeat_send_period, settings.strict_sync_standbys());
    // What commits wait for now changes automatically while standbys are missing.
    let mut own = json!(settings);
    own["sync_standbys"] = json!(settings.full_sync_standbys());
    own["max_loss"] = json!(settings.max_loss_text());
    own["max_replay_lag"] = json!(settings.max_replay_lag_text());
    own.as_object_mut()?.remove("sync_standbys_lowered_from");
    own.as_object_mut()?.remove("schedule");
    let mut config = json!({
        "loop_wait": f64::from(period) / 1000.0,
        "ttl": settings.election_timeout() as f64 / 1000.0,
        "synchronous_mode": if standbys > 0 { json!("quorum") } else { json!(false) },
        "synchronous_node_count": standbys,
        "biha": own,
    });
    note_pause(&mut config, seen);
    Some(config)
}

/// Reads the history of this node's timeline. A referee has none of the cluster's.
pub fn timelines(seen: &Snapshot) -> io::Result<Vec<HistoryEntry>> {
    match seen.server.written {
        Some(written) if !seen.node().is_some_and(|id| seen.is_referee(id)) => {
            history::read_as_postgresql(written.timeline)
        }
        _ => Ok(Vec::new()),
    }
}

/// The timelines that have ended: `/history`. Each has its number, its end, and why it has ended; if this node still remembers the event,
/// also when that was, and who led then.
pub fn history(seen: &Snapshot, timelines: &[HistoryEntry]) -> Value {
    let ended = timelines.windows(2).map(|two| {
        let (old, new) = (two[0], two[1]);
        let is_change = |kind| matches!(kind, EventKind::Failover | EventKind::Switchover);
        let mut events = seen.details.events.iter();
        let change =
            events.find(|record| record.event.term.0 == new.timeline && is_change(record.event.kind));
        let mut line = vec![json!(old.timeline), json!(new.fork.0)];
        match change {
            None => line.push(json!("no recovery target specified")),
            Some(record) => {
                line.push(json!(record.event.cause));
                line.push(json!(time(record.at).map(|time| time.replace(' ', "T"))));
                line.push(json!(record.node.server_name()));
            }
        }
        line
    });
    json!(ended.collect::<Vec<_>>())
}

/// Microseconds since 1970 as `2026-01-31 13:45:07.123456+00:00`.
pub fn time(unix_us: i64) -> Option<String> {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_us) * 1000).ok()?;
    let (date, (hour, minute, second, us)) = (at.date(), at.time().as_hms_micro());
    Some(format!("{date} {hour:02}:{minute:02}:{second:02}.{us:06}+00:00"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::Arc;

    use biha_core::{ClusterId, Lsn, NodeId, Position, Term};

    use super::*;
    use crate::board::Status;
    use crate::pg::wal::slots::SlotState;
    use crate::pg::wal::walsender::Progress;
    use crate::web::facts::Facts;
    use crate::web::patroni_metrics;
    use crate::web::snapshot::Details;

    /// A cluster of a leader and two followers, as this node sees it. Of the followers only node 2 uses its slot.
    fn seen_by(node: u32) -> Snapshot {
        let member = |id| MemberStatus {
            id: NodeId(id),
            state: if id == 1 { NodeState::LeaderRw } else { NodeState::Follower },
            last_known: NodeState::Unknown,
            online: true,
            since_heard: (id != node).then_some(100),
            position: Some(Position { timeline: 7, lsn: Lsn(1000) }),
            round_trip: None,
            connection: None,
        };
        let status = Status {
            node: NodeId(node),
            term: Term(7),
            leader: Some(NodeId(1)),
            members: (1..=3).map(member).collect(),
            ..Status::default()
        };
        let slot = |id, user| SlotState { name: NodeId(id).server_name(), user, restart: None, lost: false };
        let mut seen = Snapshot {
            status: Some(status),
            at: 1_000_000_000,
            facts: Arc::new(Facts {
                cluster: Some(ClusterId(255)),
                version: 150_020,
                pending: Vec::new(),
                ..Facts::default()
            }),
            details: Arc::new(Details {
                slots: vec![slot(2, Some(4711)), slot(3, None)],
                ..Details::default()
            }),
            ..Snapshot::default()
        };
        seen.server.in_recovery = node != 1;
        seen
    }

    #[test]
    fn a_follower_that_receives_no_wal_does_not_stream() {
        let states = |seen: &Snapshot, is_open| {
            let cluster = cluster(seen, is_open);
            cluster["members"].as_array().unwrap().iter().map(|m| m["state"].clone()).collect::<Vec<_>>()
        };
        assert_eq!(states(&seen_by(1), true), ["running", "streaming", "running"]);
        let mut seen = seen_by(2);
        assert_eq!(states(&seen, false), ["running", "running", "streaming"]);
        seen.server.streaming = true;
        assert_eq!(states(&seen, false), ["running", "streaming", "streaming"]);
    }

    #[test]
    fn a_position_that_this_node_cannot_know_is_unknown() {
        let mut seen = seen_by(1);
        let sender = Progress {
            pid: 4711,
            is_stopping: false,
            is_streaming: true,
            sent: 1000,
            written: 1000,
            flushed: 1000,
            replayed: 900,
        };
        Arc::make_mut(&mut seen.details).senders = vec![sender];
        let members = &cluster(&seen, true)["members"];
        assert_eq!((&members[1]["receive_lsn"], &members[1]["receive_lag"]), (&json!("0/3E8"), &json!(0)));
        assert_eq!((&members[1]["replay_lsn"], &members[1]["replay_lag"]), (&json!("0/384"), &json!(100)));
        assert_eq!(
            (&members[2]["replay_lsn"], &members[2]["replay_lag"]),
            (&json!(UNKNOWN), &json!(UNKNOWN))
        );
    }

    #[test]
    fn what_is_an_exception_with_patroni_is_there_only_as_an_exception() {
        let mut seen = seen_by(2);
        let usual = node(&seen, false);
        for field in ["cluster_unlocked", "pending_restart", "pending_restart_reason", "pause"] {
            assert_eq!(usual.get(field), None, "{field}");
        }
        assert_eq!(
            usual["patroni"],
            json!({ "version": LIKE, "scope": "00000000000000ff", "name": "biha_node_2" })
        );
        let metrics = patroni_metrics::text(&seen, &usual);
        let labels = "{scope=\"00000000000000ff\",name=\"biha_node_2\"}";
        for (metric, value) in [("replica", 1), ("primary", 0), ("dcs_last_seen", 999), ("is_paused", 0)] {
            assert!(
                metrics.contains(&format!("\npatroni_{metric}{labels} {value}\n")),
                "{metric}: {metrics}"
            );
        }
        assert_eq!(usual["dcs_last_seen"], 999);
        assert_eq!(usual["server_version"], 150_020);
        let pending = |name: &str, old: Option<&str>, new: Option<&str>| Pending {
            name: name.into(),
            old: old.map(Into::into),
            new: new.map(Into::into),
        };
        seen.facts = Arc::new(Facts {
            pending: vec![
                pending("max_connections", Some("100"), Some("200")),
                pending("port", Some("5433"), None),
            ],
            ..Facts::default()
        });
        seen.status.as_mut().unwrap().leader = None;
        let unusual = node(&seen, false);
        assert_eq!((&unusual["cluster_unlocked"], &unusual["pending_restart"]), (&json!(true), &json!(true)));
        let reason = json!({
            "max_connections": { "old_value": "100", "new_value": "200" },
            "port": { "old_value": "5433", "new_value": null },
        });
        assert_eq!(unusual["pending_restart_reason"], reason);
    }

    #[test]
    fn the_configuration_stays_the_same_while_standbys_are_missing() {
        let mut seen = seen_by(1);
        let mut shown = |standbys, lowered_from| {
            let settings = &mut seen.status.as_mut().unwrap().config.settings;
            (settings.sync_standbys, settings.sync_standbys_lowered_from) = (standbys, lowered_from);
            config(&seen).unwrap()
        };
        let usual = shown(2, None);
        assert_eq!(shown(1, Some(2)), usual);
        // Plugins read these names.
        for (name, value) in [
            ("heartbeat_send_period", json!(200)),
            ("heartbeat_max_lost", json!(10)),
            ("nquorum", json!(null)),
            ("minnodes", json!(null)),
            ("no_wal_on_follower", json!(20_000)),
            ("sync_standbys", json!(2)),
            ("sync_standbys_min", json!(-1)),
            ("lossless", json!("warn")),
            ("service_mode", json!(false)),
        ] {
            assert_eq!(usual["biha"].get(name), Some(&value), "{name}");
        }
    }

    #[test]
    fn the_history_has_a_line_for_each_timeline_that_has_ended() {
        let timelines =
            [(1, 0), (4, 100), (7, 250)].map(|(timeline, fork)| HistoryEntry { timeline, fork: Lsn(fork) });
        let seen = seen_by(1);
        let why = "no recovery target specified";
        assert_eq!(history(&seen, &timelines), json!([[1, 100, why], [4, 250, why]]));
        assert_eq!(history(&seen, &timelines[..1]), json!([]));
    }

    #[test]
    fn times_are_readable() {
        assert_eq!(time(0).as_deref(), Some("1970-01-01 00:00:00.000000+00:00"));
        assert_eq!(time(951_827_696_000_001).as_deref(), Some("2000-02-29 12:34:56.000001+00:00"));
        assert_eq!(time(i64::MAX), None);
    }
}
