//! The cluster's state as a table for people and as JSON for programs.

use std::collections::BTreeSet;

use biha_core::NodeState;
use biha_health::cluster::durability_remedy;
use biha_health::text::utc;
pub use biha_health::text::{bytes, failover_estimate, lost_in, numbers, period, time};
use serde_json::{Value, json};

use crate::hint::{Placeholder, bihactl};
use crate::sql::{ClusterView, Durability, KeptSlot, LossBound, MissingWal, NodeView, Scheduled};

/// Host and port; an IPv6 address in brackets, as it is written with a port.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// So many WAL files may be on their way to the archive.
const FEW_FILES: i64 = 2;

/// The table, with a line on the whole cluster under it.
pub fn table(view: &ClusterView) -> String {
    let head = ["ID", "", "STATE", "ADDRESS", "TERM", "ONLINE", "LAST HEARD", "LAG", "REPLAY LAG", "NOTES"];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(view.nodes.iter().map(|node| cells(view, node)));
    let mut widths = [0; 10];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let right = [true, false, false, false, true, false, true, true, true, false];
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for ((cell, width), right) in row.iter().zip(widths).zip(right) {
            line.push_str(&if right { format!("{cell:>width$}  ") } else { format!("{cell:<width$}  ") });
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text + &summary(view)
}

fn cells(view: &ClusterView, node: &NodeView) -> [String; 10] {
    let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    let leader = view.leader == Some(node.id);
    let mut notes = Vec::new();
    if !node.site.is_empty() {
        let is_far = view.leader().is_some_and(|leader| leader.site != node.site);
        let away = node.round_trip.filter(|_| is_far).map(|ms| format!(" ({ms} ms away)"));
        notes.push(format!("site {}{}", node.site, away.unwrap_or_default()));
    }
    if node.joining {
        notes.push("joining".to_owned());
    }
    notes.extend(view.transfer_to(node).map(|transfer| transfer.describe()));
    // A referee's state says what it is, unless it has an error or is silent.
    if node.is_referee() && !node.is_in(NodeState::Referee) {
        notes.push(node.mode.clone());
    }
    if !node.can_vote {
        notes.push("no vote".to_owned());
    } else if !node.can_be_leader && !node.is_referee() {
        notes.push("never leads".to_owned());
    }
    if let Some(source) = node.wal_source {
        notes.push(format!("WAL from node {source}"));
    }
    if node.is_in(NodeState::Unknown)
        && let Some(last) = &node.last_known_state
        && node.last_known_state != node.state
    {
        notes.push(format!("was {last}"));
    }
    notes.extend(node.replay_waits_for.iter().map(|reason| format!("replay waits: {reason}")));
    if let Some(size) = node.replaced_bytes.filter(|size| *size > 0) {
        notes.push(format!("keeps {} of replaced data", bytes(size)));
    }
    if let Some(settings) = node.waiting_settings.as_deref().filter(|settings| !settings.is_empty()) {
        notes.push(format!("settings wait: {settings}"));
    }
    if leader {
        notes.extend(slots_not_ready(view));
        notes.extend(node.kept_slots.iter().flatten().filter_map(unused_slot));
    }
    if let Some(files) = view.archive_behind.filter(|files| leader && *files > FEW_FILES) {
        notes.push(format!("archive is {files} files behind"));
    }
    [
        node.id.to_string(),
        if leader { "*" } else { "" }.to_owned(),
        or_dash(node.state.clone()),
        address(&node.host, node.port),
        or_dash(node.term.map(|term| term.to_string())),
        if node.online { "yes" } else { "no" }.to_owned(),
        or_dash(node.since_last_hb.map(time)),
        or_dash(node.lag.map(bytes)),
        or_dash(node.replay_lag.map(bytes)),
        notes.join(", "),
    ]
}

/// The slots of backup servers and the like that could not continue on every node. Nodes that have not answered count
/// as well: they are unknown.
fn slots_not_ready(view: &ClusterView) -> Vec<String> {
    let data_nodes = view.nodes.iter().filter(|node| !node.is_referee()).count();
    let slots = || view.nodes.iter().filter_map(|node| node.kept_slots.as_deref()).flatten();
    let names: BTreeSet<&str> = slots().map(|slot| slot.name.as_str()).collect();
    let ready = |name: &str| slots().filter(|slot| slot.ready && slot.name == name).count();
    let incomplete =
        names.into_iter().map(|name| (name, ready(name))).filter(|(_, ready)| *ready < data_nodes);
    incomplete.map(|(name, ready)| format!("slot {name}: ready on {ready} of {data_nodes} nodes")).collect()
}

/// What a slot of the leader keeps while its consumer is away, and for how long that can last.
fn unused_slot(slot: &KeptSlot) -> Option<String> {
    let kept = bytes(slot.kept.filter(|_| !slot.active)?);
    let budget = slot.budget.map_or(String::new(), |budget| format!(" of {}", bytes(budget)));
    Some(format!("unused slot {} keeps {kept}{budget}{}", slot.name, lost_in(slot.seconds_left)))
}

fn summary(view: &ClusterView) -> String {
    let leader = match view.leader {
        Some(id) => format!("leader {id}"),
        None => "no leader".to_owned(),
    };
    let lossless = match view.lossless {
        _ if view.chosen_durability().is_some() => format!("; {}", view.lossless_why),
        Some(true) => "; lossless".to_owned(),
        Some(false) if view.lossless_why.is_empty() => "; not lossless".to_owned(),
        Some(false) => format!("; not lossless: {}", view.lossless_why),
        None => String::new(),
    };
    let at_risk = view.max_loss.as_ref().and_then(at_risk).unwrap_or_default();
    // The reason why a cluster is not lossless ends with the same words.
    let relaxed = view.relaxed().filter(|_| view.lossless != Some(false));
    let relaxed = relaxed.map_or(String::new(), |text| format!("; {text}"));
    let sites = view.awaited_sites().map_or(String::new(), |text| format!("; {text}"));
    let failover = view.failover_time.map_or(String::new(), |time| {
        format!(
            "\na failover would take {}",
            failover_estimate(time.after_crash_ms, time.after_timeout_ms, time.write_limit)
        )
    });
    let archive =
        view.backups.unbroken_since.map_or(String::new(), |since| match view.backups.unbroken_until {
            Some(until) => format!("\nthe archive is unbroken from {} to {}", utc(since), utc(until)),
            None => format!(
                "\nthe archive is unbroken from {} to a time that this node does not know yet",
                utc(since)
            ),
        });
    let archive = match view.backups.unconfirmed_files {
        0 => archive,
        files => format!(
            "{archive}, except that WAL files are unconfirmed after a failure or a backlog (at most {files}); the leader confirms them if \
             restore_command is set"
        ),
    };
    let discarded = view.missing_wal.as_ref().filter(|wal| wal.is_discarded());
    let missing = discarded.map_or(String::new(), |wal| format!("\n{}", missing_wal(wal)));
    let scheduled = view.scheduled.iter().map(|job| {
        format!(
            "\n{}. To cancel it: {}",
            job.describe(),
            bihactl(job.task.operation().name()).words("--cancel")
        )
    });
    let scheduled: String = scheduled.collect();
    format!(
        "{leader}, term {}, nquorum {}, minnodes {}{lossless}{at_risk}{relaxed}{sites}{failover}{archive}{missing}{scheduled}",
        view.term, view.nquorum, view.minnodes
    )
}

/// How near the leader is to the bound, in the bound's unit.
fn at_risk(max_loss: &LossBound) -> Option<String> {
    let amount = max_loss.at_risk_ms.map(|ms| time(ms as f64)).or(max_loss.at_risk_bytes.map(bytes))?;
    Some(format!("; {amount} at risk now"))
}

/// What the operator can do while the chosen level of durability is not in force; `None` if it is.
pub fn durability_advice(durability: &Durability) -> Option<String> {
    (durability.in_force < durability.level)
        .then(|| durability_remedy(durability.level, durability.when_unavailable))
}

/// The advice while node `id` accepts writes without biha.
pub fn way_back(id: i32) -> String {
    format!(
        "To turn biha on again, on its machine: {}. Until then, do not choose another leader and do not \
         end service mode: two servers would accept writes, and what node {id} has written would be lost.",
        bihactl("on").elsewhere()
    )
}

/// What an election waits for or did without, and what the operator can do.
pub fn missing_wal(wal: &MissingWal) -> String {
    let MissingWal { node, detail, .. } = wal;
    match wal.state.as_str() {
        "discarded" => format!(
            "the leader was elected without WAL that is known to exist: {detail}. When node {node} has been rewound, \
             biha.lost_transactions() lists them there"
        ),
        "blocked" => format!(
            "the election waits: {detail}. Start node {node}, and nothing is lost. To elect a leader without \
             that WAL: {}",
            bihactl("switchover --force").option("--reason", Placeholder::Reason)
        ),
        _ => format!("the election waits: {detail}"),
    }
}

/// The same as JSON. Names never change, but new ones may be added.
pub fn json(view: &ClusterView) -> Value {
    let nodes: Vec<Value> = view
        .nodes
        .iter()
        .map(|node| {
            json!({
                "id": node.id,
                "host": node.host,
                "port": node.port,
                "biha_port": node.biha_port,
                "mode": node.mode,
                "site": node.site,
                "round_trip_ms": node.round_trip,
                "wal_source": node.wal_source,
                "leader": view.leader == Some(node.id),
                "state": node.state,
                "last_known_state": node.last_known_state,
                "term": node.term,
                "online": node.online,
                "since_last_hb_ms": node.since_last_hb,
                "connection": node.connection,
                "lag_bytes": node.lag,
                "replay_lag_bytes": node.replay_lag,
                "transfer": view.transfer_to(node),
                "joining": node.joining,
                "can_be_leader": node.can_be_leader,
                "can_vote": node.can_vote,
                "replaced_data_bytes": node.replaced_bytes,
                "waiting_settings": node.waiting_settings,
                "kept_slots": node.kept_slots.as_ref().map(|slots| {
                    slots.iter().map(|slot| json!({
                        "name": slot.name,
                        "ready": slot.ready,
                        "active": slot.active,
                        "kept_bytes": slot.kept,
                        "budget_bytes": slot.budget,
                        "seconds_left": slot.seconds_left,
                    })).collect::<Vec<_>>()
                }),
            })
        })
        .collect();
    json!({
        "leader_id": view.leader,
        "term": view.term,
        "writable": view.writable(),
        "nquorum": view.nquorum,
        "minnodes": view.minnodes,
        "lossless": view.lossless,
        "lossless_why": view.lossless_why,
        "service_mode": view.service_mode,
        "voting_site": view.voting_site,
        "archive_behind_files": view.archive_behind,
        "archive_unbroken_since": view.backups.unbroken_since.map(utc),
        "archive_unbroken_until": view.backups.unbroken_until.map(utc),
        "archive_unconfirmed_files": view.backups.unconfirmed_files,
        "sync_standbys": view.sync_standbys,
        "sync_standbys_now": view.sync_standbys_now,
        "sync_sites": view.sync_sites,
        "sync_sites_now": view.sync_sites_now,
        "sync_sites_behind": view.sync_sites_behind,
        "given_up": view.evicted,
        "durability": view.durability.as_ref().map(|durability| json!({
            "level": durability.level.name(),
            "when_unavailable": durability.when_unavailable.name(),
            "in_force": durability.in_force.name(),
            "verdict": durability.verdict,
        })),
        "max_loss": view.max_loss.as_ref().map(|max_loss| json!({
            "bound": max_loss.bound,
            "in_force": max_loss.in_force,
            "at_risk_bytes": max_loss.at_risk_bytes,
            "at_risk_ms": max_loss.at_risk_ms,
        })),
        "failover_estimate": view.failover_time,
        "missing_wal": view.missing_wal.as_ref().map(|wal| json!({
            "state": wal.state,
            "node_id": wal.node,
            "bytes": wal.bytes,
            "detail": wal.detail,
        })),
        "scheduled": view.scheduled.iter().map(Scheduled::json).collect::<Vec<_>>(),
        "rotation": view.rotation.as_ref().map(|rotation| json!({
            "secret": rotation.secret,
            "stage": rotation.stage,
            "waiting_for": rotation.waiting_for,
        })),
        "nodes": nodes,
    })
}

/// A table whose columns are as wide as their longest cells.
pub fn aligned(rows: Vec<Vec<String>>) -> String {
    let width = |at: usize| rows.iter().filter_map(|row| row.get(at)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A member for tests.
    pub fn node(id: i32, state: &str) -> NodeView {
        NodeView {
            id,
            standing: biha_core::Standing::Trusted,
            host: format!("db{id}"),
            port: 5432,
            biha_port: 5433,
            mode: "regular".to_owned(),
            site: String::new(),
            round_trip: None,
            wal_source: None,
            joining: false,
            can_be_leader: true,
            can_vote: true,
            state: Some(state.to_owned()),
            last_known_state: None,
            term: Some(7),
            online: true,
            since_last_hb: Some(120.0),
            connection: Some("ACTIVE".to_owned()),
            lag: Some(0),
            replay_lag: Some(2048),
            waiting_settings: None,
            replay_waits_for: None,
            replaced_bytes: None,
            kept_slots: None,
            sends: Vec::new(),
        }
    }

    fn view() -> ClusterView {
        let mut leader = node(1, "LEADER_RW");
        (leader.since_last_hb, leader.connection, leader.lag, leader.replay_lag) = (None, None, None, None);
        let mut lost = node(3, "UNKNOWN");
        (lost.online, lost.last_known_state, lost.term) = (false, Some("FOLLOWER".to_owned()), Some(6));
        (lost.lag, lost.replay_lag, lost.since_last_hb) = (None, None, Some(65_000.0));
        ClusterView {
            leader: Some(1),
            term: 7,
            nquorum: 2,
            minnodes: 2,
            sync_standbys: 0,
            sync_standbys_now: Some(0),
            lossless: Some(false),
            lossless_why: "asynchronous".to_owned(),
            service_mode: false,
            requires_encryption: false,
            voting_site: String::new(),
            archive_behind: Some(FEW_FILES),
            nodes: vec![leader, node(2, "FOLLOWER"), lost],
            ..ClusterView::default()
        }
    }

    #[test]
    fn the_table() {
        let expected = "\
ID     STATE      ADDRESS   TERM  ONLINE  LAST HEARD  LAG  REPLAY LAG  NOTES
 1  *  LEADER_RW  db1:5432     7  yes              -    -           -
 2     FOLLOWER   db2:5432     7  yes         120 ms  0 B      2.0 kB
 3     UNKNOWN    db3:5432     6  no          65.0 s    -           -  was FOLLOWER
leader 1, term 7, nquorum 2, minnodes 2; not lossless: asynchronous";
        assert_eq!(table(&view()), expected);
    }

    #[test]
    fn relaxed_mode_is_told() {
        let mut view = view();
        view.lossless = Some(true);
        (view.sync_standbys, view.sync_standbys_now) = (2, Some(2));
        assert!(table(&view).ends_with("; lossless"));
        view.sync_standbys_now = Some(1);
        assert!(table(&view).ends_with("; lossless; commits wait for 1 standby instead of 2"));
        assert_eq!(
            (&json(&view)["sync_standbys"], &json(&view)["sync_standbys_now"]),
            (&json!(2), &json!(1))
        );
    }

    #[test]
    fn slots_that_are_not_ready_everywhere_are_noted() {
        let mut view = view();
        let slots = |ready| Some(vec![KeptSlot { name: "barman".to_owned(), ready, ..KeptSlot::default() }]);
        (view.nodes[0].kept_slots, view.nodes[1].kept_slots) = (slots(true), slots(true));
        assert!(table(&view).contains("-  slot barman: ready on 2 of 3 nodes\n"), "{}", table(&view));
        view.nodes[2].kept_slots = slots(true);
        assert!(!table(&view).contains("slot barman"));
        view.nodes[1].kept_slots = slots(false);
        assert!(table(&view).contains("ready on 2 of 3 nodes"));
        assert_eq!(json(&view)["nodes"][1]["kept_slots"][0]["ready"], json!(false));
    }

    #[test]
    fn a_slot_that_nobody_uses_is_noted_with_its_budget() {
        let mut view = view();
        let (kept, budget) = (Some(3 << 30), Some(5 << 30));
        let slot = KeptSlot {
            name: "barman".to_owned(),
            ready: true,
            active: false,
            kept,
            budget,
            seconds_left: Some(9000),
        };
        view.nodes[0].kept_slots = Some(vec![slot.clone()]);
        let note = "unused slot barman keeps 3.0 GB of 5.0 GB and is lost in 2 hours at this rate";
        assert!(table(&view).contains(note), "{}", table(&view));
        let shown = json!([{
            "name": "barman", "ready": true, "active": false, "kept_bytes": kept, "budget_bytes": budget, "seconds_left": 9000
        }]);
        assert_eq!(json(&view)["nodes"][0]["kept_slots"], shown);
        view.nodes[0].kept_slots = Some(vec![KeptSlot { active: true, ..slot }]);
        assert!(!table(&view).contains("unused"));
    }

    #[test]
    fn settings_that_wait_are_noted() {
        let mut view = view();
        view.nodes[1].waiting_settings = Some("max_connections".to_owned());
        view.nodes[0].waiting_settings = Some(String::new());
        let text = table(&view);
        assert_eq!(text.matches("settings wait").count(), 1, "{text}");
        assert!(text.contains("2.0 kB  settings wait: max_connections\n"), "{text}");
        assert_eq!(json(&view)["nodes"][1]["waiting_settings"], "max_connections");
        assert_eq!(json(&view)["nodes"][2]["waiting_settings"], Value::Null);
    }

    #[test]
    fn an_archive_that_is_behind_is_noted_at_the_leader() {
        let mut view = view();
        view.archive_behind = Some(3);
        assert!(table(&view).contains("-  archive is 3 files behind\n"), "{}", table(&view));
        assert_eq!(json(&view)["archive_behind_files"], 3);
    }

    #[test]
    fn sites_are_noted() {
        let mut view = view();
        (view.nodes[1].site, view.nodes[1].round_trip) = ("north".to_owned(), Some(32));
        assert!(table(&view).contains("2.0 kB  site north (32 ms away)\n"), "{}", table(&view));
        view.nodes[0].site = "north".to_owned();
        assert!(table(&view).contains("2.0 kB  site north\n"), "{}", table(&view));
        view.nodes[0].site.clear();
        assert_eq!(
            (&json(&view)["nodes"][0]["site"], &json(&view)["nodes"][1]["site"]),
            (&json!(""), &json!("north"))
        );
    }

    #[test]
    fn json_names_are_stable() {
        let value = json(&view());
        assert_eq!(value["leader_id"], 1);
        assert_eq!(value["writable"], true);
        assert_eq!(value["nodes"][2]["last_known_state"], "FOLLOWER");
        let mut names: Vec<_> = value["nodes"][0].as_object().expect("object").keys().cloned().collect();
        names.sort();
        let expected = "biha_port can_be_leader can_vote connection host id joining kept_slots lag_bytes last_known_state leader mode \
                        online port replaced_data_bytes replay_lag_bytes round_trip_ms since_last_hb_ms site state term transfer waiting_settings wal_source";
        assert_eq!(names.join(" "), expected);
    }

    #[test]
    fn addresses_can_be_told_from_their_ports() {
        assert_eq!((address("db1", 5), address("::1", 5)), ("db1:5".into(), "[::1]:5".into()));
    }
}
