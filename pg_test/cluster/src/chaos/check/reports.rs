//! Compares biha's reports with what clients experience. Whenever clients cannot write for ten seconds, every output that answers shows
//! a critical problem, and no such problem remains once the cluster has healed.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::chaos::timing::LONG_TIMEOUT;
use crate::client::query;
use crate::cluster::Cluster;
use crate::node::{Node, StopMode};
use crate::oracle::Oracle;
use crate::problems::Output;
use crate::wait::{wait_for, wait_until};

const OUTAGE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A cluster that commits within this time is slow, and not out of service.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The outputs of the nodes that were members when this value was made.
#[derive(Debug)]
pub struct Reports {
    bihactl: PathBuf,
    nodes: Vec<Node>,
}

impl Reports {
    /// The outputs of the present members.
    pub fn of(cluster: &Cluster) -> Reports {
        Reports { bihactl: cluster.bihactl.clone(), nodes: cluster.nodes().to_vec() }
    }

    /// Runs `work`, and checks the outputs whenever the oracle's clients have an outage.
    pub fn watch<T>(&self, oracle: &Oracle, work: impl FnOnce() -> Result<T>) -> Result<(T, Vec<String>)> {
        let (running, ended) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let watcher = scope.spawn(move || {
                let (mut count, mut since, mut violations) =
                    (oracle.acknowledged(), Instant::now(), Vec::new());
                while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if oracle.acknowledged() != count {
                        (count, since) = (oracle.acknowledged(), Instant::now());
                    } else if since.elapsed() >= OUTAGE {
                        let (_, wrong) = self.during_outage();
                        // The outage may have ended while the outputs were read.
                        if !self.accepts_writes() && oracle.acknowledged() == count {
                            violations.extend(wrong);
                        }
                        since = Instant::now();
                    }
                }
                violations
            });
            let result = work();
            drop(running);
            Ok((result?, watcher.join().map_err(|_| anyhow!("the check of the reports has panicked"))?))
        })
    }

    fn accepts_writes(&self) -> bool {
        let write = "UPDATE account SET balance = balance WHERE id = 1";
        self.nodes.iter().any(|node| query(&node.address, "postgres", write, WRITE_TIMEOUT).is_ok())
    }

    /// The number of outputs that answer, and a violation for each of them that shows no critical problem.
    fn during_outage(&self) -> (usize, Vec<String>) {
        let (mut answers, mut violations) = (0, Vec::new());
        for (output, node) in
            Output::ALL.into_iter().flat_map(|output| self.nodes.iter().map(move |node| (output, node)))
        {
            let Ok(shown) = output.read(&self.bihactl, node) else { continue };
            answers += 1;
            if !shown.iter().any(|problem| problem.is_critical) {
                violations.push(format!(
                    "clients cannot write, but {output:?} on node {} shows only {shown:?}",
                    node.id
                ));
            }
        }
        (answers, violations)
    }

    /// Waits until these outputs show no critical problem on any node.
    pub fn expect_healed(&self, outputs: &[Output]) -> Result<()> {
        for (output, node) in
            outputs.iter().flat_map(|output| self.nodes.iter().map(move |node| (output, node)))
        {
            wait_until("the end of all critical problems", LONG_TIMEOUT, || {
                let shown = output.read(&self.bihactl, node)?;
                ensure!(
                    !shown.iter().any(|problem| problem.is_critical),
                    "{output:?} on node {} shows {shown:?}",
                    node.id
                );
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// The random faults rarely stop writes for ten seconds, so each round ends with a fault that does. Returns the violations.
pub fn cause_outage(cluster: &Cluster, is_strict: bool) -> Result<Vec<String>> {
    let (reports, leader) = (Reports::of(cluster), cluster.wait_healthy(LONG_TIMEOUT)?);
    let others = || cluster.servers().filter(|node| node.id != leader.id);
    if is_strict {
        let ports: Vec<String> = cluster.nodes().iter().map(|node| node.address.port.to_string()).collect();
        let hosts: Vec<&str> = cluster.servers().map(|node| node.address.host.as_str()).collect();
        // The heartbeats still arrive, but no WAL does.
        for node in cluster.nodes() {
            let senders: Vec<&str> =
                hosts.iter().copied().filter(|host| *host != node.address.host).collect();
            cluster.network()?.drop_matching(
                node.id,
                &format!("ip saddr {{ {} }} tcp dport {{ {} }}", senders.join(", "), ports.join(", ")),
            )?;
        }
    } else {
        others().try_for_each(|node| node.stop(StopMode::Fast))?;
    }
    let mut since = Instant::now();
    wait_for("an outage", LONG_TIMEOUT, || {
        since = if reports.accepts_writes() { Instant::now() } else { since };
        since.elapsed() >= OUTAGE
    })?;
    let (answers, violations) = reports.during_outage();
    ensure!(answers >= Output::ALL.len(), "only {answers} outputs answer during the outage");
    cluster.heal()?;
    others().try_for_each(Node::start_if_down)?;
    cluster.wait_healthy(LONG_TIMEOUT)?;
    reports.expect_healed(&Output::ALL).map(|()| violations)
}
