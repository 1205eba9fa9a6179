//! The warnings that an administrator has acknowledged as intended. This record is a part of the [incidents](crate::incidents).

use biha_core::{Merge, WallTime};
use serde::{Deserialize, Serialize};

use crate::{Code, Problem, Severity};

/// The record must fit into one message, beside the incidents. Beyond this number, the oldest choice is a warning again.
const MAX_CHOICES: usize = 100;
/// The subject of [`Code::NoBackup`].
pub const NO_BACKUP: &str = "no_backup";

/// A problem's code and subject. A choice applies to every node.
pub type Key = (String, Option<String>);

pub fn key(problem: &Problem) -> Key {
    (problem.code.clone(), problem.subject.clone())
}

/// The keys with the times of their acknowledgment, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choices(Vec<(WallTime, Key)>);

impl Merge for Choices {
    fn merge(&mut self, other: &Choices) {
        let mut all = [self.0.as_slice(), other.0.as_slice()].concat();
        all.sort_by(|a, b| b.cmp(a));
        self.0.clear();
        for (at, key) in all {
            if self.0.len() < MAX_CHOICES && !self.contains(&key) {
                self.0.push((at, key));
            }
        }
    }
}

impl Choices {
    pub fn add(&mut self, key: Key, now: WallTime) {
        // The choice must count as the newest, whatever the nodes' clocks say.
        let at = self.0.first().map_or(now, |(newest, _)| now.max(newest + 1));
        self.merge(&Choices(vec![(at, key)]));
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.0.iter().any(|(_, known)| known == key)
    }

    /// Lowers the warning of a policy to a notice if that policy is acknowledged. A critical problem stays critical.
    pub fn apply(&self, mut problem: Problem) -> Problem {
        if problem.severity == Severity::Warning && self.contains(&key(&problem)) {
            problem.severity = Severity::Notice;
            problem.detail.push_str(" (acknowledged)");
        }
        problem
    }
}

/// Whether problems of this kind can follow from a policy, and so can be acknowledged.
pub fn can_be_chosen(problem: &Problem) -> bool {
    [Code::ReadOnly, Code::DatabaseUnusable, Code::WritesFailing, Code::NoBackup]
        .into_iter()
        .any(|code| problem.is(code))
}

/// What doctor reports of a cluster without any sign of a backup.
pub fn no_backup() -> Problem {
    let remedy = "The followers repeat every mistake, such as a DROP TABLE, so they do not replace a backup. Set up a WAL archive and base \
                  backups. If you have other backups, or need none";
    Problem::new(
        Code::NoBackup,
        Severity::Warning,
        "there is no sign of a WAL archive or of any backup",
        remedy,
    )
    .about(NO_BACKUP)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_only(subject: &str, severity: Severity) -> Problem {
        Problem::new(Code::ReadOnly, severity, "", "").about(subject)
    }

    #[test]
    fn a_choice_lowers_only_the_warning_of_its_subject() {
        let mut choices = Choices::default();
        choices.add(key(&read_only("archive", Severity::Warning)), 1);
        let severities =
            [("archive", Severity::Warning), ("archive", Severity::Critical), ("shop", Severity::Warning)]
                .map(|(subject, severity)| choices.apply(read_only(subject, severity)).severity);
        assert_eq!(severities, [Severity::Notice, Severity::Critical, Severity::Warning]);
    }

    #[test]
    fn copies_converge_and_keep_the_newest_choices() {
        let named = |number: usize| key(&read_only(&number.to_string(), Severity::Warning));
        let [mut first, mut second] = [Choices::default(), Choices::default()];
        (0..MAX_CHOICES).for_each(|number| first.add(named(number), 5));
        second.add(named(1), 900);
        second.add(named(MAX_CHOICES), 0);
        let before = first.clone();
        first.merge(&second);
        second.merge(&before);
        assert_eq!(first, second);
        assert!(!first.contains(&named(0)) && (1..=MAX_CHOICES).all(|number| first.contains(&named(number))));
    }
}
