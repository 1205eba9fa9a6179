//! The test that a node must pass after a change: it admits the members, answers HTTP, and streams. Each part takes the path that the
//! other nodes and the clients take.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use biha_core::{Diagnostic, Mode};
use biha_io::{ListenAddress, unverified_tls};
use rustls::{ClientConnection, StreamOwned};

use crate::board;
use crate::files::referee;
use crate::members::call::{Member, Waiter};
use crate::members::logins;
use crate::members::psql::PsqlError;
use crate::pg::processes::wait;
use crate::pg::recovery;
use crate::pg::wal::{walreceiver, walsender};
use crate::settings::guc;

/// The timeout of a login and of an HTTP request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// For how long a stream must last without an interruption.
const STREAM_PERIOD: Duration = Duration::from_millis(400);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub const STREAMING: &str = "streaming";

/// Why each failed part has failed, by the name of the part.
pub type Failures = BTreeMap<String, String>;

/// Runs the test once, without waiting to see whether the stream lasts.
pub fn failures() -> Failures {
    run(&BTreeSet::new(), Duration::ZERO)
}

/// Repeats the test until all parts but the excused parts pass, for at most `timeout`. Otherwise returns the reason.
pub fn require(excused: &BTreeSet<String>, timeout: Duration) -> Result<(), Diagnostic> {
    let began = Instant::now();
    while let Some((_, reason)) = run(excused, STREAM_PERIOD).pop_first() {
        if began.elapsed() >= timeout || wait::until(RETRY_INTERVAL, is_interrupted) {
            return Err(reason.into());
        }
    }
    Ok(())
}

fn run(excused: &BTreeSet<String>, period: Duration) -> Failures {
    let parts: [(&str, &dyn Fn() -> Option<String>); 3] = [
        ("logins", &|| log_in().err().map(|error| format!("the members cannot log in: {error}"))),
        (STREAMING, &|| {
            (!referee::is_referee() && !streams(period))
                .then(|| "WAL is not streamed without interruptions".to_owned())
        }),
        ("http", &|| request_page().err().map(|error| format!("HTTP requests are not answered: {error}"))),
    ];
    parts
        .into_iter()
        .filter(|(name, _)| !excused.contains(*name))
        .filter_map(|(name, test)| Some((name.to_owned(), test()?)))
        .collect()
}

fn is_interrupted() -> bool {
    pgrx::check_for_interrupts();
    wait::stop_requested()
}

fn log_in() -> Result<(), PsqlError> {
    let mode = if referee::is_referee() { Mode::Referee } else { Mode::Regular };
    logins::test(
        Member::with_id(guc::node_id(), logins::NAME),
        mode,
        TIMEOUT,
        Waiter::Worker(&mut is_interrupted),
    )
}

/// On the leader one lasting stream suffices, because a follower may stop at any time.
fn streams(period: Duration) -> bool {
    if recovery::in_progress() {
        return !wait::until(period, || !walreceiver::is_streaming() || is_interrupted());
    }
    let senders = || {
        walsender::progress()
            .into_iter()
            .filter(|sender| sender.flushed > 0)
            .map(|sender| sender.pid)
            .collect::<BTreeSet<_>>()
    };
    let first = senders();
    !wait::until(period, || first.is_disjoint(&senders()) || is_interrupted())
}

fn request_page() -> io::Result<()> {
    let Some(address) = guc::http_listen() else { return Ok(()) };
    // Another program may answer at the address.
    if let Some(problem) =
        board::health::reported().into_iter().find(|problem| problem.is(biha_health::Code::HttpFailing))
    {
        return Err(io::Error::other(problem.detail));
    }
    let address: ListenAddress = address.parse().map_err(io::Error::other)?;
    let mut addresses =
        address.candidates().into_iter().flat_map(|candidate| candidate.to_socket_addrs()).flatten();
    let socket = addresses
        .find_map(|address| TcpStream::connect_timeout(&address, TIMEOUT).ok())
        .ok_or(io::ErrorKind::ConnectionRefused)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    if !guc::HTTP_SSL.get() {
        return exchange(socket);
    }
    let name = socket.peer_addr()?.ip().into();
    let tls = unverified_tls::client_config()
        .and_then(|config| ClientConnection::new(config, name))
        .map_err(io::Error::other)?;
    exchange(StreamOwned::new(tls, socket))
}

fn exchange(mut stream: impl Read + Write) -> io::Result<()> {
    const SUCCESS: &[u8] = b"HTTP/1.0 200";
    stream.write_all(b"HEAD /patroni HTTP/1.0\r\n\r\n")?;
    let mut status = [0; SUCCESS.len()];
    stream.read_exact(&mut status)?;
    if status == SUCCESS { Ok(()) } else { Err(io::Error::other("the response is not that of biha")) }
}
