//! A server's list of problems. If the server cannot make that list, bihactl applies the same rules through its own session.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use biha_core::{Diagnostic, DurabilityVerdict, NodeId, NodeState, ProbeFailure};
use biha_health::checks::{self, CheckResult, Depth, Results};
use biha_health::cluster::{Awaited, AwaitedWal, Cluster, Member, OwnError};
use biha_health::{Problem, Severity, keep_start_times, merge};

use super::lossy_text::LossyText;
use super::optional::{call, why};
use super::{Client, ClusterView};
use crate::hint;

/// The SQL objects are replicated, so a server with an older library may have a function that it cannot run.
const IS_SUPPORTED: &str = "\
SELECT coalesce(has_function_privilege(to_regprocedure('biha.problems()'), 'EXECUTE'), false)
       AND current_setting('biha.cluster_name', true) IS NOT NULL";
const PROBLEMS: &str = "\
SELECT code, severity, node, subject, (extract(epoch FROM since) * 1000000)::bigint, detail, remedy, command, reported_by FROM biha.problems()";

/// A server's problems after fresh checks.
#[derive(Clone, Debug, Default)]
pub struct Health {
    pub problems: Vec<Problem>,
    pub results: Results,
    /// The server has `biha.problems()`, and so keeps track of lost commits.
    pub is_from_server: bool,
}

fn node_id(id: i32) -> NodeId {
    NodeId(id.unsigned_abs())
}

/// Whether the server has the functions of version 0.5.0.
pub fn is_supported(client: &mut Client) -> Result<bool> {
    Ok(client.query_one(IS_SUPPORTED, &[])?.get(0))
}

/// The problems that the server knows without further checks. `view` is that server's own.
pub fn listed(client: &mut Client, view: &ClusterView) -> Result<Vec<Problem>> {
    if !is_supported(client)? {
        let cluster = cluster(client, view)?;
        let mut problems = [cluster.own_problems(), cluster.observed_problems()].concat();
        keep_start_times(&mut problems, &[], cluster.own, now());
        return Ok(merge(problems));
    }
    let rows = client.query(PROBLEMS, &[])?.into_iter().map(|row| Problem {
        code: row.get(0),
        severity: Severity::ALL
            .into_iter()
            .find(|severity| severity.name() == row.get::<_, &str>(1))
            .unwrap_or(Severity::Warning),
        node: row.get::<_, Option<i32>>(2).map(node_id),
        subject: row.get(3),
        since: row.get(4),
        detail: row.get(5),
        remedy: row.get(6),
        command: row.get(7),
        reported_by: node_id(row.get(8)),
    });
    Ok(rows.collect())
}

/// Runs the checks, with sessions in at most so many databases.
pub fn checked(client: &mut Client, view: &ClusterView, databases: u16) -> Result<Health> {
    let mut results = Results::default();
    let is_from_server = is_supported(client)?;
    if is_from_server {
        for row in client
            .query("SELECT name, seen, skipped, passed FROM biha.run_checks($1)", &[&i32::from(databases)])?
        {
            let verdict = match (row.get(2), row.get(3)) {
                (Some(reason), _) => checks::CheckVerdict::Unknown(reason),
                (None, true) => checks::CheckVerdict::Passed(row.get(1)),
                (None, false) => checks::CheckVerdict::Failed(row.get(1)),
            };
            results.outcomes.insert(row.get(0), CheckResult { verdict, problems: Vec::new() });
        }
    }
    // The server is of an earlier release, or its worker is missing or busy.
    if results.outcomes.is_empty() {
        let cluster = cluster(client, view)?;
        results = checks::run(client, &cluster, Depth::Databases(databases.into()), &results, now());
    }
    Ok(Health {
        problems: merge(listed(client, view)?.into_iter().chain(results.problems().cloned())),
        results,
        is_from_server,
    })
}

/// The remedy, with the options that its command needs to reach the cluster.
pub fn remedy(problem: &Problem) -> String {
    match problem.command {
        Some(_) => hint::with_options(&problem.remedy),
        None => hint::with_route(&problem.remedy),
    }
}

fn now() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros().try_into().unwrap_or(0))
}

impl checks::Server for Client {
    fn texts(&mut self, query: &str) -> Result<Vec<String>, Diagnostic> {
        Ok(self
            .query(query, &[])
            .map_err(|error| why(&error))?
            .iter()
            .map(|row| row.get::<_, LossyText>(0).0)
            .collect())
    }

    fn pause(&mut self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// The view in the form that the rules take. Whatever the server's release cannot tell is omitted.
fn cluster(client: &mut Client, view: &ClusterView) -> Result<Cluster> {
    let probes = call(
        client,
        "biha.probe_failures()",
        "SELECT id, failed_check, detail FROM biha.probe_failures()",
        |row| {
            let check = ProbeFailure::ALL.into_iter().find(|check| check.name() == row.get::<_, &str>(1));
            Ok((row.try_get::<_, i32>(0)?, check.zip(row.try_get::<_, Option<String>>(2)?)))
        },
    );
    let members = view.nodes.iter().map(|node| Member {
        id: node.node_id(),
        state: node.state.as_deref().unwrap_or(NodeState::Unknown.name()).to_owned(),
        site: node.site.clone(),
        is_online: node.online,
        is_joining: node.joining,
        can_vote: node.can_vote,
        can_lead: node.can_be_leader,
        has_data: !node.is_referee(),
        receives_wal: node.receives_wal(),
        is_relayed: node.wal_source.is_some(),
        standing: node.standing,
        difference: None,
        probe_failure: probes
            .iter()
            .flatten()
            .find(|(id, _)| *id == node.id)
            .and_then(|(_, failure)| failure.clone()),
    });
    let error = client.query_opt(
        "SELECT type, message, what_to_do FROM biha.error_details() WHERE type <> 'NO_ERROR'",
        &[],
    )?;
    let indispensable = call(
        client,
        "biha.resilience()",
        "SELECT lost_id, result FROM biha.resilience() WHERE NOT takes_writes",
        |row| Ok((node_id(row.try_get(0)?), row.try_get(1)?)),
    );
    let standbys = view.sync_standbys.unsigned_abs();
    Ok(Cluster {
        own: node_id(client.query_one("SELECT current_setting('biha.id')::int", &[])?.get(0)),
        leader: view.leader.map(node_id),
        members: members.collect(),
        evicted: view.evicted.iter().copied().map(node_id).collect(),
        nquorum: view.nquorum.try_into()?,
        service_mode: view.service_mode,
        standbys: Awaited {
            now: view.sync_standbys_now.map_or(standbys, i32::unsigned_abs),
            configured: standbys,
        },
        least_standbys: u32::try_from(view.sync_standbys_min).ok(),
        missing_standbys: None,
        sites: Awaited { now: view.sync_sites_now, configured: view.sync_sites },
        max_loss: view.max_loss.as_ref().map(|max_loss| (max_loss.bound.clone(), max_loss.in_force)),
        durability: view.durability.clone().map(|shown| DurabilityVerdict {
            level: shown.level,
            when_unavailable: shown.when_unavailable,
            in_force: shown.in_force,
            text: shown.verdict,
            impairment: None,
        }),
        error: error.map(|row| OwnError { kind: row.get(0), message: row.get(1), remedy: row.get(2) }),
        awaited_wal: view.missing_wal.clone().filter(|wal| !wal.is_discarded()).map(|wal| AwaitedWal {
            node: node_id(wal.node),
            needs_operator: wal.state == "blocked",
            detail: wal.detail,
        }),
        rotation: view.rotation.clone(),
        doubt_remedy: None,
        indispensable: indispensable.unwrap_or_default(),
    })
}
