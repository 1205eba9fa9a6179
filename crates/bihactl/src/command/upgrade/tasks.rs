//! What remains for the operator to do after an upgrade. The cluster lists each task as a problem until the task is done.

use biha_health::upgrade_tasks::Evidence;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Recorded")]
pub struct Task {
    /// Identifies the task within one upgrade.
    pub name: String,
    pub text: String,
    pub goal: Goal,
}

/// When a task is done. The files of indexes are looked up after the commit point, because the old version can still replace them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    Shown(Evidence),
    /// `statement` updates the extension.
    Updated {
        database: String,
        extension: String,
        statement: String,
    },
    /// The relations with these OIDs are rebuilt.
    Rebuilt {
        database: String,
        relations: Vec<u32>,
    },
    /// The indexes of this database are rebuilt that the new version's release notes invalidate.
    Revalidated(String),
}

/// A task in a journal. Version 0.5.0 has recorded only the text.
#[derive(Deserialize)]
#[serde(untagged)]
enum Recorded {
    Whole { name: String, text: String, goal: Goal },
    Text(String),
}

impl From<Recorded> for Task {
    fn from(recorded: Recorded) -> Task {
        match recorded {
            Recorded::Whole { name, text, goal } => Task { name, text, goal },
            Recorded::Text(text) => {
                Task::shown_by(String::from_iter(text.chars().take(200)), text, Evidence::Operator)
            }
        }
    }
}

impl Task {
    pub fn new(name: impl Into<String>, text: impl Into<String>, goal: Goal) -> Task {
        Task { name: name.into(), text: text.into(), goal }
    }

    pub fn shown_by(name: impl Into<String>, text: impl Into<String>, evidence: Evidence) -> Task {
        Task::new(name, text, Goal::Shown(evidence))
    }

    pub fn base_backup() -> Task {
        Task::shown_by("backup", "take a new base backup", Evidence::BaseBackup)
    }
}

/// Adds the tasks whose names are new.
pub fn merge(tasks: &mut Vec<Task>, more: impl IntoIterator<Item = Task>) {
    for task in more {
        if tasks.iter().all(|known| known.name != task.name) {
            tasks.push(task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_survives_the_journal_and_one_of_0_5_0_is_left_to_the_operator() {
        let task = Task::new("indexes:shop", "rebuild", Goal::Revalidated("shop".to_owned()));
        let tasks: Vec<Task> = serde_json::from_value(serde_json::json!([task, "update"])).unwrap();
        assert_eq!(tasks, [task, Task::shown_by("update", "update", Evidence::Operator)]);
    }
}
