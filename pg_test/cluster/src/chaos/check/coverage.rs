//! Checks that a round has done enough for the other checks to mean something.

use std::time::Duration;

use crate::chaos::linearizability::Outcome;
use crate::chaos::plan::FaultKind;
use crate::chaos::record::StepRecord;
use crate::chaos::workload::{Observations, REGISTERS};
use crate::verdict::LoadRecord;

// The smallest numbers of operations for each second of a round. They are a tenth of what rounds reach.

/// Reads of each register, and writes of each register.
const REGISTER_CALLS: f64 = 0.4;
/// Transfers between accounts.
const TRANSFERS: f64 = 3.0;
/// Reads of the sum of all accounts.
const SUMS: f64 = 3.0;
/// Scripts of varied statements.
const SCRIPTS: f64 = 1.0;
/// Rows written by the oracle's clients.
const ROWS: f64 = 8.0;
/// A round that shares the machine with others must only show that its clients have worked.
const SHARED_MACHINE_DIVISOR: u32 = 10;

/// Describes each operation that was done too rarely.
pub fn too_few_operations(record: &LoadRecord, seen: &Observations, shares_machine: bool) -> Vec<String> {
    let time = (record.ended - record.started) / if shares_machine { SHARED_MACHINE_DIVISOR } else { 1 };
    let mut found = Vec::new();
    for key in 1..=REGISTERS {
        for (write, name) in [(false, "reads"), (true, "writes")] {
            let calls =
                seen.register_calls.iter().filter(|entry| entry.key == key && entry.call.write == write);
            let done = calls.filter(|entry| entry.call.outcome == Outcome::Done).count();
            found.extend(too_few(REGISTER_CALLS, time, done, &format!("{name} of register {key}")));
        }
    }
    found.extend(too_few(TRANSFERS, time, seen.transfers, "transfers"));
    found.extend(too_few(SCRIPTS, time, seen.scripts, "varied scripts"));
    found.extend(too_few(SUMS, time, seen.sums, "sums"));
    found.extend(too_few(ROWS, time, record.acks.len(), "rows of the oracle"));
    found
}

fn too_few(rate: f64, time: Duration, count: usize, name: &str) -> Option<String> {
    let seconds = time.as_secs_f64();
    #[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
    let rarely = (count as f64) < rate * seconds;
    rarely.then(|| format!("too little was seen: {count} {name} in {seconds:.0} s, and not {rate} a second"))
}

/// Describes it if the round had rewinds to kill, and came too late for each of them.
pub fn no_rewind_killed(steps: &[StepRecord]) -> Option<String> {
    let rewinds = || {
        steps.iter().filter(|step| step.step.faults.iter().any(|fault| fault.kind == FaultKind::RewindKilled))
    };
    let none = rewinds().next().is_some() && rewinds().all(|step| step.missed > 0);
    none.then(|| format!("no pg_rewind was killed in {} attempts", rewinds().count()))
}

/// Describes it if the followers lagged in fewer than half of the planned operations.
pub fn too_little_lag(steps: &[StepRecord]) -> Option<String> {
    let planned = || steps.iter().filter(|step| step.step.is_planned());
    let (all, missed) = (planned().count(), planned().filter(|step| step.missed > 0).count());
    (2 * missed > all).then(|| format!("no follower lagged in {missed} of {all} planned operations"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Instant;

    use super::*;
    use crate::chaos::linearizability::Call;
    use crate::chaos::record::tests::step_record;
    use crate::chaos::workload::RegisterCall;
    use crate::verdict::{Ack, Key};

    /// A round of a minute with `calls` reads and `calls` writes of each register, and `others` of each other operation.
    fn minute(calls: usize, others: usize) -> (LoadRecord, Observations) {
        let started = Instant::now();
        let key = Key { client: 1, seq: 1 };
        let ack = Ack { key, timeline: 1, xid: 1, sent: started, acked: started };
        let run = LoadRecord {
            acks: vec![ack; others],
            replicated: Vec::new(),
            refused: Vec::new(),
            errors: BTreeMap::new(),
            started,
            ended: started + Duration::from_secs(60),
        };
        let mut seen =
            Observations { sums: others, scripts: others, transfers: others, ..Observations::default() };
        for key in 1..=REGISTERS {
            for write in [false, true] {
                let call = Call { write, value: 1, from: 0, to: 1, outcome: Outcome::Done };
                let entry =
                    RegisterCall { key, call, answered_by: Some((1, 1)), sent: started, acked: started };
                seen.register_calls.extend(vec![entry; calls]);
            }
        }
        (run, seen)
    }

    #[test]
    fn what_was_done_too_rarely_is_found() {
        let found = |(run, seen): (LoadRecord, Observations)| too_few_operations(&run, &seen, false).len();
        assert_eq!(found(minute(24, 480)), 0);
        assert_eq!(found(minute(23, 480)), 2 * 6);
        assert_eq!(found(minute(24, 179)), 3);
        let (run, mut seen) = minute(24, 480);
        let write = seen.register_calls.iter_mut().find(|entry| entry.key == 2 && entry.call.write).unwrap();
        write.call.outcome = Outcome::Unknown;
        assert!(too_few_operations(&run, &seen, false)[0].contains("23 writes of register 2 in 60 s"));
        assert_eq!(too_few_operations(&run, &seen, true), Vec::<String>::new());
    }

    #[test]
    fn a_round_that_killed_no_rewind_is_found() {
        let missed = StepRecord { missed: 1, ..step_record(FaultKind::RewindKilled) };
        assert_eq!(no_rewind_killed(&[step_record(FaultKind::KillNode)]), None);
        assert!(no_rewind_killed(&[step_record(FaultKind::KillNode), missed.clone()]).is_some());
        assert_eq!(no_rewind_killed(&[missed, step_record(FaultKind::RewindKilled)]), None);
    }
}
