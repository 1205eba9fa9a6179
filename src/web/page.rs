//! The status page: its files, and the data that it requests twice a second.
//!
//! The page holds no stream open, because a browser allows only six connections to one server, whatever the number of its tabs.

use biha_core::{EventRecord, Job, Millis};
use biha_health::{Code, Problem};
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::connection::Content;
use super::response::{JSON, answer};
use super::route::File;
use super::snapshot::Snapshot;
use crate::board::{MemberStatus, Status};
use crate::pg::clock;
use crate::verify::report::RelationVerdict;

/// The page may load its own files only, and no other page may show it in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
/// A snapshot of this age in ms is the last one before the worker's main thread has stopped answering.
const STALE: Millis = 2000;

pub fn file(file: &File) -> Response<Content> {
    let mut response = answer(StatusCode::OK, file.kind, file.text.to_owned());
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    response
}

/// The data, or status 503 with the reason why this node cannot tell the state of the cluster.
pub fn current_data(seen: &Snapshot) -> Response<Content> {
    match obstacle(seen) {
        None => answer(StatusCode::OK, JSON, data(seen).to_string()),
        Some(reason) => {
            answer(StatusCode::SERVICE_UNAVAILABLE, JSON, json!({ "reason": reason }).to_string())
        }
    }
}

fn obstacle(seen: &Snapshot) -> Option<String> {
    if clock::boottime() >= seen.taken + STALE {
        return Some("this node is not responding".to_owned());
    }
    let mut problems = seen.details.problems.iter();
    if let Some(problem) = problems.find(|problem| problem.is(Code::ControllerUnresponsive)) {
        return Some(format!("{}. {}", problem.detail, problem.remedy.trim_end_matches('.')));
    }
    None
}

/// What the page shows.
pub fn data(seen: &Snapshot) -> Value {
    let Some(status) = &seen.status else {
        return json!({ "members": [], "events": [], "problems": problems(seen) });
    };
    let events = || seen.details.events.iter().rev();
    let removal = status.error.as_ref().filter(|error| error.kind.is_removal());
    json!({
        "name": seen.facts.cluster_name(),
        "removal": removal.map(|error| &error.text),
        "problems": problems(seen),
        "durability": seen.details.durability.as_ref().map(|verdict| &verdict.text),
        "failover_estimate": status.failover_estimate().map(|estimate| {
            let limit = status.replay.write_rate(&status.config.settings).map(u64::from);
            biha_health::text::failover_estimate(estimate.after_crash, estimate.after_timeout, limit)
        }),
        "archive": archive(seen),
        "verification": status.last_comparison.as_ref().map(|last| {
            json!({ "result": RelationVerdict::of(last).name(), "at": last.finished_at * 1_000_000 })
        }),
        "schedule": status.config.settings.schedule.jobs().iter().map(job).collect::<Vec<_>>(),
        "node": status.node,
        "term": status.term,
        "leader": status.leader,
        "service_mode": status.config.settings.service_mode,
        "members": status.members.iter().map(|other| member(seen, status, other)).collect::<Vec<_>>(),
        "events": events().map(event).collect::<Vec<_>>(),
        "change": events().find(|record| record.event.begins_leadership()).map(event),
    })
}

/// The list of problems.
pub fn problems(seen: &Snapshot) -> Value {
    seen.details.problems.iter().map(Problem::json).collect()
}

fn member(seen: &Snapshot, status: &Status, member: &MemberStatus) -> Value {
    let place = status.config.members.get(&member.id);
    json!({
        "id": member.id,
        "state": seen.state_of(member).name(),
        "has_data": !seen.is_referee(member.id),
        "host": place.map(|place| &place.host),
        "port": place.map(|place| place.port),
        "site": place.map(|place| &place.site),
        "timeline": member.position.map(|position| position.timeline),
        "lag": seen.lag_of(member),
        "replay_lag": replay_lag(seen, status, member),
        "silence_ms": seen.silence(member),
    })
}

/// Bytes of the leader's WAL that a member has not replayed. A node that sends it no WAL knows only what that member reports.
fn replay_lag(seen: &Snapshot, status: &Status, member: &MemberStatus) -> Option<u64> {
    match seen.replayed_by(member.id) {
        Some(replayed) => Some(seen.leader_end()?.0.saturating_sub(replayed.0)),
        None => Some(seen.lag_of(member)? + status.replay.0.get(&member.id)?.backlog),
    }
}

/// Only the leader knows the backlog.
fn archive(seen: &Snapshot) -> Value {
    let own = seen.details.archive;
    json!({
        "is_on": seen.facts.archives,
        "behind": own.map(|own| own.behind),
        "last_success": own.and_then(|own| own.last_success),
    })
}

fn job(job: &Job) -> Value {
    json!({ "task": job.task.to_string(), "at": job.at, "has_begun": job.progress.is_some() })
}

fn event(record: &EventRecord) -> Value {
    let event = &record.event;
    let steps = event.steps.iter().map(|step| json!({ "name": step.name, "ms": step.ms }));
    json!({
        "at": record.at,
        "node": record.node,
        "term": event.term,
        "event": event.kind.name(),
        "follows_start": event.follows_start(),
        "cause": event.cause,
        "steps": steps.collect::<Vec<_>>(),
    })
}
