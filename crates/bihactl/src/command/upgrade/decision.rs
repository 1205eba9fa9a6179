//! The rules by which all hosts reach the same decision.
//!
//! Two-phase commit would block if the leader's host were lost. Therefore a prepared host votes once more, irrevocably, and a
//! majority of these votes is the commit point.

use crate::directory_state::upgrade::Stage;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Commit,
    Abort,
}

/// The stages of the other members, which may be outdated. `None` stands for a member that has not answered.
pub type Others = [Option<Stage>];

/// Whether a host may vote for the new version. The leader votes first.
pub fn may_accept(own: Stage, others: &Others) -> bool {
    match own {
        Stage::Bundled => others.iter().all(|stage| *stage == Some(Stage::Prepared)),
        Stage::Prepared => others.contains(&Some(Stage::Accepted)),
        _ => false,
    }
}

/// The decision that follows from these stages, for a host that has none yet.
pub fn decide(own: Stage, others: &Others) -> Option<Decision> {
    let known = || others.iter().flatten().copied().chain([own]);
    let count = |wanted: Stage| known().filter(|stage| *stage == wanted).count();
    let members = others.len() + 1;
    if own >= Stage::Prepared && known().any(Stage::is_committed) || 2 * count(Stage::Accepted) > members {
        Some(Decision::Commit)
    } else if count(Stage::Aborted) + count(Stage::RolledBack) > 0 || 2 * count(Stage::Renounced) >= members {
        Some(Decision::Abort)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// All stages that each host has had. Host 0 is the leader.
    type Histories = Vec<Vec<Stage>>;

    /// Everything that a host could believe of the others.
    fn views(histories: &Histories, host: usize) -> Vec<Vec<Option<Stage>>> {
        let others = histories.iter().enumerate().filter(|(other, _)| *other != host);
        others.fold(vec![Vec::new()], |views, (_, history)| {
            let seen = history.iter().copied().map(Some).chain([None]);
            seen.flat_map(|stage| views.iter().map(move |view| [view.as_slice(), &[stage]].concat()))
                .collect()
        })
    }

    /// Explores all orders of steps, with withdrawals at any time. Returns the combinations of commit and abort that occur.
    fn outcomes(members: usize, withdrawn: fn(Stage) -> Option<Stage>) -> BTreeSet<(bool, bool)> {
        let mut first = vec![vec![Stage::Joined]; members];
        first[0] = vec![Stage::Bundled];
        let (mut open, mut visited, mut outcomes) = (vec![first], BTreeSet::new(), BTreeSet::new());
        while let Some(histories) = open.pop() {
            if !visited.insert(histories.clone()) {
                continue;
            }
            let now: Vec<Stage> = histories.iter().map(|history| *history.last().unwrap()).collect();
            outcomes.insert((now.contains(&Stage::Committed), now.contains(&Stage::Aborted)));
            let before = open.len();
            for (host, own) in now.iter().copied().enumerate().filter(|(_, own)| *own < Stage::Aborted) {
                let mut next = BTreeSet::from_iter(withdrawn(own));
                next.extend((own == Stage::Joined).then_some(Stage::Prepared));
                for view in views(&histories, host) {
                    next.extend(may_accept(own, &view).then_some(Stage::Accepted));
                    next.extend(decide(own, &view).map(|decision| match decision {
                        Decision::Commit => Stage::Committed,
                        Decision::Abort => Stage::Aborted,
                    }));
                }
                for stage in next {
                    let mut later = histories.clone();
                    later[host].push(stage);
                    later[1..].sort();
                    open.push(later);
                }
            }
            assert!(
                open.len() > before || !now.iter().any(|stage| *stage < Stage::Aborted),
                "stuck: {now:?}"
            );
        }
        outcomes
    }

    #[test]
    fn all_hosts_reach_the_same_decision() {
        for members in 1..=5 {
            let wanted = BTreeSet::from([(false, false), (false, true), (true, false)]);
            assert_eq!(outcomes(members, Stage::withdrawn), wanted, "{members} members");
        }
    }

    #[test]
    fn the_model_detects_a_prepared_host_that_aborts_alone() {
        assert!(outcomes(3, |stage| stage.withdrawn().map(|_| Stage::Aborted)).contains(&(true, true)));
    }
}
