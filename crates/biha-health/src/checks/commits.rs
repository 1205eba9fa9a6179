//! Whether clients can write, their commits complete, and the followers receive WAL.
//!
//! This is judged by results, without writing anything: each standby has to confirm the WAL that the leader had flushed when the check
//! began. A healthy cluster does so at once, so only a faulty cluster makes the check wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use biha_core::NodeId;
use serde::Deserialize;

use super::server::{Answer, Subject};
use crate::Severity::Critical;
use crate::cluster::{Cluster, Member, not_streaming};
use crate::text::{counted, numbers};
use crate::{Code, Problem};

/// How long a connected standby may take to confirm WAL.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The same if the previous run has found all of the same problems.
const REPEATED_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const LEADER: &str = "\
SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint AS flushed,
       current_setting('synchronous_commit') NOT IN ('off', 'local')
           OR coalesce(current_setting('biha.lossless', true), '') = 'require' AS commits_wait";
/// A member that has reconnected can have two WAL senders. The sender that is furthest ahead comes last.
const SENDERS: &str = "\
SELECT application_name AS name, coalesce(flush_lsn - '0/0', 0)::bigint AS flushed,
       coalesce(CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN replay_lsn ELSE flush_lsn END - '0/0', 0)::bigint
           AS confirmed,
       sync_priority > 0 AS is_synchronous
FROM pg_stat_replication
WHERE state IN ('catchup', 'streaming', 'stopping')
ORDER BY flush_lsn NULLS FIRST";
/// A member that receives WAL from a relay reports its position in its heartbeats.
const REPORTED: &str = "\
SELECT 'biha_node_' || id AS name, flushed, flushed AS confirmed, false AS is_synchronous
FROM biha.monitoring(), CAST(coalesce(flush_lsn::pg_lsn - '0/0', 0) AS bigint) flushed";
const WAITING_COMMITS: &str = "\
ARRAY(SELECT concat_ws(' ', pid, backend_xid, query_start) FROM pg_stat_activity WHERE wait_event_type = 'IPC' AND wait_event = 'SyncRep')";

#[derive(Deserialize)]
struct Leader {
    flushed: u64,
    /// False if `synchronous_commit` lets commits skip the wait for standbys.
    commits_wait: bool,
}

#[derive(Deserialize)]
struct Sender {
    name: String,
    flushed: u64,
    /// The position that commits wait for.
    confirmed: u64,
    is_synchronous: bool,
}

/// How a standby has behaved during the check.
#[derive(Clone, Copy, Debug, Default)]
struct Standby {
    /// It has flushed the leader's WAL, or is making progress.
    receives: bool,
    /// A commit from before the check no longer waits for it.
    has_confirmed: bool,
    /// It is listed in `synchronous_standby_names`.
    is_synchronous: bool,
}

/// The connected standbys.
type Standbys = BTreeMap<NodeId, Standby>;

pub fn check(subject: &mut Subject<'_>) -> Answer<String> {
    let (cluster, began) = (subject.cluster, Instant::now());
    let leader: Leader = subject.row(LEADER)?;
    let mut waiting: BTreeSet<String> = subject.value(WAITING_COMMITS)?;
    let mut first_positions = BTreeMap::new();
    loop {
        let elapsed = began.elapsed();
        let standbys = observe(subject, leader.flushed, &mut first_positions)?;
        if !waiting.is_empty() {
            waiting = &waiting & &subject.value(WAITING_COMMITS)?;
        }
        let missing = missing_confirmations(cluster, &standbys)
            .filter(|_| leader.commits_wait || cluster.max_loss.is_some());
        let is_idle = |member: &&Member| {
            member.is_online && !standbys.get(&member.id).is_some_and(|standby| standby.receives)
        };
        let idle: Vec<NodeId> = cluster.followers().filter(is_idle).map(|member| member.id).collect();
        let may_improve = idle.iter().any(|id| standbys.contains_key(id))
            || if missing.is_some() {
                standbys.values().any(|standby| !standby.has_confirmed)
            } else {
                !waiting.is_empty()
            };
        let problems: Vec<Problem> = missing
            .or_else(|| stuck(waiting.len()))
            .into_iter()
            .chain(idle.into_iter().map(not_streaming))
            .collect();
        let are_known =
            problems.iter().all(|problem| subject.known.iter().any(|known| known.key() == problem.key()));
        if !may_improve || elapsed >= if are_known { REPEATED_TIMEOUT } else { CONFIRMATION_TIMEOUT } {
            subject.problems.extend(problems);
            return Ok("clients can write, and commits complete".to_owned());
        }
        subject.server.pause(POLL_INTERVAL);
    }
}

fn observe(
    subject: &mut Subject<'_>,
    goal: u64,
    first_positions: &mut BTreeMap<NodeId, u64>,
) -> Answer<Standbys> {
    let relayed = subject.cluster.followers().filter(|member| member.is_online && member.is_relayed);
    let relayed: Vec<String> = relayed.map(|member| member.id.server_name()).collect();
    let mut senders: Vec<Sender> = if relayed.is_empty() { Vec::new() } else { subject.rows(REPORTED)? };
    senders.retain(|sender| relayed.contains(&sender.name));
    senders.extend(subject.rows(SENDERS)?);
    let senders: BTreeMap<_, _> =
        senders.iter().filter_map(|sender| Some((NodeId::from_server_name(&sender.name)?, sender))).collect();
    let standbys = senders.into_iter().map(|(id, &Sender { flushed, confirmed, is_synchronous, .. })| {
        let receives = flushed >= goal || flushed > *first_positions.entry(id).or_insert(flushed);
        (id, Standby { receives, has_confirmed: confirmed >= goal, is_synchronous })
    });
    Ok(standbys.collect())
}

/// A database, a role or a session may require more of the standbys than the server's setting does.
fn stuck(commits: usize) -> Option<Problem> {
    let detail = format!(
        "commits wait: synchronous standbys have not confirmed {}",
        counted(commits as u64, "commit")
    );
    let remedy = "With synchronous_commit = remote_apply, commits wait for the followers' replay. Run \"bihactl doctor\", which names a \
                  follower whose replay is paused or lags.";
    (commits > 0).then(|| Problem::new(Code::CommitsWaiting, Critical, detail, remedy).about("sessions"))
}

fn missing_confirmations(cluster: &Cluster, standbys: &Standbys) -> Option<Problem> {
    let problem =
        |detail: String, remedy: &str| Some(Problem::new(Code::CommitsWaiting, Critical, detail, remedy));
    let standby = |member: &Member| standbys.get(&member.id).copied().unwrap_or_default();
    let (confirmed, silent): (Vec<&Member>, Vec<&Member>) =
        cluster.followers().partition(|member| standby(member).has_confirmed);
    let silent: Vec<NodeId> = silent.iter().map(|member| member.id).collect();
    let silent = if silent.is_empty() {
        String::new()
    } else {
        format!(" (no confirmation from {})", numbers(&silent, "or"))
    };

    let needed = cluster.standbys.now as usize;
    let receiving =
        cluster.followers().filter(|member| member.is_voter() && standby(member).receives).count();
    let synchronous = confirmed.iter().filter(|member| standby(member).is_synchronous).count();
    let with_copy =
        confirmed.into_iter().filter(|member| !member.is_joining).chain(cluster.member(cluster.own));
    let sites: BTreeSet<&str> =
        with_copy.map(|member| member.site.as_str()).filter(|site| !site.is_empty()).collect();
    let other_sites = sites.len().saturating_sub(1);
    match &cluster.max_loss {
        Some((bound, _)) if receiving < needed => problem(
            format!(
                "commits wait at max_loss {bound}: {receiving} of the {needed} required followers receive WAL"
            ),
            &format!(
                "Start, repair or add followers. To continue without them, in biha_db: SELECT biha.set_max_loss('{bound}', 'continue')"
            ),
        ),
        None if synchronous < needed => problem(
            format!(
                "commits wait: {synchronous} of the {needed} required synchronous standbys confirm WAL{silent}"
            ),
            &standbys_remedy(cluster, synchronous),
        ),
        _ if other_sites < cluster.sites.now as usize => problem(
            format!(
                "commits wait: {other_sites} of the {} required other sites confirm WAL{silent}",
                cluster.sites.now
            ),
            "Bring the missing site back, and check that the leader has a biha.site. To continue without a copy at another site, at \
             the risk of losing commits with this site, in biha_db: SELECT biha.set_sync_sites(0)",
        ),
        _ => None,
    }
}

/// Names a lower minimum only if the present one is what keeps commits waiting.
fn standbys_remedy(cluster: &Cluster, working: usize) -> String {
    let remedy = "Start, repair or add followers. With synchronous_commit = remote_apply, only those count that replay WAL. The waiting \
                  commits complete as soon as enough followers have caught up.";
    if cluster.least_standbys.is_some_and(|least| least as usize <= working) {
        return remedy.to_owned();
    }
    format!(
        "{remedy} To continue with fewer copies meanwhile: bihactl settings set biha.sync_standbys_min={working}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::three;

    fn detail(cluster: &Cluster, id: u32, is_synchronous: bool) -> Option<String> {
        let standbys =
            Standbys::from([(NodeId(id), Standby { receives: true, has_confirmed: true, is_synchronous })]);
        missing_confirmations(cluster, &standbys).map(|problem| problem.detail)
    }

    #[test]
    fn commits_wait_for_standbys_that_confirm_and_count() {
        let mut cluster = three();
        cluster.standbys.now = 1;
        assert_eq!(detail(&cluster, 2, true), None);
        let expected = "commits wait: 0 of the 1 required synchronous standbys confirm WAL (no confirmation from node 3)";
        assert_eq!(detail(&cluster, 2, false).as_deref(), Some(expected));
    }

    #[test]
    fn the_remedy_never_keeps_or_raises_the_minimum() {
        for (least_standbys, working, lowers) in
            [(None, 0, true), (Some(1), 0, true), (Some(0), 0, false), (Some(0), 1, false)]
        {
            let remedy = standbys_remedy(&Cluster { least_standbys, ..three() }, working);
            assert_eq!(remedy.contains("sync_standbys_min"), lowers, "{least_standbys:?} {working}");
        }
    }

    #[test]
    fn commits_wait_for_another_site() {
        let mut cluster = three();
        cluster.sites.now = 1;
        cluster
            .members
            .iter_mut()
            .zip(["a", "a", "b"])
            .for_each(|(member, site)| member.site = site.to_owned());
        assert_eq!(detail(&cluster, 3, false), None);
        assert!(
            detail(&cluster, 2, true)
                .is_some_and(|detail| detail.contains("0 of the 1 required other sites"))
        );
    }
}
