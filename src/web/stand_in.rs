//! Answers health checks of a node that is being rewound or copied: status 503 and the reason, which the status page shows too.
//!
//! Meanwhile there is no server, but only a postmaster that waits for pg_rewind or pg_basebackup. A child process of it answers.
//! That process ends before the server starts again, which needs the port.
//!
//! Only whether the node is alive is answered with 200: Kubernetes kills a node that says no, and the copy would start over, again and
//! again. That also holds while the node waits for a leader that it can copy, or for disk space, because a new start helps with
//! neither. It ends when the postmaster does nothing any more.

use std::cell::RefCell;
use std::os::unix::process::parent_id;
use std::rc::Rc;
use std::time::{Duration, Instant};

use biha_io::https::Files;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::connection::{Answerer, Content, Peer};
use super::health::Check;
use super::response::{JSON, answer};
use super::route::{self, Subject};
use super::tls::ReloadingAcceptor;
use super::{address, page, server};
use crate::pg::processes::fork::Fork;
use crate::pg::processes::signal;
use crate::settings::guc;

/// Pause between two attempts to listen.
const RETRY: Duration = Duration::from_secs(1);
/// Pause before the certificate is read again.
const REREAD: Duration = Duration::from_secs(10);
/// A postmaster that has done nothing for so long hangs. It monitors its programs all the time, and ends one that has done nothing for
/// as long.
const HUNG: Duration = Duration::from_secs(600);

/// Answers until it is dropped.
pub struct StandIn {
    _child: Option<Fork>,
}

impl StandIn {
    /// Answers while this node is rewound.
    pub fn while_rewinding() -> Self {
        Self::begin("this node is being rewound: its WAL has diverged from the leader's")
    }

    /// Answers while this node copies the leader.
    pub fn while_copying() -> Self {
        Self::begin("this node is being re-cloned")
    }

    /// Starts the child process if `biha.http_listen` is set. Only for a postmaster without a server.
    fn begin(reason: &'static str) -> Self {
        let files = guc::HTTP_SSL.get().then(super::files);
        // If the process cannot be started, health checks get no answer, and the repair continues.
        let child = guc::http_listen().and_then(|value| Fork::start(|| serve(&value, files, reason)).ok());
        StandIn { _child: child }
    }
}

/// Answers until the process is killed. With `biha.http_ssl` it has the certificate's files.
fn serve(value: &str, files: Option<Files>, reason: &'static str) {
    // Otherwise a client that is gone would end this process.
    signal::ignore(libc::SIGPIPE);
    let postmaster = Postmaster::new(parent_id());
    server::block_on(async {
        let greeter = files.map(|files| {
            let files = watch::Sender::new(files);
            let (greeter, changes) = (Rc::<ReloadingAcceptor>::default(), files.subscribe());
            let keeper = Rc::clone(&greeter);
            spawn_local(async move { keeper.keep(changes, |_| {}).await });
            // Nobody tells this process of a new certificate, and a copy may take a day.
            spawn_local(async move {
                loop {
                    sleep(REREAD).await;
                    files.send_modify(|_| {});
                }
            });
            greeter
        });
        let listener = listen(value).await;
        server::accept(&Rc::new(Repair { reason, postmaster }), &listener, greeter.as_deref()).await;
    });
}

async fn listen(value: &str) -> TcpListener {
    loop {
        if let Ok(Ok(listener)) = address::listen(value).map(server::adopt) {
            return listener;
        }
        sleep(RETRY).await;
    }
}

/// Answers for a node that is repaired.
struct Repair {
    reason: &'static str,
    postmaster: Postmaster,
}

impl Answerer for Repair {
    async fn answer(&self, request: Request<Incoming>, _: &Peer) -> Response<Content> {
        let body = json!({ "state": "stopped", "role": "replica", "reason": self.reason }).to_string();
        let mut response = match route::find(request.uri().path()) {
            Some(Subject::File(file)) => page::file(file),
            Some(Subject::Check(Check::Liveness)) if self.postmaster.is_at_work(HUNG) => {
                answer(StatusCode::OK, JSON, body)
            }
            _ => answer(StatusCode::SERVICE_UNAVAILABLE, JSON, body),
        };
        if request.method() != Method::GET {
            *response.body_mut() = Content::Whole(None);
        }
        response
    }
}

/// The process that repairs the node.
struct Postmaster {
    id: u32,
    /// How often it had begun to wait for something, and when that was noticed.
    waits: RefCell<(Option<u64>, Instant)>,
}

impl Postmaster {
    fn new(id: u32) -> Self {
        Postmaster { id, waits: RefCell::new((None, Instant::now())) }
    }

    /// Has it done anything since the last question, or within this time?
    fn is_at_work(&self, within: Duration) -> bool {
        let status =
            procfs::process::Process::new(self.id.cast_signed()).and_then(|process| process.status());
        let waits = status.ok().and_then(|status| status.voluntary_ctxt_switches);
        let mut last = self.waits.borrow_mut();
        if waits != last.0 {
            *last = (waits, Instant::now());
        }
        last.1.elapsed() < within
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};
    use std::sync::atomic::{AtomicU8, Ordering};
    use std::thread::{self, yield_now};

    use super::*;

    /// Starts a stand-in in this process, and gives its address. Each has an address of its own: two tests could be given the same free
    /// port.
    #[allow(clippy::disallowed_methods, reason = "this process is no server")]
    fn begin(files: Option<Files>) -> String {
        static HOSTS: AtomicU8 = AtomicU8::new(1);
        let host = format!("127.0.77.{}", HOSTS.fetch_add(1, Ordering::Relaxed));
        let free = TcpListener::bind((host, 0)).unwrap().local_addr().unwrap().to_string();
        let address = free.clone();
        thread::spawn(move || serve(&address, files, "the reason"));
        free
    }

    /// The answer; empty if there is none.
    fn ask(address: &str, request: &str) -> String {
        let mut answer = String::new();
        let Ok(mut stream) = TcpStream::connect(address) else { return answer };
        let _ = write!(stream, "{request} HTTP/1.0\r\n\r\n");
        // Where nothing is answered, the connection may be reset.
        let _ = stream.read_to_string(&mut answer);
        answer
    }

    #[test]
    fn a_node_that_is_repaired_is_alive_and_nothing_else() {
        let address = begin(None);
        // A connection alone does not show that it listens: a program that another test starts may still have the socket with which the
        // free port was found.
        while ask(&address, "GET /livez").is_empty() {
            yield_now();
        }
        for path in ["/livez", "/liveness/"] {
            let answer = ask(&address, &format!("GET {path}"));
            assert!(answer.starts_with("HTTP/1.0 200 "), "{path}: {answer}");
        }
        for path in ["/", "/replica", "/readyz", "/health", "/cluster", "/events", "/ui/data"] {
            let answer = ask(&address, &format!("GET {path}"));
            assert!(answer.starts_with("HTTP/1.0 503 ") && answer.contains("the reason"), "{path}: {answer}");
        }
        let page = ask(&address, "GET /ui");
        assert!(page.starts_with("HTTP/1.0 200 ") && page.contains("<!doctype html>"), "{page}");
        let answer = ask(&address, "HEAD /replica");
        assert!(answer.starts_with("HTTP/1.0 503 ") && answer.ends_with("\r\n\r\n"), "{answer}");
    }

    /// The certificate is of version 1, as the commands in PostgreSQL's manual make it.
    #[test]
    fn with_https_nothing_is_answered_in_the_clear() {
        let directory = tempfile::tempdir().unwrap();
        let sh = |script: &str| {
            let output = Command::new("sh").args(["-c", script]).current_dir(&directory).output().unwrap();
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        sh("openssl req -new -nodes -subj /CN=db1 -keyout server.key -out server.csr &&
            openssl x509 -req -in server.csr -days 9 -signkey server.key -out server.crt");
        let path = |name| directory.path().join(name);
        let address = begin(Some(Files { certificate: path("server.crt"), key: path("server.key") }));
        let script =
            format!("printf 'GET /livez HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -connect {address}");
        let end = Instant::now() + Duration::from_secs(60);
        // Before the certificate is read, nothing is answered.
        while !sh(&script).starts_with("HTTP/1.0 200 ") {
            assert!(Instant::now() < end, "no answer over TLS");
        }
        let answer = ask(&address, "GET /livez");
        assert!(!answer.contains("HTTP"), "in the clear: {answer}");
    }

    #[test]
    fn a_postmaster_that_does_nothing_is_noticed() {
        // It waits for its input after each line.
        let mut busy = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let postmaster = Postmaster::new(busy.id());
        let mut input = busy.stdin.take().unwrap();
        let end = Instant::now() + Duration::from_secs(60);
        // The program comes to rest after a while.
        while postmaster.is_at_work(Duration::from_millis(20)) {
            assert!(Instant::now() < end, "an idle program is taken for a busy one");
            yield_now();
        }
        input.write_all(b"line\n").unwrap();
        while !postmaster.is_at_work(Duration::from_millis(20)) {
            assert!(Instant::now() < end, "a busy program is taken for an idle one");
            yield_now();
        }
        drop(input);
        busy.wait().unwrap();
    }
}
