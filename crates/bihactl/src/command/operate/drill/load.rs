//! The drill's own transactions. Each only takes a commit token, so it commits like any write and leaves no table behind.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::interrupt;
use crate::outcome::refused;
use crate::sql::{Client, Login, NodeView, SqlError, describe};

/// The time between two transactions on one server, which limits the precision of the measured pause.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Each failed attempt leaves a line in the server's log.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A standby returns no row instead of an error.
const WRITE: &str = "SELECT biha.commit_token() WHERE NOT pg_is_in_recovery()";

/// An acknowledged commit.
pub struct Commit {
    node: i32,
    at: Instant,
    token: String,
}

/// What a writer reports: a commit, or the node and the reason of a failure.
type Attempt = Result<Commit, (i32, String)>;

/// Writes to both nodes, from a commit on `old` before `switchover` until a commit on `new` after it. Returns the commits in the
/// order of their acknowledgment.
pub fn during(
    login: &Login,
    old: &NodeView,
    new: &NodeView,
    timeout: Duration,
    switchover: impl FnOnce() -> Result<()>,
) -> Result<Vec<Commit>> {
    let (sender, attempts) = mpsc::channel();
    let (stop, mut commits) = (AtomicBool::new(false), Vec::new());
    let mut await_commit = |node: &NodeView| {
        let (start, mut why) = (Instant::now(), "it does not answer".to_owned());
        while start.elapsed() < timeout {
            interrupt::check()?;
            match attempts.recv_timeout(RETRY_INTERVAL) {
                Ok(Ok::<Commit, _>(commit)) => {
                    let is_awaited = commit.node == node.id;
                    commits.push(commit);
                    if is_awaited {
                        return Ok(());
                    }
                }
                Ok(Err((id, error))) if id == node.id => why = error,
                _ => {}
            }
        }
        Err(refused(format!(
            "node {} has acknowledged no commit within {} s: {why}",
            node.id,
            timeout.as_secs()
        )))
    };
    // Both sessions are opened first, so that the time for a login does not count as a pause.
    let sessions =
        [old, new].map(|node| login.at(&node.host, node.port).connect().map(|client| (node, client)));
    let sessions = sessions.into_iter().collect::<Result<Vec<_>>>()?;
    thread::scope(|scope| {
        for (node, client) in sessions {
            let (sender, stop) = (sender.clone(), &stop);
            scope.spawn(move || write(login, node, client, &sender, stop));
        }
        let done = await_commit(old).and_then(|()| switchover()).and_then(|()| await_commit(new));
        stop.store(true, Ordering::Relaxed);
        done
    })?;
    commits.extend(attempts.try_iter().flatten());
    commits.sort_by_key(|commit| commit.at);
    Ok(commits)
}

fn write(login: &Login, node: &NodeView, mut client: Client, attempts: &Sender<Attempt>, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let answer = match client.is_closed() {
            false => client.query_opt(WRITE, &[]).map_err(|error| describe(&error)),
            true => {
                login.at(&node.host, node.port).connect().map_err(|error| format!("{error:#}")).map(|new| {
                    client = new;
                    None
                })
            }
        };
        let interval = if client.is_closed() { RETRY_INTERVAL } else { WRITE_INTERVAL };
        let commit =
            |row: tokio_postgres::Row| Commit { node: node.id, at: Instant::now(), token: row.get(0) };
        let attempt = answer.map(|row| row.map(commit)).map_err(|why| (node.id, why)).transpose();
        if attempt.is_some_and(|attempt| attempts.send(attempt).is_err()) {
            return;
        }
        thread::sleep(interval);
    }
}

/// The longest time between two consecutive commits.
pub fn longest_pause(commits: &[Commit]) -> Duration {
    commits.windows(2).map(|pair| pair[1].at - pair[0].at).max().unwrap_or_default()
}

/// How many of the commits the leader lacks.
pub fn count_lost(leader: &mut Client, commits: &[Commit]) -> Result<i64, SqlError> {
    let tokens: Vec<&str> = commits.iter().map(|commit| commit.token.as_str()).collect();
    let sql = "SELECT count(*) FROM unnest($1::text[]) token WHERE biha.commit_outcome(token) <> 'committed'";
    Ok(leader.query_one(sql, &[&tokens])?.get(0))
}
