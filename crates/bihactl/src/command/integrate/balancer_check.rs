//! `bihactl check-balancer`: the checks that Keepalived runs on a balancer's host, where curl may be missing.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::outcome::refused;

/// How long connecting and the answer may each take.
const TIMEOUT: Duration = Duration::from_secs(1);
/// GSSENCRequest of PostgreSQL's protocol. Unlike a login it needs no password, and is answered while PgBouncer is paused or full.
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];

/// One check of one program.
#[derive(Debug, Args)]
pub struct CheckBalancer {
    /// What to check.
    check: Check,
    /// Where the program listens.
    #[arg(value_name = "ADDRESS:PORT")]
    address: SocketAddr,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Check {
    /// HAProxy or "bihactl proxy" responds.
    Liveness,
    /// HAProxy or "bihactl proxy" has a route to the leader.
    Health,
    /// PgBouncer responds.
    Pgbouncer,
}

/// Exit status 1 if the check fails.
pub fn run(args: &CheckBalancer) -> Result<()> {
    let address = args.address;
    let passes = match args.check {
        Check::Liveness => is_ok(address, "/liveness"),
        Check::Health => is_ok(address, "/health"),
        Check::Pgbouncer => ask(address, &GSSENC_REQUEST).map(|answer| matches!(&answer, b"N" | b"G")),
    };
    match passes {
        Ok(true) => Ok(()),
        Ok(false) => Err(refused(format!("the check of {address} failed"))),
        Err(error) => Err(refused(format!("no response from {address}: {error}"))),
    }
}

fn is_ok(address: SocketAddr, path: &str) -> io::Result<bool> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    Ok(&ask(address, request.as_bytes())? == b"HTTP/1.1 200")
}

/// Returns the first `N` bytes of the answer.
fn ask<const N: usize>(address: SocketAddr, request: &[u8]) -> io::Result<[u8; N]> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;
    let mut answer = [0; N];
    match stream.read_exact(&mut answer) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        result => result.map(|()| answer),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_program_that_hangs_fails_although_its_port_accepts_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("its address");
        let error = run(&CheckBalancer { check: Check::Pgbouncer, address }).expect_err("no answer");
        assert_eq!(crate::outcome::exit_status(&error), 1);
    }
}
