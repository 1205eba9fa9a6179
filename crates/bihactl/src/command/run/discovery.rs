//! Finds the leader of an existing cluster, before this node's own server runs.

use std::thread;

use anyhow::{Result, anyhow};

use crate::sql::{Client, ClusterView, Login, NoAnswer, find_leader};

/// A connection to the leader that any of the hosts knows. All are asked at the same time, because some may be gone.
pub fn find_cluster(login: &Login) -> Result<(Client, ClusterView)> {
    let answers: Vec<_> = thread::scope(|scope| {
        let ask = |(host, port): &(String, u16)| {
            let login = login.at(host, *port);
            scope.spawn(move || find_leader(&login))
        };
        let asked: Vec<_> = login.hosts.iter().map(ask).collect();
        asked
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("a thread has panicked"))))
            .collect()
    });
    let mut reasons = vec![anyhow!("no leader was found")];
    for answer in answers {
        match answer {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => reasons.push(anyhow!("a node runs, but knows no leader")),
            Err(error) => reasons.push(error),
        }
    }
    Err(NoAnswer::join(&reasons).into())
}
