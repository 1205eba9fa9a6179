//! What two readings of a page, a file or a transaction mean, if only one of the servers has stopped at a position.

use biha_core::Lsn;

use biha_health::verification::{EarlierWrites, Method, Reading, Target, Value};

use super::digests::EMPTY;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Equal,
    /// The cluster has changed or removed the element since the end of the recovery.
    Changed,
    NotCompared(String),
    Different(String),
}

/// `leaders` is `None` if the cluster no longer has the relation. The recovery has ended at `end`.
pub fn judge(target: Target, restored: &Reading, leaders: Option<&Reading>, end: Lsn) -> Verdict {
    if let Value::Defect(why) = &restored.value {
        return Verdict::Different(format!("in the restored data, {why}"));
    }
    let Some(leaders) = leaders else { return Verdict::Changed };
    match (target, &leaders.value) {
        _ if [&restored.value, &leaders.value].contains(&&Value::Truncated) => Verdict::Changed,
        (_, value) if *value == restored.value => Verdict::Equal,
        (_, Value::Defect(why)) => Verdict::NotCompared(format!("on the leader, {why}")),
        // The rewrite of a catalog changes its map.
        (Target::File(_) | Target::RelationMap(_), _) => Verdict::Changed,
        (Target::Transactions, _) => Verdict::Different("the status differs from the leader's".to_owned()),
        // The restored server's own sessions can prune a page of a catalog.
        _ if restored.lsn > end => Verdict::Changed,
        _ if leaders.lsn > end => match restored.writes.zip(leaders.writes) {
            Some((own, leaders)) if lacks(own, leaders) => Verdict::Different("the restored page lacks changes from before the backup".to_owned()),
            _ => Verdict::Changed,
        },
        // A truncation leaves no LSN.
        (_, &EMPTY) if leaders.lsn.0 == 0 => Verdict::Changed,
        (Target::Blocks(storage), _) if storage.method == Method::Other && leaders.lsn == restored.lsn => {
            Verdict::NotCompared("the page has the leader's LSN but other bytes, which the extension's access method may allow".to_owned())
        }
        _ if restored.value == EMPTY => Verdict::Different("the restored page is empty or missing".to_owned()),
        _ if restored.lsn < leaders.lsn => Verdict::Different("the restored page is older than the leader's".to_owned()),
        _ => Verdict::Different("the page differs from the leader's".to_owned()),
    }
}

/// Whatever has happened to the leader's page since, it cannot have gained writes of those transactions.
fn lacks(own: EarlierWrites, leaders: EarlierWrites) -> bool {
    let has_newer = leaders.age.is_some_and(|newest| own.age.is_none_or(|age| newest < age));
    leaders.count > own.count + own.in_multixacts || has_newer && own.in_multixacts == 0
}

#[cfg(test)]
mod tests {
    use biha_health::verification::{Locator, Storage};

    use super::*;

    #[test]
    fn only_equal_digests_are_equal_and_only_a_later_change_excuses_a_difference() {
        let storage = Storage { locator: Locator([1, 2, 3]), method: Method::Heap, is_unlogged: false };
        let values = [EMPTY, Value::Digest(1), Value::Digest(2), Value::Defect("corrupt".into())];
        let readings = || {
            values.iter().flat_map(|value| {
                [0, 5, 10, 11].map(|lsn| Reading { lsn: Lsn(lsn), ..Reading::new(value.clone()) })
            })
        };
        for (restored, leaders) in
            readings().flat_map(|restored| readings().map(move |leaders| (restored.clone(), leaders)))
        {
            let verdict = judge(Target::Blocks(storage), &restored, Some(&leaders), Lsn(10));
            let is_sound = matches!(restored.value, Value::Digest(_));
            let may_have_changed = leaders.lsn.max(restored.lsn) == Lsn(11) || leaders.value == EMPTY;
            assert_eq!(verdict == Verdict::Equal, is_sound && restored.value == leaders.value);
            assert!(verdict != Verdict::Changed || is_sound && may_have_changed, "{restored:?} {leaders:?}");
            assert_eq!(
                judge(Target::Blocks(storage), &restored, None, Lsn(10)) == Verdict::Changed,
                is_sound
            );
        }
    }
}
