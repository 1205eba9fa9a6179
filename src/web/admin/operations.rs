//! Patroni's requests for switchovers, restarts, reloads and re-clones, as calls of biha's functions.

use biha_core::{NodeId, Operation};
use hyper::StatusCode;
use serde_json::Value;
use tokio_postgres::Client;

use super::Fields;
use super::reply::{Reply, ReplyResult, is_disconnection};
use crate::board::Status;
use crate::web::snapshot::Snapshot;

/// Errors of a scheduled operation: an invalid or past time, and another operation that is scheduled already.
const SCHEDULING_ERRORS: [(&str, StatusCode); 2] =
    [("22", StatusCode::UNPROCESSABLE_ENTITY), ("55000", StatusCode::CONFLICT)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    Switchover,
    /// Differs only in its arguments: biha never promotes a node without a quorum.
    Failover,
}

/// `POST /switchover` and `POST /failover`.
pub async fn hand_over(client: &Client, seen: &Snapshot, fields: &Fields, kind: Handover) -> ReplyResult {
    let leader = text(fields, "leader")?;
    let candidate = text(fields, "candidate")?.or(text(fields, "member")?);
    let time = time(fields, "scheduled_at")?;
    let mistake = match kind {
        Handover::Switchover if leader.is_none() => Some("a switchover requires \"leader\""),
        Handover::Failover if candidate.is_none() => Some("a failover requires \"candidate\""),
        Handover::Failover if time.is_some() => Some("a failover cannot be scheduled"),
        _ => (leader == candidate).then_some("\"leader\" and \"candidate\" are the same"),
    };
    if let Some(mistake) = mistake {
        return Err(Reply::invalid(mistake));
    }
    let status = status(seen)?;
    if leader.is_some() && leader != status.leader.map(NodeId::server_name).as_deref() {
        return Err(precondition_failed("leader name does not match"));
    }
    let member = |name| {
        let found = status.config.members.keys().copied().find(|id| id.server_name() == name);
        found.ok_or_else(|| precondition_failed("the candidate is not a member of the cluster"))
    };
    let candidate = candidate.map(member).transpose()?;
    if candidate.is_some() && candidate == status.leader {
        return Err(precondition_failed("the candidate is the leader already"));
    }
    if let Some(time) = time {
        let sql = match status.leader {
            Some(leader) => {
                format!("SELECT biha.schedule_switchover_from({leader}, $1::text::timestamptz, $2)")
            }
            None => "SELECT biha.schedule_switchover($1::text::timestamptz, $2)".to_owned(),
        };
        let scheduled = client.execute(&sql, &[&time, &candidate.map(sql_id)]).await;
        scheduled.map_err(|error| Reply::of_error(&error, &SCHEDULING_ERRORS))?;
        return Ok(Reply::text(StatusCode::ACCEPTED, "Switchover scheduled"));
    }
    let name = set_leader(client, status, candidate).await?.server_name();
    let message = match leader {
        // The new leader is elected only after this server, and with it this worker, has stopped.
        _ if status.leader == Some(status.node) => format!("Switching over to \"{name}\""),
        Some(_) => format!("Successfully switched over to \"{name}\""),
        None => format!("Successfully failed over to \"{name}\""),
    };
    Ok(Reply::text(StatusCode::OK, message))
}

/// Makes `candidate` the leader, or else the node that would win a failover. Returns that node.
async fn set_leader(client: &Client, status: &Status, candidate: Option<NodeId>) -> Result<NodeId, Reply> {
    let target = match candidate {
        Some(candidate) => candidate,
        None if status.config.settings.service_mode => {
            return Err(Reply::invalid(
                "in service mode, only a switchover to a named candidate changes the leader",
            ));
        }
        None => {
            let best =
                client.query_opt("SELECT id FROM biha.explain_failover() WHERE place = 1", &[]).await?;
            let best = best.ok_or_else(|| precondition_failed("no other node can become the leader"))?;
            NodeId(best.try_get::<_, i32>(0)?.unsigned_abs())
        }
    };
    let done = client.execute("SELECT biha.set_leader($1::int)", &[&sql_id(target)]).await;
    done.map_err(|error| Reply::of_error(&error, &[("22023", StatusCode::PRECONDITION_FAILED)]))?;
    Ok(target)
}

/// `POST /restart`.
pub async fn restart(client: &Client, seen: &Snapshot, fields: &Fields) -> ReplyResult {
    // Patroni's `timeout` limits how long a primary keeps its lock during the restart. A leader hands over first here.
    const KEYS: [&str; 5] = ["restart_pending", "role", "postgres_version", "schedule", "timeout"];
    if let Some(key) = fields.keys().find(|key| !KEYS.contains(&key.as_str())) {
        return Err(Reply::invalid(format!("unknown key \"{key}\"; the keys are {}", KEYS.join(", "))));
    }
    let if_pending =
        fields.get("restart_pending").map_or(Ok(false), |value| boolean("restart_pending", value))?;
    let must_lead = match text(fields, "role")? {
        None => None,
        Some("primary" | "master") => Some(true),
        Some("replica") => Some(false),
        Some(_) => return Err(Reply::invalid("\"role\" must be primary or replica")),
    };
    let version =
        |text| version_number(text).ok_or_else(|| Reply::invalid("\"postgres_version\" must be like 17.2"));
    let older_than = text(fields, "postgres_version")?.map(version).transpose()?;
    let status = status(seen)?;

    if let Some(time) = time(fields, "schedule")? {
        if must_lead.is_some() || older_than.is_some() {
            return Err(Reply::invalid(
                "a scheduled restart cannot depend on \"role\" or \"postgres_version\"",
            ));
        }
        let sql = "SELECT biha.schedule_restart($1::text::timestamptz, $2, $3)";
        let scheduled = client.execute(sql, &[&time, &if_pending, &sql_id(status.node)]).await;
        scheduled.map_err(|error| Reply::of_error(&error, &SCHEDULING_ERRORS))?;
        return Ok(Reply::text(StatusCode::ACCEPTED, "Restart scheduled"));
    }
    let leads = status.leader == Some(status.node);
    if must_lead.is_some_and(|must_lead| must_lead != leads)
        || older_than.is_some_and(|version| seen.facts.version >= version)
        || if_pending && seen.facts.pending.is_empty()
    {
        return Err(Reply::unavailable("restart conditions are not satisfied"));
    }
    if leads {
        let name = set_leader(client, status, None).await?.server_name();
        return Ok(Reply::text(StatusCode::OK, format!("restart initiated by a switchover to \"{name}\"")));
    }
    // The commit starts the restart, which may end the session before its reply. So a refusal must be known earlier.
    client.batch_execute("BEGIN; SELECT biha.restart()").await?;
    match client.batch_execute("COMMIT").await {
        Err(error) if !is_disconnection(&error) => Err(error.into()),
        _ => Ok(Reply::text(StatusCode::OK, "restart initiated")),
    }
}

/// `POST /reload`.
pub async fn reload(client: &Client) -> ReplyResult {
    client.batch_execute("SELECT biha.reload()").await?;
    Ok(Reply::text(StatusCode::ACCEPTED, "reload scheduled"))
}

/// `POST /reinitialize`.
pub async fn reinitialize(client: &Client) -> ReplyResult {
    client.batch_execute("SELECT biha.reclone_follower()").await?;
    Ok(Reply::text(StatusCode::OK, "reinitialize started"))
}

/// `DELETE /restart`. As in Patroni, it leaves the restart of another node alone.
pub async fn cancel_restart(client: &Client, seen: &Snapshot) -> ReplyResult {
    let status = status(seen)?;
    let node = status.config.settings.schedule.job(Operation::Restart).and_then(|job| job.task.node());
    if node.is_some_and(|node| node != status.node) {
        return Err(Reply::text(StatusCode::NOT_FOUND, "no restart of this node is scheduled"));
    }
    cancel(client, "restart").await
}

/// Cancels a scheduled operation.
pub async fn cancel(client: &Client, operation: &str) -> ReplyResult {
    match client.query_one("SELECT biha.cancel_scheduled($1)", &[&operation]).await?.try_get(0)? {
        true => Ok(Reply::text(StatusCode::OK, format!("scheduled {operation} deleted"))),
        false => Err(Reply::text(StatusCode::NOT_FOUND, format!("no {operation} is scheduled"))),
    }
}

pub fn status(seen: &Snapshot) -> Result<&Status, Reply> {
    seen.status.as_ref().ok_or_else(|| Reply::unavailable("biha's controller is not running"))
}

/// Like Patroni, this also accepts the words of postgresql.conf. Null is false.
pub fn boolean(key: &str, value: &Value) -> Result<bool, Reply> {
    let word = value.as_str().map_or_else(|| value.to_string(), str::to_ascii_lowercase);
    match word.as_str() {
        "true" | "on" | "yes" | "1" => Ok(true),
        "false" | "off" | "no" | "0" | "null" => Ok(false),
        _ => Err(Reply::invalid(format!("\"{key}\" must be true or false"))),
    }
}

/// Null and the empty string count as missing.
fn text<'a>(fields: &'a Fields, key: &str) -> Result<Option<&'a str>, Reply> {
    match fields.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
        Some(_) => Err(Reply::invalid(format!("\"{key}\" must be a string"))),
    }
}

/// A timestamp, which the server parses. Without an offset its meaning would depend on the server's time zone.
fn time<'a>(fields: &'a Fields, key: &str) -> Result<Option<&'a str>, Reply> {
    let Some(time) = text(fields, key)? else { return Ok(None) };
    let why = || {
        format!("\"{key}\" must be an ISO 8601 timestamp with a time zone, such as 2031-05-24T02:00+02:00")
    };
    match time.split_once(':') {
        Some((_, rest)) if rest.contains(['+', '-']) || rest.ends_with('Z') || rest.ends_with("UTC") => {
            Ok(Some(time))
        }
        Some(_) => Err(Reply::invalid(why())),
        None => Err(Reply::text(StatusCode::UNPROCESSABLE_ENTITY, why())),
    }
}

/// A version such as 17.2, as in `server_version_num`.
fn version_number(version: &str) -> Option<u32> {
    let (major, minor) = version.split_once('.')?;
    // Patroni also accepts the three parts of versions before 10.
    let minor = minor.split('.').next()?;
    Some(u32::from(major.parse::<u8>().ok()?) * 10_000 + u32::from(minor.parse::<u8>().ok()?))
}

fn sql_id(id: NodeId) -> i32 {
    id.0.cast_signed()
}

fn precondition_failed(why: &str) -> Reply {
    Reply::text(StatusCode::PRECONDITION_FAILED, why)
}
