//! Verifies this node's last repair as soon as the node follows or leads, and publishes the result.

use std::time::{Duration, Instant};

use biha_core::{Diagnostic, NodeState, Position, Replay, Term, failure};
use pgrx::{log, warning};

use super::{Job, own_state};
use crate::board::verification::{RepairCheck, repair_check, set_repair_check};
use crate::board::{self, Status};
use crate::files::{fault, paths};
use crate::pg::{control, recovery};
use crate::verify::Error;
use crate::verify::connection::Addresses;
use crate::verify::repair;
use crate::verify::repair_verdict::RepairVerdict;
use crate::verify::report::Finding;
use crate::wal::footprint::Footprint;
use crate::{lifecycle, wal};

/// Readers are kept away until the result is known, so the agent checks for it often.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After its attempts have failed for so long, a leader works without restrictions. The followers with which it must compare itself may
/// need a copy of its data first.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_RETRY: Duration = Duration::from_millis(250);
const MAX_RETRY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct RepairVerifier {
    job: Option<Job<RepairVerdict>>,
    failures: Option<Failures>,
}

/// The attempts in one term that have not passed.
struct Failures {
    term: Term,
    since: Instant,
    retry_at: Instant,
}

impl RepairVerifier {
    /// Returns how soon this is to be called again; `None` if there is no hurry.
    pub fn maintain(&mut self, status: &Status) -> Option<Duration> {
        if matches!(repair_check(), RepairCheck::NotNeeded | RepairCheck::Passed(_)) {
            return None;
        }
        self.failures.take_if(|failures| failures.term != status.term);
        if let Some(result) = self.job.as_mut().and_then(|job| job.poll(status)) {
            self.job = None;
            self.conclude(status, result);
            return Some(POLL_INTERVAL);
        }
        let is_on_leaders_timeline = match own_state(status)? {
            NodeState::LeaderRw => true,
            NodeState::Follower => recovery::replayed().is_some_and(|end| end.timeline == status.term.0),
            _ => return None,
        };
        if recovery::accepts_sessions() && !fault::is_injected("hold-verification") {
            if recovery::in_progress() && matches!(recovery::activity(), Replay::Paused | Replay::Delayed) {
                postpone("replay is delayed or paused".into());
            }
            let is_due = self.failures.as_ref().is_none_or(|failures| failures.retry_at <= Instant::now());
            if self.job.is_none() && is_on_leaders_timeline && is_due {
                self.start(status);
            }
        }
        let is_stuck =
            self.failures.as_ref().is_some_and(|failures| failures.since.elapsed() > FAILURE_TIMEOUT);
        (repair_check() == RepairCheck::Pending && !is_stuck).then_some(POLL_INTERVAL)
    }

    fn start(&mut self, status: &Status) {
        let Some(footprint) = Footprint::load() else { return publish(RepairCheck::NotNeeded) };
        let (Some(addresses), me) = (Addresses::of(status), status.node) else { return };
        if let Some(reason) = &footprint.unknown {
            log!("comparing all data to verify this node's repair, because {reason}");
        }
        self.job = Some(Job::start(status, move |caller| repair::verify(&addresses, me, &footprint, caller)));
    }

    fn conclude(&mut self, status: &Status, result: Result<RepairVerdict, Error>) {
        let now = Instant::now();
        let failures = self.failures.get_or_insert(Failures { term: status.term, since: now, retry_at: now });
        let failing_for = now - failures.since;
        failures.retry_at = now + (failing_for / 2).clamp(MIN_RETRY, MAX_RETRY);
        let obstacle = match result {
            Ok(RepairVerdict::Passed(text)) => return pass(text),
            Ok(RepairVerdict::LeaderDiffers(findings)) => {
                let text = save_evidence(&findings);
                warning!("the nodes hold different data: {text}");
                return pass(format!(
                    "this node is intact, but the leader is not, so run \"bihactl verify\": {text}"
                ));
            }
            Ok(RepairVerdict::NeedsRebuild(findings)) => {
                let text = save_evidence(&findings);
                warning!("the nodes hold different data: {text}");
                return pass(format!(
                    "the tables are equal, but an index or a map must be rebuilt, so run \"bihactl verify\": {text}"
                ));
            }
            Ok(RepairVerdict::Failed(findings)) => {
                failures.retry_at = now + MAX_RETRY;
                let text = save_evidence(&findings);
                warning!("the verification of this node's repair failed: {text}");
                return publish(RepairCheck::Failed(text));
            }
            Ok(RepairVerdict::Undecided(findings)) => {
                failures.retry_at = now + MAX_RETRY;
                let text = save_evidence(&findings);
                warning!(
                    "the verification of this node's repair failed, and no copy is known to be intact: {text}"
                );
                return publish(RepairCheck::Undecided(text));
            }
            Err(error @ Error::Unsupported(_)) => return postpone(error.to_string()),
            Ok(RepairVerdict::Incomplete(reason)) => reason,
            Err(error) => error.to_string(),
        };
        if failing_for >= FAILURE_TIMEOUT && !recovery::in_progress() {
            postpone(obstacle);
        } else {
            log!("the verification of this node's repair will be repeated: {obstacle}");
        }
    }
}

fn publish(state: RepairCheck) {
    set_repair_check(state);
    board::latches().wake_controller();
}

fn pass(text: String) {
    // If the file survives, the next start repeats the verification.
    if let Err(error) = Footprint::remove() {
        warning!("could not remove file \"{}\": {error}", paths::UNVERIFIED);
    }
    log!("verified this node's repair: {text}");
    publish(RepairCheck::Passed(text));
}

fn postpone(reason: String) {
    if repair_check() == RepairCheck::Pending {
        log!("this node's repair is not verified: {reason}");
        publish(RepairCheck::Postponed(reason));
    }
}

/// Saves the findings and the pages that they name, and describes them.
fn save_evidence(findings: &[Finding]) -> String {
    let count: u64 = findings.iter().map(|finding| finding.count).sum();
    let place = match crate::verify::evidence::save(findings) {
        Ok(()) => format!("see \"{}\"", paths::EVIDENCE),
        Err(error) => format!("the evidence was not saved: {error}"),
    };
    format!("{} ({count} in total; {place})", findings.first().map(Finding::to_string).unwrap_or_default())
}

/// Requires a comparison of all data if the WAL of a crashed primary continues after `end`, where it cannot be read. Crash recovery
/// ends there without an error, although the data files may have later changes.
pub fn check_crashed_wal(end: Position) -> Result<(), Diagnostic> {
    let Some((timeline, control)) =
        lifecycle::crashed_timeline().filter(|own| *own >= end.timeline).zip(control::read())
    else {
        return Ok(());
    };
    if wal::own_reader(&control, timeline)?.has_pages_after(end.lsn) {
        lifecycle::require_full_verification(end.lsn)
            .map_err(|error| failure!("could not write file \"{}\": {error}", paths::UNVERIFIED))?;
    }
    Ok(())
}
