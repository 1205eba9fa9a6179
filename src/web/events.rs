//! `/events`: server-sent events, for programs that want to know at once.
//!
//! The event `role` is sent at first and at each change of this node's role, `cluster` at each change in the cluster and once a
//! second.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, Sender};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::connection::Content;
use super::page;
use super::shared::Shared;
use super::snapshot::Snapshot;
use crate::board;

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
        text += &format!("event: cluster\ndata: {}\n\n", page::data(&seen));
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
