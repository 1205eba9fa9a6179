//! Answers requests by their path.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use hyper::body::Incoming;
use hyper::header::{ALLOW, CACHE_CONTROL, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::connection::{Answerer, Content, Peer};
use super::health::{self, Check, Conditions};
use super::metrics::{self, Now};
use super::response::{JSON, answer};
use super::route::{self, Subject};
use super::shared::Shared;
use super::snapshot::Snapshot;
use super::{admin, events, page, patroni, patroni_metrics, routing};
use crate::board;
use crate::pg::clock;

const READING: [Method; 3] = [Method::GET, Method::HEAD, Method::OPTIONS];

impl Answerer for Arc<Shared> {
    async fn answer(&self, request: Request<Incoming>, peer: &Peer) -> Response<Content> {
        if !READING.contains(request.method()) && self.fresh().await.facts.allows_admin {
            return admin::answer(self, request, peer).await;
        }
        to(self, &request, peer).await
    }
}

async fn to(shared: &Arc<Shared>, request: &Request<Incoming>, peer: &Peer) -> Response<Content> {
    let (method, uri) = (request.method(), request.uri());
    if !READING.contains(method) {
        let mut refusal = answer(
            StatusCode::METHOD_NOT_ALLOWED,
            JSON,
            error("biha changes nothing over HTTP while biha.http_admin is off; use SQL or bihactl"),
        );
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
        return refusal;
    }
    let mut response = match route::find(uri.path()) {
        Some(Subject::Check(check)) => checked(shared, check, uri.query().unwrap_or_default()).await,
        Some(Subject::Node) => {
            let seen = shared.fresh_details().await;
            let mut shown = node(&seen, board::gate().is_open());
            patroni::note_replication(&mut shown, &seen);
            answer(StatusCode::OK, JSON, shown.to_string())
        }
        Some(Subject::Cluster) => {
            let seen = shared.fresh_details().await;
            answer(StatusCode::OK, JSON, patroni::cluster(&seen, board::gate().is_open()).to_string())
        }
        Some(Subject::Problems) => {
            answer(StatusCode::OK, JSON, page::problems(&*shared.fresh_details().await).to_string())
        }
        Some(Subject::History) => history(shared).await,
        Some(Subject::Config) => match patroni::config(&*shared.fresh().await) {
            Some(config) => answer(StatusCode::OK, JSON, config.to_string()),
            None => answer(StatusCode::SERVICE_UNAVAILABLE, JSON, error("biha's controller is not running")),
        },
        Some(Subject::Metrics) => {
            let seen = shared.fresh_details().await;
            let now = now();
            let patroni = patroni_metrics::text(&seen, &patroni::node(&seen, now.is_open));
            answer(StatusCode::OK, metrics::TYPE, metrics::text(&seen, now) + &patroni)
        }
        Some(Subject::Events) => live(events::stream(shared)),
        Some(Subject::Routing) => live(routing::answer(shared, peer)),
        Some(Subject::File(file)) => page::file(file),
        Some(Subject::PageData) => page::current_data(&*shared.fresh_details().await),
        None => answer(StatusCode::NOT_FOUND, JSON, error("not found; see docs/reference/http.md")),
    };
    if *method != Method::GET {
        *response.body_mut() = Content::Whole(None);
    }
    response
}

/// A streamed answer. Proxies must pass each piece on at once: nginx does with the first field, and others neither compress nor
/// collect what may not be transformed.
fn live(stream: Content) -> Response<Content> {
    let mut response = answer(StatusCode::OK, events::TYPE, String::new());
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"));
    *response.body_mut() = stream;
    response
}

async fn history(shared: &Shared) -> Response<Content> {
    let seen = shared.fresh_details().await;
    let theirs = Arc::clone(&seen);
    // The disk may hang, and this thread must keep answering.
    match spawn_blocking(move || patroni::timelines(&theirs)).await {
        Ok(Ok(timelines)) => answer(StatusCode::OK, JSON, patroni::history(&seen, &timelines).to_string()),
        Ok(Err(why)) => answer(StatusCode::SERVICE_UNAVAILABLE, JSON, error(&why.to_string())),
        Err(why) => answer(StatusCode::SERVICE_UNAVAILABLE, JSON, error(&why.to_string())),
    }
}

/// The present values of atomics in shared memory.
fn now() -> Now {
    let time = clock::boottime();
    let written_at = board::disks().last_write_at.load(SeqCst);
    Now {
        is_open: board::gate().is_open(),
        lease: board::gate().lease_remaining(),
        disk_silence: (written_at != 0).then(|| time.saturating_sub(written_at)),
        disk_used_permille: board::disks().used_permille.load(SeqCst),
        replaced_bytes: board::disks().replaced_bytes.load(SeqCst),

        disk_fails: board::disks().error.load(SeqCst) != 0,
    }
}

async fn checked(shared: &Shared, check: Check, query: &str) -> Response<Content> {
    let conditions = match Conditions::parse(query) {
        Ok(conditions) => conditions,
        Err(why) => return answer(StatusCode::BAD_REQUEST, JSON, error(&why.to_string())),
    };
    let seen = shared.fresh().await;
    // This comes last, because the gate may have been shut since the snapshot was taken.
    let is_open = board::gate().is_open();
    let mut node = node(&seen, is_open);
    let status = match health::judge(check, &conditions, &seen, is_open) {
        Ok(()) => StatusCode::OK,
        Err(why) => {
            node["reason"] = json!(why.message);
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    answer(status, JSON, node.to_string())
}

/// This node. One that may confirm writes also says for how long.
fn node(seen: &Snapshot, is_open: bool) -> Value {
    let mut node = patroni::node(seen, is_open);
    if is_open {
        node["biha"]["lease_remaining_ms"] = json!(board::gate().lease_remaining());
    }
    node
}

fn error(text: &str) -> String {
    json!({ "error": text }).to_string()
}
