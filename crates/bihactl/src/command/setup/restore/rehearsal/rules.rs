//! What two readings of a page, a file or a transaction mean, if only one of the servers has stopped at a position.

use biha_core::Lsn;

use biha_health::verification::{EarlierWrites, Method, Reading, Target, Value};

use super::digests::EMPTY;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PageVerdict {
    Equal,
    /// The cluster has changed or removed the element since the end of the recovery.
    Changed,
    NotCompared(String),
    Different(String),
}

/// `leaders` is `None` if the cluster no longer has the relation. The recovery has ended at `end`.
pub fn judge(target: Target, restored: &Reading, leaders: Option<&Reading>, end: Lsn) -> PageVerdict {
    if let Value::Defect(why) = &restored.value {
        return PageVerdict::Different(format!("in the restored data, {why}"));
    }
    let Some(leaders) = leaders else { return PageVerdict::Changed };
    match (target, &leaders.value) {
        _ if [&restored.value, &leaders.value].contains(&&Value::Truncated) => PageVerdict::Changed,
        (_, value) if *value == restored.value => PageVerdict::Equal,
        (_, Value::Defect(why)) => PageVerdict::NotCompared(format!("on the leader, {why}")),
        // The rewrite of a catalog changes its map.
        (Target::File(_) | Target::RelationMap(_), _) => PageVerdict::Changed,
        (Target::Transactions, _) => PageVerdict::Different("the status differs from the leader's".to_owned()),
        // The restored server's own sessions can prune a page of a catalog.
        _ if restored.lsn > end => PageVerdict::Changed,
        _ if leaders.lsn > end => match restored.writes.zip(leaders.writes) {
            Some((own, leaders)) if lacks(own, leaders) => PageVerdict::Different("the restored page lacks changes from before the backup".to_owned()),
            _ => PageVerdict::Changed,
        },
        // A truncation leaves no LSN.
        (_, &EMPTY) if leaders.lsn.0 == 0 => PageVerdict::Changed,
        (Target::Blocks(storage), _) if storage.method == Method::Other && leaders.lsn == restored.lsn => {
            PageVerdict::NotCompared("the page has the leader's LSN but other bytes, which the extension's access method may allow".to_owned())
        }
        _ if restored.value == EMPTY => PageVerdict::Different("the restored page is empty or missing".to_owned()),
        _ if restored.lsn < leaders.lsn => PageVerdict::Different("the restored page is older than the leader's".to_owned()),
        _ => PageVerdict::Different("the page differs from the leader's".to_owned()),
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
            assert_eq!(verdict == PageVerdict::Equal, is_sound && restored.value == leaders.value);
            assert!(
                verdict != PageVerdict::Changed || is_sound && may_have_changed,
                "{restored:?} {leaders:?}"
            );
            assert_eq!(
                judge(Target::Blocks(storage), &restored, None, Lsn(10)) == PageVerdict::Changed,
                is_sound
            );
        }
    }
}
