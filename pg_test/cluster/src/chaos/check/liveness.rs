//! Promise L1: soon after the faults are undone and a majority of the nodes lives, a leader takes writes and clients get
//! answers, without an operator's help.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use crate::chaos::fault::ManualRepair;
use crate::chaos::plan::Step;
use crate::chaos::timing::{LEASE_MAX, LONG_TIMEOUT, is_safety_only};
use crate::cluster::Cluster;
use crate::comparison::repairs_since;
use crate::wait::wait_until;

/// Two election timeouts: one until the loss is noticed, and one for an election that has to be repeated.
const ELECTION: Duration = LEASE_MAX.saturating_mul(2);
/// A promotion, with the end of recovery and the first round of heartbeats.
const PROMOTION: Duration = Duration::from_millis(500);
/// What a busy machine adds: two processors serve all servers, all clients, and whatever else is tested at the same time.
const BUSY_MACHINE: Duration = Duration::from_millis(1500);
/// A node that was started meanwhile waits so long for voters that are away before it stands: they may hold the last commits.
/// Two faults at once can leave only such nodes.
const AWAY_VOTERS: Duration = LEASE_MAX.saturating_mul(5);
/// How long there may be no leader that takes writes.
const LEADERLESS_MAX: Duration = ELECTION.saturating_add(PROMOTION).saturating_add(BUSY_MACHINE);
/// What rewinds may add: a stop, pg_rewind on the small database of a round, a start, and the replay until consistency.
const REWIND_MAX: Duration = Duration::from_secs(5);
/// A standby that commits wait for hears of the new leader, stops its WAL receiver, and connects.
const STANDBY: Duration = Duration::from_secs(1);
/// A client gives up a write that nobody answers after 1 s, and then tries up to four hosts that do not take writes.
const CLIENT: Duration = Duration::from_secs(2);
/// How long it may take from a node's taking writes until a client has an acknowledgement. Rounds show 1.4 s.
const FIRST_WRITE_MAX: Duration = STANDBY.saturating_add(CLIENT).saturating_add(BUSY_MACHINE);
/// How long there may be no leader after faults of disks and links, for which [`LEADERLESS_MAX`] does not hold.
const LEADERLESS_EVER: Duration = Duration::from_secs(15);
/// States in which a node knows where its WAL ends, and can vote or lead.
const ELECTABLE: [&str; 5] = ["CSTATE_FORMING", "FOLLOWER", "CANDIDATE", "LEADER_RO", "LEADER_RW"];

/// The time without a leader, from the moment at which a majority of the nodes could first vote and lead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leaderless {
    /// The whole time.
    pub total: Duration,
    /// The part of it in which the majority was lost again because nodes were being rewound.
    pub rewinding: Duration,
}

/// Waits for a leader that accepts writes. Returns how long there was none, and when a node first said that it accepts writes.
pub fn wait_leader(cluster: &Cluster) -> Result<(Leaderless, Instant)> {
    let mut alive: Option<Instant> = None;
    let marks: Vec<u64> = cluster.nodes().iter().map(|node| node.log_mark()).collect();
    let (mut repairing, mut last_asked) = (Duration::ZERO, Instant::now());
    let waited = wait_until("a leader that takes writes", LONG_TIMEOUT, || {
        // The time is taken before the nodes are asked, because their answers may take long.
        let asked = Instant::now();
        let mut leader_since = None;
        let mut states = Vec::new();
        for node in cluster.nodes() {
            let state = node.own_status().map_or_else(|error| format!("{error:#}"), |own| own.state);
            if state == "LEADER_RW" {
                leader_since.get_or_insert_with(Instant::now);
            }
            states.push(state);
        }
        if is_majority(&states) {
            alive.get_or_insert(asked);
        } else if alive.is_some()
            && cluster
                .nodes()
                .iter()
                .zip(&marks)
                .any(|(node, mark)| repairs_since(node, *mark).is_ok_and(|count| count > 0))
        {
            // After two failovers, the voters that have elected the leader may all stop for a rewind.
            repairing += asked - last_asked;
        }
        last_asked = asked;
        let now = leader_since.unwrap_or_else(Instant::now);
        let leaderless = alive.map_or(Duration::ZERO, |alive| now - alive);
        if leader_since.is_some() {
            return Ok(Ok((Leaderless { total: leaderless, rewinding: repairing }, now)));
        }
        if leaderless > LEADERLESS_EVER && !is_safety_only() {
            return Ok(Err(anyhow!("nobody takes writes {leaderless:?} after a majority lived: {states:?}")));
        }
        Err(format!("{states:?}"))
    });
    waited.and_then(|leader| leader).context("L1")
}

fn is_majority(states: &[String]) -> bool {
    let electable = states.iter().filter(|state| ELECTABLE.contains(&state.as_str())).count();
    electable > states.len() / 2
}

/// Describes it if there was no leader for too long.
pub fn leader_too_late(step: &Step, leaderless: Leaderless) -> Option<String> {
    let (took, rewind) = (leaderless.total, leaderless.rewinding.min(REWIND_MAX));
    let excused = step.faults.iter().any(|fault| fault.kind.slows());
    let away_voters = if step.faults.len() > 1 { AWAY_VOTERS } else { Duration::ZERO };
    let allowed = LEADERLESS_MAX + away_voters + rewind;
    (took > allowed && !excused).then(|| {
        format!(
            "L1: {step}: nobody took writes for {took:?} after a majority lived; {allowed:?} are allowed: two election \
             timeouts ({ELECTION:?}), a promotion ({PROMOTION:?}), a machine that is busy ({BUSY_MACHINE:?}), waiting for \
             voters that are away ({away_voters:?}), rewinds ({rewind:?} of at most {REWIND_MAX:?})"
        )
    })
}

/// Describes it if clients got no acknowledgement for too long after a node had said that it takes writes.
pub fn first_write_too_late(step: &Step, took: Duration) -> Option<String> {
    let excused = step.faults.iter().any(|fault| fault.kind.slows());
    (took > FIRST_WRITE_MAX && !excused).then(|| {
        format!(
            "L1: {step}: no write was acknowledged for {took:?} after somebody led; {FIRST_WRITE_MAX:?} are allowed: a \
             standby that connects ({STANDBY:?}), a client that gives up and dials ({CLIENT:?}), a machine that is busy \
             ({BUSY_MACHINE:?})"
        )
    })
}

/// Describes the repairs that an operator must not have to make when `biha.autoreclone` is on.
pub fn unexpected_repairs(autoreclone: bool, step: &Step, repairs: &[ManualRepair]) -> Vec<String> {
    let unexpected = |repair: &&ManualRepair| autoreclone && !matches!(repair, ManualRepair::DamagedState(_));
    repairs
        .iter()
        .filter(unexpected)
        .map(|repair| format!("an operator was needed, with biha.autoreclone: {step}: {repair}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::plan::{Fault, FaultKind, Target};

    fn step(kinds: &[FaultKind]) -> Step {
        let fault = |&kind: &FaultKind| Fault { kind, target: Target::Leader, duration: 0, chance: 0 };
        Step { faults: kinds.iter().map(fault).collect(), gap: 0 }
    }

    #[test]
    fn a_late_leader_is_found_unless_a_disk_or_link_was_slow() {
        let leader_too_late =
            |step: &Step, total| leader_too_late(step, Leaderless { total, ..Leaderless::default() });
        let (in_time, too_late) = (LEADERLESS_MAX, LEADERLESS_MAX + Duration::from_millis(1));
        assert_eq!(leader_too_late(&step(&[FaultKind::KillNode]), in_time), None);
        assert!(
            leader_too_late(&step(&[FaultKind::KillNode]), too_late)
                .is_some_and(|text| text.contains("3s are allowed"))
        );
        let two_at_once = step(&[FaultKind::KillNode, FaultKind::FreezeLong]);
        assert_eq!(leader_too_late(&two_at_once, in_time + AWAY_VOTERS), None);
        assert!(leader_too_late(&two_at_once, too_late + AWAY_VOTERS).is_some());
        assert_eq!(leader_too_late(&step(&[FaultKind::KillNode, FaultKind::Loss]), too_late), None);
        assert_eq!(leader_too_late(&step(&[FaultKind::DiskHangs]), too_late), None);
    }

    #[test]
    fn a_rewind_extends_the_limit_only_by_its_own_bounded_duration() {
        let is_late = |rewinding, rest| {
            leader_too_late(&step(&[FaultKind::KillNode]), Leaderless { total: rewinding + rest, rewinding })
                .is_some()
        };
        let (second, moment) = (Duration::from_secs(1), Duration::from_millis(1));
        assert!(!is_late(second, LEADERLESS_MAX) && is_late(second, LEADERLESS_MAX + moment));
        assert!(!is_late(REWIND_MAX, LEADERLESS_MAX) && is_late(REWIND_MAX + moment, LEADERLESS_MAX));
    }

    #[test]
    fn a_late_first_write_is_found_unless_a_disk_or_link_was_slow() {
        let too_late = FIRST_WRITE_MAX + Duration::from_millis(1);
        assert_eq!(first_write_too_late(&step(&[FaultKind::KillAll]), FIRST_WRITE_MAX), None);
        assert!(
            first_write_too_late(&step(&[FaultKind::KillAll]), too_late)
                .is_some_and(|text| text.contains("4.5s are allowed"))
        );
        assert_eq!(first_write_too_late(&step(&[FaultKind::KillAll, FaultKind::DiskSlow]), too_late), None);
    }

    #[test]
    fn a_majority_can_vote_and_lead() {
        let states = |list: &[&str]| list.iter().map(|state| (*state).to_owned()).collect::<Vec<_>>();
        assert!(is_majority(&states(&["FOLLOWER", "CSTATE_FORMING", "NODE_ERROR"])));
        assert!(!is_majority(&states(&["FOLLOWER", "STARTUP", "NODE_ERROR"])));
        assert!(!is_majority(&states(&["FOLLOWER", "CANDIDATE", "refused", "refused"])));
    }

    #[test]
    fn with_autoreclone_no_repair_is_needed_unless_a_state_file_was_damaged() {
        let repairs = [
            ManualRepair::DamagedState(1),
            ManualRepair::HalfRewound(2),
            ManualRepair::ErrorReset(3, "REWIND_FAILED".into()),
        ];
        assert_eq!(unexpected_repairs(true, &step(&[FaultKind::DiskFull]), &repairs).len(), 2);
        assert!(unexpected_repairs(false, &step(&[FaultKind::DiskFull]), &repairs).is_empty());
    }
}
