//! Which acknowledged rows a fault may cost in an asynchronous round, and that the node that had them lists them as lost.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::chaos::record::{LostTransactions, StepRecord};
use crate::chaos::timing::LEASE_MAX;
use crate::cluster::Cluster;
use crate::verdict::Ack;

/// How far replication may be behind the leader, and how late a client may note an answer.
pub const REPLICATION_DELAY: Duration = Duration::from_millis(500);

/// Adds the transactions that any node lists as lost to `lost`.
pub fn read_lost_transactions(cluster: &Cluster, lost: &mut LostTransactions) -> Result<()> {
    let sql = "SELECT DISTINCT timeline, xid FROM biha.lost_transactions() WHERE kind LIKE 'commit%'";
    for node in cluster.nodes() {
        for row in node.biha(sql).with_context(|| format!("node {}'s lost transactions", node.id))? {
            let field = |n: usize| row[n].as_deref().context("null in biha.lost_transactions()");
            lost.insert((field(0)?.parse()?, field(1)?.parse()?));
        }
    }
    Ok(())
}

/// Says what is wrong with the loss of a row. `step` is the step in which it was lost, or `None` in a lossless round, where
/// nothing may be lost.
pub fn wrong_loss(step: Option<&StepRecord>, ack: &Ack, listed: &LostTransactions) -> Option<&'static str> {
    match step.filter(|step| step.may_lose(ack)) {
        None => Some("lost"),
        Some(step) if step.must_list() && !listed.contains(&(ack.timeline, ack.xid)) => {
            Some("lost, and listed by nobody")
        }
        Some(_) => None,
    }
}

impl StepRecord {
    /// May this acknowledged row be lost in an asynchronous round? Only if no other node had received it when its leader was
    /// lost. So nothing may be lost if the leader stayed the same or handed over in order, nothing that the leader at the end
    /// of the step acknowledged, and nothing that was sent after the old leader's lease had ended. A planned operation under lag
    /// may lose nothing, however many elections it takes.
    fn may_lose(&self, ack: &Ack) -> bool {
        let in_order = self.step.faults.iter().all(|fault| fault.kind.loses_nothing());
        let new_terms = self.after.1.saturating_sub(self.before.1);
        let lease_end = self.last_hit + LEASE_MAX;
        let answered_late = !self.cut_off.is_empty() || ack.acked <= lease_end + REPLICATION_DELAY;
        !self.step.is_planned()
            && new_terms > u32::from(in_order)
            && ack.timeline < self.after.1
            && ack.sent <= lease_end
            && answered_late
    }

    /// Must the node that had this lost row list it? Not if its data directory was removed, or its disk had no room for the
    /// WAL that is kept for the list.
    fn must_list(&self) -> bool {
        !self.node_removed && !self.step.faults.iter().any(|fault| fault.kind.may_keep_no_wal())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::plan::FaultKind;
    use crate::chaos::record::tests::step_record;
    use crate::verdict::Key;

    const MS: Duration = Duration::from_millis(1);

    fn ack(step: &StepRecord, timeline: u32, sent: u32, acked: u32) -> Ack {
        let key = Key { client: 1, seq: 1 };
        Ack { key, timeline, xid: 9, sent: step.began + MS * sent, acked: step.began + MS * acked }
    }

    #[test]
    fn only_the_old_leaders_rows_may_be_lost_and_only_under_its_lease() {
        let killed = step_record(FaultKind::RewindKilled);
        assert!(killed.may_lose(&ack(&killed, 2, 1400, 1410)));
        assert!(!killed.may_lose(&ack(&killed, 3, 1400, 1410)), "the new leader acknowledged it");
        assert!(!killed.may_lose(&ack(&killed, 2, 1600, 1610)), "its lease was over");
        assert!(!killed.may_lose(&ack(&killed, 2, 1400, 2100)), "it was answered when its lease was over");
        let silent = StepRecord { cut_off: vec![1], ..step_record(FaultKind::Silence) };
        assert!(silent.may_lose(&ack(&silent, 2, 1400, 9000)), "the answer was on its way");
    }

    #[test]
    fn a_leader_that_stays_or_goes_in_order_loses_nothing() {
        let stays = StepRecord { after: (1, 2), ..step_record(FaultKind::KillNode) };
        assert!(!stays.may_lose(&ack(&stays, 1, 900, 910)));
        let in_order = step_record(FaultKind::Switchover);
        assert!(!in_order.may_lose(&ack(&in_order, 2, 900, 910)));
        let twice = StepRecord { after: (3, 4), ..step_record(FaultKind::Switchover) };
        assert!(twice.may_lose(&ack(&twice, 2, 900, 910)));
        let planned = StepRecord { after: (3, 4), ..step_record(FaultKind::LagRolling) };
        assert!(!planned.may_lose(&ack(&planned, 2, 900, 910)));
    }

    #[test]
    fn a_lost_row_that_nobody_lists_is_found_but_where_a_directory_is_gone_or_was_full() {
        let killed = step_record(FaultKind::KillNode);
        let lost = ack(&killed, 2, 900, 910);
        let listed = LostTransactions::from([(lost.timeline, lost.xid)]);
        assert_eq!(wrong_loss(Some(&killed), &lost, &listed), None);
        let unlisted = Some("lost, and listed by nobody");
        assert_eq!(wrong_loss(Some(&killed), &lost, &LostTransactions::new()), unlisted);
        assert_eq!(wrong_loss(Some(&killed), &lost, &LostTransactions::from([(3, lost.xid)])), unlisted);
        assert_eq!(
            wrong_loss(Some(&step_record(FaultKind::DiskFull)), &lost, &LostTransactions::new()),
            None
        );
        let removed = StepRecord { node_removed: true, ..step_record(FaultKind::KillNode) };
        assert_eq!(wrong_loss(Some(&removed), &lost, &LostTransactions::new()), None);
        // Where nothing may be lost, it does not help that the row is listed.
        assert_eq!(wrong_loss(None, &lost, &listed), Some("lost"));
    }
}
