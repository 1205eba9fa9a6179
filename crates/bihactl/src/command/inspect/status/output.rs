//! The output of `bihactl status`.

use anyhow::Result;
use biha_core::Diagnostic;
use biha_health::checks::leaves_service_unknown;
use biha_health::text::utc;
use biha_health::{Code, Problem, Severity};
use serde_json::Value;

use super::state::State;
use crate::outcome::refused;
use crate::sql::health::remedy;
use crate::terminal::render;

pub fn json(State { view, problems }: &State) -> Value {
    let is_warning = |problem: &&Problem| (Severity::Warning..Severity::Critical).contains(&problem.severity);
    let mut value = render::json(view);
    value["problems"] = problems
        .iter()
        .filter(|problem| problem.is_critical())
        .map(|problem| problem.detail.as_str())
        .collect();
    value["warnings"] = problems.iter().filter(is_warning).map(with_node).collect();
    value["problem_list"] = problems.iter().map(Problem::json).collect();
    value
}

pub fn text(State { view, problems }: &State) -> String {
    let entries = problems.iter().map(|problem| {
        let since = problem.since.map(|since| format!(", since {}", utc(since))).unwrap_or_default();
        let severity = problem.severity.name().to_uppercase();
        format!(
            "\n\n{severity} {}{since}\n{}",
            problem.code,
            Diagnostic::new(with_node(problem)).hint(remedy(problem))
        )
    });
    render::table(view) + &entries.collect::<String>()
}

/// Fails with exit status 1 if there is a critical problem, or if a check that could find one has no result.
pub fn conclude(state: &State) -> Result<()> {
    let is_on_leader = |problem: &Problem| problem.node.map(|id| id.0.cast_signed()) == state.view.leader;
    let leaves_unknown = |problem: &Problem| {
        problem.is(Code::ControllerUnresponsive) || is_on_leader(problem) && leaves_service_unknown(problem)
    };
    let critical = state.problems.iter().filter(|problem| problem.is_critical() || leaves_unknown(problem));
    let lines: Vec<String> =
        critical.map(|problem| Diagnostic::new(&problem.detail).hint(remedy(problem)).to_string()).collect();
    if lines.is_empty() { Ok(()) } else { Err(refused(lines.join("\nbihactl: "))) }
}

/// The detail, after its node unless the detail names that node.
fn with_node(problem: &Problem) -> String {
    match problem.node.filter(|id| !problem.detail.contains(&format!("node {id}"))) {
        Some(id) => format!("node {id}: {}", problem.detail),
        None => problem.detail.clone(),
    }
}
