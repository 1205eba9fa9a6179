//! `/events`: server-sent events, for programs that want to know at once and for the status page.
//!
//! The event `role` is sent at first and at each change of this node's role, `cluster` at each change in the cluster and once a
//! second.

use std::sync::Arc;
use std::time::Duration;

use biha_core::{EventKind, EventRecord};
use biha_health::Problem;
use hyper::body::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, Sender};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::connection::Content;
use super::last_verification;
use super::shared::Shared;
use super::snapshot::Snapshot;
use crate::board;
use crate::verify::report::RelationVerdict;

/// The format's name for `Content-Type`.
pub const TYPE: &str = "text/event-stream";
/// How often lags and ages are told while nothing else changes.
const PERIOD: Duration = Duration::from_secs(1);
/// Number of pieces that are kept for a client that reads slowly.
const WAITING: usize = 4;

/// Begins a stream of events. It ends with its connection.
pub fn stream(shared: &Arc<Shared>) -> Content {
    let (sender, receiver) = mpsc::channel(WAITING);
    spawn_local(feed(Arc::clone(shared), sender));
    Content::Live(receiver)
}

async fn feed(shared: Arc<Shared>, reader: Sender<Bytes>) {
    let mut changes = shared.changes();
    let mut told = Value::Null;
    loop {
        let seen = shared.fresh_details().await;
        let role = role(&seen, board::gate().is_open());
        let mut text = String::new();
        if role != told {
            text = format!("event: role\ndata: {role}\n\n");
            told = role;
        }
        text += &format!("event: cluster\ndata: {}\n\n", cluster(&seen));
        if reader.send(text.into()).await.is_err() {
            return;
        }
        // A change and the end of the period have the same effect.
        let _ = timeout(PERIOD, changes.changed()).await;
    }
}

fn role(seen: &Snapshot, is_open: bool) -> Value {
    json!({
        "node": seen.node(),
        "primary": is_open,
        "state": seen.state(is_open).name(),
        "term": seen.status.as_ref().map(|status| status.term),
        "leader": seen.status.as_ref().and_then(|status| status.leader),
    })
}

/// What the status page shows.
fn cluster(seen: &Snapshot) -> Value {
    let Some(status) = &seen.status else {
        return json!({ "members": [], "events": [], "problems": problems(seen) });
    };
    let members = status.members.iter().map(|member| {
        let place = status.config.members.get(&member.id);
        json!({
            "id": member.id,
            "state": seen.state_of(member).name(),
            "host": place.map(|place| &place.host),
            "port": place.map(|place| place.port),
            "site": place.map(|place| &place.site),
            "timeline": member.position.map(|position| position.timeline),
            "lag": seen.lag_of(member),
            "silence_ms": seen.silence(member),
        })
    });
    let is_change =
        |record: &&EventRecord| matches!(record.event.kind, EventKind::Failover | EventKind::Switchover);
    json!({
        "name": seen.facts.cluster_name(),
        "problems": problems(seen),
        "durability": seen.details.durability.as_ref().map(|verdict| &verdict.text),
        "failover_estimate": status.failover_estimate().map(|estimate| {
            let limit = status.replay.write_rate(&status.config.settings).map(u64::from);
            biha_health::text::failover_estimate(estimate.after_crash, estimate.after_timeout, limit)
        }),
        "archive": archive(seen),
        "verification": last_verification::get().map(|last| json!({ "result": RelationVerdict::of(&last).name(), "at": last.finished_at * 1_000_000 })),
        "node": status.node,
        "term": status.term,
        "leader": status.leader,
        "service_mode": status.config.settings.service_mode,
        "members": members.collect::<Vec<_>>(),
        "events": seen.details.events.iter().rev().map(event).collect::<Vec<_>>(),
        "change": seen.details.events.iter().rev().find(is_change).map(event),
    })
}

/// The list of problems.
pub fn problems(seen: &Snapshot) -> Value {
    seen.details.problems.iter().map(Problem::json).collect()
}

/// Only the leader knows the backlog.
fn archive(seen: &Snapshot) -> Value {
    let own = seen.details.archive;
    json!({ "is_on": seen.facts.archives, "behind": own.map(|own| own.behind), "last_success": own.and_then(|own| own.last_success) })
}

fn event(record: &EventRecord) -> Value {
    let event = &record.event;
    let steps = event.steps.iter().map(|step| json!({ "name": step.name, "ms": step.ms }));
    json!({
        "at": record.at,
        "node": record.node,
        "term": event.term,
        "event": event.kind.name(),
        "cause": event.cause,
        "steps": steps.collect::<Vec<_>>(),
    })
}
