//! Builds a report from the status endpoints of a node that has no `/routing`, as in biha 0.3.0.

use std::io;

use biha_core::{NodeId, Term};
use biha_io::routing::{Member, MemberState, Role, RoutingReport};
use serde_json::Value;

use super::http::{Client, next_line};
use crate::http::not_a_node;

/// Asks the node once.
pub async fn poll(client: &mut Client, max_lag: u64) -> io::Result<RoutingReport> {
    let (_, cluster) = get(client, "/cluster").await?;
    let (status, node) = get(client, &format!("/replica?replication_state=streaming&lag={max_lag}")).await?;
    report(&cluster, &node, status == 200, client.port()).ok_or_else(not_a_node)
}

async fn get(client: &mut Client, path: &str) -> io::Result<(u16, Value)> {
    let (status, mut body) = client.get(path).await?;
    let text = next_line(&mut body).await?.unwrap_or_default();
    Ok((status, serde_json::from_str(&text).map_err(|_| not_a_node())?))
}

fn report(cluster: &Value, node: &Value, is_ready: bool, http_port: u16) -> Option<RoutingReport> {
    let own = &node["biha"];
    let role = match node["role"].as_str()? {
        "primary" => Role::Primary,
        "fenced" => Role::Fenced,
        _ => Role::Standby,
    };
    Some(RoutingReport {
        cluster: cluster["scope"].as_str()?.to_owned(),
        node: NodeId(number(&own["node"])?),
        term: Term(number(&own["term"])?),
        leader: number(&own["leader"]).map(NodeId),
        role,
        serves_reads: is_ready || role == Role::Primary,
        // The node has compared its lag with the limit, and does not tell the amount.
        lag: is_ready.then_some(0),
        http_port: Some(http_port),
        version: None,
        members: cluster["members"].as_array()?.iter().map(member).collect::<Option<_>>()?,
    })
}

fn member(member: &Value) -> Option<Member> {
    let own = &member["biha"];
    Some(Member {
        id: NodeId(number(&own["node"])?),
        host: member["host"].as_str()?.to_owned(),
        port: number(&member["port"])?,
        referee: member["role"] == "referee",
        state: MemberState::of(
            own["state"].as_str()?,
            own["online"].as_bool()?,
            !own["last_heard_ms"].is_null(),
        ),
        receive_lag: member["lag"].as_u64(),
    })
}

fn number<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    value.as_u64()?.try_into().ok()
}
