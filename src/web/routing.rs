//! `/routing`: the stream of reports from which `bihactl proxy` learns where to send clients.
//!
//! One task makes each report for all subscribers, and runs only while there are any.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use biha_core::Use;
use biha_io::routing::{Member, MemberState, PERIOD_MS, Role, RoutingReport};
use hyper::body::Bytes;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::connection::{Content, Peer};
use super::health::{self, Check, Conditions};
use super::shared::Shared;
use super::snapshot::Snapshot;
use crate::board::{self, MemberStatus};

/// A reader of reports. A slow one skips to the newest.
pub struct Subscription(watch::Receiver<Option<Bytes>>);

impl Subscription {
    pub fn new(shared: &Arc<Shared>) -> Self {
        let mut reports = shared.routing().newest.subscribe();
        reports.mark_changed();
        if !shared.routing().is_published.swap(true, Relaxed) {
            spawn_local(publish(Arc::clone(shared)));
        }
        Subscription(reports)
    }

    /// Returns the current report at the first call, and afterwards waits for the next one.
    pub async fn next(&mut self) -> Option<Bytes> {
        self.0.changed().await.ok()?;
        self.0.wait_for(Option::is_some).await.ok()?.clone()
    }
}

/// The body of the response.
pub fn answer(shared: &Arc<Shared>, peer: &Peer) -> Content {
    if let Ok(permit) = Arc::clone(&shared.routing().permits).try_acquire_owned() {
        // A connection that asks again keeps its first permit.
        let _ = peer.subscription.set(permit);
    }
    let continues = peer.subscription.get().is_some();
    let (sender, receiver) = mpsc::channel(1);
    let mut subscription = Subscription::new(shared);
    spawn_local(async move {
        while let Some(event) = subscription.next().await {
            if sender.send(event).await.is_err() || !continues {
                return;
            }
        }
    });
    Content::Live(receiver)
}

async fn publish(shared: Arc<Shared>) {
    let (feed, mut changes) = (shared.routing(), shared.changes());
    while feed.newest.receiver_count() > 0 {
        let seen = shared.fresh().await;
        let report = report(&seen, board::gate().is_open());
        feed.newest.send_replace(Some(format!("event: routing\ndata: {}\n\n", json!(report)).into()));
        // The periodic report carries the lag, and shows that this node is alive.
        let _ = timeout(Duration::from_millis(PERIOD_MS), changes.changed()).await;
    }
    feed.newest.send_replace(None);
    feed.is_published.store(false, Relaxed);
}

/// `None` until the controller has published its status.
fn report(seen: &Snapshot, is_open: bool) -> Option<RoutingReport> {
    let status = seen.status.as_ref()?;
    let passes = |check| health::judge(check, &Conditions::default(), seen, is_open).is_ok();
    let role = match seen.server.in_recovery {
        _ if passes(Check::Primary) => Role::Primary,
        true => Role::Standby,
        false => Role::Fenced,
    };
    let serves_reads = match role {
        Role::Primary => true,
        // A leader that hands over is about to end its sessions.
        Role::Fenced => passes(Check::ReadOnly) && !status.handover_has_begun,
        Role::Standby => passes(Check::Replica) && seen.server.streaming,
    };
    let member = |member: &MemberStatus| {
        let configured = status.config.members.get(&member.id)?;
        let state = match MemberState::of(
            member.state.name(),
            seen.is_online(member),
            member.since_heard.is_some(),
        ) {
            // A proxy that cannot ask the member itself sends readers to every member that is reported as following.
            MemberState::Following if !status.standing(member.id).allows(Use::ServeReaders) => {
                MemberState::Online
            }
            state => state,
        };
        Some(Member {
            id: member.id,
            host: configured.host.clone(),
            port: configured.port,
            referee: seen.is_referee(member.id),
            state,
            receive_lag: seen.lag_of(member),
        })
    };
    Some(RoutingReport {
        cluster: seen.facts.cluster?.to_string(),
        node: status.node,
        term: status.term,
        leader: status.leader,
        role,
        serves_reads,
        lag: seen.replay_lag(),
        http_port: seen.facts.http_port,
        version: status.config.version.into(),
        members: status.members.iter().filter_map(member).collect(),
    })
}
