//! The proxy's own HTTP server: health checks and metrics.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::listen::next_client;
use super::metrics::Metrics;
use super::routes::Routes;

/// Largest number of connections. A further one replaces the oldest, so that idle clients cannot block health checks.
const MAX_CONNECTIONS: usize = 32;
/// How long a request and its response may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest size of a request's head, in bytes.
const MAX_HEAD: usize = 8192;

/// Answers requests until the process ends.
pub async fn serve(listener: TcpListener, routes: watch::Receiver<Routes>, metrics: Arc<Metrics>) {
    let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let client = next_client(&listener).await;
        open.retain(|connection| !connection.is_finished());
        if open.len() >= MAX_CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        let (routes, metrics) = (routes.clone(), Arc::clone(&metrics));
        let service = service_fn(move |request| {
            ready(Ok::<_, Infallible>(answer(
                request.method(),
                request.uri().path(),
                &routes.borrow(),
                &metrics,
            )))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .max_buf_size(MAX_HEAD)
            .serve_connection(TokioIo::new(client), service);
        open.push_back(tokio::spawn(async { drop(timeout(REQUEST_TIMEOUT, connection).await) }));
    }
}

fn answer(method: &Method, path: &str, routes: &Routes, metrics: &Metrics) -> Response<String> {
    let (status, text) = match path.trim_matches('/') {
        _ if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method) => {
            (StatusCode::METHOD_NOT_ALLOWED, "only GET, HEAD and OPTIONS are allowed\n".to_owned())
        }
        "health" => match routes.leader.filter(|leader| leader.is_current) {
            Some(leader) => {
                (StatusCode::OK, format!("node {} leads in term {}\n", leader.node.0, leader.term.0))
            }
            None => (StatusCode::SERVICE_UNAVAILABLE, "no node that knows a leader is heard\n".to_owned()),
        },
        "liveness" => (StatusCode::OK, "the proxy is running\n".to_owned()),
        "metrics" => (StatusCode::OK, metrics.text(routes)),
        _ => (StatusCode::NOT_FOUND, "the paths are /health, /liveness and /metrics\n".to_owned()),
    };
    let mut response = Response::new(text);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    headers.insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
    response
}
