//! `bihactl check-balancer`: the checks that Keepalived runs on a balancer's host, where curl may be missing.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::http::{self, Connection};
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
    match http::runtime()?.block_on(passes(args)) {
        Ok(true) => Ok(()),
        Ok(false) => Err(refused(format!("the check of {address} failed"))),
        Err(error) => Err(refused(format!("no response from {address}: {error}"))),
    }
}

async fn passes(args: &CheckBalancer) -> io::Result<bool> {
    let mut socket = timeout(TIMEOUT, TcpStream::connect(args.address)).await??;
    let path = match args.check {
        Check::Liveness => "/liveness",
        Check::Health => "/health",
        Check::Pgbouncer => {
            socket.write_all(&GSSENC_REQUEST).await?;
            return Ok(matches!(timeout(TIMEOUT, socket.read_u8()).await??, b'N' | b'G'));
        }
    };
    let (mut connection, host) = (Connection::new(socket).await?, args.address.to_string());
    Ok(timeout(TIMEOUT, connection.request("GET", &host, path)).await??.status() == 200)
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
