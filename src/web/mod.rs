//! Worker 3, "biha web": health checks, metrics and a status page over HTTP, where `biha.http_listen` is set. Under
//! `bihactl run` it also runs without that setting, for [`routing_socket`].
//!
//! It has two threads. The main thread may use PostgreSQL's locks. It copies shared memory when something has changed or a request
//! needs it. The other thread answers requests. It has all signals blocked and never calls PostgreSQL; of shared memory it reads
//! atomics only.
//!
//! **Architecture invariant:** this worker itself only reads. An administrative request gets a further thread, which is an ordinary
//! client of the server and has only the caller's credentials ([`admin`]).

mod address;
mod admin;
mod admin_limits;
mod answer;
mod connection;
mod events;
mod facts;
mod failed_logins;
mod health;
mod metrics;
mod page;
mod patroni;
mod patroni_metrics;
mod response;
mod route;
mod routing;
mod routing_feed;
mod routing_socket;
mod server;
mod shared;
mod snapshot;
mod stand_in;
mod tls;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use biha_core::{Diagnostic, Millis};
use biha_health::{Code, Problem, Severity};
use biha_io::https::Files;
use pgrx::{PgLogLevel, PgSqlErrorCode, log};

use self::facts::Finder;
use self::shared::{News, Shared};
pub use self::stand_in::StandIn;
use crate::board::health::Reporter;
use crate::board::{self, counts};
use crate::files::paths;
use crate::pg::processes::worker;
use crate::pg::report::ToPostgres;
use crate::pg::{process, settings};
use crate::settings::guc;

/// How often the worker shows the controller that it is alive, in ms. It is woken when there is something to do.
const ALIVE_INTERVAL: Millis = 3000;

/// Registers the worker and its shared memory. Called in `_PG_init`, and only on a configured node.
pub fn register() {
    if guc::http_listen().is_none() && routing_socket::name().is_none() {
        return;
    }
    counts::register();
    worker::register("biha web", "biha_web_main");
}

/// The worker's main function. `is_stopping` tells whether a shutdown has begun.
pub fn main(is_stopping: fn() -> bool) {
    worker::handle_signals();
    board::latches().web.store(process::my_latch(), SeqCst);
    match begin(is_stopping) {
        Ok((shared, finder)) => run(&shared, &finder, is_stopping),
        Err(error) => pgrx::warning!("biha cannot serve HTTP: {error}"),
    }
    worker::exit_for_restart();
}

fn begin(is_stopping: fn() -> bool) -> std::io::Result<(Arc<Shared>, Finder)> {
    let shared = Arc::new(Shared::new()?);
    let finder = Finder::new();
    shared.publish_facts(finder.find());
    shared.take_snapshot(is_stopping);
    shared.publish_files(files());
    let theirs = Arc::clone(&shared);
    let address = guc::http_listen();
    let is_tls = guc::HTTP_SSL.get();
    worker::spawn_without_signals(
        "biha http",
        Box::new(move || server::run(&theirs, address.as_deref(), is_tls)),
    )?;
    Ok((shared, finder))
}

/// The certificate and key for HTTPS, by default the server's own. The working directory is the data directory.
fn files() -> Files {
    if let Some(files) = guc::http_ssl_files() {
        return files;
    }
    let path = |name| settings::get(name).unwrap_or_default().into();
    let configured = Files { certificate: path(c"ssl_cert_file"), key: path(c"ssl_key_file") };
    if configured.certificate.as_os_str() != "server.crt" || configured.certificate.exists() {
        return configured;
    }
    // The operator has neither named nor installed a certificate.
    let [certificate, key] = paths::TLS_FILES.map(|file| file.to_string_lossy().into_owned().into());
    Files { certificate, key }
}

/// Copies shared memory whenever the controller has published something new or a request needs it.
fn run(shared: &Shared, finder: &Finder, is_stopping: fn() -> bool) {
    loop {
        board::health::web_silence().store(0, SeqCst);
        let woken = worker::wait(shared.bell(), ALIVE_INTERVAL);
        if woken.postmaster_died {
            return;
        }
        let must_stop = worker::told_to_stop();
        if must_stop {
            shared.admin().await_responses();
        }
        if worker::reload_if_told() {
            shared.publish_facts(finder.find());
            shared.publish_files(files());
        }
        shared.take_snapshot(is_stopping);
        for news in shared.take_news() {
            match news {
                News::Listens(address) => {
                    board::health::report(Reporter::WebWorker, None);
                    log!("biha is serving HTTP on {address}");
                }
                News::CertificateLoaded => board::health::report(Reporter::WebWorker, None),
                News::Request(line) => log!("{line}"),
                News::Complaint(complaint) => {
                    board::health::report(
                        Reporter::WebWorker,
                        Some(Problem::new(
                            Code::HttpFailing,
                            Severity::Error,
                            &complaint.text,
                            &complaint.hint,
                        )),
                    );
                    Diagnostic::new(complaint.text).detail("Health checks and metrics of this node may not be answered. Nothing else is affected.").hint(complaint.hint).report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE);
                }
                News::Ended => {
                    pgrx::warning!("the HTTP thread has exited and is being restarted");
                    return;
                }
            }
        }
        if must_stop {
            return;
        }
    }
}
