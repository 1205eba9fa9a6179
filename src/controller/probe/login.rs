//! Starts a session on this server as a client does: over TCP, with authentication, and with a catalog read.
//!
//! The read is a function call of the protocol and not an SQL statement, so that pg_stat_statements does not see it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

use biha_core::Millis;
use biha_io::unverified_tls;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use rustls::ClientConnection;
use socket2::{Domain, Socket, Type};

use super::idle::Baseline;
use super::{SAMPLE_INTERVAL, Shared, Task};
use crate::files::secrets;
use crate::members::role;
use crate::pg::processes::exec::OwnedChild;
use crate::pg::processes::postmaster;
use crate::pg::processes::scheduler::{self, Sample};
use crate::pg::{clock, probe_session};

/// Bounds of the pause between two attempts, in ms.
const INTERVAL_BOUNDS: (Millis, Millis) = (1000, 10_000);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Version 3.0 of the protocol, and the code of an SSLRequest.
const PROTOCOL_VERSION: u32 = 196_608;
const SSL_REQUEST: u32 = 80_877_103;
/// OID of `current_database()`, which is the same in all versions (pg_proc.dat).
const CURRENT_DATABASE: u32 = 861;
/// The server sends no longer message to the probe.
const MAX_MESSAGE: usize = 1 << 16;

/// The state of the attempts to start a session.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    pub pending: Option<Pending>,
    /// How many attempts the server has answered properly.
    pub successes: u64,
    /// The server has answered the last attempt properly.
    pub has_answered: bool,
    /// Why the last attempt has failed, if that is evidence against the server.
    pub error: Option<String>,
}

/// An attempt that has no result yet.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    pub since: Millis,
    pub is_connected: bool,
    /// The postmaster before the attempt began.
    pub postmaster: Option<Sample>,
}

/// Why an attempt has ended early.
#[derive(Debug, PartialEq, Eq)]
enum Abort {
    /// The server works, and applies a rule or a limit to this client.
    Refused,
    /// pg_hba.conf rejects this kind of connection, or TLS is not available. The next attempt uses the other kind.
    WrongTransport,
    /// The server offers TLS, and the handshake has failed.
    Handshake(String),
    /// No connection could be made. That says nothing about the server, because a firewall may block only the probe.
    Blocked,
    /// The server admits no sessions. That is a failure only if it has admitted some before, because it may be starting.
    Closed(String),
    Failed(String),
}

impl From<io::Error> for Abort {
    fn from(error: io::Error) -> Self {
        Abort::Failed(format!("the server did not serve the connection: {error}"))
    }
}

/// The thread's main function. `hosts` is `listen_addresses`.
pub fn run(shared: &Shared, hosts: &str, port: u16) {
    let (mut known_address, mut uses_tls, mut tested_tls) = (None, false, None);
    loop {
        let task = shared.task.lock().clone();
        if task.timeout == 0 {
            sleep(Duration::from_millis(SAMPLE_INTERVAL));
            continue;
        }
        let addresses =
            known_address.map_or_else(|| postmaster::own_addresses(hosts, port), |address| vec![address]);
        let password = secrets::local_password();
        // Clients may need TLS although the rules admit the probe without it. Only a reload can break the handshake.
        let tests_tls = task.has_spare_connections && task.offers_tls && task.loaded_at != tested_tls;
        let mut baseline = Baseline::before_login(&task);
        let mut pending = Pending {
            since: clock::boottime(),
            is_connected: false,
            postmaster: scheduler::sample(postmaster::pid()),
        };
        shared.attempts.lock().pending = known_address.map(|_| pending);
        let mut connected = Err(io::Error::from(io::ErrorKind::AddrNotAvailable));
        for address in addresses {
            connected = connect(address).map(|stream| (stream, address));
            if connected.is_ok() {
                break;
            }
        }
        let result = match connected {
            // The attempt stays pending, because the cause may be overload.
            Err(error) if error.kind() == io::ErrorKind::TimedOut && known_address.is_some() => continue,
            Err(_) => Err(Abort::Blocked),
            Ok((mut stream, address)) => {
                (known_address, pending.is_connected) = (Some(address), true);
                shared.attempts.lock().pending = Some(pending);
                let result = match task.has_spare_connections {
                    true if uses_tls || tests_tls => {
                        start_encrypted_session(&mut stream, password.as_deref())
                    }
                    true => start_session(&mut stream, password.as_deref()),
                    false => request_tls(&mut stream).map(drop),
                };
                // The backend recognizes the probe by the connection, so the connection must outlive the backend.
                let _ = stream.shutdown(Shutdown::Write);
                let _ = io::copy(&mut stream, &mut io::sink());
                match result {
                    // The server may be limited to algorithms that libpq has and rustls lacks.
                    Err(Abort::Handshake(error)) if tests_tls && fails_for_libpq(address) => {
                        Err(Abort::Failed(format!("no TLS handshake succeeds: {error}")))
                    }
                    Err(Abort::Handshake(_)) => Err(Abort::WrongTransport),
                    result => result,
                }
            }
        };
        probe_session::announce(0);
        if result == Err(Abort::WrongTransport) {
            uses_tls = !uses_tls && !tests_tls;
        }
        if tests_tls && matches!(result, Ok(()) | Err(Abort::Refused | Abort::WrongTransport)) {
            tested_tls = task.loaded_at;
        }
        let (has_succeeded, ended) = (matches!(result, Ok(()) | Err(Abort::Refused)), Instant::now());
        // A healthy follower makes half as many logins.
        let thirds = if result.is_ok() && task.leader.is_some() { 2 } else { 1 };
        let interval =
            Duration::from_millis((task.timeout * thirds / 3).clamp(INTERVAL_BOUNDS.0, INTERVAL_BOUNDS.1));
        shared.attempts.lock().record(result);
        if has_succeeded {
            baseline.note_success();
        }
        let mut due = ended + interval;
        while baseline.is_current(&pause_until(shared, &task, due)) {
            due = Instant::now() + interval;
        }
    }
}

/// Returns the task after the pause. If all nodes fail together, a follower must report that before the leader looks for a successor.
fn pause_until(shared: &Shared, at_login: &Task, due: Instant) -> Task {
    let mut task = shared.task.lock();
    shared.leader_is_failing.wait_while_until(&mut task, |task| !task.has_leader_failed_since(at_login), due);
    task.clone()
}

impl Attempts {
    fn record(&mut self, result: Result<(), Abort>) {
        self.pending = None;
        if result == Err(Abort::Blocked) {
            self.error = None;
            return;
        }
        self.has_answered = matches!(result, Ok(()) | Err(Abort::Refused | Abort::WrongTransport));
        self.successes += u64::from(self.has_answered);
        self.error = match result {
            Ok(()) | Err(Abort::Refused | Abort::WrongTransport | Abort::Blocked) => None,
            Err(Abort::Closed(text)) => (self.successes > 0).then_some(text),
            Err(Abort::Failed(text) | Abort::Handshake(text)) => Some(text),
        };
    }
}

/// Connects from the server's own address. The local port is announced first, because the backend logs before it reads from the client.
fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    let mut local = address;
    local.set_port(0);
    socket.bind(&local.into())?;
    probe_session::announce(socket.local_addr()?.as_socket().map_or(0, |local| local.port()));
    socket.connect_timeout(&address.into(), CONNECT_TIMEOUT)?;
    socket.set_tcp_nodelay(true)?;
    Ok(socket.into())
}

/// Returns whether the server offers TLS. Any answer proves that the postmaster starts a process, which has no connection slot yet.
fn request_tls(stream: &mut TcpStream) -> Result<bool, Abort> {
    send(stream, b"", &SSL_REQUEST.to_be_bytes())?;
    let mut answer = [0];
    stream.read_exact(&mut answer)?;
    if answer == *b"E" { Err(fork_failure()) } else { Ok(answer == *b"S") }
}

/// The peer is this server, so its certificate is not verified.
fn start_encrypted_session(socket: &mut TcpStream, password: Option<&str>) -> Result<(), Abort> {
    if !request_tls(socket)? {
        return Err(Abort::WrongTransport);
    }
    let name = socket.peer_addr()?.ip().into();
    let client = unverified_tls::client_config().and_then(|config| ClientConnection::new(config, name));
    let mut client = client.map_err(|_| Abort::WrongTransport)?;
    client.complete_io(socket).map_err(|error| Abort::Handshake(error.to_string()))?;
    start_session(&mut rustls::Stream::new(&mut client, socket), password)
}

/// Whether libpq gets no answer over TLS either. No certificate of this user may influence the result, and no timeout does.
fn fails_for_libpq(address: SocketAddr) -> bool {
    /// The exit status for `PQPING_NO_RESPONSE`.
    const NO_RESPONSE: i32 = 2;
    let options = format!(
        "hostaddr={} port={} user={} dbname={} sslmode=require ssl_min_protocol_version=TLSv1.2 gssencmode=disable \
         sslrootcert=/dev/null/none sslcert=/dev/null/none",
        address.ip(),
        address.port(),
        role::ROLE,
        role::DATABASE
    );
    let mut command = postmaster::program("pg_isready");
    let ended = OwnedChild::start(command.args(["--quiet", "--timeout=0", "--dbname", &options]))
        .and_then(|mut child| child.0.wait());
    ended.is_ok_and(|status| status.code() == Some(NO_RESPONSE))
}

fn fork_failure() -> Abort {
    Abort::Failed("the postmaster could not start a process for the connection".to_owned())
}

fn start_session(stream: &mut (impl Read + Write), password: Option<&str>) -> Result<(), Abort> {
    let parameters =
        format!("user\0{}\0database\0{}\0application_name\0biha probe\0\0", role::ROLE, role::DATABASE);
    send(stream, b"", &[&PROTOCOL_VERSION.to_be_bytes()[..], parameters.as_bytes()].concat())?;
    let mut scram =
        password.map(|password| ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported()));
    let mut has_called = false;
    loop {
        match receive(stream)? {
            (b'R', body) => authenticate(stream, &body, scram.as_mut())?,
            (b'E', body) => return Err(classify(&body)),
            (b'Z', _) if has_called => return Ok(send(stream, b"X", b"")?),
            (b'Z', _) => {
                // No format codes, no arguments, and a result in text format.
                send(stream, b"F", &[&CURRENT_DATABASE.to_be_bytes()[..], &[0; 6]].concat())?;
                has_called = true;
            }
            _ => {}
        }
    }
}

/// Answers an authentication request. Only SCRAM is used, so the password is never disclosed or passed to a directory service.
fn authenticate(
    stream: &mut impl Write,
    request: &[u8],
    scram: Option<&mut ScramSha256>,
) -> Result<(), Abort> {
    const OK: u32 = 0;
    const SASL: u32 = 10;
    const SASL_CONTINUE: u32 = 11;
    const SASL_FINAL: u32 = 12;
    let (code, data) = request.split_first_chunk().ok_or(Abort::Refused)?;
    match (u32::from_be_bytes(*code), scram) {
        (OK | SASL_FINAL, _) => {}
        (SASL, Some(scram)) => {
            let length = (scram.message().len() as u32).to_be_bytes();
            send(stream, b"p", &[SCRAM_SHA_256.as_bytes(), b"\0", &length, scram.message()].concat())?;
        }
        (SASL_CONTINUE, Some(scram)) => {
            scram.update(data).map_err(|_| Abort::Refused)?;
            send(stream, b"p", scram.message())?;
        }
        _ => return Err(Abort::Refused),
    }
    Ok(())
}

fn send(stream: &mut impl Write, kind: &[u8], body: &[u8]) -> io::Result<()> {
    stream.write_all(&[kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat())
}

fn receive(stream: &mut impl Read) -> Result<(u8, Vec<u8>), Abort> {
    let mut header = [0; 5];
    stream.read_exact(&mut header)?;
    let [kind, length @ ..] = header;
    // The postmaster reports a failed fork in version 2 of the protocol, where text follows in place of a length.
    let length = (u32::from_be_bytes(length) as usize).checked_sub(4).filter(|length| *length <= MAX_MESSAGE);
    let mut body = vec![0; length.ok_or_else(fork_failure)?];
    stream.read_exact(&mut body)?;
    Ok((kind, body))
}

/// Judges an ErrorResponse. Every error is a failure, except those that a working server raises on purpose.
fn classify(body: &[u8]) -> Abort {
    let field = |code: u8| {
        let value = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[code]));
        value.map(String::from_utf8_lossy).unwrap_or_default()
    };
    let (sqlstate, routine) = (field(b'C'), field(b'R'));
    let text = format!("{} (SQLSTATE {sqlstate})", field(b'M'));
    let is_refusal = match &*sqlstate {
        "28000" => return Abort::WrongTransport,
        "57P03" => return Abort::Closed(text),
        // too_many_connections, a database that allows no connections, and lock_not_available.
        "53300" | "55000" | "55P03" => true,
        // A database whose directory is missing has the same SQLSTATE as one that does not exist, but also a DETAIL.
        "3D000" => field(b'D').is_empty(),
        // A file without permissions has the same SQLSTATE as a missing privilege.
        "42501" => matches!(&*routine, "CheckMyDatabase" | "aclcheck_error"),
        // Authorization, conflicts with recovery or other transactions, operator intervention, and a login trigger's exception.
        other => ["28", "40", "57", "P0"].iter().any(|class| other.starts_with(class)),
    };
    if is_refusal { Abort::Refused } else { Abort::Failed(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_and_limits_are_no_failures() {
        for (fields, is_refusal) in [
            ("C28000", true),
            ("C28P01", true),
            ("C53300", true),
            ("C57P01", true),
            ("C3D000", true),
            ("C42501\0RCheckMyDatabase", true),
            ("C42501\0Rload_relmap_file", false),
            ("C3D000\0DThe database subdirectory is missing.", false),
            ("C53200", false),
            ("C58P01", false),
            ("CXX001", false),
        ] {
            let found = classify(format!("SFATAL\0{fields}\0Mtext\0\0").as_bytes());
            assert_eq!(matches!(found, Abort::Refused | Abort::WrongTransport), is_refusal, "{fields}");
        }
    }

    #[test]
    fn a_server_that_was_never_open_does_not_fail() {
        let mut attempts = Attempts::default();
        attempts.record(Err(Abort::Closed("starting up".to_owned())));
        assert_eq!((attempts.has_answered, &attempts.error), (false, &None));
        attempts.record(Ok(()));
        attempts.record(Err(Abort::Closed("shutting down".to_owned())));
        assert_eq!(attempts.error.as_deref(), Some("shutting down"));
    }
}
