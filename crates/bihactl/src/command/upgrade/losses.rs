//! What an upgrade would lose or cannot prove. Each loss is refused unless the operator accepts it by name.

use serde::{Deserialize, Serialize};

use super::tasks::Task;
use crate::checks::Findings;
use crate::hint::quoted;

/// The page with the procedures that avoid a loss.
pub const MANUAL: &str = "docs/operate/major-upgrade.md";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The value of `--accept`.
    pub name: String,
    pub text: String,
    /// How to avoid the loss, or what its acceptance means.
    pub advice: String,
    /// What remains to be done after the upgrade.
    pub task: Option<Task>,
}

impl Loss {
    pub fn hint(&self) -> String {
        format!(
            "{} To upgrade anyway, add on the leader's host: --accept {}",
            self.advice,
            quoted(&self.name)
        )
    }

    pub fn is_among(&self, accepted: &[String]) -> bool {
        accepted.contains(&self.name)
    }
}

/// Adds an error for each loss that is not accepted. Returns the tasks that the other losses leave.
pub fn judge(findings: &mut Findings, losses: &[Loss], accepted: &[String]) -> Vec<Task> {
    let mut tasks = Vec::new();
    for loss in losses {
        if loss.is_among(accepted) {
            tasks.extend(loss.task.clone());
        } else {
            findings.error(&loss.text, loss.hint());
        }
    }
    tasks
}

/// Fails unless all losses are accepted.
pub fn require_accepted(losses: &[Loss], accepted: &[String]) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    judge(&mut findings, losses, accepted);
    findings.report()
}

#[cfg(test)]
mod tests {
    use biha_health::upgrade_tasks::Evidence;

    use super::*;

    #[test]
    fn only_the_exact_name_accepts_a_loss() {
        let losses = ["origin:a", "origin:a b"].map(|name| Loss {
            name: name.to_owned(),
            text: format!("{name} is lost"),
            advice: "Drop it.".to_owned(),
            task: Some(Task::shown_by(name, "restore", Evidence::Operator)),
        });
        let mut findings = Findings::default();
        let tasks = judge(&mut findings, &losses, &["origin:a".to_owned(), "origin".to_owned()]);
        assert_eq!(tasks, Vec::from_iter(losses[0].task.clone()));
        let [error] = findings.errors.as_slice() else { panic!("{findings:?}") };
        assert_eq!(error.message, "origin:a b is lost");
        let hint = &error.hints[0];
        assert!(hint.ends_with("--accept 'origin:a b'"), "{hint}");
    }
}
