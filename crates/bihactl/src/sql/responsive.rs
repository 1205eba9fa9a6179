//! Logins that give up quickly on a server that hangs, and wait for a server that is only busy.
//!
//! A login needs many round trips and much CPU time. A connection that is closed before its first byte needs one fork, and PostgreSQL
//! does not log it. So a server that does not even end such a connection is taken to hang.

use std::io::{self, ErrorKind, Read};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Error, Result, anyhow};

use super::{Client, Login, NoAnswer};

/// A login that takes longer is compared with an empty connection.
const USUAL_LOGIN: Duration = Duration::from_millis(200);
const PING_TIMEOUT: Duration = Duration::from_millis(1800);

/// Remembers the servers that hang, so that each delays a command only once.
#[derive(Debug, Default)]
pub struct Dialer {
    pub hung: Vec<(String, u16)>,
}

impl Dialer {
    /// Like [`Login::connect_within`], and limits each statement to `timeout` too.
    pub fn connect(&mut self, login: &Login, timeout: Duration) -> Result<Client> {
        let mut failures: Vec<Error> = Vec::new();
        for address in &login.hosts {
            match (!self.hung.contains(address)).then(|| attempt(login, address, timeout)).flatten() {
                Some(Ok(client)) => return Ok(client),
                Some(Err(error)) => failures.push(error),
                None => {
                    self.hung.push(address.clone());
                    let ((host, port), seconds) = (address, (USUAL_LOGIN + PING_TIMEOUT).as_secs());
                    failures.push(anyhow!("the server at {host}:{port} has not answered for {seconds} s"));
                }
            }
        }
        Err(NoAnswer::join(&failures).into())
    }
}

/// `None` if the server hangs. The threads end with their timeouts.
fn attempt(login: &Login, address: &(String, u16), timeout: Duration) -> Option<Result<Client>> {
    let ((sender, outcomes), (host, port)) = (mpsc::channel(), address.clone());
    let (login, of_ping) = (login.at(&host, port), sender.clone());
    let log_in = move || {
        let client = login
            .connect_within(timeout)
            .and_then(|mut client| Ok(client.set_timeout(timeout).map(|()| client)?));
        sender.send(Some(client)).ok()
    };
    if let Err(error) = thread::Builder::new().spawn(log_in) {
        return Some(Err(error.into()));
    }
    outcomes.recv_timeout(USUAL_LOGIN).unwrap_or_else(|_| {
        let is_timeout =
            |error: io::Error| matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock);
        // Without this thread, the login's own timeout applies.
        thread::Builder::new()
            .spawn(move || ping(&host, port).is_err_and(is_timeout).then(|| of_ping.send(None).ok()))
            .ok();
        outcomes.recv().ok()?
    })
}

fn ping(host: &str, port: u16) -> io::Result<usize> {
    if host.starts_with('/') {
        let mut socket = UnixStream::connect(format!("{host}/.s.PGSQL.{port}"))?;
        socket.set_read_timeout(Some(PING_TIMEOUT)).and_then(|()| socket.shutdown(Shutdown::Write))?;
        return socket.read(&mut [0]);
    }
    let mut socket = Err(ErrorKind::NotFound.into());
    for address in (host, port).to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, PING_TIMEOUT));
    }
    let mut socket = socket?;
    socket.set_read_timeout(Some(PING_TIMEOUT)).and_then(|()| socket.shutdown(Shutdown::Write))?;
    socket.read(&mut [0])
}
