//! Asks the local server over HTTP whether it leads, and how long its lease still lasts.

use std::io::{self};
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::lease::{Lease, Millis, now};
use crate::http::{self, Connection, not_a_node};
use crate::unverified_tls;

/// The state that the server reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// Its lease, if it leads.
    pub lease: Option<Lease>,
    /// Why it does not lead, or which node it is.
    pub text: String,
}

/// The local server. One connection is kept: its closing shows immediately that the server has exited.
pub struct Server {
    address: SocketAddr,
    is_https: bool,
    connection: Option<Connection>,
    runtime: Runtime,
}

impl Server {
    /// Connects when it is asked.
    pub fn at(address: SocketAddr, is_https: bool) -> io::Result<Server> {
        Ok(Server { address, is_https, connection: None, runtime: http::runtime()? })
    }

    /// Asks. An error of the kind `TimedOut` means that the server has not answered within the limit, any other one that there is no
    /// server that can answer.
    pub fn ask(&mut self, limit: Duration) -> io::Result<Answer> {
        let kept = self.connection.take();
        let exchange = async {
            // The server ends a connection that is an hour old, and that may show only when it is used again.
            if let Some(kept) = kept
                && let Ok(answered) = self.ask_on(kept).await
            {
                return Ok(answered);
            }
            // Any certificate is accepted, because no other machine answers at an address of this machine.
            let tls =
                self.is_https.then(unverified_tls::client_config).transpose().map_err(io::Error::other)?;
            self.ask_on(Connection::open(TcpStream::connect(self.address).await?, tls).await?).await
        };
        let (answer, connection) = self.runtime.block_on(async { timeout(limit, exchange).await })??;
        self.connection = connection;
        Ok(answer)
    }

    /// Also returns the connection if it can be reused.
    async fn ask_on(&self, mut connection: Connection) -> io::Result<(Answer, Option<Connection>)> {
        // The lease's rest is counted from the moment of the question, which is before the server has read its clock.
        let asked = now();
        let response = connection.request("GET", &self.address.to_string(), "/primary").await?;
        let is_last = response.headers().get("connection").is_some_and(|value| value == "close");
        let answer = understand(response.status().as_u16(), &http::body(response).await?, asked)?;
        Ok((answer, (!is_last).then_some(connection)))
    }

    /// Waits before the next question; not any longer if the server ends the connection.
    pub fn pause(&mut self, time: Duration) {
        match &mut self.connection {
            Some(connection) => {
                drop(self.runtime.block_on(async { timeout(time, connection.closed()).await }))
            }
            None => std::thread::sleep(time),
        }
    }
}

fn understand(status: u16, body: &[u8], asked: Millis) -> io::Result<Answer> {
    let body: Value = serde_json::from_slice(body).map_err(|_| not_a_node())?;
    let own = &body["biha"];
    if status != 200 {
        let reason = body["reason"].as_str().unwrap_or("the server does not lead").to_owned();
        return Ok(Answer { lease: None, text: reason });
    }
    let (Some(rest), Some(length)) = (own["lease_remaining_ms"].as_u64(), own["lease_ms"].as_u64()) else {
        return Err(not_a_node());
    };
    let text = format!("node {} leads in term {}", own["node"], own["term"]);
    Ok(Answer { lease: Some(Lease { end: asked + rest, length }), text })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;
    use std::time::Instant;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn answer(status: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    }

    const LEADS: &str = r#"{"biha":{"node":2,"term":5,"lease_ms":1800,"lease_remaining_ms":1700}}"#;

    #[test]
    fn the_lease_is_counted_from_the_question() {
        let lease = Some(Lease { end: 2700, length: 1800 });
        let expected = Answer { lease, text: "node 2 leads in term 5".to_owned() };
        assert_eq!(understand(200, LEADS.as_bytes(), 1000).expect("understood"), expected);
    }

    #[test]
    fn what_is_no_leader_has_no_lease() {
        let follower = br#"{"reason":"this node is FOLLOWER","biha":{"lease_remaining_ms":null}}"#;
        let expected = Answer { lease: None, text: "this node is FOLLOWER".to_owned() };
        assert_eq!(understand(503, follower, 0).expect("understood"), expected);
        assert!(understand(200, b"{}", 0).is_err(), "no lease");
        assert!(understand(200, b"<html>", 0).is_err());
    }

    #[test]
    fn a_silent_server_is_told_from_one_that_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let mut server = Server::at(listener.local_addr().expect("its address"), false).expect("a runtime");
        let silence = server.ask(Duration::from_millis(50)).expect_err("nobody answers");
        assert_eq!(silence.kind(), io::ErrorKind::TimedOut);
        thread::scope(|scope| {
            scope.spawn(move || {
                // The first connection is that of the question before.
                let _silent = listener.accept().expect("a connection");
                let (mut stream, _) = listener.accept().expect("a connection");
                for _ in 0..2 {
                    let _ = stream.read(&mut [0; 1000]).expect("a question");
                    stream.write_all(answer("200 OK", LEADS).as_bytes()).expect("answered");
                }
            });
            assert!(server.ask(TIMEOUT).expect("an answer").lease.is_some());
            assert!(server.ask(TIMEOUT).expect("an answer").lease.is_some());
            let waited = Instant::now();
            server.pause(TIMEOUT);
            assert!(waited.elapsed() < TIMEOUT, "the end of the connection ends the pause");
        });
        let gone = server.ask(TIMEOUT).expect_err("nobody is there");
        assert_eq!(gone.kind(), io::ErrorKind::ConnectionRefused);
    }
}
