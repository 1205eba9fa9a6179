//! `/metrics`, in the text format of Prometheus.
//!
//! Names and units follow <https://prometheus.io/docs/practices/naming/>: seconds and bytes, `_total` for what only grows.

use std::fmt::{Display, Write};

use biha_core::{MaxLoss, NodeId, NodeState, ProbeFailure};
use biha_health::{Code, Severity};

use super::snapshot::Snapshot;
use crate::board::counts::{CHANGES, Distribution, KINDS, ROUND_TRIPS, STEP_TIMES, STEPS};
use crate::board::verification::RepairCheck;
use crate::verify::report::RelationVerdict;
use crate::wal::rate;

/// The format's name for `Content-Type`.
pub const TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The states in which this node can be.
const STATES: [NodeState; 10] = [
    NodeState::PreStartup,
    NodeState::Startup,
    NodeState::Forming,
    NodeState::FollowerOffered,
    NodeState::Follower,
    NodeState::Candidate,
    NodeState::LeaderRo,
    NodeState::LeaderRw,
    NodeState::Referee,
    NodeState::NodeError,
];

/// The present state of the gate and of the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Whether this node confirms writes.
    pub is_open: bool,
    /// How long the lease lasts if no further heartbeat is answered, in ms.
    pub lease: u64,
    /// Time since the last write that reached the disks, in ms.
    pub disk_silence: Option<u64>,
    /// Whether the disks refuse writes.
    pub disk_fails: bool,
    pub disk_used_permille: u32,
    /// The disk space of the data that repairs have replaced.
    pub replaced_bytes: u64,
}

/// Builds the text.
#[derive(Default)]
struct Page(String);

impl Page {
    /// Begins a metric.
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "# HELP biha_{name} {help}\n# TYPE biha_{name} {kind}");
    }

    fn value(&mut self, name: &str, labels: &[(&str, &dyn Display)], value: impl Display) {
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{}\"", biha_io::quote::label_value(&value.to_string())))
            .collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.0, "biha_{name}{labels} {value}");
    }

    /// Adds a metric with one value, or with none if that is not known.
    fn single(&mut self, name: &str, kind: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.family(name, kind, help);
            self.value(name, &[], value);
        }
    }

    fn gauge(&mut self, name: &str, help: &str, value: Option<impl Display>) {
        self.single(name, "gauge", help, value);
    }

    /// Adds the buckets, the sum and the count of one histogram.
    fn distribution(
        &mut self,
        name: &str,
        labels: &[(&str, &dyn Display)],
        bounds: &[u64],
        distribution: &Distribution,
    ) {
        let mut count = 0;
        let infinity: &dyn Display = &"+Inf";
        let limits: Vec<f64> = bounds.iter().map(|us| seconds(*us)).collect();
        let limits = limits.iter().map(|limit| limit as &dyn Display).chain([infinity]);
        for (limit, bucket) in limits.zip(distribution.buckets) {
            count += bucket;
            let mut labels = labels.to_vec();
            labels.push(("le", limit));
            self.value(&format!("{name}_bucket"), &labels, count);
        }
        self.value(&format!("{name}_sum"), labels, seconds(distribution.sum));
        self.value(&format!("{name}_count"), labels, count);
    }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn of_ms(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Everything that is known of this node.
pub fn text(seen: &Snapshot, now: Now) -> String {
    let mut page = Page::default();
    node(&mut page, seen, now);
    problems(&mut page, seen);
    durability(&mut page, seen);
    members(&mut page, seen);
    replication(&mut page, seen);
    max_loss(&mut page, seen);
    failover_time(&mut page, seen);
    heartbeats(&mut page, seen);
    changes(&mut page, seen);
    verification(&mut page, seen);
    page.0
}

fn node(page: &mut Page, seen: &Snapshot, now: Now) {
    let version = seen.facts.version;
    page.family("build_info", "gauge", "Always 1; the labels give the versions.");
    page.value("build_info", &[("version", &env!("CARGO_PKG_VERSION")), ("postgresql", &version)], 1);
    page.family(
        "cluster_info",
        "gauge",
        "Always 1; the label gives biha.cluster_name, or else the cluster's ID.",
    );
    page.value("cluster_info", &[("name", &seen.facts.cluster_name().unwrap_or_default())], 1);
    page.gauge(
        "server_start_time_seconds",
        "When the PostgreSQL server was started, in seconds since 1970.",
        u64::try_from(seen.server.started).ok().map(seconds),
    );
    page.family(
        "node_state",
        "gauge",
        "1 for the state that this node is in, as biha.status_v names it; 0 for all others.",
    );
    for state in STATES {
        page.value("node_state", &[("state", &state.name())], u8::from(state == seen.state(now.is_open)));
    }
    page.gauge("primary", "1 while this node accepts writes.", Some(u8::from(now.is_open)));
    page.gauge(
        "lease_remaining_seconds",
        "Remaining time of this node's lease, during which it may acknowledge commits; 0 if it has no lease.",
        Some(of_ms(now.lease)),
    );
    let error = seen.status.as_ref().and_then(|status| status.error.as_ref());
    page.family("node_error", "gauge", "1 while this node is in NODE_ERROR; the label gives the error type.");
    page.value(
        "node_error",
        &[("type", &error.map_or("", |error| error.kind.name()))],
        u8::from(error.is_some()),
    );
    page.gauge(
        "commits_waiting",
        "1 while commits wait for other nodes.",
        Some(u8::from(seen.details.has(Code::CommitsWaiting))),
    );
    page.gauge(
        "disk_silence_seconds",
        "Time since the last successful write to the disks of the data directory and of pg_wal.",
        now.disk_silence.map(of_ms),
    );
    page.gauge(
        "disk_failing",
        "1 while the disk of the data directory or of pg_wal is not writable or is full.",
        Some(u8::from(now.disk_fails)),
    );
    page.gauge(
        "disk_used_ratio",
        "Used share of the fullest file system of the data, the WAL and the tablespaces.",
        Some(f64::from(now.disk_used_permille) / 1000.0),
    );
    page.gauge(
        "replaced_data_bytes",
        "Disk space of the data that repairs have replaced and kept.",
        Some(now.replaced_bytes),
    );
    if let Some(status) = &seen.status {
        page.family(
            "probe_failing",
            "gauge",
            "1 while this check of the node has failed for biha.watchdog_timeout.",
        );
        for check in ProbeFailure::ALL {
            let fails = status.probe_failures.get(&status.node) == Some(&check);
            page.value("probe_failing", &[("check", &check.name())], u8::from(fails));
        }
    }
    page.gauge(
        "certificate_expiry_timestamp_seconds",
        "When this node's certificate for the control channel expires, in seconds since 1970.",
        seen.details.counts.certificate_end,
    );
    page.single(
        "refused_statements_total",
        "counter",
        "Statements and commits refused because this node was not allowed to accept writes.",
        Some(seen.details.counts.refusals),
    );
    page.single(
        "unanswered_commits_total",
        "counter",
        "Commits whose clients got no answer, because this node lost its leadership meanwhile.",
        Some(seen.details.counts.unacknowledged),
    );
}

fn problems(page: &mut Page, seen: &Snapshot) {
    let problems = &seen.details.problems;
    page.family("problems", "gauge", "Number of rows in biha.problems().");
    for severity in Severity::ALL {
        page.value(
            "problems",
            &[("severity", &severity.name())],
            problems.iter().filter(|problem| problem.severity == severity).count(),
        );
    }
    page.family(
        "problem",
        "gauge",
        "1 for each row of biha.problems(); \"local\" tells whether this node has found the problem.",
    );
    for problem in problems {
        let labels: [(&str, &dyn Display); 5] = [
            ("code", &problem.code),
            ("severity", &problem.severity.name()),
            ("member", &problem.node.map(|id| id.to_string()).unwrap_or_default()),
            ("subject", &problem.subject.as_deref().unwrap_or_default()),
            ("local", &seen.node().is_none_or(|own| own == problem.reported_by)),
        ];
        page.value("problem", &labels, 1);
    }
}

fn durability(page: &mut Page, seen: &Snapshot) {
    let Some(verdict) = &seen.details.durability else { return };
    page.family(
        "durability_info",
        "gauge",
        "Always 1; the labels give the chosen level of durability, and the level in force.",
    );
    page.value(
        "durability_info",
        &[("level", &verdict.level.name()), ("in_force", &verdict.in_force.name())],
        1,
    );
}

fn members(page: &mut Page, seen: &Snapshot) {
    let Some(status) = &seen.status else { return };
    let config = &status.config;
    page.gauge("term", "The newest term that this node knows.", Some(status.term));
    page.gauge(
        "leader_id",
        "Number of the leader that this node knows; 0 for none.",
        Some(status.leader.map_or(0, |id| id.0)),
    );
    let online = |id: &biha_core::NodeId| {
        status.members.iter().any(|member| member.id == *id && seen.is_online(member))
    };
    page.gauge("voters", "Members whose votes count.", Some(config.voters().count()));
    page.gauge(
        "voters_online",
        "Voters that this node is in contact with, including itself.",
        Some(config.voters().filter(online).count()),
    );
    page.gauge(
        "quorum",
        "Number of votes that elect a leader and renew its lease (nquorum).",
        Some(config.nquorum()),
    );
    page.gauge("minnodes", "Running nodes that the leader needs to accept writes.", Some(config.minnodes()));
    page.gauge(
        "service_mode",
        "1 while service mode is on, which suspends automatic failover.",
        Some(u8::from(config.settings.service_mode)),
    );
    page.gauge("sync_standbys", "Followers that each commit waits for.", Some(config.settings.sync_standbys));
    page.gauge(
        "sync_standbys_full",
        "Followers that each commit waits for if none is missing: the sync_standbys that was set.",
        Some(config.settings.full_sync_standbys()),
    );
    page.gauge("sync_sites", "Other sites that each commit waits for.", Some(config.settings.sync_sites_now));
    page.gauge(
        "sync_sites_full",
        "Other sites that each commit waits for if none is missing: the sync_sites that was set.",
        Some(config.settings.sync_sites),
    );
    page.family(
        "member_online",
        "gauge",
        "1 if this node has received a message from the member within the election timeout.",
    );
    for member in &status.members {
        page.value("member_online", &[("member", &member.id)], u8::from(seen.is_online(member)));
    }
    page.family(
        "member_silence_seconds",
        "gauge",
        "Time since this node last received a message from the member.",
    );
    for member in &status.members {
        if let Some(silence) = seen.silence(member) {
            page.value("member_silence_seconds", &[("member", &member.id)], of_ms(silence));
        }
    }
    page.family(
        "member_lag_bytes",
        "gauge",
        "WAL of the leader that the member has not received, as far as this node knows.",
    );
    for member in &status.members {
        if let Some(lag) = seen.lag_of(member) {
            page.value("member_lag_bytes", &[("member", &member.id)], lag);
        }
    }
}

fn replication(page: &mut Page, seen: &Snapshot) {
    let server = &seen.server;
    page.gauge(
        "in_recovery",
        "1 while the server replays WAL, as every follower does.",
        Some(u8::from(server.in_recovery)),
    );
    page.gauge("streaming", "1 while this node receives the leader's WAL.", Some(u8::from(server.streaming)));
    page.gauge(
        "timeline",
        "Timeline of the WAL that this node writes or receives.",
        server.written.map(|at| at.timeline),
    );
    page.gauge(
        "wal_position_bytes",
        "End of the WAL that this node has written, or received.",
        server.written.map(|at| at.lsn.0),
    );
    page.gauge(
        "replay_lag_bytes",
        "WAL of the leader that this follower has not replayed.",
        seen.replay_lag(),
    );
    page.gauge(
        "replay_lag_seconds",
        "Age of the last transaction that this follower has replayed, or 0 if it has replayed all WAL.",
        seen.replay_age().map(seconds),
    );
    let end = server.written.map(|at| at.lsn.0);
    page.family("slot_retained_bytes", "gauge", "WAL that a replication slot of this node keeps.");
    let retained = || {
        seen.details.slots.iter().filter_map(|slot| Some((&slot.name, end?.saturating_sub(slot.restart?.0))))
    };
    for (name, bytes) in retained() {
        page.value("slot_retained_bytes", &[("slot", name)], bytes);
    }
    page.family(
        "slot_left_seconds",
        "gauge",
        "Time until the slot is lost if its consumer does not advance, at the WAL rate of the last ten minutes.",
    );
    for (name, bytes) in retained() {
        let is_used = seen.details.slots.iter().any(|slot| slot.name == *name && slot.user.is_some());
        let is_absent_members = NodeId::from_server_name(name).is_some() && !is_used;
        let budget = if is_absent_members { server.member_slot_budget } else { server.slot_budget };
        if let Some(seconds) = rate::seconds_left(bytes, budget, seen.details.wal_rate) {
            page.value("slot_left_seconds", &[("slot", name)], seconds);
        }
    }
    page.family("slot_lost", "gauge", "1 if WAL that the slot should have kept was removed.");
    for slot in &seen.details.slots {
        page.value("slot_lost", &[("slot", &slot.name)], u8::from(slot.lost));
    }
    page.family(
        "kept_slot_ready",
        "gauge",
        "1 if the consumer of this slot of the leader, such as a backup server, could continue on this member.",
    );
    if let Some(member) = seen.node() {
        for slot in &seen.details.kept_slots {
            let labels: [(&str, &dyn Display); 2] = [("slot", &slot.name), ("member", &member)];
            page.value("kept_slot_ready", &labels, u8::from(slot.ready));
        }
    }
    page.gauge(
        "slot_budget_bytes",
        "WAL that a slot may keep: max_slot_wal_keep_size, or else the limit of the members' slots; missing if there is none.",
        server.member_slot_budget,
    );
    let archive = seen.details.archive;
    page.gauge(
        "archive_behind_bytes",
        "Size of the WAL files that this leader has finished and not archived; missing where nothing is archived.",
        archive.map(|archive| archive.behind),
    );
    page.gauge(
        "archive_last_success_seconds",
        "Time since this leader last archived a file, or since the server's start if it has archived none.",
        archive
            .and_then(|archive| u64::try_from(seen.at - archive.last_success.unwrap_or(server.started)).ok())
            .map(seconds),
    );
    let backups = &seen.details.backups;
    page.gauge(
        "archive_unbroken_since_timestamp_seconds",
        "Since when the leaders have archived all WAL, in seconds since 1970; missing where nothing is archived.",
        backups.unbroken_since.map(|at| at / 1_000_000),
    );
    page.gauge(
        "archive_unbroken_until_timestamp_seconds",
        "Up to when the archive has all WAL, in seconds since 1970; missing if that is not known.",
        backups.unbroken_until.map(|at| at / 1_000_000),
    );
    let name = "rehearsal_timestamp_seconds";
    page.family(
        name,
        "gauge",
        "When the last restore rehearsal ended, in seconds since 1970; missing if there was none.",
    );
    if let Some(last) = &backups.rehearsal {
        page.value(name, &[("result", &last.result.name())], last.at / 1_000_000);
    }
}

fn failover_time(page: &mut Page, seen: &Snapshot) {
    let Some(status) = &seen.status else { return };
    let (settings, estimate) = (&status.config.settings, status.failover_estimate());
    page.gauge(
        "failover_estimate_seconds",
        "The downtime if the leader's host failed now.",
        estimate.map(|estimate| of_ms(estimate.after_timeout)),
    );
    page.gauge(
        "failover_replay_seconds",
        "The time that the next leader would need for its replay.",
        estimate.map(|estimate| of_ms(estimate.replay)),
    );
    page.gauge(
        "max_replay_lag_seconds",
        "The bound on the replay of the next leader.",
        settings.max_replay_lag.map(of_ms),
    );
    page.single(
        "throttled_seconds_total",
        "counter",
        "The time that sessions have waited because of max_replay_lag.",
        settings.max_replay_lag.map(|_| of_ms(seen.details.throttled_ms)),
    );
}

fn max_loss(page: &mut Page, seen: &Snapshot) {
    let Some(status) = &seen.status else { return };
    match status.config.settings.max_loss {
        Some(MaxLoss::Bytes(bytes)) => {
            page.gauge("max_loss_bytes", "The most WAL that a failover may lose.", Some(bytes))
        }
        Some(MaxLoss::Time(ms)) => page.gauge(
            "max_loss_seconds",
            "The longest period of commits that a failover may lose.",
            Some(of_ms(ms)),
        ),
        None => return,
    }
    page.gauge(
        "max_loss_in_force",
        "1 while max_loss holds after the loss of any one node.",
        Some(u8::from(status.max_loss_is_in_force())),
    );
    let Some(exposure) = status.exposure else { return };
    page.gauge("at_risk_bytes", "Acknowledged WAL that a failover could lose now.", Some(exposure.bytes));
    page.gauge(
        "at_risk_seconds",
        "The period of commits that a failover could lose now.",
        exposure.time.map(of_ms),
    );
    page.single(
        "max_loss_waits_total",
        "counter",
        "Waits of commits for followers to come within max_loss.",
        Some(exposure.waits),
    );
}

fn heartbeats(page: &mut Page, seen: &Snapshot) {
    page.gauge(
        "heartbeat_longest_gap_seconds",
        "The longest gap between heartbeats in the last week, without outages.",
        seen.status.as_ref().and_then(|status| status.heartbeat_gaps).map(|gaps| of_ms(gaps.longest_ms)),
    );
    let counts = &seen.details.counts;
    page.family(
        "heartbeats_sent_total",
        "counter",
        "Heartbeats that this node has sent to the member as its leader.",
    );
    for (member, sent, _) in &counts.beats {
        page.value("heartbeats_sent_total", &[("member", member)], sent);
    }
    page.family(
        "heartbeats_answered_total",
        "counter",
        "Heartbeats that the member has answered; the others are lost, or in transit.",
    );
    for (member, _, answered) in &counts.beats {
        page.value("heartbeats_answered_total", &[("member", member)], answered);
    }
    let name = "heartbeat_round_trip_seconds";
    page.family(name, "histogram", "Time from a heartbeat to its answer.");
    page.distribution(name, &[], &ROUND_TRIPS, &counts.round_trips);
}

fn changes(page: &mut Page, seen: &Snapshot) {
    page.family(
        "events_total",
        "counter",
        "Events on this node since the server's start, by their names in biha.history().",
    );
    for (kind, count) in KINDS.iter().zip(seen.details.counts.events) {
        page.value("events_total", &[("event", &kind.name())], count);
    }
    let name = "leader_change_seconds";
    page.family(
        name,
        "histogram",
        "Duration of the steps by which this node became the leader; \"total\" is their sum.",
    );
    for (kind, steps) in CHANGES.iter().zip(&seen.details.counts.steps) {
        for (step, times) in STEPS.iter().zip(steps) {
            page.distribution(name, &[("event", &kind.name()), ("step", step)], &STEP_TIMES, times);
        }
    }
}

fn verification(page: &mut Page, seen: &Snapshot) {
    let last = seen.details.verification.clone();
    let name = "verification_result";
    page.family(
        name,
        "gauge",
        "1 for the result of the last comparison of the nodes' data; 0 for all others.",
    );
    for result in [RelationVerdict::Equal, RelationVerdict::Different, RelationVerdict::NotCompared] {
        page.value(
            name,
            &[("result", &result.name())],
            u8::from(last.as_ref().map(RelationVerdict::of) == Some(result)),
        );
    }
    page.gauge(
        "verification_timestamp_seconds",
        "When the last comparison of the nodes' data ended, in seconds since 1970; 0 if there was none.",
        Some(last.map_or(0, |last| last.finished_at)),
    );
    let (name, check) = ("repair_verification_state", &seen.details.repair_check);
    page.family(name, "gauge", "1 for this node's state in biha.repair_verification(); 0 for all others.");
    for (state, is_current) in [
        ("not needed", matches!(check, RepairCheck::NotNeeded)),
        ("pending", matches!(check, RepairCheck::Pending)),
        ("not verified", matches!(check, RepairCheck::Postponed(_))),
        ("verified", matches!(check, RepairCheck::Passed(_))),
        ("failed", check.difference().is_some()),
    ] {
        page.value(name, &[("state", &state)], u8::from(is_current));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let mut page = Page::default();
        let mut times = Distribution { sum: 1_500_000, ..Distribution::default() };
        (times.buckets[0], times.buckets[2], times.buckets[12]) = (3, 1, 1);
        page.distribution("x_seconds", &[("step", &"a\"b")], &STEP_TIMES, &times);
        let lines: Vec<&str> = page.0.lines().collect();
        assert_eq!(lines[0], r#"biha_x_seconds_bucket{step="a\"b",le="0.01"} 3"#);
        assert_eq!(lines[2], r#"biha_x_seconds_bucket{step="a\"b",le="0.05"} 4"#);
        assert_eq!(lines[12], r#"biha_x_seconds_bucket{step="a\"b",le="+Inf"} 5"#);
        assert_eq!(
            lines[13..],
            [r#"biha_x_seconds_sum{step="a\"b"} 1.5"#, r#"biha_x_seconds_count{step="a\"b"} 5"#]
        );
    }
}
