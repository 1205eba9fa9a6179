//! Health checks: the paths, and under which condition each answers 200. They are Patroni's, so that a load balancer which was
//! set up for Patroni works unchanged.

use std::collections::BTreeMap;

use biha_core::{Diagnostic, NodeState, Standing, Use, failure};
use biha_io::wal_amount;

use super::snapshot::{Snapshot, Standby};
use crate::pg::clock;

/// A controller that has published nothing for so long, in ms, counts as hanging. It publishes twice a second.
const HUNG: u64 = 10_000;
/// How many bytes a follower may be behind for `/readiness`, unless the request has a limit of its own.
const READY_LAG: u64 = 1 << 20;

/// A question about the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Does this node confirm writes?
    Primary,
    /// Does it lead a cluster that follows another one? biha has no such clusters.
    StandbyLeader,
    /// Does it follow, and can it be read?
    Replica,
    /// Can it be read?
    ReadOnly,
    /// Is it a follower for which every commit waits?
    Synchronous,
    /// Is it such a follower, or the primary?
    ReadOnlySynchronous,
    /// Is it one of several followers, and each commit waits for some of them?
    Quorum,
    /// Is it such a follower, or the primary?
    ReadOnlyQuorum,
    /// Is it a follower for which no commit waits?
    Asynchronous,
    /// Does the server let sessions in?
    Health,
    /// Does the controller run?
    Liveness,
    /// Does it lead, or stream from the leader without much delay? A referee is ready when its server runs.
    Readiness,
}

/// All paths of health checks, without slashes around them.
pub const PATHS: [(&str, Check); 24] = [
    ("", Check::Primary),
    ("primary", Check::Primary),
    ("master", Check::Primary),
    ("read-write", Check::Primary),
    ("leader", Check::Primary),
    ("standby-leader", Check::StandbyLeader),
    ("standby_leader", Check::StandbyLeader),
    ("replica", Check::Replica),
    ("standby", Check::Replica),
    ("read-only", Check::ReadOnly),
    ("sync", Check::Synchronous),
    ("synchronous", Check::Synchronous),
    ("read-only-sync", Check::ReadOnlySynchronous),
    ("read-only-synchronous", Check::ReadOnlySynchronous),
    ("quorum", Check::Quorum),
    ("read-only-quorum", Check::ReadOnlyQuorum),
    ("async", Check::Asynchronous),
    ("asynchronous", Check::Asynchronous),
    ("health", Check::Health),
    ("liveness", Check::Liveness),
    ("readiness", Check::Readiness),
    // The paths that Kubernetes' own components use.
    ("healthz", Check::Health),
    ("livez", Check::Liveness),
    ("readyz", Check::Readiness),
];

/// Conditions in the part of the address after the question mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// `lag=10MB`: how many bytes a follower may be behind.
    lag: Option<u64>,
    /// `mode=write`: WAL counts as soon as it is received, not only when it is replayed.
    received: bool,
    /// `replication_state=streaming`.
    state: Option<String>,
    /// `tag_…=…`: the values that `biha.tags` must have.
    tags: Vec<(String, String)>,
}

impl Conditions {
    /// Parses the conditions. Unknown ones are ignored, and so are those without a value. Of two with the same name the first one
    /// counts. All that is as with Patroni.
    pub fn parse(query: &str) -> Result<Conditions, Diagnostic> {
        let mut found = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            if !value.trim().is_empty() {
                found.entry(name).or_insert(value);
            }
        }
        let lag = found.get("lag").map(|text| {
            let wrong = || {
                format!("lag=\"{text}\" is not a valid amount of WAL: write it as 1048576, 1024kB or 1.5GB")
            };
            wal_amount(text).ok_or_else(wrong)
        });
        Ok(Conditions {
            lag: lag.transpose()?,
            received: found.get("mode").is_some_and(|mode| mode == "write"),
            state: found.get("replication_state").map(|state| state.trim().to_ascii_lowercase()),
            tags: found
                .iter()
                .filter_map(|(name, value)| Some((name.strip_prefix("tag_")?.to_owned(), value.to_string())))
                .collect(),
        })
    }
}

/// Answers a question: an error means "no", and gives the reason. `is_open` is the present state of the commit
/// gate, without which this node is no primary.
pub fn judge(
    check: Check,
    conditions: &Conditions,
    seen: &Snapshot,
    is_open: bool,
) -> Result<(), Diagnostic> {
    if seen.is_stopping && check != Check::Liveness {
        return Err("the server is shutting down".into());
    }
    // A leader that only the other members cannot reach may still serve its clients, so only the server's own checks count.
    let failing =
        seen.status.as_ref().filter(|status| status.probe_detail.is_some() && check != Check::Liveness);
    if let Some(failure) = failing.and_then(|status| status.describe_probe_failure(status.node)) {
        return Err(failure.into());
    }
    match check {
        Check::Primary if is_open => Ok(()),
        Check::Primary => Err(not_primary(seen).into()),
        Check::StandbyLeader => Err("biha has no standby clusters".into()),
        Check::Replica => replica(conditions, seen, is_open),
        Check::ReadOnly if is_open => has_tags(conditions, seen),
        // A leader that has lost its quorum can still be read.
        Check::ReadOnly if !seen.server.in_recovery && seen.server.accepts_sessions => {
            has_no_doubtful_rows(seen)?;
            has_tags(conditions, seen)
        }
        Check::ReadOnly => replica(conditions, seen, is_open),
        Check::ReadOnlySynchronous | Check::ReadOnlyQuorum if is_open => has_tags(conditions, seen),
        Check::Synchronous | Check::ReadOnlySynchronous => {
            counted(Standby::Synchronous, conditions, seen, is_open)
        }
        Check::Quorum | Check::ReadOnlyQuorum => counted(Standby::Quorum, conditions, seen, is_open),
        Check::Asynchronous => counted(Standby::Asynchronous, conditions, seen, is_open),
        Check::Health => accepts(seen),
        Check::Liveness => alive(seen),
        Check::Readiness if is_open => Ok(()),
        Check::Readiness if is_referee(seen) => accepts(seen),
        Check::Readiness => ready(conditions, seen, is_open),
    }
}

fn is_referee(seen: &Snapshot) -> bool {
    seen.node().is_some_and(|id| seen.is_referee(id))
}

fn not_primary(seen: &Snapshot) -> String {
    match seen.state(false) {
        NodeState::LeaderRw | NodeState::LeaderRo => {
            "this node is the leader, but does not accept writes now: too few members respond, or a switchover is in progress".to_owned()
        }
        state => format!("this node is {}", state.name()),
    }
}

fn has_tags(conditions: &Conditions, seen: &Snapshot) -> Result<(), Diagnostic> {
    let missing = conditions.tags.iter().find(|(name, value)| seen.facts.tags.get(name) != Some(value));
    missing.map_or(Ok(()), |(name, value)| Err(failure!("this node does not have the tag {name}={value}")))
}

fn has_no_doubtful_rows(seen: &Snapshot) -> Result<(), Diagnostic> {
    match seen.has_doubtful_rows {
        true => Err("this node may have rows that the cluster has discarded".into()),
        false => Ok(()),
    }
}

fn accepts(seen: &Snapshot) -> Result<(), Diagnostic> {
    match seen.server.accepts_sessions {
        true => Ok(()),
        false => Err("the server is starting and does not accept connections yet".into()),
    }
}

/// Does this node follow, and does it let clients read?
fn replica(conditions: &Conditions, seen: &Snapshot, is_open: bool) -> Result<(), Diagnostic> {
    follower(conditions, seen, is_open)?;
    let is_false =
        |value: &String| ["false", "off", "no", "0"].contains(&value.to_ascii_lowercase().as_str());
    if !seen.facts.tags.get("noloadbalance").is_none_or(is_false) {
        return Err("this node has the tag noloadbalance".into());
    }
    match seen.refuses_readers {
        true => Err("this node refuses clients while it is a follower: biha.flw_ro is off".into()),
        false => Ok(()),
    }
}

fn follower(conditions: &Conditions, seen: &Snapshot, is_open: bool) -> Result<(), Diagnostic> {
    if is_referee(seen) {
        return Err("this node is a referee: it votes, and has no data to serve".into());
    }
    if is_open || !seen.server.in_recovery {
        return Err("this node is not a follower: its server is not in recovery".into());
    }
    if let Some(error) = seen.status.as_ref().and_then(|status| status.error.as_ref()) {
        return Err(failure!("this node is in NODE_ERROR: {}", error.text));
    }
    // A node that receives the WAL from another member instead is still current.
    let stalled = seen.status.as_ref().filter(|status| {
        status.is_stalled(status.node)
            && !(status.wal_sources.contains_key(&status.node) && seen.server.streaming)
    });
    if let Some(failure) = stalled.and_then(|status| status.describe_probe_failure(status.node)) {
        return Err(failure.into());
    }
    has_no_doubtful_rows(seen)?;
    accepts(seen)?;
    match seen.standing {
        standing if standing.allows(Use::ServeReaders) => {}
        Standing::Pending => {
            return Err("the last repair of this node is not verified yet".into());
        }
        standing => return Err(standing.describe(seen.node().unwrap_or_default()).into()),
    }
    has_tags(conditions, seen)?;
    within(conditions.lag, conditions, seen)?;
    match &conditions.state {
        Some(wanted) if wanted != replication_state(seen) => {
            Err(failure!("replication is \"{}\", not \"{wanted}\"", replication_state(seen)))
        }
        _ => Ok(()),
    }
}

/// State of a follower's replication, in Patroni's words.
pub fn replication_state(seen: &Snapshot) -> &'static str {
    if seen.server.streaming { "streaming" } else { "in archive recovery" }
}

fn within(lag: Option<u64>, conditions: &Conditions, seen: &Snapshot) -> Result<(), Diagnostic> {
    let behind = if conditions.received { seen.receive_lag() } else { seen.replay_lag() };
    match (lag, behind) {
        (Some(most), Some(behind)) if behind > most => {
            Err(failure!("this node is {behind} bytes behind, more than {most}"))
        }
        _ => Ok(()),
    }
}

fn counted(
    wanted: Standby,
    conditions: &Conditions,
    seen: &Snapshot,
    is_open: bool,
) -> Result<(), Diagnostic> {
    replica(conditions, seen, is_open)?;
    let found = seen.node().map_or(Standby::Asynchronous, |node| seen.standby(node));
    if found == wanted {
        return Ok(());
    }
    Err(match found {
        Standby::Synchronous => "every commit waits for this node (/sync)",
        Standby::Quorum => {
            "each commit waits for some of several followers, of which this node is one (/quorum)"
        }
        Standby::Asynchronous => "no commit waits for this node (/async)",
    }
    .into())
}

fn alive(seen: &Snapshot) -> Result<(), Diagnostic> {
    // This does not use the snapshot's time, because the snapshot itself may be old.
    let silent = seen.status.as_ref().map(|status| clock::boottime().saturating_sub(status.published));
    match silent {
        Some(silent) if silent < HUNG => Ok(()),
        Some(silent) => Err(failure!("biha's controller has not responded for {} s", silent / 1000)),
        None => Err("biha's controller is not running; see the server log".into()),
    }
}

fn ready(conditions: &Conditions, seen: &Snapshot, is_open: bool) -> Result<(), Diagnostic> {
    follower(conditions, seen, is_open)?;
    if !seen.server.streaming {
        return Err("this node is not streaming from the leader".into());
    }
    within(Some(conditions.lag.unwrap_or(READY_LAG)), conditions, seen)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn queries_are_decoded_and_words_that_mean_nothing_are_passed_over() {
        for nothing in ["", "x=y&&=&lag", "lag=", "lag=%20&mode=&replication_state=&tag_zone="] {
            assert_eq!(Conditions::parse(nothing).unwrap(), Conditions::default(), "{nothing}");
        }
        let state = |text: &str| Some(text.to_owned());
        let conditions =
            Conditions::parse("check=1&lag=1kB&lag=2kB&mode=write&tag_zone=a&replication_state=streaming")
                .unwrap();
        let expected = Conditions {
            lag: Some(1024),
            received: true,
            state: state("streaming"),
            tags: vec![("zone".into(), "a".into())],
        };
        assert_eq!(conditions, expected);
        for query in [
            "lag=10%20MB&replication_state=in%20archive%20recovery",
            "l%61g=10+MB&replication_state=in+archive+recovery",
        ] {
            let conditions = Conditions::parse(query).unwrap();
            let expected = Conditions {
                lag: Some(10 << 20),
                state: state("in archive recovery"),
                ..Conditions::default()
            };
            assert_eq!(conditions, expected, "{query}");
        }
        assert!(
            Conditions::parse("lag=much")
                .unwrap_err()
                .message
                .contains("\"much\" is not a valid amount of WAL")
        );
    }
}
