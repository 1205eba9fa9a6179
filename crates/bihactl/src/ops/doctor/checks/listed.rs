//! The servers' list of problems as findings.

use biha_health::checks::{self, incomplete};
use biha_health::{Code, Problem, Severity, choices, merge};

use super::{Answers, DoctorVerdict, Finding, Judged};
use crate::sql::{Answer, ServerFacts, health};

/// What a server's own check has observed. [`add`] replaces the finding if the check has found problems.
pub(super) fn outcome(facts: &ServerFacts, check: &str) -> Answer<Judged> {
    if facts.is_plain_primary() {
        return Err("it runs without biha".into());
    }
    let outcome = facts
        .health
        .as_ref()?
        .results
        .outcomes
        .get(check)
        .ok_or("the server has not completed its checks")?;
    match &outcome.verdict {
        checks::CheckVerdict::Passed(seen) | checks::CheckVerdict::Failed(seen) => Ok(Judged::seen(seen)),
        checks::CheckVerdict::Unknown(reason) => Err(reason.clone().into()),
    }
}

/// Fails unless the leader's list is known.
pub(super) fn has_list(cluster: &Answers) -> Answer<()> {
    let health = cluster.leader()?.1.health.as_ref()?;
    if health.results.outcomes.is_empty() {
        Err("the server has not completed its checks".into())
    } else {
        Ok(())
    }
}

/// The list of the leader, or else of the node with the fewest critical problems. What the other nodes have just found out about
/// themselves replaces their earlier reports.
fn problems(cluster: &Answers) -> Vec<Problem> {
    let lists: Vec<_> = cluster
        .answering()
        .filter_map(|(node, facts)| Some((node.node_id(), &facts.health.as_ref().ok()?.problems)))
        .collect();
    let leader = cluster.leader().ok().map(|(leader, _)| leader.node_id());
    let main = lists.iter().min_by_key(|(id, list)| {
        (Some(*id) != leader, list.iter().filter(|problem| problem.is_critical()).count())
    });
    let relevant = lists.iter().flat_map(|(id, list)| {
        let is_main = main.is_some_and(|(main, _)| main == id);
        let has_answered = |problem: &Problem| lists.iter().any(|(other, _)| *other == problem.reported_by);
        list.iter().filter(move |problem| match problem.reported_by == *id {
            true => is_main || problem.node == Some(*id),
            false => is_main && !has_answered(problem),
        })
    });
    let unanswered = cluster
        .answering()
        .filter(|(_, facts)| {
            facts.is_incomplete
                || facts.health.as_ref().is_ok_and(|health| health.results.outcomes.is_empty())
        })
        .map(|(node, _)| {
            incomplete("the server has not answered all queries of the checks").on(node.node_id())
        });
    merge(relevant.cloned().chain(unanswered))
}

/// Adds each problem under its check. Where bihactl has diagnosed the same fault itself, that finding gets the problem's code.
pub(super) fn add(cluster: &Answers, findings: &mut Vec<Finding>) {
    for problem in problems(cluster) {
        let is_acknowledged = problem.severity == Severity::Notice && choices::can_be_chosen(&problem);
        if is_acknowledged {
            continue;
        }
        let (check, node) = place(cluster, &problem);
        let verdict = DoctorVerdict::from(problem.severity);
        let (code, since) = (Some(problem.code.clone()), problem.since);
        let is_diagnosed =
            [Code::NoLeader, Code::MemberOffline, Code::ConfigurationError, Code::ParametersRefused]
                .map(Some)
                .contains(&problem.known_code());
        let is_same = |finding: &&mut Finding| {
            is_diagnosed && (finding.check, finding.node, finding.verdict) == (check, node, verdict)
        };
        if let Some(finding) = findings.iter_mut().find(is_same) {
            (finding.code, finding.since) = (code, since);
            continue;
        }
        let related = [
            (check, node),
            (check, None),
            (problem.known_code().map_or(check, Code::check), problem.node.map(|id| id.0.cast_signed())),
        ];
        let contradicts = |finding: &Finding| {
            related.contains(&(finding.check, finding.node))
                || problem.is_critical() && finding.check == "writes"
        };
        findings.retain(|finding| {
            finding.verdict >= DoctorVerdict::Warning
                || !contradicts(finding)
                || finding.verdict == DoctorVerdict::NotChecked && finding.check != check
        });
        let advice = Some(health::remedy(&problem));
        findings.push(Finding { check, node, verdict, value: Some(problem.detail), advice, code, since });
    }
}

/// The check and the node under which a problem is shown.
fn place(cluster: &Answers, problem: &Problem) -> (&'static str, Option<i32>) {
    let node = problem.node.and_then(|id| cluster.view.member(id)).map(|node| node.id);
    match problem.known_code() {
        Some(Code::ReadOnly | Code::DatabaseUnusable | Code::Wraparound) if problem.is_critical() => {
            ("writes", None)
        }
        Some(Code::ReadOnly) => ("databases", node),
        Some(Code::MemberOffline) if node.is_some_and(|id| cluster.facts(id).is_ok()) => {
            ("control_channel", node)
        }
        code => (code.unwrap_or(Code::CheckIncomplete).check(), node),
    }
}
