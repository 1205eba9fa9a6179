//! Administration with Patroni's requests, if `biha.http_admin` is on.
//!
//! The thread that answers health checks only screens a request and reads its body. The login and the action run in another thread,
//! as an ordinary client of this server, so PostgreSQL alone decides who may do what.

mod config;
mod operations;
mod reply;
mod screening;
mod session;

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::{Body, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Map, Value};
use tokio::runtime;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_postgres::Client;

use self::operations::Handover;
use self::reply::{Reply, ReplyResult};
use self::screening::Credentials;
use super::connection::{Content, Peer};
use super::shared::{News, Shared};

/// Largest request body, in bytes.
const MAX_BODY: usize = 64 * 1024;
/// Timeout of each step before the action: reading the body, waiting for a free session, and the login.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of an action. A switchover begins with a checkpoint, which can take minutes.
const ACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// The members of a request's JSON object.
type Fields = Map<String, Value>;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Switchover,
    Failover,
    Restart,
    Reload,
    Reinitialize,
    PatchConfig,
    CancelSwitchover,
    CancelRestart,
}

const ACTIONS: [(Method, &str, Action); 8] = [
    (Method::POST, "switchover", Action::Switchover),
    (Method::POST, "failover", Action::Failover),
    (Method::POST, "restart", Action::Restart),
    (Method::POST, "reload", Action::Reload),
    (Method::POST, "reinitialize", Action::Reinitialize),
    (Method::PATCH, "config", Action::PatchConfig),
    (Method::DELETE, "switchover", Action::CancelSwitchover),
    (Method::DELETE, "restart", Action::CancelRestart),
];

/// Answers a request whose method is not GET, HEAD or OPTIONS.
pub async fn answer(shared: &Arc<Shared>, request: Request<Incoming>, peer: &Peer) -> Response<Content> {
    let (Ok(reply) | Err(reply)) = handle(shared, request, peer).await;
    reply.into_response()
}

async fn handle(shared: &Arc<Shared>, request: Request<Incoming>, peer: &Peer) -> ReplyResult {
    let (head, body) = request.into_parts();
    // The body is read first, because closing a connection with unread input may discard the response.
    let body = timeout(STEP_TIMEOUT, read_body(body)).await;
    let body =
        body.map_err(|_| Reply::text(StatusCode::REQUEST_TIMEOUT, "the request body is incomplete"))??;
    let path = head.uri.path().trim_matches('/');
    let Some((method, path, action)) =
        ACTIONS.into_iter().find(|known| known.0 == head.method && known.1 == path)
    else {
        return Err(Reply::text(
            StatusCode::NOT_IMPLEMENTED,
            "unsupported request; see docs/reference/http.md",
        ));
    };
    let credentials = screening::admit(&head.headers, peer)?;

    let state = shared.admin();
    // The attempt counts as failed until it has succeeded, so that parallel attempts cannot exceed the limit.
    state.failed_logins.lock().begin(peer.address, Instant::now()).map_err(Reply::too_many_logins)?;
    let Ok(Ok(permit)) = timeout(STEP_TIMEOUT, Arc::clone(&state.sessions).acquire_owned()).await else {
        state.failed_logins.lock().forgive(peer.address);
        return Err(Reply::unavailable("too many administrative requests are in progress"));
    };
    let job = Job {
        shared: Arc::clone(shared),
        action,
        name: format!("{method} /{path}"),
        address: peer.address,
        credentials,
        body,
    };
    // The new thread inherits this one's blocked signals. It completes the action even if the client disconnects.
    let done = spawn_blocking(move || {
        let _permit = permit;
        runtime::Builder::new_current_thread().enable_all().build().map(|runtime| runtime.block_on(job.run()))
    });
    let Ok(Ok((outcome, unanswered))) = done.await else {
        return Err(Reply::text(StatusCode::INTERNAL_SERVER_ERROR, "the request has failed unexpectedly"));
    };
    peer.held_until_closed.set(unanswered);
    outcome
}

async fn read_body(mut body: Incoming) -> Result<Vec<u8>, Reply> {
    let too_large =
        || Reply::text(StatusCode::PAYLOAD_TOO_LARGE, format!("the request body exceeds {MAX_BODY} bytes"));
    if body.size_hint().lower() > MAX_BODY as u64 {
        return Err(too_large());
    }
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame =
            frame.map_err(|error| Reply::invalid(format!("could not read the request body: {error}")))?;
        let Some(data) = frame.data_ref() else { continue };
        if bytes.len() + data.len() > MAX_BODY {
            return Err(too_large());
        }
        bytes.extend_from_slice(data);
    }
    Ok(bytes)
}

/// A request that has passed the screening.
struct Job {
    shared: Arc<Shared>,
    action: Action,
    /// Method and path, for the log.
    name: String,
    address: IpAddr,
    credentials: Credentials,
    body: Vec<u8>,
}

impl Job {
    /// Returns the outcome and, after a successful login, a clone of [`super::admin_limits::AdminLimits::unanswered`].
    async fn run(&self) -> (ReplyResult, Option<Arc<()>>) {
        let state = self.shared.admin();
        let facts = Arc::clone(&self.shared.fresh().await.facts);
        let login = timeout(STEP_TIMEOUT, session::open(&facts, &self.credentials)).await;
        // A login that times out counts as failed, because `auth_delay` delays only wrong passwords.
        if login.as_ref().is_ok_and(|login| !login.as_ref().is_err_and(Reply::is_unauthorized)) {
            state.failed_logins.lock().forgive(self.address);
        }
        let (outcome, unanswered) = match login {
            Err(_) => (Err(Reply::unavailable("the login has timed out")), None),
            Ok(Err(refusal)) => (Err(refusal), None),
            Ok(Ok(session)) => {
                let unanswered = Arc::clone(&state.unanswered);
                self.log("started");
                let outcome = timeout(ACTION_TIMEOUT, self.perform(&session.client)).await;
                let outcome = outcome.unwrap_or_else(|_| Err(Reply::unknown("the request has timed out")));
                session.close().await;
                (outcome, Some(unanswered))
            }
        };
        let (Ok(reply) | Err(reply)) = &outcome;
        self.log(&format!("status {}", reply.status.as_u16()));
        (outcome, unanswered)
    }

    async fn perform(&self, client: &Client) -> ReplyResult {
        // As in Patroni, the content type is ignored: `curl -d` declares a form.
        let fields: Fields = match self.body.trim_ascii() {
            [] => Fields::new(),
            json => serde_json::from_slice(json)
                .map_err(|error| Reply::invalid(format!("the request body is not a JSON object: {error}")))?,
        };
        let seen = self.shared.fresh().await;
        match self.action {
            Action::Switchover => operations::hand_over(client, &seen, &fields, Handover::Switchover).await,
            Action::Failover => operations::hand_over(client, &seen, &fields, Handover::Failover).await,
            Action::Restart => operations::restart(client, &seen, &fields).await,
            Action::Reload => operations::reload(client).await,
            Action::Reinitialize => operations::reinitialize(client).await,
            Action::PatchConfig => config::patch(client, &self.shared, &self.credentials, &fields).await,
            Action::CancelSwitchover => operations::cancel(client, "switchover").await,
            Action::CancelRestart => operations::cancel_restart(client, &seen).await,
        }
    }

    /// The role's name is escaped, because a stranger may have chosen it.
    fn log(&self, event: &str) {
        let Job { name, address, credentials, .. } = self;
        let role = credentials.role.escape_default();
        self.shared
            .tell(News::Request(format!("HTTP request {name} by role \"{role}\" from {address}: {event}")));
    }
}
