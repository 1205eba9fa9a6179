//! The checks at the end of a round, all together.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::chaos::check::losses::{REPLICATION_DELAY, wrong_loss};
use crate::chaos::check::{content, coverage, liveness, old_leader};
use crate::chaos::leadership;
use crate::chaos::linearizability::{Call, Initial, Outcome, check};
use crate::chaos::record::{RoundRecord, StepRecord};
use crate::chaos::report::{Report, StepReport};
use crate::chaos::timing::{LEASE_MIN, is_safety_only};
use crate::chaos::varied;
use crate::chaos::workload::{INITIAL, Observations, RegisterCall};
use crate::cluster::Cluster;
use crate::scenario;
use crate::verdict::LoadRecord;

/// The properties of a round that decide which checks apply.
#[derive(Clone, Copy, Debug)]
pub struct Criteria {
    /// No acknowledged commit may be lost.
    pub lossless: bool,
    /// Recovery must meet the time limit of L1.
    pub timed: bool,
    /// The round has faults, and not only planned operations.
    pub has_faults: bool,
}

/// Checks everything that the clients, the nodes and the harness have recorded of a round.
pub fn judge(
    cluster: &Cluster,
    criteria: Criteria,
    load: &LoadRecord,
    seen: &Observations,
    record: RoundRecord,
) -> Result<Report> {
    let verdict = scenario::judge(cluster, load)?;
    let Criteria { lossless, timed, has_faults } = criteria;
    let mut violations = record.violations.clone();
    for ack in old_leader::late_answers(load, seen, &record) {
        let step = during_step(&record.steps, ack.acked);
        violations.push(format!("acknowledged by an old leader: {step} {ack:?}"));
    }
    let refused = verdict.refused.iter();
    violations.extend(refused.map(|key| format!("there, though nothing was said to be committed: {key:?}")));
    let mut steps: Vec<StepReport> = record.steps.iter().map(|step| report_step(step, load)).collect();
    let late = |(step, report): (&StepRecord, &StepReport)| {
        liveness::first_write_too_late(&step.step, report.first_write)
    };
    violations.extend(record.steps.iter().zip(&steps).filter(|_| timed).filter_map(late));
    let mut wrongly_lost: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ack in &verdict.lost {
        let index = record.steps.iter().rposition(|step| step.began <= ack.acked + REPLICATION_DELAY);
        if let Some(index) = index {
            steps[index].lost += 1;
        }
        let step = index.map(|index| &record.steps[index]).filter(|_| !lossless);
        if let Some(wrong) = wrong_loss(step, ack, &record.lost_transactions) {
            wrongly_lost.entry((index, wrong)).or_default().push(ack);
        }
    }
    for ((_, wrong), acks) in wrongly_lost {
        let step = during_step(&record.steps, acks[0].acked);
        violations.push(format!("{} rows {wrong}, the first in {step} {:?}", acks.len(), acks[0]));
    }
    violations.extend(seen.wrong_sums.iter().map(|sum| format!("the sum of all accounts is wrong: {sum}")));
    violations.extend(verdict.expect_replicated_kept().err().map(|error| error.to_string()));
    violations.extend(seen.wrong_errors.iter().cloned());
    violations.extend(varied::violations(cluster)?);
    violations.extend(content::violations(cluster)?);
    violations.extend(check_registers(&seen.register_calls, lossless));
    violations.extend(shared_timelines(&seen.register_calls));
    let lease = i64::try_from(LEASE_MIN.as_micros())?;
    let leaderships = leadership::leaderships(&record.history.events, &record.interruptions, lease);
    violations.extend(leadership::violations(&leaderships));
    // Synchronous commits wait during the lag, which is most of a round that has only planned operations.
    violations.extend(
        coverage::too_few_operations(load, seen, is_safety_only()).into_iter().filter(|_| has_faults),
    );
    // Whether these faults hit depends on the speed of the machine.
    if !is_safety_only() {
        violations.extend(coverage::too_little_lag(&record.steps));
        violations.extend(coverage::no_rewind_killed(&record.steps));
    }
    ensure!(!record.history.events.is_empty(), "no node has recorded any event");
    Ok(Report {
        steps,
        acknowledged: verdict.acknowledged,
        sums: seen.sums,
        transfers: seen.transfers,
        register_calls: seen.register_calls.len(),
        violations,
    })
}

/// Names the step during which something happened.
fn during_step(steps: &[StepRecord], at: Instant) -> String {
    match steps.iter().rposition(|step| step.began <= at + REPLICATION_DELAY) {
        Some(index) => {
            let step = &steps[index];
            let since = at.saturating_duration_since(step.began).as_millis();
            format!("step {} ({}), {since} ms after its beginning:", index + 1, step.step)
        }
        None => "before the first fault:".to_owned(),
    }
}

fn report_step(step: &StepRecord, load: &LoadRecord) -> StepReport {
    StepReport {
        name: step.step.name(),
        faults: step.step.faults.len() - step.missed,
        missed: step.missed,
        // An outage counts if it ends within this time, and it ends with the first write after it, which comes a moment after
        // the cluster was found to have healed.
        outage: load.outage_between(step.began, step.healed + Duration::from_secs(1)),
        leaderless: step.leaderless,
        first_write: load.time_to_write(step.leader_since),
        healed: step.healed - step.undone,
        lost: 0,
        manual_repairs: step.manual_repairs,
    }
}

/// Checks the registers' histories: in a lossless round the whole of each, and in an asynchronous one the part of each
/// timeline, because a failover may take back the last writes on the timeline before.
fn check_registers(entries: &[RegisterCall], lossless: bool) -> Vec<String> {
    let mut histories: BTreeMap<(u64, u32), Vec<Call>> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.answered_by.is_some()) {
        let timeline = entry.answered_by.filter(|_| !lossless).map_or(0, |(timeline, _)| timeline);
        histories.entry((entry.key, timeline)).or_default().push(entry.call);
    }
    // A write that was not answered may have happened on any timeline.
    let unanswered =
        entries.iter().filter(|entry| entry.answered_by.is_none() && entry.call.outcome != Outcome::Done);
    for entry in unanswered {
        for (_, calls) in histories.iter_mut().filter(|((key, _), _)| *key == entry.key) {
            calls.push(entry.call);
        }
    }
    let initial = if lossless { Initial::Is(INITIAL) } else { Initial::AnyOne };
    let judged = histories.iter().map(|((key, timeline), calls)| {
        let wrong = check(calls, initial).err()?;
        let where_ = if lossless { String::new() } else { format!(" on timeline {timeline}") };
        Some(format!("register {key}{where_} is not linearizable: {wrong}"))
    });
    judged.flatten().collect()
}

/// Describes timelines on which two nodes have answered clients.
fn shared_timelines(entries: &[RegisterCall]) -> Vec<String> {
    let mut owners: BTreeMap<u32, u32> = BTreeMap::new();
    let mut found = Vec::new();
    for (timeline, node) in entries.iter().filter_map(|entry| entry.answered_by) {
        let owner = *owners.entry(timeline).or_insert(node);
        if owner != node {
            found.push(format!("nodes {owner} and {node} both answered on timeline {timeline}"));
        }
    }
    found.dedup();
    found
}
