//! Promise S2: once a new leader has answered a client, no old leader answers one any more. That holds for the oracle's
//! writes and for calls to registers.

use std::collections::BTreeMap;

use crate::chaos::check::losses::REPLICATION_DELAY;
use crate::chaos::record::{RoundRecord, StepRecord};
use crate::chaos::timing::LEASE_MAX;
use crate::chaos::workload::{Observations, RegisterCall};
use crate::verdict::{Ack, Key, LoadRecord, stale};

/// The calls to a register are treated as those of a client whose number is this plus the register's.
const FIRST_REGISTER: u32 = 2000;

/// The answers that an old leader gave after the new one's first. Answers that were on their way while clients were cut off
/// from the old leader are not among them.
pub fn late_answers(load: &LoadRecord, seen: &Observations, round: &RoundRecord) -> Vec<Ack> {
    let calls = seen.register_calls.iter().filter_map(as_ack);
    let mut answers: Vec<Ack> = load.acks.iter().copied().chain(calls).collect();
    answers.sort_by_key(|ack| ack.acked);
    let leaders = leaders_by_term(round);
    let was_delayed = |ack: &Ack| {
        let leader = leaders.get(&ack.timeline).copied();
        round.steps.iter().any(|step| step.may_have_delayed(ack, leader))
    };
    stale(&answers).into_iter().filter(|ack| !was_delayed(ack)).collect()
}

fn as_ack(entry: &RegisterCall) -> Option<Ack> {
    let (timeline, _) = entry.answered_by?;
    let client = FIRST_REGISTER + u32::try_from(entry.key).ok()?;
    let key = Key { client, seq: entry.call.value };
    Some(Ack { key, timeline, xid: 0, sent: entry.sent, acked: entry.acked })
}

/// The leader of each term. A term's number is that of the leader's timeline.
fn leaders_by_term(round: &RoundRecord) -> BTreeMap<u32, u32> {
    let seen = round.steps.iter().flat_map(|step| [step.before, step.after]);
    let is_election = |event: &str| matches!(event, "FAILOVER" | "SWITCHOVER");
    let events = round.history.events.iter().filter(|event| is_election(&event.event));
    let recorded = events.map(|event| (event.term, event.node));
    seen.map(|(node, term)| (term, node)).chain(recorded).collect()
}

impl StepRecord {
    /// Can this answer have been given before the leader's lease ended, and have arrived late because clients were cut off
    /// from the leader?
    fn may_have_delayed(&self, ack: &Ack, leader: Option<u32>) -> bool {
        let cut_off = leader.is_some_and(|node| self.cut_off.contains(&node));
        cut_off && ack.sent <= self.began + LEASE_MAX + REPLICATION_DELAY && ack.acked >= self.began
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::chaos::leadership::Event;
    use crate::chaos::linearizability::{Call, Outcome};
    use crate::chaos::plan::FaultKind;
    use crate::chaos::record::tests::step_record;

    const MS: Duration = Duration::from_millis(1);

    /// A row that the leader of term 3 acknowledged 2 s after the beginning of a step, and a read of a register that was sent
    /// `sent` ms after it, and answered on `timeline` at 3 s.
    fn seen(step: &StepRecord, timeline: u32, sent: u32) -> (LoadRecord, Observations) {
        let at = |ms| step.began + MS * ms;
        let ack =
            Ack { key: Key { client: 1, seq: 1 }, timeline: 3, xid: 1, sent: at(1990), acked: at(2000) };
        let call = Call { write: false, value: 7, from: 0, to: 1, outcome: Outcome::Done };
        let (sent, acked) = (at(sent), at(3000));
        let entry = RegisterCall { key: 2, call, answered_by: Some((timeline, 1)), sent, acked };
        let (acks, refused, errors) = (vec![ack], Vec::new(), BTreeMap::new());
        let record = LoadRecord {
            acks,
            replicated: Vec::new(),
            refused,
            errors,
            started: step.began,
            ended: at(60_000),
        };
        (record, Observations { register_calls: vec![entry], ..Observations::default() })
    }

    fn found(step: StepRecord, timeline: u32, sent: u32) -> usize {
        let (record, seen) = seen(&step, timeline, sent);
        let mut round = RoundRecord { steps: vec![step], ..RoundRecord::default() };
        let elected = Event { at: 0, node: 2, term: 1, event: "FAILOVER".into() };
        round.history.events.insert(elected);
        late_answers(&record, &seen, &round).len()
    }

    #[test]
    fn a_late_answer_of_an_old_leader_to_a_registers_client_is_found() {
        assert_eq!(found(step_record(FaultKind::KillNode), 2, 900), 1);
        assert_eq!(found(step_record(FaultKind::KillNode), 3, 900), 0);
    }

    #[test]
    fn an_answer_may_be_late_only_of_the_leader_that_clients_were_cut_off_from() {
        let cut_off =
            |nodes: &[u32]| StepRecord { cut_off: nodes.to_vec(), ..step_record(FaultKind::Silence) };
        // Node 1 led in term 2, and node 2 in term 1.
        assert_eq!(found(cut_off(&[1]), 2, 900), 0);
        assert_eq!(found(cut_off(&[2]), 2, 900), 1);
        assert_eq!(found(cut_off(&[1]), 1, 900), 1);
        assert_eq!(found(cut_off(&[2]), 1, 900), 0);
        assert_eq!(found(cut_off(&[1]), 2, 1100), 1, "its lease was over");
    }
}
